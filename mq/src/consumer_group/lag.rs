//! Consumer lag, for the metrics and the console.
//!
//! A report covers every topic and consumer group. It is read in pages, so that no turn of the member takes long. A
//! consumer group is in group 0, but the partitions that it reads may be in data groups. So the monitor gathers the
//! committed offsets and the ends of all partitions in a [`LagReport`], and [`LagReport::complete`] subtracts them.
//!
//! A consumer group reads a topic if a member subscribes to it, or if it has an offset in any partition. It then lags in
//! all partitions: where it has never committed, every record counts as unread. [`PartitionLag::measure`] has that
//! arithmetic, also for the command line.
//!
//! Share groups are listed like consumer groups. Their lag comes ready from the group of each partition.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use super::Coordinator;
use crate::gaps::Gaps;

/// The offsets of all topics and consumer groups, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LagReport {
    /// Each topic with the range of offsets in each of its partitions.
    pub topics: Vec<(String, Vec<Range<i64>>)>,
    /// The consumer groups and share groups, including those without members.
    pub groups: Vec<ConsumerGroupLag>,
    /// Whether topics were omitted, because a data group with some of their partitions did not respond.
    pub is_truncated: bool,
    pub(crate) gaps: GapsByPartition,
}

/// The partitions that have gaps, by topic and index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GapsByPartition(BTreeMap<String, BTreeMap<i32, Gaps>>);

/// One consumer group or share group in a [`LagReport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerGroupLag {
    /// The consumer group's id, which can be any text that a client chose.
    pub id: String,
    /// Whether it is a share group.
    pub is_share_group: bool,
    /// How many consumers have joined.
    pub members: usize,
    /// The topics that it reads, by name.
    pub topics: Vec<TopicLag>,
}

/// One topic of a [`ConsumerGroupLag`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicLag {
    /// The topic's name.
    pub name: String,
    /// The lag in all of its partitions. It is 0 until the report is complete.
    pub lag: i64,
    /// The partitions in which the group has an offset, by index. [`LagReport::partitions`] adds the others, which are not
    /// stored because a thousand groups may each read one partition of a thousand.
    pub started: Vec<PartitionLag>,
}

/// A group's position in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionLag {
    /// The partition's index, from 0.
    pub partition: i32,
    /// The consumer group's committed offset, or the oldest one that the share group has not finished. `None` if a
    /// consumer group has never committed here.
    pub committed: Option<i64>,
    /// The first unread offset that the partition still has.
    pub first_unread: i64,
    /// The offsets from there to the high watermark, without the gaps of restores. A share group's lag also omits the
    /// records that it has finished.
    pub lag: i64,
    /// How many records were deleted before a consumer group has read them, until its next commit. For a share group, how
    /// many it has ever lost that way or given up without a dead letter.
    pub discarded: u64,
    /// The topic's `retention.ms`, if a share group keeps its next records from expiring at that age.
    pub held_after_ms: Option<u64>,
}

/// What one group knows of a share group. Members send it to each other.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backlog {
    #[prost(string, tag = "1")]
    pub(crate) group_id: String,
    /// The number of consumers. Only the group that coordinates the share group knows it.
    #[prost(uint32, optional, tag = "2")]
    pub(crate) members: Option<u32>,
    /// The partitions of this group in which the share group has started, sorted by topic and index.
    #[prost(message, repeated, tag = "3")]
    pub(crate) partitions: Vec<PartitionBacklog>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct PartitionBacklog {
    #[prost(string, tag = "1")]
    pub(crate) topic: String,
    #[prost(int32, tag = "2")]
    pub(crate) index: i32,
    /// The offset of the oldest unfinished record.
    #[prost(int64, tag = "3")]
    pub(crate) start_offset: i64,
    /// The number of unfinished records, including those that are locked.
    #[prost(int64, tag = "4")]
    pub(crate) lag: i64,
    #[prost(uint64, tag = "5")]
    pub(crate) discarded: u64,
    /// See [`PartitionLag::held_after_ms`].
    #[prost(uint64, optional, tag = "6")]
    pub(crate) held_after_ms: Option<u64>,
}

impl PartitionLag {
    /// Measures a consumer group's lag in a partition that has the offsets `stored`. `count` counts a range of offsets
    /// without the gaps of restores.
    pub fn measure(
        partition: i32,
        committed: Option<i64>,
        stored: Range<i64>,
        mut count: impl FnMut(Range<i64>) -> i64,
    ) -> Self {
        let first_unread = committed.unwrap_or(0).max(stored.start);
        let deleted = committed.filter(|offset| *offset < stored.start).map_or(0, |offset| count(offset..stored.start));
        let lag = count(first_unread..stored.end.max(first_unread));
        Self { partition, committed, first_unread, lag, discarded: deleted.unsigned_abs(), held_after_ms: None }
    }
}

impl LagReport {
    /// Returns the offsets of each partition of a topic. It is empty for an unknown one.
    pub fn offsets(&self, topic: &str) -> &[Range<i64>] {
        let found = self.topics.binary_search_by(|(name, _)| name.as_str().cmp(topic));
        found.ok().and_then(|at| self.topics.get(at)).map_or(&[], |(_, offsets)| offsets)
    }

