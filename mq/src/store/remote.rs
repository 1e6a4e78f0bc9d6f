//! What a member asks the leader of a data group, because it has no replica to read. A question changes nothing.

use std::ops::Range;

use bytes::Bytes;

use super::{LAG_ROWS_MAX, MqStore, QueueReply};
use crate::TopicDescription;
use crate::share::{self, ShareReply};
use crate::wire::{ErrorCode, from_stored, to_stored};

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum Question {
    /// As [`Query::Arrival`](super::Query::Arrival). It is repeated until the steps have arrived.
    #[prost(uint64, tag = "5")]
    Arrival(u64),
    /// As [`share::Query::Offsets`].
    #[prost(string, tag = "6")]
    ShareOffsets(String),
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum Answer {
    #[prost(message, tag = "2")]
    Arrival(Offsets),
    /// The topics, in the encoding of stored values.
    #[prost(bytes = "bytes", tag = "3")]
    ShareOffsets(Bytes),
}

/// -1 stands for a record that has no offset.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Offsets(#[prost(sint64, repeated, tag = "1")] Vec<i64>);

/// The offsets that one group holds of a topic's partitions.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TopicRanges {
    /// The topic.
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    partitions: Vec<PartitionRange>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct PartitionRange {
    #[prost(int32, tag = "1")]
    index: i32,
    #[prost(int64, tag = "2")]
    start: i64,
    #[prost(int64, tag = "3")]
    end: i64,
}

impl TopicRanges {
    /// Replaces the group's partitions in a list of all partitions of the topic.
    pub fn copy_to(&self, all: &mut [Range<i64>]) {
        for PartitionRange { index, start, end } in &self.partitions {
            all.get_mut(*index as usize).into_iter().for_each(|offsets| *offsets = *start..*end);
        }
    }
}

impl MqStore {
    pub(super) fn ranges(&self, topic: Option<&str>) -> Vec<TopicRanges> {
        let own = self.queue.layout().index;
        let ranges_of = |TopicDescription { name, partitions, placement, .. }| {
            let range = |index| {
                self.queue.offsets(&name, index).map(|it| PartitionRange { index, start: it.start, end: it.end })
            };
            let partitions: Vec<_> =
                (0..partitions).filter(|it| placement.group_of(*it) == own).filter_map(range).collect();
            (!partitions.is_empty()).then_some(TopicRanges { name, partitions })
        };
        if let Some(name) = topic {
            return self.queue.topic(name).and_then(ranges_of).into_iter().collect();
        }
        // These are the topics that a report of the lag lists.
        let mut rows = 0;
        let listed = self.queue.topics().take_while(|topic| {
            rows += topic.partitions as usize;
            rows <= LAG_ROWS_MAX
        });
        listed.filter_map(ranges_of).collect()
    }

    /// Returns `None` if the question must be repeated.
    pub(super) fn answer(&self, question: Question) -> Option<Answer> {
        Some(match question {
            Question::Arrival(position) => {
                Answer::Arrival(Offsets(self.queue.arrival(position)?.iter().map(|it| it.unwrap_or(-1)).collect()))
            }
            Question::ShareOffsets(id) => match self.queue.read_share(&share::Query::Offsets(id)) {
                ShareReply::Offsets(topics) => Answer::ShareOffsets(to_stored(&topics)),
                other => unreachable!("a query of offsets was answered with {other:?}"),
            },
        })
    }
}

impl From<Answer> for QueueReply {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Arrival(Offsets(all)) => Self::Arrival(all.into_iter().map(|it| (it >= 0).then_some(it)).collect()),
            Answer::ShareOffsets(bytes) => {
                let malformed = ShareReply::Code(ErrorCode::UNKNOWN_SERVER_ERROR);
                Self::Share(from_stored(bytes).map_or(malformed, ShareReply::Offsets).into())
            }
        }
    }
}
