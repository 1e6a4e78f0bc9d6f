//! What a group's state does for the archive: it reports its digest at a [cut](crate::format::cut), and enforces the fence.
//!
//! The fence is an entry after which the group rejects all clients, because a standby takes over. It is logged, so that
//! no later leader can acknowledge a write. A cut in which every group is fenced thus has all writes, until
//! another entry lifts the fence. Clients get the same error as during an election, so they retry.

use std::sync::Arc;

use super::Group;
use crate::api::RequestError;
use crate::format::command::ControlOp;
use crate::format::cut::Fence;
use crate::machine::queues::{StateAtCut, ToReplica, Turn};
use crate::store::{Notice, Ops};
use crate::system::{self, SystemStore};

impl Group {
    /// Call it whenever the position has advanced by one entry.
    pub(super) fn report_state_if_at_cut(&mut self, turn: &mut Turn<'_>) {
        let Some(index) = self.cut_at.take_if(|index| *index == self.applied.position.index) else { return };
        let tables = self.stores.get::<SystemStore>().map(|system| &system.tables);
        let state = StateAtCut {
            index,
            digest: self.digest(),
            is_fenced: self.applied.is_fenced,
            fence_attempt: self.applied.fence_attempt,
            version: self.applied.version,
            table: tables.map(|tables| Arc::clone(&tables.placement)).unwrap_or_default(),
            parent: tables.map_or(0, |tables| tables.parent),
            recipients: tables.map(|tables| tables.recipients.clone()).unwrap_or_default(),
        };
        turn.push_replica(self.id, ToReplica::StateAtCut(Box::new(state)));
    }

    /// Logs `fence`, if this member leads and the group does not have it yet.
    pub(in super::super) fn propose_fence(&mut self, turn: &mut Turn<'_>, fence: Fence) {
        let has_effect = fence.is_raised() || self.applied.is_fenced;
        if self.established && has_effect && Some(fence) > self.applied.fence() {
            self.propose_control(turn, ControlOp::Fence(fence));
        }
    }

    /// Ignores an entry that a later state has overtaken.
    pub(super) fn apply_fence(&mut self, fence: Fence) {
        if Some(fence) <= self.applied.fence() {
            return;
        }
        let ran_timers = self.runs_timers();
        self.applied.is_fenced = fence.is_raised();
        self.applied.fence_attempt = fence.attempt;

        // The stores' deadlines depend on whether their timers run.
        self.stores.wake_all();
        if ran_timers {
            self.timers_stopped_at = self.outbox.now;
        } else if self.runs_timers() {
            self.notice(Notice::Stalled(self.outbox.now.since(self.timers_stopped_at)));
        }
    }

    /// Whether the stores get the leader's ticks. Behind a fence no client can renew a lease or a session, so none expires.
    pub(super) const fn runs_timers(&self) -> bool {
        self.established && !self.applied.is_fenced
    }

    /// Notifies the replicator if the fence has changed, because some clients are served under its lease.
    pub(in super::super) fn report_fence(&mut self, turn: &mut Turn<'_>) {
        let is_raised = self.applied.is_fenced;
        if self.is_fence_reported != is_raised {
            self.is_fence_reported = is_raised;
            turn.push_replica(self.id, ToReplica::Fence { is_raised });
        }
    }

    /// Rejects an entry after the fence. The members can still change, because the final cut needs a quorum.
    pub(super) fn check_fence(&self, ops: &Ops) -> Result<(), RequestError> {
        let is_for_clients = || ops.as_slice().iter().any(|op| op.get::<system::Op>().is_none());
        if self.applied.is_fenced && is_for_clients() { Err(RequestError::NoLeader) } else { Ok(()) }
    }
}
