//! Finds the problems that only show over time, with the windows and thresholds of their Prometheus alerts.
//!
//! An alert has to hold for a while before it fires. Here, two consecutive windows must agree instead.

use std::collections::VecDeque;
use std::time::Duration;

use triune_member::host::Timings;

/// One member's samples of the last two hours, about one for each minute, oldest first. The last one is current.
#[derive(Debug, Default)]
pub(crate) struct Trends(VecDeque<Sample>);

#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) uptime: Duration,
    pub(crate) leader_changes: u64,
    pub(crate) disk_free_bytes: u64,
    pub(crate) log_syncs: Timings,
}

impl Trends {
    pub(crate) fn add(&mut self, sample: Sample) {
        let mut newest = self.0.iter().rev();
        if newest.next().zip(newest.next()).is_some_and(|(last, before)| last.uptime < before.uptime + STEP) {
            self.0.pop_back();
        }
        while self.0.get(1).is_some_and(|second| second.uptime + 2 * DISK_WINDOW <= sample.uptime) {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Returns the leader changes of the last 30 minutes.
    pub(crate) fn leader_changes(&self) -> u64 {
        let Some((first, last)) = self.ago(ELECTION_WINDOW).or(self.0.front()).zip(self.0.back()) else { return 0 };
        last.leader_changes.saturating_sub(first.leader_changes)
    }

    /// Whether the 99th percentile of the log syncs has been high for ten minutes.
    pub(crate) fn is_disk_slow(&self) -> bool {
        self.holds_twice(SYNC_WINDOW, |from, to| to.log_syncs.since(&from.log_syncs).percentile(99) > Some(SYNC_MAX))
    }

    /// Whether the free space has fallen so fast for two hours that producers would stop within 12 hours.
    pub(crate) fn is_disk_filling(&self) -> bool {
        self.holds_twice(DISK_WINDOW, |from, to| {
            // A disk that has less than the reserve and still works is small.
            let usable = to.disk_free_bytes.checked_sub(DISK_RESERVE_BYTES).unwrap_or(to.disk_free_bytes);
            from.disk_free_bytes.saturating_sub(to.disk_free_bytes).saturating_mul(12) > usable
        })
    }

    fn holds_twice(&self, window: Duration, holds: impl Fn(&Sample, &Sample) -> bool) -> bool {
        match [self.ago(2 * window), self.ago(window), self.0.back()] {
            [Some(first), Some(middle), Some(last)] => holds(first, middle) && holds(middle, last),
            _ => false,
        }
    }

    /// Returns the newest sample that is at least this old.
    fn ago(&self, age: Duration) -> Option<&Sample> {
        let now = self.0.back()?.uptime;
        self.0.iter().rfind(|sample| sample.uptime + age <= now)
    }
}

const STEP: Duration = Duration::from_secs(60);
const ELECTION_WINDOW: Duration = Duration::from_secs(30 * 60);
const SYNC_WINDOW: Duration = Duration::from_secs(5 * 60);
const SYNC_MAX: Duration = Duration::from_millis(500);
const DISK_WINDOW: Duration = Duration::from_secs(3_600);
/// The default of `--mq-disk-free-min`.
const DISK_RESERVE_BYTES: u64 = 4 << 30;

#[cfg(test)]
mod tests {
    use triune_member::host::Timer;

    use super::*;

    /// Samples every two seconds. `at` gets the minute.
    fn after(minutes: u64, at: impl Fn(u64) -> Sample) -> Trends {
        let mut trends = Trends::default();
        for second in (0..=minutes * 60).step_by(2) {
            trends.add(Sample { uptime: Duration::from_secs(second), ..at(second / 60) });
        }
        assert!(trends.0.len() < 125);
        trends
    }

    #[test]
    fn steady_growth_fills_a_disk_but_one_import_does_not() {
        let free = |mib: u64| Sample { disk_free_bytes: mib << 20, ..Sample::default() };
        assert!(after(180, |minute| free(50_000 - 100 * minute)).is_disk_filling());
        assert!(!after(180, |minute| free(50_000 - 10 * minute)).is_disk_filling());
        assert!(!after(180, |minute| free(if minute < 150 { 50_000 } else { 20_000 })).is_disk_filling());
    }

    #[test]
    fn old_elections_are_forgotten() {
        let sample = |minute: u64| Sample { leader_changes: minute.min(20), ..Sample::default() };
        assert_eq!(after(15, sample).leader_changes(), 15);
        assert_eq!(after(60, sample).leader_changes(), 0);
    }

    #[test]
    fn a_disk_is_slow_only_if_it_stays_slow() {
        let is_slow_since = |first_minute: u64| {
            let timer = Timer::default();
            let trends = after(20, |minute| {
                timer.add(Duration::from_millis(if minute < first_minute { 1 } else { 900 }));
                Sample { log_syncs: timer.read(), ..Sample::default() }
            });
            trends.is_disk_slow()
        };
        assert!(is_slow_since(5));
        assert!(!is_slow_since(18));
    }
}
