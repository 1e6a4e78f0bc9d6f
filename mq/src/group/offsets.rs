//! The committed offsets of one group. The group decides who may commit.

use std::collections::{BTreeMap, BTreeSet};

use super::rows::{Budget, Key, Rows};
use crate::wire::{
    ErrorCode, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic, OffsetFetchRequestTopic, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
    messages,
};

/// By topic and partition.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Offsets(BTreeMap<String, BTreeMap<i32, Committed>>);

messages! {
    pub(super) struct Committed {
        offset: i64 = -1,
        leader_epoch: i32 = -1,
        metadata: String,
    }
}

impl OffsetCommitRequest {
    /// Builds the topics of the response from the outcome of each partition.
    pub fn results(
        &self,
        mut outcome: impl FnMut(&str, &OffsetCommitRequestPartition) -> ErrorCode,
    ) -> Vec<OffsetCommitResponseTopic> {
        let topics = self.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| OffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: outcome(&topic.name, partition),
            });
            OffsetCommitResponseTopic { name: topic.name.clone(), partitions: partitions.collect() }
        });
        topics.collect()
    }
}

impl Offsets {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn commit(
        &mut self,
        rows: &mut Rows,
        request: &OffsetCommitRequest,
        exists: &dyn Fn(&str, i32) -> bool,
    ) -> Vec<OffsetCommitResponseTopic> {
        request.results(|topic, new| {
            let (partition, metadata) = (new.partition_index, new.committed_metadata.clone().unwrap_or_default());
            if !exists(topic, partition) {
                return ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
            }
            if metadata.len() > METADATA_BYTES_MAX {
                return ErrorCode::OFFSET_METADATA_TOO_LARGE;
            }
            if rows.are_full(&request.group_id, Budget::Offsets)
                && self.get(topic, partition).is_none_or(|old| old.metadata.len() < metadata.len())
            {
                return ErrorCode::INVALID_COMMIT_OFFSET_SIZE;
            }
            let new = Committed { offset: new.committed_offset, leader_epoch: new.committed_leader_epoch, metadata };
            rows.put(&request.group_id, Key::Offset(topic, partition), &new);
            self.insert(topic, partition, new);
            ErrorCode::NONE
        })
    }

    /// `None` selects all partitions with an offset. A partition that is named twice is answered once.
    pub(super) fn fetch(&self, topics: Option<&[OffsetFetchRequestTopic]>) -> Vec<OffsetFetchResponseTopic> {
        let mut wanted = BTreeMap::<&String, BTreeSet<&i32>>::new();
        match topics {
            Some(topics) => {
                for topic in topics {
                    wanted.entry(&topic.name).or_default().extend(&topic.partition_indexes);
                }
            }
            None => wanted.extend(self.0.iter().map(|(name, partitions)| (name, partitions.keys().collect()))),
        }
        let topics = wanted.into_iter().map(|(name, partitions)| {
            let partitions = partitions.into_iter().map(|&partition_index| {
                let found = self.get(name, partition_index).cloned().unwrap_or_default();
                OffsetFetchResponsePartition {
                    partition_index,
                    committed_offset: found.offset,
                    committed_leader_epoch: found.leader_epoch,
                    metadata: Some(found.metadata),
                    error_code: ErrorCode::NONE,
                }
            });
            OffsetFetchResponseTopic { name: name.clone(), partitions: partitions.collect() }
        });
        topics.collect()
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = (&String, &BTreeMap<i32, Committed>)> {
        self.0.iter()
    }

    pub(super) fn insert(&mut self, topic: &str, partition: i32, committed: Committed) {
        self.0.entry(topic.to_owned()).or_default().insert(partition, committed);
    }

    pub(super) fn remove_topic(&mut self, rows: &mut Rows, group_id: &str, topic: &str) {
        for partition in self.0.remove(topic).unwrap_or_default().into_keys() {
            rows.delete(group_id, Key::Offset(topic, partition));
        }
    }

    pub(super) fn clear(&mut self, rows: &mut Rows, group_id: &str) {
        while let Some(topic) = self.0.keys().next().cloned() {
            self.remove_topic(rows, group_id, &topic);
        }
    }

    fn get(&self, topic: &str, partition: i32) -> Option<&Committed> {
        self.0.get(topic)?.get(&partition)
    }
}

/// Kafka's default for `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4096;
