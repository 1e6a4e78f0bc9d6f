//! What a group's state contributes to a move: its leader confirms the end, and a replica knows whether it serves.
//!
//! The order machine changes the configuration. Each step here follows from the applied state, so a new leader simply
//! goes on, and a lost command is repeated by the timer.

use std::collections::BTreeSet;

use triune_consensus::Index;
use triune_transport::{Nanos, NodeId};

use super::Group;
use crate::format::command::{ConfigSettled, ControlOp, Probe};
use crate::ids::is_data_group;
use crate::machine::queues::{Fact, ToEdge, ToLane, Turn};
use crate::placement::Row;

#[derive(Debug, Default)]
pub(crate) struct Moving {
    /// The ID of the replica, in a data group.
    pub(crate) replica: Option<NodeId>,
    is_serving: bool,
    /// The version and the voters of the move in progress.
    goal: Option<(u64, BTreeSet<NodeId>)>,
    /// The last step, and when it is repeated.
    taken: Option<(Step, Nanos)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// No later leader may act on a table from before this version.
    Fence(u64),
    Settle(Index),
    Report(u64),
}

impl Moving {
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.taken.map(|(_, again_at)| again_at)
    }
}

impl Group {
    pub(in super::super) fn set_row(&mut self, turn: &mut Turn<'_>, row: Option<&Row>) {
        self.moving.goal = row.filter(|row| row.is_moving()).map(|row| (row.version, row.goal()));
        self.follow_move(turn);
    }

    /// Call it whenever the position or the role has changed.
    pub(in super::super) fn follow_move(&mut self, turn: &mut Turn<'_>) {
        let is_serving = self.moving.replica.is_some_and(|replica| self.mark.config.is_voter(replica));
        if std::mem::replace(&mut self.moving.is_serving, is_serving) != is_serving {
            turn.push_lane(self.id, ToLane::Hosted(is_serving));
        }
        let Some(step) = self.next_step() else {
            self.moving.taken = None;
            return;
        };
        if self.moving.taken.is_some_and(|(last, again_at)| last == step && turn.now < again_at) {
            return;
        }
        self.moving.taken = Some((step, turn.now.after(REPEAT_AFTER)));
        match step {
            Step::Fence(table_index_min) => self.propose_control(turn, ControlOp::Probe(Probe { table_index_min })),
            Step::Settle(Index(config_index)) => {
                self.propose_control(turn, ControlOp::ConfigSettled(ConfigSettled { config_index }));
            }
            Step::Report(version) => turn.queues.edge.push_back(ToEdge::Placed(self.id, version)),
        }
    }

    pub(in super::super) fn report_size(&self, turn: &mut Turn<'_>) {
        if is_data_group(self.id) {
            turn.queues.edge.push_back(ToEdge::Report(self.id, Fact::StoredBytes(self.stores.stored_bytes())));
        }
    }

    fn next_step(&self) -> Option<Step> {
        let ((version, voters), config) = (self.moving.goal.as_ref().filter(|_| self.established)?, &self.mark.config);
        // In a global group, everybody else stays a learner.
        let has_strays = is_data_group(self.id) && !config.learners.is_empty();
        if self.mark.table_index_min < Index(*version) {
            Some(Step::Fence(*version))
        } else if config.voters != *voters || config.is_joint() || has_strays {
            None
        } else if self.mark.is_settled() {
            Some(Step::Report(*version))
        } else {
            Some(Step::Settle(self.mark.config_index))
        }
    }
}

const REPEAT_AFTER: Nanos = Nanos::from_secs(1);
