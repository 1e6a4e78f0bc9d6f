//! The committed offsets of one consumer group. `classic.rs` and `consumer.rs` decide who may commit.
//!
//! An offset that is sent in a transaction is pending until the transaction's marker. As in Kafka, the offset that was
//! sent last wins, whichever transaction commits last.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::commits::{CommitKey, Slot, TOMBSTONES_MAX};
use super::rows::{Budget, Key, Rows};
use crate::Marker;
use crate::names::TopicPartition;
use crate::wire::{
    ErrorCode, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic, OffsetFetchRequestTopic, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
    messages,
};

/// The offsets of one consumer group, by topic and partition.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Offsets {
    committed: BTreeMap<String, BTreeMap<i32, Committed>>,
    /// The offsets of open transactions, oldest first. All are newer than the committed offset.
    pub(super) pending: BTreeMap<TopicPartition, Vec<Pending>>,
}

messages! {
    pub(super) struct Committed {
        offset: i64 = -1,
        leader_epoch: i32 = -1,
        metadata: String,
        /// The log time of the commit.
        time_ms: u64,
        /// The position among all commits of this log. A pending offset has none yet.
        position: i64,
    }

    pub(super) struct Pending {
        producer_id: i64,
        offset: Committed,
    }
}

/// When offsets are sent, and in which transaction.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    pub(super) stamp_ms: u64,
    /// The producer of the transaction, or `None` for a plain commit.
    pub(super) producer_id: Option<i64>,
}

impl OffsetCommitRequest {
    /// Builds the topics of the response from the outcome of each partition.
    pub(crate) fn results(
        &self,
        mut outcome: impl FnMut(&str, &OffsetCommitRequestPartition) -> ErrorCode,
    ) -> Vec<OffsetCommitResponseTopic> {
        let topics = self.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| OffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: outcome(&topic.name, partition),
            });
            // The coordinator knows topics by name, so the id stays unset.
            OffsetCommitResponseTopic { topic_id: 0, name: topic.name.clone(), partitions: partitions.collect() }
        });
        topics.collect()
    }
}

impl Offsets {
    pub(super) fn is_empty(&self) -> bool {
        self.committed.is_empty() && self.pending.is_empty()
    }

    /// Stores the offsets of `request`, and returns a result for each. With a `producer_id`, they become pending.
    pub(super) fn commit(
        &mut self,
        rows: &mut Rows,
        request: &OffsetCommitRequest,
        Sent { stamp_ms, producer_id }: Sent,
        exists: &dyn Fn(&str, i32) -> bool,
    ) -> Vec<OffsetCommitResponseTopic> {
        let mut seen = BTreeSet::new();
        request.results(|topic, new| {
            let partition = new.partition_index;
            let metadata = new.committed_metadata.clone().unwrap_or_default();
            if !exists(topic, partition) {
                return ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
            }
            if metadata.len() > METADATA_BYTES_MAX {
                return ErrorCode::OFFSET_METADATA_TOO_LARGE;
            }
            let key = TopicPartition::new(topic, partition);
            // Each mention rewrites all pending offsets of the partition. Clients send a map, so they never repeat one.
            if producer_id.is_some() && !seen.insert(key.clone()) {
                return ErrorCode::INVALID_REQUEST;
            }
            // A plain commit replaces all pending offsets. A transaction replaces only its own.
            let is_transactional = producer_id.is_some();
            let mut pending =
                if is_transactional { self.pending.get(&key).cloned().unwrap_or_default() } else { Vec::new() };
            pending.retain(|other| Some(other.producer_id) != producer_id);
            // Only a commit that needs more memory is checked against the limit, so that consumers continue when it is
            // reached.
            let grows =
                !pending.is_empty() || self.get(topic, partition).is_none_or(|old| old.metadata.len() < metadata.len());
            let too_large = ErrorCode::INVALID_COMMIT_OFFSET_SIZE;
            if pending.len() >= PENDING_MAX {
                return too_large;
            } else if grows && let Err(code) = rows.check_capacity(&request.group_id, Budget::Offsets, too_large) {
                return code;
            }

            let offset = new.committed_offset;
            let leader_epoch = new.committed_leader_epoch;
            let new = Committed { offset, leader_epoch, metadata, time_ms: stamp_ms, position: 0 };
            match producer_id {
                Some(producer_id) => pending.push(Pending { producer_id, offset: new }),
                None => self.set_committed(rows, &request.group_id, &key, new),
            }
            self.set_pending(rows, &request.group_id, key, pending);
            ErrorCode::NONE
        })
    }

