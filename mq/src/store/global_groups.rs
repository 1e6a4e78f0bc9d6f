//! Converts a backup of release 0.3 with several global groups, in which each of them had coordinators.
//!
//! Those groups become data groups, so their consumer groups, share groups and transactional ids move to group 0:
//!
//! 1. Every coordinator aborts its ongoing transactions, as if they had timed out.
//! 2. The messages of the global groups are delivered. They carry the outcomes of transactions, and committed offsets.
//!    A branch that remains has lost its outcome in a recovery, and is aborted. Afterwards no group has a pending offset,
//!    and no message needs a coordinator in another group.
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
use crate::transaction::{Coordinator, LocalState};
use crate::{FIRST_DATA_GROUP, tables};

/// The queue of one group, loaded from its rows.
struct Loaded<'a> {
    group: &'a RestoredGroup,
    store: MqStore,
}

/// See [`MultiGroup::convert_global_groups`].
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

    for group in &mut all {
        group.transact(|coordinator, local| coordinator.branches.abort_all(local));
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
    first.transact(Coordinator::abort_all);
    for other in others {
        // An abort issues a new id to a producer whose epochs are used up.
        other.store.queue.skip_producer_ids_of(&first.store.queue);
        other.transact(Coordinator::abort_all);
        first.store.queue.skip_producer_ids_of(&other.store.queue);
    }
}

impl<'a> Loaded<'a> {
    fn new(group: &'a RestoredGroup) -> Result<Self, StateError> {
        let setup = Setup { group: group.id, now: Nanos::ZERO, election_min: Nanos::ZERO };
        let mut store = MqStore::new(MqStore::load(&group.rows)?, &Limits::default(), &setup);
        store.queue.set_wall_offset(group.time.wall_offset_ms);
        store.transactions.coordinator.branches.has_several_coordinators = true;
        Ok(Self { group, store })
    }

