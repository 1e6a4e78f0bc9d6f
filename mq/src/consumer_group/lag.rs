//! Consumer lag, for the metrics and the console.
//!
//! A report covers every topic and consumer group. It is read in pages, so that no turn of the member takes long. A
//! consumer group is in group 0, but the partitions that it reads may be in data groups. So the monitor gathers the
//! committed offsets and the ends of all partitions in a [`LagReport`], and [`LagReport::complete`] subtracts them.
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
    /// Each topic with the partitions that have a committed offset.
    pub topics: Vec<(String, Vec<PartitionLag>)>,
}

/// A committed offset in a [`ConsumerGroupLag`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionLag {
    /// The partition's index, from 0.
    pub partition: i32,
    /// The next offset that the consumer group reads, or the oldest one that the share group has not finished.
    pub committed: i64,
    /// The distance to the high watermark, at least 0, without the gaps of restores. It is 0 until the report is complete.
    /// A share group's lag also omits the records that it has finished.
    pub lag: i64,
    /// How many records a share group has given up without a dead letter, or lost to retention.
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

impl LagReport {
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
                    committed: it.start_offset,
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
            let mut topics = Vec::from_iter(topics_by_id.remove(&id).unwrap_or_default());
            for (_, partitions) in &mut topics {
                partitions.sort_by_key(|at| at.partition);
            }
            self.groups.push(ConsumerGroupLag { id, is_share_group: true, members, topics });
        }
    }

    /// Computes the lag from the offsets and the gaps, and omits the partitions whose end is unknown.
    pub(crate) fn complete(mut self) -> Self {
        let mut topics = BTreeMap::from_iter(std::mem::take(&mut self.topics));
        for group in &mut self.groups {
            // A sum of 0 for an unknown topic would claim that the consumer group has caught up.
            group.topics.retain(|(topic, _)| topics.contains_key(topic));
            if group.is_share_group {
                continue;
            }
            for (topic, partitions) in &mut group.topics {
                let Some(offsets) = topics.get(topic) else { continue };
                partitions.retain(|at| (at.partition as usize) < offsets.len());
                for at in partitions {
                    let gaps = self.gaps.get(topic, at.partition);
                    let end = offsets.get(at.partition as usize).map_or(0, |offsets| offsets.end).max(at.committed);
                    at.lag = gaps.count_outside(at.committed..end);
                    at.committed = gaps.skip(at.committed);
                }
            }
        }
        for (topic, partitions) in &mut topics {
            for (index, offsets) in (0..).zip(partitions) {
                offsets.start = self.gaps.get(topic, index).skip(offsets.start);
            }
        }
        Self { topics: topics.into_iter().collect(), ..self }
    }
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
    /// Lists the committed offsets of one page of consumer groups, from `first_id` on.
    pub(crate) fn committed_offsets(&self, first_id: &str) -> Vec<ConsumerGroupLag> {
        let groups = self.groups.range::<str, _>((Bound::Included(first_id), Bound::Unbounded));
        let groups = groups.map(|(id, group)| {
            let topics = group.offsets.topics().map(|(topic, partitions)| {
                // A client can commit -1, which means no offset.
                let committed = partitions.iter().filter(|(_, at)| at.offset >= 0);
                let lags = committed.map(|(&partition, at)| PartitionLag {
                    partition,
                    committed: at.offset,
                    lag: 0,
                    discarded: 0,
                    held_after_ms: None,
                });
                (topic.clone(), lags.collect())
            });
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
        self.topics.iter().map(|(_, partitions)| partitions.len()).sum()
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

    #[test]
    fn lag_leaves_out_a_gap_and_an_unknown_topic() {
        let mut gaps = Gaps::NONE;
        gaps.push(5..1_000);
        let mut owner = LagReport { topics: vec![("t".into(), vec![0..1_002, 5..1_000])], ..LagReport::default() };
        (0..2).for_each(|index| owner.gaps.insert("t", index, &gaps));
        let at =
            |partition, committed, lag| PartitionLag { partition, committed, lag, discarded: 0, held_after_ms: None };
        let topics = vec![("t".into(), vec![at(0, 4, 0), at(1, 5, 0)]), ("unknown".into(), vec![at(0, 4, 0)])];
        let groups = vec![ConsumerGroupLag { id: "g".into(), is_share_group: false, members: 0, topics }];

        let merged = LagReport { groups, ..owner }.complete();
        assert_eq!(merged.groups[0].topics, [("t".into(), vec![at(0, 4, 3), at(1, 1_000, 0)])]);
        assert_eq!(merged.topics[0].1, [0..1_002, 1_000..1_000]);
    }
}
