//! Detects components that have stopped serving, for the health checks.
//!
//! Each part, such as a port or the member's own task, has a [`Pulse`], which it renews from the thread that does its
//! work. A thread that blocks, or a task that has ended, stops renewing it.
//!
//! | a part | ready | live |
//! |---|---|---|
//! | runs, but reports that it cannot serve | no | yes |
//! | has not run for 3 s | no | yes |
//! | has not run for a minute | no | no |
//!
//! A failed liveness probe restarts the process. So it depends on nothing but these pulses: a restart restores neither
//! a quorum nor a disk, and makes an overload worse.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The pulses of one member.
#[derive(Debug, Default)]
pub struct Watchdog {
    parts: Mutex<Vec<Pulse>>,
    /// Whether the member is between its start and its shutdown. Both have long steps during which parts do not run.
    is_armed: AtomicBool,
}

/// The heartbeat of one part. Renew it at least every [`Self::INTERVAL`]; a part that drops it counts as stuck.
#[derive(Debug)]
pub struct Pulse(Arc<Mutex<Part>>);

#[derive(Debug)]
struct Part {
    name: String,
    ran_at: Instant,
    problem: Option<String>,
}

impl Watchdog {
    /// Adds a part. `name` is the subject of a sentence, such as "the redis port".
    pub fn watch(&self, name: String) -> Pulse {
        let part = Arc::new(Mutex::new(Part { name, ran_at: Instant::now(), problem: None }));
        self.parts.lock().push(Pulse(Arc::clone(&part)));
        Pulse(part)
    }

    /// Returns why some part does not serve now, or `None` if all do.
    pub fn not_serving(&self) -> Option<String> {
        self.find(|part| {
            let problem = || part.problem.as_ref().map(|problem| format!("{} {problem}", part.name));
            part.stalled(SERVING_GAP_MAX).or_else(problem)
        })
    }

    /// Returns why the process needs a restart, or `None` if it does not.
    pub fn not_live(&self) -> Option<String> {
        self.find(|part| part.stalled(LIVE_GAP_MAX)).filter(|_| self.is_armed.load(Ordering::Relaxed))
    }

    /// The member has started.
    pub(crate) fn arm(&self) {
        self.is_armed.store(true, Ordering::Relaxed);
    }

    /// The member has begun to shut down.
    pub(crate) fn disarm(&self) {
        self.is_armed.store(false, Ordering::Relaxed);
    }

    fn find(&self, reason: impl Fn(&Part) -> Option<String>) -> Option<String> {
        self.parts.lock().iter().find_map(|pulse| reason(&pulse.0.lock()))
    }
}

impl Pulse {
    /// The longest time that an idle part may leave between two renewals.
    pub const INTERVAL: Duration = Duration::from_millis(500);

    /// Reports that the part runs and serves.
    pub fn renew(&self) {
        self.report(None);
    }

    /// Reports that the part runs but cannot serve. `problem` follows the part's name in a sentence.
    pub fn renew_with_problem(&self, problem: String) {
        self.report(Some(problem));
    }

    fn report(&self, problem: Option<String>) {
        let mut part = self.0.lock();
        part.ran_at = Instant::now();
        part.problem = problem;
    }
}

impl Part {
    fn stalled(&self, gap_max: Duration) -> Option<String> {
        let gap = self.ran_at.elapsed();
        (gap > gap_max).then(|| format!("{} has not run for {} s", self.name, gap.as_secs()))
    }
}

const SERVING_GAP_MAX: Duration = Duration::from_secs(3);
const LIVE_GAP_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_part_that_does_not_run_fails_readiness_soon_and_liveness_late() {
        let watchdog = Watchdog::default();
        let verdicts = || [watchdog.not_serving().is_some(), watchdog.not_live().is_some()];
        let pulse = watchdog.watch("the port".into());
        sleep(2 * LIVE_GAP_MAX).await;
        assert_eq!(verdicts(), [true, false], "a start may take any time");

        watchdog.arm();
        pulse.renew();
        assert_eq!(verdicts(), [false, false]);
        sleep(2 * SERVING_GAP_MAX).await;
        assert_eq!(verdicts(), [true, false]);
        sleep(LIVE_GAP_MAX).await;
        assert_eq!(watchdog.not_live().unwrap(), "the port has not run for 66 s");

        pulse.renew_with_problem("has no files".into());
        assert_eq!(watchdog.not_serving().unwrap(), "the port has no files");
        assert_eq!(watchdog.not_live(), None);
    }
}
