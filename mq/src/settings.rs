//! The settings of a topic, with Kafka's names and notation. Every value but a topic's name is stored as an integer.

use std::collections::BTreeMap;

use prost::Message;

use crate::{BATCH_BYTES_MAX, SettingError, check_topic_name};

/// A setting that a topic can override. The discriminants are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    /// A list of `delete`, which enables retention, and `compact`.
    CleanupPolicy = 1,
    /// How long a tombstone stays after it was first compacted.
    DeleteRetentionMs = 2,
    /// The size limit of a batch.
    MaxMessageBytes = 3,
    /// Compaction waits until this share of a partition is new.
    MinCleanableDirtyRatio = 4,
    /// Younger records are not compacted.
    MinCompactionLagMs = 5,
    /// The oldest batches of a partition are deleted as long as this much remains. -1 keeps all.
    RetentionBytes = 6,
    /// Older batches are deleted. -1 keeps all.
    RetentionMs = 7,
    /// Compaction waits until a partition has this much that is new, or for [`Setting::SegmentMs`].
    SegmentBytes = 8,
    /// The time between two compactions of a partition that stays below [`Setting::SegmentBytes`].
    SegmentMs = 9,
    /// New records are compacted after this time, however few they are.
    MaxCompactionLagMs = 10,
    /// `CreateTime` keeps the producer's timestamps. `LogAppendTime` replaces them.
    TimestampType = 11,
    /// A batch with a timestamp further ahead is rejected.
    TimestampAfterMaxMs = 12,
    /// The fewest copies of an acknowledged record. The embedder must accept only what it guarantees.
    MinInsyncReplicas = 13,
    /// The most acknowledged records that are not synced. There are none, so every value holds.
    FlushMessages = 14,
    /// Like [`Setting::FlushMessages`], as a time.
    FlushMs = 15,
    /// Only stored, because tools set it. It tunes how Kafka removes files, which clients cannot see.
    FileDeleteDelayMs = 16,
    /// Whether share groups may use the topic for dead letters.
    TakesDeadLetters = 29,
    /// The [`Shard`](crate::Shard) of all partitions. -1 spreads them. It is fixed when the topic is created.
    Group = 40,
    /// The topic to which a [`Scheduler`](crate::Scheduler) moves each record when it is due, or empty. It is fixed when
    /// the topic is created.
    DelayTarget = 41,
}

/// What a topic overrides.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Settings {
    #[prost(btree_map = "uint32, sint64", tag = "1")]
    overrides: BTreeMap<u32, i64>,
    #[prost(string, tag = "2")]
    delay_target: String,
    /// See [`Settings::with_retention_default`].
    #[prost(sint64, optional, tag = "3")]
    retention_ms_default: Option<i64>,
}

/// A valid change to one [`Setting`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SettingEdit {
    #[prost(uint32, tag = "1")]
    setting: u32,
    /// `None` restores the default.
    #[prost(sint64, optional, tag = "2")]
    value: Option<i64>,
    /// The bits of the old value that remain. A list has one bit for each element.
    #[prost(sint64, tag = "3")]
    kept: i64,
    /// Takes the place of `value` for [`Setting::DelayTarget`].
    #[prost(string, tag = "4")]
    topic: String,
}

impl Setting {
    /// Ordered by name.
    pub const ALL: [Self; 19] = [
        Self::CleanupPolicy,
        Self::DeleteRetentionMs,
        Self::TakesDeadLetters,
        Self::FileDeleteDelayMs,
        Self::FlushMessages,
        Self::FlushMs,
        Self::MaxCompactionLagMs,
        Self::MaxMessageBytes,
        Self::TimestampAfterMaxMs,
        Self::TimestampType,
        Self::MinCleanableDirtyRatio,
        Self::MinCompactionLagMs,
        Self::MinInsyncReplicas,
        Self::RetentionBytes,
        Self::RetentionMs,
        Self::SegmentBytes,
        Self::SegmentMs,
        Self::DelayTarget,
        Self::Group,
    ];

