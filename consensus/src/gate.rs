//! The durability gate delays each effect of a replica until the write that it depends on is durable. This is the rule
//! "persist before responding" of Raft, Paxos and Zab.
//!
//! Effects wait in independent queues: one for each peer and channel, one for applying, and one for replies.
//!
//! 1. An effect leaves the gate only when every write ≤ its `after` is durable.
//! 2. The effects of one queue leave in the order in which they arrived.
//! 3. A waiting effect does not block other queues.
//!
//! The gate is pure. [`crate::BufferedReplica`] passes the effects of each step to `admit`, and calls `persisted` when
//! a write is durable. All simulations use the same implementation.

use std::collections::VecDeque;

use triune_storage::IoSeq;
use triune_transport::{Channel, NodeId};

use crate::{Effect, Effects};

/// Identifies one queue of effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum QueueId {
    Peer(NodeId, Channel),
    Apply,
    Reply,
}

/// The effects of one queue, each with the write that it waits for.
type EffectQueue<M> = VecDeque<(IoSeq, Effect<M>)>;

/// Effects that wait for a write.
#[derive(Clone, Debug)]
pub struct Gate<M> {
    /// Every write ≤ this one is durable. Never decreases.
    durable: IoSeq,
    /// The queues, sorted by id. An emptied queue stays for reuse. Invariant: the front of each queue waits for a write
    /// above `durable`.
    queues: Vec<(QueueId, EffectQueue<M>)>,
    /// Invariant: the sum of the queues' lengths.
    waiting: usize,
}

/// At this number of queues, the empty ones are dropped.
const QUEUES_MAX: usize = 64;

impl<M> Default for Gate<M> {
    fn default() -> Self {
        Self::new(IoSeq::NONE)
    }
}

impl<M> Gate<M> {
    /// A gate whose writes ≤ `durable` are durable already.
    pub const fn new(durable: IoSeq) -> Self {
        Self { durable, queues: Vec::new(), waiting: 0 }
    }

    /// Accepts the effects of one step, and appends those that need not wait to `released`, in order.
    pub fn admit(&mut self, effects: &mut Effects<M>, released: &mut Vec<Effect<M>>) {
        // The common case: nothing waits, so the effects move as a whole.
        if self.waiting == 0 && effects.wait_for() <= self.durable {
            effects.take_into(released);
            return;
        }

        for effect in effects.drain() {
            let Some((id, after)) = queue_of(&effect) else {
                released.push(effect);
                continue;
            };
            let waits = after > self.durable;
            let place = self.queues.binary_search_by(|(at, _)| at.cmp(&id));
            let queue = place.ok().and_then(|at| self.queues.get_mut(at)).map(|(_, queue)| queue);
            match queue {
                // An effect that is ready itself still queues behind earlier ones (invariant 2).
                Some(queue) if waits || !queue.is_empty() => queue.push_back((after, effect)),
                None if waits => self.open_queue(id, after, effect),
                _ => {
                    released.push(effect);
                    continue;
                }
            }
            self.waiting += 1;
        }
    }

    fn open_queue(&mut self, id: QueueId, after: IoSeq, effect: Effect<M>) {
        if self.queues.len() >= QUEUES_MAX {
            self.queues.retain(|(_, queue)| !queue.is_empty());
        }
        let place = self.queues.partition_point(|(at, _)| *at < id);
        self.queues.insert(place, (id, VecDeque::from([(after, effect)])));
    }

    /// Records that every write ≤ `seq` is durable, and appends the unblocked effects to `released`.
    pub fn persisted(&mut self, seq: IoSeq, released: &mut Vec<Effect<M>>) {
        if seq <= self.durable {
            return;
        }
        self.durable = seq;
        if self.waiting == 0 {
            return;
        }
        for (_, queue) in &mut self.queues {
            while let Some((after, effect)) = queue.pop_front_if(|(after, _)| *after <= seq) {
                assert!(after <= seq, "an effect left the gate before its write was durable");
                self.waiting -= 1;
                released.push(effect);
            }
        }
    }

    /// Every write ≤ this is durable.
    pub const fn durable(&self) -> IoSeq {
        self.durable
    }

    /// The waiting effects, queue by queue, each with the write that it waits for.
    pub fn queues(&self) -> impl Iterator<Item = impl Iterator<Item = (IoSeq, &Effect<M>)>> {
        let queues = self.queues.iter().map(|(_, queue)| queue).filter(|queue| !queue.is_empty());
        queues.map(|queue| queue.iter().map(|(after, effect)| (*after, effect)))
    }
}

/// The queue of an effect and the write that it waits for. `None` for the effects that have no `after` and so never
/// wait, such as `Persist`, `Fetch` and `Role`. They go to this member, and promise no peer that a write is durable.
const fn queue_of<M>(effect: &Effect<M>) -> Option<(QueueId, IoSeq)> {
    match effect {
        Effect::Send { to, channel, after, .. } => Some((QueueId::Peer(*to, *channel), *after)),
        Effect::Apply { after, .. } => Some((QueueId::Apply, *after)),
        Effect::Reply { after, .. } => Some((QueueId::Reply, *after)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(to: u64, channel: Channel, msg: u32, after: u64) -> Effect<u32> {
        Effect::Send { to: NodeId(to), channel, msg, after: IoSeq(after) }
    }

    fn admit(gate: &mut Gate<u32>, effects: Vec<Effect<u32>>) -> Vec<Effect<u32>> {
        let mut released = Vec::new();
        gate.admit(&mut Effects::from(effects), &mut released);
        released
    }

    #[test]
    fn a_vote_that_waits_does_not_delay_a_heartbeat() {
        let mut gate = Gate::default();
        let beat = send(2, Channel::Heartbeat, 7, 0);
        let released = admit(&mut gate, vec![send(2, Channel::Vote, 1, 1), beat.clone()]);
        assert_eq!(released, vec![beat]);
        assert_eq!(gate.waiting, 1);
    }

    #[test]
    fn a_queue_keeps_its_order_behind_a_waiting_effect() {
        let mut gate = Gate::default();
        assert!(admit(&mut gate, vec![send(2, Channel::Log, 1, 1), send(2, Channel::Log, 2, 0)]).is_empty());
        let mut released = Vec::new();
        gate.persisted(IoSeq(1), &mut released);
        assert_eq!(released, vec![send(2, Channel::Log, 1, 1), send(2, Channel::Log, 2, 0)]);
        assert_eq!(gate.waiting, 0);
    }

    #[test]
    fn a_completion_covers_every_smaller_number_and_no_larger() {
        let mut gate = Gate::default();
        admit(&mut gate, vec![send(2, Channel::Log, 1, 1), send(3, Channel::Log, 2, 2), send(4, Channel::Log, 3, 3)]);
        let mut released = Vec::new();
        gate.persisted(IoSeq(2), &mut released);
        assert_eq!(released.len(), 2);
        assert_eq!(gate.waiting, 1);
    }
}
