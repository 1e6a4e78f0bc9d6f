//! Several queues that act as one. Each *shard* has its own log, and holds some partitions and some coordinators.
//!
//! ```text
//! shard 0: the topic table ── one stream to all ──▶ every other shard: a copy of the table
//! shard 0: a transaction across stores ── one stream to each ─▶ the shards of its steps: a subtransaction
//! any shard: a coordinator ── one stream to each ─▶ the shards of its transaction: joins, then a marker
//! ```
//! 1. Only shard 0 changes topics. A partition and a name stay in their shard.
//! 2. The entry that causes a message also puts it into the outbox, so no crash separates the two.
//! 3. A shard applies each message of a stream once and in order, however often it is delivered.
//! 4. A shard gets a message only after all changes of topics that its sender knew.
//! 5. A *data shard* has no coordinators. Its first message is `Open`, although it may be added long after the others.
//!
//! The embedder moves the messages. It logs [`Queue::delivery_for`] in the receiver, and later [`Queue::receipts`] in
//! the sender. Both may be computed from replicas that lag, and may be lost or repeated.

pub(crate) mod message;
pub(crate) mod outbox;
pub(crate) mod subtransaction;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::message::Message;
use super::Queue;
use super::placement::Placement;
use super::topics::{NewTopic, Topic};
use crate::sizes::{DATA_SHARDS_MAX, FIRST_DATA_SHARD, SHARDS_MAX};
use crate::{Append, Batch, QueueError, Setting, partition_for_key};

/// One queue's place among all shards.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Shard {
    /// Counted from 0.
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The shards that have coordinators. From 1 to [`SHARDS_MAX`].
    #[prost(uint32, tag = "2", default = "1")]
    pub count: u32,
    /// Shard 0 keeps all names, because it had some before there were other shards.
    #[prost(bool, tag = "3")]
    pub keeps_names: bool,
    /// The data shards, which are numbered from [`FIRST_DATA_SHARD`] on. If there are any, they get the new topics.
    #[prost(uint32, tag = "4")]
    pub data_count: u32,
}

impl Shard {
    /// Lists the numbers of all shards.
    pub fn all(self) -> impl Iterator<Item = u32> {
        (0..self.count).chain(FIRST_DATA_SHARD..FIRST_DATA_SHARD + self.data_count)
    }

    pub(crate) fn others(self) -> impl Iterator<Item = u32> {
        self.all().filter(move |other| *other != self.index)
    }

    /// How many copies of the topic table there are.
    pub(crate) const fn total(self) -> usize {
        (self.count + self.data_count) as usize
    }

    /// Returns the shard that coordinates a consumer group or a transactional id.
    pub fn of_name(self, name: &str) -> u32 {
        if self.keeps_names || self.count <= 1 {
            return 0;
        }
        partition_for_key(name.as_bytes(), self.count.cast_signed()).cast_unsigned()
    }
}

impl Queue {
    /// A queue is the only shard until [`Queue::spread`], or until its first delivery.
    pub fn shard(&self) -> Shard {
        self.totals.shard.unwrap_or_default()
    }

    /// Makes this queue shard 0 of `count`, unless it is a shard already. Existing topics stay here.
    ///
    /// The random `seed` selects where producer ids continue. The shard that issues an id does not see the batches of
    /// the others, so it could not avoid an id that a producer has brought from another cluster.
    pub fn spread(&mut self, count: u32, keeps_names: bool, seed: u64) {
        if !self.is_spread() && (2..=SHARDS_MAX).contains(&count) {
            self.become_first(Shard { index: 0, count, keeps_names, data_count: 0 }, seed);
        }
    }

    /// Raises the number of data shards, if [`Queue::can_grow_to`] it. Call it in shard 0, after any [`Queue::spread`].
    pub fn grow_to(&mut self, data_count: u32, seed: u64) {
        if self.can_grow_to(data_count) {
            self.become_first(Shard { data_count, ..self.shard() }, seed);
        }
    }

    /// A new shard begins with the oldest change of topics that is kept, so the others must have applied them all.
    pub fn can_grow_to(&self, data_count: u32) -> bool {
        (self.shard().data_count + 1..=DATA_SHARDS_MAX).contains(&data_count) && !self.outbox.keeps(outbox::TOPICS)
    }

    /// Whether it knows of other shards.
    pub const fn is_spread(&self) -> bool {
        self.totals.shard.is_some()
    }

    fn become_first(&mut self, shard: Shard, seed: u64) {
        if self.totals.shard.replace(shard).is_none() {
            // Far above the ids of a queue that counts from 0, and exact in a client's floating-point numbers.
            let first_id = (1 << 40) + (seed >> 12).cast_signed();
            self.totals.next_producer_id = self.totals.next_producer_id.max(first_id);
        }
        self.announce_all();
    }

