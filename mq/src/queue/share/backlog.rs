//! How far share groups are behind, for Kafka's tools, the metrics and the console.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::window::Window;
use crate::consumer_group::{Backlog, PartitionBacklog, page};
use crate::names::TopicPartition;
use crate::wire::{ShareOffsetsPartition, ShareOffsetsTopic};
use crate::{Queue, Setting};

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
            Backlog { group_id: id.clone(), members, partitions: self.partition_backlogs(id, now_ms).collect() }
        });
        page(backlogs)
    }

    /// Lists the share group's start offset and lag in each of this group's partitions.
    pub(super) fn share_offsets(&self, group_id: &str) -> Vec<ShareOffsetsTopic> {
        let mut topics = Vec::<ShareOffsetsTopic>::new();
        for (name, window) in self.shares.windows.get(group_id).into_iter().flatten() {
            let Some((start_offset, lag)) = self.start_and_lag(name, window) else { continue };
            let partition_index = name.index;
            let partition = ShareOffsetsPartition { partition_index, start_offset, lag, ..Default::default() };
            if let Some(last) = topics.last_mut().filter(|last| last.topic_name == name.topic) {
                last.partitions.push(partition);
            } else if let Some(topic) = self.topic(&name.topic) {
                let topic_id = u128::from_be_bytes(topic.id);
                let topic_name = name.topic.clone();
                topics.push(ShareOffsetsTopic { topic_name, topic_id, partitions: vec![partition] });
            }
        }
        topics
    }

    fn partition_backlogs(&self, group_id: &str, now_ms: u64) -> impl Iterator<Item = PartitionBacklog> {
        let windows = self.shares.windows.get(group_id).into_iter().flatten();
        windows.filter_map(move |(name, window)| {
            let (start_offset, lag) = self.start_and_lag(name, window)?;
            let discarded = self.discarded(name, window, now_ms);
            let held_after_ms = self.held_after_ms(name, window, now_ms);
            Some(PartitionBacklog {
                topic: name.topic.clone(),
                index: name.index,
                start_offset,
                lag,
                discarded,
                held_after_ms,
            })
        })
    }

    /// Returns the retention time if it waits for the window, and not for a late arrival at or below its start.
    fn held_after_ms(&self, name: &TopicPartition, window: &Window, now_ms: u64) -> Option<u64> {
        let topic = self.topics.get(&name.topic).filter(|_| window.holds_records)?;
        let retention_ms = topic.settings.retention(Setting::RetentionMs)?;
        let partition = self.partitions.get(topic.partition(name.index).ok()?);
        let late_from = partition.late_from(self.wall_time_ms(now_ms).cast_signed(), retention_ms);
        let start = window.start().max(partition.start_offset());
        late_from.is_none_or(|offset| start < offset).then_some(retention_ms.cast_unsigned())
    }

    /// Returns the first offset that is not done, and the number of records that are not.
    fn start_and_lag(&self, TopicPartition { topic, index }: &TopicPartition, window: &Window) -> Option<(i64, i64)> {
        let offsets = self.offsets(topic, *index)?;
        let gaps = self.gaps(topic, *index);
        let start_offset = gaps.skip(window.start().max(offsets.start));
        let open = window.spans(offsets).filter(|(_, span)| !span.is_done);
        Some((start_offset, open.map(|(offsets, _)| gaps.count_outside(offsets)).sum()))
    }

    /// Counts the records that the share group has discarded, or that were deleted before it had processed them.
    ///
    /// The window counts deleted records only at the next poll, but the lag falls at once. So they are added here, or
    /// an outage of all consumers would hide the loss. A record that is locked at `now_ms` can still be accepted.
    pub(super) fn discarded(&self, partition: &TopicPartition, window: &Window, now_ms: u64) -> u64 {
        let TopicPartition { topic, index } = partition;
        let log_start = self.offsets(topic, *index).map_or(0, |offsets| offsets.start);
        let lost = window.spans(0..log_start).filter(|(_, span)| !span.is_done && span.locked_until_ms <= now_ms);
        let gaps = self.gaps(topic, *index);
        window.discarded.saturating_add_signed(lost.map(|(offsets, _)| gaps.count_outside(offsets)).sum())
    }
}
