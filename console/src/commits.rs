//! Statistics of cross-store transactions.

use std::fmt::Debug;

use serde::{Deserialize, Serialize};
use triune_member::host::Timings;

/// The cross-store transactions that a member has coordinated since startup.
pub trait CommitStats: Debug + Send + Sync {
    /// Returns the outcome counts per origin.
    fn counts(&self) -> Vec<CommitCounts>;

    /// Returns the latency distribution.
    fn timings(&self) -> Timings;
}

/// The transaction outcomes of one origin.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct CommitCounts {
    /// `etcd`, `redis`, `source` or `embedded`. A batch of SQL transactions counts as one.
    pub origin: String,
    /// Committed in all participating stores.
    pub committed: u64,
    /// A compare, a guard or a `WATCH` was false.
    pub guard_failed: u64,
    /// Rejected without any effect.
    pub rejected: u64,
    /// The outcome is unknown: they may have committed.
    pub unknown: u64,
}

/// Counts the commits of all origins but SQL sources, whose commits are batches.
pub(crate) fn committed_by_clients(all: &[CommitCounts]) -> u64 {
    all.iter().filter(|counts| counts.origin != "source").map(|counts| counts.committed).sum()
}

/// Adds up the counts that have the same origin.
pub(crate) fn sum_by_origin<'a>(all: impl Iterator<Item = &'a CommitCounts>) -> Vec<CommitCounts> {
    let mut sums = Vec::<CommitCounts>::new();
    for counts in all {
        let Some(sum) = sums.iter_mut().find(|sum| sum.origin == counts.origin) else {
            sums.push(counts.clone());
            continue;
        };
        sum.committed += counts.committed;
        sum.guard_failed += counts.guard_failed;
        sum.rejected += counts.rejected;
        sum.unknown += counts.unknown;
    }
    sums
}
