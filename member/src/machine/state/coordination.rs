//! Lets each store work on its replicas in all groups of this member together, through `Engine::coordinate`.
//!
//! The queue uses this for the messages between its groups, for example. [`Coordination`] is the state machine as a
//! store sees it then. This file also notifies the frontend when a store has used up its spare space over all groups.
//!
//! Both visit many groups. An idle member takes dozens of turns a second for heartbeats and status reports. So both run
//! only in a turn in which a group had work, and in the next one.

use triune_transport::{GroupId, Nanos};

use super::State;
use crate::machine::queues::{ToPipeline, ToState, Turn};
use crate::store::Op;
use crate::store::list::{AllGroups, Outbox, Stores};

impl State {
    /// Whether a message can change what the stores see of each other.
    pub(super) fn is_work(&self, message: &ToState, now: Nanos) -> bool {
        match message {
            ToState::Status(..) | ToState::GroupList(..) => false,
            // `step_group` decides, because some inputs reach it without passing the inbox.
            ToState::Group(..) => false,
            // Most timeouts are those of a replica.
            ToState::Timeout => self.is_any_group_due(now),
            _ => true,
        }
    }

    /// Lets the stores coordinate at the end of this turn, and of the next one.
    pub(super) const fn record_work(&mut self) {
        self.turns_to_coordinate = TURNS_AFTER_WORK;
    }

    /// Runs at the end of each turn. It does nothing on an idle member, or in a cluster with one group.
    pub(super) fn coordinate(&mut self, turn: &mut Turn<'_>) {
        if self.turns_to_coordinate == 0 || !self.system().tables.placement.has_data_groups() {
            return;
        }
        self.turns_to_coordinate -= 1;

        self.list().clone().coordinate(&mut Coordination { state: self, turn });
        // Group 0 reports its progress by itself, but it may be idle while the others fill up.
        if self.spare_was_used != self.is_spare_used() {
            self.report_progress(turn);
        }
    }

    /// Returns whether a store has used up its spare space, and records that the frontend is about to learn it.
    pub(super) fn publish_spare(&mut self) -> bool {
        self.spare_was_used = self.is_spare_used();
        self.spare_was_used
    }

    fn is_spare_used(&self) -> bool {
        self.list().is_any_full(&self.groups.values().map(|group| &group.stores))
    }
}

/// The state machine during one call of `Engine::coordinate`.
struct Coordination<'a, 'b> {
    state: &'a mut State,
    turn: &'a mut Turn<'b>,
}

impl AllGroups for Coordination<'_, '_> {
    fn now(&self) -> Nanos {
        self.turn.now
    }

    fn data_group_count(&self) -> u32 {
        self.state.system().tables.placement.data_groups()
    }

    fn next_hosted(&self, after: GroupId) -> Option<GroupId> {
        self.state.groups.range(GroupId(after.0 + 1)..).next().map(|(group, _)| *group)
    }

    fn stores(&self, group: GroupId) -> Option<&Stores> {
        Some(&self.state.groups.get(&group)?.stores)
    }

    fn leads(&self, group: GroupId) -> bool {
        self.state.groups.get(&group).is_some_and(|group| group.established)
    }

    fn propose(&mut self, group: GroupId, op: Op) {
        if !self.leads(group) {
            return;
        }
        let own = self.state.group(group);
        // The command will carry the version of group 0.
        let version = self.state.first().applied.version.max(own.applied.version);
        if op.since() <= version {
            self.turn.push_pipeline(group, ToPipeline::Propose { epoch: own.role.epoch, op });
        }
    }

    // Like `propose`, this drops an operation that is newer than the cluster version: some members could not apply it.
    fn offer(&mut self, group: GroupId, op: Op) {
        if op.since() <= self.state.first().applied.version {
            self.turn.push_pipeline(group, ToPipeline::Offer(op));
        }
    }

    fn update(&mut self, group: GroupId, change: &mut dyn FnMut(&mut Stores, &mut Outbox)) {
        if self.stores(group).is_some() {
            self.state.run(self.turn, group, |group, _| group.with_stores(change));
            self.state.record_work();
        }
    }
}

/// The turn of the work, and the next one: `Engine::turn` follows the coordination, and may change a store too.
pub(super) const TURNS_AFTER_WORK: u8 = 2;