    /// Starts a hold of `span_ms`, or ends it if that is 0. Returns false if another holds, or this one has run out.
    ///
    /// While all shards are held, checkpoints from different moments fit together. See [`Queue::is_held`].
    pub fn hold(&mut self, id: u64, span_ms: u64, now_ms: u64) -> bool {
        let is_allowed = if self.is_held(now_ms) { self.totals.hold_id == id } else { span_ms > 0 };
        if is_allowed {
            (self.totals.hold_id, self.totals.held_until_ms) = (id, now_ms.saturating_add(span_ms));
            self.chain([id, span_ms]);
        }
        is_allowed
    }

    /// While this is true, the embedder must refuse all changes except appends.
    pub const fn is_held(&self, now_ms: u64) -> bool {
        now_ms < self.totals.held_until_ms
    }

    /// Appends a batch without a producer id to a partition of any shard. Another shard stores it once, and soon, unless
    /// the topic is deleted first. Do not call it while [`Queue::outbox_is_full`].
    ///
    /// # Errors
    /// If the partition does not exist, or the batch is against the topic's settings.
    pub fn forward(&mut self, topic: &str, partition: i32, batch: Batch) -> Result<(), QueueError> {
        let found = self.topics.get(topic).ok_or(QueueError::UnknownTopicOrPartition)?;
        found.check_content(batch.view())?;
        self.forward_unchecked(topic, partition, batch)
    }

    /// Like [`Queue::forward`], whatever the topic's settings are.
    pub(super) fn forward_unchecked(&mut self, topic: &str, partition: i32, batch: Batch) -> Result<(), QueueError> {
        let found = self.topics.get(topic).ok_or(QueueError::UnknownTopicOrPartition)?;
        match found.partition(partition) {
            Err(QueueError::OtherShard) => {
                let message = Message::Append(found.number, Append { topic: topic.into(), partition, batch });
                self.send(found.placement.shard_of(partition), &message);
            }
            id => _ = self.push(id?, batch.view()),
        }
        Ok(())
    }

    /// Returns `None` if the partition does not exist.
    pub(crate) fn shard_of(&self, topic: &str, partition: i32) -> Option<u32> {
        let topic = self.topics.get(topic).filter(|topic| (0..topic.partitions).contains(&partition))?;
        Some(topic.placement.shard_of(partition))
    }

    /// Each topic continues where the last one ended, so that small topics are spread too.
    pub(super) fn place(&self, topic: &NewTopic) -> Result<Placement, QueueError> {
        let shard = self.shard();
        let (base, cycle) = if shard.data_count > 0 { (FIRST_DATA_SHARD, shard.data_count) } else { (0, shard.count) };
        match u32::try_from(topic.settings.get(Setting::Group)) {
            Ok(first) if shard.all().any(|index| index == first) => Ok(Placement { first, ..Placement::default() }),
            Ok(_) => Err(QueueError::NoSuchShard),
            Err(_) if shard.total() == 1 => Ok(Placement::default()),
            Err(_) => Ok(Placement { first: self.topics.partitions() as u32 % cycle, cycle, base }),
        }
    }

    /// Checks that all shards have room for `new` more topics with such a name.
    pub(super) fn check_copies(&self, name: &str, new: usize) -> Result<(), QueueError> {
        let topics_max = self.topics.limits.topic_copies / self.shard().total();
        let fits = self.topics.limits.admit_topics(&self.topics.count, name, new, topics_max);
        if fits { Ok(()) } else { Err(QueueError::TooManyTopics) }
    }

    /// Sends a topic's row to the other shards.
    pub(super) fn announce(&mut self, name: &str) {
        let message =
            self.topics.get(name).cloned().map_or_else(|| Message::DeleteTopic(name.into()), Message::PutTopic);
        self.broadcast(&message);
    }

    fn announce_all(&mut self) {
        let topics: BTreeMap<_, _> = self.topics.iter().map(|topic| (topic.number, topic.clone())).collect();
        self.broadcast(&Message::Open { shard: self.shard(), next_producer_id: self.totals.next_producer_id });
        self.broadcast(&Message::KeepTopics(topics.keys().copied().collect()));
        topics.into_values().for_each(|topic| self.broadcast(&Message::PutTopic(topic)));
    }

    fn copy_topic(&mut self, mut copy: Topic) {
        let known = self.topics.get(&copy.name).map(|old| old.remembered_from);
        // Shard 0 has lost the topic's deletion in a forced recovery. The sweep relies on numbers never returning.
        if known.is_none() && copy.number < self.totals.next_topic {
            return;
        }
        self.totals.next_topic = self.totals.next_topic.max(copy.number.saturating_add(1));
        copy.remembered_from = known.unwrap_or(copy.remembered_from.max(self.totals.undeleted_from));
        copy.copy_in = self.shard().index;
        self.topics.put(copy);
    }
}

/// The counters of one queue's shards are closer than this.
pub(super) const PRODUCER_IDS_APART_MAX: i64 = 1 << 36;
