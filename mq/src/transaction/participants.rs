//! Carries a decision to the partitions and consumer groups of its transaction.

use std::collections::BTreeSet;

use crate::branch::Participant;
use crate::queue::shard::message::Message;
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
                Participant::Shard(shard) => _ = self.queue.send(shard, &Message::End(transactional_id.into(), marker)),
            }
        }
    }
}
