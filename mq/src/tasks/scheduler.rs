//! The task that moves the due records of one group's delay topics. `shell.rs` runs it while this member leads.
//!
//! A *group* is one replicated log. A *delay topic* keeps each record until it is due. The task does no I/O: each
//! `step` takes the outcome of the last action, and returns the next action to the shell.
//!
//! The task asks the queue what is due, lets a [`Scheduler`] read those records, and logs the resulting *releases*,
//! which append them to their target topic. It never ends by itself.
//!
//! ```text
//! Idle ──▶ Asking ──▶ Reading ──▶ Logging ◀──▶ Retrying
//!  ▲         │           │           │
//!  ╰─ pause ─┴───────────┴───────────╯     no pause while the scheduler is behind
//! ```
//!
//! A release that is repeated, or logged by a former leader, moves no record twice.

use std::time::Duration;

use triune_member::api::{Call, Refusal};
use triune_transport::GroupId;

use super::task::{Next, Now, Outcome, Output, Task, TaskError};
use crate::store::{MqStore, Op, Query, QueueReply};
use crate::{Due, Release, Scheduler};

/// Moves the due records of one group, for as long as it is stepped.
#[derive(Debug)]
pub struct SchedulerTask {
    group: GroupId,
    scheduler: Scheduler,
    /// The releases that were read and are not confirmed yet.
    releases: Vec<Release>,
    /// Whether a failure to log `releases` was reported. One warning is enough for all attempts.
    has_warned: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    /// At the start, or in the pause between two rounds.
    Idle,
    /// Waits to learn what is due.
    Asking,
    /// Waits for [`Task::read`], which turns the due work into releases.
    Reading(Option<Box<Due>>),
    /// Waits until the releases have been applied.
    Logging,
    /// Pauses before it logs the same releases again.
    Retrying,
}

impl SchedulerTask {
    /// Creates a task that has read nothing yet.
    pub fn new(group: GroupId) -> Self {
        Self { group, scheduler: Scheduler::default(), releases: Vec::new(), has_warned: false, state: State::Idle }
    }

    fn ask(&mut self, now: Now) -> Next {
        let Some(time) = now.time else { return self.start_over(INTERVAL) };
        self.state = State::Asking;
        Next::Call(Call::read_local::<MqStore>(Query::Due { now_ms: time.day_ms() }).in_group(self.group))
    }

    fn read_if_due(&mut self, now: Now, due: Box<Due>) -> Next {
        if !due.has_work() {
            return self.pause(until_next(INTERVAL, now));
        }
        self.state = State::Reading(Some(due));
        Next::Read
    }

    fn log_releases(&mut self) -> Next {
        self.state = State::Logging;
        Next::Call(Call::write(Op::Release(self.releases.clone())).in_group(self.group))
    }

    /// Keeps the releases: repeating them is safe, and cheaper than reading their partitions again.
    fn retry_later(&mut self, reason: &TaskError) -> Next {
        // `Busy` is routine: a backup has paused the queue, or too many messages wait for other groups.
        if *reason != TaskError::Refused(Refusal::Busy) && !self.has_warned {
            self.has_warned = true;
            tracing::warn!(group = self.group.0, %reason, "cannot move delayed records; it will be retried");
        }
        self.state = State::Retrying;
        Next::Pause(IDLE_INTERVAL)
    }

    fn end_round(&mut self, now: Now) -> Next {
        self.releases = Vec::new();
        self.has_warned = false;
        if self.scheduler.is_behind() { self.ask(now) } else { self.pause(INTERVAL) }
    }

    /// Drops what the scheduler has read, and pauses.
    fn start_over(&mut self, pause: Duration) -> Next {
        *self = Self::new(self.group);
        self.pause(pause)
    }

    fn pause(&mut self, pause: Duration) -> Next {
        self.state = State::Idle;
        Next::Pause(pause)
    }
}

impl Task for SchedulerTask {
    fn step(&mut self, now: Now, outcome: Outcome) -> Next {
        match (&self.state, outcome) {
            (State::Idle, _) => self.ask(now),
            (State::Asking, Ok(Output::Reply(QueueReply::Due(due)))) if due.has_delay_topics() => {
                self.read_if_due(now, due)
            }
            // The group has no delay topics.
            (State::Asking, Ok(_)) => self.start_over(until_next(IDLE_INTERVAL, now)),
            (State::Asking | State::Reading(_), Err(_)) => self.start_over(IDLE_INTERVAL),
            (State::Reading(_), Ok(_)) if self.releases.is_empty() => self.end_round(now),
            (State::Reading(_), Ok(_)) | (State::Retrying, _) => self.log_releases(),
            (State::Logging, Ok(_)) => self.end_round(now),
            (State::Logging, Err(reason)) => self.retry_later(&reason),
        }
    }

    fn read(&mut self) {
        if let State::Reading(due) = &mut self.state
            && let Some(due) = due.take()
        {
            self.releases = self.scheduler.step(*due);
        }
    }
}

/// Returns the time until log time reaches the next multiple of `interval`.
///
/// The idle schedulers of all groups then ask at the same moment, and the member wakes once for all of them. Log
/// time must be running. It stands still only on a read-only member, which has no schedulers.
fn until_next(interval: Duration, now: Now) -> Duration {
    let elapsed_ms = now.time.map_or(0, |time| time.log_ms % interval.as_millis() as u64);
    interval - Duration::from_millis(elapsed_ms)
}

/// The longest pause between two rounds. A record is at most this late, plus one write to the log.
const INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause in a group without delay topics, and the pause after a failure.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use triune_member::api::Time;

    use super::*;
    use crate::queue::tests::setup;

    #[test]
    fn schedulers_without_delay_topics_ask_again_at_the_same_moment() {
        let (queue, _) = setup();
        for log_ms in [1_000, 1_001, 1_250, 1_499] {
            let now = Now { time: Some(Time { log_ms, day_offset_ms: 0 }), is_leader: true };
            let mut task = SchedulerTask::new(GroupId(0));
            task.step(now, Ok(Output::None));

            let next = task.step(now, Ok(Output::Reply(QueueReply::Due(Box::new(queue.due(log_ms))))));
            let Next::Pause(pause) = next else { panic!("{next:?} is no pause") };
            assert_eq!(Duration::from_millis(log_ms) + pause, Duration::from_millis(1_500));
        }
    }
}
