//! How one group's partitions continue after a rewind has lost entries.
//!
//! Consumers have offsets beyond the end of a partition, and producers have ids and sequence numbers that the group has
//! lost. If these were issued again, consumers would skip new records, and new batches would be mistaken for
//! duplicates.
//!
//! ```text
//! 0 ── kept records ──┬── lost records ── never issued ──┬─ marker ─┬── new records ──▶
//!                     └────────────── the gap ───────────┘
//! ```
//! 1. Each partition ends its gap with a marker, so a consumer at any lost offset gets the marker and all that follows.
//! 2. A gap costs one batch, however long it is.
//! 3. A partition that the group does not know yet gets its gap when it appears: see `skip_to_offset_min`.
//! 4. A producer from before the rewind may skip sequence numbers once in each partition.
//! 5. A partition's row lists its [`Gaps`], so that first offsets, committed offsets and lag can leave them out.
//!
//! `ahead_of` returns where a number continues, past all that clients can have seen. Only group 0 issues producer ids.

use super::Queue;
use super::groups::message::Message;
use super::rows::PartitionId;
use super::topics::Topic;
use crate::gaps::Gaps;
use crate::{Batch, TopicDescription};

impl Queue {
    /// Does what every rewind needs, even one without a jump.
    pub(crate) fn on_rewound(&mut self, is_promotion: bool) {
        // A backup of several groups is taken while the queue is frozen.
        self.totals.frozen_until_ms = 0;
        self.change_owner(is_promotion);
    }

    /// Gives each partition of this group a gap, also future ones, and lets its producers continue after their lost batches.
    pub(crate) fn skip_offsets(&mut self, ahead_of: &dyn Fn(i64) -> i64, now_ms: u64) {
        let ids: Vec<_> = self.topics.iter().flat_map(local_partitions).collect();
        let timestamp_ms = self.wall_time_ms(now_ms).cast_signed();
        for id in ids {
            self.skip_to(id, ahead_of(self.partitions.get(id).end_offset()), timestamp_ms);
        }
        self.totals.offset_min = ahead_of(self.totals.offset_min);
        self.producers.allow_skips();
    }

    /// Returns the gaps of a partition. One that is not in this group has none.
    pub(crate) fn gaps(&self, topic: &str, index: i32) -> &Gaps {
        match self.topics.partition(topic, index) {
            Ok(id) => &self.partitions.get(id).gaps,
            Err(_) => const { &Gaps::NONE },
        }
    }

    /// Describes a topic if its partitions can have gaps. Call it in group 0.
    pub(crate) fn rewound_topic(&self, name: &str) -> Option<TopicDescription> {
        self.topics.get(name).filter(|topic| topic.offset_min > 0).map(Topic::describe)
    }

    /// Continues with producer ids that were never issued. Call it in group 0.
    pub(crate) fn skip_producer_ids(&mut self, ahead_of: &dyn Fn(i64) -> i64) {
        let next = ahead_of(self.totals.next_producer_id);
        self.totals.next_producer_id = next;
        // The state of any earlier producer may be lost.
        self.totals.remembered_from = next;
        self.totals.fenced_below = next;
        self.add_to_digest([next.cast_unsigned()]);
    }

    /// Tells the data groups where the producer ids continue. Call it in group 0.
    pub(crate) fn announce_producer_ids(&mut self) {
        for other in self.layout().others() {
            self.send(other, &Message::Rewound(self.totals.next_producer_id));
        }
    }

    /// Accepts any first sequence number, until group 0 says which ids are new. Call it in a data group.
    pub(crate) const fn forget_all_producers(&mut self) {
        self.totals.remembered_from = i64::MAX;
    }

    /// Accepts any first sequence number from the producers that exist now, and only from them. Call it in a data group.
    pub(super) const fn bound_forgotten_producers(&mut self) {
        self.totals.remembered_from = self.totals.next_producer_id;
    }

    /// Applies [`Message::Rewound`].
    pub(super) fn on_other_rewound(&mut self, next_producer_id: i64) {
        self.totals.next_producer_id = self.totals.next_producer_id.max(next_producer_id);
        self.bound_forgotten_producers();
    }

    /// Whether this group has issued the producer id before its last rewind.
    pub(crate) fn is_fenced(&self, producer_id: i64) -> bool {
        (0..self.totals.fenced_below).contains(&producer_id)
    }

    /// Raises `Topic::offset_min` in all topics. Call it in group 0, and then send the topics to the other groups.
    pub(crate) fn raise_offsets_min(&mut self, ahead_of: &dyn Fn(i64) -> i64) {
        let topics = self.topics.iter().cloned().collect();
        self.raise_offsets_min_of(topics, ahead_of);
    }

    /// Like [`Self::raise_offsets_min`], for the topics with a partition in `group`.
    pub(crate) fn raise_offsets_min_in(&mut self, group: u32, ahead_of: &dyn Fn(i64) -> i64) {
        let is_in_group = |topic: &&Topic| topic.describe().groups().any(|it| it == group);
        let topics = self.topics.iter().filter(is_in_group).cloned().collect();
        self.raise_offsets_min_of(topics, ahead_of);
    }

    fn raise_offsets_min_of(&mut self, topics: Vec<Topic>, ahead_of: &dyn Fn(i64) -> i64) {
        for mut topic in topics {
            topic.offset_min = ahead_of(topic.offset_min);
            self.topics.put(topic);
        }
    }

    /// Gives a gap to those of the topic's partitions in this group that have never had a record, if it needs one.
    pub(super) fn skip_to_offset_min(&mut self, name: &str) {
        let Some(topic) = self.topics.get(name) else { return };
        // A topic that was on its way to this group at the time of the backup still has its old minimum.
        let offset_min = topic.offset_min.max(self.totals.offset_min);
        if offset_min == 0 {
            return;
        }
        let blank: Vec<_> = local_partitions(topic).filter(|id| self.partitions.get(*id).end_offset() == 0).collect();
        // A marker without a timestamp expires with the first record after it.
        let no_timestamp = -1;
        for id in blank {
            self.skip_to(id, offset_min, no_timestamp);
        }
    }

    /// Appends a gap marker at `offset`, if that is beyond the partition's end.
    fn skip_to(&mut self, id: PartitionId, offset: i64, timestamp_ms: i64) {
        let gap_start = self.partitions.get(id).end_offset();
        if gap_start < offset {
            let marker = Batch::of_gap(gap_start, timestamp_ms);
            let gap = self.partitions.append_from(id, marker.view(), offset);
            self.partitions.record_gap(id, gap);
            self.add_to_digest([id.topic, id.index as u64, offset.cast_unsigned()]);
        }
    }
}

fn local_partitions(topic: &Topic) -> impl Iterator<Item = PartitionId> {
    (0..topic.partitions).filter_map(|index| topic.partition(index).ok())
}

#[cfg(test)]
mod tests;
