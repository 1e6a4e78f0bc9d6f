//! Shards the queue across groups. Each group has its own [`Queue`], with some of the partitions. Groups exchange messages
//! in one ordered stream per receiver.
//!
//! Group 0 coordinates the consumer groups, the share groups and the Kafka transactions. Data groups can be added at any
//! time. A sender keeps its messages in its replicated outbox until receipts show that they have arrived.
//!
//! ```text
//! group 0: the topic table ── one stream to all ──▶ every data group: a copy of the table
//! group 0: a transaction across stores ── one stream to each ─▶ the groups of its records: a subtransaction
//! group 0: a Kafka transaction ── one stream to each ─▶ the groups of its partitions: joins, then a marker
//! any group: a dead letter or a due record ── one stream to each ─▶ the group of its partition
//! ```
//! 1. Only group 0 changes topics. A partition never changes its group.
//! 2. The entry that causes a message also puts it into the outbox, so no crash separates the two.
//! 3. A group applies each message of a stream once and in order, however often it is delivered.
//! 4. A group gets a message only after all topic changes that its sender knew.
//! 5. A data group has no coordinators. Its first message is `Open`, although it may be added long after the others.
//!
//! The caller transports the messages. It logs [`Queue::delivery_for`] in the receiver, and later [`Queue::receipts`]
//! in the sender. Both may be computed from replicas that lag, and may be lost or duplicated.

pub(crate) mod message;
pub(crate) mod outbox;
pub(crate) mod subtransaction;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use self::message::Message;
use super::Queue;
use super::placement::Placement;
use super::topics::{NewTopic, Topic};
use crate::sizes::{DATA_GROUPS_MAX, FIRST_DATA_GROUP};
use crate::{Append, Batch, QueueError, Setting, family};

/// Which groups the queue has, and which of them this one is.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GroupLayout {
    /// The number of this group.
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The number of data groups. They are numbered from `FIRST_DATA_GROUP` on. If there are any, they get the new topics.
    #[prost(uint32, tag = "2")]
    pub data_count: u32,
}

impl GroupLayout {
    /// Lists the numbers of all groups.
    pub(crate) fn all(self) -> impl Iterator<Item = u32> {
        std::iter::once(0).chain(FIRST_DATA_GROUP..FIRST_DATA_GROUP + self.data_count)
    }

    pub(crate) fn others(self) -> impl Iterator<Item = u32> {
        self.all().filter(move |other| *other != self.index)
    }

    /// How many copies of the topic table there are.
    pub(crate) const fn total(self) -> usize {
        1 + self.data_count as usize
    }
}

impl Queue {
    /// Returns this queue's position among the groups. It is the only group until it grows, or gets its first
    /// delivery.
    pub(crate) fn layout(&self) -> GroupLayout {
        self.totals.layout.unwrap_or_default()
    }

    /// Raises the number of data groups, if that is possible now. Call it in group 0.
    ///
    /// Existing topics stay where they are. The first time, the random `seed` selects where producer ids continue. Group 0
    /// does not see the batches of the others, so it could not avoid an id that a producer has brought from another cluster.
    pub fn grow_to(&mut self, data_count: u32, seed: u64) {
        if !self.can_grow_to(data_count) {
            return;
        }
        if !self.is_sharded() {
            // Far above the ids of a queue that counts from 0, and below those that follow a rewind.
            let first_id = (1 << 40) + (seed >> 17).cast_signed();
            self.totals.next_producer_id = self.totals.next_producer_id.max(first_id);
        }
        self.totals.layout = Some(GroupLayout { index: 0, data_count });
        self.announce_all();
    }

    /// Whether the number of data groups can rise to `data_count` now. A new group begins with the oldest topic change
    /// that is kept, so the others must have applied them all.
    pub(crate) fn can_grow_to(&self, data_count: u32) -> bool {
        (self.layout().data_count + 1..=DATA_GROUPS_MAX).contains(&data_count) && !self.outbox.keeps(outbox::TOPICS)
    }

    /// Whether the queue knows of other groups.
    pub(crate) const fn is_sharded(&self) -> bool {
        self.totals.layout.is_some()
    }

    /// Freezes the queue for `span_ms` on behalf of the backup `id`, or ends its freeze if that is 0. Returns false if
    /// another backup has frozen it, or if the freeze to end has expired.
    ///
    /// While all groups are frozen, checkpoints from different moments are consistent.
    pub(crate) fn freeze(&mut self, id: u64, span_ms: u64, now_ms: u64) -> bool {
        // Only its own backup may extend or end a freeze. Without one, there is nothing to end.
        let is_allowed = if self.is_frozen(now_ms) { self.totals.freeze_id == id } else { span_ms > 0 };
        if is_allowed {
            self.totals.freeze_id = id;
            self.totals.frozen_until_ms = now_ms.saturating_add(span_ms);
            self.add_to_digest([id, span_ms]);
        }
        is_allowed
    }

