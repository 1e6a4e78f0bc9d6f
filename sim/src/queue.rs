//! The event queue of a simulation, which also keeps its true time.
//!
//! 1. Events come out earliest first. Those of the same instant come out in the order in which they went in, so a run
//!    depends only on its seed. (`BinaryHeap` alone promises no order among equals.)
//! 2. Time never goes back: an event that is pushed for the past comes out at the current time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use triune_transport::Nanos;

/// Events in the order of their time.
#[derive(Clone, Debug)]
pub struct EventQueue<T> {
    /// Only small keys, because a heap moves its elements often and events are large.
    heap: BinaryHeap<Reverse<Key>>,
    /// Each key in the heap refers to an occupied slot. All other slots are free.
    events: Vec<Option<T>>,
    /// The empty slots of `events`.
    free: Vec<usize>,
    pushed: u64,
    now: Nanos,
}

/// An event's time, insertion order and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    at: Nanos,
    seq: u64,
    slot: usize,
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> EventQueue<T> {
    /// An empty queue at time zero.
    pub const fn new() -> Self {
        Self { heap: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), pushed: 0, now: Nanos::ZERO }
    }

    /// The time of the event popped last.
    pub const fn now(&self) -> Nanos {
        self.now
    }

    /// Adds an event at true time `at`, or now if that is past. An event at [`Nanos::MAX`] ("never") is not kept.
    pub fn push(&mut self, at: Nanos, event: T) {
        if at == Nanos::MAX {
            return;
        }
        let slot = self.free.pop().unwrap_or(self.events.len());
        match self.events.get_mut(slot) {
            Some(empty) => *empty = Some(event),
            None => self.events.push(Some(event)),
        }
        self.heap.push(Reverse(Key { at: at.max(self.now), seq: self.pushed, slot }));
        self.pushed += 1;
    }

    /// Removes the earliest event, and advances the time to it.
    pub fn pop(&mut self) -> Option<(Nanos, T)> {
        let Reverse(Key { at, slot, .. }) = self.heap.pop()?;
        debug_assert!(at >= self.now);
        self.now = at;
        self.free.push(slot);
        let event = self.events.get_mut(slot).and_then(Option::take);
        debug_assert!(event.is_some(), "a key's slot holds its event");
        event.map(|event| (at, event))
    }

    /// When the earliest event is due.
    pub fn peek_at(&self) -> Option<Nanos> {
        self.heap.peek().map(|Reverse(key)| key.at)
    }

    /// Removes the earliest event if it is due by `until`. Otherwise advances the time to `until`.
    pub(crate) fn pop_until(&mut self, until: Nanos) -> Option<(Nanos, T)> {
        if self.peek_at().is_some_and(|at| at <= until) {
            return self.pop();
        }
        self.now = self.now.max(until);
        None
    }

    /// The number of waiting events.
    pub fn len(&self) -> usize {
        self.heap.len()
    }

    /// Whether no event is waiting.
    pub fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }

    /// Removes the events for which `keep` is false. O(n).
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        let Self { heap, events, free, .. } = self;
        heap.retain(|Reverse(Key { slot, .. })| {
            let Some(event) = events.get_mut(*slot) else { return true };
            if event.as_ref().is_none_or(&mut keep) {
                return true;
            }
            *event = None;
            free.push(*slot);
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    #[test]
    fn events_come_in_time_order_and_equals_in_push_order() {
        let mut rng = Rng::new(11);
        let mut queue = EventQueue::new();
        let mut expected = Vec::new();
        for n in 0..5_000_u64 {
            let at = Nanos(rng.below(50));
            queue.push(at, n);
            expected.push((at, n));
        }
        expected.sort();
        let popped: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(popped, expected);
    }

    #[test]
    fn slots_of_removed_events_are_reused() {
        let mut queue = EventQueue::new();
        for round in 0..100_u64 {
            (0..10).for_each(|n| queue.push(Nanos(round), n));
            queue.retain(|n| n % 2 == 0);
            let left: Vec<u64> = std::iter::from_fn(|| queue.pop().map(|(_, n)| n)).collect();
            assert_eq!(left, [0, 2, 4, 6, 8]);
        }
        assert_eq!((queue.events.len(), queue.free.len()), (10, 10));
    }

    #[test]
    fn the_past_is_now_and_never_is_dropped() {
        let mut queue = EventQueue::new();
        queue.push(Nanos(10), 'a');
        assert_eq!(queue.pop(), Some((Nanos(10), 'a')));
        queue.push(Nanos(3), 'b');
        queue.push(Nanos::MAX, 'c');
        assert_eq!(queue.len(), 1);
        assert_eq!(queue.pop(), Some((Nanos(10), 'b')));
        assert!(queue.is_empty());
    }

    #[test]
    fn pop_until_moves_the_clock_even_when_nothing_is_due() {
        let mut queue = EventQueue::new();
        queue.push(Nanos(10), ());
        assert_eq!(queue.pop_until(Nanos(5)), None);
        assert_eq!(queue.now(), Nanos(5));
        assert_eq!(queue.pop_until(Nanos(10)), Some((Nanos(10), ())));
        queue.push(Nanos(20), ());
        queue.retain(|()| false);
        assert_eq!(queue.peek_at(), None);
    }
}
