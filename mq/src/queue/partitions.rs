//! All partitions that have records: their rows, the time index, and the memory that their chunks share.
//!
//! A chunk is sealed when it accepts no more batches, taken when `take_rows` has put it into a checkpoint, and
//! committed when `rows_done` reports that checkpoint as durable.
//!
//! `Queue` calls this file for each append, cleanup and checkpoint. The time index (`TIMES`) has a row for each MiB of
//! a partition, with the highest timestamp so far.
//!
//! Chunks are evicted in the order in which they were sealed, and only after they are committed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::ops::Range;

use bytes::Bytes;
use triune_storage::{StoreBatch, StoreError, StoreView, Table};

use super::cleanup::{Cleanup, Progress};
use super::delay::Schedule;
use super::partition::{Partition, Row, is_chunk_of_its_own};
use super::rows::{self, Malformed, PartitionId};
use crate::batch::BatchView;
use crate::tables;

/// The partitions of one group. One that has never had a record is not listed.
#[derive(Debug, Default)]
pub(super) struct Partitions {
    by_id: BTreeMap<PartitionId, Partition>,
    /// The size of all batches that have a local copy.
    stored_bytes: u64,
    chunks: Chunks,
    /// The partitions whose row has changed since the last `take_rows`.
    dirty: BTreeSet<PartitionId>,
    /// The partitions that were appended to since the last `take_changes`.
    grown: BTreeSet<PartitionId>,
    cleaned: Cleaned,
    /// The partitions for which the store may have chunks that are no longer needed.
    pub(super) pending_gc: BTreeSet<PartitionId>,
    /// Whether a topic was deleted since the last `take_changes`.
    topic_deleted: bool,
    /// The size of the batches that are not committed yet.
    unwritten_bytes: usize,
    taken: Taken,
}

/// The partitions that retention, compaction or a deletion has changed. One that got compacted chunks has the range
/// from their end to its own end, and the others have `None`.
type Cleaned = BTreeMap<PartitionId, Option<Range<i64>>>;

/// The sealed chunks in memory.
#[derive(Debug, Default)]
struct Chunks {
    /// Each chunk's partition and cost in bytes, oldest first.
    order: VecDeque<(PartitionId, usize)>,
    bytes: usize,
    /// By topic, the changes to `RECORDS` and `TIMES` that are not yet taken.
    rows: BTreeMap<u64, StoreBatch>,
}

/// What `take_rows` has returned since the last `rows_done`.
#[derive(Debug, Default)]
struct Taken {
    bytes: usize,
    /// How many chunks at the front of the order are taken or committed.
    chunks: usize,
    /// By topic, the keys in `RECORDS` and `TIMES`.
    keys: BTreeMap<u64, Vec<(Table, Bytes)>>,
    cleaned: Cleaned,
}

