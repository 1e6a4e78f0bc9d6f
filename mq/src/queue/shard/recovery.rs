//! Makes the shards agree again after each has lost the end of its log, at a different point.
//!
//! A receiver may then lack messages that its sender has trimmed, or have messages that its sender has forgotten. So
//! every stream skips ahead, and continues with messages that do not depend on earlier ones.

use super::message::Message;
use super::outbox::TOPICS;
use crate::transaction::{Coordinator, Participants};

impl Participants<'_> {
    /// Call it in every shard, at the first entry after the loss. Open transactions are aborted, because they may lack
    /// records. Shard 0's topic table replaces the copies. A queue without other shards only skips producer ids.
    pub fn resynchronize(&mut self, transactions: &mut Coordinator) {
        self.queue.totals.skip_producer_ids();
        let Some(shard) = self.queue.totals.shard else { return };
        if shard.index == 0 {
            self.queue.totals.next_topic += SKIP;
            self.queue.outbox.trim(TOPICS, u64::MAX);
            self.queue.outbox.skip_ahead(TOPICS);
            self.queue.announce_all();
        }
        for other in (0..shard.count).filter(|other| *other != shard.index) {
            self.queue.outbox.skip_ahead(other);
            self.queue.send(other, &Message::AbortAll);
        }
        transactions.abort_all(self);
        transactions.replace_producers(self);
    }
}

/// More messages and topics than the lost entries can have made.
pub(super) const SKIP: u64 = 1 << 32;
