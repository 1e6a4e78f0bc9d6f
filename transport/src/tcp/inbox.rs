//! The default [`EventSink`]: a bounded queue between the reader tasks and `recv`.
//!
//! 1. A batch is accepted or rejected as a whole, based on the current fill level. Each connection exceeds the limits
//!    by at most one batch.
//! 2. Blocked readers wake when the queue is half empty.
//! 3. After `close` no events are accepted, but queued ones can still be received.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::{Event, EventSink};

pub(super) struct Inbox {
    state: Mutex<State>,
    readable: Notify,
    /// Notifies the readers when there is capacity again.
    has_capacity: Arc<Notify>,
    events_max: usize,
    bytes_max: usize,
}

#[derive(Default)]
struct State {
    events: VecDeque<Event>,
    bytes: usize,
    /// Whether a batch was rejected since the readers were last woken.
    rejected: bool,
    closed: bool,
}

impl Inbox {
    pub(super) fn new(events_max: usize, bytes_max: usize, has_capacity: Arc<Notify>) -> Self {
        Self { state: Mutex::default(), readable: Notify::new(), has_capacity, events_max, bytes_max }
    }

    /// Moves up to `max` events to `events`, and waits for the first. Cancel safe, because it awaits only before it
    /// takes any.
    pub(super) async fn recv_many(&self, events: &mut Vec<Event>, max: usize) -> usize {
        loop {
            // Register before checking, so that a `close` between the check and the await is not lost.
            let readable = self.readable.notified();
            if let Some(taken) = self.take(events, max) {
                return taken;
            }
            readable.await;
        }
    }

    pub(super) fn close(&self) {
        self.state().closed = true;
        self.readable.notify_waiters();
        self.has_capacity.notify_waiters();
    }

    /// Moves up to `max` events to `into`, and returns their number. `None` if the caller must wait.
    fn take(&self, into: &mut Vec<Event>, max: usize) -> Option<usize> {
        let mut state = self.state();
        let taken = max.min(state.events.len());
        if taken == 0 {
            return (max == 0 || state.closed).then_some(0);
        }

        let before = into.len();
        into.extend(state.events.drain(..taken));
        let bytes: usize = into.iter().skip(before).map(frame_bytes).sum();
        state.bytes -= bytes;
        let is_half_empty = state.events.len() <= self.events_max / 2 && state.bytes <= self.bytes_max / 2;
        let wake = state.rejected && is_half_empty;
        if wake {
            state.rejected = false;
        }

        let more = !state.events.is_empty();
        drop(state);
        if wake {
            self.has_capacity.notify_waiters();
        }
        if more {
            // Another caller of `recv` may be waiting for what this one left.
            self.readable.notify_one();
        }
        Some(taken)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EventSink for Inbox {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        let mut state = self.state();
        if state.closed {
            events.clear();
            return true;
        }
        if state.events.len() >= self.events_max || state.bytes >= self.bytes_max {
            state.rejected = true;
            return false;
        }

        let empty = state.events.is_empty();
        state.bytes += events.iter().map(frame_bytes).sum::<usize>();
        state.events.extend(events.drain(..));
        drop(state);
        if empty {
            self.readable.notify_one();
        }
        true
    }
}

fn frame_bytes(event: &Event) -> usize {
    match event {
        Event::Frame { frame, .. } => frame.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Channel, LinkSession, NodeId};

    fn batch(frames: usize) -> Vec<Event> {
        let frame = Bytes::from_static(b"0123456789");
        (0..frames)
            .map(|_| Event::Frame {
                from: NodeId(1),
                session: LinkSession(1),
                channel: Channel::Log,
                frame: frame.clone(),
            })
            .collect()
    }

    #[test]
    fn rejects_by_what_it_holds_and_takes_again_once_emptied() {
        for (events_max, bytes_max) in [(4, 1 << 20), (1 << 20, 40)] {
            let inbox = Inbox::new(events_max, bytes_max, Arc::default());
            assert!(inbox.deliver(&mut batch(3)));
            assert!(inbox.deliver(&mut batch(3)), "below its limits it takes a whole batch");
            let mut rejected = batch(1);
            assert!(!inbox.deliver(&mut rejected));
            assert_eq!(rejected.len(), 1, "a rejected batch is untouched");
            let mut out = Vec::new();
            assert_eq!(inbox.take(&mut out, 100), Some(6));
            assert!(inbox.deliver(&mut rejected));
        }
    }

    #[test]
    fn closed_gives_what_it_has_and_takes_nothing() {
        let inbox = Inbox::new(4, 40, Arc::default());
        assert!(inbox.deliver(&mut batch(1)));
        inbox.close();
        assert!(inbox.deliver(&mut batch(1)));
        let mut out = Vec::new();
        assert_eq!(inbox.take(&mut out, 100), Some(1));
        assert_eq!(inbox.take(&mut out, 100), Some(0));
    }
}
