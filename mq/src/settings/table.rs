//! The table of topic settings: their names, notation and defaults.
//!
//! Every value is stored as an integer, in a way that its [`Kind`] defines. Two kinds also store a string.

use crate::sizes::{BATCH_BYTES_DEFAULT, BATCH_BYTES_MAX, DATA_GROUPS_MAX, FIRST_DATA_GROUP};
use crate::{SettingError, check_topic_name};

/// Declares [`Setting`]. A row is `Variant = number, "name", "name for a broker", kind, default;`.
macro_rules! table {
    ($($(#[$doc:meta])* $variant:ident = $number:literal, $name:literal, $broker:literal, $kind:expr, $default:expr;)*) => {
        /// A setting that a topic can override. The discriminants are stored.
        ///
        /// One without a description tunes a part of Kafka that the queue does not have. It is stored and has no
        /// effect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "see above")]
        pub enum Setting {
            $($(#[$doc])* $variant = $number,)*
        }

        impl Setting {
            /// All settings, ordered by name.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns Kafka's name, such as `retention.ms`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the name of the broker setting that is the default of this one, if there is one.
            pub(crate) fn broker_name(self) -> Option<&'static str> {
                Some(match self { $(Self::$variant => $broker,)* }).filter(|name| !name.is_empty())
            }

            pub(crate) const fn kind(self) -> Kind {
                use Kind::*;
                match self {
                    $(Self::$variant => $kind,)*
                }
            }

            /// Returns the default, which is mostly Kafka's. Replicas must agree on these values, so they never change.
            /// A topic stores any newer default.
            pub(super) const fn default_value(self) -> i64 {
                match self {
                    $(Self::$variant => $default,)*
                }
            }
        }
    };
}

table! {
    /// A list of `delete`, which enables retention, and `compact`.
    CleanupPolicy = 1, "cleanup.policy", "log.cleanup.policy", Policies, DELETE;
    /// The level for [`Setting::CompressionType`] gzip. -1 selects 6.
    GzipLevel = 17, "compression.gzip.level", "compression.gzip.level", Int(-1, 9), -1;
    Lz4Level = 18, "compression.lz4.level", "compression.lz4.level", Int(1, 17), 9;
    /// The codec with which batches are stored. `producer` keeps theirs.
    CompressionType = 19, "compression.type", "compression.type", Choice(&CODECS), 0;
    /// The level for [`Setting::CompressionType`] zstd. Levels above 12 act as 12, as they take seconds for a large
    /// batch.
    ZstdLevel = 20, "compression.zstd.level", "compression.zstd.level", Int(-131_072, 22), 3;
    /// How long a tombstone stays after it was first compacted.
    DeleteRetentionMs = 2, "delete.retention.ms", "log.cleaner.delete.retention.ms", Long(0), DAY_MS;
    /// Whether share groups may use the topic for dead letters.
    TakesDeadLetters = 29, "errors.deadletterqueue.group.enable", "", Boolean, 0;
    FileDeleteDelayMs = 16, "file.delete.delay.ms", "log.segment.delete.delay.ms", Long(0), 0;
    /// The maximum number of acknowledged records that are not synced. There are none, so every value is met.
    FlushMessages = 14, "flush.messages", "log.flush.interval.messages", Long(1), 1;
    /// Like [`Setting::FlushMessages`], as a time.
    FlushMs = 15, "flush.ms", "log.flush.interval.ms", Long(0), 0;
    ThrottledFollowers = 21, "follower.replication.throttled.replicas", "", Replicas, 0;
    IndexIntervalBytes = 22, "index.interval.bytes", "log.index.interval.bytes", Int(0, i32::MAX), 4096;
    ThrottledLeaders = 23, "leader.replication.throttled.replicas", "", Replicas, 0;
    /// Like [`Setting::RetentionBytes`], for the local copy of records that are in the bucket. A negative value keeps
    /// all.
    LocalRetentionBytes = 24, "local.retention.bytes", "log.local.retention.bytes", Long(-2), -2;
    /// Like [`Setting::RetentionMs`], for the local copy of records that are in the bucket. A negative value keeps all.
    LocalRetentionMs = 25, "local.retention.ms", "log.local.retention.ms", Long(-2), -2;
    /// New records are compacted after this time, however few they are.
    MaxCompactionLagMs = 10, "max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms", Long(1), i64::MAX;
    /// The size limit of one record in a batch that arrives compressed.
    MaxDecompressedBytes = 26, "max.decompressed.message.bytes", "max.decompressed.message.bytes",
        Int(1, i32::MAX - 8), i32::MAX as i64 - 8;
    /// The size limit of a batch, at most [`BATCH_BYTES_MAX`].
    MaxMessageBytes = 3, "max.message.bytes", "message.max.bytes",
        Int(0, BATCH_BYTES_MAX as i32), BATCH_BYTES_DEFAULT as i64;
    /// A batch with a timestamp further ahead is rejected.
    TimestampAfterMaxMs = 12, "message.timestamp.after.max.ms", "log.message.timestamp.after.max.ms", Long(0), i64::MAX;
    /// A batch with an older timestamp is rejected.
    TimestampBeforeMaxMs = 27, "message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms",
        Long(0), i64::MAX;
    /// `CreateTime` keeps the producer's timestamps. `LogAppendTime` replaces them.
    TimestampType = 11, "message.timestamp.type", "log.message.timestamp.type",
        Choice(&["CreateTime", "LogAppendTime"]), 0;
    /// Compaction waits until this share of a partition is new.
    MinCleanableDirtyRatio = 4, "min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio", Ratio, RATIO_ONE / 2;
    /// Younger records are not compacted.
    MinCompactionLagMs = 5, "min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms", Long(0), 0;
    /// The fewest copies of an acknowledged record. The caller must accept only what it guarantees.
    MinInsyncReplicas = 13, "min.insync.replicas", "min.insync.replicas", Int(1, i32::MAX), 1;
    Preallocate = 28, "preallocate", "log.preallocate", Boolean, 0;
    RemoteCopyLagBytes = 30, "remote.copy.lag.bytes", "log.remote.copy.lag.bytes", Long(-1), -1;
    RemoteCopyLagMs = 31, "remote.copy.lag.ms", "log.remote.copy.lag.ms", Long(-1), 0;
    /// Stops the uploads. What is in the bucket stays readable.
    RemoteCopyDisable = 32, "remote.log.copy.disable", "", Boolean, 0;
    /// Allows [`Setting::RemoteStorageEnable`] to be turned off, which deletes the records that are only in the bucket.
    RemoteDeleteOnDisable = 33, "remote.log.delete.on.disable", "", Boolean, 0;
    /// Copies the records to the [bucket](crate::tier).
    RemoteStorageEnable = 34, "remote.storage.enable", "", Boolean, 0;
    /// The oldest batches of a partition are deleted as long as this much remains. A negative value keeps all.
    RetentionBytes = 6, "retention.bytes", "log.retention.bytes", Long(i64::MIN), -1;
    /// Older batches are deleted. -1 keeps all.
    RetentionMs = 7, "retention.ms", "log.retention.ms", Long(-1), -1;
    /// Compaction and uploads wait until there is this much that is new, or for [`Setting::SegmentMs`].
    SegmentBytes = 8, "segment.bytes", "log.segment.bytes", Int(1, i32::MAX), 1 << 30;
    SegmentIndexBytes = 35, "segment.index.bytes", "log.index.size.max.bytes", Int(4, i32::MAX), 10 << 20;
    SegmentJitterMs = 36, "segment.jitter.ms", "log.roll.jitter.ms", Long(0), 0;
    /// The time between two compactions or uploads of a partition that stays below [`Setting::SegmentBytes`].
    SegmentMs = 9, "segment.ms", "log.roll.ms", Long(1), 7 * DAY_MS;
    /// The topic to which a `Scheduler` moves each record when it is due, or empty. It is fixed
    /// when the topic is created.
    DelayTarget = 41, "triune.delay.target", "", Topic, 0;
    /// The group of all partitions. -1 spreads them. It is fixed when the topic is created.
    Group = 40, "triune.group", "", Int(-1, (FIRST_DATA_GROUP + DATA_GROUPS_MAX) as i32 - 1), -1;
    UncleanLeaderElection = 37, "unclean.leader.election.enable", "unclean.leader.election.enable", Boolean, 0;
}

/// The values that a setting accepts, and how they are stored in an integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A 32-bit integer, with its lowest and its highest value.
    Int(i32, i32),
    /// A 64-bit integer, with its lowest value.
    Long(i64),
    /// From 0 to 1, in parts of [`RATIO_ONE`].
    Ratio,
    Boolean,
    /// The position among these words.
    Choice(&'static [&'static str]),
    /// One bit for each of [`POLICIES`].
    Policies,
    /// The name of a topic. Stored as text.
    Topic,
    /// `*`, or a list of `partition:broker`. Stored as text.
    Replicas,
}

impl Setting {
    /// Looks up a setting by [`Setting::name`].
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|setting| setting.name() == name)
    }

    /// Parses a value into its integer. A valid value of a kind that is stored as text gives 0.
    pub(super) fn parse(self, text: &str) -> Result<i64, SettingError> {
        let integer = |min: i64, max: i64| text.parse().ok().filter(|value| (min..=max).contains(value));
        let value = match self.kind() {
            Kind::Int(min, max) => integer(min.into(), max.into()),
            Kind::Long(min) => integer(min, i64::MAX),
            Kind::Ratio => {
                let ratio = text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
                ratio.map(|ratio| (ratio * RATIO_ONE as f64).round() as i64)
            }
            Kind::Boolean => text.to_ascii_lowercase().parse::<bool>().ok().map(i64::from),
            Kind::Choice(words) => words.iter().position(|word| *word == text).map(|position| position as i64),
            Kind::Policies => text.split_terminator(',').try_fold(0, |bits, name| Some(bits | policy(name)?)),
            Kind::Topic => (text.is_empty() || check_topic_name(text).is_ok()).then_some(0),
            Kind::Replicas => are_replicas(text).then_some(0),
        };
        match (self, value) {
            (Self::GzipLevel, Some(0) | None) => Err(self.expects("an integer from 1 to 9, or -1")),
            _ => value.ok_or_else(|| self.expects(self.kind().expected())),
        }
    }

    /// The inverse of [`Setting::parse`]. Returns `None` for a kind that is stored as text.
    pub(super) fn format(self, value: i64) -> Option<String> {
        Some(match self.kind() {
            Kind::Int(..) | Kind::Long(_) => value.to_string(),
            Kind::Ratio => format!("{:?}", value as f64 / RATIO_ONE as f64),
            Kind::Boolean => (value != 0).to_string(),
            Kind::Choice(words) => words.get(value as usize).copied().unwrap_or_default().into(),
            Kind::Policies => {
                let names = POLICIES.iter().filter(|(_, bit)| value & bit != 0).map(|(name, _)| *name);
                names.collect::<Vec<_>>().join(",")
            }
            Kind::Topic | Kind::Replicas => return None,
        })
    }

    pub(super) fn expects(self, expected: impl Into<String>) -> SettingError {
        SettingError { name: self.name(), expected: expected.into() }
    }
}

