//! The settings of the key-value store and its port. The defaults are etcd's; the binary lowers the quota to fit its memory.

use std::time::Duration;

use triune_member::settings::{Invalid, Parsed, positive, positive_size, shared, size};

use crate::store::compactor::Keep;

triune_member::settings! {
    /// The section `etcd` of a configuration file.
    pub struct Settings: Default {
        /// Maximum size of a request, 1KiB to 64MiB
        request_bytes_max: usize = request_size, shared("etcd.request_bytes_max", "etcd-request-bytes-max", "1.5MiB");
        /// Maximum number of operations in a transaction
        txn_ops_max: usize = positive, shared("etcd.txn_ops_max", "etcd-txn-ops-max", "128");
        /// Store size at which writes are rejected [default: an eighth of --memory-bytes, at most 2GiB]
        quota_bytes: u64 = positive_size, shared("etcd.quota_bytes", "etcd-quota-bytes", "2GiB");
        /// Minimum time to live of a lease
        lease_ttl_s_min: u32 = positive, shared("etcd.lease_ttl_s_min", "etcd-lease-ttl-s-min", "2");
        /// Interval between watch progress notifications
        watch_progress_s: u32 = positive, shared("etcd.watch_progress_s", "etcd-watch-progress-s", "600");
        /// Unit of --auto-compaction-retention: periodic (time) or revision (number of revisions)
        auto_compaction_mode: CompactionMode = compaction_mode,
            shared("etcd.auto_compaction_mode", "auto-compaction-mode", "periodic").named("MODE");
        /// History to keep: hours, a duration (30m, 72h) or a number of revisions; 0 disables automatic compaction
        auto_compaction_retention: Retention = retention,
            shared("etcd.auto_compaction_retention", "auto-compaction-retention", "0").named("TIME|COUNT");
    }
    check = Settings::history;
}

impl Settings {
    /// Returns what automatic compaction keeps, or `None` if it is off.
    ///
    /// # Errors
    /// If the retention does not fit the mode.
    pub(crate) fn history(&self) -> Result<Option<Keep>, Invalid> {
        let invalid = |expected| Invalid { path: "etcd.auto_compaction_retention", expected };
        let time = match (self.auto_compaction_mode, self.auto_compaction_retention) {
            (CompactionMode::Revision, Retention::Number(count)) => {
                return Ok((count > 0).then_some(Keep::Revisions(count)));
            }
            (CompactionMode::Revision, Retention::Time(_)) => {
                return Err(invalid("a number of revisions, because --auto-compaction-mode is revision"));
            }
            (CompactionMode::Periodic, Retention::Number(hours)) => {
                Duration::from_secs(hours.checked_mul(3_600).ok_or(invalid(TIME))?)
            }
            (CompactionMode::Periodic, Retention::Time(time)) => time,
        };
        Ok(if time.is_zero() { None } else { Some(Keep::Time(time.into())) })
    }
}

/// What a [`Retention::Number`] counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionMode {
    /// Hours.
    Periodic,
    /// Revisions.
    Revision,
}

/// How much history is kept. Zero keeps all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// A number without a unit: hours or revisions, as the [`CompactionMode`] says.
    Number(u64),
    /// A duration, valid only with [`CompactionMode::Periodic`].
    Time(Duration),
}

fn request_size(text: &str) -> Parsed<usize> {
    let bytes = usize::try_from(size(text)?).ok();
    bytes.filter(|bytes| (1024..=64 << 20).contains(bytes)).ok_or("a size from 1KiB to 64MiB")
}

fn compaction_mode(text: &str) -> Parsed<CompactionMode> {
    match text {
        "periodic" => Ok(CompactionMode::Periodic),
        "revision" => Ok(CompactionMode::Revision),
        _ => Err("periodic or revision"),
    }
}

fn retention(text: &str) -> Parsed<Retention> {
    if let Ok(number) = text.parse() {
        return Ok(Retention::Number(number));
    }
    let seconds = |(unit, each): (char, u64)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(each);
    let seconds = [('h', 3_600), ('m', 60), ('s', 1)].into_iter().find_map(seconds).ok_or(TIME)?;
    Ok(Retention::Time(Duration::from_secs(seconds)))
}

/// What a valid retention looks like, for error messages.
const TIME: &str = "0, a number of hours, or a time such as 30m, 72h or 90s";
