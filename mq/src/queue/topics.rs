//! The topic table: names, ids, numbers of partitions and settings.
//!
//! Group 0 changes the table, and every other group has a copy. A topic's number is never reused, and is in the key of
//! every row of its partitions. So a deleted topic frees its name immediately, while its rows wait for incremental
//! garbage collection.
//!
//! `Queue` calls it for each change of a topic, and to look up partitions. The limits are counted by name family.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use prost::Message;
use triune_storage::{OrderedStore, StoreBatch, StoreError, StoreView};

use super::Totals;
use super::rows::{self, Malformed, PartitionId};
use crate::batch::BatchView;
use crate::names::{AUDIT_TOPIC, OFFSETS_TOPIC, check_topic_name, is_view};
use crate::sizes::TOPIC_PARTITIONS_MAX;
use crate::{
    Assignment, Placement, QueueError, Replication, Setting, SettingEdit, Settings, SharedLimits, UsageByFamily,
    family, tables,
};

/// A topic to create.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NewTopic {
    /// A name that [`check_topic_name`] accepts.
    #[prost(string, tag = "1")]
    pub name: String,
    /// From 1 to `TOPIC_PARTITIONS_MAX`.
    #[prost(int32, tag = "2")]
    pub partitions: i32,
    /// The topic's settings, which can be changed later.
    #[prost(message, required, tag = "3")]
    pub settings: Settings,
    /// The replicas that Kafka clients are shown. It does not change the number of copies.
    #[prost(message, required, tag = "4")]
    pub replication: Replication,
}

impl NewTopic {
    /// Uses the default settings.
    pub fn new(name: &str, partitions: i32) -> Self {
        Self { name: name.to_owned(), partitions, ..Self::default() }
    }
}

/// An atomic change to a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TopicChange {
    /// The name of an existing topic.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new number of partitions, which must be higher.
    #[prost(int32, optional, tag = "2")]
    pub partitions: Option<i32>,
    /// Changes of settings, which are made in this order.
    #[prost(message, repeated, tag = "3")]
    pub edits: Vec<SettingEdit>,
    /// The brokers to list for existing or added partitions.
    #[prost(message, repeated, tag = "4")]
    pub assignments: Vec<Assignment>,
}

/// A topic's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicDescription {
    /// The name, which is unique among the existing topics.
    pub name: String,
    /// A UUID that never changes. A later topic of the same name has another.
    pub id: [u8; 16],
    /// The number of partitions. Their indexes start at 0.
    pub partitions: i32,
    /// The settings, which apply to all partitions.
    pub settings: Settings,
    /// The replicas that Kafka clients are shown.
    pub replication: Replication,
    /// The groups of the partitions. They never change.
    pub placement: Placement,
}

impl TopicDescription {
    /// Describes [`OFFSETS_TOPIC`], which has one partition, in group 0.
    pub(crate) fn of_offsets() -> Self {
        let compact = Setting::CleanupPolicy.set("compact").expect("it is a valid policy");
        Self {
            name: OFFSETS_TOPIC.into(),
            id: OFFSETS_TOPIC_ID.to_be_bytes(),
            partitions: 1,
            settings: Settings::default().with(&[compact]),
            replication: Replication::default(),
            placement: Placement::default(),
        }
    }

    /// Describes [`AUDIT_TOPIC`], which has a partition for each kind of entry. All are in group 0.
    pub(crate) fn of_audit_log() -> Self {
        Self {
            name: AUDIT_TOPIC.into(),
            id: AUDIT_TOPIC_ID.to_be_bytes(),
            partitions: 3,
            settings: Settings::default(),
            replication: Replication::default(),
            placement: Placement { first: 0, cycle: 0 },
        }
    }

    /// Lists the groups that hold its partitions, each once.
    pub(crate) fn groups(&self) -> impl Iterator<Item = u32> + use<> {
        let placement = self.placement;
        (0..self.partitions).take(placement.cycle.max(1) as usize).map(move |index| placement.group_of(index))
    }
}

/// Returns the topic, the partition and the end offset that a key of [`tables::RECORDS`] names.
pub(crate) fn describe_chunk(store: &dyn OrderedStore, chunk_key: &[u8]) -> Option<(String, i32, i64)> {
    let (id, end_offset) = PartitionId::from_key_with(chunk_key)?;
    let topic = Topic::decode(store.get(tables::TOPICS, &key(id.topic)).ok()??).ok()?;
    // The sign marks the compacted series.
    Some((topic.name, id.index & i32::MAX, end_offset))
}

