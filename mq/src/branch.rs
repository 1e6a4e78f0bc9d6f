//! The parts of a Kafka transaction that are sent between groups.
//!
//! One group coordinates a transactional id. Each other group with a partition or a consumer group in the transaction
//! has a branch of it. The coordinator (`crate::transaction`) and the queue's messages both need these types, so they
//! are in neither module.

use std::collections::BTreeSet;

use crate::wire::{DecodeError, Reader, TopicPartitions, Wire, Writer, messages};

messages! {
    /// The identity of the producer that has a transactional id. The default is a producer that has no id yet.
    #[derive(Copy)]
    pub struct Producer {
        id: i64 = -1,
        epoch: i16 = -1,
    }
}

impl Producer {
    /// Returns the producer of a batch, or `None` unless the batch is transactional.
    pub(crate) fn of(batch: &crate::Batch) -> Option<Self> {
        batch.transaction().map(|sequence| Self { id: sequence.producer_id, epoch: sequence.epoch })
    }
}

/// A resource that a transaction has written to, and that must learn its outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Participant {
    /// A topic's name and an index.
    Partition(String, i32),
    ConsumerGroup(String),
    /// Another group that has a branch of the transaction.
    Group(u32),
}

impl Participant {
    pub(crate) fn partitions(topics: &[TopicPartitions]) -> Vec<Self> {
        topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|index| Self::Partition(topic.name.clone(), *index)))
            .collect()
    }
}

/// A consumer group is stored like a partition with the index -1, and a group like a partition without a topic.
impl Wire for Participant {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match (reader.read::<String>()?, reader.read::<i32>()?) {
            (id, -1) => Self::ConsumerGroup(id),
            (topic, index) if topic.is_empty() => Self::Group(index.cast_unsigned()),
            (topic, index) => Self::Partition(topic, index),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        let (name, index) = match self {
            Self::Partition(topic, index) => (topic, *index),
            Self::ConsumerGroup(id) => (id, -1),
            Self::Group(group) => (&String::new(), group.cast_signed()),
        };
        name.encode(writer);
        index.encode(writer);
    }
}

messages! {
    /// The participants of one producer's transaction in one group.
    pub(crate) struct Branch {
        producer: Producer,
        participants: BTreeSet<Participant>,
    }
}
