//! The leader's term as the stores see it, and the preparation of commands before they are proposed.
//!
//! ```text
//! follower ─ elected ─▶ catching up ─ its whole log applied ─▶ established ─ new role or epoch ─▶ follower
//!                                                    `begin`                 `end`
//! command ─▶ prepare ─ all stores ready ─▶ proposed ─ applied, skipped or rejected ─▶ conclude
//! ```
//! 1. Only an established leader prepares commands, so none of an earlier term is applied after a preparation.
//! 2. A prepared command is applied before any later term begins, or not at all.
//! 3. At most one copy of a command is between `prepare` and `conclude`.

use triune_transport::{Nanos, NodeId};

use super::Group;
use crate::accounts::Principal;
use crate::format::command::{Command, ControlOp, Envelope, principal};
use crate::ids::CommandId;
use crate::machine::forward::Rejection;
use crate::machine::queues::{RoleState, ToReplica, Turn};
use crate::store::{Notice, Op, Ops};

/// A command between `prepare` and `conclude`.
#[derive(Debug)]
pub(super) struct Preparation {
    from: Option<NodeId>,
    envelope: Envelope,
    principal: Option<Principal>,
    /// Whether the operations came as [`Ops::All`].
    is_commit: bool,
    /// Each store's operation, or `None` while the store prepares it. Empty once the command is proposed.
    ops: Vec<(u32, Option<Op>)>,
    /// The stores that are owed a `conclude`.
    preparers: Vec<u32>,
}

impl Group {
    pub(super) fn on_role(&mut self, turn: &mut Turn<'_>, role: RoleState) {
        if self.role.leads() && role.leads_in(self.role.epoch) {
            return;
        }
        self.end_term(turn);
        self.role = role;
        self.notice(Notice::Leader(role.leader));
        self.try_establish();
    }

    pub(super) fn try_establish(&mut self) {
        if !self.established && self.role.leads() && self.mark.position.index >= self.role.last {
            self.established = true;
            self.limits_at = (self.mark.limits != *self.local.limits).then_some(self.outbox.now);
            self.stores.begin(&mut self.outbox, self.role.epoch);
        }
    }

    /// The command has no session, so nothing repeats it if the replica is busy. The timer does.
    pub(super) fn propose_limits(&mut self, turn: &mut Turn<'_>) {
        let limits = (*self.local.limits).clone();
        if self.established && self.mark.limits != limits {
            self.limits_at = Some(turn.now.after(LIMITS_RETRY));
            self.propose_control(turn, ControlOp::SetLimits(limits));
        }
    }

    /// Proposes without a session, in this term or not at all.
    pub(super) fn propose_control(&self, turn: &mut Turn<'_>, op: ControlOp) {
        let command = Command::new(Envelope { group: self.id, ..Envelope::default() }, op.encode());
        turn.push_replica(self.id, ToReplica::Prepared { from: None, command, epoch: self.role.epoch });
    }

    pub(super) fn end_term(&mut self, turn: &mut Turn<'_>) {
        if !std::mem::take(&mut self.established) {
            return;
        }
        // Their senders repeat them when they learn of the next leader.
        self.preparations.clear();
        self.stores.end(&mut self.outbox);
        self.execute_effects(turn);
    }

    pub(super) fn prepare(&mut self, turn: &mut Turn<'_>, from: Option<NodeId>, command: Command) {
        let Command { envelope, head, sections } = command;
        let id = envelope.id;
        if self.preparations.contains_key(&id) {
            return;
        }
        if !self.established || self.preparations.len() >= self.local.waiting_max {
            let why = if self.established { Rejection::Busy } else { Rejection::NotLeader };
            return turn.push_replica(self.id, ToReplica::Reject { from, id, why });
        }
        let (principal, is_commit, ops) = match (principal(&head), self.local.stores.decode(head, sections)) {
            (Ok(principal), Ok(ops)) => (principal, matches!(ops, Ops::All(_)), ops.into_vec()),
            (Err(error), _) | (_, Err(error)) => {
                return tracing::warn!(?from, %error, "dropped a command that cannot be decoded");
            }
        };
        // A preparation delays other clients. Without the rights, the command is logged as it is and refused at apply.
        let is_allowed = principal.as_ref().is_none_or(|principal| self.stores.authorize_ops(principal, &ops).is_ok());
        let needs_prepare = |op: &Op| is_allowed && op.needs_prepare();
        let preparers = ops.iter().filter(|op| needs_prepare(op)).map(Op::store).collect();
        let mut prepare =
            |op: Op| if needs_prepare(&op) { self.stores.prepare(&mut self.outbox, id, op) } else { Some(op) };
        let ops = ops.into_iter().map(|op| (op.store(), prepare(op))).collect();
        self.preparations.insert(id, Preparation { from, envelope, principal, is_commit, ops, preparers });
        self.propose_if_ready(turn, id);
    }

    pub(super) fn on_prepared(&mut self, turn: &mut Turn<'_>, id: CommandId, op: Op) {
        let Some(preparation) = self.preparations.get_mut(&id) else { return };
        if let Some((_, slot @ None)) = preparation.ops.iter_mut().find(|(store, _)| *store == op.store()) {
            *slot = Some(op);
            self.propose_if_ready(turn, id);
        }
    }

    pub(super) fn conclude(&mut self, id: CommandId, executed: bool) {
        let Some(preparation) = self.preparations.remove(&id) else { return };
        for store in preparation.preparers {
            self.stores.conclude(&mut self.outbox, store, id, executed);
        }
    }

    fn propose_if_ready(&mut self, turn: &mut Turn<'_>, id: CommandId) {
        let Some(Preparation { from, envelope, principal, is_commit, ops, .. }) = self.preparations.get_mut(&id) else {
            return;
        };
        if ops.iter().all(|(_, op)| op.is_some()) {
            let mut ops: Vec<Op> = ops.drain(..).filter_map(|(_, op)| op).collect();
            let ops = if *is_commit { Ops::All(ops) } else { Ops::One(ops.remove(0)) };
            let command = Command::new(*envelope, ops.encode(principal.as_ref()));
            turn.push_replica(self.id, ToReplica::Prepared { from: *from, command, epoch: self.role.epoch });
        }
    }
}

const LIMITS_RETRY: Nanos = Nanos::from_secs(1);