/// A row of [`tables::TOPICS`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Topic {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    /// The random half of the topic's id.
    #[prost(fixed64, tag = "3")]
    seed: u64,
    #[prost(int32, tag = "4")]
    pub(super) partitions: i32,
    /// The partition for the next record that has neither partition nor key.
    #[prost(int32, tag = "5")]
    round_robin: i32,
    /// A producer with a lower id may continue its sequence from a deleted topic of the same name. Its first batch here
    /// need not have sequence number 0.
    #[prost(int64, tag = "6")]
    pub(super) remembered_from: i64,
    #[prost(message, required, tag = "7")]
    pub(super) settings: Settings,
    /// Counts the topic's changes.
    #[prost(uint64, tag = "8")]
    pub(super) version: u64,
    #[prost(message, required, tag = "9")]
    pub(super) replication: Replication,
    /// A partition that appears after a rewind begins above this offset, because it may have had records before. It is 0
    /// in a topic that has not been through a rewind.
    #[prost(int64, tag = "10")]
    pub(super) offset_min: i64,
    #[prost(message, required, tag = "20")]
    pub(super) placement: Placement,
    /// The group that has this copy of the row.
    #[prost(uint32, tag = "21")]
    pub(super) copy_in: u32,
}

impl Topic {
    /// Checks a batch against the topic's settings. `now_ms` is the wall-clock time.
    pub(super) fn check_batch(&self, batch: BatchView<'_>, now_ms: u64) -> Result<(), QueueError> {
        if let Some(reason) = batch.rejection() {
            return Err(reason.error());
        }
        self.check_content(batch)?;
        self.settings.timestamp_fault(batch.max_timestamp_ms(), now_ms).map_or(Ok(()), Err)
    }

    /// Like `check_batch`, whatever the timestamps are.
    pub(super) fn check_content(&self, batch: BatchView<'_>) -> Result<(), QueueError> {
        if batch.len() as i64 > self.settings.get(Setting::MaxMessageBytes) {
            Err(QueueError::RecordTooLarge)
        } else if self.settings.compacts() && !batch.has_keys() {
            Err(QueueError::KeyRequired)
        } else {
            Ok(())
        }
    }

    /// Returns the id of a partition, if it exists and is in this group.
    pub(super) fn partition(&self, index: i32) -> Result<PartitionId, QueueError> {
        if !(0..self.partitions).contains(&index) {
            Err(QueueError::UnknownTopicOrPartition)
        } else if self.placement.group_of(index) != self.copy_in {
            Err(QueueError::OtherGroup)
        } else {
            Ok(PartitionId { topic: self.number, index })
        }
    }

    pub(super) fn describe(&self) -> TopicDescription {
        TopicDescription {
            name: self.name.clone(),
            id: self.uuid().to_be_bytes(),
            partitions: self.partitions,
            settings: self.settings.clone(),
            replication: self.replication.clone(),
            placement: self.placement,
        }
    }

    /// Returns the id that Kafka clients see.
    pub(super) fn uuid(&self) -> u128 {
        // Version 8 and the variant bits of RFC 9562. They also rule out 0 and 1, which Kafka reserves.
        let high = (self.seed & !0xf000) | 0x8000;
        let low = self.number | (1 << 63);
        (u128::from(high) << 64) | u128::from(low)
    }
}

/// The topic table of one group.
#[derive(Debug, Default)]
pub(super) struct Topics {
    by_name: BTreeMap<String, Topic>,
    names_by_number: BTreeMap<u64, String>,
    /// The names of the delay topics.
    delay_names: BTreeSet<String>,
    pub(super) limits: SharedLimits,
    /// The partitions of all topics, by the family of the topic's name.
    partitions: UsageByFamily,
    /// The partitions of the delay topics, by family.
    pub(super) delay_partitions: UsageByFamily,
    /// The topics, by family.
    pub(super) count: UsageByFamily,
    /// Deleted topics whose records may still be in the store.
    deleted: BTreeSet<u64>,
    changed_rows: BTreeMap<u64, Bytes>,
}

