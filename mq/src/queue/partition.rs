//! One partition: its end, and its newest batches in memory.
//!
//! Each chunk is one row in the store. The open chunk receives appends. It is sealed when it is full or a checkpoint
//! needs it, and evicted from memory some time after the store has it. `partitions.rs` decides when.
//!
//! ```text
//! 0 ── only in the store ──┬── sealed chunks ──┬── open chunk ──┐
//!                       evicted                                end
//! ```
//! An append copies the batch into the open chunk. The original is shared with the log and cannot be given its offset,
//! and it may be a small slice that keeps a large network buffer alive. A sealed chunk goes to the store and to
//! consumers without another copy.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;

use super::cleanup::Progress;
use super::delay::Schedule;
use super::late::LateArrivals;
use super::rows::Prefix;
use crate::batch::BatchView;
use crate::gaps::Gaps;

/// The state of one partition. A [`Prefix`] describes all its records below some offset.
#[derive(Debug)]
pub(super) struct Partition {
    /// The records that were evicted from memory.
    evicted: Prefix,
    /// Each chunk with the prefix that it ends.
    sealed: VecDeque<(Prefix, Bytes)>,
    /// The newest batches, which are not sealed yet.
    open: Vec<u8>,
    /// All records that were ever appended.
    end: Prefix,
    /// The progress of retention and compaction. `None` before the first of them.
    progress: Option<Box<Progress>>,
    /// Which records have been moved to the target. Only a delay topic has it.
    pub(super) schedule: Option<Box<Schedule>>,
    pub(super) gaps: Gaps,
    pub(super) late: LateArrivals,
    /// Below this offset the store has compacted chunks, so those in memory are outdated.
    pub(super) committed_compacted_end: i64,
    /// The partition's end offset when its last compacted chunk was applied, or 0 if there was none since loading.
    /// Reads below it go to the store, even if memory has the chunks. A read takes from only one of the two, and the
    /// compacted chunks may end in an empty batch. The store's read then continues to the next record.
    pub(super) end_at_compaction: i64,
}

/// A row of [`crate::tables::PARTITIONS`]. The first fields are the [`Prefix`] of the whole partition.
#[derive(Message)]
pub(super) struct Row {
    #[prost(int64, tag = "1")]
    end_offset: i64,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    #[prost(int64, optional, tag = "3")]
    max_timestamp_ms: Option<i64>,
    #[prost(message, optional, boxed, tag = "5")]
    schedule: Option<Box<Schedule>>,
    #[prost(message, optional, tag = "6")]
    gaps: Option<Gaps>,
    #[prost(message, optional, tag = "7")]
    late: Option<LateArrivals>,
}

impl Partition {
    pub(super) const EMPTY: Self = Self::ending_at(Prefix { end_offset: 0, bytes: 0, max_timestamp_ms: None });

    /// Creates a partition whose records are all in the store.
    pub(super) fn stored(Row { end_offset, bytes, max_timestamp_ms, schedule, gaps, late }: Row) -> Self {
        let (gaps, late) = (gaps.unwrap_or_default(), late.unwrap_or_default());
        Self { schedule, gaps, late, ..Self::ending_at(Prefix { end_offset, bytes, max_timestamp_ms }) }
    }

    pub(super) fn row(&self) -> Row {
        let Prefix { end_offset, bytes, max_timestamp_ms } = self.end;
        Row {
            end_offset,
            bytes,
            max_timestamp_ms,
            schedule: self.schedule.clone(),
            gaps: (!self.gaps.is_empty()).then(|| self.gaps.clone()),
            late: (!self.late.is_empty()).then(|| self.late.clone()),
        }
    }

    const fn ending_at(end: Prefix) -> Self {
        Self {
            evicted: end,
            sealed: VecDeque::new(),
            open: Vec::new(),
            end,
            progress: None,
            schedule: None,
            gaps: Gaps::NONE,
            late: LateArrivals::NONE,
            committed_compacted_end: 0,
            end_at_compaction: 0,
        }
    }

    pub(super) const fn end(&self) -> Prefix {
        self.end
    }

    pub(super) const fn end_offset(&self) -> i64 {
        self.end.end_offset
    }