    /// Whether a backup has frozen the queue. The caller must then reject all changes except appends.
    pub(crate) const fn is_frozen(&self, now_ms: u64) -> bool {
        now_ms < self.totals.frozen_until_ms
    }

    /// Appends a batch without a producer id to a partition of any group. Another group stores it once, and soon,
    /// unless the topic is deleted first. Do not call it while the outbox is full.
    ///
    /// # Errors
    /// If the partition does not exist, or the batch violates the topic's settings.
    pub fn forward(&mut self, topic: &str, partition: i32, batch: Batch) -> Result<(), QueueError> {
        let found = self.topics.get(topic).ok_or(QueueError::UnknownTopicOrPartition)?;
        found.check_content(batch.view())?;
        self.forward_unchecked(topic, partition, batch)
    }

    /// Like [`Queue::forward`], whatever the topic's settings are.
    pub(super) fn forward_unchecked(&mut self, topic: &str, partition: i32, batch: Batch) -> Result<(), QueueError> {
        let found = self.topics.get(topic).ok_or(QueueError::UnknownTopicOrPartition)?;
        match found.partition(partition) {
            Err(QueueError::OtherGroup) => {
                let message = Message::Append(found.number, Append { topic: topic.into(), partition, batch });
                self.send(found.placement.group_of(partition), &message);
            }
            Err(error) => return Err(error),
            Ok(id) => {
                self.push(id, batch.view());
            }
        }
        Ok(())
    }

    /// Returns the group that has a partition, or `None` if the partition does not exist.
    pub(crate) fn group_of(&self, topic: &str, partition: i32) -> Option<u32> {
        let topic = self.topics.get(topic).filter(|topic| (0..topic.partitions).contains(&partition))?;
        Some(topic.placement.group_of(partition))
    }

    /// Chooses the groups of a new topic. Each topic continues where the last one ended, so that small topics are
    /// spread too.
    pub(super) fn place(&self, topic: &NewTopic) -> Result<Placement, QueueError> {
        let layout = self.layout();
        let cycle = layout.data_count;
        // The setting is -1 unless the topic is pinned to one group.
        match u32::try_from(topic.settings.get(Setting::Group)) {
            Ok(first) if layout.all().any(|index| index == first) => Ok(Placement { first, cycle: 0 }),
            Ok(_) => Err(QueueError::NoSuchGroup),
            // The queue has only group 0.
            Err(_) if cycle == 0 => Ok(Placement::default()),
            Err(_) => Ok(Placement { first: self.topics.partitions() as u32 % cycle, cycle }),
        }
    }

    /// Checks that all groups have capacity for `new` more topics with such a name.
    pub(super) fn check_copies(&self, name: &str, new: usize) -> Result<(), QueueError> {
        let topics_max = self.topics.limits.topic_copies / self.layout().total();
        let fits = self.topics.count.has_capacity(family(name), new, topics_max);
        if fits { Ok(()) } else { Err(QueueError::TooManyTopics) }
    }

    /// Sends a topic's row to the other groups, or its deletion if it does not exist.
    pub(super) fn announce(&mut self, name: &str) {
        let message =
            self.topics.get(name).cloned().map_or_else(|| Message::DeleteTopic(name.into()), Message::PutTopic);
        self.broadcast(&message);
    }

    /// Sends the layout and the whole topic table to the other groups.
    pub(crate) fn announce_all(&mut self) {
        let topics: BTreeMap<_, _> = self.topics.iter().map(|topic| (topic.number, topic.clone())).collect();
        self.broadcast(&Message::Open { layout: self.layout(), next_producer_id: self.totals.next_producer_id });
        // A receiver may have topics that group 0 has lost in a forced recovery, or whose deletion it has missed.
        self.broadcast(&Message::KeepTopics(topics.keys().copied().collect()));
        for topic in topics.into_values() {
            self.broadcast(&Message::PutTopic(topic));
        }
    }

    /// Stores a topic's row that group 0 has sent.
    fn copy_topic(&mut self, mut copy: Topic) {
        let known = self.topics.get(&copy.name).map(|old| old.remembered_from);
        // This group has deleted the topic, but group 0 has lost that deletion in a forced recovery and sends the topic
        // again. It is ignored: garbage collection removes a deleted topic's rows by its number, so a number must never
        // be reused.
        if known.is_none() && copy.number < self.totals.next_topic {
            return;
        }
        self.totals.next_topic = self.totals.next_topic.max(copy.number.saturating_add(1));
        // A producer with an id below `remembered_from` may continue its sequence numbers from a deleted topic of this
        // name. Each group has its own bound, so a known topic keeps it, and a new one also covers this group's
        // deletions.
        copy.remembered_from = known.unwrap_or(copy.remembered_from.max(self.totals.undeleted_from));
        copy.copy_in = self.layout().index;
        let name = self.topics.put(copy).name;
        self.skip_to_offset_min(&name);
    }
}

/// The next producer ids of one queue's groups are closer to each other than this.
pub(super) const PRODUCER_IDS_APART_MAX: i64 = 1 << 36;
