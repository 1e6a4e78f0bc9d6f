//! The leader's term as the stores see it, and the preparation of commands before they are proposed.
//!
//! To prepare an operation, its store may replace it with one that includes what only the leader knows. The cache, for
//! example, runs a transaction's scripts and adds their writes. `conclude` later notifies the store that the command
//! has ended. A leader is established once it has applied the log that it had at its election.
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
use crate::format::command::{Body, Command, ControlOp, Envelope, principal};
use crate::ids::CommandId;
use crate::machine::forward::Rejection;
use crate::machine::queues::{RoleState, ToReplica, Turn};
use crate::store::list::Field;
use crate::store::{Notice, Op};

/// A command between `prepare` and `conclude`.
#[derive(Debug)]
pub(super) struct Preparation {
    /// The peer that sent the command, or `None` for this member.
    from: Option<NodeId>,
    envelope: Envelope,
    /// The fields of the command's head, in order. Empty once the command is proposed.
    fields: Vec<Field>,
    /// The size of the head before the preparation.
    head_bytes: usize,
    /// The stores that still need a `conclude`.
    preparers: Vec<u32>,
}

impl Group {
    pub(super) fn on_role(&mut self, turn: &mut Turn<'_>, role: RoleState) {
        // This member still leads in the same epoch, so the stores' term continues.
        if self.role.leads() && role.leads_in(self.role.epoch) {
            return;
        }
        self.end_term(turn);
        self.role = role;
        self.return_leader_requests(turn);
        self.notice(Notice::Leader(role.leader));
        self.try_establish();
    }

    /// Begins the stores' term, if this member leads and has applied all that its log had at the election.
    pub(super) fn try_establish(&mut self) {
        if !self.established && self.role.leads() && self.applied.position.index >= self.role.last {
            self.established = true;
            self.timers_stopped_at = self.outbox.now;
            // Limits that decide the result of an entry go through the log. If this leader is configured with other
            // values than the group has logged, a timer proposes them immediately.
            self.limits_at = (self.applied.limits != *self.local.limits).then_some(self.outbox.now);
            self.stores.begin(&mut self.outbox, self.role.epoch);
        }
    }

    /// Logs this member's replicated limits if the group has other values. The command has no session and gets no
    /// response, so a timer retries it.
    pub(super) fn propose_limits(&mut self, turn: &mut Turn<'_>) {
        let limits = (*self.local.limits).clone();
        if self.established && self.applied.limits != limits {
            self.limits_at = Some(turn.now.after(LIMITS_RETRY));
            self.propose_control(turn, ControlOp::SetLimits(limits));
        }
    }

    /// Proposes without a session, in this term or not at all.
    pub(super) fn propose_control(&self, turn: &mut Turn<'_>, op: ControlOp) {
        let command = Command::new(Envelope { group: self.id, ..Envelope::default() }, op.encode());
        turn.push_replica(self.id, ToReplica::Prepared { from: None, command, epoch: self.role.epoch });
    }

    /// Ends the stores' term, if it has begun.
    pub(super) fn end_term(&mut self, turn: &mut Turn<'_>) {
        if !std::mem::take(&mut self.established) {
            return;
        }
        // The senders resend these commands when they learn of the next leader.
        self.preparations.clear();
        self.stores.end(&mut self.outbox);
        self.execute_effects(turn);
    }

    /// Passes each operation that needs it to its store, and proposes the command when all are ready.
    pub(super) fn prepare(&mut self, turn: &mut Turn<'_>, from: Option<NodeId>, command: Command) {
        let Command { envelope, head, sections } = command;
        let id = envelope.id;
        // The sender resent a command whose first copy is still in progress (rule 3).
        if self.preparations.contains_key(&id) {
            return;
        }
        if !self.established || self.preparations.len() >= self.local.waiting_max {
            let why = if self.established { Rejection::Busy } else { Rejection::NotLeader };
            return turn.push_replica(self.id, ToReplica::Reject { from, id, why });
        }

        let head_bytes = head.len();
        let decoded = principal(&head)
            .and_then(|principal| Ok((principal, self.local.stores.decode_to_prepare(head, sections)?)));
        let (principal, mut fields) = match decoded {
            Ok(decoded) => decoded,
            Err(error) => return tracing::warn!(?from, %error, "dropped a command that cannot be decoded"),
        };

        // A preparation delays other clients. Without the permissions for the operations that need one, the command is
        // logged as it is and rejected at apply.
        let ops = fields.iter().filter_map(|field| if let Field::Decoded(op) = field { Some(op) } else { None });
        let is_allowed = principal.is_none_or(|principal| self.stores.authorize_ops(&principal, ops).is_ok());
        let mut preparers = Vec::new();
        for field in &mut fields {
            let store = match field {
                Field::Decoded(op) if is_allowed && op.needs_prepare() => op.store(),
                _ => continue,
            };
            preparers.push(store);
            if let Field::Decoded(op) = std::mem::replace(field, Field::Preparing(store))
                && let Some(prepared) = self.stores.prepare(&mut self.outbox, id, op)
            {
                *field = Field::Decoded(prepared);
            }
        }
        self.preparations.insert(id, Preparation { from, envelope, fields, head_bytes, preparers });
        self.propose_if_ready(turn, id);
    }

    /// Handles an operation that its store has prepared in the background.
    pub(super) fn on_prepared(&mut self, turn: &mut Turn<'_>, id: CommandId, op: Op) {
        let Some(preparation) = self.preparations.get_mut(&id) else { return };
        let is_awaited = |field: &&mut Field| matches!(field, Field::Preparing(store) if *store == op.store());
        if let Some(field) = preparation.fields.iter_mut().find(is_awaited) {
            *field = Field::Decoded(op);
            self.propose_if_ready(turn, id);
        }
    }

    /// Notifies the stores that prepared the command that it is applied or dropped. Does nothing for any other command.
    pub(super) fn conclude(&mut self, id: CommandId) {
        let Some(preparation) = self.preparations.remove(&id) else { return };
        for store in preparation.preparers {
            self.stores.conclude(&mut self.outbox, store, id);
        }
    }

    fn propose_if_ready(&mut self, turn: &mut Turn<'_>, id: CommandId) {
        let Some(Preparation { from, envelope, fields, head_bytes, .. }) = self.preparations.get_mut(&id) else {
            return;
        };
        if fields.iter().any(|field| matches!(field, Field::Preparing(_))) {
            return;
        }
        let mut body = Body::with_capacity(*head_bytes + ADDED_BYTES);
        for field in std::mem::take(fields) {
            match field {
                Field::Encoded(number, field) => body.put_encoded(number, &field),
                Field::Decoded(op) => op.encode(&mut body),
                Field::Preparing(store) => unreachable!("store {store} has returned its operation"),
            }
        }
        let command = Command::new(*envelope, body);
        turn.push_replica(self.id, ToReplica::Prepared { from: *from, command, epoch: self.role.epoch });
    }
}

const LIMITS_RETRY: Nanos = Nanos::from_secs(1);
/// What a preparation usually adds to a head, at most. A head that grows by more is copied again.
const ADDED_BYTES: usize = 32;