    pub(super) fn start_offset(&self) -> i64 {
        self.progress.as_ref().map_or(0, |progress| progress.start_offset)
    }

    /// The size of the batches that remain.
    pub(super) fn bytes(&self) -> u64 {
        self.total_bytes().saturating_sub(self.progress().removed_bytes)
    }

    /// The size of the batches that remain, without those that are only in the bucket.
    pub(super) fn local_bytes(&self) -> u64 {
        self.bytes().min(self.total_bytes().saturating_sub(self.progress().local_start_bytes))
    }

    /// The size that the partition would have if nothing had been removed. `grown_bytes` is what compaction has added
    /// by compressing worse than the producer.
    pub(super) fn total_bytes(&self) -> u64 {
        self.end.bytes + self.progress().grown_bytes
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress.as_deref().copied().unwrap_or_default()
    }

    /// Returns the offset from which retention by time must wait for batches that have arrived late.
    pub(super) fn late_from(&self, wall_time_ms: i64, retention_ms: i64) -> Option<i64> {
        self.late.first_since(self.start_offset(), wall_time_ms.saturating_sub(retention_ms))
    }

    pub(super) fn schedule(&self) -> Schedule {
        self.schedule.as_deref().copied().unwrap_or_default()
    }

    /// Replaces the progress. A client or local retention may have removed more while a cleaner worked, so the start
    /// offset and the local start only rise.
    pub(super) fn set_progress(&mut self, mut progress: Progress) {
        progress.start_offset = progress.start_offset.max(self.start_offset());
        let Progress { local_start, local_start_bytes, .. } = self.progress();
        if local_start > progress.local_start {
            progress = progress.with_local_start(local_start, local_start_bytes);
        }
        self.progress = Some(progress.into());
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.start_offset() <= self.end_offset(), "a partition starts after its end");
        assert!(self.gaps.end().is_none_or(|end| end <= self.end_offset()), "a gap covers future records");
        let mut before = self.evicted;
        for (after, chunk) in &self.sealed {
            assert!(before.end_offset < after.end_offset, "the chunks in memory are out of order");
            assert_eq!(before.bytes + chunk.len() as u64, after.bytes, "the chunks in memory have a gap");
            before = *after;
        }
        assert_eq!(before.bytes + self.open.len() as u64, self.end.bytes, "the open chunk does not end the partition");
    }

    /// Returns the records that must be read from the store. The size and the timestamp are upper bounds.
    pub(super) const fn evicted(&self) -> Prefix {
        let end_offset = self.end_at_compaction;
        if end_offset > self.evicted.end_offset { Prefix { end_offset, ..self.end } } else { self.evicted }
    }

    /// Whether the batch can join the open chunk.
    pub(super) const fn has_space_for(&self, batch: BatchView<'_>) -> bool {
        self.open.len() + batch.len() <= CHUNK_BYTES && !is_chunk_of_its_own(batch)
    }

    /// Appends a batch at `base_offset`, which is the partition's end unless the batch is a gap marker.
    pub(super) fn append(&mut self, batch: BatchView<'_>, base_offset: i64) {
        // A busy partition skips the larger doublings of the buffer, each of which would copy it.
        if self.open.len() >= CHUNK_BYTES / 8 {
            self.open.reserve_exact(CHUNK_BYTES.saturating_sub(self.open.len()));
        }
        batch.stamp(base_offset, &mut self.open);
        self.end.end_offset = base_offset + i64::from(batch.last_offset_delta()) + 1;
        self.end.bytes += batch.len() as u64;
        self.end.max_timestamp_ms = self.end.max_timestamp_ms.max(Some(batch.max_timestamp_ms()));
    }

    /// Seals and returns the open chunk, unless it is empty.
    pub(super) fn seal(&mut self) -> Option<Bytes> {
        if self.open.is_empty() {
            return None;
        }
        let chunk = Bytes::from(std::mem::take(&mut self.open).into_boxed_slice());
        self.sealed.push_back((self.end, chunk.clone()));
        Some(chunk)
    }

    pub(super) fn evict_oldest(&mut self) {
        let (prefix, _) = self.sealed.pop_front().expect("each chunk is evicted once");
        self.evicted = prefix;
        if self.sealed.len() <= self.sealed.capacity() / 4 {
            self.sealed.shrink_to_fit();
        }
    }

    /// Reads from memory. The cursor must not be below the evicted prefix.
    pub(super) fn read(&self, cursor: &mut Cursor) -> Vec<Bytes> {
        let first = self.sealed.partition_point(|(prefix, _)| prefix.end_offset <= cursor.offset);
        let mut records = Vec::new();
        for (_, chunk) in self.sealed.range(first..) {
            if let Some(part) = cursor.take(chunk) {
                records.push(chunk.slice_ref(part));
            }
            if cursor.is_done() {
                break;
            }
        }
        if let Some(part) = cursor.take(&self.open) {
            records.push(Bytes::copy_from_slice(part));
        }
        records
    }

    /// The chunks in memory that end above `offset`, each with its end. The open one is copied.
    pub(super) fn chunks_from_offset(&self, offset: i64) -> Vec<(i64, Bytes)> {
        let first = self.sealed.partition_point(|(prefix, _)| prefix.end_offset <= offset);
        let sealed = self.sealed.range(first..).map(|(prefix, chunk)| (prefix.end_offset, chunk.clone()));
        sealed.chain([(self.end_offset(), Bytes::copy_from_slice(&self.open))]).collect()
    }

    /// The sealed chunks, from the first by whose end the partition has reached this time.
    pub(super) fn chunks_from_time(&self, timestamp_ms: i64) -> Vec<Bytes> {
        let first = self.sealed.partition_point(|(prefix, _)| prefix.max_timestamp_ms < Some(timestamp_ms));
        self.sealed.range(first..).map(|(_, chunk)| chunk.clone()).collect()
    }
}

