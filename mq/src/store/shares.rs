//! Connects share groups (`crate::share`) to `MqStore`, which calls this file for each of their operations and reads.
//!
//! Share groups and consumer groups have one namespace, but separate state. So this file rejects an operation of one
//! kind on an id that the other kind uses, with Kafka's error codes. The exception is DeleteGroups, with which clients
//! delete both kinds.
//!
//! An id can still belong to both, because a transaction commits offsets without this check, and so creates a consumer
//! group. Each kind then keeps serving its own operations.
//!
//! A share group's progress in a partition is stored in the group that has the partition. A reset or a deletion
//! therefore sends messages to the other groups.

use std::ops::Range;

use triune_member::store::{Context, Origin, Step};

use super::{MqStore, Op, QueueReply};
use crate::share::{self, Partition, Poll};
use crate::wire::ErrorCode;
use crate::{Queue, consumer_group};

/// A read about share groups.
#[derive(Clone, Debug, PartialEq)]
pub enum ShareQuery {
    /// Reads a share group's consumers, settings or offsets.
    State(share::Query),
    /// Plans a share fetch without acquiring anything. The result says which records are available, which partitions
    /// need a logged operation first, and when the next lock expires.
    Availability(Poll),
    /// Plans a read of the records at these offsets, so that their dead letters can contain them.
    Copies(Partition, Vec<Range<i64>>),
}

impl ShareQuery {
    pub(super) fn read(&self, queue: &Queue) -> QueueReply {
        match self {
            Self::State(query) => QueueReply::Share(queue.read_share(query).into()),
            Self::Availability(poll) => QueueReply::Availability(queue.share_availability(poll).into()),
            Self::Copies(partition, offsets) => QueueReply::Copies(queue.share_copies(*partition, offsets)),
        }
    }
}

impl MqStore {
    /// Applies a logged operation on a share group.
    pub(super) fn apply_share(&mut self, cx: &mut Context<Self>, origin: &Origin, op: &share::Op) -> Step<QueueReply> {
        let may_create = matches!(op, share::Op::Heartbeat(_) | share::Op::Reset(_));
        // A share group that exists already continues, even if a transaction has created a consumer group with its id.
        let is_taken = self.consumer_groups.coordinator.has_consumer_group(op.group_id())
            && !self.queue.has_share_group(op.group_id());
        let reply = if may_create && is_taken {
            share::ShareReply::Code(ErrorCode::GROUP_ID_NOT_FOUND)
        } else {
            self.queue.apply_share(op, origin.stamp_ms)
        };
        let reply = QueueReply::Share(reply.into());
        match op {
            // The new start offsets travel as messages to the groups that have their partitions. The response waits
            // until they have arrived, because the client expects to find them there.
            share::Op::Reset(_) => self.after_delivery(origin, reply),
            // Dead letters are appended like a producer's records. So the response waits, like a producer's, while too
            // many records are not written to disk yet.
            _ if op.may_append() => self.throttle(cx, origin, reply),
            _ => Step::Done(reply),
        }
    }

    /// Handles an operation on a consumer group whose id belongs to a share group. A deletion deletes the share group,
    /// and all others are rejected with Kafka's codes.
    pub(super) fn apply_to_share_group(&mut self, origin: &Origin, op: &consumer_group::Op) -> Step<QueueReply> {
        let code = match op {
            consumer_group::Op::Join(_) => ErrorCode::INCONSISTENT_GROUP_PROTOCOL,
            consumer_group::Op::Sync(_) | consumer_group::Op::Leave(_) => ErrorCode::UNKNOWN_MEMBER_ID,
            consumer_group::Op::Delete(id) => {
                match self.queue.apply_share(&share::Op::Delete(id.clone()), origin.stamp_ms) {
                    share::ShareReply::Code(code) => {
                        // The response waits until the other logs have removed the share group's progress too.
                        return self.after_delivery(origin, consumer_group::ConsumerGroupReply::Code(code).into());
                    }
                    other => unreachable!("a deletion has no other result than a code: {other:?}"),
                }
            }
            _ => ErrorCode::GROUP_ID_NOT_FOUND,
        };
        Step::Done(consumer_group::ConsumerGroupReply::Code(code).into())
    }
}

impl From<share::Op> for Op {
    fn from(op: share::Op) -> Self {
        Self::Share(Box::new(op))
    }
}
