//! Applies the messages from other groups, and continues after a rewind.
//!
//! In a forced recovery, each group may have lost the end of its log, at a different point. A receiver may lack
//! messages that its sender has trimmed, or have messages that its sender has lost. So every stream skips ahead, and
//! continues with messages that do not depend on earlier ones.
//!
//! A data group can also be recovered alone, or lose everything. So it learns of either kind of recovery from group 0.
//!
//! The queue's store calls this file. `LocalState` is this group's partitions and consumer groups.

use super::coordinator::Coordinator;
use super::participants::LocalState;
use crate::queue::groups::message::{ALL_GROUPS, Message};
use crate::{Delivery, TopicDescription};

/// Why the queue has gone back to an earlier state.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RewindCause {
    /// The groups may have lost different entries, and must be made to agree again.
    ForcedRecovery,
    /// The groups agree already, and their streams must continue: they may carry the commit of a transaction.
    Restore,
}

impl Delivery {
    /// Applies the messages that are new. Returns the topics that they deleted.
    pub(crate) fn apply(&self, local: &mut LocalState<'_>, transactions: &mut Coordinator) -> Vec<TopicDescription> {
        let mut deleted = Vec::new();
        for (position, bytes) in self.messages() {
            match self.receive(local.queue, position, bytes, &mut deleted) {
                Some(Message::ResetShare(reset)) => local.queue.reset_windows(&reset),
                Some(Message::DeleteShare(id)) => local.queue.shares.forget(&id, |_| true),
                Some(Message::Subtransaction(subtransaction)) => {
                    subtransaction.arrive(local.queue, local.consumer_groups, position, local.stamp_ms)
                }
                Some(Message::AbortAll) => transactions.branches.abort_all(local),
                Some(Message::Recovered(lost)) => {
                    // A recovered data group may have lost the abort of a branch, which is its part of a transaction.
                    // The producer's next commit would then commit the aborted records too. So it aborts all its
                    // branches.
                    if lost == local.queue.layout().index || lost == ALL_GROUPS {
                        transactions.branches.abort_all(local);
                    }
                    local.on_recovered(transactions);
                }
                Some(Message::Join(id, branch)) => transactions.branches.join(id, branch),
                Some(Message::End(id, marker)) => transactions.branches.end(local, id, marker),
                Some(_) => unreachable!("the queue applies its own messages"),
                // The queue has applied the message itself, or had received it before.
                None => {}
            }
        }
        deleted
    }
}

impl LocalState<'_> {
    /// Continues after a rewind, so that no client mistakes something new for what it has seen. Call it in group 0,
    /// at the first entry after the loss. `ahead_of` returns where a number continues.
    ///
    /// Open transactions are aborted, because they may lack records.
    pub(crate) fn rewind(&mut self, transactions: &mut Coordinator, ahead_of: &dyn Fn(i64) -> i64, cause: RewindCause) {
        // The jumps come first, so that no marker and no producer gets a number that was issued before.
        self.queue.skip_offsets(ahead_of, self.stamp_ms);
        self.queue.skip_producer_ids(ahead_of);
        self.consumer_groups.record_interruptions();
        self.consumer_groups.rewind(ahead_of, self.stamp_ms);
        self.queue.raise_offsets_min(ahead_of);
        match cause {
            RewindCause::ForcedRecovery => self.queue.resynchronize(),
            RewindCause::Restore => self.queue.announce_all(),
        }
        self.queue.announce_producer_ids();
        transactions.abort_all(self);
        transactions.replace_producers(self);
    }

    /// Resynchronizes a data group that has lost entries. Call it in group 0, before that group gets another message.
    pub(crate) fn resynchronize_data_group(
        &mut self,
        transactions: &mut Coordinator,
        ahead_of: &dyn Fn(i64) -> i64,
        group: u32,
    ) {
        if self.queue.is_sharded() {
            self.queue.raise_offsets_min_in(group, ahead_of);
            self.queue.reannounce(group);
            self.on_recovered(transactions);
        }
    }

    /// Reacts to the recovery of a group. Group 0 aborts all transactions, because that group may have lost their records.
    fn on_recovered(&mut self, transactions: &mut Coordinator) {
        transactions.abort_all(self);
        self.queue.on_recovered();
    }
}
