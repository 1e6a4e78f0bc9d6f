//! The settings of the queue on one member. A topic also has settings of its own, which Kafka's tools change.
//!
//! Each field has its help text, its parser, its key in the configuration file, its flag and its default. A `shared`
//! setting should be equal on all members, and a `local` one may differ.

use std::time::Duration;

use triune_member::settings::{
    Invalid, Parsed, boolean, duration, local, number, optional_duration, positive_duration, shared, size,
};
use triune_storage::bucket::BucketUrl;

use crate::TopicDefaults;
use crate::store::Limits;

triune_member::settings! {
    /// The section `mq` of a configuration file.
    pub struct Settings: Default {
        /// Default number of partitions per topic
        partitions_default: i32 = partitions, shared("mq.partitions_default", "mq-partitions-default", "1");
        /// Create topics automatically on first use by a Kafka client or a transaction
        auto_create_topics: bool = boolean, shared("mq.auto_create_topics", "mq-auto-create-topics", "true");
        /// How long a new classic consumer group waits for more members before its first rebalance
        initial_rebalance_delay: Duration = rebalance_delay,
            shared("mq.initial_rebalance_delay", "mq-initial-rebalance-delay", "0").named("DURATION");
        /// Availability zone or rack of this member. Voters are spread across zones, and Kafka consumers with a
        /// matching client.rack fetch from this member
        zone: Option<String> = zone, local("node.zone", "zone", "").named("NAME").per_member();
        /// Retention of new topics that do not set retention.ms; 0 means no limit
        retention_ms: Option<i64> = retention, shared("mq.retention", "mq-retention", "7d").named("DURATION");
        /// Maximum transaction.timeout.ms that a Kafka producer may request
        transaction_timeout_max: Duration = transaction_timeout,
            shared("mq.transaction_timeout_max", "mq-transaction-timeout-max", "1h").named("DURATION");
        /// Storage quota of all topics, at which produce requests are rejected; 0 means no limit
        quota_bytes: u64 = size, shared("mq.quota", "mq-quota", "0").named("SIZE");
        /// Free disk space below which produce requests are rejected, capped at a quarter of the disk
        disk_free_bytes_min: u64 = size, shared("mq.disk_free_min", "mq-disk-free-min", "4GiB").named("SIZE");
        /// Interval between retention and log compaction passes
        cleanup_interval: Duration = positive_duration,
            local("mq.cleanup_interval", "mq-cleanup-interval", "30s").named("DURATION");
        /// Tiered storage for topics with remote.storage.enable: s3://BUCKET[/PREFIX] or the absolute path of a shared
        /// directory
        bucket: Option<BucketUrl> = bucket, shared("mq.bucket", "mq-bucket", "").named("URL");
        /// Delay before unreferenced objects are deleted from tiered storage; backups of tiered topics stay restorable
        /// for this long
        bucket_delete_delay: Duration = duration,
            shared("mq.bucket_delete_delay", "mq-bucket-delete-delay", "1d").named("DURATION");
    }
}

impl Settings {
    /// Applies the rules of the parsers to fields that a program has set itself.
    pub(crate) fn check(&self) -> Result<(), Invalid> {
        let text = |duration: Duration| format!("{}ms", duration.as_millis());
        let faults = [
            ("mq.partitions_default", partitions(&self.partitions_default.to_string()).err()),
            ("mq.initial_rebalance_delay", rebalance_delay(&text(self.initial_rebalance_delay)).err()),
            ("node.zone", zone(self.zone.as_deref().unwrap_or_default()).err()),
            ("mq.retention", self.retention_ms.is_some_and(|ms| ms < 0).then_some("a duration that is not negative")),
            ("mq.transaction_timeout_max", transaction_timeout(&text(self.transaction_timeout_max)).err()),
            ("mq.cleanup_interval", self.cleanup_interval.is_zero().then_some("a duration above 0")),
        ];
        faults
            .into_iter()
            .try_for_each(|(path, fault)| fault.map_or(Ok(()), |expected| Err(Invalid { path, expected })))
    }

    /// Returns the settings that new topics get. The limit on timestamps is Kafka's: one record with a timestamp far
    /// ahead would block retention in its partition.
    pub(crate) const fn topic_defaults(&self) -> TopicDefaults {
        TopicDefaults { retention_ms: self.retention_ms, timestamp_after_max_ms: Some(3_600_000) }
    }

    /// Returns the settings that the store itself needs.
    pub(crate) fn limits(&self) -> Limits {
        Limits {
            partitions_default: self.partitions_default,
            auto_create_topics: self.auto_create_topics,
            topic_defaults: self.topic_defaults(),
            quota_bytes: if self.quota_bytes == 0 { u64::MAX } else { self.quota_bytes },
            ..Limits::default()
        }
    }
}

fn partitions(text: &str) -> Parsed<i32> {
    number(text).ok().filter(|count| (1..=10_000).contains(count)).ok_or("an integer from 1 to 10000")
}

fn rebalance_delay(text: &str) -> Parsed<Duration> {
    Some(duration(text)?).filter(|delay| *delay <= Duration::from_secs(60)).ok_or("a duration of at most 1m")
}

/// Kafka's protocol carries the timeout as a signed 32-bit number of milliseconds.
fn transaction_timeout(text: &str) -> Parsed<Duration> {
    let timeout = positive_duration(text)?;
    if timeout <= Duration::from_secs(24 * 86_400) { Ok(timeout) } else { Err("a duration of at most 24d") }
}

fn zone(text: &str) -> Parsed<Option<String>> {
    let text = text.trim();
    match text.len() {
        0 => Ok(None),
        1..=255 => Ok(Some(text.to_owned())),
        _ => Err("at most 255 bytes"),
    }
}

fn bucket(text: &str) -> Parsed<Option<BucketUrl>> {
    if text.is_empty() { Ok(None) } else { text.parse().map(Some) }
}

fn retention(text: &str) -> Parsed<Option<i64>> {
    // Kafka writes -1 for no limit.
    if text == "-1" {
        return Ok(None);
    }
    Ok(optional_duration(text)?.map(|time| time.as_millis() as i64))
}
