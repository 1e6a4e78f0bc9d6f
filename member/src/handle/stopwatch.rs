//! Breaks down the latency of a request by stage.
//!
//! A port runs its handler under a [`Stopwatch`]. Each reply that the handler awaits from the `MemberClient` then adds its
//! [`Timeline`], however deep in the handler the call was made. Calls outside a stopwatch are not measured.
//!
//! 1. No moment counts twice. So the stages of a request never exceed its duration, even if its calls overlap.
//! 2. Measuring allocates nothing and wakes no task.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;

use triune_transport::Nanos;

use crate::api::Timeline;

/// The time of a request in the stages that the member sees. For the rest of its duration, the request was waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stages {
    /// The time for the other members: the network, their logs, and the leader's work. For a read, this is the time to
    /// confirm its index. It excludes `syncing`, although the two run concurrently.
    pub replicating: Nanos,
    /// The time for this member's log to write and sync the entry.
    pub syncing: Nanos,
    /// The time from the commit to the reply, for earlier entries and for the request's own work.
    pub applying: Nanos,
}

impl Stages {
    /// Adds the times stage by stage.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            replicating: self.replicating.after(other.replicating),
            syncing: self.syncing.after(other.syncing),
            applying: self.applying.after(other.applying),
        }
    }
}

/// Measures the calls of one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stopwatch {
    stages: Stages,
    /// The time of the latest reply so far.
    counted_until: Nanos,
}

tokio::task_local! {
    static CURRENT: Cell<Stopwatch>;
}

impl Stopwatch {
    /// Runs `work`, and adds the calls that it awaits. The caller pins it, so that a large future is not stored twice.
    ///
    /// # Cancel safety
    /// If the future is dropped, the stopwatch has the calls that completed until then.
    pub fn time<F: Future>(&mut self, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            CURRENT.sync_scope(Cell::new(*self), || {
                let poll = work.as_mut().poll(cx);
                *self = Self::current();
                poll
            })
        })
    }

    /// Returns the sum of the calls so far.
    pub const fn stages(&self) -> Stages {
        self.stages
    }

    /// Returns a copy of the running task's stopwatch, or a new one. Another task can continue with it.
    pub fn current() -> Self {
        CURRENT.try_with(Cell::get).unwrap_or_default()
    }

    /// Replaces the running task's stopwatch, if it has one, with the copy that another task has updated.
    pub fn make_current(self) {
        let _not_measured = CURRENT.try_with(|current| current.set(self));
    }

    /// Adds a call to the running task's stopwatch, if it has one.
    pub(super) fn add_to_current(timeline: Timeline, replied_at: Nanos) {
        let _not_measured = CURRENT.try_with(|current| current.set(current.get().plus(timeline, replied_at)));
    }

    fn plus(mut self, timeline: Timeline, replied_at: Nanos) -> Self {
        let Some(sent_at) = timeline.sent_at else { return self };
        // A write that has timed out was never seen as committed.
        let committed_at = timeline.committed_at.unwrap_or(replied_at);
        let synced_at = sent_at.after(timeline.sync).min(committed_at);

        self.count_until(sent_at);
        self.stages.syncing = self.stages.syncing.after(self.count_until(synced_at));
        self.stages.replicating = self.stages.replicating.after(self.count_until(committed_at));
        self.stages.applying = self.stages.applying.after(self.count_until(replied_at));
        self
    }

    /// Returns the time up to `end` that was not counted before.
    fn count_until(&mut self, end: Nanos) -> Nanos {
        let uncounted = end.since(self.counted_until);
        self.counted_until = self.counted_until.max(end);
        uncounted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each call has the times of its sending, its sync, its commit and its reply.
    fn stages_of(calls: &[(u64, u64, Option<u64>, u64)]) -> [u64; 3] {
        let mut stopwatch = Stopwatch::default();
        for &(sent_at, sync, committed_at, replied_at) in calls {
            let timeline =
                Timeline { sent_at: Some(Nanos(sent_at)), committed_at: committed_at.map(Nanos), sync: Nanos(sync) };
            stopwatch = stopwatch.plus(timeline, Nanos(replied_at));
        }
        let Stages { replicating, syncing, applying } = stopwatch.stages();
        [syncing.0, replicating.0, applying.0]
    }

    #[test]
    fn each_moment_of_a_request_is_in_at_most_one_stage() {
        assert_eq!(stages_of(&[(100, 3, Some(110), 111)]), [3, 7, 1]);
        assert_eq!(stages_of(&[(100, 50, Some(110), 111)]), [10, 0, 1], "an earlier entry was synced for longer");
        assert_eq!(stages_of(&[(100, 0, None, 900)]), [0, 800, 0], "it has timed out");
        assert_eq!(stages_of(&[(100, 3, Some(110), 111), (200, 3, Some(210), 211)]), [6, 14, 2], "one after the other");
        assert_eq!(stages_of(&[(100, 3, Some(110), 111), (100, 3, Some(120), 122)]), [3, 16, 3], "side by side");
    }
}
