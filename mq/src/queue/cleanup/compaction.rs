//! Log compaction: keeps the last record of each key. Tombstones are removed later.
//!
//! ```text
//! Mapping: the last offset of each key above compacted_end ─▶ Rewriting: from the start, a chunk per step ─▶ Done
//! ```
//! The cleaner creates a [`Pass`] for a partition whose [`Job`] needs compaction, and logs each rewritten chunk as a
//! [`Cleanup`]. Earlier passes have compacted the records below `compacted_end`, and those above it are dirty.
//! Retention has removed those below `trimmed_end`. A `Job` is a copy of the partition's state, and its `Progress` has
//! these bounds.
//!
//! 1. Records keep their offsets, their order and their bytes. The newest record of a pass always stays.
//! 2. Rewriting goes from the oldest record to the newest. So wherever a pass is abandoned, no record below
//!    `compacted_end` has an older one with its key, and removing a tombstone there cannot resurrect a value.
//! 3. A compacted chunk keeps its last batch, if need be without records, to mark its end. A fetch omits such a batch.
//! 4. A compressed batch that loses records is compressed again. It is skipped if it cannot be decoded or would grow
//!    too much. The tombstones after a skipped batch stay.
//! 5. Aborted records replace nothing and are removed, as are commit markers. Abort markers stay: without one, a
//!    consumer would skip the producer's later transactions too.
//!
//! Source: Apache Kafka's documentation, "Log Compaction".

use std::collections::BTreeMap;

use super::{Cleanup, Job, Progress, STEP_READ_BYTES};
use crate::batch::BatchView;
use crate::batch::record::RecordView;
use crate::{BATCH_BYTES_DEFAULT, Batch, Compression, QueueError, Setting};

/// One compaction of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pass {
    job: Job,
    phase: Phase,
    /// The offset of the newest dirty record of each key.
    last_offsets: BTreeMap<Vec<u8>, i64>,
    /// An estimate of the memory of `last_offsets`.
    map_bytes: usize,
    /// The end of the mapped offsets. The pass ends there.
    mapped_end: i64,
    /// The size of the dirty batches that were mapped.
    mapped_bytes: u64,
    /// The end of the rewritten offsets.
    rewritten_end: i64,
    /// The end of the last batch that this or an earlier pass has skipped.
    skipped_end: i64,
    /// Whether rewriting has passed a batch that may still have replaced records. Later tombstones must then stay.
    passed_skipped: bool,
    /// Whether a tombstone was kept, and waits for a later pass.
    kept_tombstone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Mapping,
    Rewriting,
    Done,
}

/// What one step of rewriting has read and produced.
#[derive(Default)]
struct Rewrite {
    chunk: Vec<u8>,
    /// Where the last batch begins, if it has no records or is a commit marker.
    empty_tail: Option<usize>,
    /// The end offsets of the compacted chunks that were read, and that `chunk` replaces.
    replaced: Vec<i64>,
    read_bytes: usize,
    /// The part of `read_bytes` that was compacted before.
    reread_bytes: usize,
    /// `read_bytes` after decompression.
    inflated_bytes: usize,
    /// Whether a batch has lost records.
    has_changed: bool,
}

impl Job {
    /// Whether the topic is compacted, and the partition has enough dirty records, overdue ones or expired tombstones.
    pub(super) fn needs_compaction(&self) -> bool {
        let progress = &self.progress;
        let settings = self.settings();
        // Compaction would change records that the bucket has.
        if !settings.compacts() || !self.extents.is_empty() {
            return false;
        }

        let dirty_bytes = self.total_bytes().saturating_sub(progress.removed_bytes + progress.compacted_bytes);
        let fills_segment = dirty_bytes.cast_signed() >= settings.get(Setting::SegmentBytes);
        let is_dirty = (fills_segment || self.has_waited(Setting::SegmentMs))
            && settings.is_dirty_enough(dirty_bytes, progress.compacted_bytes);
        is_dirty || self.is_overdue(dirty_bytes) || self.are_tombstones_due()
    }

    fn is_overdue(&self, dirty_bytes: u64) -> bool {
        dirty_bytes > 0 && self.has_waited(Setting::MaxCompactionLagMs)
    }

    /// Whether the time in `setting` has passed since the last compaction, or since the oldest record if there was
    /// none.
    fn has_waited(&self, setting: Setting) -> bool {
        let oldest_record_ms = self.progress.oldest_ms.map(|ms| self.log_ms(ms));
        let since_ms = self.progress.compacted_ms.or(oldest_record_ms);
        since_ms.is_some_and(|ms| self.has_elapsed(setting, ms))
    }

    fn are_tombstones_due(&self) -> bool {
        self.expired_tombstones_end() > 0 && self.progress.compacted_bytes > 0
    }

