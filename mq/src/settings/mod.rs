//! The settings of a topic, with Kafka's names and notation.
//!
//! A value is the first of these that exists:
//!
//! 1. The topic's own.
//! 2. The default that the [`BrokerSettings`] had when the topic was created.
//! 3. The [`TopicDefaults`] of the member that created it.
//! 4. The one in `table.rs`.
//!
//! A topic keeps a copy of 2 and 3, so a changed default never deletes the records of an existing topic.

mod admission;
mod broker;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

pub(crate) use self::admission::Admission;
pub use self::broker::{BrokerChange, BrokerSettings};
pub(crate) use self::table::Kind;
pub use self::table::Setting;
use self::table::{COMPACT, DELETE, RATIO_ONE, REPLICAS_BYTES_MAX};
use crate::{QueueError, SettingError};

/// What a topic overrides, and the defaults that it was created with.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Settings {
    /// The topic's own values, by the number of their [`Setting`].
    #[prost(btree_map = "uint32, sint64", tag = "1")]
    overrides: BTreeMap<u32, i64>,
    /// The value of [`Setting::DelayTarget`], or empty.
    #[prost(string, tag = "2")]
    delay_target: String,
    /// This field and the next are the [`TopicDefaults`] at the topic's creation.
    #[prost(sint64, optional, tag = "3")]
    retention_ms_default: Option<i64>,
    #[prost(sint64, optional, tag = "4")]
    timestamp_after_max_ms_default: Option<i64>,
    /// The defaults of the [`BrokerSettings`] at the topic's creation.
    #[prost(btree_map = "uint32, sint64", tag = "5")]
    broker_defaults: BTreeMap<u32, i64>,
    /// The values of [`Kind::Replicas`].
    #[prost(btree_map = "uint32, string", tag = "6")]
    lists: BTreeMap<u32, String>,
}

/// The defaults that a member gives a new topic. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicDefaults {
    /// The default of [`Setting::RetentionMs`].
    pub retention_ms: Option<i64>,
    /// The default of [`Setting::TimestampAfterMaxMs`].
    pub timestamp_after_max_ms: Option<i64>,
}

/// A valid change to one [`Setting`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SettingEdit {
    #[prost(uint32, tag = "1")]
    setting: u32,
    /// The new value. `None` restores the default.
    #[prost(sint64, optional, tag = "2")]
    value: Option<i64>,
    /// The bits of the old value that remain. A list of policies has one bit for each element.
    #[prost(sint64, tag = "3")]
    kept: i64,
    /// The value of a setting that is stored as text, or the elements to add to it.
    #[prost(string, tag = "4")]
    text: String,
    /// The elements to remove from a list that is stored as text.
    #[prost(string, tag = "5")]
    removed: String,
}

impl Setting {
    /// Replaces the value.
    ///
    /// # Errors
    /// If `text` is not a valid value.
    pub fn set(self, text: &str) -> Result<SettingEdit, SettingError> {
        let value = self.parse(text.trim())?;
        // Only a setting that is stored as text has no notation for its integer.
        let text = if self.format(value).is_none() { text.trim() } else { "" };
        Ok(SettingEdit { value: Some(value), text: text.into(), ..self.reset() })
    }

    /// Restores the default.
    pub(crate) const fn reset(self) -> SettingEdit {
        SettingEdit { setting: self as u32, value: None, kept: 0, text: String::new(), removed: String::new() }
    }

    /// Adds elements to a list.
    ///
    /// # Errors
    /// If the setting is not a list, or an element is not valid.
    pub(crate) fn append(self, text: &str) -> Result<SettingEdit, SettingError> {
        self.check_list()?;
        // All bits of the old value remain.
        Ok(SettingEdit { kept: !0, ..self.set(text)? })
    }

    /// Removes elements from a list. It need not contain them.
    ///
    /// # Errors
    /// If the setting is not a list, or `text` is longer than any list.
    pub(crate) fn subtract(self, text: &str) -> Result<SettingEdit, SettingError> {
        self.check_list()?;
        if text.len() > REPLICAS_BYTES_MAX {
            return Err(self.expects(format!("changed by at most {REPLICAS_BYTES_MAX} bytes at a time")));
        }
        let bits = text.split(',').filter_map(table::policy).fold(0, |bits, bit| bits | bit);
        Ok(SettingEdit { value: Some(0), kept: !bits, removed: text.into(), ..self.reset() })
    }