    /// Lists the group's lag in each partition of one of its topics.
    pub fn partitions(&self, group: &ConsumerGroupLag, topic: &TopicLag) -> Vec<PartitionLag> {
        if group.is_share_group {
            return topic.started.clone();
        }
        let mut started = topic.started.iter().copied().peekable();
        let indexes = (0..).take(self.offsets(&topic.name).len());
        let lag_in =
            |index| started.next_if(|it| it.partition == index).or_else(|| self.measure(&topic.name, index, None));
        indexes.filter_map(lag_in).collect()
    }

    /// Adds the share groups. `backlogs` has the pages of all groups.
    pub(crate) fn add_share_groups(&mut self, backlogs: impl Iterator<Item = Backlog>) {
        let mut members_by_id = BTreeMap::new();
        let mut topics_by_id = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for Backlog { group_id, members, partitions } in backlogs {
            members_by_id.extend(members.map(|count| (group_id.clone(), count as usize)));
            let topics = topics_by_id.entry(group_id).or_default();
            for it in partitions {
                let at = PartitionLag {
                    partition: it.index,
                    committed: Some(it.start_offset),
                    first_unread: it.start_offset,
                    lag: it.lag,
                    discarded: it.discarded,
                    held_after_ms: it.held_after_ms,
                };
                topics.entry(it.topic).or_default().push(at);
            }
        }
        // A transaction can commit offsets under a share group's id. Duplicate series would fail a whole scrape.
        self.groups.retain(|group| !members_by_id.contains_key(&group.id));
        // A data group may still have the progress of a share group that was just deleted. That is omitted.
        for (id, members) in members_by_id {
            let topics = topics_by_id.remove(&id).unwrap_or_default().into_iter().map(|(name, mut started)| {
                started.sort_by_key(|at| at.partition);
                TopicLag { name, lag: sum(&started), started }
            });
            self.groups.push(ConsumerGroupLag { id, is_share_group: true, members, topics: topics.collect() });
        }
    }

    /// Computes the lag from the offsets and the gaps, and omits the topics whose ends are unknown.
    pub(crate) fn complete(mut self) -> Self {
        self.topics.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut records_by_topic = BTreeMap::new();
        for (topic, partitions) in &mut self.topics {
            let mut records = 0_i64;
            for (index, offsets) in (0..).zip(partitions) {
                let gaps = self.gaps.get(topic, index);
                offsets.start = gaps.skip(offsets.start);
                records = records.saturating_add(gaps.count_outside(offsets.clone()));
            }
            records_by_topic.insert(topic.clone(), records);
        }

        let mut groups = std::mem::take(&mut self.groups);
        for group in &mut groups {
            // A sum of 0 for an unknown topic would claim that the consumer group has caught up.
            group.topics.retain(|topic| records_by_topic.contains_key(&topic.name));
            for TopicLag { name, lag, started } in group.topics.iter_mut().filter(|_| !group.is_share_group) {
                let measure = |at: &PartitionLag, committed| self.measure(name, at.partition, committed);
                let records_in_started = sum(&Vec::from_iter(started.iter().filter_map(|at| measure(at, None))));
                *started = started.iter().filter_map(|at| measure(at, at.committed)).collect();
                let records_in_others = records_by_topic.get(name).map_or(0, |all| all - records_in_started);
                *lag = sum(started).saturating_add(records_in_others);
            }
        }
        Self { groups, ..self }
    }

    /// Returns `None` if the partition does not exist.
    fn measure(&self, topic: &str, index: i32, committed: Option<i64>) -> Option<PartitionLag> {
        let stored = self.offsets(topic).get(usize::try_from(index).ok()?)?.clone();
        let gaps = self.gaps.get(topic, index);
        let committed = committed.map(|offset| gaps.skip(offset));
        Some(PartitionLag::measure(index, committed, stored, |offsets| gaps.count_outside(offsets)))
    }
}

fn sum(partitions: &[PartitionLag]) -> i64 {
    partitions.iter().map(|at| at.lag).fold(0, i64::saturating_add)
}

impl GapsByPartition {
    pub(crate) fn insert(&mut self, topic: &str, index: i32, gaps: &Gaps) {
        if !gaps.is_empty() {
            self.0.entry(topic.to_owned()).or_default().insert(index, gaps.clone());
        }
    }

    pub(crate) fn get(&self, topic: &str, index: i32) -> &Gaps {
        self.0.get(topic).and_then(|partitions| partitions.get(&index)).unwrap_or(const { &Gaps::NONE })
    }
}

