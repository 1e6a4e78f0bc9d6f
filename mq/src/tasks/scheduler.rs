//! Moves the due records of a group's delay topics to their target topics. It runs on the group's leader.
//!
//! A [`Release`] that is retried, or proposed by a former leader, moves no record twice.

use std::time::Duration;

use triune_member::api::{RequestError, Time};

use super::io::{TaskError, TaskIo};
use crate::store::requests;
use crate::{Release, Scheduler};

/// Moves the group's delayed records as they become due, until it is dropped.
pub async fn schedule(io: &impl TaskIo) {
    loop {
        let pause = release_due_records(io).await.unwrap_or(IDLE_INTERVAL);
        io.sleep(pause).await;
    }
}

/// Runs a new [`Scheduler`] while the time is known and the group has delay topics. Returns when to retry.
async fn release_due_records(io: &impl TaskIo) -> Result<Duration, TaskError> {
    let mut scheduler = Scheduler::default();
    loop {
        let Some(time) = io.time() else { return Ok(INTERVAL) };
        let due = io.call(requests::due_records(time.wall_time_ms()).local()).await?;
        if !due.has_delay_topics() {
            return Ok(until_next(IDLE_INTERVAL, io.time()));
        }
        if !due.has_work() {
            io.sleep(until_next(INTERVAL, io.time())).await;
            continue;
        }

        let releases;
        (releases, scheduler) = io.run_blocking(move || (scheduler.step(*due), scheduler)).await?;
        replicate(io, releases).await;
        if !scheduler.is_behind() {
            io.sleep(INTERVAL).await;
        }
    }
}

/// Retries until the releases are applied, which is cheaper than reading their partitions again.
async fn replicate(io: &impl TaskIo, releases: Vec<Release>) {
    if releases.is_empty() {
        return;
    }
    let mut has_warned = false;
    while let Err(reason) = io.call(requests::release(releases.clone())).await {
        // `Busy` is routine: a backup has paused the queue, or too many messages wait for other groups.
        if reason != RequestError::Busy && !has_warned {
            has_warned = true;
            tracing::warn!(group = io.group().0, %reason, "moving delayed records failed; retrying");
        }
        io.sleep(IDLE_INTERVAL).await;
    }
}

/// Returns the time until log time reaches the next multiple of `interval`.
///
/// The idle schedulers of all groups then poll at the same moment, and the member wakes once for all of them. Log time
/// must be running. It is frozen only on a read-only member, which has no schedulers.
fn until_next(interval: Duration, now: Option<Time>) -> Duration {
    let elapsed_ms = now.map_or(0, |time| time.log_ms % interval.as_millis() as u64);
    interval - Duration::from_millis(elapsed_ms)
}

/// The longest pause between two rounds. A record is at most this late, plus one write to the log.
const INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause in a group without delay topics, and the pause after a failure.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use triune_transport::GroupId;

    use super::*;
    use crate::queue::tests::setup;
    use crate::store::QueueReply;
    use crate::tasks::simulated::{IoRequest, SimTask};

    #[test]
    fn schedulers_without_delay_topics_ask_again_at_the_same_moment() {
        let (queue, _) = setup();
        for log_ms in [1_000, 1_001, 1_250, 1_499] {
            let now = Some(Time { log_ms, wall_offset_ms: 0 });
            let mut task = SimTask::new(GroupId(0), schedule);
            task.resume(now);
            task.complete_call(Ok(QueueReply::Due(Box::new(queue.due(log_ms)))));

            let request = task.resume(now);
            let Some(IoRequest::Sleep(pause)) = request else { panic!("{request:?} is not a sleep") };
            assert_eq!(Duration::from_millis(log_ms) + pause, Duration::from_millis(1_500));
        }
    }
}
