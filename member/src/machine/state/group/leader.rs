//! The leader's term as the stores see it, and the preparation of commands before they are proposed.
//!
//! To *prepare* an operation, its store may replace it with one that includes what only the leader knows. The cache,
//! for example, locks unreplicated keys and adds their values. `conclude` later tells the store that the command has
//! ended, so that it can release them. A leader is *established* once it has applied the log that it had at its
//! election.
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
    /// The peer that sent the command, or `None` for this member.
    from: Option<NodeId>,
    envelope: Envelope,
    principal: Option<Principal>,
    /// Whether the operations came as [`Ops::All`], one atomic write to several stores. They are encoded again as that.
    is_transaction: bool,
    /// Each store's operation, or `None` while the store prepares it. Empty once the command is proposed.
    ops: Vec<(u32, Option<Op>)>,
    /// The stores that are owed a `conclude`.
    preparers: Vec<u32>,
}

impl Group {
    pub(super) fn on_role(&mut self, turn: &mut Turn<'_>, role: RoleState) {
        // This member still leads in the same epoch, so the stores' term goes on.
        if self.role.leads() && role.leads_in(self.role.epoch) {
            return;
        }
        self.end_term(turn);
        self.role = role;
        self.return_questions(turn);
        self.notice(Notice::Leader(role.leader));
        self.try_establish();
    }

    /// Begins the stores' term, if this member leads and has applied all that its log had at the election.
    pub(super) fn try_establish(&mut self) {
        if !self.established && self.role.leads() && self.mark.position.index >= self.role.last {
            self.established = true;
            // Limits that decide the result of an entry go through the log. If this leader is configured with other
            // values than the group has logged, a timer proposes them at once.
            self.limits_at = (self.mark.limits != *self.local.limits).then_some(self.outbox.now);
            self.stores.begin(&mut self.outbox, self.role.epoch);
        }
    }

    /// Logs this member's replicated limits if the group has other values. The command has no session and gets no
    /// answer, so a timer repeats it.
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

    /// Ends the stores' term, if it has begun.
    pub(super) fn end_term(&mut self, turn: &mut Turn<'_>) {
        if !std::mem::take(&mut self.established) {
            return;
        }
        // The senders repeat these commands when they learn of the next leader.
        self.preparations.clear();
        self.stores.end(&mut self.outbox);
        self.execute_effects(turn);
    }

    /// Passes each operation that needs it to its store, and proposes the command when all are ready.
    pub(super) fn prepare(&mut self, turn: &mut Turn<'_>, from: Option<NodeId>, command: Command) {
        let Command { envelope, head, sections } = command;
        let id = envelope.id;
        // The sender has repeated a command whose first copy is still in progress (rule 3).
        if self.preparations.contains_key(&id) {
            return;
        }
        if !self.established || self.preparations.len() >= self.local.waiting_max {
            let why = if self.established { Rejection::Busy } else { Rejection::NotLeader };
            return turn.push_replica(self.id, ToReplica::Reject { from, id, why });
        }

        let decoded = principal(&head).and_then(|principal| Ok((principal, self.local.stores.decode(head, sections)?)));
        let (principal, ops) = match decoded {
            Ok(decoded) => decoded,
            Err(error) => return tracing::warn!(?from, %error, "dropped a command that cannot be decoded"),
        };
        let is_transaction = matches!(ops, Ops::All(_));
        let ops = ops.into_vec();

        // A preparation delays other clients. Without the rights, the command is logged as it is and refused at apply.
        let is_allowed = principal.as_ref().is_none_or(|principal| self.stores.authorize_ops(principal, &ops).is_ok());
        let mut preparation = Preparation {
            from,
            envelope,
            principal,
            is_transaction,
            ops: Vec::with_capacity(ops.len()),
            preparers: Vec::new(),
        };
        for op in ops {
            let store = op.store();
            if is_allowed && op.needs_prepare() {
                preparation.preparers.push(store);
                let prepared = self.stores.prepare(&mut self.outbox, id, op);
                preparation.ops.push((store, prepared));
            } else {
                preparation.ops.push((store, Some(op)));
            }
        }
        self.preparations.insert(id, preparation);
        self.propose_if_ready(turn, id);
    }

    /// Takes an operation that its store has prepared in the background.
    pub(super) fn on_prepared(&mut self, turn: &mut Turn<'_>, id: CommandId, op: Op) {
        let Some(preparation) = self.preparations.get_mut(&id) else { return };
        if let Some((_, slot @ None)) = preparation.ops.iter_mut().find(|(store, _)| *store == op.store()) {
            *slot = Some(op);
            self.propose_if_ready(turn, id);
        }
    }

    /// Tells the stores that prepared the command whether it was executed. Does nothing for any other command.
    pub(super) fn conclude(&mut self, id: CommandId, executed: bool) {
        let Some(preparation) = self.preparations.remove(&id) else { return };
        for store in preparation.preparers {
            self.stores.conclude(&mut self.outbox, store, id, executed);
        }
    }

    fn propose_if_ready(&mut self, turn: &mut Turn<'_>, id: CommandId) {
        let Some(Preparation { from, envelope, principal, is_transaction, ops, .. }) = self.preparations.get_mut(&id)
        else {
            return;
        };
        if ops.iter().all(|(_, op)| op.is_some()) {
            let mut ops: Vec<Op> = ops.drain(..).filter_map(|(_, op)| op).collect();
            let ops = if *is_transaction { Ops::All(ops) } else { Ops::One(ops.remove(0)) };
            let command = Command::new(*envelope, ops.encode(principal.as_ref()));
            turn.push_replica(self.id, ToReplica::Prepared { from: *from, command, epoch: self.role.epoch });
        }
    }
}

const LIMITS_RETRY: Nanos = Nanos::from_secs(1);
