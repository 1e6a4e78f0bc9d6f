//! What partitions know about Kafka transactions (KIP-98). [`crate::transaction`] decides their outcomes.
//!
//! The queue calls `begin` when it appends a transactional batch, and the coordinator calls `write_marker`. Fetches,
//! the cleaner and the scheduler of delayed records read the result.
//!
//! ```text
//!  a  b  a  ABORT a  c  b  COMMIT b  c          (letters are producers)
//!  └─ aborted ──┘    ▲                  ▲
//!            last stable offset   high watermark
//! ```
//! 1. A producer's first transactional batch opens a transaction in the partition, and a marker ends it.
//! 2. The last stable offset is the start of the oldest open transaction. `read_committed` stops there.
//! 3. Aborted records stay in the partition. A fetch lists their transactions, and the consumer skips them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use triune_storage::{StoreBatch, StoreError, StoreView, Table};

use super::Queue;
use super::rows::{self, Malformed, PartitionId};
use crate::batch::BatchView;
use crate::wire::{ErrorCode, PartitionProducers, ProducerState, TopicPartitions, TopicProducers};
use crate::{Batch, Marker, Sequence, tables};

/// An aborted transaction in one partition. It reaches up to the producer's next marker.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Aborted {
    /// The producer of the transaction. The batches of other producers in between are not affected.
    #[prost(int64, tag = "1")]
    pub producer_id: i64,
    /// Where the transaction begins. It may be below the offset that was fetched.
    #[prost(int64, tag = "2")]
    pub first_offset: i64,
    /// The last stable offset after the marker. No transaction that ends later starts below it.
    #[prost(int64, tag = "3")]
    stable_offset: i64,
}

/// A partition, and an offset or a producer id.
type Key = (PartitionId, i64);

/// The open and the aborted transactions of all partitions.
#[derive(Debug, Default)]
pub(super) struct Isolation {
    /// The first offsets of open transactions, by producer id.
    open: BTreeMap<Key, i64>,
    /// The first offsets of open transactions in their order, to find the oldest one.
    first_offsets: BTreeSet<Key>,
    /// The aborted transactions, by the offset of their marker.
    aborted: BTreeMap<Key, Aborted>,
    changed_rows: BTreeMap<(Table, Key), Option<Bytes>>,
}

/// Aborted transactions of one partition: their first offsets, by producer id and the offset of the marker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AbortedRanges(BTreeMap<(i64, i64), i64>);

impl AbortedRanges {
    /// Whether the batch belongs to one of these transactions.
    pub(super) fn contain(&self, batch: BatchView<'_>) -> bool {
        let Some(Sequence { producer_id, .. }) = batch.sequence() else { return false };
        let offset = batch.base_offset();
        let next_abort = self.0.range((producer_id, offset)..=(producer_id, i64::MAX)).next();
        next_abort.is_some_and(|(_, first_offset)| *first_offset <= offset)
    }
}

impl Queue {
    /// Ends the producer's transaction in a partition, if this group holds it. A marker takes one offset.
    pub(crate) fn write_marker(&mut self, topic: &str, partition: i32, marker: Marker, now_ms: u64) {
        let Ok(id) = self.topics.partition(topic, partition) else { return };
        let offset =
            self.push(id, Batch::of_marker(marker, self.wall_time_ms(now_ms).cast_signed()).view()).base_offset;
        self.isolation.end(id, marker, offset);
        self.producers.on_marker(id, marker);
        self.drop_producers(now_ms);
    }

    /// Lists the idempotent and transactional producers that partitions remember. A duplicate partition is omitted.
    pub(crate) fn describe_producers(&self, topics: Vec<TopicPartitions>) -> Vec<TopicProducers> {
        let mut described = Vec::with_capacity(topics.len());
        let mut seen = BTreeMap::<_, BTreeSet<_>>::new();
        for TopicPartitions { name, partitions: indexes } in topics {
            let seen = seen.entry(name.clone()).or_default();
            let mut partitions = Vec::new();
            for index in indexes {
                if seen.insert(index) {
                    partitions.push(self.describe_partition_producers(&name, index));
                }
            }
            described.push(TopicProducers { name, partitions });
        }
        described
    }

    fn describe_partition_producers(&self, topic: &str, partition_index: i32) -> PartitionProducers {
        let blank = PartitionProducers { partition_index, ..Default::default() };
        let Ok(id) = self.topics.partition(topic, partition_index) else {
            let error_code = if self.has_partition(topic, partition_index) {
                ErrorCode::NOT_LEADER_OR_FOLLOWER
            } else {
                ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
            };
            return PartitionProducers { error_code, ..blank };
        };
        let states = self.producers.describe(id).map(|state| ProducerState {
            current_txn_start_offset: self.isolation.first_offset(id, state.producer_id).unwrap_or(-1),
            ..state
        });
        PartitionProducers { active_producers: states.collect(), ..blank }
    }

    /// Whether the partition exists, in any group.
    pub(crate) fn has_partition(&self, topic: &str, partition: i32) -> bool {
        self.group_of(topic, partition).is_some()
    }

    /// Checks that the partition exists and is in this group.
    pub(crate) fn check_local(&self, topic: &str, partition: i32) -> Result<(), crate::QueueError> {
        self.topics.partition(topic, partition).map(drop)
    }

    pub(super) fn last_stable_offset(&self, id: PartitionId) -> i64 {
        let partition = self.partitions.get(id);
        self.isolation.oldest_open(id).unwrap_or(partition.end_offset()).max(partition.start_offset())
    }
}

