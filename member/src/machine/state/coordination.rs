//! Lets each store work on its replicas in all groups at once. Every member has a replica of every group.

use triune_transport::{GroupId, Nanos};

use super::State;
use crate::list::{AllGroups, Outbox, Stores};
use crate::machine::queues::{ToLane, Turn};
use crate::store::Op;

impl State {
    /// Runs at the end of each turn, if there are several groups.
    pub(super) fn coordinate(&mut self, turn: &mut Turn<'_>) {
        self.list().clone().coordinate(&mut Coordination { state: self, turn });
        // Group 0 reports its progress by itself, but it may be idle while the others fill up.
        if self.spare_was_used != self.is_spare_used() {
            self.report_progress(turn);
        }
    }

    /// Returns whether a store has used up its spare space, and notes that the edge is about to learn it.
    pub(super) fn publish_spare(&mut self) -> bool {
        self.spare_was_used = self.is_spare_used();
        self.spare_was_used
    }

    fn is_spare_used(&self) -> bool {
        self.list().is_any_full(&|group| Some(&self.groups.get(group.0 as usize)?.stores))
    }
}

struct Coordination<'a, 'b> {
    state: &'a mut State,
    turn: &'a mut Turn<'b>,
}

impl AllGroups for Coordination<'_, '_> {
    fn now(&self) -> Nanos {
        self.turn.now
    }

    fn count(&self) -> u32 {
        // Until the cluster has formed, the number of groups is only this member's setting.
        self.state.system().tables.groups
    }

    fn stores(&self, group: GroupId) -> Option<&Stores> {
        Some(&self.state.groups.get(group.0 as usize)?.stores)
    }

    fn leads(&self, group: GroupId) -> bool {
        self.state.groups.get(group.0 as usize).is_some_and(|group| group.established)
    }

    fn propose(&mut self, group: GroupId, op: Op) {
        // The command will carry the version of group 0.
        if self.leads(group) && op.since() <= self.state.first().mark.version.max(self.state.group(group).mark.version)
        {
            self.turn.push_lane(group, ToLane::Propose { epoch: self.state.group(group).role.epoch, op });
        }
    }

    fn update(&mut self, group: GroupId, change: &mut dyn FnMut(&mut Stores, &mut Outbox)) {
        if self.stores(group).is_some() {
            self.state.run(self.turn, group, |group, _| group.with_stores(change));
        }
    }
}
