//! The leader's duties for the cache: it expires and evicts durable keys, and prepares operations for the log.
//!
//! The member calls `prepare` before it proposes an operation, and `conclude` once that is applied or dropped. This is
//! not the prepare of two-phase commit, which is called a vote here.
//!
//! An operation may first wait for keys that a vote has locked (`lock_queue.rs`). A transaction with memory-class keys
//! or scripts then goes to the Redis service. Last, every operation waits at the gate while Lua scripts have the
//! keyspace (`gate.rs`).
//!
//! ```text
//! prepare ─ Event::Prepare ─▶ service: lock the keys, evaluate ─ Input::Prepared ─▶ log ─▶ execute
//! conclude ─ Event::Conclude ─▶ service: store the values, unlock the keys
//! ```
//! If the term ends in between, the service drops its values together with the key locks. In a transaction across
//! groups, the key locks stay from the vote until the outcome, and each new leader sets them up again.

use std::collections::BTreeMap;

use triune_member::api::CommandId;
use triune_member::store::{Context, LeaderState};
use triune_storage::Epoch;
use triune_transport::{GroupId, Nanos};

use super::active_expiry::ActiveExpiry;
use super::lock_queue::LockQueue;
use super::{CacheStore, Event, Op, Request};
use crate::Class;
use crate::store::txn::{Txn, TxnId};

/// The transactions whose memory-class keys the service has locked, or is about to.
#[derive(Debug, Default)]
pub(super) struct Preparations {
    /// The transactions between `prepare` and `conclude`, each with the result of its compares once it is executed.
    open: BTreeMap<CommandId, (TxnId, Option<bool>)>,
    /// The open transactions that the service has not evaluated yet.
    evaluating: BTreeMap<TxnId, CommandId>,
    /// A command can be prepared again. Each attempt gets a new ID, so that a late evaluation is not mistaken for its
    /// own.
    last_id: u64,
    /// The transactions across groups that have voted, by their ID in two-phase commit.
    voted: BTreeMap<u64, TxnId>,
}

impl Preparations {
    /// Keeps the key locks of a transaction beyond its `conclude`, until [`Self::finished`].
    pub(super) fn voted(&mut self, command: CommandId, global_id: u64) {
        if let Some((id, _)) = self.open.remove(&command) {
            self.voted.insert(global_id, id);
        }
    }

    /// Returns the ID under which the service has locked the keys of a transaction that now has its outcome.
    pub(super) fn finished(&mut self, global_id: u64) -> Option<TxnId> {
        self.voted.remove(&global_id)
    }

    /// Returns the command that waits for this evaluation, unless it was abandoned meanwhile.
    fn evaluated(&mut self, id: TxnId) -> Option<CommandId> {
        self.evaluating.remove(&id)
    }

    pub(super) fn executed(&mut self, command: CommandId, succeeded: bool) {
        if let Some((_, outcome)) = self.open.get_mut(&command) {
            *outcome = Some(succeeded);
        }
    }

    fn next_id(&mut self, group: GroupId) -> TxnId {
        self.last_id += 1;
        TxnId::new(group, self.last_id)
    }
}

impl LeaderState for CacheStore {
    type Request = Request;
    type Response = ();

    fn begin(&mut self, cx: &mut Context<Self>, epoch: Epoch) {
        self.active_expiry = ActiveExpiry::default();
        self.gate.begin_term();
        self.evictor.retry_at = None;
        self.lock_queue = LockQueue::default();
        // The new owner must not serve the memory-class keys of transactions that have voted in earlier terms.
        for (prepared, txn) in self.prepared.iter().filter(|(_, txn)| txn.uses(Class::Memory)) {
            let id = self.preparations.next_id(self.group);
            self.preparations.voted.insert(prepared.id, id);
            cx.emit(Event::RestoreLocks(epoch.0, id, txn.clone()));
        }
        self.report_change_count(cx);
        cx.emit(Event::Begin(epoch.0));
    }

    fn end(&mut self, cx: &mut Context<Self>) {
        self.retire_gate(cx);
        self.preparations.open.clear();
        self.preparations.evaluating.clear();
        self.preparations.voted.clear();
        self.lock_queue = LockQueue::default();
    }

    fn prepare(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        // A commit of scripts must not wait for locks, because the gate holds the entries that would release them.
        if op.loan().is_some() {
            return self.pass_gate(cx, command, op);
        }
        let op = self.lock_queue.enter(cx.now, self.durable.locked_keys(), command, op)?;
        self.evaluate(cx, command, op)
    }

    fn conclude(&mut self, cx: &mut Context<Self>, command: CommandId) {
        self.lock_queue.concluded(cx.now, command);
        self.gate.concluded(command);
        if let Some((id, succeeded)) = self.preparations.open.remove(&command) {
            self.preparations.evaluating.remove(&id);
            cx.emit(Event::Conclude(id, succeeded));
        }
    }

    fn next_tick(&self) -> Option<Nanos> {
        let housekeeping = || [self.evictor.next_tick(&self.durable), self.active_expiry.next_tick(&self.durable)];
        // Eviction and expiry need the keyspace, so they wait while the gate is closed.
        let own = self.gate.opens_at().or_else(|| housekeeping().into_iter().flatten().min());
        [own, self.lock_queue.next_tick()].into_iter().flatten().min()
    }

    fn tick(&mut self, cx: &mut Context<Self>) {
        for (command, op) in self.lock_queue.advance(cx.now, self.durable.locked_keys()) {
            if let Some(op) = self.evaluate(cx, command, op) {
                cx.prepared(command, op);
            }
        }

        if self.gate.opens_at().is_some_and(|at| at <= cx.now) {
            self.time_out_gate(cx);
        }
        if !self.gate.is_open() {
            return;
        }

        if let Some(op) = self.evictor.tick(cx.now, &mut self.durable) {
            cx.propose(op);
        }
        if let Some(op) = self.active_expiry.tick(cx.now, &self.durable) {
            cx.propose(op);
        }
    }
}

impl CacheStore {
    /// Takes a transaction back from the service. If it has scripts, this returns their keyspace.
    pub(super) fn on_evaluated(&mut self, cx: &mut Context<Self>, id: TxnId, txn: Txn) {
        if txn.scripts.is_some() {
            cx.emit(Event::Proposed(id));
        }
        let loan = txn.loan();
        match self.preparations.evaluated(id) {
            Some(command) if loan.is_some_and(|loan| self.gate.is_lent_as(loan)) => {
                self.gate.hold_first(cx.now, command, Op::Txn(txn));
            }
            Some(command) => {
                if let Some(op) = self.pass_gate(cx, command, Op::Txn(txn)) {
                    cx.prepared(command, op);
                }
            }
            None => {}
        }
        if let Some(loan) = loan {
            self.end_loan(cx, loan);
        }
    }

    /// Does the rest of `prepare`, once the operation waits for no locked key. Returns it if it can be proposed now,
    /// and `None` if it waits at the gate or for the service.
    fn evaluate(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        let op = match op {
            // The entry states the class of each database, so that replicas can reject it if one has changed since.
            Op::Txn(txn) => Op::Txn(txn.with_classes(self.durable.classes().unwrap_or(self.first_classes))),
            op => op,
        };
        if !op.needs_evaluation() {
            return self.pass_gate(cx, command, op);
        }

        let Op::Txn(txn) = op else { return Some(op) };
        let id = self.preparations.next_id(self.group);
        self.preparations.open.insert(command, (id, None));
        self.preparations.evaluating.insert(id, command);
        cx.emit(Event::Prepare(id, txn));
        None
    }
}
