//! Decides when to compact the history and up to which revision, like etcd's `--auto-compaction-mode`.
//!
//! | mode | compacts to | how often |
//! |---|---|---|
//! | periodic | the revision of `retention` ago | each `retention`, at most each hour |
//! | revision | the newest minus the count kept | each 5 minutes |
//!
//! Every member samples the revision, so a new leader can continue immediately. Only the leader requests compactions.
//! `api::auto_compaction` supplies the clock and makes the calls.

use std::collections::VecDeque;

use triune_transport::Nanos;

/// How much history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionPolicy {
    /// The changes made within this time.
    Time(Nanos),
    /// This number of revisions.
    Revisions(u64),
}

/// One member's view of when to compact.
#[derive(Clone, Debug)]
pub(crate) struct Compactor {
    policy: CompactionPolicy,
    /// Samples of the revision at intervals of [`Compactor::every`], the oldest first. Only for [`CompactionPolicy::Time`].
    samples: VecDeque<i64>,
    /// When the next sample is due.
    sample_at: Nanos,
    /// The time of the last compaction, or of the start.
    compacted_at: Nanos,
    /// The revision of the last compaction, or 0 before the first.
    compacted_to: i64,
}

impl Compactor {
    /// Starts the first interval at `now`.
    pub(crate) const fn new(policy: CompactionPolicy, now: Nanos) -> Self {
        Self { policy, samples: VecDeque::new(), sample_at: now, compacted_at: now, compacted_to: 0 }
    }

    /// The time to wait before the next [`Self::step`]. It is never zero, so a caller that fails to get the revision
    /// does not spin.
    pub(crate) fn next_step_in(&self, now: Nanos) -> Nanos {
        self.sample_at.since(now).max(STEP_INTERVAL_MIN)
    }

    /// Records the current revision. On the leader, returns the revision to compact to when a compaction is due.
    pub(crate) fn step(&mut self, now: Nanos, revision: i64, leads: bool) -> Option<i64> {
        if now < self.sample_at {
            return None;
        }

        self.sample_at = now.after(self.every());

        let target = match self.policy {
            CompactionPolicy::Revisions(count) => revision.saturating_sub(i64::try_from(count).unwrap_or(i64::MAX)),
            CompactionPolicy::Time(_) => {
                // The oldest sample is the target. It is old enough once a full retention period of samples follows it.
                self.samples.push_back(revision);
                if self.samples.len() <= self.samples_needed() || now.since(self.compacted_at) < self.interval() {
                    return None;
                }
                while self.samples.len() > self.samples_needed() + 1 {
                    self.samples.pop_front();
                }
                self.samples.front().copied().unwrap_or(0)
            }
        };

        (leads && target > 0 && target != self.compacted_to).then_some(target)
    }

    /// Records that the history is compacted up to `revision`.
    pub(crate) const fn compacted(&mut self, now: Nanos, revision: i64) {
        self.compacted_at = now;
        self.compacted_to = revision;
    }

    /// The interval between samples of the revision.
    pub(crate) fn every(&self) -> Nanos {
        match self.policy {
            CompactionPolicy::Time(_) => Nanos(self.interval().0 / 10).max(STEP_INTERVAL_MIN),
            CompactionPolicy::Revisions(_) => REVISION_EVERY,
        }
    }

    /// How often it compacts.
    fn interval(&self) -> Nanos {
        match self.policy {
            CompactionPolicy::Time(retention) => retention.min(TIME_EVERY_MAX),
            CompactionPolicy::Revisions(_) => REVISION_EVERY,
        }
    }

    /// The number of samples that cover the retention period.
    fn samples_needed(&self) -> usize {
        match self.policy {
            CompactionPolicy::Time(retention) => {
                usize::try_from(retention.0.div_ceil(self.every().0)).unwrap_or(usize::MAX).min(SAMPLES_MAX)
            }
            CompactionPolicy::Revisions(_) => 0,
        }
    }
}

