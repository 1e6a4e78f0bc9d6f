//! The settings of a share group or a consumer group, with Kafka's names, notation and defaults.
//!
//! Both kinds share one namespace and one list of settings, which the queue keeps with the share groups. Only overrides
//! are stored, as text. [`Rules`] are the parsed settings that an operation on records needs.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::names::dead_letter_topic;
use crate::wire::{DecodeError, Reader, Wire, Writer, messages};
use crate::{SettingError, check_topic_name};

/// A setting that a share group or a consumer group can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupSetting {
    /// Whether a dead letter has the record's key, value and headers.
    CopiesRecords,
    /// Where failed records go. If it is empty, they are discarded.
    DeadLetterTopic,
    /// Where the share group begins in a partition: `earliest`, `latest`, or `by_duration:` and an ISO 8601 duration.
    OffsetReset,
    /// A record fails after this many delivery attempts.
    DeliveriesMax,
    /// How often members send a heartbeat.
    HeartbeatMs,
    /// Whether aborted records are delivered: `read_uncommitted` or `read_committed`.
    Isolation,
    /// How far deliveries can be ahead of a partition's oldest unfinished record.
    WindowMax,
    /// The duration of an acquisition lock.
    LockMs,
    /// Whether consumers can renew a lock.
    Renews,
    /// The session timeout.
    SessionMs,
    /// Like `HeartbeatMs`, for a consumer group with `group.protocol=consumer`.
    ConsumerHeartbeatMs,
    /// Like `SessionMs`, for a consumer group with `group.protocol=consumer`.
    ConsumerSessionMs,
    /// A setting for a part of Kafka that the queue does not have. It is stored and has no effect.
    Stored {
        /// Kafka's name for the setting.
        name: &'static str,
        /// A setting whose default is a number accepts only numbers.
        default: &'static str,
    },
}

/// The settings that one share group or consumer group overrides, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupSettings(pub(super) BTreeMap<String, String>);

messages! {
    /// The settings that control record delivery. Each operation carries them, because the settings and the partition
    /// may be in different groups.
    pub struct Rules {
        lock_ms: i32,
        deliveries_max: i16,
        window_max: i32,
        read_committed: bool,
        renews: bool,
        dead_letter_topic: String,
        copies_records: bool,
    }
}

impl Rules {
    /// Whether failed records go to a dead-letter topic.
    pub(crate) const fn keeps_dead_letters(&self) -> bool {
        !self.dead_letter_topic.is_empty()
    }
}

impl GroupSetting {
    /// All settings, ordered by name.
    pub(crate) const ALL: [Self; 21] = [
        Self::Stored { name: "consumer.assignment.interval.ms", default: "1000" },
        Self::ConsumerHeartbeatMs,
        Self::ConsumerSessionMs,
        Self::CopiesRecords,
        Self::DeadLetterTopic,
        Self::Stored { name: "share.assignment.interval.ms", default: "1000" },
        Self::OffsetReset,
        Self::DeliveriesMax,
        Self::HeartbeatMs,
        Self::Isolation,
        Self::WindowMax,
        Self::LockMs,
        Self::Renews,
        Self::SessionMs,
        Self::Stored { name: "streams.assignment.interval.ms", default: "1000" },
        Self::Stored { name: "streams.assignor.name", default: "" },
        Self::Stored { name: "streams.heartbeat.interval.ms", default: "5000" },
        Self::Stored { name: "streams.initial.rebalance.delay.ms", default: "3000" },
        Self::Stored { name: "streams.num.standby.replicas", default: "0" },
        Self::Stored { name: "streams.rack.aware.assignment.tags", default: "" },
        Self::Stored { name: "streams.session.timeout.ms", default: "45000" },
    ];

    /// Looks up a setting by [`GroupSetting::name`].
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|setting| setting.name() == name)
    }

    /// Returns Kafka's name, such as `share.auto.offset.reset`.
    pub(crate) const fn name(self) -> &'static str {
        self.name_and_default().0
    }

    /// Returns the value in its stored form.
    ///
    /// # Errors
    /// If `text` is not a valid value.
    pub(crate) fn parse(self, text: &str) -> Result<String, SettingError> {
        let text = text.trim();
        let number = |range: RangeInclusive<i32>| Some(text.parse().ok().filter(|it| range.contains(it))?.to_string());
        let word = |words: [&str; 2]| Some(text.to_ascii_lowercase()).filter(|it| words.contains(&it.as_str()));
        let (value, expected) = match self {
            Self::CopiesRecords | Self::Renews => (word(["true", "false"]), "true or false"),
            Self::DeadLetterTopic => {
                let is_valid = text.is_empty() || (check_topic_name(text).is_ok() && !text.starts_with("__"));
                (is_valid.then(|| text.into()), "a topic name that does not start with two underscores")
            }
            Self::OffsetReset => (
                (matches!(text, "earliest" | "latest") || duration_ms(text).is_some()).then(|| text.into()),
                "earliest, latest, or by_duration: and a duration such as PT12H",
            ),
            Self::DeliveriesMax => (number(2..=25), "an integer from 2 to 25"),
            Self::HeartbeatMs => (number(500..=15_000), "an integer from 500 to 15000"),
            Self::Isolation => (word(["read_uncommitted", "read_committed"]), "read_uncommitted or read_committed"),
            Self::WindowMax => (number(100..=10_000), "an integer from 100 to 10000"),
            Self::LockMs => (number(1_000..=3_600_000), "an integer from 1000 to 3600000"),
            Self::SessionMs => (number(20_000..=3_600_000), "an integer from 20000 to 3600000"),
            Self::ConsumerHeartbeatMs => (number(5_000..=15_000), "an integer from 5000 to 15000"),
            Self::ConsumerSessionMs => (number(45_000..=60_000), "an integer from 45000 to 60000"),
            Self::Stored { default: "", .. } => ((text.len() <= 255).then(|| text.into()), "at most 255 bytes long"),
            Self::Stored { .. } => (number(0..=i32::MAX), "an integer from 0 to 2147483647"),
        };
        value.ok_or_else(|| SettingError { name: self.name(), expected: expected.into() })
    }

    /// Returns Kafka's name and default. Replicas must agree on the defaults, so they never change.
    const fn name_and_default(self) -> (&'static str, &'static str) {
        match self {
            Self::CopiesRecords => ("errors.deadletterqueue.copy.record.enable", "false"),
            Self::DeadLetterTopic => ("errors.deadletterqueue.topic.name", ""),
            Self::OffsetReset => ("share.auto.offset.reset", "latest"),
            Self::DeliveriesMax => ("share.delivery.count.limit", "5"),
            Self::HeartbeatMs => ("share.heartbeat.interval.ms", "5000"),
            Self::Isolation => ("share.isolation.level", "read_uncommitted"),
            Self::WindowMax => ("share.partition.max.record.locks", "2000"),
            Self::LockMs => ("share.record.lock.duration.ms", "30000"),
            Self::Renews => ("share.renew.acknowledge.enable", "true"),
            Self::SessionMs => ("share.session.timeout.ms", "45000"),
            Self::ConsumerHeartbeatMs => ("consumer.heartbeat.interval.ms", "5000"),
            Self::ConsumerSessionMs => ("consumer.session.timeout.ms", "45000"),
            Self::Stored { name, default } => (name, default),
        }
    }
}

