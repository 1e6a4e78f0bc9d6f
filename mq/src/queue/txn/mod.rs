//! The queue's part of a cross-store transaction: records and offsets that take effect atomically.
//!
//! The transaction's compares select one of two branches, each a list of steps. The steps for one group form a
//! subtransaction, which is sent through group 0's outbox.
//!
//! ```text
//! check_txn ─▶ execute_txn ─┬─ this group's subtransaction ──▶ applied immediately
//!   in group 0              └─ each other subtransaction ────▶ outbox ─▶ applied by its group ─▶ Decided::arrived
//! ```
//! Group 0 has the topic table, so it can check every step, and the other groups need no vote.
//!
//! 1. Each group applies its steps once, in the order of the transactions and of their steps.
//! 2. Groups do not wait for each other. A reader may see one group's records before another's, or the offsets first.
//! 3. If a topic is deleted while a subtransaction is in flight, its steps are dropped, as if they had come first.
//!
//! This is not a Kafka transaction. The records are in ordinary batches, and there are no markers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Queue;
use super::groups::message::Message;
use super::groups::subtransaction::{Commit, Packer};
use super::topics::Topic;
use crate::batch::HEADER_BYTES;
use crate::consumer_group::{self, Coordinator};
use crate::{NewTopic, QueueError, RawRecord, Replication, Setting, Settings, TopicDefaults, TxnError};

/// Two lists of steps, of which the transaction's compares select one. The member fills in its own settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions on committed offsets. Compares of other stores also decide the branch.
    pub compares: Vec<OffsetCompare>,
    /// The steps that run if the compares hold.
    pub success: Vec<Step>,
    /// The steps that run otherwise.
    pub failure: Vec<Step>,
    /// Whether a record for a missing topic is rejected. Otherwise it creates the topic.
    pub requires_topics: bool,
    /// The number of partitions for each topic that the transaction creates.
    pub partitions_default: i32,
    /// The settings of each topic that the transaction creates.
    pub topic_defaults: TopicDefaults,
    /// The replication factor of each topic that the transaction creates. The commit sets it. With 0, the number of
    /// listed replicas follows the size of the cluster.
    pub replication_factor: u32,
    /// The ids of topics that must still exist for the success branch. Without this, a late consumer of a deleted topic
    /// could commit its offset for a new topic of the same name.
    pub consumed_topics: Vec<u128>,
}

/// One change of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Appends a record. It needs permission to write the topic.
    Publish(Publish),
    /// Commits an offset. It needs permission to read the consumer group and the topic, like Kafka's OffsetCommit.
    Commit(CommitOffset),
    /// Reads a committed offset. It needs the same permissions as a commit.
    ReadOffset(GroupPartition),
}

/// Names one committed offset.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupPartition {
    /// The name of the consumer group.
    pub consumer_group: String,
    /// The name of the topic.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
}

/// Requires a committed offset to be the one that a consumer has last read or set.
///
/// It tests for equality. "At most" would let a consumer that has missed a reset undo it. Once such a compare has guarded
/// a commit, the offsets of its group no longer expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetCompare {
    /// The offset to test.
    pub of: GroupPartition,
    /// `None` requires that the group has no offset there.
    pub expected: Option<i64>,
}

/// Appends one record. Its key, value and headers must fit into one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publish {
    /// The name of the topic. A missing topic is created, unless [`Txn::requires_topics`] is set.
    pub topic: String,
    /// If `None`, the key's hash decides, and records without a key are distributed round-robin.
    pub partition: Option<i32>,
    /// `None` is Kafka's null key.
    pub key: Option<Bytes>,
    /// `None` is a tombstone.
    pub value: Option<Bytes>,
    /// The names and values of the record's headers, in order. A name may repeat.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
    /// The record's timestamp, as Unix time in ms. The commit's time replaces `None` and a later time.
    ///
    /// A topic with `LogAppendTime` replaces it. The topic's limits on timestamps do not apply: the time may come from
    /// a database's clock, and a wrong clock must not make a transaction fail.
    pub timestamp_ms: Option<u64>,
}