/// The shortest time between two calls of [`Compactor::step`]. Samples cannot be closer than this.
const STEP_INTERVAL_MIN: Nanos = Nanos::from_secs(1);
const TIME_EVERY_MAX: Nanos = Nanos::from_secs(3_600);
const REVISION_EVERY: Nanos = Nanos::from_secs(300);
/// The limit on samples: eleven years at the longest interval.
const SAMPLES_MAX: usize = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Nanos = Nanos::from_secs(60);

    /// Runs `minutes` minutes in which revision = minute, and gives (minute, target) of each compaction.
    fn run(policy: CompactionPolicy, minutes: u64, leads: impl Fn(u64) -> bool) -> Vec<(u64, i64)> {
        let mut compactor = Compactor::new(policy, Nanos::ZERO);
        let mut done = Vec::new();
        for minute in 0..=minutes {
            let now = Nanos(MINUTE.0 * minute);
            let revision = i64::try_from(minute).unwrap();
            if let Some(target) = compactor.step(now, revision, leads(minute)) {
                compactor.compacted(now, target);
                done.push((minute, target));
            }
        }
        done
    }

    #[test]
    fn periodic_forgets_what_is_older_than_the_retention() {
        // With ten minutes kept, it samples every minute and compacts every ten, to the revision of ten minutes
        // earlier.
        let done = run(CompactionPolicy::Time(Nanos(MINUTE.0 * 10)), 40, |_| true);
        assert_eq!(done, [(11, 1), (21, 11), (31, 21)]);
    }

    #[test]
    fn a_long_retention_is_kept_and_looked_at_each_hour() {
        let done = run(CompactionPolicy::Time(Nanos(MINUTE.0 * 60 * 3)), 60 * 6, |_| true);
        assert!(done.windows(2).all(|w| (54..=66).contains(&(w[1].0 - w[0].0))), "{done:?}");
        assert!(done.iter().all(|(minute, to)| i64::try_from(*minute).unwrap() - to >= 180), "{done:?}");
        assert!(done.len() >= 2, "{done:?}");
    }

    #[test]
    fn a_short_retention_is_rounded_up_to_whole_steps() {
        let mut compactor = Compactor::new(CompactionPolicy::Time(Nanos::from_millis(1_500)), Nanos::ZERO);
        assert_eq!(compactor.step(Nanos::ZERO, 5, true), None);
        assert_eq!(compactor.step(Nanos::from_secs(1), 6, true), None);
        assert_eq!(compactor.step(Nanos::from_secs(2), 7, true), Some(5));
    }

    #[test]
    fn no_step_is_needed_between_samples() {
        let mut compactor = Compactor::new(CompactionPolicy::Time(Nanos::from_secs(3_600)), Nanos::ZERO);
        assert_eq!(compactor.step(Nanos::ZERO, 5, true), None);
        assert_eq!(compactor.next_step_in(MINUTE), Nanos::from_secs(300));
        assert_eq!(compactor.next_step_in(Nanos::from_secs(400)), STEP_INTERVAL_MIN);
    }

    #[test]
    fn revisions_are_counted_each_five_minutes() {
        assert_eq!(run(CompactionPolicy::Revisions(7), 15, |_| true), [(10, 3), (15, 8)]);
    }

    #[test]
    fn a_follower_only_samples_revisions_and_uses_them_as_leader() {
        let policy = CompactionPolicy::Time(Nanos(MINUTE.0 * 10));
        assert!(run(policy, 40, |_| false).is_empty());
        assert_eq!(run(policy, 25, |minute| minute >= 25), [(25, 15)]);
    }

    #[test]
    fn nothing_new_is_not_compacted_twice() {
        let mut compactor = Compactor::new(CompactionPolicy::Revisions(1), Nanos::ZERO);
        assert_eq!(compactor.step(Nanos::ZERO, 5, true), Some(4));
        compactor.compacted(Nanos::ZERO, 4);
        assert_eq!(compactor.step(REVISION_EVERY, 5, true), None);
    }
}
