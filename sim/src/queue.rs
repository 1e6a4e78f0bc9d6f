//! The event queue of a simulated world: earliest first, and first come first served among equals.
//!
//! 1. Two events of the same instant come out in the order in which they went in, so a run depends on nothing but its
//!    seed. (`BinaryHeap` alone promises no order among equals.)
//! 2. Time never goes back: an event pushed for the past comes out now.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use triune_transport::Nanos;

/// Events in order of their time. The heap orders keys alone, since events are large and it moves what it holds.
#[derive(Clone, Debug)]
pub struct EventQueue<T> {
    heap: BinaryHeap<Reverse<Key>>,
    /// Each key in the heap refers to an occupied slot. All other slots are free.
    events: Vec<Option<T>>,
    free: Vec<usize>,
    pushed: u64,
    now: Nanos,
}

/// An event's time, insertion order and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    at: Nanos,
    seq: u64,
    place: usize,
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
        let place = self.free.pop().unwrap_or(self.events.len());
        match self.events.get_mut(place) {
            Some(free) => *free = Some(event),
            None => self.events.push(Some(event)),
        }
        self.heap.push(Reverse(Key { at: at.max(self.now), seq: self.pushed, place }));
        self.pushed += 1;
    }

    /// The earliest event, and the clock moves to it.
    pub fn pop(&mut self) -> Option<(Nanos, T)> {
        let Reverse(Key { at, place, .. }) = self.heap.pop()?;
        debug_assert!(at >= self.now);
        self.now = at;
        self.free.push(place);
        let event = self.events.get_mut(place).and_then(Option::take);
        debug_assert!(event.is_some(), "a key's place holds its event");
        event.map(|event| (at, event))
    }

    /// When the earliest event is due.
    pub fn peek_at(&self) -> Option<Nanos> {
        self.heap.peek().map(|Reverse(key)| key.at)
    }

    /// The earliest event if it is due by `until`; otherwise the clock moves to `until` and there is none.
    pub(crate) fn pop_until(&mut self, until: Nanos) -> Option<(Nanos, T)> {
        if self.peek_at().is_some_and(|at| at <= until) {
            return self.pop();
        }
        self.now = self.now.max(until);
        None
    }

    /// How many events wait.
    pub fn len(&self) -> usize {
        self.heap.len()
    }

    /// Whether none waits.
    pub fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }

    /// Forgets the events for which `keep` is false. O(n).
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        let Self { heap, events, free, .. } = self;
        heap.retain(|Reverse(Key { place, .. })| {
            let dropped = events.get_mut(*place).and_then(|event| event.take_if(|event| !keep(event)));
            if dropped.is_some() {
                free.push(*place);
            }
            dropped.is_none()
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
