//! How far consumer groups are behind the ends of their partitions.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Coordinator;

/// The offsets of topics and groups at one moment, by name. It lists each of them whole or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LagReport {
    /// Each topic with the offsets that its partitions hold.
    pub topics: Vec<(String, Vec<Range<i64>>)>,
    /// Including those without members.
    pub groups: Vec<ConsumerGroupLag>,
    /// Some were left out to bound the cost, or because their group did not answer.
    pub is_truncated: bool,
}

/// One group in a [`LagReport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerGroupLag {
    /// Any text that a client chose.
    pub id: String,
    /// How many consumers have joined.
    pub members: usize,
    /// Each topic with the partitions that have a committed offset.
    pub topics: Vec<(String, Vec<PartitionLag>)>,
}

/// A committed offset in a [`ConsumerGroupLag`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionLag {
    /// Counted from 0.
    pub partition: i32,
    /// The next offset that the group reads.
    pub committed: i64,
    /// The distance to the high watermark, at least 0. Before [`LagReport::merge`], -1 for a partition of another group.
    pub lag: i64,
}

impl LagReport {
    /// Combines the reports of all groups.
    pub fn merge(reports: Vec<Self>) -> Self {
        let (mut all, mut topics) = (Self::default(), BTreeMap::<_, Vec<Range<i64>>>::new());
        for report in reports {
            for (name, offsets) in report.topics {
                let known = topics.entry(name).or_insert_with(|| offsets.clone());
                known.iter_mut().zip(offsets).filter(|(_, new)| new.end > 0).for_each(|(old, new)| *old = new);
            }
            all.groups.extend(report.groups);
            all.is_truncated |= report.is_truncated;
        }
        for (topic, partitions) in all.groups.iter_mut().flat_map(|group| &mut group.topics) {
            partitions.retain_mut(|at| {
                let offsets = topics.get(topic).and_then(|offsets| offsets.get(at.partition as usize));
                at.lag = offsets.map_or(at.lag, |offsets| (offsets.end - at.committed).max(0));
                at.lag >= 0
            });
        }
        Self { topics: topics.into_iter().collect(), ..all }
    }
}

impl Coordinator {
    /// Reports on at most `rows_max` partitions, and on as many groups and offsets.
    ///
    /// `topics` are all names with their numbers of partitions. `offsets_of` returns what a partition holds.
    pub fn lag(
        &self,
        topics: impl Iterator<Item = (String, i32)>,
        offsets_of: impl Fn(&str, i32) -> Option<Range<i64>>,
        rows_max: usize,
    ) -> LagReport {
        let (mut report, mut rows) = (LagReport::default(), 0);
        for (topic, partitions) in topics {
            rows += partitions as usize;
            if rows > rows_max {
                break;
            }
            let offsets = (0..partitions).map(|index| offsets_of(&topic, index).unwrap_or(0..0)).collect();
            report.topics.push((topic, offsets));
        }
        report.is_truncated = std::mem::take(&mut rows) > rows_max;
        for (id, group) in &self.groups {
            rows += 1 + group.offsets.topics().map(|(_, partitions)| partitions.len()).sum::<usize>();
            if rows > rows_max {
                report.is_truncated = true;
                break;
            }
            let topics = group.offsets.topics().map(|(topic, partitions)| {
                let lags = partitions.iter().filter(|(_, at)| at.offset >= 0).map(|(&partition, at)| {
                    let lag = offsets_of(topic, partition).map_or(-1, |offsets| (offsets.end - at.offset).max(0));
                    PartitionLag { partition, committed: at.offset, lag }
                });
                (topic.clone(), lags.collect())
            });
            let members = group.members.len() + group.consumers.len();
            report.groups.push(ConsumerGroupLag { id: id.clone(), members, topics: topics.collect() });
        }
        report
    }
}
