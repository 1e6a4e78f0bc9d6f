//! What only the leader does for the cache: it expires and evicts durable keys and prepares transactions with memory-class keys.
//!
//! ```text
//! prepare ─ Event::Prepare ─▶ service: fence, evaluate ─ Input::Prepared ─▶ log ─▶ execute
//! conclude ─ Event::Conclude ─▶ service: store the values, lift the fences
//! ```
//! If the term ends in between, the service drops its values together with the fences.

use std::collections::BTreeMap;

use triune_member::api::CommandId;
use triune_member::store::{Context, LeaderState};
use triune_storage::Epoch;
use triune_transport::Nanos;

use super::sweeper::Sweeper;
use super::{CacheStore, Event, Op, Request};
use crate::server::TxnId;

/// The transactions between `prepare` and `conclude`.
#[derive(Debug, Default)]
pub(super) struct Preparations {
    /// With the result of the compares, once the transaction is executed.
    open: BTreeMap<CommandId, (TxnId, Option<bool>)>,
    evaluating: BTreeMap<TxnId, CommandId>,
    /// A command can be prepared again. Each attempt gets a new id, so that a late evaluation is not mistaken for its own.
    last_id: u64,
}

impl Preparations {
    pub(super) fn evaluated(&mut self, id: TxnId) -> Option<CommandId> {
        self.evaluating.remove(&id)
    }

    pub(super) fn executed(&mut self, command: CommandId, held: bool) {
        if let Some((_, outcome)) = self.open.get_mut(&command) {
            *outcome = Some(held);
        }
    }
}

impl LeaderState for CacheStore {
    type Request = Request;
    type Response = ();

    fn begin(&mut self, cx: &mut Context<Self>, epoch: Epoch) {
        self.sweeper = Sweeper::default();
        (self.gate.opens_at, self.evictor.retry_at) = (None, None);
        cx.emit(Event::Begin(epoch.0));
    }

    fn end(&mut self, _: &mut Context<Self>) {
        self.gate.held.clear();
        self.preparations.open.clear();
        self.preparations.evaluating.clear();
    }

    fn prepare(&mut self, cx: &mut Context<Self>, command: CommandId, op: Op) -> Option<Op> {
        let op = match op {
            Op::Txn(txn) => Op::Txn(txn.with_classes(self.durable.classes().unwrap_or(self.first_classes))),
            op => op,
        };
        if self.gate.opens_at.is_some() && op.can_disturb_scripts() {
            self.gate.held.push((command, op));
            return None;
        }
        if !op.needs_fences() {
            return Some(op);
        }
        let Op::Txn(txn) = op else { return Some(op) };
        self.preparations.last_id += 1;
        let id = TxnId(self.preparations.last_id);
        self.preparations.open.insert(command, (id, None));
        self.preparations.evaluating.insert(id, command);
        cx.emit(Event::Prepare(id, txn));
        None
    }

    fn conclude(&mut self, cx: &mut Context<Self>, command: CommandId, _executed: bool) {
        self.gate.held.retain(|(held, _)| *held != command);
        if let Some((id, held)) = self.preparations.open.remove(&command) {
            self.preparations.evaluating.remove(&id);
            cx.emit(Event::Conclude(id, held));
        }
    }

    fn next_tick(&self) -> Option<Nanos> {
        let due = [self.evictor.next_tick(&self.durable), self.sweeper.next_tick(&self.durable)];
        self.gate.opens_at.or(due.into_iter().flatten().min())
    }

    fn tick(&mut self, cx: &mut Context<Self>) {
        if self.gate.opens_at.is_some_and(|at| cx.now < at) {
            return;
        }
        self.gate.opens_at = None;
        for (command, op) in std::mem::take(&mut self.gate.held) {
            if let Some(op) = self.prepare(cx, command, op) {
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
