//! All partitions that have records: their rows, the time index, and the memory that their chunks share.
//!
//! Chunks leave memory in the order in which they were sealed, and only after they are committed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::ops::Range;

use bytes::Bytes;
use triune_storage::{StoreBatch, StoreError, StoreView, Table};

use super::partition::{Partition, Prefix};
use super::rows::{self, PartitionId};
use crate::batch::BatchView;
use crate::tables;

#[derive(Debug, Default)]
pub(super) struct Partitions {
    by_id: BTreeMap<PartitionId, Partition>,
    stored_bytes: u64,
    chunks: Chunks,
    /// Changed since the last `take_rows`.
    dirty: BTreeSet<PartitionId>,
    /// Appended to since the last `take_changes`.
    grown: BTreeSet<PartitionId>,
    topic_deleted: bool,
    unwritten_bytes: usize,
    taken: Taken,
}

/// The sealed chunks in memory.
#[derive(Debug, Default)]
struct Chunks {
    /// Each chunk's partition and cost in bytes, oldest first.
    order: VecDeque<(PartitionId, usize)>,
    bytes: usize,
    /// By topic, the changes to `RECORDS` and `TIMES` that are not yet taken.
    rows: BTreeMap<u64, StoreBatch>,
}

/// What `take_rows` has handed out since the last `rows_done`.
#[derive(Debug, Default)]
struct Taken {
    bytes: usize,
    /// How many chunks at the front of the order are taken or committed.
    chunks: usize,
    /// By topic, the keys in `RECORDS` and `TIMES`.
    keys: BTreeMap<u64, Vec<(Table, Bytes)>>,
}

impl Partitions {
    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut all = Self::default();
        rows::load(view, tables::PARTITIONS, |key, end: Prefix| {
            all.stored_bytes = all.stored_bytes.checked_add(end.bytes)?;
            all.by_id.insert(PartitionId::from_key(key)?, Partition::stored(end));
            Some(())
        })?;
        Ok(all)
    }

    pub(super) fn get(&self, id: PartitionId) -> &Partition {
        self.by_id.get(&id).unwrap_or(const { &Partition::EMPTY })
    }

    pub(super) const fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    pub(super) const fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes
    }

    /// Returns the offsets of the batch's records.
    pub(super) fn append(&mut self, id: PartitionId, batch: BatchView<'_>) -> Range<i64> {
        let partition = self.by_id.entry(id).or_insert(Partition::EMPTY);
        if !partition.has_room_for(batch) {
            self.chunks.seal(id, partition);
        }
        let before = partition.end();
        partition.append(batch);
        let after = partition.end();
        if before.bytes / TIME_INDEX_BYTES < after.bytes / TIME_INDEX_BYTES
            && let Some(timestamp_ms) = after.max_timestamp_ms
        {
            self.chunks.put(tables::TIMES, id, timestamp_ms, Bytes::copy_from_slice(&after.end_offset.to_be_bytes()));
        }
        self.stored_bytes += batch.len() as u64;
        self.unwritten_bytes += batch.len();
        self.dirty.insert(id);
        self.grown.insert(id);
        before.end_offset..after.end_offset
    }

    pub(super) fn seal(&mut self, id: PartitionId) {
        if let Some(partition) = self.by_id.get_mut(&id) {
            self.chunks.seal(id, partition);
        }
    }

    pub(super) fn delete_topic(&mut self, topic: u64) {
        for (id, partition) in self.by_id.extract_if(PartitionId::all_of(topic), |_, _| true) {
            self.stored_bytes -= partition.end().bytes;
            self.dirty.insert(id);
            self.grown.remove(&id);
        }
        self.topic_deleted = true;
        // A sweep finds only committed rows. Rows that a full disk rejects come back later, so cancel them here.
        let keys = self.taken.keys.remove(&topic).unwrap_or_default();
        let ops = keys.into_iter().map(|(table, key)| (table, key, None)).collect();
        self.chunks.rows.insert(topic, StoreBatch { ops });
    }

    /// Returns the partitions that grew since the last call, and whether a topic was deleted.
    pub(super) fn take_changes(&mut self) -> (BTreeSet<PartitionId>, bool) {
        (take(&mut self.grown), take(&mut self.topic_deleted))
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        for id in take(&mut self.dirty) {
            self.seal(id);
            let row = self.by_id.get(&id).map(|partition| rows::encode(&partition.end()));
            batch.ops.push((tables::PARTITIONS, id.key(), row));
        }
        for (topic, rows) in take(&mut self.chunks.rows) {
            let keys = rows.ops.iter().map(|(table, key, _)| (*table, key.clone()));
            self.taken.keys.entry(topic).or_default().extend(keys);
            batch.ops.extend(rows.ops);
        }
        self.taken.bytes = self.unwritten_bytes;
        self.taken.chunks = self.chunks.order.len();
    }

    pub(super) fn rows_done(&mut self, recent_bytes_max: usize) {
        let taken = take(&mut self.taken);
        self.unwritten_bytes -= taken.bytes;
        for _ in 0..taken.chunks {
            if self.chunks.bytes <= recent_bytes_max {
                break;
            }
            let (id, cost) = self.chunks.order.pop_front().expect("taken chunks stay until they are committed");
            self.chunks.bytes -= cost;
            if let Some(partition) = self.by_id.get_mut(&id) {
                partition.evict_oldest();
            }
        }
    }
}

impl Chunks {
    fn seal(&mut self, id: PartitionId, partition: &mut Partition) {
        let Some(chunk) = partition.seal() else { return };
        let cost = chunk.len() + CHUNK_OVERHEAD_BYTES;
        self.order.push_back((id, cost));
        self.bytes += cost;
        self.put(tables::RECORDS, id, partition.end_offset(), chunk);
    }

    fn put(&mut self, table: Table, id: PartitionId, number: i64, value: Bytes) {
        self.rows.entry(id.topic).or_default().ops.push((table, id.key_with(number), Some(value)));
    }
}

/// The distance between two rows of the time index, and so about the most that a search by time reads.
const TIME_INDEX_BYTES: u64 = 1 << 20;

/// An estimate of the bookkeeping for a chunk in memory.
const CHUNK_OVERHEAD_BYTES: usize = 192;
