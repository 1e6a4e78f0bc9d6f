//! What only the leader does for the cache: it expires and evicts durable keys and prepares transactions with memory-class keys.
//!
//! ```text
//! prepare ─ Event::Prepare ─▶ service: fence, evaluate ─ Input::Prepared ─▶ log ─▶ execute
//! conclude ─ Event::Conclude ─▶ service: store the values, lift the fences
//! ```
//! If the term ends in between, the service drops its values together with the fences. In a transaction across groups,
//! the fences stay from the vote until the outcome, and each new leader sets them up again.

use std::collections::BTreeMap;

use triune_member::api::CommandId;
use triune_member::store::{Context, LeaderState};
use triune_storage::Epoch;
use triune_transport::{GroupId, Nanos};

use super::lock_queue::LockQueue;
use super::sweeper::Sweeper;
use super::{CacheStore, Event, Op, Request};
use crate::Class;
use crate::store::txn::TxnId;

/// The transactions between `prepare` and `conclude`.
#[derive(Debug, Default)]
pub(super) struct Preparations {
    /// With the result of the compares, once the transaction is executed.
    open: BTreeMap<CommandId, (TxnId, Option<bool>)>,
    evaluating: BTreeMap<TxnId, CommandId>,
    /// A command can be prepared again. Each attempt gets a new id, so that a late evaluation is not mistaken for its own.
    last_id: u64,
    /// The fences of the transactions that have voted, by the id of their hold.
    held: BTreeMap<u64, TxnId>,
}

impl Preparations {
    pub(super) fn voted(&mut self, command: CommandId, hold: u64) {
        self.held.extend(self.open.remove(&command).map(|(fence, _)| (hold, fence)));
    }

    pub(super) fn finished(&mut self, hold: u64) -> Option<TxnId> {
        self.held.remove(&hold)
    }

    pub(super) fn evaluated(&mut self, id: TxnId) -> Option<CommandId> {
        self.evaluating.remove(&id)
    }

    pub(super) fn executed(&mut self, command: CommandId, held: bool) {
        if let Some((_, outcome)) = self.open.get_mut(&command) {
            *outcome = Some(held);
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
        self.sweeper = Sweeper::default();
        (self.gate.opens_at, self.evictor.retry_at) = (None, None);
        self.lock_queue = LockQueue::default();
        for (hold, txn) in self.prepared.iter().filter(|(_, txn)| txn.uses(Class::Memory)) {
            let fence = self.preparations.next_id(self.group);
            self.preparations.held.insert(hold.id, fence);
            cx.emit(Event::RestoreLocks(epoch.0, fence, txn.clone()));
        }
        cx.emit(Event::Begin(epoch.0));
    }

    fn end(&mut self, _: &mut Context<Self>) {
        self.gate.held.clear();
        self.preparations.open.clear();
        self.preparations.evaluating.clear();
        self.preparations.held.clear();
        self.lock_queue = LockQueue::default();
    }

    fn prepare(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        let op = self.lock_queue.enter(cx.now, self.durable.locked_keys(), command, op)?;
        self.pass_gate(cx, command, op)
    }

    fn conclude(&mut self, cx: &mut Context<Self>, command: CommandId, _executed: bool) {
        self.lock_queue.concluded(cx.now, command);
        self.gate.held.retain(|(held, _)| *held != command);
        if let Some((id, held)) = self.preparations.open.remove(&command) {
            self.preparations.evaluating.remove(&id);
            cx.emit(Event::Conclude(id, held));
        }
    }

    fn next_tick(&self) -> Option<Nanos> {
        let due = [self.evictor.next_tick(&self.durable), self.sweeper.next_tick(&self.durable)];
        self.gate.opens_at.or(due.into_iter().flatten().min()).into_iter().chain(self.lock_queue.next_tick()).min()
    }

    fn tick(&mut self, cx: &mut Context<Self>) {
        for (command, op) in self.lock_queue.advance(cx.now, self.durable.locked_keys()) {
            if let Some(op) = self.pass_gate(cx, command, op) {
                cx.prepared(command, op);
            }
        }
        if self.gate.opens_at.is_some_and(|at| cx.now < at) {
            return;
        }
        self.gate.opens_at = None;
        for (command, op) in std::mem::take(&mut self.gate.held) {
            if let Some(op) = self.pass_gate(cx, command, op) {
                cx.prepared(command, op);
            }
        }
        if let Some(op) = self.evictor.tick(cx.now, &mut self.durable) {
            cx.propose(op);
        }
        if let Some(op) = self.sweeper.tick(cx.now, &self.durable) {
            cx.propose(op);
        }
    }
}

impl CacheStore {
    /// The rest of `prepare`, once the operation waits for no held key.
    fn pass_gate(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        let op = match op {
            Op::Txn(txn) => Op::Txn(txn.with_classes(self.durable.classes().unwrap_or(self.first_classes))),
            op => op,
        };
        if self.gate.opens_at.is_some() && op.can_disturb_scripts() {
            self.gate.held.push((command, op));
            return None;
        }
        if !op.needs_key_locks() {
            return Some(op);
        }
        let Op::Txn(txn) = op else { return Some(op) };
        let id = self.preparations.next_id(self.group);
        self.preparations.open.insert(command, (id, None));
        self.preparations.evaluating.insert(id, command);
        cx.emit(Event::Prepare(id, txn));
        None
    }
}
