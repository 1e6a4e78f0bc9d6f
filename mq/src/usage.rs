//! Gives the shared limits to the queue and its two coordinators, and measures their use there.
//!
//! The store calls it when the log changes a limit, and for its status. It is apart from `limits`, which all three
//! import.

use crate::{Queue, SharedLimits, consumer_group, transaction};

impl SharedLimits {
    /// Replaces the limits, which are not stored. What exceeds a lower limit stays.
    pub(crate) fn apply(
        self,
        queue: &mut Queue,
        consumer_groups: &mut consumer_group::Coordinator,
        transactions: &mut transaction::Coordinator,
    ) {
        queue.set_limits(self);
        consumer_groups.rows.limits = self;
        transactions.limits = self;
    }

    /// Returns how much of each limit is in use.
    pub(crate) fn used(
        queue: &Queue,
        consumer_groups: &consumer_group::Coordinator,
        transactions: &transaction::Coordinator,
    ) -> Self {
        let stats = queue.stats();
        let consumers = &consumer_groups.rows;
        let shares = &queue.shares.rows;
        Self {
            producer_states: stats.producers as usize,
            transactional_ids: transactions.ids.total(),
            participants: transactions.participants.total(),
            partitions: stats.partitions as usize,
            delay_partitions: queue.delay_partitions(),
            topic_copies: stats.topics as usize * queue.layout().total(),
            quotas: queue.quotas().iter().len(),
            // Each kind of group has these two limits to itself, so the fuller one counts.
            member_bytes: consumers.members.total().max(shares.members.total()),
            offset_bytes: consumers.offsets.total().max(shares.offsets.total()),
        }
    }
}
