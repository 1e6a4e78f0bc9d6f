//! The settings of the queue on one member. The settings of a topic are [`crate::Settings`].
//!
//! Each field has its help text, its parser, its key in the configuration file, its flag and its default. A `shared`
//! setting should be equal on all members, and a `local` one may differ.

use triune_member::settings::{Parsed, boolean, local, number, positive, shared, size};
use triune_storage::bucket::BucketUrl;

use crate::TopicDefaults;
use crate::store::Limits;

triune_member::settings! {
    /// The section `mq` of a configuration file.
    pub struct Settings: Default {
        /// Number of partitions of an automatically created topic
        partitions_default: i32 = partitions, shared("mq.partitions_default", "mq-partitions-default", "1");
        /// Create a topic when a Kafka client first asks for it, or a transaction publishes to it
        auto_create_topics: bool = boolean, local("mq.auto_create_topics", "mq-auto-create-topics", "true");
        /// Time that a new classic consumer group waits for more members
        initial_rebalance_delay_ms: u16 = |text| text.parse().or(Err("an integer from 0 to 65535")),
            local("mq.initial_rebalance_delay_ms", "mq-initial-rebalance-delay-ms", "0");
        /// Rack or zone of this member; voters are spread over the zones, and Kafka consumers with this
        /// client.rack read from it
        rack: Option<String> = rack, local("mq.rack", "mq-rack", "").named("NAME").per_member();
        /// Time that a new topic keeps its records, unless it sets retention.ms; 0 for no limit
        retention_ms: Option<i64> = retention, shared("mq.retention_ms", "mq-retention-ms", "604800000");
        /// Longest transaction.timeout.ms that a Kafka producer may ask for
        transaction_timeout_ms_max: u32 = positive,
            shared("mq.transaction_timeout_ms_max", "mq-transaction-timeout-ms-max", "3600000");
        /// Size of all topics at which records are rejected; 0 for no limit
        quota_bytes: u64 = size, shared("mq.quota_bytes", "mq-quota-bytes", "0");
        /// Disk space that the queue leaves to the other stores, up to a quarter of the disk
        disk_free_bytes_min: u64 = size, shared("mq.disk_free_bytes_min", "mq-disk-free-bytes-min", "4GiB");
        /// Pause between rounds of retention and compaction
        cleanup_interval_ms: u32 = positive, local("mq.cleanup_interval_ms", "mq-cleanup-interval-ms", "30000");
        /// Storage for topics with remote.storage.enable: s3://BUCKET[/PREFIX], or the absolute path of a shared folder
        bucket: Option<BucketUrl> = bucket, shared("mq.bucket", "mq-bucket", "").named("URL");
        /// Time that an unused object stays in the bucket; backups of tiered topics are complete for this long
        bucket_delete_delay_ms: u64 = number,
            shared("mq.bucket_delete_delay_ms", "mq-bucket-delete-delay-ms", "86400000");
    }
}

impl Settings {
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
    text.parse().ok().filter(|count| (1..=10_000).contains(count)).ok_or("an integer from 1 to 10000")
}

fn rack(text: &str) -> Parsed<Option<String>> {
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
    match text.parse() {
        // Kafka writes -1.
        Ok(-1 | 0) => Ok(None),
        Ok(ms @ 1..) => Ok(Some(ms)),
        _ => Err("a time in ms, or 0 for no limit"),
    }
}
