//! Applies what other shards send, and makes the shards agree again after a forced recovery.
//!
//! Each has then lost the end of its log, at a different point. A receiver may lack messages that its sender has trimmed,
//! or have messages that its sender has forgotten. So every stream skips ahead, and continues with messages that do not
//! depend on earlier ones.
//!
//! A data shard can also be recovered alone, or lose everything. So it learns of either kind of recovery from shard 0.

use super::coordinator::Coordinator;
use super::participants::Participants;
use crate::queue::shard::message::{ALL_SHARDS, Message};
use crate::{Delivery, FIRST_DATA_SHARD, TopicDescription};

impl Delivery {
    /// Applies the messages that are new. Returns the topics that they deleted.
    pub fn apply(&self, all: &mut Participants<'_>, transactions: &mut Coordinator) -> Vec<TopicDescription> {
        let mut deleted = Vec::new();
        for message @ (position, _) in self.messages() {
            match self.receive(all.queue, message, &mut deleted) {
                Some(Message::ResetShare(reset)) => all.queue.reset_windows(&reset),
                Some(Message::DeleteShare(id)) => all.queue.shares.forget(&id, |_| true),
                Some(Message::Subtransaction(subtransaction)) => {
                    subtransaction.arrive(all.queue, all.groups, position, all.stamp_ms)
                }
                Some(Message::AbortAll) => transactions.branches.abort_all(all, self.sender()),
                Some(Message::Recovered(lost)) => {
                    // It may have lost an abort. The next commit of that producer must not close the same branch.
                    let shard = all.queue.shard();
                    if shard.index >= FIRST_DATA_SHARD && [shard.index, ALL_SHARDS].contains(&lost) {
                        (0..shard.count).for_each(|coordinator| transactions.branches.abort_all(all, coordinator));
                    }
                    all.on_recovered(transactions);
                }
                Some(Message::Join(id, branch)) => transactions.branches.join(id, branch),
                Some(Message::End(id, marker)) => transactions.branches.end(all, id, marker),
                Some(_) => unreachable!("the queue takes its own messages"),
                None => {}
            }
        }
        deleted
    }
}

impl Participants<'_> {
    /// Call it in every shard but the data shards, at the first entry after the loss.
    ///
    /// Open transactions are aborted, because they may lack records. Shard 0's topic table replaces the copies. A queue
    /// without other shards only skips producer ids.
    pub fn resynchronize(&mut self, transactions: &mut Coordinator) {
        if self.queue.skip_ahead() {
            transactions.abort_all(self);
            transactions.replace_producers(self);
        }
    }

    /// Call it in shard 0 when a data shard has lost entries, before that shard gets another message.
    pub fn resynchronize_data_shard(&mut self, transactions: &mut Coordinator, shard: u32) {
        if self.queue.shard().data_count > 0 {
            self.queue.announce_again(shard);
            self.on_recovered(transactions);
        }
    }

    fn on_recovered(&mut self, transactions: &mut Coordinator) {
        transactions.abort_all(self);
        self.queue.on_recovered();
    }
}