    /// Returns Kafka's name, such as `retention.ms`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::CleanupPolicy => "cleanup.policy",
            Self::DeleteRetentionMs => "delete.retention.ms",
            Self::TakesDeadLetters => "errors.deadletterqueue.group.enable",
            Self::MaxMessageBytes => "max.message.bytes",
            Self::MinCleanableDirtyRatio => "min.cleanable.dirty.ratio",
            Self::MinCompactionLagMs => "min.compaction.lag.ms",
            Self::RetentionBytes => "retention.bytes",
            Self::RetentionMs => "retention.ms",
            Self::SegmentBytes => "segment.bytes",
            Self::SegmentMs => "segment.ms",
            Self::MaxCompactionLagMs => "max.compaction.lag.ms",
            Self::TimestampType => "message.timestamp.type",
            Self::TimestampAfterMaxMs => "message.timestamp.after.max.ms",
            Self::MinInsyncReplicas => "min.insync.replicas",
            Self::FlushMessages => "flush.messages",
            Self::FlushMs => "flush.ms",
            Self::FileDeleteDelayMs => "file.delete.delay.ms",
            Self::Group => "triune.group",
            Self::DelayTarget => "triune.delay.target",
        }
    }

    /// Replaces the value.
    ///
    /// # Errors
    /// If `text` is not a valid value.
    pub fn set(self, text: &str) -> Result<SettingEdit, SettingError> {
        let (value, topic) = (Some(self.parse(text.trim())?), if self == Self::DelayTarget { text.trim() } else { "" });
        Ok(SettingEdit { value, topic: topic.into(), ..self.reset() })
    }

    /// Restores the default.
    pub const fn reset(self) -> SettingEdit {
        SettingEdit { setting: self as u32, value: None, kept: 0, topic: String::new() }
    }

    /// Adds elements to a list.
    ///
    /// # Errors
    /// If the setting is not a list, or an element is not valid.
    pub fn append(self, text: &str) -> Result<SettingEdit, SettingError> {
        Ok(SettingEdit { value: Some(self.parse_list(text)?), kept: !0, ..self.reset() })
    }

    /// Removes elements from a list.
    ///
    /// # Errors
    /// As [`Setting::append`].
    pub fn subtract(self, text: &str) -> Result<SettingEdit, SettingError> {
        Ok(SettingEdit { value: Some(0), kept: !self.parse_list(text)?, ..self.reset() })
    }

    /// Mostly Kafka's. Replicas must agree on these, so they never change. A topic stores its own default for retention.
    const fn default_value(self) -> i64 {
        match self {
            Self::CleanupPolicy => DELETE,
            Self::DeleteRetentionMs => DAY_MS,
            Self::TakesDeadLetters => 0,
            Self::MaxMessageBytes => BATCH_BYTES_MAX as i64,
            Self::MinCleanableDirtyRatio => RATIO_ONE / 2,
            Self::MinCompactionLagMs | Self::TimestampType | Self::FlushMs | Self::FileDeleteDelayMs => 0,
            Self::DelayTarget => 0,
            Self::MinInsyncReplicas | Self::FlushMessages => 1,
            Self::MaxCompactionLagMs | Self::TimestampAfterMaxMs => i64::MAX,
            Self::RetentionBytes | Self::RetentionMs | Self::Group => -1,
            Self::SegmentBytes => 1 << 30,
            Self::SegmentMs => 7 * DAY_MS,
        }
    }

    fn parse(self, text: &str) -> Result<i64, SettingError> {
        let (range, expected) = match self {
            Self::CleanupPolicy => return self.parse_list(text),
            Self::MinCleanableDirtyRatio => {
                let ratio = text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
                return Ok((ratio.ok_or(self.expects("a number from 0 to 1"))? * RATIO_ONE as f64).round() as i64);
            }
            Self::TakesDeadLetters => {
                return text.to_ascii_lowercase().parse::<bool>().map(i64::from).or(Err(self.expects("true or false")));
            }
            Self::TimestampType => {
                let known = TIMESTAMP_TYPES.iter().position(|name| *name == text);
                return Ok(known.ok_or(self.expects("CreateTime or LogAppendTime"))? as i64);
            }
            Self::DelayTarget if text.is_empty() => return Ok(0),
            Self::DelayTarget => {
                return check_topic_name(text).map(|()| 0).or(Err(self.expects("the name of a topic")));
            }
            Self::MaxMessageBytes => (0..=self.default_value(), "an integer from 0 to 1048588"),
            Self::RetentionBytes | Self::RetentionMs => (-1..=i64::MAX, "an integer of at least -1"),
            Self::DeleteRetentionMs
            | Self::TimestampAfterMaxMs
            | Self::FlushMs
            | Self::FileDeleteDelayMs
            | Self::MinCompactionLagMs => (0..=i64::MAX, "an integer of at least 0"),
            Self::MinInsyncReplicas | Self::SegmentBytes => (1..=i32::MAX.into(), "an integer from 1 to 2147483647"),
            Self::Group => (-1..=i64::from(crate::SHARDS_MAX) - 1, "an integer from -1 to 63"),
            Self::MaxCompactionLagMs | Self::FlushMessages | Self::SegmentMs => (1..=i64::MAX, "a positive integer"),
        };
        text.parse().ok().filter(|value| range.contains(value)).ok_or(self.expects(expected))
    }

    fn parse_list(self, text: &str) -> Result<i64, SettingError> {
        if self != Self::CleanupPolicy {
            return Err(self.expects("set as a whole, because it is not a list"));
        }
        text.split_terminator(',').try_fold(0, |bits, element| {
            let policy = POLICIES.iter().find(|(name, _)| *name == element.trim());
            Ok(bits | policy.ok_or(self.expects("a list of compact and delete"))?.1)
        })
    }

    const fn expects(self, expected: &'static str) -> SettingError {
        SettingError { name: self.name(), expected }
    }
}