    fn check_list(self) -> Result<(), SettingError> {
        let is_list = matches!(self.kind(), Kind::Policies | Kind::Replicas);
        if is_list { Ok(()) } else { Err(self.expects("set as a whole, because it is not a list")) }
    }
}

impl SettingEdit {
    /// Describes the edit as in `retention.ms=1`, unless this release does not know its setting.
    pub(crate) fn describe(&self) -> Option<String> {
        let setting = Setting::ALL.iter().find(|setting| **setting as u32 == self.setting)?;
        let name = setting.name();
        let value = self.value.map(|value| setting.format(value).unwrap_or_else(|| self.text.clone()));
        Some(match value {
            None => format!("{name}=(default)"),
            Some(_) if !self.removed.is_empty() => format!("{name}-={}", self.removed),
            Some(value) if self.kept != 0 => format!("{name}+={value}"),
            Some(value) => format!("{name}={value}"),
        })
    }

    /// Returns whether the edit sets `remote.storage.enable=true`.
    pub(crate) fn enables_tiering(&self) -> bool {
        (self.setting, self.value) == (Setting::RemoteStorageEnable as u32, Some(1))
    }

    /// Returns the list that the edit makes of `old`. Elements beyond the size limit are dropped: no list has an
    /// effect.
    fn edited_list(&self, old: &str) -> String {
        // `kept` is 0 if the edit replaces the list.
        let keeps_old = self.kept != 0;
        let old = old.split(',').filter(|_| keeps_old);
        let mut left_out: BTreeSet<_> = self.removed.split(',').map(str::trim).chain([""]).collect();
        let mut elements = Vec::new();
        let mut bytes = 0;
        for element in old.chain(self.text.split(',')).map(str::trim) {
            // `left_out` also collects the elements so far, which removes duplicates.
            let is_new = left_out.insert(element);
            if is_new && bytes + element.len() <= REPLICAS_BYTES_MAX {
                bytes += element.len() + 1;
                elements.push(element);
            }
        }
        elements.join(",")
    }
}

impl Settings {
    /// Returns the value in Kafka's notation.
    pub fn text(&self, setting: Setting) -> String {
        setting.format(self.get(setting)).unwrap_or_else(|| match setting.kind() {
            Kind::Topic => self.delay_target.clone(),
            _ => self.lists.get(&(setting as u32)).cloned().unwrap_or_default(),
        })
    }

    /// Returns whether the topic has its own value for `setting`.
    pub fn overrides(&self, setting: Setting) -> bool {
        self.overrides.contains_key(&(setting as u32))
    }

    /// Returns whether the default of `setting` comes from the [`BrokerSettings`].
    pub(crate) fn inherits(&self, setting: Setting) -> bool {
        self.broker_defaults.contains_key(&(setting as u32)) && !self.ignores_inherited(setting)
    }

    /// Returns the settings after these edits.
    #[must_use]
    pub fn with(mut self, edits: &[SettingEdit]) -> Self {
        for edit in edits {
            let known = Setting::ALL.iter().find(|setting| **setting as u32 == edit.setting);
            let kept = known.map_or(0, |setting| self.get(*setting)) & edit.kept;
            match known.map(|setting| setting.kind()) {
                Some(Kind::Topic) => self.delay_target.clone_from(&edit.text),
                Some(Kind::Replicas) => {
                    let old = self.lists.remove(&edit.setting).unwrap_or_default();
                    let list = edit.edited_list(&old);
                    if !list.is_empty() {
                        self.lists.insert(edit.setting, list);
                    }
                }
                _ => {}
            }
            match edit.value {
                Some(value) => self.overrides.insert(edit.setting, kept | value),
                None => self.overrides.remove(&edit.setting),
            };
        }
        self
    }