    /// Sets an offset without metadata. Like any commit, it replaces those that are pending.
    pub(super) fn set(&mut self, rows: &mut Rows, group_id: &str, key: TopicPartition, offset: i64, time_ms: u64) {
        self.set_committed(rows, group_id, &key, Committed { offset, time_ms, ..Committed::default() });
        self.set_pending(rows, group_id, key, Vec::new());
    }

    /// Ends the pending offsets of the marker's transaction. A commit also drops the older ones of other transactions.
    pub(super) fn write_marker(&mut self, rows: &mut Rows, group_id: &str, marker: Marker) {
        let position = |pending: &[Pending]| pending.iter().position(|sent| sent.producer_id == marker.producer_id);
        let affected =
            self.pending.iter().filter_map(|(key, pending)| Some((position(pending)?, key.clone(), pending.clone())));
        for (position, key, mut pending) in affected.collect::<Vec<_>>() {
            let sent = pending.remove(position);
            if marker.commit {
                pending.drain(..position);
                self.set_committed(rows, group_id, &key, sent.offset);
            }
            self.set_pending(rows, group_id, key, pending);
        }
    }

    /// Serves an OffsetFetch. `None` selects all partitions with an offset, and a duplicate is returned once.
    ///
    /// With `require_stable`, a partition that has a pending offset gets an error instead.
    pub(super) fn fetch(
        &self,
        topics: Option<&[OffsetFetchRequestTopic]>,
        require_stable: bool,
    ) -> Vec<OffsetFetchResponseTopic> {
        let mut wanted = BTreeMap::<&String, BTreeSet<&i32>>::new();
        match topics {
            Some(topics) => {
                for topic in topics {
                    wanted.entry(&topic.name).or_default().extend(&topic.partition_indexes);
                }
            }
            None => wanted.extend(self.committed.iter().map(|(name, partitions)| (name, partitions.keys().collect()))),
        }
        let topics = wanted.into_iter().map(|(name, partitions)| {
            let pending = self.pending.range(all_of(name));
            let unstable: BTreeSet<_> = pending.take_while(|_| require_stable).map(|(key, _)| key.index).collect();
            let partitions = partitions.into_iter().map(|&partition_index| {
                let is_stable = !unstable.contains(&partition_index);
                let found = self.get(name, partition_index).filter(|_| is_stable).cloned().unwrap_or_default();
                OffsetFetchResponsePartition {
                    partition_index,
                    committed_offset: found.offset,
                    committed_leader_epoch: found.leader_epoch,
                    metadata: Some(found.metadata),
                    error_code: if is_stable { ErrorCode::NONE } else { ErrorCode::UNSTABLE_OFFSET_COMMIT },
                }
            });
            OffsetFetchResponseTopic { topic_id: 0, name: name.clone(), partitions: partitions.collect() }
        });
        topics.collect()
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = (&String, &BTreeMap<i32, Committed>)> {
        self.committed.iter()
    }

    pub(super) fn insert(&mut self, topic: &str, partition: i32, committed: Committed) {
        self.committed.entry(topic.to_owned()).or_default().insert(partition, committed);
    }

    /// Removes the offsets of a topic. Only the first `tombstones_left` of them get a tombstone: an entry that wrote
    /// more than are kept would only spend time on removing them again.
    pub(super) fn remove_topic(&mut self, rows: &mut Rows, group_id: &str, topic: &str, tombstones_left: &mut usize) {
        if !self.pending.is_empty() {
            for (TopicPartition { index: partition, .. }, _) in self.pending.extract_if(all_of(topic), |_, _| true) {
                rows.delete(group_id, Key::Pending(topic, partition));
            }
        }
        let partitions = self.committed.remove(topic).unwrap_or_default();
        if let Some((&last, _)) = partitions.last_key_value() {
            rows.delete_offsets(group_id, topic, last);
        }
        for (partition, old) in partitions {
            if *tombstones_left > 0 {
                *tombstones_left -= 1;
                write_tombstone(rows, key_of(group_id, topic, partition), &old);
            } else {
                rows.commits.forget(old.position);
            }
        }
    }

    pub(super) fn clear(&mut self, rows: &mut Rows, group_id: &str) {
        for TopicPartition { topic, index: partition } in std::mem::take(&mut self.pending).into_keys() {
            rows.delete(group_id, Key::Pending(&topic, partition));
        }
        let mut tombstones_left = TOMBSTONES_MAX;
        while let Some(topic) = self.committed.keys().next().cloned() {
            self.remove_topic(rows, group_id, &topic, &mut tombstones_left);
        }
    }

    pub(super) fn remove(&mut self, rows: &mut Rows, group_id: &str, topic: &str, partition: i32) {
        self.set_pending(rows, group_id, TopicPartition::new(topic, partition), Vec::new());
        let Some(partitions) = self.committed.get_mut(topic) else { return };
        if let Some(old) = partitions.remove(&partition) {
            rows.delete(group_id, Key::Offset(topic, partition));
            write_tombstone(rows, key_of(group_id, topic, partition), &old);
        }
        if partitions.is_empty() {
            self.committed.remove(topic);
        }
    }

    pub(super) fn set_committed(&mut self, rows: &mut Rows, group_id: &str, key: &TopicPartition, new: Committed) {
        let TopicPartition { topic, index: partition } = key;
        let replaced = self.get(topic, *partition).map(|old| old.position);
        let (position, time_ms) = rows.commits.append(key_of(group_id, topic, *partition), new.time_ms, replaced);
        let new = Committed { position, time_ms, ..new };
        rows.put(group_id, Key::Offset(topic, *partition), &new);
        self.insert(topic, *partition, new);
    }

    fn set_pending(&mut self, rows: &mut Rows, group_id: &str, key: TopicPartition, pending: Vec<Pending>) {
        if !pending.is_empty() {
            rows.put(group_id, Key::Pending(&key.topic, key.index), &pending);
            self.pending.insert(key, pending);
        } else if self.pending.remove(&key).is_some() {
            rows.delete(group_id, Key::Pending(&key.topic, key.index));
        }
    }

    pub(super) fn get(&self, topic: &str, partition: i32) -> Option<&Committed> {
        self.committed.get(topic)?.get(&partition)
    }
}

pub(super) fn key_of(group_id: &str, topic: &str, partition: i32) -> CommitKey {
    CommitKey { group_id: group_id.into(), topic: topic.into(), partition }
}

/// Writes the tombstone of a deleted offset, from which readers of the commits learn of the deletion.
fn write_tombstone(rows: &mut Rows, key: CommitKey, old: &Committed) {
    let (position, tombstone) = rows.commits.delete(key, old.position);
    store_tombstone(rows, position, &tombstone);
}

/// Skips the positions that readers of the commits can have seen before a rewind. The gap ends with the tombstone of an
/// offset that cannot exist.
pub(super) fn skip_positions(rows: &mut Rows, ahead_of: &dyn Fn(i64) -> i64) {
    let end = rows.commits.end();
    // Without any commit, no reader has a position.
    if end > 0 {
        let position = ahead_of(end);
        let tombstone = rows.commits.skip_to(position, key_of("", "", 0));
        store_tombstone(rows, position, &tombstone);
    }
}

fn store_tombstone(rows: &mut Rows, position: i64, tombstone: &Slot) {
    rows.put(&tombstone.key.group_id, Key::Tombstone(position), tombstone);
    if let Some((position, oldest)) = rows.commits.pop_excess() {
        rows.delete(&oldest.key.group_id, Key::Tombstone(position));
    }
}

fn all_of(topic: &str) -> RangeInclusive<TopicPartition> {
    TopicPartition::new(topic, 0)..=TopicPartition::new(topic, i32::MAX)
}

/// The maximum number of open transactions with an offset for the same partition. More than one is unusual.
const PENDING_MAX: usize = 16;
/// Kafka's default for `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4096;
