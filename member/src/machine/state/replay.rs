//! Applies entries to groups without consensus, peers or clients. A restore from the archive runs this.
//!
//! Each group is the same [`Group`] as in a running member, as a follower without clients. So it computes the same
//! state. What it sends to the member's other machines is dropped, and its long jobs run on the caller's thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::{Entry, MachineEffect};
use triune_storage::OrderedStore;
use triune_transport::{GroupId, Nanos, NodeId};

use super::group::{Group, Local};
use crate::api::{FIRST_GROUP, Fatal, Output};
use crate::error::StateError;
use crate::machine::queues::{KeepLog, Queues, ToGroup, ToState, Turn};
use crate::store::Setup;
use crate::store::list::{StoreList, StoredState};
use crate::system::SystemStore;
use crate::version::ClusterVersion;

/// The groups that are being replayed.
pub(crate) struct Replay {
    local: Local,
    groups: BTreeMap<GroupId, Replayed>,
    /// The size of the entries that were applied since the last flush.
    unflushed_bytes: usize,
}

struct Replayed {
    group: Group,
    rows: Arc<dyn OrderedStore>,
}

impl Replay {
    pub(crate) fn new(stores: StoreList) -> Self {
        let local = Local {
            cluster_id: 0,
            member_id: 0,
            // No disk has this ID, so no session is ever this member's.
            node: NodeId(0),
            boot: 0,
            version_max: ClusterVersion::NEWEST,
            is_read_only: false,
            waiting_max: 0,
            limits: Arc::default(),
            stores,
        };
        Self { local, groups: BTreeMap::new(), unflushed_bytes: 0 }
    }

    /// Loads a group from its rows, which may be empty.
    pub(crate) fn open(&mut self, id: GroupId, rows: Arc<dyn OrderedStore>) -> Result<(), StateError> {
        let stored = StoredState::read(&self.local.stores, id, Arc::clone(&rows))?;
        // Only leaders use the election timeouts.
        let setup = Setup { group: id, now: NOW, election_min: Nanos::ZERO };
        self.groups.insert(id, Replayed { group: Group::new(stored, self.local.clone(), &setup), rows });
        Ok(())
    }

    /// Returns the index of the last entry applied, or `None` if the group is not open.
    pub(crate) fn index(&self, id: GroupId) -> Option<u64> {
        self.groups.get(&id).map(|replayed| replayed.group.applied.position.index.0)
    }

    pub(crate) fn digest(&self, id: GroupId) -> Option<u64> {
        self.groups.get(&id).map(|replayed| replayed.group.digest())
    }

    /// Applies entries to an open group. The first must not lie beyond the next index.
    pub(crate) fn apply(&mut self, id: GroupId, entries: Vec<Entry>) -> Result<(), Fatal> {
        self.unflushed_bytes += entries.iter().map(Entry::payload_bytes).sum::<usize>();
        let group = &mut self.groups.get_mut(&id).expect("the caller has opened it").group;
        let mut next = Some(ToGroup::Apply(entries, Default::default()));
        while let Some(message) = next {
            let mut queues = run(group, |group, turn| group.step(turn, message))?;
            while group.is_mid_entry() {
                run(group, Group::resume)?;
            }
            // The entries behind one that has paused return to the inbox.
            next = match queues.state.pop_front() {
                Some(ToState::Group(_, rest)) => Some(rest),
                _ => None,
            };
        }
        run(group, |group, _| group.end_turn())?;
        if self.unflushed_bytes >= FLUSH_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes all changes to the groups' rows.
    pub(crate) fn flush(&mut self) -> Result<(), Fatal> {
        self.unflushed_bytes = 0;
        for (id, Replayed { group, rows }) in &mut self.groups {
            // No entry has the initial configuration. A member copies it from the first member table into its applied
            // state, and rows that are loaded again need it too.
            if let Some(system) = group.stores.get::<SystemStore>().filter(|_| *id == FIRST_GROUP) {
                group.applied.config = Arc::clone(&system.tables.config);
            }
            // A store requests another flush while it has old rows to garbage-collect.
            for _ in 0..FLUSHES_MAX {
                let Some(batch) = group.flush.requested.take().and_then(|_| group.take_rows()) else { break };
                rows.commit(batch).map_err(|error| {
                    tracing::error!(group = %id, %error, "cannot write the replayed state");
                    Fatal::of_store(&error, *id)
                })?;
                run(group, |group, turn| {
                    group.on_flushed(turn, KeepLog::ForFollowers);
                    group.end_turn()
                })?;
            }
        }
        Ok(())
    }
}

/// Works on a group, and then does the jobs that it has offloaded. Returns what the work has queued.
fn run(group: &mut Group, work: impl FnOnce(&mut Group, &mut Turn<'_>) -> Result<(), Fatal>) -> Result<Queues, Fatal> {
    let mut queues = Queues::default();
    let mut effects = Vec::new();
    group.run(&mut Turn { now: NOW, queues: &mut queues, out: &mut effects }, work)?;
    while !effects.is_empty() {
        for effect in std::mem::take(&mut effects) {
            if let MachineEffect::Output(Output::Offload { job, .. }) = effect {
                let turn = &mut Turn { now: NOW, queues: &mut queues, out: &mut effects };
                group.run(turn, |group, turn| group.step(turn, ToGroup::Input(job.run())))?;
            }
        }
    }
    Ok(queues)
}

/// The monotonic clock is frozen. No state depends on it.
const NOW: Nanos = Nanos::ZERO;
/// Bounds the changes that wait in memory.
const FLUSH_BYTES: usize = 32 << 20;
/// A running member flushes this often in five seconds, at most.
const FLUSHES_MAX: usize = 50;