impl Settings {
    /// Returns the value in Kafka's notation.
    pub fn text(&self, setting: Setting) -> String {
        let value = self.get(setting);
        match setting {
            Setting::CleanupPolicy => {
                let names = POLICIES.iter().filter(|(_, bit)| value & bit != 0).map(|(name, _)| *name);
                names.collect::<Vec<_>>().join(",")
            }
            Setting::MinCleanableDirtyRatio => format!("{:?}", value as f64 / RATIO_ONE as f64),
            Setting::TakesDeadLetters => (value != 0).to_string(),
            Setting::TimestampType => TIMESTAMP_TYPES.get(value as usize).copied().unwrap_or_default().into(),
            Setting::DelayTarget => self.delay_target.clone(),
            _ => value.to_string(),
        }
    }

    /// Returns false if the default applies.
    pub fn overrides(&self, setting: Setting) -> bool {
        self.overrides.contains_key(&(setting as u32))
    }

    /// Returns the settings after these edits.
    #[must_use]
    pub fn with(mut self, edits: &[SettingEdit]) -> Self {
        for edit in edits {
            let known = Setting::ALL.into_iter().find(|setting| *setting as u32 == edit.setting);
            let kept = known.map_or(0, |setting| self.get(setting)) & edit.kept;
            if known == Some(Setting::DelayTarget) {
                self.delay_target.clone_from(&edit.topic);
            }
            match edit.value {
                Some(value) => self.overrides.insert(edit.setting, kept | value),
                None => self.overrides.remove(&edit.setting),
            };
        }
        self
    }

    /// Sets the value that [`Setting::RetentionMs`] has while it is not overridden. It does not apply to a delay topic or
    /// a topic for dead letters, because their records still wait to be handled.
    #[must_use]
    pub fn with_retention_default(self, retention_ms_default: Option<i64>) -> Self {
        Self { retention_ms_default, ..self }
    }

    /// Returns `None` unless these are the settings of a delay topic.
    pub fn delay_target(&self) -> Option<&str> {
        Some(self.delay_target.as_str()).filter(|target| !target.is_empty())
    }

    pub(crate) fn delayed_to(mut self, target: &str) -> Self {
        self.overrides.insert(Setting::DelayTarget as u32, 0);
        Self { delay_target: target.into(), ..self }
    }

    pub(crate) fn pinned(mut self, shard: i64) -> Self {
        self.overrides.insert(Setting::Group as u32, shard);
        self
    }

    pub(crate) fn get(&self, setting: Setting) -> i64 {
        let may_expire = || self.delay_target.is_empty() && self.get(Setting::TakesDeadLetters) == 0;
        let own_default = || self.retention_ms_default.filter(|_| setting == Setting::RetentionMs && may_expire());
        self.overrides.get(&(setting as u32)).copied().or_else(own_default).unwrap_or(setting.default_value())
    }