impl Coordinator {
    /// Lists the topics and the committed offsets of one page of consumer groups, from `first_id` on.
    pub(crate) fn committed_offsets(&self, first_id: &str) -> Vec<ConsumerGroupLag> {
        let groups = self.groups.range::<str, _>((Bound::Included(first_id), Bound::Unbounded));
        let groups = groups.map(|(id, group)| {
            let subscribed = group.subscribed_topics().unwrap_or_default();
            let mut topics = BTreeMap::from_iter(subscribed.into_iter().map(|topic| (topic, Vec::new())));
            for (topic, partitions) in group.offsets.topics() {
                // A client can commit -1, which means no offset.
                let committed = partitions.iter().filter(|(_, at)| at.offset >= 0);
                let started = Vec::from_iter(committed.map(|(&partition, at)| PartitionLag {
                    partition,
                    committed: Some(at.offset),
                    ..PartitionLag::default()
                }));
                if !started.is_empty() {
                    topics.insert(topic.clone(), started);
                }
            }
            let topics = topics.into_iter().map(|(name, started)| TopicLag { name, lag: 0, started });
            let members = group.members.len() + group.consumers.len();
            ConsumerGroupLag { id: id.clone(), is_share_group: false, members, topics: topics.collect() }
        });
        page(groups)
    }
}

/// An item of a list that is read in pages, in the order of the names.
pub(crate) trait Paged {
    fn name(&self) -> &str;

    /// The number of partitions or offsets in the item.
    fn rows(&self) -> usize;
}

impl Paged for ConsumerGroupLag {
    fn name(&self) -> &str {
        &self.id
    }

    fn rows(&self) -> usize {
        self.topics.iter().map(|topic| topic.started.len().max(1)).sum()
    }
}

impl Paged for Backlog {
    fn name(&self) -> &str {
        &self.group_id
    }

    fn rows(&self) -> usize {
        self.partitions.len()
    }
}

/// A topic with its number of partitions.
impl Paged for (String, i32) {
    fn name(&self) -> &str {
        &self.0
    }

    fn rows(&self) -> usize {
        0
    }
}

/// Takes items until the page is full.
pub(crate) fn page<T: Paged>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut page = Vec::new();
    let mut weight = 0;
    for item in items {
        weight += weight_of(&item);
        page.push(item);
        if weight >= PAGE_WEIGHT {
            break;
        }
    }
    page
}

/// Returns the name at which the next page begins, or `None` if `page` is the last.
pub(crate) fn next_page<T: Paged>(page: &[T]) -> Option<String> {
    let is_full = page.iter().map(weight_of).sum::<usize>() >= PAGE_WEIGHT;
    page.last().filter(|_| is_full).map(|last| format!("{}\0", last.name()))
}

/// An item costs a few allocations in addition to its rows.
fn weight_of(item: &impl Paged) -> usize {
    4 + item.rows()
}

/// The size of a page, in rows. Reading it takes a few milliseconds of the member's thread.
const PAGE_WEIGHT: usize = 20_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// Completes a report with one consumer group, which has these offsets in the topic `t` and in an unknown one.
    fn complete(mut report: LagReport, offsets: &[(i32, i64)]) -> (i64, Vec<(Option<i64>, i64, u64)>) {
        let at = |&(partition, offset)| PartitionLag { partition, committed: Some(offset), ..PartitionLag::default() };
        let topic = |name: &str| TopicLag { name: name.into(), lag: 0, started: offsets.iter().map(at).collect() };
        let topics = vec![topic("t"), topic("unknown")];
        report.groups = vec![ConsumerGroupLag { id: "g".into(), is_share_group: false, members: 0, topics }];

        let report = report.complete();
        let [topic] = &report.groups[0].topics[..] else { panic!("{report:?}") };
        let partitions = report.partitions(&report.groups[0], topic);
        (topic.lag, partitions.iter().map(|at| (at.committed, at.lag, at.discarded)).collect())
    }

    fn report(offsets: &[Range<i64>]) -> LagReport {
        LagReport { topics: vec![("t".into(), offsets.into())], ..LagReport::default() }
    }

    #[test]
    fn lag_leaves_out_a_gap_and_an_unknown_topic() {
        let mut gaps = Gaps::NONE;
        gaps.push(5..1_000);
        let mut report = report(&[0..1_002, 5..1_000, 0..1_001]);
        (0..3).for_each(|index| report.gaps.insert("t", index, &gaps));
        assert_eq!(report.clone().complete().offsets("t"), [0..1_002, 1_000..1_000, 0..1_001]);
        assert_eq!(complete(report, &[(0, 4), (1, 5)]), (9, vec![(Some(4), 3, 0), (Some(1_000), 0, 0), (None, 6, 0)]));
    }

    #[test]
    fn all_records_of_a_partition_without_an_offset_are_unread() {
        let stored = [0..500, 100..500];
        assert_eq!(complete(report(&stored), &[(0, 500)]), (400, vec![(Some(500), 0, 0), (None, 400, 0)]));
        assert_eq!(complete(report(&stored), &[]), (900, vec![(None, 500, 0), (None, 400, 0)]));
    }

    #[test]
    fn deleted_records_are_no_lag() {
        let found = complete(report(&[100..100, 50..60, 0..5]), &[(0, 10), (1, 0), (2, 9), (3, 1)]);
        assert_eq!(found, (10, vec![(Some(10), 0, 90), (Some(0), 10, 50), (Some(9), 0, 0)]));
    }
}
