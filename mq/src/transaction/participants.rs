//! Carries a decision to the partitions and consumer groups of its transaction.
//!
//! Those in this group get their marker immediately. Other groups get a message.

use std::collections::BTreeSet;

use crate::branch::Participant;
use crate::queue::groups::message::Message;
use crate::{Marker, Queue, consumer_group};

/// The state that transactions write to, while one log entry is applied.
#[derive(Debug)]
pub struct LocalState<'a> {
    /// Stores batches and markers, and issues producer ids.
    pub queue: &'a mut Queue,
    /// Stores offsets.
    pub consumer_groups: &'a mut consumer_group::Coordinator,
    /// The log time of the entry, in ms. It must be equal at all replicas.
    pub stamp_ms: u64,
}

impl LocalState<'_> {
    /// Whether this is group 0, which coordinates all transactional ids and consumer groups.
    pub(super) fn is_coordinator(&self) -> bool {
        self.queue.layout().index == 0
    }

    /// Returns the group that has the participant, unless that is this one.
    pub(super) fn other_group(&self, participant: &Participant) -> Option<u32> {
        let group = match participant {
            Participant::Partition(topic, index) => self.queue.group_of(topic, *index)?,
            Participant::ConsumerGroup(_) => 0,
            Participant::Group(group) => *group,
        };
        (group != self.queue.layout().index).then_some(group)
    }

    /// Writes the marker to each recipient. Partitions and consumer groups that are elsewhere are skipped, because
    /// their groups are recipients too.
    pub(super) fn write_markers(&mut self, transactional_id: &str, marker: Marker, recipients: BTreeSet<Participant>) {
        for recipient in recipients {
            match recipient {
                Participant::Partition(topic, index) => self.queue.write_marker(&topic, index, marker, self.stamp_ms),
                Participant::ConsumerGroup(id) => self.consumer_groups.write_marker(&id, marker),
                Participant::Group(group) => {
                    self.queue.send(group, &Message::End(transactional_id.into(), marker));
                }
            }
        }
    }
}