/// Whether a batch is too large to share its chunk. Such a chunk is sealed immediately, so fetches need not copy it.
pub(super) const fn is_chunk_of_its_own(batch: BatchView<'_>) -> bool {
    batch.len() >= 64 << 10
}

/// Selects whole batches from consecutive chunks, within a byte limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The next offset to read.
    pub(super) offset: i64,
    end_offset: i64,
    bytes_left: usize,
    /// The next batch is taken even if it exceeds the limit, so that a consumer always makes progress (KIP-74).
    at_least_one: bool,
    /// Whether a batch that compaction has emptied was taken.
    pub(super) has_empty_batch: bool,
}

impl Cursor {
    pub(super) const fn new(offsets: Range<i64>, bytes_max: usize, at_least_one: bool) -> Self {
        Self {
            offset: offsets.start,
            end_offset: offsets.end,
            bytes_left: bytes_max,
            at_least_one,
            has_empty_batch: false,
        }
    }

    pub(super) const fn has_space_for(&self, bytes: usize) -> bool {
        self.at_least_one || bytes <= self.bytes_left
    }

    pub(super) const fn is_done(&self) -> bool {
        self.offset >= self.end_offset || (self.bytes_left == 0 && !self.at_least_one)
    }

    /// Advances over the part of `chunk` that belongs to the result.
    pub(super) fn take<'a>(&mut self, chunk: &'a [u8]) -> Option<&'a [u8]> {
        let mut start = 0;
        let mut len = 0;
        for batch in BatchView::all(chunk) {
            if self.is_done() {
                break;
            } else if batch.base_offset() >= self.end_offset {
                // Compaction has removed the rest of the range.
                self.offset = self.end_offset;
                break;
            } else if batch.end_offset() <= self.offset {
                start += batch.len();
                continue;
            }
            if self.has_space_for(batch.len()) {
                // A batch that compaction has emptied is no progress for a consumer that advances only by records.
                if batch.count() == 0 {
                    self.has_empty_batch = true;
                } else {
                    self.at_least_one = false;
                }
                len += batch.len();
                self.offset = batch.end_offset();
            }
            // A batch that does not fit leaves 0, which ends the read.
            self.bytes_left = self.bytes_left.saturating_sub(batch.len());
        }
        chunk.get(start..start + len).filter(|part| !part.is_empty())
    }
}

/// The size limit of a chunk with more than one batch. A chunk costs one index row and is read from disk as a whole.
const CHUNK_BYTES: usize = 128 << 10;
