//! Gives the limits that all clients share to the queue and to the coordinators of consumer groups and of transactions,
//! and measures their use there.
//!
//! The store calls it when the log changes a limit, and for its status. This file is apart from `limits` because the
//! queue and both coordinators import that module.

use crate::{Queue, SharedLimits, consumer_group, transaction};

impl SharedLimits {
    /// Replaces the limits. They are not in the rows of the queue or the coordinators, so call it after loading too.
    /// What exceeds a lower limit stays.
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
            // The partitions of the topics that keep records until they are due.
            delay_partitions: queue.delay_partitions(),
            // Each of the queue's groups has a copy of every topic's row.
            topic_copies: stats.topics as usize * queue.layout().total(),
            quotas: queue.quotas().iter().len(),
            // These two totals are in bytes. Consumer groups and share groups each have the whole limit, so the fuller
            // kind counts.
            member_bytes: consumers.members.total().max(shares.members.total()),
            offset_bytes: consumers.offsets.total().max(shares.offsets.total()),
        }
    }
}
