//! Consumer lag, for the metrics and the console.
//!
//! A consumer group is in group 0, but the partitions that it reads may be in data groups. So group 0 builds a
//! [`LagReport`] of what it has. The caller adds the offsets of the other partitions, and calls [`LagReport::complete`].

use std::collections::BTreeMap;
use std::ops::Range;

use super::Coordinator;
use crate::gaps::Gaps;

/// The offsets of topics and consumer groups at one moment, by name. It lists each of them whole or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LagReport {
    /// Each topic with the range of offsets in each of its partitions.
    pub topics: Vec<(String, Vec<Range<i64>>)>,
    /// The consumer groups, including those without members.
    pub groups: Vec<ConsumerGroupLag>,
    /// Whether topics or consumer groups were omitted to bound the cost, or because their log did not respond.
    pub is_truncated: bool,
    pub(crate) gaps: GapsByPartition,
}

/// The partitions that have gaps, by topic and index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GapsByPartition(BTreeMap<String, BTreeMap<i32, Gaps>>);

/// One consumer group in a [`LagReport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerGroupLag {
    /// The consumer group's id, which can be any text that a client chose.
    pub id: String,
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
    /// The next offset that the consumer group reads.
    pub committed: i64,
    /// The distance to the high watermark, at least 0, without the gaps of restores. Before the reports are merged, it
    /// includes them, and is -1 for a partition of another log.
    pub lag: i64,
}

impl LagReport {
    /// Adds the gaps of all partitions that the report mentions.
    pub(crate) fn add_gaps<'a>(&mut self, gaps_of: impl Fn(&str, i32) -> &'a Gaps) {
        for (topic, offsets) in &self.topics {
            for index in 0..offsets.len() as i32 {
                self.gaps.insert(topic, index, gaps_of(topic, index));
            }
        }
        // Consumer groups can have offsets in the topics that were omitted.
        if self.is_truncated {
            for (topic, partitions) in self.groups.iter().flat_map(|group| &group.topics) {
                for at in partitions {
                    self.gaps.insert(topic, at.partition, gaps_of(topic, at.partition));
                }
            }
        }
    }

    /// Computes the lag from the offsets and the gaps, and omits the partitions whose end is unknown.
    pub(crate) fn complete(mut self) -> Self {
        let mut topics = BTreeMap::from_iter(std::mem::take(&mut self.topics));
        for (topic, partitions) in self.groups.iter_mut().flat_map(|group| &mut group.topics) {
            for at in partitions.iter_mut() {
                if let Some(offsets) = topics.get(topic).and_then(|offsets| offsets.get(at.partition as usize)) {
                    at.lag = (offsets.end - at.committed).max(0);
                }
            }
            // A lag that is still -1 belongs to a partition that the report lacks.
            partitions.retain(|at| at.lag >= 0);
            for at in partitions {
                let gaps = self.gaps.get(topic, at.partition);
                at.lag = gaps.count_outside(at.committed..at.committed + at.lag);
                at.committed = gaps.skip(at.committed);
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
    /// Reports on at most `rows_max` partitions, and on as many consumer groups and offsets.
    ///
    /// `topics` are all names with their numbers of partitions. `offsets_of` returns the range of a local partition.
    pub(crate) fn lag(
        &self,
        topics: impl Iterator<Item = (String, i32)>,
        offsets_of: impl Fn(&str, i32) -> Option<Range<i64>>,
        rows_max: usize,
    ) -> LagReport {
        let mut report = LagReport::default();
        let mut rows = 0;
        for (topic, partitions) in topics {
            rows += partitions as usize;
            if rows > rows_max {
                break;
            }
            let offsets = (0..partitions).map(|index| offsets_of(&topic, index).unwrap_or(0..0)).collect();
            report.topics.push((topic, offsets));
        }
        report.is_truncated = rows > rows_max;

        let mut rows = 0;
        for (id, group) in &self.groups {
            rows += 1 + group.offsets.topics().map(|(_, partitions)| partitions.len()).sum::<usize>();
            if rows > rows_max {
                report.is_truncated = true;
                break;
            }
            let topics = group.offsets.topics().map(|(topic, partitions)| {
                // A client can commit -1, which means no offset.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_leaves_out_a_gap() {
        let mut gaps = Gaps::NONE;
        gaps.push(5..1_000);
        let mut owner = LagReport { topics: vec![("t".into(), vec![0..1_002, 5..1_000])], ..LagReport::default() };
        owner.add_gaps(|_, _| &gaps);
        let at = |partition, committed, lag| PartitionLag { partition, committed, lag };
        let topics = vec![("t".into(), vec![at(0, 4, -1), at(1, 5, -1)])];
        let groups = vec![ConsumerGroupLag { id: "g".into(), members: 0, topics }];

        let merged = LagReport { groups, ..owner }.complete();
        assert_eq!(merged.groups[0].topics[0].1, [at(0, 4, 3), at(1, 1_000, 0)]);
        assert_eq!(merged.topics[0].1, [0..1_002, 1_000..1_000]);
    }
}