/// Sets a consumer group's offset, whether or not the group has members.
///
/// It names no generation, so it does not fence a consumer that has lost its partition. An [`OffsetCompare`] does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitOffset {
    /// The name of the consumer group. It is created if it does not exist.
    pub consumer_group: String,
    /// The name of an existing topic.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The next record to read. It must not be negative.
    pub offset: i64,
}

/// The result of a [`Txn`], whose steps for other groups may still be in flight. It is encoded to be kept for a repeat.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Decided {
    /// One for each [`Step::Publish`] of the branch that ran.
    #[prost(message, repeated, tag = "1")]
    pub records: Vec<Published>,
    /// One for each [`Step::ReadOffset`] of that branch. As in Kafka, -1 means that there is none.
    #[prost(sint64, repeated, tag = "2")]
    pub offsets: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    sent: Vec<Sent>,
}

/// Where a record of a [`Txn`] is stored.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Published {
    /// The index of the partition, as requested or as chosen.
    #[prost(int32, tag = "1")]
    pub partition: i32,
    /// `None` until the record has arrived, if its topic was deleted first, or if the replica no longer remembers it.
    #[prost(int64, optional, tag = "2")]
    pub offset: Option<i64>,
}

/// A subtransaction in the outbox.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Sent {
    #[prost(uint32, tag = "1")]
    group: u32,
    #[prost(uint64, tag = "2")]
    position: u64,
    /// Indexes into [`Decided::records`].
    #[prost(uint32, repeated, tag = "3")]
    records: Vec<u32>,
}

/// The steps of a transaction, divided among the groups.
struct StepsByGroup {
    own_group: u32,
    /// Most transactions have no steps for other groups, and so need no map.
    own: GroupSteps,
    others: BTreeMap<u32, GroupSteps>,
}

/// The steps for one group.
#[derive(Default)]
struct GroupSteps {
    packer: Packer,
    /// Indexes into [`Decided::records`].
    records: Vec<u32>,
}

impl StepsByGroup {
    fn new(own_group: u32) -> Self {
        Self { own_group, own: GroupSteps::default(), others: BTreeMap::new() }
    }

    fn of(&mut self, group: u32) -> &mut GroupSteps {
        if group == self.own_group { &mut self.own } else { self.others.entry(group).or_default() }
    }
}

impl Decided {
    /// Returns the group and the position of a subtransaction that is in flight, or `None` once everything has arrived.
    pub fn awaited(&self) -> Option<(u32, u64)> {
        self.sent.last().map(|sent| (sent.group, sent.position))
    }

    /// Records the response for [`Decided::awaited`].
    pub fn arrived(&mut self, offsets: &[Option<i64>]) {
        if let Some(sent) = self.sent.pop() {
            self.set_offsets(&sent.records, offsets);
        }
    }

    fn set_offsets(&mut self, indexes: &[u32], offsets: &[Option<i64>]) {
        for (index, offset) in indexes.iter().zip(offsets) {
            self.records.get_mut(*index as usize).expect("a subtransaction has records of its transaction").offset =
                *offset;
        }
    }
}

impl Queue {
    /// Checks that the branch selected by `is_success` can run. `consumer_groups` are those of this group.
    ///
    /// # Errors
    /// For the first step that cannot run.
    pub(crate) fn check_txn(
        &self,
        consumer_groups: &Coordinator,
        txn: &Txn,
        is_success: bool,
        now_ms: u64,
    ) -> Result<(), TxnError> {
        if is_success && txn.consumed_topics.iter().any(|id| self.topics.by_id(*id).is_none()) {
            return Err(TxnError::ConsumedTopicDeleted);
        }
        let steps = txn.branch(is_success);
        let mut created = BTreeSet::new();
        for step in steps {
            match step {
                Step::Publish(step) if txn.requires_topics && self.topics.get(&step.topic).is_none() => {
                    return Err(TxnError::NoTopic { topic: step.topic.clone() });
                }
                Step::Publish(step) => self
                    .check_publish(step, txn, &mut created)
                    .map_err(|error| TxnError::Publish { topic: step.topic.clone(), error })?,
                Step::Commit(step) => {
                    let new_partitions = created.contains(&*step.topic).then_some(txn.partitions_default);
                    self.check_commit(consumer_groups, step, new_partitions)?;
                }
                Step::ReadOffset(_) => {}
            }
        }

        let created: Vec<_> = created.into_iter().map(|name| NewTopic::new(name, txn.partitions_default)).collect();
        // A backup freezes the queue while it takes a view of each group. Commits of offsets wait meanwhile. The backup
        // could otherwise have an offset without the records before it, if those are in another group.
        let awaits_backup = self.is_frozen(now_ms) && steps.iter().any(|step| matches!(step, Step::Commit(_)));
        // Another group may still have a deleted topic of the same name, and would delete new records with it.
        let awaits_deletion = !created.is_empty() && self.is_deleting(&created);
        let sends_messages =
            || !created.is_empty() || steps.iter().filter_map(Step::as_publish).any(|step| !self.is_local(step));
        if awaits_backup || awaits_deletion {
            Err(TxnError::Paused)
        } else if self.outbox_is_full() && sends_messages() {
            Err(TxnError::OutboxFull)
        } else {
            Ok(())
        }
    }