impl Isolation {
    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut all = Self::default();
        rows::load(view, tables::OPEN_TRANSACTIONS, |key, first_offset: i64| {
            let (id, producer_id) = PartitionId::from_key_with(key).ok_or(Malformed)?;
            all.begin(id, producer_id, first_offset);
            Ok(())
        })?;
        rows::load(view, tables::ABORTED_TRANSACTIONS, |key, aborted: Aborted| {
            all.aborted.insert(PartitionId::from_key_with(key).ok_or(Malformed)?, aborted);
            Ok(())
        })?;
        all.changed_rows.clear();
        Ok(all)
    }

    pub(super) fn check_invariants(&self, end_offset: impl Fn(PartitionId) -> i64) {
        let first_offsets: BTreeSet<_> = self.open.iter().map(|((id, _), first)| (*id, *first)).collect();
        assert_eq!(first_offsets, self.first_offsets, "the last stable offsets miss a transaction, or wait for none");
        assert!(
            first_offsets.iter().all(|(id, first)| *first < end_offset(*id)),
            "a transaction is open without a batch"
        );
        for ((id, marker), aborted) in &self.aborted {
            assert!(aborted.first_offset < *marker && *marker < end_offset(*id), "an abort is outside its partition");
        }
    }

    /// Returns where the producer's open transaction begins in the partition, if it has one.
    pub(super) fn first_offset(&self, id: PartitionId, producer_id: i64) -> Option<i64> {
        self.open.get(&(id, producer_id)).copied()
    }

    /// Opens the producer's transaction at `offset`, unless it is already open.
    pub(super) fn begin(&mut self, id: PartitionId, producer_id: i64, offset: i64) {
        if self.first_offset(id, producer_id).is_none() {
            self.open.insert((id, producer_id), offset);
            self.first_offsets.insert((id, offset));
            self.changed_rows.insert((tables::OPEN_TRANSACTIONS, (id, producer_id)), Some(rows::encode(&offset)));
        }
    }

    /// Lists the aborted transactions that overlap `offsets`, by first offset. If there are many, it shortens
    /// `offsets`.
    pub(super) fn aborted(&self, id: PartitionId, offsets: &mut Range<i64>) -> Vec<Aborted> {
        let mut found = Vec::new();
        for ((_, marker_offset), aborted) in self.aborted.range((id, offsets.start)..=(id, i64::MAX)) {
            if aborted.first_offset < offsets.end {
                found.push(*aborted);
            }
            if found.len() == ABORTED_PER_READ {
                offsets.end = offsets.end.min(marker_offset + 1);
            }
            // No transaction with a later marker begins within the offsets.
            if aborted.stable_offset >= offsets.end {
                break;
            }
        }
        found.sort_unstable_by_key(|aborted| aborted.first_offset);
        found
    }

    /// Returns the aborted transactions whose markers are at or above `offset`.
    pub(super) fn aborted_from(&self, id: PartitionId, offset: i64) -> AbortedRanges {
        let found = self.aborted.range((id, offset)..=(id, i64::MAX));
        AbortedRanges(
            found.map(|((_, marker), aborted)| ((aborted.producer_id, *marker), aborted.first_offset)).collect(),
        )
    }

    pub(super) fn delete_topic(&mut self, topic: u64) {
        let ids = PartitionId::all_of(topic);
        let keys = (ids.start, 0)..(ids.end, 0);
        for (key @ (id, _), first_offset) in self.open.extract_if(keys.clone(), |_, _| true) {
            self.first_offsets.remove(&(id, first_offset));
            self.changed_rows.insert((tables::OPEN_TRANSACTIONS, key), None);
        }
        self.forget_aborted(keys);
    }

    /// Drops the aborted transactions whose markers were deleted.
    pub(super) fn forget_aborted(&mut self, markers: Range<Key>) {
        for (key, _) in self.aborted.extract_if(markers, |_, _| true) {
            self.changed_rows.insert((tables::ABORTED_TRANSACTIONS, key), None);
        }
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        let changed = std::mem::take(&mut self.changed_rows).into_iter();
        batch.ops.extend(changed.map(|((table, (id, number)), row)| (table, id.key_with(number), row)));
    }

    /// Closes the producer's transaction with the marker at `offset`.
    fn end(&mut self, id: PartitionId, Marker { producer_id, commit, .. }: Marker, offset: i64) {
        let Some(first_offset) = self.open.remove(&(id, producer_id)) else { return };
        self.first_offsets.remove(&(id, first_offset));
        self.changed_rows.insert((tables::OPEN_TRANSACTIONS, (id, producer_id)), None);
        if !commit {
            let aborted =
                Aborted { producer_id, first_offset, stable_offset: self.oldest_open(id).unwrap_or(offset + 1) };
            self.aborted.insert((id, offset), aborted);
            self.changed_rows.insert((tables::ABORTED_TRANSACTIONS, (id, offset)), Some(rows::encode(&aborted)));
        }
    }

    fn oldest_open(&self, id: PartitionId) -> Option<i64> {
        self.first_offsets.range((id, 0)..=(id, i64::MAX)).next().map(|(_, offset)| *offset)
    }
}

/// The approximate maximum number of aborted transactions in one fetch. The list is made before the size of the read is
/// known, and could otherwise cover the whole partition.
const ABORTED_PER_READ: usize = if cfg!(test) { 3 } else { 500 };