impl Topics {
    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut topics = Self::default();
        rows::load(view, tables::TOPICS, |key, topic: Topic| {
            // The row of a deleted topic is empty until its records are garbage-collected.
            if topic == Topic::default() {
                topics.deleted.insert(u64::from_be_bytes(key.try_into().or(Err(Malformed))?));
            } else {
                topics.check_name(&topic.name).and(check_count(topic.partitions)).or(Err(Malformed))?;
                topics.insert(topic);
            }
            Ok(())
        })?;
        Ok(topics)
    }

    pub(super) fn get(&self, name: &str) -> Option<&Topic> {
        self.by_name.get(name)
    }

    pub(super) fn by_number(&self, number: u64) -> Option<&Topic> {
        self.get(self.names_by_number.get(&number)?)
    }

    pub(super) fn by_id(&self, id: u128) -> Option<TopicDescription> {
        // The low half of an id is the number with its highest bit set (see `describe`).
        let topic = self.by_number(id as u64 & !(1 << 63))?.describe();
        (topic.id == id.to_be_bytes()).then_some(topic)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Topic> {
        self.by_name.values()
    }

    pub(super) fn iter_from(&self, name: &str) -> impl Iterator<Item = &Topic> {
        self.by_name.range::<str, _>((Bound::Included(name), Bound::Unbounded)).map(|(_, topic)| topic)
    }

    pub(super) fn delay_topics(&self) -> impl Iterator<Item = &Topic> {
        self.delay_names.iter().filter_map(|name| self.get(name))
    }

    pub(super) const fn partitions(&self) -> usize {
        self.partitions.total()
    }

    pub(super) fn partition(&self, name: &str, index: i32) -> Result<PartitionId, QueueError> {
        self.get(name).ok_or(QueueError::UnknownTopicOrPartition)?.partition(index)
    }

    /// Checks that a single topic could be created.
    pub(super) fn check_new(&self, name: &str, partitions: i32) -> Result<(), QueueError> {
        self.check_new_with_reserved(name, partitions, 0)
    }

    /// Checks that a topic can be created. `reserved` counts the partitions of other topics that will be created first.
    pub(super) fn check_new_with_reserved(&self, name: &str, partitions: i32, reserved: i32) -> Result<(), QueueError> {
        self.check_name(name)?;
        check_count(partitions)?;
        self.check_capacity(name, partitions.saturating_add(reserved))
    }

    fn check_name(&self, name: &str) -> Result<(), QueueError> {
        check_topic_name(name)?;
        if is_view(name) || self.by_name.contains_key(name) { Err(QueueError::TopicExists) } else { Ok(()) }
    }

    fn check_capacity(&self, name: &str, added: i32) -> Result<(), QueueError> {
        let fits = added == 0 || self.partitions.has_capacity(family(name), added as usize, self.limits.partitions);
        if fits { Ok(()) } else { Err(QueueError::TooManyPartitions) }
    }

    pub(super) fn create(&mut self, new: TopicDescription, totals: &Totals, seed: u64) -> TopicDescription {
        let number = totals.next_topic;
        let remembered_from = totals.undeleted_from;
        let TopicDescription { name, partitions, settings, replication, placement, .. } = new;
        let blank = Topic { offset_min: totals.offset_min, ..Topic::default() };
        self.put(Topic { number, name, seed, partitions, remembered_from, settings, replication, placement, ..blank })
    }

    /// Returns the topic as it would be after the change.
    pub(super) fn changed(&self, change: &TopicChange) -> Result<Topic, QueueError> {
        let old = self.get(&change.name).ok_or(QueueError::UnknownTopicOrPartition)?.clone();
        if change.partitions.is_some_and(|partitions| partitions <= old.partitions) {
            return Err(QueueError::PartitionsNotIncreased);
        }
        let partitions = change.partitions.unwrap_or(old.partitions);
        check_count(partitions)?;
        self.check_capacity(&old.name, partitions - old.partitions)?;
        // `triune.group` pins all partitions to one group, or is -1 if they are spread.
        let pin = old.settings.get(Setting::Group);
        let settings = match old.settings.clone().with(&change.edits) {
            new if new.get(Setting::Group) == pin => new,
            new if new.overrides(Setting::Group) => return Err(QueueError::PlacementFixed),
            // A topic that is pinned to a group stays there. AlterConfigs resets every setting that it does not name,
            // so a reset of this one is ignored instead of rejected.
            new => new.pinned(pin),
        };
        let settings = match (old.settings.delay_target(), settings.delay_target()) {
            (before, after) if before == after => settings,
            // The target of a delay topic is fixed too, and a reset of it is ignored.
            (Some(target), None) => settings.delayed_to(target),
            _ => return Err(QueueError::DelayTargetFixed),
        };
        self.check_delay_topic(&old.name, &settings, partitions - old.partitions)?;
        check_tiering(&settings)?;
        let stops_tiering = old.settings.is_tiered() && !settings.is_tiered();
        if stops_tiering && settings.get(Setting::RemoteDeleteOnDisable) == 0 {
            return Err(QueueError::StillTiered);
        }
        let replication = old.replication.clone().with(&change.assignments, partitions)?;
        Ok(Topic { partitions, settings, replication, version: old.version + 1, ..old })
    }

    pub(super) fn put(&mut self, topic: Topic) -> TopicDescription {
        let description = topic.describe();
        self.changed_rows.insert(topic.number, rows::encode(&topic));
        self.insert(topic);
        description
    }

    pub(super) fn delete(&mut self, name: &str) -> Result<Topic, QueueError> {
        let topic = self.by_name.remove(name).ok_or(QueueError::UnknownTopicOrPartition)?;
        self.account(&topic, 1, 0);
        self.names_by_number.remove(&topic.number);
        self.delay_names.remove(name);
        self.deleted.insert(topic.number);
        self.changed_rows.insert(topic.number, Bytes::new());
        Ok(topic)
    }

    /// Chooses a partition by the key's hash or, without a key, round-robin.
    pub(super) fn choose_partition(&mut self, name: &str, key: Option<&[u8]>) -> Result<i32, QueueError> {
        let topic = self.by_name.get_mut(name).ok_or(QueueError::UnknownTopicOrPartition)?;
        if let Some(key) = key {
            return Ok(crate::partition_for_key(key, topic.partitions));
        }
        let index = topic.round_robin;
        topic.round_robin = (index + 1) % topic.partitions;
        self.changed_rows.insert(topic.number, rows::encode(topic));
        Ok(index)
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        let changed = std::mem::take(&mut self.changed_rows).into_iter();
        batch.ops.extend(changed.map(|(number, row)| (tables::TOPICS, key(number), Some(row))));
    }

    pub(super) fn first_deleted(&self) -> Option<u64> {
        self.deleted.first().copied()
    }

    /// Forgets a deleted topic. `batch` must remove its last records.
    pub(super) fn finish_deletion(&mut self, number: u64, batch: &mut StoreBatch) {
        self.deleted.remove(&number);
        batch.ops.push((tables::TOPICS, key(number), None));
    }

    fn insert(&mut self, topic: Topic) {
        self.names_by_number.insert(topic.number, topic.name.clone());
        if topic.settings.delay_target().is_some() {
            self.delay_names.insert(topic.name.clone());
        }
        self.account(&topic, 0, 1);
        if let Some(old) = self.by_name.insert(topic.name.clone(), topic) {
            self.account(&old, 1, 0);
        }
    }

    /// Updates the use of the limits. The topic was counted `old` times, and is counted `new` times from now on.
    fn account(&mut self, topic: &Topic, old: usize, new: usize) {
        let tenant = family(&topic.name);
        let partitions = topic.partitions as usize;
        self.count.resize(tenant, old, new);
        self.partitions.resize(tenant, old * partitions, new * partitions);
        if topic.settings.delay_target().is_some() {
            self.delay_partitions.resize(tenant, old * partitions, new * partitions);
        }
    }
}

/// Checks the settings that a topic is to get. The rules are Kafka's, except that it has no delay topics.
pub(super) fn check_tiering(new: &Settings) -> Result<(), QueueError> {
    if new.is_tiered() && (new.compacts() || new.delay_target().is_some()) {
        Err(QueueError::CannotBeTiered)
    } else {
        Ok(())
    }
}

fn check_count(partitions: i32) -> Result<(), QueueError> {
    if (1..=TOPIC_PARTITIONS_MAX).contains(&partitions) { Ok(()) } else { Err(QueueError::InvalidPartitions) }
}

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// The id of [`OFFSETS_TOPIC`]. Its low half has a number that no other topic reaches (see `Topic::describe`).
pub(crate) const OFFSETS_TOPIC_ID: u128 = 0x0000_0000_0000_8000_bfff_ffff_ffff_ffff;
/// The id of [`AUDIT_TOPIC`].
pub(crate) const AUDIT_TOPIC_ID: u128 = OFFSETS_TOPIC_ID - 1;