    /// Runs the branch. The commit's time is the wall-clock time at `now_ms`. `seed` is for [`Queue::create_topic`].
    ///
    /// # Panics
    /// May panic if [`Queue::check_txn`] rejects the branch.
    pub(crate) fn execute_txn(
        &mut self,
        consumer_groups: &mut Coordinator,
        txn: &Txn,
        is_success: bool,
        now_ms: u64,
        seed: u64,
    ) -> Decided {
        let offsets = txn.read_offsets(consumer_groups, is_success);
        let mut decided = Decided { offsets, ..Decided::default() };
        for steps in txn.branch(is_success).chunks(SUBTRANSACTION_STEPS_MAX) {
            let mut shares = StepsByGroup::new(self.layout().index);
            for step in steps {
                match step {
                    Step::Publish(step) => {
                        let partition = self.choose_partition(step, txn, seed).expect("the branch was checked");
                        let topic = self.topics.get(&step.topic).expect("the topic exists by now");
                        let GroupSteps { packer, records } = shares.of(topic.placement.group_of(partition));
                        let record = step.record(self.wall_time_ms(now_ms));
                        packer.add_record(topic.number, partition, record, self.batch_bytes_max(topic));
                        records.push(decided.records.len() as u32);
                        decided.records.push(Published { partition, offset: None });
                    }
                    Step::Commit(CommitOffset { consumer_group, topic, partition, offset }) => {
                        let topic = self.topics.get(topic).expect("the branch was checked").number;
                        let commit = Commit {
                            consumer_group: consumer_group.clone(),
                            topic,
                            partition: *partition,
                            offset: *offset,
                        };
                        shares.own.packer.add_commit(commit);
                    }
                    Step::ReadOffset(_) => {}
                }
            }
            let offsets = shares.own.packer.finish().apply(self, consumer_groups, now_ms);
            decided.set_offsets(&shares.own.records, &offsets);
            for (group, GroupSteps { packer, records }) in shares.others {
                let position = self.send(group, &Message::Subtransaction(packer.finish()));
                decided.sent.push(Sent { group, position, records });
            }
        }
        // An expired offset would pass for a first commit, and all records would be processed again.
        for compare in txn.compares.iter().filter(|_| is_success) {
            consumer_groups.retain_offsets(now_ms, &compare.of.consumer_group);
        }
        decided
    }

    /// Returns the offsets of the records that group 0 has sent at this position, or `None` until they have arrived.
    ///
    /// Only memory holds them. The list is empty if they arrived before this replica was loaded, or long ago.
    pub(crate) fn arrival(&self, position: u64) -> Option<Vec<Option<i64>>> {
        let has_arrived = position < self.outbox.received(0);
        has_arrived.then(|| self.arrivals.get(position))
    }

