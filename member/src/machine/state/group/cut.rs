//! What a group's state does for the archive: it reports its digest at a [cut](crate::cut), and enforces the fence.
//!
//! The fence is an entry after which the group rejects all clients, because a standby takes over. It is logged, so that
//! no later leader can acknowledge a write. A cut in which every group is fenced thus has all writes.

use std::sync::Arc;

use super::Group;
use crate::api::RequestError;
use crate::format::command::ControlOp;
use crate::machine::queues::{StateAtCut, ToReplica, Turn};
use crate::store::Ops;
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
            version: self.applied.version,
            table: tables.map(|tables| Arc::clone(&tables.placement)).unwrap_or_default(),
            parent: tables.map_or(0, |tables| tables.parent),
        };
        turn.push_replica(self.id, ToReplica::StateAtCut(Box::new(state)));
    }

    /// Logs the fence, if this member leads and the group does not have it yet.
    pub(in super::super) fn propose_fence(&mut self, turn: &mut Turn<'_>) {
        if self.established && !self.applied.is_fenced {
            self.propose_control(turn, ControlOp::Fence);
        }
    }

    /// Rejects an entry after the fence. The members can still change, because the final cut needs a quorum.
    pub(super) fn check_fence(&self, ops: &Ops) -> Result<(), RequestError> {
        let is_for_clients = || ops.as_slice().iter().any(|op| op.get::<system::Op>().is_none());
        if self.applied.is_fenced && is_for_clients() { Err(RequestError::Stopped) } else { Ok(()) }
    }
}
