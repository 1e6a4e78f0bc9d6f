//! The figures of *one commit*: the transactions that change several stores at once.

use std::fmt::Debug;

use serde::{Deserialize, Serialize};
use triune_member::host::Timings;

/// What a member knows about the transactions across stores that it has coordinated since its start.
pub trait CommitStats: Debug + Send + Sync {
    /// Returns how they have ended, for each origin.
    fn counts(&self) -> Vec<CommitCounts>;

    /// Returns how long they have taken.
    fn timings(&self) -> Timings;
}

/// How the transactions of one origin have ended.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct CommitCounts {
    /// `etcd`, `redis` or `source`. A batch of SQL transactions counts as one.
    pub origin: String,
    /// They have taken effect in all their stores.
    pub committed: u64,
    /// A compare, a guard or a `WATCH` was false.
    pub guard_failed: u64,
    /// They have changed nothing.
    #[serde(rename = "refused")]
    pub rejected: u64,
    /// They may have taken effect.
    pub unknown: u64,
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
