//! Converts a backup of release 0.3 with several global groups, in which each of them had coordinators.
//!
//! Those groups become data groups, so their consumer groups, share groups and transactional ids move to group 0:
//!
//! 1. Every coordinator aborts its ongoing transactions, as if they had timed out.
//! 2. The messages of the global groups are delivered. They carry the outcomes of transactions, and committed offsets.
//!    Afterwards no group has a branch or a pending offset, and no message needs a coordinator in another group.
//! 3. The coordinators' rows move.
//!
//! The messages stay in their outboxes. The new cluster trims them as usual, once it has the receipts.

use std::ops::Bound::Unbounded;

use bytes::Bytes;
use triune_member::store::{Engine, RestoredGroup, Setup, StateError};
use triune_storage::{StoreBatch, Table};
use triune_transport::Nanos;

use super::{Limits, MqStore};
use crate::consumer_group::rows::Key;
use crate::transaction::LocalState;
use crate::{FIRST_DATA_GROUP, tables};

/// The queue of one group, loaded from its rows.
struct Loaded<'a> {
    group: &'a RestoredGroup,
    store: MqStore,
}

/// See [`Engine::convert_global_groups`].
pub(super) fn convert(groups: &[RestoredGroup]) -> Result<(), StateError> {
    let mut all = groups.iter().map(Loaded::new).collect::<Result<Vec<_>, _>>()?;
    let global_count = groups.partition_point(|group| group.id.0 < FIRST_DATA_GROUP);
    abort_transactions(all.split_at_mut(global_count).0);

    // Group 0 sends first, because a group gets no other message before it has the topics.
    for from in 0..global_count {
        for to in (0..all.len()).filter(|to| *to != from) {
            let [sender, receiver] = all.get_disjoint_mut([from, to]).expect("they are different groups");
            receiver.receive_from(sender);
        }
    }

    let (first, others) = all.split_first_mut().expect("every backup has group 0");
    // This flush comes first, because its deletions must not remove a row that moves here.
    first.flush()?;
    for other in others {
        other.flush()?;
        if other.group.id.0 < FIRST_DATA_GROUP {
            first.take_coordinators(other)?;
        }
    }
    first.flush()
}

/// Takes step 1. Group 0 continues with producer ids that no global group has issued.
fn abort_transactions(global: &mut [Loaded<'_>]) {
    let (first, others) = global.split_first_mut().expect("every backup has group 0");
    for other in &*others {
        first.store.queue.skip_producer_ids_of(&other.store.queue);
    }
    first.abort_transactions();
    for other in others {
        // An abort issues a new id to a producer whose epochs are used up.
        other.store.queue.skip_producer_ids_of(&first.store.queue);
        other.abort_transactions();
        first.store.queue.skip_producer_ids_of(&other.store.queue);
    }
}

impl<'a> Loaded<'a> {
    fn new(group: &'a RestoredGroup) -> Result<Self, StateError> {
        let setup = Setup { group: group.id, now: Nanos::ZERO, election_min: Nanos::ZERO };
        let mut store = MqStore::new(MqStore::load(&group.rows)?, &Limits::default(), &setup);
        store.queue.set_wall_offset(group.time.wall_offset_ms);
        Ok(Self { group, store })
    }

    fn abort_transactions(&mut self) {
        let MqStore { queue, consumer_groups, transactions, .. } = &mut self.store;
        let stamp_ms = self.group.time.log_ms;
        let mut local = LocalState { queue, consumer_groups: &mut consumer_groups.coordinator, stamp_ms };
        transactions.coordinator.abort_all(&mut local);
    }

    fn receive_from(&mut self, sender: &Self) {
        let to = self.group.id.0;
        while let Some(delivery) = sender.store.queue.delivery_for(to, |stream| self.store.queue.received(stream)) {
            self.store.deliver(&delivery, self.group.time.log_ms);
        }
    }

    /// Moves the rows of the coordinators of `other`, which is flushed, to this group.
    fn take_coordinators(&mut self, other: &Self) -> Result<(), StateError> {
        let mut added = StoreBatch::default();
        let mut removed = StoreBatch::default();
        for (key, value) in other.rows(tables::CONSUMER_GROUPS)? {
            removed.ops.push((tables::CONSUMER_GROUPS, key.clone(), None));
            self.store.consumer_groups.coordinator.adopt_row(key, value).map_err(StateError::invalid)?;
        }
        for table in [tables::TRANSACTIONS, tables::SHARES] {
            for (key, value) in other.rows(table)? {
                // A share group's progress in a partition stays with the partition.
                if table == tables::SHARES && matches!(Key::decode(&key), Ok((_, Key::Offset(..)))) {
                    continue;
                }
                removed.ops.push((table, key.clone(), None));
                added.ops.push((table, key, Some(value)));
            }
        }
        self.group.rows.commit(added)?;
        Ok(other.group.rows.commit(removed)?)
    }

    fn rows(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, StateError> {
        let mut rows = Vec::new();
        self.group.rows.view()?.scan(table, (Unbounded, Unbounded), &mut |key, value| {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            true
        })?;
        Ok(rows)
    }

    fn flush(&mut self) -> Result<(), StateError> {
        let mut batch = StoreBatch::default();
        self.store.queue.take_rows(&mut batch);
        self.store.consumer_groups.take_rows(&mut batch);
        self.store.transactions.take_rows(&mut batch);
        Ok(self.group.rows.commit(batch)?)
    }
}