impl Partitions {
    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut all = Self::default();
        rows::load(view, tables::PARTITIONS, |key, row: Row| {
            let id = PartitionId::from_key(key).ok_or(Malformed)?;
            all.stored_bytes = all.stored_bytes.checked_add(row.bytes).ok_or(Malformed)?;
            all.by_id.insert(id, Partition::stored(row));
            Ok(())
        })?;
        rows::load(view, tables::CLEANUPS, |key, progress: Progress| {
            let id = PartitionId::from_key(key).ok_or(Malformed)?;
            all.by_id.get_mut(&id).ok_or(Malformed)?.committed_compacted_end = progress.compacted_end;
            all.set_progress(id, progress);
            Ok(())
        })?;
        // `set_progress` has marked the loaded rows as changed, but the store has them.
        all.cleaned.clear();
        Ok(all)
    }

    /// Returns the partition, or an empty one if it has never had a record.
    pub(super) fn get(&self, id: PartitionId) -> &Partition {
        self.by_id.get(&id).unwrap_or(const { &Partition::EMPTY })
    }

    /// Panics if the counts are wrong. `topics` are the numbers of the topics that exist.
    pub(super) fn check_invariants(&self, topics: &BTreeSet<u64>) {
        for (id, partition) in &self.by_id {
            assert!(topics.contains(&id.topic), "a partition has outlived its topic");
            partition.check_invariants();
        }
        assert_eq!(
            self.by_id.values().map(Partition::local_bytes).sum::<u64>(),
            self.stored_bytes,
            "the size is miscounted"
        );
        let in_memory: usize = self.chunks.order.iter().map(|(_, cost)| cost).sum();
        assert_eq!(in_memory, self.chunks.bytes, "the memory of the chunks is miscounted");
        assert!(self.taken.chunks <= self.chunks.order.len(), "a chunk has left memory before it was committed");
    }

    pub(super) const fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    pub(super) const fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes
    }

    /// The part of [`Self::unwritten_bytes`] that the next checkpoint takes.
    pub(super) const fn untaken_bytes(&self) -> usize {
        self.unwritten_bytes.saturating_sub(self.taken.bytes)
    }

    pub(super) fn changed(&self) -> usize {
        self.dirty.len()
    }

    /// Appends a batch, and returns the offsets of its records.
    pub(super) fn append(&mut self, id: PartitionId, batch: BatchView<'_>) -> Range<i64> {
        self.append_from(id, batch, 0)
    }

    /// Like [`Self::append`], and skips the offsets below `offset_min`. The result includes them.
    pub(super) fn append_from(&mut self, id: PartitionId, batch: BatchView<'_>, offset_min: i64) -> Range<i64> {
        let partition = self.by_id.entry(id).or_insert(Partition::EMPTY);
        if !partition.has_space_for(batch) {
            self.chunks.seal(id, partition);
        }
        let before = partition.end();
        partition.append(batch, before.end_offset.max(offset_min));
        if is_chunk_of_its_own(batch) {
            self.chunks.seal(id, partition);
        }
        let after = partition.end();
        let needs_time_row = before.bytes / TIME_INDEX_BYTES < after.bytes / TIME_INDEX_BYTES;
        if needs_time_row && let Some(timestamp_ms) = after.max_timestamp_ms {
            let mut row = after.end_offset.to_be_bytes().to_vec();
            // Retention uses only the rows that have a size, and removes everything up to an expired one. After a batch
            // without a timestamp the row has only an older batch's time, so it gets no size.
            if batch.max_timestamp_ms() > 0 {
                row.extend(after.bytes.to_be_bytes());
            }
            self.chunks.put(tables::TIMES, id, timestamp_ms, Some(row.into()));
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

    pub(super) fn set_progress(&mut self, id: PartitionId, progress: Progress) {
        let Some(partition) = self.by_id.get_mut(&id) else { return };
        self.stored_bytes -= partition.local_bytes();
        partition.set_progress(progress);
        self.stored_bytes += partition.local_bytes();
        self.cleaned.entry(id).or_default();
        self.pending_gc.insert(id);
    }

    pub(super) fn set_schedule(&mut self, id: PartitionId, schedule: Schedule) {
        if let Some(partition) = self.by_id.get_mut(&id) {
            partition.schedule = Some(schedule.into());
            self.dirty.insert(id);
        }
    }

    pub(super) fn record_gap(&mut self, id: PartitionId, gap: Range<i64>) {
        if let Some(partition) = self.by_id.get_mut(&id) {
            partition.gaps.push(gap);
            self.dirty.insert(id);
        }
    }

    /// Notes that the newest batch, which begins at `base_offset`, has arrived well after its timestamp.
    pub(super) fn record_late(
        &mut self,
        id: PartitionId,
        base_offset: i64,
        arrived_ms: i64,
        retention_ms: Option<i64>,
    ) {
        if let Some(partition) = self.by_id.get_mut(&id) {
            let (start_offset, end_offset) = (partition.start_offset(), partition.end_offset());
            partition.late.forget_below(start_offset);
            partition.late.record(base_offset..end_offset, arrived_ms, retention_ms);
            self.dirty.insert(id);
        }
    }

    /// Applies a cleanup: its progress, and the compacted chunk if it has one.
    pub(super) fn clean(&mut self, id: PartitionId, cleanup: &Cleanup) {
        self.set_progress(id, cleanup.progress);
        let Some(last) = BatchView::all(&cleanup.chunk).last() else { return };
        for end in &cleanup.replaced {
            self.chunks.put(tables::RECORDS, id.compacted(), *end, None);
        }
        self.chunks.put(tables::RECORDS, id.compacted(), last.end_offset(), Some(cleanup.chunk.clone()));
        self.unwritten_bytes += cleanup.chunk.len();
        self.cleaned.insert(id, Some(cleanup.progress.compacted_end..self.get(id).end_offset()));
    }

    /// Whether the partition has compacted chunks that the store does not have yet.
    pub(super) fn has_uncommitted_compaction(&self, id: PartitionId) -> bool {
        [&self.cleaned, &self.taken.cleaned].iter().any(|cleaned| cleaned.get(&id).is_some_and(Option::is_some))
    }

    /// Whether any partition has compacted chunks for the next checkpoint.
    pub(super) fn has_untaken_compaction(&self) -> bool {
        self.cleaned.values().any(Option::is_some)
    }

    pub(super) fn delete_topic(&mut self, topic: u64) {
        for (id, partition) in self.by_id.extract_if(PartitionId::all_of(topic), |_, _| true) {
            self.stored_bytes -= partition.local_bytes();
            // The partition is gone, so `take_rows` removes its rows in `CLEANUPS` and `PARTITIONS`.
            self.cleaned.insert(id, None);
            self.dirty.insert(id);
            self.grown.remove(&id);
        }
        self.topic_deleted = true;
        // Garbage collection deletes only the rows that it finds in the store. A checkpoint that a full disk has
        // rejected is committed later, perhaps after garbage collection, and would leave rows of this topic forever. So
        // each taken row gets a removal here.
        let keys = self.taken.keys.remove(&topic).unwrap_or_default();
        let ops = keys.into_iter().map(|(table, key)| (table, key, None)).collect();
        self.chunks.rows.insert(topic, StoreBatch { ops });
    }

    /// Returns the partitions that grew since the last call, and whether a topic was deleted.
    pub(super) fn take_changes(&mut self) -> (BTreeSet<PartitionId>, bool) {
        (take(&mut self.grown), take(&mut self.topic_deleted))
    }

    /// Seals the changed partitions, and appends all changed rows.
    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        for id in take(&mut self.dirty) {
            self.seal(id);
            let row = self.by_id.get(&id).map(|partition| rows::encode(&partition.row()));
            batch.ops.push((tables::PARTITIONS, id.key(), row));
        }
        for (id, uncompacted) in take(&mut self.cleaned) {
            let row = self.by_id.get(&id).map(|partition| rows::encode(&partition.progress()));
            batch.ops.push((tables::CLEANUPS, id.key(), row));
            let taken = self.taken.cleaned.entry(id).or_default();
            if uncompacted.is_some() {
                *taken = uncompacted;
            }
        }
        for (topic, rows) in take(&mut self.chunks.rows) {
            let keys = rows.ops.iter().map(|(table, key, _)| (*table, key.clone()));
            self.taken.keys.entry(topic).or_default().extend(keys);
            batch.ops.extend(rows.ops);
        }
        self.taken.bytes = self.unwritten_bytes;
        self.taken.chunks = self.chunks.order.len();
    }

    /// Records that all taken rows are committed, and evicts committed chunks until `recent_bytes_max` remain.
    pub(super) fn rows_done(&mut self, recent_bytes_max: usize) {
        let taken = take(&mut self.taken);
        self.unwritten_bytes -= taken.bytes;
        for (id, uncompacted) in taken.cleaned {
            let Some(partition) = self.by_id.get_mut(&id) else { continue };
            if let Some(Range { start, end }) = uncompacted {
                partition.committed_compacted_end = start;
                partition.end_at_compaction = end;
            }
            // The previous garbage collection pass could not see the chunks of this checkpoint.
            self.pending_gc.insert(id);
        }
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
        self.put(tables::RECORDS, id, partition.end_offset(), Some(chunk));
    }

    /// Adds a row, or its removal, to the next checkpoint. `number` is the offset or the timestamp in its key.
    fn put(&mut self, table: Table, id: PartitionId, number: i64, value: Option<Bytes>) {
        self.rows.entry(id.topic).or_default().ops.push((table, id.key_with(number), value));
    }
}

/// The distance between two rows of the time index, and so about the most that a search by time reads.
const TIME_INDEX_BYTES: u64 = 1 << 20;

/// An estimate of the bookkeeping for a chunk in memory.
const CHUNK_OVERHEAD_BYTES: usize = 192;
