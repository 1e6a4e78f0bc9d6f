//! How far share groups are behind, for Kafka's tools, the metrics and the console.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::window::Window;
use crate::Queue;
use crate::consumer_group::{Backlog, PartitionBacklog, page};
use crate::names::TopicPartition;
use crate::wire::{ShareOffsetsPartition, ShareOffsetsTopic};

impl Queue {
    /// Lists one page of share groups, from `first_id` on. `now_ms` is the log time.
    pub(super) fn share_backlogs(&self, first_id: &str, now_ms: u64) -> Vec<Backlog> {
        let rest = (Bound::Included(first_id), Bound::Unbounded);
        let coordinated = self.shares.share_groups.range::<str, _>(rest).map(|(id, _)| id);
        let started = self.shares.windows.range::<str, _>(rest).map(|(id, _)| id);
        let backlogs = BTreeSet::from_iter(coordinated.chain(started)).into_iter().map(|id| {
            let members = self.shares.share_groups.get(id).map(|share_group| {
                share_group.members.values().filter(|member| member.expires_ms > now_ms).count() as u32
            });
            Backlog { group_id: id.clone(), members, partitions: self.partition_backlogs(id).collect() }
        });
        page(backlogs)
    }

    /// Lists the share group's start offset and lag in each of this group's partitions.
    pub(super) fn share_offsets(&self, group_id: &str) -> Vec<ShareOffsetsTopic> {
        let mut topics = Vec::<ShareOffsetsTopic>::new();
        for PartitionBacklog { topic: name, index, start_offset, lag, .. } in self.partition_backlogs(group_id) {
            let partition = ShareOffsetsPartition { partition_index: index, start_offset, lag, ..Default::default() };
            if let Some(last) = topics.last_mut().filter(|last| last.topic_name == name) {
                last.partitions.push(partition);
            } else if let Some(topic) = self.topic(&name) {
                let topic_id = u128::from_be_bytes(topic.id);
                topics.push(ShareOffsetsTopic { topic_name: name, topic_id, partitions: vec![partition] });
            }
        }
        topics
    }

    fn partition_backlogs(&self, group_id: &str) -> impl Iterator<Item = PartitionBacklog> {
        let windows = self.shares.windows.get(group_id).into_iter().flatten();
        windows.filter_map(|(partition, window)| self.backlog_of(partition, window))
    }

    fn backlog_of(
        &self,
        TopicPartition { topic, index }: &TopicPartition,
        window: &Window,
    ) -> Option<PartitionBacklog> {
        let offsets = self.offsets(topic, *index)?;
        let gaps = self.gaps(topic, *index);
        let start_offset = gaps.skip(window.start().max(offsets.start));
        let open = window.spans(offsets.clone()).filter(|(_, span)| !span.is_done);
        let lag = open.map(|(offsets, _)| gaps.count_outside(offsets)).sum();
        // The window counts deleted records at the next poll, but the lag falls at once. Without this, an outage of
        // all consumers would hide the loss. A record with a lock can still be accepted.
        let deleted = window.spans(0..offsets.start).filter(|(_, span)| !span.is_done && span.locked_until_ms == 0);
        let deleted: i64 = deleted.map(|(offsets, _)| gaps.count_outside(offsets)).sum();
        let discarded = window.discarded.saturating_add_signed(deleted);
        Some(PartitionBacklog { topic: topic.clone(), index: *index, start_offset, lag, discarded })
    }
}