    /// The timestamp that replaces those of the producer, if any.
    pub(crate) fn append_time(&self, now_ms: u64) -> Option<i64> {
        (self.get(Setting::TimestampType) != 0).then_some(now_ms.cast_signed())
    }

    /// Returns whether `message.timestamp.after.max.ms` rules out a record with this timestamp.
    pub fn is_too_new(&self, timestamp_ms: i64, now_ms: u64) -> bool {
        timestamp_ms.saturating_sub_unsigned(now_ms) > self.get(Setting::TimestampAfterMaxMs)
            && self.append_time(now_ms).is_none()
    }

    pub(crate) fn compacts(&self) -> bool {
        self.get(Setting::CleanupPolicy) & COMPACT != 0
    }

    pub(crate) fn deletes(&self) -> bool {
        self.get(Setting::CleanupPolicy) & DELETE != 0
    }

    /// One of the two limits of retention, if it applies.
    pub(crate) fn retention(&self, limit: Setting) -> Option<i64> {
        Some(self.get(limit)).filter(|limit| *limit >= 0 && self.deletes())
    }

    pub(crate) fn is_dirty_enough(&self, dirty_bytes: u64, compacted_bytes: u64) -> bool {
        let (dirty, ratio) = (i128::from(dirty_bytes), i128::from(self.get(Setting::MinCleanableDirtyRatio)));
        dirty > 0 && dirty * i128::from(RATIO_ONE) >= (dirty + i128::from(compacted_bytes)) * ratio
    }
}

const DELETE: i64 = 1;
const COMPACT: i64 = 2;
const POLICIES: [(&str, i64); 2] = [("compact", COMPACT), ("delete", DELETE)];
const TIMESTAMP_TYPES: [&str; 2] = ["CreateTime", "LogAppendTime"];
const RATIO_ONE: i64 = 1_000_000_000;
const DAY_MS: i64 = 24 * 3_600_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_reads_back_and_nonsense_is_rejected() {
        for setting in Setting::ALL {
            let settings = Settings::default().with(&[setting.set(&Settings::default().text(setting)).unwrap()]);
            assert!(settings.overrides(setting) && settings.get(setting) == setting.default_value());
            assert_eq!(settings.with(&[setting.reset()]), Settings::default());
            let mut numbers = ["-2", "NaN", "1.5", "9223372036854775808"].into_iter();
            assert!(setting.set("a/b").is_err());
            assert!(setting == Setting::DelayTarget || numbers.all(|text| setting.set(text).is_err()));
        }
    }

    #[test]
    fn the_default_retention_spares_compacted_delayed_and_dead_records() {
        let new = Settings::default().with_retention_default(Some(7));
        let retention = |edits: &[SettingEdit]| new.clone().with(edits).retention(Setting::RetentionMs);
        let forever = Setting::RetentionMs.set("-1").unwrap();
        assert_eq!(retention(&[forever.clone(), Setting::RetentionMs.reset()]), Some(7));
        assert_eq!(retention(&[Setting::CleanupPolicy.append("compact").unwrap()]), Some(7));
        let spared =
            [(Setting::CleanupPolicy, "compact"), (Setting::DelayTarget, "t"), (Setting::TakesDeadLetters, "true")];
        for edit in spared.map(|(setting, text)| setting.set(text).unwrap()).into_iter().chain([forever]) {
            assert_eq!(retention(std::slice::from_ref(&edit)), None, "{edit:?}");
        }
        assert_eq!(Settings::decode(&[][..]).unwrap().retention(Setting::RetentionMs), None, "an older topic");
    }

    #[test]
    fn only_a_list_is_appended_to_and_subtracted_from() {
        let policy = Setting::CleanupPolicy;
        let both = Settings::default().with(&[policy.append("compact").unwrap()]);
        assert_eq!(both.text(policy), "compact,delete");
        assert_eq!(both.with(&[policy.subtract("delete").unwrap()]).text(policy), "compact");
        assert!(Setting::RetentionMs.append("1").is_err());
    }
}