    /// Sets the defaults of the member that creates the topic.
    ///
    /// No default removes records from a delay topic or a topic for dead letters, because they still wait to be
    /// handled.
    #[must_use]
    pub(crate) fn with_defaults(self, defaults: TopicDefaults) -> Self {
        let TopicDefaults { retention_ms, timestamp_after_max_ms } = defaults;
        Self { retention_ms_default: retention_ms, timestamp_after_max_ms_default: timestamp_after_max_ms, ..self }
    }

    /// Checks the values against each other. The queue works with any, but such settings are a mistake.
    ///
    /// # Errors
    /// If the two bounds on the time of compaction contradict each other, or the disks are to keep more of a tiered
    /// topic than its total retention does.
    pub(crate) fn check(&self) -> Result<(), SettingError> {
        if self.get(Setting::MinCompactionLagMs) > self.get(Setting::MaxCompactionLagMs) {
            return Err(Setting::MinCompactionLagMs.expects("at most max.compaction.lag.ms"));
        }
        for (local, total) in
            [(Setting::LocalRetentionBytes, Setting::RetentionBytes), (Setting::LocalRetentionMs, Setting::RetentionMs)]
        {
            // A local limit of -1 is no limit, and -2 means the total one.
            let exceeds = |max| self.get(local) == -1 || self.get(local) > max;
            if self.is_tiered() && self.retention(total).is_some_and(exceeds) {
                return Err(local.expects(format!("a limit of at most {}", total.name())));
            }
        }
        Ok(())
    }

    /// Returns the topic to which a delay topic moves its records, or `None` for any other topic.
    pub(crate) fn delay_target(&self) -> Option<&str> {
        Some(self.delay_target.as_str()).filter(|target| !target.is_empty())
    }

    /// Returns why the topic rejects a record with this timestamp, if it does. `now_ms` is the wall-clock time.
    pub(crate) fn timestamp_fault(&self, timestamp_ms: i64, now_ms: u64) -> Option<QueueError> {
        let ahead_ms = timestamp_ms.saturating_sub_unsigned(now_ms);
        // -1 means that the record has no timestamp.
        let is_too_old = timestamp_ms != -1 && ahead_ms.saturating_neg() > self.get(Setting::TimestampBeforeMaxMs);
        let fault = if ahead_ms > self.get(Setting::TimestampAfterMaxMs) {
            QueueError::TimestampTooNew
        } else if is_too_old {
            QueueError::TimestampTooOld
        } else {
            return None;
        };
        // A topic that replaces the producer's timestamps accepts any.
        self.append_time(now_ms).is_none().then_some(fault)
    }

    /// Sets the target of a delay topic. The 0 only shows that the setting is overridden.
    pub(crate) fn delayed_to(mut self, target: &str) -> Self {
        self.overrides.insert(Setting::DelayTarget as u32, 0);
        Self { delay_target: target.into(), ..self }
    }

    /// Sets `triune.group`, the group that has all partitions.
    pub(crate) fn pinned(mut self, group: i64) -> Self {
        self.overrides.insert(Setting::Group as u32, group);
        self
    }

    /// Returns the value that applies, as the integer that [`Kind`] describes.
    pub(crate) fn get(&self, setting: Setting) -> i64 {
        let of_member = match setting {
            Setting::RetentionMs => self.retention_ms_default,
            Setting::TimestampAfterMaxMs => self.timestamp_after_max_ms_default,
            _ => None,
        };
        let number = setting as u32;
        let inherited =
            || self.broker_defaults.get(&number).copied().or(of_member).filter(|_| !self.ignores_inherited(setting));
        self.overrides.get(&number).copied().or_else(inherited).unwrap_or(setting.default_value())
    }

    /// Whether `setting` ignores the inherited defaults, because they could remove delayed records or dead letters.
    fn ignores_inherited(&self, setting: Setting) -> bool {
        matches!(setting, Setting::CleanupPolicy | Setting::RetentionBytes | Setting::RetentionMs)
            && (!self.delay_target.is_empty() || self.get(Setting::TakesDeadLetters) != 0)
    }

    /// The timestamp that replaces those of the producer, if any.
    pub(crate) fn append_time(&self, now_ms: u64) -> Option<i64> {
        (self.get(Setting::TimestampType) != 0).then_some(now_ms.cast_signed())
    }

