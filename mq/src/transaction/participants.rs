//! Carries a decision to the partitions and consumer groups of its transaction.

use std::collections::BTreeSet;

use crate::wire::{DecodeError, Reader, Wire, Writer};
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
pub(super) enum Participant {
    Partition(String, i32),
    Group(String),
}

impl Participants<'_> {
    pub(super) fn write_markers(&mut self, marker: Marker, recipients: BTreeSet<Participant>) {
        for recipient in recipients {
            match recipient {
                Participant::Partition(topic, index) => self.queue.write_marker(&topic, index, marker, self.stamp_ms),
                Participant::Group(id) => self.groups.write_marker(&id, marker),
            }
        }
    }
}

/// A group is stored like a partition with the number -1.
impl Wire for Participant {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match (reader.read()?, reader.read()?) {
            (id, -1) => Self::Group(id),
            (topic, index) => Self::Partition(topic, index),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        let (name, index) = match self {
            Self::Partition(topic, index) => (topic, *index),
            Self::Group(id) => (id, -1),
        };
        name.encode(writer);
        index.encode(writer);
    }
}