    /// Checks one record. `created` collects the topics that the transaction must create.
    fn check_publish<'a>(
        &self,
        step: &'a Publish,
        txn: &Txn,
        created: &mut BTreeSet<&'a str>,
    ) -> Result<(), QueueError> {
        let topic = self.topics.get(&step.topic);
        let settings = match topic {
            Some(topic) => &topic.settings,
            None => &self.broker_settings.for_new_topic(Settings::default()),
        };
        // A record for a delay topic must also suit its target.
        let target = topic.and_then(|topic| self.topics.target_of(topic));
        let settings = [settings, target.map_or(settings, |target| &target.settings)];
        // The size of a batch with only this record, which does not depend on the timestamp.
        let bytes = (HEADER_BYTES + step.record(0).encoded_len() - step.identity_bytes()) as i64;
        let reserved = created.len() as i32 * txn.partitions_default;
        if topic.is_none() && created.insert(&step.topic) {
            self.topics.check_new_with_reserved(&step.topic, txn.partitions_default, reserved)?;
            self.check_copies(&step.topic, created.len())?;
        }
        let partitions = topic.map_or(txn.partitions_default, |topic| topic.partitions);
        if step.partition.is_some_and(|index| !(0..partitions).contains(&index)) {
            Err(QueueError::UnknownTopicOrPartition)
        } else if settings.iter().any(|settings| bytes > settings.get(Setting::MaxMessageBytes)) {
            Err(QueueError::RecordTooLarge)
        } else if step.key.is_none() && settings.iter().any(|settings| settings.compacts()) {
            Err(QueueError::KeyRequired)
        } else {
            Ok(())
        }
    }

    /// Checks one offset. `created` is the number of partitions, if an earlier step creates the topic.
    fn check_commit(
        &self,
        consumer_groups: &Coordinator,
        step: &CommitOffset,
        created: Option<i32>,
    ) -> Result<(), TxnError> {
        let CommitOffset { consumer_group, topic, partition, offset } = step;
        let failed = |error| TxnError::Commit { consumer_group: consumer_group.clone(), topic: topic.clone(), error };
        let partitions = self.topics.get(topic).map(|topic| topic.partitions).or(created);
        if consumer_group::check_id(consumer_group).is_err() {
            Err(TxnError::InvalidConsumerGroup)
        } else if !(0..partitions.unwrap_or(0)).contains(partition) {
            Err(failed(QueueError::UnknownTopicOrPartition))
        } else if *offset < 0 {
            Err(failed(QueueError::OffsetOutOfRange))
        } else if !consumer_groups.has_capacity(consumer_group, topic, *partition) {
            Err(TxnError::TooManyOffsets { consumer_group: consumer_group.clone() })
        } else {
            Ok(())
        }
    }

    /// Whether the record stays in this group. A step without a partition needs all partitions here, so that success
    /// does not depend on its key.
    fn is_local(&self, step: &Publish) -> bool {
        // If a topic has several groups, its first two partitions are in different ones. So these two represent all.
        let partitions = step.partition.map_or([0, 1], |index| [index; 2]);
        partitions.iter().all(|index| self.check_local(&step.topic, *index) != Err(QueueError::OtherGroup))
    }

    /// Returns the partition for a record, and creates the topic if it is missing.
    fn choose_partition(&mut self, step: &Publish, txn: &Txn, seed: u64) -> Result<i32, QueueError> {
        if self.topics.get(&step.topic).is_none() {
            let mut topic = NewTopic::new(&step.topic, txn.partitions_default);
            topic.settings = topic.settings.with_defaults(txn.topic_defaults);
            topic.replication = Replication::of_factor(txn.replication_factor);
            self.create_topic(&topic, seed)?;
        }
        match step.partition {
            Some(index) => Ok(index),
            None => self.topics.choose_partition(&step.topic, step.key.as_deref()),
        }
    }

    /// Returns the size limit of a batch. The batches of a delay topic must also fit its target.
    fn batch_bytes_max(&self, topic: &Topic) -> usize {
        let max = |topic: &Topic| topic.settings.get(Setting::MaxMessageBytes) as usize;
        max(topic).min(self.topics.target_of(topic).map_or(usize::MAX, max))
    }
}

impl Txn {
    /// Iterates over the steps of both branches.
    pub(crate) fn all_steps(&self) -> impl Iterator<Item = &Step> {
        self.success.iter().chain(&self.failure)
    }

