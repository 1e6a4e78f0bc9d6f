//! Read-only queries about a data group of which this member has no replica.
//!
//! A [`RemoteQuery`] travels to the group's leader in a [`Request`](super::Request), and its [`RemoteReply`] comes back
//! in a [`Response`](super::Response). The protobuf tags continue those of these two messages. [`TopicRanges`] is what
//! monitoring gets from any voter of the group.

use std::ops::Range;

use bytes::Bytes;

use super::{MqStore, QueueReply};
use crate::TopicDescription;
use crate::consumer_group::{Paged, page};
use crate::gaps::Gaps;
use crate::share::{self, ShareReply};
use crate::wire::{ErrorCode, TopicPartitions, from_stored, to_stored};

/// A read that the leader of a data group does for another member.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum RemoteQuery {
    /// Like [`Query::Arrival`](super::Query::Arrival). It is retried until the steps have arrived.
    #[prost(uint64, tag = "5")]
    Arrival(u64),
    /// Like [`share::Query::Offsets`], for the share group with this id.
    #[prost(string, tag = "6")]
    ShareOffsets(String),
    /// Like [`Query::PartitionRanges`](super::Query::PartitionRanges), in the encoding of stored values.
    #[prost(bytes = "bytes", tag = "7")]
    PartitionRanges(Bytes),
}

/// The response to the [`RemoteQuery`] of the same name.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum RemoteReply {
    #[prost(message, tag = "2")]
    Arrival(Offsets),
    /// The topics, in the encoding of stored values.
    #[prost(bytes = "bytes", tag = "3")]
    ShareOffsets(Bytes),
    #[prost(message, tag = "4")]
    PartitionRanges(RangeList),
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct RangeList(#[prost(message, repeated, tag = "1")] Vec<TopicRanges>);

/// The offsets of a subtransaction's records. -1 represents a record that has none.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Offsets(#[prost(sint64, repeated, tag = "1")] Vec<i64>);

/// The offsets that one group holds of a topic's partitions.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TopicRanges {
    /// The name of the topic.
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) partitions: Vec<PartitionRange>,
}

/// The offsets that one partition holds.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct PartitionRange {
    #[prost(int32, tag = "1")]
    pub(crate) index: i32,
    /// The first offset that is not deleted and not in a gap.
    #[prost(int64, tag = "2")]
    pub(crate) start: i64,
    #[prost(int64, tag = "3")]
    end: i64,
    #[prost(message, required, tag = "4")]
    pub(crate) gaps: Gaps,
}

impl PartitionRange {
    /// Whether the partition has been through a rewind, and has no record from before the last one.
    pub(crate) fn starts_after_rewind(&self) -> bool {
        self.gaps.end().is_some_and(|end| end <= self.start)
    }
}

impl TopicRanges {
    /// Returns the offset of a partition's next record, if this group has the partition.
    #[cfg(feature = "testing")]
    pub(super) fn end_of(&self, index: i32) -> Option<i64> {
        self.partitions.iter().find(|range| range.index == index).map(|range| range.end)
    }

    /// Replaces the group's partitions in a list of all partitions of the topic.
    pub(crate) fn copy_to(&self, all: &mut [Range<i64>]) {
        for PartitionRange { index, start, end, .. } in &self.partitions {
            if let Some(offsets) = all.get_mut(*index as usize) {
                *offsets = *start..*end;
            }
        }
    }
}

impl Paged for TopicRanges {
    fn name(&self) -> &str {
        &self.name
    }

    fn rows(&self) -> usize {
        self.partitions.len()
    }
}

impl MqStore {
    /// Lists the offsets of this group's partitions of a topic.
    pub(super) fn ranges(&self, topic: &str) -> Vec<TopicRanges> {
        self.queue.topic(topic).and_then(|topic| self.ranges_of(topic)).into_iter().collect()
    }

    /// Lists the offsets of this group's partitions, for one page of topics.
    pub(super) fn ranges_from(&self, first_topic: &str) -> Vec<TopicRanges> {
        page(self.queue.topics_from(first_topic).filter_map(|topic| self.ranges_of(topic)))
    }

    /// Returns `None` if this group has no partition of the topic.
    fn ranges_of(&self, TopicDescription { name, partitions, placement, .. }: TopicDescription) -> Option<TopicRanges> {
        let own_group = self.queue.layout().index;
        let own_indexes = (0..partitions).filter(|index| placement.group_of(*index) == own_group);
        let partitions: Vec<_> = own_indexes.filter_map(|index| self.range_of(&name, index)).collect();
        (!partitions.is_empty()).then_some(TopicRanges { name, partitions })
    }

    /// Lists the offsets of those of the partitions that this group has.
    pub(super) fn partition_ranges(&self, topics: Vec<TopicPartitions>) -> Vec<TopicRanges> {
        let ranges = topics.into_iter().map(|TopicPartitions { name, partitions }| {
            let partitions = partitions.into_iter().filter_map(|index| self.range_of(&name, index)).collect();
            TopicRanges { name, partitions }
        });
        ranges.collect()
    }

    fn range_of(&self, topic: &str, index: i32) -> Option<PartitionRange> {
        let Range { start, end } = self.queue.offsets(topic, index)?;
        let gaps = self.queue.gaps(topic, index).clone();
        Some(PartitionRange { index, start: gaps.skip(start), end, gaps })
    }

    /// Serves another member's query. Returns `None` if the query must be retried.
    pub(super) fn answer(&self, query: RemoteQuery) -> Option<RemoteReply> {
        Some(match query {
            RemoteQuery::Arrival(position) => {
                RemoteReply::Arrival(Offsets(self.queue.arrival(position)?.iter().map(|it| it.unwrap_or(-1)).collect()))
            }
            RemoteQuery::PartitionRanges(topics) => {
                RemoteReply::PartitionRanges(RangeList(self.partition_ranges(from_stored(topics).unwrap_or_default())))
            }
            RemoteQuery::ShareOffsets(id) => match self.queue.read_share(&share::Query::Offsets(id)) {
                ShareReply::Offsets(topics) => RemoteReply::ShareOffsets(to_stored(&topics)),
                other => unreachable!("a query of offsets was answered with {other:?}"),
            },
        })
    }
}

impl From<RemoteReply> for QueueReply {
    fn from(reply: RemoteReply) -> Self {
        match reply {
            RemoteReply::Arrival(Offsets(all)) => {
                Self::Arrival(all.into_iter().map(|it| (it >= 0).then_some(it)).collect())
            }
            RemoteReply::PartitionRanges(RangeList(ranges)) => Self::Ranges(ranges),
            RemoteReply::ShareOffsets(bytes) => {
                let malformed = ShareReply::Code(ErrorCode::UNKNOWN_SERVER_ERROR);
                Self::Share(from_stored(bytes).map_or(malformed, ShareReply::Offsets).into())
            }
        }
    }
}
