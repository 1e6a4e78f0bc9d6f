//! Gives the shared limits to the queue and its coordinators, and measures their use there.

use crate::{Queue, SharedLimits, consumer_group, transaction};

impl SharedLimits {
    /// Replaces the limits, which are not stored. What exceeds a lower limit stays.
    pub fn apply(
        self,
        queue: &mut Queue,
        consumer_groups: &mut consumer_group::Coordinator,
        transactions: &mut transaction::Coordinator,
    ) {
        queue.set_limits(self);
        (consumer_groups.rows.limits, transactions.limits) = (self, self);
    }

    /// Returns how much of each limit is in use.
    pub fn used(
        queue: &Queue,
        consumer_groups: &consumer_group::Coordinator,
        transactions: &transaction::Coordinator,
    ) -> Self {
        let (stats, consumers, shares) = (queue.stats(), &consumer_groups.rows, &queue.shares.rows);
        Self {
            producer_states: stats.producers as usize,
            transactional_ids: transactions.ids.total(),
            participants: transactions.participants.total(),
            partitions: stats.partitions as usize,
            delay_partitions: queue.delay_partitions(),
            topic_copies: stats.topics as usize * queue.layout().total(),
            quotas: queue.quotas().iter().len(),
            member_bytes: consumers.members.total().max(shares.members.total()),
            offset_bytes: consumers.offsets.total().max(shares.offsets.total()),
        }
    }
}
