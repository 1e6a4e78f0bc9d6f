//! Decides which data groups have a replica on this member. See [`crate::placement`].
//!
//! The state machine calls `review` after each turn, and executes the actions. Below, "the row" is the group's row in
//! the placement table, and "the rows" are its state on disk.
//!
//! ```text
//! absent ─ the row names this disk ─▶ opening ─ rows read ─▶ open
//!   ▲                                                          │ the row no longer names this replica
//!   └────── rows deleted ── erasing: first the log ◀───────────┘
//! ```
//! The survivor of a forced recovery takes a detour: it closes the old replica, reads the rows, forces the log, and then
//! opens the group as after a start.
//!
//! 1. Only a durable table counts. After a crash, an older one could revive a replica that was erased, or erase a new one.
//! 2. A start that finds an erased log deletes the rows again, so a replica never begins with half of an earlier one.
//! 3. Nothing is erased by a table that does not know this disk, as after a forced recovery.
//! 4. A state file that was lost or rolled back has an older table than the one that counted before. So until group 0 is
//!    applied as far as its log reached at the start, a table only opens the replicas whose logs are here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use triune_consensus::{Index, Position};
use triune_transport::{GroupId, NodeId};

use crate::machine::data_log::Owner;
use crate::placement::Placement;

/// The phase of each data group on this disk, and the placement tables that decide the next one.
#[derive(Debug, Default)]
pub(crate) struct Hosting {
    /// The newest table that is in the state file.
    durable: Option<Arc<Placement>>,
    /// The tables that are not durable yet, each with the index of group 0 at which it appeared.
    applied: VecDeque<(Index, Arc<Placement>)>,
    phases: BTreeMap<GroupId, Phase>,
    needs_review: bool,
    /// Where the log of group 0 ended at the start, until the durable table is known to be as recent (rule 4).
    outdated_before: Option<Position>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The group's log is on disk, and no replica runs. `Owner` says which replica has written the log, if any.
    Found(Owner),
    /// The replica with this ID runs.
    Open(NodeId),
    /// The host is reading the group's rows.
    Opening(Opening),
    /// The replicator is closing, forcing or erasing the group's log.
    Closing,
}

/// Why the rows of a group are read. Each has the ID of the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opening {
    Start(NodeId),
    Force(NodeId),
}

/// What the state machine must do for a group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    /// Read the group's rows.
    Open,
    /// Stop the group's replica, and keep its log and rows.
    Close,
    /// Stop the group's replica, and delete its log and rows.
    Erase,
}

impl Hosting {
    pub(crate) const fn found_first_log(&mut self, last: Position) {
        self.outdated_before = Some(last);
    }

    pub(crate) fn found_log(&mut self, group: GroupId, owner: Owner) {
        self.phases.insert(group, Phase::Found(owner));
        self.needs_review = true;
    }

    /// Records the table that group 0 has at `index`. Returns whether it is new, and so needs a flush.
    pub(crate) fn on_table(&mut self, index: Index, table: &Arc<Placement>) -> bool {
        let last = self.applied.back().map(|(_, last)| last).or(self.durable.as_ref());
        let is_new = table.has_data_groups() && last.is_none_or(|last| !Arc::ptr_eq(last, table));
        if is_new {
            self.applied.push_back((index, Arc::clone(table)));
        }
        is_new
    }

    /// Records that the group's rows were read, and returns why they were.
    pub(crate) fn on_opened(&mut self, group: GroupId) -> Option<Opening> {
        let Some(&Phase::Opening(opening)) = self.phases.get(&group) else { return None };
        let next = match opening {
            Opening::Start(replica) => Phase::Open(replica),
            Opening::Force(_) => Phase::Closing,
        };
        self.phases.insert(group, next);
        self.needs_review = true;
        Some(opening)
    }

    pub(crate) fn on_deleted(&mut self, group: GroupId) {
        self.phases.remove(&group);
        self.needs_review = true;
    }

    /// Returns what is due on `disk`, whose group 0 is applied up to `applied` and durable up to `flushed`.
    pub(crate) fn review(&mut self, disk: NodeId, applied: Position, flushed: Index) -> Vec<(GroupId, Action)> {
        #[cfg(feature = "mutants")]
        let (applied, flushed) = if crate::Mutant::EraseBeforeDurable.is_injected() {
            (Position::new(u64::MAX, u64::MAX), Index(u64::MAX))
        } else {
            (applied, flushed)
        };
        while let Some((_, table)) = self.applied.pop_front_if(|(index, _)| *index <= flushed) {
            self.durable = Some(table);
            self.needs_review = true;
        }
        // Positions compare by epoch first, so this also holds once a new leader has replaced the end of that log.
        if self.applied.is_empty() && self.outdated_before.is_some_and(|last| applied >= last) {
            self.outdated_before = None;
            self.needs_review = true;
        }
        let Some(table) = &self.durable else { return Vec::new() };
        if !std::mem::take(&mut self.needs_review) {
            return Vec::new();
        }

        let mut actions = Vec::new();
        for (group, row) in table.data_rows() {
            let open = |opening| (Phase::Opening(opening), Action::Open);
            let is_survivor = row.is_survivor(disk);
            // The second value is the ID of the replica that the table wants on this disk.
            let (phase, action) = match (self.phases.get(&group).copied(), row.replica_id(disk)) {
                (Some(Phase::Opening(_) | Phase::Closing), _) | (None, None) => continue,
                (Some(Phase::Open(id)), wanted) if wanted == Some(id) => continue,
                (Some(Phase::Found(Owner::Replica(owner))), Some(id)) if owner == id => open(Opening::Start(id)),
                _ if self.outdated_before.is_some() => continue,
                // The survivor's old replica stops, but its log and rows stay for the new one.
                (Some(Phase::Open(_)), _) if is_survivor => (Phase::Closing, Action::Close),
                // The running replica is no longer wanted, or a crash has interrupted an erasure (rule 2).
                (Some(Phase::Open(_) | Phase::Found(Owner::Erased)), _) => (Phase::Closing, Action::Erase),
                // The log does not belong to the survivor's new ID yet, so it must be forced: given a configuration in
                // which that ID is the only voter.
                (_, Some(id)) if is_survivor => open(Opening::Force(id)),
                (None | Some(Phase::Found(Owner::Nobody)), Some(id)) => open(Opening::Start(id)),
                // The log is not wanted, or belongs to an earlier replica on this disk.
                (Some(Phase::Found(_)), _) => (Phase::Closing, Action::Erase),
            };
            self.phases.insert(group, phase);
            actions.push((group, action));
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::{FIRST_DATA_GROUP, Row};

    #[test]
    fn the_table_of_an_outdated_state_file_erases_no_replica() {
        let disk = NodeId(4);
        let table = |disks| {
            let rows = [(FIRST_DATA_GROUP, Row::with_initial_voters(disks))].into();
            Arc::new(Placement { rows, ..Placement::default() })
        };
        let mut hosting = Hosting::default();
        hosting.found_log(FIRST_DATA_GROUP, Owner::Replica(disk));
        hosting.found_first_log(Position::new(1, 20));
        hosting.on_table(Index(10), &table(vec![1, 2, 3]));
        assert!(hosting.review(disk, Position::new(1, 10), Index(10)).is_empty());

        hosting.on_table(Index(15), &table(vec![1, 2, 4]));
        assert!(hosting.review(disk, Position::new(1, 20), Index(10)).is_empty());
        assert!(matches!(hosting.review(disk, Position::new(1, 20), Index(20))[..], [(_, Action::Open)]));
    }
}