    pub(crate) fn compacts(&self) -> bool {
        self.get(Setting::CleanupPolicy) & COMPACT != 0
    }

    /// Whether the topic accepts dead letters. Compaction would remove letters, and reject those without a key. So could
    /// the target of a delay topic.
    pub(crate) fn takes_dead_letters(&self) -> bool {
        self.get(Setting::TakesDeadLetters) != 0 && !self.compacts() && self.delay_target().is_none()
    }

    pub(crate) fn deletes(&self) -> bool {
        self.get(Setting::CleanupPolicy) & DELETE != 0
    }

    /// Returns the value of `retention.ms` or `retention.bytes`, whichever `limit` names, if it applies.
    pub(crate) fn retention(&self, limit: Setting) -> Option<i64> {
        Some(self.get(limit)).filter(|limit| *limit >= 0 && self.deletes())
    }

    pub(crate) fn is_tiered(&self) -> bool {
        self.get(Setting::RemoteStorageEnable) != 0
    }

    /// Returns the value of `local.retention.ms` or `local.retention.bytes`, whichever `limit` names, if it applies.
    pub(crate) fn local_retention(&self, limit: Setting) -> Option<i64> {
        Some(self.get(limit)).filter(|limit| *limit >= 0 && self.is_tiered())
    }

    /// Whether the new bytes of a partition have reached `min.cleanable.dirty.ratio`.
    pub(crate) fn is_dirty_enough(&self, dirty_bytes: u64, compacted_bytes: u64) -> bool {
        let dirty = i128::from(dirty_bytes);
        let ratio = i128::from(self.get(Setting::MinCleanableDirtyRatio));
        dirty > 0 && dirty * i128::from(RATIO_ONE) >= (dirty + i128::from(compacted_bytes)) * ratio
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tiered_topic_keeps_no_more_on_the_disks_than_in_total() {
        for (local, total) in
            [(Setting::LocalRetentionBytes, Setting::RetentionBytes), (Setting::LocalRetentionMs, Setting::RetentionMs)]
        {
            let is_valid = |[is_tiered, local_max, total_max]: [&str; 3]| {
                let edits = [Setting::RemoteStorageEnable.set(is_tiered), local.set(local_max), total.set(total_max)];
                Settings::default().with(&edits.map(Result::unwrap)).check().is_ok()
            };
            assert!(
                [["true", "9", "9"], ["true", "-2", "9"], ["true", "10", "-1"], ["false", "10", "9"]]
                    .into_iter()
                    .all(is_valid)
            );
            assert!(![["true", "10", "9"], ["true", "-1", "9"]].into_iter().any(is_valid));
        }
    }

    #[test]
    fn every_default_reads_back_and_nonsense_is_rejected() {
        assert!(Setting::ALL.is_sorted_by_key(|setting| setting.name()));
        for &setting in Setting::ALL {
            let settings = Settings::default().with(&[setting.set(&Settings::default().text(setting)).unwrap()]);
            assert!(settings.overrides(setting) && settings.get(setting) == setting.default_value());
            assert_eq!(settings.with(&[setting.reset()]), Settings::default());
            let mut numbers = ["NaN", "1.5", "9223372036854775808"].into_iter();
            assert!(setting.set("a/b").is_err());
            assert!(setting == Setting::DelayTarget || numbers.all(|text| setting.set(text).is_err()));
        }
    }

    #[test]
    fn the_default_retention_spares_compacted_delayed_and_dead_records() {
        let new = Settings::default().with_defaults(TopicDefaults { retention_ms: Some(7), ..Default::default() });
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
        assert_eq!(both.with(&[policy.subtract("delete, unknown").unwrap()]).text(policy), "compact");
        assert!(Setting::RetentionMs.append("1").is_err());

        let replicas = Setting::ThrottledLeaders;
        let edits = [replicas.set("0:1, 1:1"), replicas.append("1:1,2:3"), replicas.subtract("0:1")];
        assert_eq!(Settings::default().with(&edits.map(Result::unwrap)).text(replicas), "1:1,2:3");
    }
}