    pub(crate) fn compares_hold(&self, consumer_groups: &Coordinator) -> bool {
        self.compares.iter().all(|compare| compare.of.offset_in(consumer_groups) == compare.expected)
    }

    /// Returns the results of the branch's reads, before it runs. Each sees the commits of the steps before it.
    fn read_offsets(&self, consumer_groups: &Coordinator, is_success: bool) -> Vec<i64> {
        let mut committed = BTreeMap::new();
        let mut offsets = Vec::new();
        for step in self.branch(is_success) {
            match step {
                Step::Commit(CommitOffset { consumer_group, topic, partition, offset }) => {
                    committed.insert((consumer_group, topic, partition), *offset);
                }
                Step::ReadOffset(of) => {
                    let earlier = committed.get(&(&of.consumer_group, &of.topic, &of.partition)).copied();
                    offsets.push(earlier.or_else(|| of.offset_in(consumer_groups)).unwrap_or(-1));
                }
                Step::Publish(_) => {}
            }
        }
        offsets
    }

    fn branch(&self, is_success: bool) -> &[Step] {
        if is_success { &self.success } else { &self.failure }
    }
}

impl Step {
    /// Returns the record that this step appends, if it appends one.
    pub const fn as_publish(&self) -> Option<&Publish> {
        if let Self::Publish(step) = self { Some(step) } else { None }
    }

    /// Returns the offset that this step commits, or `None` if it commits none.
    pub const fn as_commit(&self) -> Option<&CommitOffset> {
        if let Self::Commit(step) = self { Some(step) } else { None }
    }
}

impl CommitOffset {
    /// Names the offset that this step sets.
    pub fn target(&self) -> GroupPartition {
        GroupPartition {
            consumer_group: self.consumer_group.clone(),
            topic: self.topic.clone(),
            partition: self.partition,
        }
    }
}

impl GroupPartition {
    fn offset_in(&self, consumer_groups: &Coordinator) -> Option<i64> {
        consumer_groups.committed_offset(&self.consumer_group, &self.topic, self.partition)
    }

    /// Returns the step that sets this offset.
    pub fn commit(self, offset: i64) -> CommitOffset {
        let Self { consumer_group, topic, partition } = self;
        CommitOffset { consumer_group, topic, partition, offset }
    }
}

impl Publish {
    /// The name of the header whose UUID identifies a record and all its copies. It counts towards no size limit.
    pub const IDENTITY_HEADER: &str = "triune-id";

    /// Creates a record without a key or headers.
    pub fn new(topic: &str, value: impl Into<Bytes>) -> Self {
        Self { topic: topic.into(), value: Some(value.into()), ..Self::default() }
    }

    /// Returns how much an identity adds to the record or to its entry, at most.
    pub(crate) fn identity_bytes(&self) -> usize {
        let is_identity = |(name, value): &(Bytes, Option<Bytes>)| {
            name == Self::IDENTITY_HEADER && value.as_ref().is_some_and(|value| value.len() == UUID_BYTES)
        };
        if self.headers.iter().any(is_identity) { Self::IDENTITY_HEADER.len() + UUID_BYTES + FRAMING_BYTES } else { 0 }
    }

    fn record(&self, commit_ms: u64) -> RawRecord {
        RawRecord {
            offset: 0,
            timestamp_ms: self.timestamp_ms.unwrap_or(commit_ms).min(commit_ms).cast_signed(),
            key: self.key.clone(),
            value: self.value.clone(),
            headers: self.headers.clone(),
        }
    }
}

impl From<Publish> for Step {
    fn from(step: Publish) -> Self {
        Self::Publish(step)
    }
}

impl From<CommitOffset> for Step {
    fn from(step: CommitOffset) -> Self {
        Self::Commit(step)
    }
}

/// The maximum number of steps in one subtransaction. A tiny record can cost a whole batch header, and this keeps a
/// subtransaction within 320 KiB of the size of its transaction.
const SUBTRANSACTION_STEPS_MAX: usize = 4096;
/// The length of a UUID as text.
const UUID_BYTES: usize = 36;
/// The tags and lengths of a header, and one more byte for the length of its record.
const FRAMING_BYTES: usize = 7;

#[cfg(test)]
mod tests;
