//! The settings of the key-value store and its port. The defaults are etcd's, except that auto-compaction is on.
//! The binary lowers the quota to fit its memory.

use std::ops::RangeInclusive;
use std::time::Duration;

use triune_member::settings::{
    Invalid, Parsed, duration, duration_from_1s, keyword, number, positive, positive_size, shared, size,
};

use crate::store::compactor::CompactionPolicy;

triune_member::settings! {
    /// The section `etcd` of a configuration file.
    pub struct Settings: Default {
        /// Maximum request size, 1KiB to 64MiB
        request_bytes_max: usize = request_size,
            shared("etcd.request_size_max", "etcd-request-size-max", "1.5MiB").named("SIZE");
        /// Maximum number of operations in a transaction
        txn_ops_max: usize = positive, shared("etcd.txn_ops_max", "etcd-txn-ops-max", "128");
        /// Storage quota; exceeding it raises the NOSPACE alarm [default: an eighth of --memory-budget, at most 2GiB]
        quota_bytes: u64 = positive_size, shared("etcd.quota", "etcd-quota", "2GiB").named("SIZE");
        /// Interval between watch progress notifications
        watch_progress_interval: Duration = duration_from_1s,
            shared("etcd.watch_progress_interval", "etcd-watch-progress-interval", "10m").named("DURATION");
        /// Auto-compaction mode: periodic (retain a duration) or revision (retain a number of revisions)
        auto_compaction_mode: CompactionMode = compaction_mode,
            shared("etcd.auto_compaction_mode", "auto-compaction-mode", "periodic").named("MODE");
        /// MVCC history to retain: a duration, or a number of revisions in revision mode; 0 disables auto-compaction
        auto_compaction_retention: Retention = retention,
            shared("etcd.auto_compaction_retention", "auto-compaction-retention", "1h").named("DURATION|COUNT");
    }
    check = Settings::history;
}

impl Settings {
    /// Checks the ranges that the parsers enforce, because a program can also set the fields directly.
    pub(crate) fn check(&self) -> Result<(), Invalid> {
        let invalid = |path, expected| Err(Invalid { path, expected });
        if !REQUEST_BYTES.contains(&self.request_bytes_max) {
            return invalid("etcd.request_size_max", REQUEST_BYTES_EXPECTED);
        }
        if self.txn_ops_max == 0 {
            return invalid("etcd.txn_ops_max", "a positive integer");
        }
        if self.quota_bytes == 0 {
            return invalid("etcd.quota", "a positive size");
        }
        if self.watch_progress_interval < Duration::from_secs(1) {
            return invalid("etcd.watch_progress_interval", "a duration of at least 1s");
        }
        Ok(())
    }

    /// Returns what automatic compaction keeps, or `None` if it is off.
    ///
    /// # Errors
    /// If the retention does not fit the mode.
    pub(crate) fn history(&self) -> Result<Option<CompactionPolicy>, Invalid> {
        let invalid = |expected| Invalid { path: "etcd.auto_compaction_retention", expected };
        match (self.auto_compaction_mode, self.auto_compaction_retention) {
            (_, Retention::Revisions(0)) => Ok(None),
            (_, Retention::Time(time)) if time.is_zero() => Ok(None),
            (CompactionMode::Periodic, Retention::Time(time)) => Ok(Some(CompactionPolicy::Time(time.into()))),
            (CompactionMode::Revision, Retention::Revisions(count)) => Ok(Some(CompactionPolicy::Revisions(count))),
            (CompactionMode::Periodic, Retention::Revisions(_)) => {
                Err(invalid("a duration with a unit, such as 72h, because --auto-compaction-mode is periodic"))
            }
            (CompactionMode::Revision, Retention::Time(_)) => {
                Err(invalid("a number of revisions, because --auto-compaction-mode is revision"))
            }
        }
    }
}

/// The kind of [`Retention`] that auto-compaction uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionMode {
    /// Retains a duration.
    Periodic,
    /// Retains a number of revisions.
    Revision,
}

/// How much history is kept. Zero keeps all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// A number without a unit, valid only with [`CompactionMode::Revision`].
    Revisions(u64),
    /// A duration, valid only with [`CompactionMode::Periodic`].
    Time(Duration),
}

fn request_size(text: &str) -> Parsed<usize> {
    let bytes = usize::try_from(size(text)?).ok();
    bytes.filter(|bytes| REQUEST_BYTES.contains(bytes)).ok_or(REQUEST_BYTES_EXPECTED)
}

fn compaction_mode(text: &str) -> Parsed<CompactionMode> {
    let modes = [("periodic", CompactionMode::Periodic), ("revision", CompactionMode::Revision)];
    keyword(text, &modes).ok_or("periodic or revision")
}

fn retention(text: &str) -> Parsed<Retention> {
    number(text).map(Retention::Revisions).or_else(|_| duration(text).map(Retention::Time))
}

const REQUEST_BYTES: RangeInclusive<usize> = 1024..=64 << 20;
const REQUEST_BYTES_EXPECTED: &str = "a size from 1KiB to 64MiB";
