//! The durability gate holds each effect until the write it depends on is durable. Effects queue in independent
//! *lines*.
//!
//! 1. An effect leaves the gate only when every write ≤ its `after` is durable.
//! 2. Effects of one line leave in the order they came.
//! 3. A waiting effect does not block other lines.
//!
//! The gate is pure. The driver and all simulations use the same implementation.

use std::collections::VecDeque;

use triune_storage::IoSeq;
use triune_transport::{Channel, NodeId};

use crate::{Effect, Effects};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Line {
    Peer(NodeId, Channel),
    Apply,
    Reply,
}

/// Effects of one line, each with the write it waits for.
type Waiting<M> = VecDeque<(IoSeq, Effect<M>)>;

/// Effects that wait for a write.
#[derive(Clone, Debug)]
pub struct Gate<M> {
    /// Never decreases.
    durable: IoSeq,
    /// An emptied queue stays for the next effect of its line.
    /// Invariant: ascending, and the front of each queue waits for a write > `durable`.
    lines: Vec<(Line, Waiting<M>)>,
    /// Invariant: the sum of the queues' lengths.
    waiting: usize,
}

/// Above this number of lines, the empty ones are dropped.
const LINES_MAX: usize = 64;

impl<M> Default for Gate<M> {
    fn default() -> Self {
        Self::new(IoSeq::NONE)
    }
}

impl<M> Gate<M> {
    /// A gate whose writes ≤ `durable` are durable already.
    pub const fn new(durable: IoSeq) -> Self {
        Self { durable, lines: Vec::new(), waiting: 0 }
    }

    /// Takes the effects of one step; appends to `released` those that wait for nothing, in order.
    pub fn admit(&mut self, effects: &mut Effects<M>, released: &mut Vec<Effect<M>>) {
        if self.waiting == 0 && effects.wait_for() <= self.durable {
            effects.take_into(released);
            return;
        }
        for effect in effects.drain() {
            let Some((line, after)) = line_of(&effect) else {
                released.push(effect);
                continue;
            };
            let waits = after > self.durable;
            let place = self.lines.binary_search_by(|(at, _)| at.cmp(&line));
            let queue = place.ok().and_then(|at| self.lines.get_mut(at)).map(|(_, queue)| queue);
            match queue {
                Some(queue) if waits || !queue.is_empty() => queue.push_back((after, effect)),
                None if waits => self.open_line(line, (after, effect)),
                _ => {
                    released.push(effect);
                    continue;
                }
            }
            self.waiting += 1;
        }
    }

    fn open_line(&mut self, line: Line, first: (IoSeq, Effect<M>)) {
        if self.lines.len() >= LINES_MAX {
            self.lines.retain(|(_, queue)| !queue.is_empty());
        }
        let place = self.lines.partition_point(|(at, _)| *at < line);
        self.lines.insert(place, (line, VecDeque::from([first])));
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
        for (_, queue) in &mut self.lines {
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

    /// The effects that wait, line by line, each with the write it waits for.
    pub fn held(&self) -> impl Iterator<Item = impl Iterator<Item = (IoSeq, &Effect<M>)>> {
        let queues = self.lines.iter().map(|(_, queue)| queue).filter(|queue| !queue.is_empty());
        queues.map(|queue| queue.iter().map(|(after, effect)| (*after, effect)))
    }

    /// How many effects wait.
    pub const fn waiting(&self) -> usize {
        self.waiting
    }
}

/// The line an effect keeps order on, and what it waits for; `None` for effects that never wait.
const fn line_of<M>(effect: &Effect<M>) -> Option<(Line, IoSeq)> {
    match effect {
        Effect::Send { to, channel, after, .. } => Some((Line::Peer(*to, *channel), *after)),
        Effect::Apply { after, .. } => Some((Line::Apply, *after)),
        Effect::Reply { after, .. } => Some((Line::Reply, *after)),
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
        assert_eq!(gate.waiting(), 1);
    }

    #[test]
    fn a_line_keeps_its_order_behind_a_waiting_effect() {
        let mut gate = Gate::default();
        assert!(admit(&mut gate, vec![send(2, Channel::Log, 1, 1), send(2, Channel::Log, 2, 0)]).is_empty());
        let mut released = Vec::new();
        gate.persisted(IoSeq(1), &mut released);
        assert_eq!(released, vec![send(2, Channel::Log, 1, 1), send(2, Channel::Log, 2, 0)]);
        assert_eq!(gate.waiting(), 0);
    }

    #[test]
    fn a_completion_covers_every_smaller_number_and_no_larger() {
        let mut gate = Gate::default();
        admit(&mut gate, vec![send(2, Channel::Log, 1, 1), send(3, Channel::Log, 2, 2), send(4, Channel::Log, 3, 3)]);
        let mut released = Vec::new();
        gate.persisted(IoSeq(2), &mut released);
        assert_eq!(released.len(), 2);
        assert_eq!(gate.waiting(), 1);
    }
}
