//! The durability gate: delays each effect until the write that it waits for is durable.
//!
//! A machine of a commit protocol numbers its log writes, and each effect names in `after` the write that it depends
//! on. For example, a yes vote waits for the *prepared* record. The driver passes each step's effects to `admit`,
//! reports each sync to `persisted`, and executes what these two release.
//!
//! 1. An effect leaves the gate only when every write ≤ its `after` is durable.
//! 2. There is one queue for each transaction and receiver. Its effects are released in FIFO order.
//! 3. A waiting effect blocks no other queue, so no transaction waits for another's write.
//!
//! The gate is pure. The driver, simulator and model checker use the same implementation.

use std::collections::{BTreeMap, VecDeque};

use triune_storage::IoSeq;

use super::{Address, Effect, Effects, TxnId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Receiver {
    Peer(Address),
    Resource,
    Client,
    Operator,
}

/// Identifies a queue: the unit within which effects stay in order.
type QueueKey = (Option<TxnId>, Receiver);

/// Effects that wait for a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gate<M> {
    /// The last durable write. It never decreases.
    durable: IoSeq,
    /// Invariant: no queue is empty, and the front of each waits for a write > `durable`.
    queues: BTreeMap<QueueKey, VecDeque<(IoSeq, Effect<M>)>>,
}

impl<M> Default for Gate<M> {
    fn default() -> Self {
        Self::new(IoSeq::NONE)
    }
}

impl<M> Gate<M> {
    /// A gate whose writes ≤ `durable` are durable already.
    pub const fn new(durable: IoSeq) -> Self {
        Self { durable, queues: BTreeMap::new() }
    }

    /// Takes the effects of one step; appends to `released` those that wait for nothing, in order.
    pub fn admit(&mut self, effects: &mut Effects<M>, released: &mut Vec<Effect<M>>) {
        for effect in effects.drain() {
            let Some((key, after)) = queue_of(&effect) else {
                released.push(effect);
                continue;
            };
            match self.queues.get_mut(&key) {
                Some(queue) => queue.push_back((after, effect)),
                None if after > self.durable => {
                    self.queues.entry(key).or_default().push_back((after, effect));
                }
                None => released.push(effect),
            }
        }
    }

    /// Records that every write ≤ `seq` is durable, and appends the unblocked effects to `released`.
    pub fn persisted(&mut self, seq: IoSeq, released: &mut Vec<Effect<M>>) {
        if seq <= self.durable {
            return;
        }
        self.durable = seq;
        for queue in self.queues.values_mut() {
            while let Some((_, effect)) = queue.pop_front_if(|(after, _)| *after <= seq) {
                released.push(effect);
            }
        }
        self.queues.retain(|_, queue| !queue.is_empty());
    }

    /// Returns the last durable write.
    pub const fn durable(&self) -> IoSeq {
        self.durable
    }

    /// Lists the effects that wait, queue by queue.
    pub fn waiting(&self) -> impl Iterator<Item = &Effect<M>> {
        self.queues.values().flatten().map(|(_, effect)| effect)
    }
}

/// Returns an effect's queue and the write that it waits for. `None` for effects that never wait.
fn queue_of<M>(effect: &Effect<M>) -> Option<(QueueKey, IoSeq)> {
    match effect {
        Effect::Send { txn, to, after, .. } => Some(((Some(*txn), Receiver::Peer(*to)), *after)),
        Effect::Resource { op, after } => Some(((op.txn(), Receiver::Resource), *after)),
        Effect::Reply { txn, after, .. } => Some(((Some(*txn), Receiver::Client), *after)),
        Effect::Resolved { txn, after, .. } => Some(((Some(*txn), Receiver::Operator), *after)),
        Effect::Persist(_) | Effect::Event(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use triune_transport::NodeId;

    use super::*;

    fn send(txn: u64, to: u64, msg: u32, after: u64) -> Effect<u32> {
        let txn = TxnId::new(NodeId(1), 1, txn);
        Effect::Send { txn, to: Address::participant(NodeId(to)), msg, after: IoSeq(after) }
    }

    fn admit(gate: &mut Gate<u32>, effects: Vec<Effect<u32>>) -> Vec<Effect<u32>> {
        let mut released = Vec::new();
        gate.admit(&mut Effects(effects), &mut released);
        released
    }

    #[test]
    fn a_transaction_that_waits_for_its_write_holds_up_no_other() {
        let mut gate = Gate::default();
        let other = send(2, 5, 7, 0);
        assert_eq!(admit(&mut gate, vec![send(1, 5, 1, 1), other.clone()]), vec![other]);
        assert_eq!(gate.waiting().count(), 1);
    }

    #[test]
    fn a_line_keeps_its_order_behind_a_waiting_effect() {
        let mut gate = Gate::default();
        assert!(admit(&mut gate, vec![send(1, 5, 1, 1), send(1, 5, 2, 0)]).is_empty());
        let mut released = Vec::new();
        gate.persisted(IoSeq(1), &mut released);
        assert_eq!(released, vec![send(1, 5, 1, 1), send(1, 5, 2, 0)]);
    }

    #[test]
    fn a_completion_covers_every_smaller_number_and_no_larger() {
        let mut gate = Gate::default();
        admit(&mut gate, vec![send(1, 5, 1, 1), send(1, 6, 2, 2), send(1, 7, 3, 3)]);
        let mut released = Vec::new();
        gate.persisted(IoSeq(2), &mut released);
        assert_eq!((released.len(), gate.waiting().count()), (2, 1));
    }
}
