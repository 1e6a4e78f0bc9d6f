//! What a group's state contributes to a move: its leader confirms its completion, and a replica knows whether it
//! serves.
//!
//! ```text
//! the row is moving ─▶ require its table ─ the replicator changes the voters ─▶ settle ─▶ report to group 0
//! ```
//! Each step follows from the applied state, so a new leader simply continues, and a timer retries a lost command. See
//! [`crate::placement`].

use std::collections::BTreeSet;

use triune_consensus::Index;
use triune_transport::{Nanos, NodeId};

use super::Group;
use crate::format::command::{ConfigSettled, ControlOp, Probe};
use crate::ids::is_data_group;
use crate::limits::footprint::FootprintLimit;
use crate::machine::peer_status::GroupFootprint;
use crate::machine::queues::{GossipUpdate, ReplicaSize, ToFrontend, ToPipeline, ToReplicator, Turn};
use crate::placement::Row;

/// A group's local placement state.
#[derive(Debug, Default)]
pub(crate) struct Moving {
    /// The ID of the replica, in a data group.
    pub(crate) replica: Option<NodeId>,
    /// Whether the replica is a voter of its data group, as last reported to the frontend. The frontend serves the
    /// group only while this is true.
    is_serving: bool,
    /// The version and the voters of the move in progress.
    goal: Option<(u64, BTreeSet<NodeId>)>,
    /// The last step, and when it is retried.
    last_step: Option<(MoveStep, Nanos)>,
    /// The size of the replica, as last reported to the frontend.
    reported_size: Option<ReplicaSize>,
    /// The footprint and, in group 0, the member's limit, as last reported to the replicator.
    reported_footprint: Option<GroupFootprint>,
    reported_limit: Option<FootprintLimit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MoveStep {
    /// Log this `table_index_min`, so that no later leader acts on a table from before the move.
    RequireTable(u64),
    /// Log that the configuration at this index is applied. Once that commits, a quorum has it on disk.
    Settle(Index),
    /// Notify group 0 that the move with this version is complete.
    Report(u64),
}

impl Moving {
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.last_step.map(|(_, again_at)| again_at)
    }
}

impl Group {
    /// Sets the group's row of a new placement table.
    pub(in super::super) fn set_row(&mut self, turn: &mut Turn<'_>, row: Option<&Row>) {
        self.moving.goal = row.filter(|row| row.is_moving()).map(|row| (row.version, row.goal()));
        self.follow_move(turn);
    }

    /// Takes the next step of a move, if one is due. Call it whenever the position or the role has changed.
    pub(in super::super) fn follow_move(&mut self, turn: &mut Turn<'_>) {
        let is_serving = self.moving.replica.is_some_and(|replica| self.applied.config.is_voter(replica));
        if self.moving.is_serving != is_serving {
            self.moving.is_serving = is_serving;
            turn.push_pipeline(self.id, ToPipeline::Hosted(is_serving));
        }
        let Some(step) = self.next_step() else {
            self.moving.last_step = None;
            return;
        };
        if self.moving.last_step.is_some_and(|(last, again_at)| last == step && turn.now < again_at) {
            return;
        }
        self.moving.last_step = Some((step, turn.now.after(REPEAT_AFTER)));
        match step {
            MoveStep::RequireTable(table_index_min) => {
                self.propose_control(turn, ControlOp::Probe(Probe { table_index_min }))
            }
            MoveStep::Settle(Index(config_index)) => {
                self.propose_control(turn, ControlOp::ConfigSettled(ConfigSettled { config_index }));
            }
            MoveStep::Report(version) => turn.queues.frontend.push_back(ToFrontend::Placed(self.id, version)),
        }
    }

    /// Passes a data group's size on to the other members if it has changed. They need it to find space for a move.
    pub(in super::super) fn report_size(&mut self, turn: &mut Turn<'_>) {
        if !is_data_group(self.id) {
            return;
        }
        let size = ReplicaSize { stored_bytes: self.stores.stored_bytes(), memory_bytes: self.stores.memory_bytes() };
        if self.moving.reported_size != Some(size) {
            self.moving.reported_size = Some(size);
            turn.queues.frontend.push_back(ToFrontend::Report(self.id, GossipUpdate::Size(size)));
        }
    }

    /// Passes a leader's footprint on to the replicator if it has changed, and in group 0 the member's limit too.
    pub(in super::super) fn report_footprint(&mut self, turn: &mut Turn<'_>) {
        if !is_data_group(self.id)
            && let Some(limit) = self.stores.footprint_limit()
            && self.moving.reported_limit != Some(limit)
        {
            self.moving.reported_limit = Some(limit);
            turn.queues.replicator.push_back(ToReplicator::FootprintLimit(limit));
        }

        let footprint = if self.established { self.stores.footprint() } else { None };
        let report =
            footprint.map(|footprint| GroupFootprint { group: self.id.0, epoch: self.role.epoch.0, footprint });
        if self.moving.reported_footprint != report {
            self.moving.reported_footprint = report;
            turn.queues.replicator.push_back(ToReplicator::Footprint(self.id, report));
        }
    }

    fn next_step(&self) -> Option<MoveStep> {
        if !self.established {
            return None;
        }
        let (version, voters) = self.moving.goal.as_ref()?;
        let config = &self.applied.config;
        // `table_index_min` is how much of group 0 a leader must have applied before it changes this group's voters.
        if self.applied.table_index_min < Index(*version) {
            Some(MoveStep::RequireTable(*version))
        } else if config.voters != *voters || config.is_joint() || !config.learners.is_empty() {
            // The replicator has not finished.
            None
        } else if self.applied.is_settled() {
            Some(MoveStep::Report(*version))
        } else {
            Some(MoveStep::Settle(self.applied.config_index))
        }
    }
}

const REPEAT_AFTER: Nanos = Nanos::from_secs(1);