impl Kind {
    fn expected(self) -> String {
        match self {
            Self::Int(min, max) => format!("an integer from {min} to {max}"),
            Self::Long(i64::MIN) => "an integer".into(),
            Self::Long(min) => format!("an integer of at least {min}"),
            Self::Ratio => "a number from 0 to 1".into(),
            Self::Boolean => "true or false".into(),
            Self::Choice(words) => format!("one of {}", words.join(", ")),
            Self::Policies => "a list of compact and delete".into(),
            Self::Topic => "the name of a topic".into(),
            Self::Replicas => format!("* or a list of partition:broker, in at most {REPLICAS_BYTES_MAX} bytes"),
        }
    }
}

pub(super) fn policy(name: &str) -> Option<i64> {
    POLICIES.iter().find(|(known, _)| *known == name.trim()).map(|(_, bit)| *bit)
}

fn are_replicas(text: &str) -> bool {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let is_replica = |text: &str| text.trim().split_once(':').is_some_and(|(a, b)| is_number(a) && is_number(b));
    text == "*" || (text.len() <= REPLICAS_BYTES_MAX && text.split_terminator(',').all(is_replica))
}

pub(super) const DELETE: i64 = 1;
pub(super) const COMPACT: i64 = 2;
const POLICIES: [(&str, i64); 2] = [("compact", COMPACT), ("delete", DELETE)];
/// The values of `compression.type`. After the first, they have the order of [`Compression`](crate::Compression).
const CODECS: [&str; 6] = ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];
pub(super) const RATIO_ONE: i64 = 1_000_000_000;
/// The longest list of replicas. Every member keeps every topic's settings in memory.
pub(super) const REPLICAS_BYTES_MAX: usize = 1024;
const DAY_MS: i64 = 24 * 3_600_000;