    /// Returns the offset below which tombstones may be removed now, or 0.
    fn expired_tombstones_end(&self) -> i64 {
        let Progress { tombstones_end, tombstones_ms, .. } = self.progress;
        if self.has_elapsed(Setting::DeleteRetentionMs, tombstones_ms) { tombstones_end } else { 0 }
    }

    /// Whether the batch is older than `min.compaction.lag.ms`, and below every open transaction.
    fn may_compact(&self, batch: BatchView<'_>) -> bool {
        let lag = Setting::MinCompactionLagMs;
        let is_old =
            self.settings().get(lag) == 0 || batch.time_ms().is_none_or(|ms| self.has_elapsed(lag, self.log_ms(ms)));
        is_old && batch.end_offset() <= self.stable_end
    }
}

impl Pass {
    pub(super) fn new(job: Job) -> Self {
        Self {
            phase: Phase::Mapping,
            last_offsets: BTreeMap::new(),
            map_bytes: 0,
            mapped_end: job.progress.compacted_end.max(job.progress.trimmed_end),
            mapped_bytes: 0,
            rewritten_end: job.progress.trimmed_end,
            skipped_end: job.progress.skipped_end,
            passed_skipped: false,
            kept_tombstone: false,
            job,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Reads a bounded amount, and returns a cleanup if it has rewritten a chunk.
    pub(super) fn step(&mut self) -> Result<Option<Cleanup>, QueueError> {
        if self.phase == Phase::Mapping {
            self.map()?;
            return Ok(None);
        }
        self.rewrite()
    }

    /// Records the keys of the next dirty batches, and chooses the next phase when there are no more.
    fn map(&mut self) -> Result<(), QueueError> {
        let mut read_bytes = 0;
        let mut ended = false;
        self.job.store.clone().read(self.job.id, self.mapped_end, &mut |chunk| {
            for batch in BatchView::all(chunk) {
                ended = !self.map_batch(batch, &mut read_bytes);
                if ended || read_bytes >= STEP_READ_BYTES {
                    return true;
                }
            }
            false
        })?;

        let has_read_all = read_bytes < STEP_READ_BYTES;
        if ended || has_read_all {
            // Mapping stops at the first batch that is too young or in an open transaction. It may have covered far
            // less than the dirty bytes, so the decision to compact is made again.
            let is_worthwhile = self.is_map_full()
                || self.job.is_overdue(self.mapped_bytes)
                || self.job.settings().is_dirty_enough(self.mapped_bytes, self.job.progress.compacted_bytes)
                || self.job.are_tombstones_due();
            self.phase = if is_worthwhile { Phase::Rewriting } else { Phase::Done };
        }
        Ok(())
    }

    /// Records the keys of a batch. Returns false if the pass must end before this batch.
    fn map_batch(&mut self, batch: BatchView<'_>, read_bytes: &mut usize) -> bool {
        if self.is_map_full() || !self.job.may_compact(batch) {
            return false;
        }
        self.mapped_end = batch.end_offset();
        self.mapped_bytes += batch.len() as u64;
        *read_bytes += batch.len();
        if !batch.is_marker()
            && !self.job.aborted.contain(batch)
            && let Ok(inflated) = batch.inflate()
        {
            *read_bytes += inflated.len().saturating_sub(batch.len());
            for (key, offset) in inflated.records().flatten().filter_map(|record| Some((record.key?, record.offset))) {
                if self.last_offsets.insert(key.to_vec(), offset).is_none() {
                    self.map_bytes += key.len() + MAP_ENTRY_BYTES;
                }
            }
        }
        true
    }

    const fn is_map_full(&self) -> bool {
        self.map_bytes >= MAP_BYTES_MAX
    }

    /// Rewrites the next chunks into one. Returns no cleanup if that would replace a chunk with itself.
    fn rewrite(&mut self) -> Result<Option<Cleanup>, QueueError> {
        let mut step = Rewrite::default();
        let mut next = self.job.progress;
        let end = self.mapped_end;
        self.job.store.clone().read_until(self.job.id, self.rewritten_end, |chunk| {
            for batch in BatchView::all(chunk).take_while(|batch| batch.end_offset() <= end) {
                self.rewrite_batch(batch, &mut step);
            }
            // An earlier pass wrote this chunk, so the new one replaces its row.
            if self.rewritten_end <= next.compacted_end {
                step.replaced.push(self.rewritten_end);
                step.reread_bytes = step.read_bytes;
            }
            self.rewritten_end >= end
                || step.chunk.len() >= CHUNK_BYTES_MIN
                || step.read_bytes.max(step.inflated_bytes) >= STEP_READ_BYTES
        })?;
        if step.chunk.is_empty() {
            // Another cleaner has removed the batch at which this pass ends.
            return Err(QueueError::Storage);
        }

        let is_same_chunk =
            step.replaced == [self.rewritten_end] && step.chunk.len() == step.read_bytes && !step.has_changed;
        if self.rewritten_end >= end {
            self.finish(&mut next);
        } else if is_same_chunk {
            return Ok(None);
        }
        next.compacted_end = next.compacted_end.max(self.rewritten_end);
        next.compacted_bytes = next.compacted_bytes.saturating_sub(step.reread_bytes as u64) + step.chunk.len() as u64;
        next.removed_bytes += step.read_bytes.saturating_sub(step.chunk.len()) as u64;
        next.grown_bytes += step.chunk.len().saturating_sub(step.read_bytes) as u64;
        next.skipped_end = self.skipped_end;
        // The first batch may be another one now, so retention must check again.
        next.oldest_ms = None;
        next.first_bytes = 0;
        Ok(Some(Cleanup { replaced: step.replaced, chunk: step.chunk.into(), ..self.job.advance(next) }))
    }

    /// Appends what remains of a batch to the new chunk. `stamp` copies a batch unchanged.
    fn rewrite_batch(&mut self, batch: BatchView<'_>, step: &mut Rewrite) {
        // A batch without records is kept only while it is the last of its chunk.
        let start = step.empty_tail.take().unwrap_or(step.chunk.len());
        step.chunk.truncate(start);
        step.read_bytes += batch.len();
        self.rewritten_end = batch.end_offset();
        if batch.is_marker() {
            batch.stamp(batch.base_offset(), &mut step.chunk);
            step.empty_tail = batch.is_commit_marker().then_some(start);
        } else if let Some(kept) = self.filter(batch, step) {
            step.chunk.extend_from_slice(kept.bytes());
            step.has_changed |= kept.view().count() != batch.count();
            step.empty_tail = (kept.view().count() == 0).then_some(start);
        } else {
            self.passed_skipped = true;
            self.skipped_end = self.skipped_end.max(batch.end_offset());
            batch.stamp(batch.base_offset(), &mut step.chunk);
        }
    }

    /// Returns the batch without its replaced records, or `None` if it must be skipped.
    fn filter(&mut self, batch: BatchView<'_>, step: &mut Rewrite) -> Option<Batch> {
        // An earlier pass may have skipped this batch, and left records in it that newer ones replace. This pass has
        // not mapped those keys, so removing a later tombstone could resurrect an old value.
        let may_have_been_skipped = batch.compression() != Compression::None && batch.base_offset() < self.skipped_end;
        if may_have_been_skipped {
            self.passed_skipped = true;
        }
        let inflated = batch.inflate().ok()?;
        let is_aborted = self.job.aborted.contain(batch);
        step.inflated_bytes += inflated.len();
        let kept = inflated.filter(&mut |record| !is_aborted && self.keeps(record));
        let bytes_max =
            BATCH_BYTES_DEFAULT.max(self.job.settings().get(Setting::MaxMessageBytes) as usize).max(batch.len());
        (kept.bytes().len() <= bytes_max.min(GROWTH_MAX * batch.len())).then_some(kept)
    }

    /// Whether a record stays. As in Kafka, records without a key, from before the topic was compacted, are dropped.
    fn keeps(&mut self, record: &RecordView<'_>) -> bool {
        let is_last =
            record.key.is_some_and(|key| self.last_offsets.get(key).is_none_or(|last| *last <= record.offset));
        // Some consumers advance only by records, and could not reach the end of the partition without this one.
        let is_newest = record.offset + 1 == self.mapped_end;
        if !is_last || record.value.is_some() {
            return is_last || is_newest;
        }
        // This is a tombstone, and the last record of its key.
        let keeps = self.passed_skipped || record.offset >= self.job.expired_tombstones_end();
        self.kept_tombstone |= keeps;
        keeps || is_newest
    }

    /// Ends the pass, and records in `next` when the next one is due.
    fn finish(&mut self, next: &mut Progress) {
        self.phase = Phase::Done;
        // A pass with a full map has left dirty records, so it does not restart the wait for the next pass.
        if !self.is_map_full() {
            next.compacted_ms = Some(self.job.now_ms);
        }
        // The tombstones below `tombstones_end` wait for `delete.retention.ms`, counted from `tombstones_ms`. A running
        // wait is not extended, or frequent passes would keep tombstones forever. Both sides are 0 if none wait.
        let is_wait_over = self.job.expired_tombstones_end() == next.tombstones_end;
        if is_wait_over {
            next.tombstones_ms = self.job.now_ms;
            next.tombstones_end = if self.kept_tombstone { self.mapped_end } else { 0 };
        }
    }
}

/// The memory for the keys of one pass. The records beyond it wait for the next pass.
const MAP_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 128 << 20 };
/// A rewritten batch is at most this many times as large, so that a chunk fits into a log entry.
const GROWTH_MAX: usize = 8;
const MAP_ENTRY_BYTES: usize = 64;
/// Smaller chunks are merged with their successors.
const CHUNK_BYTES_MIN: usize = if cfg!(test) { 200 } else { 96 << 10 };
