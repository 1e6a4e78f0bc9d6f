//! Carries a decision to the partitions and consumer groups of its transaction.

use std::collections::BTreeSet;

use crate::queue::shard::message::Message;
use crate::wire::{DecodeError, Reader, TopicPartitions, Wire, Writer};
use crate::{Marker, Queue, group};

/// The state that transactions write to, while one log entry is applied.
#[derive(Debug)]
pub struct Participants<'a> {
    /// Stores batches and markers, and issues producer ids.
    pub queue: &'a mut Queue,
    /// Stores offsets.
    pub groups: &'a mut group::Coordinator,
    /// The entry's time in ms since 1970. It must be equal at all replicas.
    pub stamp_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Participant {
    Partition(String, i32),
    Group(String),
    /// Another shard that has a branch of the transaction.
    Shard(u32),
}

impl Participant {
    pub(super) fn partitions(topics: &[TopicPartitions]) -> Vec<Self> {
        topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|index| Self::Partition(topic.name.clone(), *index)))
            .collect()
    }
}

impl Participants<'_> {
    pub(super) fn coordinates(&self, id: &str) -> bool {
        self.queue.shard().of_name(id) == self.queue.shard().index
    }

    /// Returns the shard that holds the participant, unless that is this one.
    pub(super) fn other_shard(&self, participant: &Participant) -> Option<u32> {
        let shard = match participant {
            Participant::Partition(topic, index) => self.queue.shard_of(topic, *index)?,
            Participant::Group(id) => self.queue.shard().of_name(id),
            Participant::Shard(shard) => *shard,
        };
        (shard != self.queue.shard().index).then_some(shard)
    }

    /// Partitions and groups that are not held here are skipped. Their shards are recipients too.
    pub(super) fn write_markers(&mut self, transactional_id: &str, marker: Marker, recipients: BTreeSet<Participant>) {
        for recipient in recipients {
            match recipient {
                Participant::Partition(topic, index) => self.queue.write_marker(&topic, index, marker, self.stamp_ms),
                Participant::Group(id) => self.groups.write_marker(&id, marker),
                Participant::Shard(shard) => self.queue.send(shard, &Message::End(transactional_id.into(), marker)),
            }
        }
    }
}

/// A group is stored like a partition with the number -1, and a shard like one without a topic.
impl Wire for Participant {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match (reader.read::<String>()?, reader.read::<i32>()?) {
            (id, -1) => Self::Group(id),
            (topic, index) if topic.is_empty() => Self::Shard(index.cast_unsigned()),
            (topic, index) => Self::Partition(topic, index),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        let (name, index) = match self {
            Self::Partition(topic, index) => (topic, *index),
            Self::Group(id) => (id, -1),
            Self::Shard(shard) => (&String::new(), shard.cast_signed()),
        };
        name.encode(writer);
        index.encode(writer);
    }
}