impl GroupSettings {
    /// Returns the value in Kafka's notation.
    pub(crate) fn text(&self, setting: GroupSetting) -> &str {
        self.0.get(setting.name()).map_or(setting.name_and_default().1, String::as_str)
    }

    /// Returns false if the default applies.
    pub(crate) fn overrides(&self, setting: GroupSetting) -> bool {
        self.0.contains_key(setting.name())
    }

    /// Replaces the defaults of Kafka with which a work queue would skip early jobs, run aborted ones, give a job up
    /// during a short outage, and then discard it.
    pub(crate) fn use_worker_defaults(&mut self, group_id: &str) {
        let defaults = [
            (GroupSetting::OffsetReset, "earliest"),
            (GroupSetting::Isolation, "read_committed"),
            (GroupSetting::DeliveriesMax, "25"),
            (GroupSetting::DeadLetterTopic, &dead_letter_topic(group_id)),
            (GroupSetting::CopiesRecords, "true"),
        ];
        for (setting, text) in defaults {
            self.0.entry(setting.name().into()).or_insert_with(|| text.into());
        }
    }

    /// Returns what operations on records must carry.
    pub fn rules(&self) -> Rules {
        Rules {
            lock_ms: self.number(GroupSetting::LockMs),
            deliveries_max: self.number(GroupSetting::DeliveriesMax) as i16,
            window_max: self.number(GroupSetting::WindowMax),
            read_committed: self.text(GroupSetting::Isolation) == "read_committed",
            renews: self.text(GroupSetting::Renews) == "true",
            dead_letter_topic: self.text(GroupSetting::DeadLetterTopic).into(),
            copies_records: self.text(GroupSetting::CopiesRecords) == "true",
        }
    }

    /// Returns where the share group begins in a new partition.
    pub(crate) fn first_record(&self, now_ms: u64) -> crate::OffsetTarget {
        let text = self.text(GroupSetting::OffsetReset);
        match duration_ms(text) {
            Some(age_ms) => crate::OffsetTarget::Time(now_ms.saturating_sub(age_ms).cast_signed()),
            None if text == "earliest" => crate::OffsetTarget::Earliest,
            None => crate::OffsetTarget::Latest,
        }
    }

    pub(super) fn number(&self, setting: GroupSetting) -> i32 {
        self.text(setting).parse().unwrap_or_default()
    }
}

impl crate::Queue {
    /// Returns a numeric setting of a share group or consumer group. Only the group that coordinates it has its
    /// overrides.
    pub(crate) fn group_setting(&self, group_id: &str, setting: GroupSetting) -> i32 {
        self.shares.settings.get(group_id).unwrap_or(&GroupSettings::default()).number(setting)
    }
}

impl Wire for GroupSettings {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.read().map(Self)
    }

    fn encode(&self, writer: &mut Writer) {
        self.0.encode(writer);
    }
}

/// Parses `by_duration:PnDTnHnMn.nS`, in which each part is optional.
fn duration_ms(text: &str) -> Option<u64> {
    let text = text.strip_prefix("by_duration:").filter(|text| text.len() <= 64)?.to_ascii_uppercase();
    let text = text.strip_prefix('P').filter(|rest| rest.ends_with(['D', 'H', 'M', 'S']))?;
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let mut seconds = 0.0;
    for (mut rest, units) in [(days, &[('D', 86_400.0)][..]), (time, &[('H', 3_600.0), ('M', 60.0), ('S', 1.0)])] {
        for (letter, unit) in units {
            let Some((number, after)) = rest.split_once(*letter) else { continue };
            let is_decimal = number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
            seconds += unit * number.parse::<f64>().ok().filter(|_| is_decimal)?;
            rest = after;
        }
        if !rest.is_empty() {
            return None;
        }
    }
    Some((seconds * 1_000.0) as u64)
}
