//! Stops the replica of a data group on this member. `state/placement/hosting.rs` decides when, and how:
//!
//! | request | the log | response |
//! |---|---|---|
//! | erase | is emptied, because the group has moved away | `ToState::Erased` |
//! | close | stays | `ToState::Closed` |
//! | force | stays, and gets a configuration whose only voter is the survivor of a forced recovery | `ToState::Closed` |
//!
//! The state machine gets its response when the log is durable, so the next replica starts as it would after a crash.

use bytes::Bytes;
use prost::Message as _;
use triune_consensus::{MachineEffect, Position, Recovered, Role, RoleChange, SnapshotDescriptor};
use triune_storage::{Epoch, IoSeq, StreamBatch};
use triune_transport::{GroupId, NodeId};

use super::{ReplicaSlot, Replicator};
use crate::error::Fatal;
use crate::machine::data_log::Owner;
use crate::machine::queues::{ToState, Turn};
use crate::system::op::ConfigContext;

impl Replicator {
    /// Stops the replica and empties its log. `on_closed_write` responds when that is durable.
    pub(crate) fn erase_group(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        self.stop_replica(turn, group);
        let batch = self.factory.data_logs.entry(group).or_default().erase(group);
        turn.out.push(MachineEffect::Persist(batch));
    }

    /// Stops the replica and keeps its log.
    pub(crate) fn close_group(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let Some(slot) = self.stop_replica(turn, group) else { return };
        let log = self.factory.data_logs.entry(group).or_default();
        // `log` describes the disk for the next replica. It must not list the entries that this one has dropped.
        log.release(slot.replica.view().base);
        // If a write is still in flight, `on_closed_write` responds when it is durable.
        if slot.synced == slot.written {
            turn.queues.state.push_back(ToState::Closed(group, log.owner()));
        }
    }

    /// Makes `survivor` the only voter in the group's log. All entries stay, also those not known to be committed.
    pub(crate) fn force_group(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        survivor: NodeId,
        applied: Option<SnapshotDescriptor>,
    ) {
        let protocol = self.factory.protocols.of(group);
        let log = self.factory.data_logs.entry(group).or_default();
        // A data group has no member table, so the context only tells its replicas that the entry is forced.
        let context =
            Bytes::from(ConfigContext { forced_from: self.node.0, ..ConfigContext::default() }.encode_to_vec());
        let force = |from| protocol.force_sole_voter(group, from, survivor, context.clone()).map(|forced| forced.batch);
        let from = Recovered { applied: applied.clone(), ..log.recovered() };
        // If the log is unusable, the group continues from its state file alone, with a log that is reset.
        let without_log = Recovered { applied, last_seq: from.last_seq, ..Recovered::default() };
        let mut batch = force(from);
        if let Err(error) = &batch {
            tracing::error!(%group, %error, "the log is unusable; the group continues from its last flush");
            let reset = |batch: StreamBatch| StreamBatch { reset: batch.reset.or(Some(Position::ZERO)), ..batch };
            batch = force(without_log).map(|batch| batch.map(reset));
        }
        let Ok(Some(mut batch)) = batch else {
            self.fatal.get_or_insert(Fatal::LogLost(group));
            return;
        };
        // The batch begins with the new configuration, so all entries before its index are kept.
        let entries = batch.entries.first().map_or(0, |entry| entry.position.index.0 - 1);
        tracing::warn!(%group, entries, "forced recovery: this member becomes the only voter of the group");
        log.write(survivor, &mut batch);
        turn.out.push(MachineEffect::Persist(batch));
    }

    /// Handles a durable write of a group without a replica. If it was the last, the state machine gets its response.
    pub(crate) fn on_closed_write(&self, turn: &mut Turn<'_>, group: GroupId, seq: IoSeq) {
        if let Some(log) = self.factory.data_logs.get(&group).filter(|log| log.recovered().last_seq == seq) {
            turn.queues.state.push_back(match log.owner() {
                Owner::Erased => ToState::Erased(group),
                owner => ToState::Closed(group, owner),
            });
        }
    }

    /// Removes the group's replica, after notifying the other machines that it has no leader.
    fn stop_replica(&mut self, turn: &mut Turn<'_>, group: GroupId) -> Option<ReplicaSlot> {
        self.on_role(turn, group, RoleChange { role: Role::Follower, leader: None, epoch: Epoch::ZERO });
        self.deadlines.retain(|(_, other)| *other != group);
        self.placement.in_flight.remove(&group);
        // This takes the group out of the quiescent ones, for which the shared heartbeat runs.
        self.heartbeats.awake(group);
        self.pacing.forget(group);
        self.repairing.remove(&group);
        self.retention.forget(group);
        self.health.writes.forget(group);
        self.health.applies.forget(group);
        let mut slot = self.slots.remove(&group)?;
        // A later replica of the group is initially following.
        slot.set_following(turn, group, true);
        Some(slot)
    }
}
