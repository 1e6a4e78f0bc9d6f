//! The leader's duties for the cache: it expires and evicts keys, and prepares operations for the log.
//!
//! The member calls `prepare` before it proposes an operation, and `conclude` once that is applied or dropped. This is
//! not the prepare of two-phase commit, which is called a vote here.
//!
//! An operation may first wait for keys that a vote has locked (`lock_queue.rs`). A transaction with scripts then goes
//! to the Redis service. Last, every operation waits at the gate while Lua scripts have the keyspace (`gate.rs`).
//!
//! ```text
//! prepare ─ Event::Prepare ─▶ service: run the scripts ─ Input::Prepared ─▶ log ─▶ execute
//! ```

use std::collections::BTreeMap;

use triune_member::api::CommandId;
use triune_member::store::Context;
use triune_storage::Epoch;
use triune_transport::{GroupId, Nanos};

use super::active_expiry::ActiveExpiry;
use super::footprint::Ranker;
use super::lock_queue::LockQueue;
use super::{CacheStore, Event, Op};
use crate::Batch;
use crate::store::txn::{Txn, TxnId};

/// The transactions whose scripts the service has not run yet.
#[derive(Debug, Default)]
pub(super) struct Preparations {
    by_command: BTreeMap<CommandId, TxnId>,
    by_id: BTreeMap<TxnId, CommandId>,
    /// A command can be prepared again. Each attempt gets a new ID, so that a late outcome is not mistaken for its own.
    last_id: u64,
}

impl Preparations {
    fn begin(&mut self, group: GroupId, command: CommandId) -> TxnId {
        self.last_id += 1;
        let id = TxnId::new(group, self.last_id);
        self.by_command.insert(command, id);
        self.by_id.insert(id, command);
        id
    }

    /// Returns the command that waits for this outcome, unless it was abandoned meanwhile.
    fn evaluated(&mut self, id: TxnId) -> Option<CommandId> {
        let command = self.by_id.remove(&id)?;
        self.by_command.remove(&command);
        Some(command)
    }

    /// Returns the ID of the command's transaction, if the service still has it.
    fn abandon(&mut self, command: CommandId) -> Option<TxnId> {
        let id = self.by_command.remove(&command)?;
        self.by_id.remove(&id);
        Some(id)
    }
}

impl CacheStore {
    pub(super) fn begin_term(&mut self, cx: &mut Context<Self>, epoch: Epoch) {
        self.active_expiry = ActiveExpiry::default();
        self.gate.begin_term();
        self.evictor.retry_at = None;
        self.evictor.is_leader = true;
        self.shared_limit.ranker = Ranker::default();
        self.lock_queue = LockQueue::default();
        self.report_change_count(cx);
        cx.emit(Event::Begin(epoch.0));
    }

    pub(super) fn end_term(&mut self, cx: &mut Context<Self>) {
        self.retire_gate(cx);
        self.evictor.is_leader = false;
        self.preparations.by_command.clear();
        self.preparations.by_id.clear();
        self.lock_queue = LockQueue::default();
    }

    pub(super) fn prepare_command(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        // A commit of scripts must not wait for locks, because the gate holds the entries that would release them.
        if op.loan().is_some() {
            return self.pass_gate(cx, command, op);
        }
        let op = self.lock_queue.enter(cx.now, self.durable.locked_keys(), command, op)?;
        self.evaluate(cx, command, op)
    }

    pub(super) fn conclude_command(&mut self, cx: &mut Context<Self>, command: CommandId) {
        self.lock_queue.concluded(cx.now, command);
        self.gate.concluded(command);
        if let Some(id) = self.preparations.abandon(command) {
            cx.emit(Event::Abandon(id));
        }
    }

    pub(super) fn next_leader_timer(&self) -> Option<Nanos> {
        let eviction = || self.evictor.next_tick(&self.durable, self.eviction_threshold());
        let housekeeping = || [eviction(), self.active_expiry.next_tick(&self.durable)];
        // Eviction and expiry need the keyspace, so they wait while the gate is closed.
        let own = self.gate.opens_at().or_else(|| housekeeping().into_iter().flatten().min());
        [own, self.lock_queue.next_tick()].into_iter().flatten().min()
    }

    pub(super) fn run_leader_timers(&mut self, cx: &mut Context<Self>) {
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

        let threshold = self.eviction_threshold();
        if let Some(op) = self.evictor.tick(cx.now, &mut self.durable, threshold) {
            cx.propose(op);
        }
        if let Some(op) = self.active_expiry.tick(cx.now, &self.durable) {
            cx.propose(op);
        }
    }

    /// Takes a transaction back from the service, together with the keyspace that its scripts have borrowed.
    pub(super) fn on_evaluated(&mut self, cx: &mut Context<Self>, id: TxnId, txn: Txn) {
        cx.emit(Event::Proposed(id));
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
        let op = self.with_bound(op);
        let Op::Txn(mut txn) = op else { return self.pass_gate(cx, command, op) };
        txn.revision = Batch::REVISION;
        if txn.scripts.is_none() {
            return self.pass_gate(cx, command, Op::Txn(txn));
        }
        let id = self.preparations.begin(self.group, command);
        cx.emit(Event::Prepare(id, txn));
        None
    }
}