    fn transact<R>(&mut self, step: impl FnOnce(&mut Coordinator, &mut LocalState<'_>) -> R) -> R {
        let MqStore { queue, consumer_groups, transactions, .. } = &mut self.store;
        let stamp_ms = self.group.time.log_ms;
        let mut local = LocalState { queue, consumer_groups: &mut consumer_groups.coordinator, stamp_ms };
        step(&mut transactions.coordinator, &mut local)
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use triune_storage::MemStore;
    use triune_transport::GroupId;

    use super::*;
    use crate::consumer_group::{self, ConsumerGroupReply};
    use crate::queue::groups::message::Message;
    use crate::transaction::{self, Action, Producer, Sender, TransactionReply};
    use crate::wire::{OffsetFetchRequest, TopicPartitions};
    use crate::{Append, Batch, CommitOffset, Fetch, FetchPartition, Marker, NewTopic, Plan, RawRecord, Sequence, Txn};

    /// Three global groups. Partition n of the topic `t` is in group n.
    fn global_groups() -> Vec<RestoredGroup> {
        let blank = |id| RestoredGroup { id: GroupId(id), rows: Arc::new(MemStore::new()), time: Default::default() };
        let groups = Vec::from_iter((0..3).map(blank));
        change(&groups[0], |store| {
            store.queue.shard(3, 0);
            store.queue.create_topic(&NewTopic::new("t", 3), 0).unwrap();
        });
        deliver_from_first(&groups);
        groups
    }

    fn change<R>(group: &RestoredGroup, change: impl FnOnce(&mut MqStore) -> R) -> R {
        let mut loaded = Loaded::new(group).unwrap();
        let result = change(&mut loaded.store);
        loaded.flush().unwrap();
        result
    }

    fn transact<R>(group: &RestoredGroup, step: impl FnOnce(&mut Coordinator, &mut LocalState<'_>) -> R) -> R {
        let mut loaded = Loaded::new(group).unwrap();
        let result = loaded.transact(step);
        loaded.flush().unwrap();
        result
    }

    fn deliver_from_first(groups: &[RestoredGroup]) {
        let first = Loaded::new(&groups[0]).unwrap();
        for group in &groups[1..] {
            let mut receiver = Loaded::new(group).unwrap();
            receiver.receive_from(&first);
            receiver.flush().unwrap();
        }
    }

    fn act(group: &RestoredGroup, producer: Producer, action: Action) -> TransactionReply {
        let op = transaction::Op { transactional_id: "id".into(), producer, v2: false, action };
        transact(group, |coordinator, local| coordinator.apply(local, &op))
    }

    /// Returns the producer of a transaction that group 1 coordinates. It has one record, in group 2.
    fn begin_in_group_1(groups: &[RestoredGroup]) -> Producer {
        let reply = act(&groups[0], Producer::default(), Action::Init { timeout_ms: 60_000 });
        let TransactionReply::Producer(producer) = reply else { panic!("{reply:?}") };
        let partitions = vec![TopicPartitions { name: "t".into(), partitions: vec![2] }];
        act(&groups[0], producer, Action::AddPartitions(partitions));
        deliver_from_first(groups);

        let sequence = Sequence { producer_id: producer.id, epoch: producer.epoch, first: 0 };
        let batch = Batch::build_transactional(&[RawRecord::default()], sequence);
        let sender = Sender { transactional_id: "id".into(), v2: false };
        let append = Append { topic: "t".into(), partition: 2, batch };
        transact(&groups[2], |coordinator, local| coordinator.append(local, &sender, &append)).unwrap();

        for (key, value) in Loaded::new(&groups[0]).unwrap().rows(tables::TRANSACTIONS).unwrap() {
            groups[0].rows.commit(StoreBatch { ops: vec![(tables::TRANSACTIONS, key.clone(), None)] }).unwrap();
            groups[1].rows.commit(StoreBatch { ops: vec![(tables::TRANSACTIONS, key, Some(value))] }).unwrap();
        }
        producer
    }

    /// Returns the end of partition 2, and the number of its aborted transactions.
    fn end_and_aborts(groups: &[RestoredGroup]) -> (i64, usize) {
        let partitions = vec![FetchPartition { topic: "t".into(), partition: 2, offset: 0, bytes_max: usize::MAX }];
        let fetch = Fetch { partitions, bytes_max: usize::MAX, read_committed: true, ..Fetch::default() };
        let fetched = change(&groups[2], |store| store.queue.fetch(&fetch).finish().remove(0).unwrap());
        (fetched.high_watermark, fetched.aborted.len())
    }

    #[test]
    fn a_commit_in_flight_survives_the_aborts_of_another_coordinator() {
        let groups = global_groups();
        let Producer { id: producer_id, epoch } = begin_in_group_1(&groups);
        for (key, _) in Loaded::new(&groups[1]).unwrap().rows(tables::TRANSACTIONS).unwrap() {
            groups[1].rows.commit(StoreBatch { ops: vec![(tables::TRANSACTIONS, key, None)] }).unwrap();
        }
        let commit = Message::End("id".into(), Marker { producer_id, epoch, commit: true });
        change(&groups[1], |store| store.queue.send(2, &commit));
        change(&groups[0], |store| store.queue.send(2, &Message::AbortAll));

        convert(&groups).unwrap();

        assert_eq!(end_and_aborts(&groups), (2, 0));
    }

    #[test]
    fn the_committed_offsets_of_all_groups_move_to_group_0() {
        let groups = global_groups();
        let mut first = Loaded::new(&groups[0]).unwrap();
        // Each commit is the first in its group, so all have the same position.
        for (group, offset) in groups.iter().zip(0..) {
            let commit = CommitOffset { consumer_group: format!("g{offset}"), topic: "t".into(), partition: 0, offset };
            let txn = Txn { success: vec![commit.into()], ..Txn::default() };
            change(group, |store| {
                first.store.queue.execute_txn(&mut store.consumer_groups.coordinator, &txn, true, 1, 0)
            });
        }

        convert(&groups).unwrap();

        let first = Loaded::new(&groups[0]).unwrap();
        for offset in 0..3 {
            let request = OffsetFetchRequest { group_id: format!("g{offset}"), topics: None, ..Default::default() };
            let reply = first.store.consumer_groups.coordinator.read(consumer_group::Query::Offsets(request));
            let ConsumerGroupReply::Offsets(topics) = reply else { panic!("{reply:?}") };
            assert_eq!(topics[0].partitions[0].committed_offset, offset);
        }
        for group in &groups[1..] {
            assert_eq!(Loaded::new(group).unwrap().rows(tables::CONSUMER_GROUPS).unwrap(), []);
        }
    }

    #[test]
    fn an_open_transaction_is_aborted_and_its_id_moves_to_group_0() {
        let groups = global_groups();
        let old = begin_in_group_1(&groups);

        convert(&groups).unwrap();

        assert_eq!(end_and_aborts(&groups), (2, 1), "a record and a marker");
        let reply = act(&groups[0], Producer::default(), Action::Init { timeout_ms: 60_000 });
        assert!(
            matches!(reply, TransactionReply::Producer(new) if new.id == old.id && new.epoch > old.epoch),
            "{reply:?}"
        );
        assert_eq!(Loaded::new(&groups[1]).unwrap().rows(tables::TRANSACTIONS).unwrap(), []);
    }
}
