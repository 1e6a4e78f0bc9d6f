//! Reads delay topics and decides which records move next. The task in `tasks/scheduler.rs` calls `Scheduler::step` on
//! the leader.
//!
//! A partition's [`Schedule`] says which records have moved: those below `scanned_end` whose slot is at most
//! `released`. For each partition with work, a step does three things:
//!
//! 1. It scans the records that its [`Index`] does not cover yet. After a restart or an election, that is all of them.
//! 2. It takes the due records out of the index, and reads them again for their contents.
//! 3. It returns a [`Release`] with the new schedule and the batches for the target. The caller logs that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::index::Index;
use super::{Due, Job, Release, Schedule, Slot, TargetBatch};
use crate::batch::BatchView;
use crate::batch::record::RecordView;
use crate::queue::rows::PartitionId;
use crate::{Batch, Compression, QueueError, Setting, partition_for_key};

/// Computes the [`Release`]s of one group. It belongs on a thread that may block.
///
/// It remembers up to a million waiting records, in about 50 MB. With more, it reads their partitions repeatedly.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    partitions: BTreeMap<PartitionId, Waiting>,
    /// The next step begins after this partition, so that a busy one does not starve the others.
    last_served: Option<PartitionId>,
    is_behind: bool,
}

/// What the scheduler knows about one partition.
#[derive(Debug, Default)]
struct Waiting {
    /// The state that `index` describes. It is ahead of the queue until the last release is applied.
    schedule: Schedule,
    index: Index,
    /// The index covers the records below this offset. It is below `schedule.scanned_end` while the index is being
    /// rebuilt.
    indexed_end: i64,
    /// After a failed read, the partition is skipped until this time.
    retry_at_ms: i64,
}

/// How much one [`Scheduler::step`] has read and moved so far, in all partitions.
struct StepBudget {
    now_ms: i64,
    index_len_max: usize,
    read_bytes: usize,
    moved_bytes: usize,
    /// Whether a limit has left work for the next step.
    is_behind: bool,
}

/// A record on its way to the target.
struct Moved {
    partition: i32,
    codec: Compression,
    content: Vec<u8>,
}

impl Scheduler {
    /// Reads a bounded amount, and returns releases for [`Queue::release`](crate::Queue::release), possibly none.
    ///
    /// If they are not applied before the next [`Queue::due`](crate::Queue::due), their partitions are read again. A
    /// partition that cannot be read is logged, and skipped for a second.
    pub(crate) fn step(&mut self, Due { now_ms, partitions, mut jobs }: Due) -> Vec<Release> {
        self.partitions.retain(|id, _| partitions.contains(id));
        let index_len_max = INDEXED_MAX.div_ceil(partitions.len().max(1));
        let mut step = StepBudget { now_ms, index_len_max, read_bytes: 0, moved_bytes: 0, is_behind: false };
        // The partitions up to the last one served go to the back of the queue.
        let had_its_turn = |id: PartitionId| self.last_served.is_some_and(|last| id <= last);
        jobs.sort_by_key(|job| (had_its_turn(job.id), job.id));
        let mut releases = Vec::new();
        for job in jobs {
            if step.is_full() {
                break;
            }
            self.last_served = Some(job.id);
            let waiting = self.partitions.entry(job.id).or_default();
            match waiting.advance(&job, &mut step) {
                Ok(Some(release)) => releases.push(release),
                Ok(None) => {}
                Err(_) => *waiting = Waiting { retry_at_ms: now_ms.saturating_add(RETRY_MS), ..Waiting::default() },
            }
        }
        self.is_behind = step.is_behind;
        releases
    }

    /// Returns whether the last step has left work, so that the next one should follow without a pause.
    pub(crate) const fn is_behind(&self) -> bool {
        self.is_behind
    }
}

impl Waiting {
    /// Does one step in one partition, and returns the release if its schedule changes.
    fn advance(&mut self, job: &Job, step: &mut StepBudget) -> Result<Option<Release>, QueueError> {
        // The partition pauses after a failed read. The range has a lower bound because the wall-clock time may have
        // been set back since, which would otherwise prolong the pause.
        if (self.retry_at_ms - RETRY_MS..self.retry_at_ms).contains(&step.now_ms) {
            return Ok(None);
        }
        let has_deleted_records = self.index.lowest_offset().is_some_and(|offset| offset < job.start_offset);
        // The index is rebuilt if the last release was not applied, or if it lacks records or lists deleted ones.
        if self.schedule != job.schedule || self.index.is_exhausted() || has_deleted_records {
            *self = Self { schedule: job.schedule, ..Self::default() };
        }
        let mut moved = Vec::new();
        self.scan(job, step, &mut moved)?;
        // An index that is only partly rebuilt could release a record before an earlier one.
        if self.indexed_end < self.schedule.scanned_end {
            return Ok(None);
        }
        self.take_due(job, step, &mut moved)?;
        self.schedule.scanned_end = self.indexed_end;
        self.schedule.next_due_ms = self.index.next_due_ms();
        Ok((self.schedule != job.schedule).then(|| Release {
            topic: job.topic.clone(),
            topic_number: job.id.topic,
            partition: job.id.index,
            target_number: job.target.number,
            before: job.schedule,
            after: self.schedule,
            start_before: job.start_offset,
            start_after: self.index.lowest_offset().unwrap_or(self.indexed_end),
            batches: into_batches(moved, job.target.settings.get(Setting::MaxMessageBytes) as usize, step.now_ms),
        }))
    }

    /// Indexes the records that wait. A new record whose slot has already passed moves immediately.
    fn scan(&mut self, job: &Job, step: &mut StepBudget, moved: &mut Vec<Moved>) -> Result<(), QueueError> {
        let Schedule { scanned_end, released, .. } = self.schedule;
        self.indexed_end = self.indexed_end.max(job.start_offset);
        while self.indexed_end < job.stable_end && !step.is_full() {
            let mut stopped_at = None;
            let (end, read_bytes) = job.visit_chunk(self.indexed_end..job.stable_end, &mut |codec, record| {
                // A record without a due time is due immediately.
                let slot = Slot { due_ms: record.deliver_at_ms().unwrap_or(0), offset: record.offset };
                let still_waits = released.is_none_or(|released| slot > released);
                if still_waits {
                    self.index.insert(slot, record.content.len(), step.index_len_max);
                } else if slot.offset >= scanned_end {
                    // This record is new, and its slot is not above `released`, so it must move when the scan passes
                    // it. It can still be due in the future, if an earlier leader's clock was ahead. The scan then
                    // stops here.
                    if slot.due_ms > step.now_ms || step.is_full() {
                        stopped_at = Some(slot.offset);
                        return false;
                    }
                    step.moved_bytes += record.content.len() + RECORD_OVERHEAD_BYTES;
                    moved.push(job.route(codec, record));
                }
                true
            })?;
            step.read_bytes += read_bytes;
            self.indexed_end = stopped_at.unwrap_or(end);
            if stopped_at.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Moves the indexed records that are due. It has limits of its own, so that a flood of new records does not delay
    /// them.
    fn take_due(&mut self, job: &Job, step: &mut StepBudget, moved: &mut Vec<Moved>) -> Result<(), QueueError> {
        let mut offsets = Vec::new();
        let mut bytes = 0;
        // One record can have 32 MiB, and two of them would not fit into a log entry.
        while bytes < MOVED_BYTES_MAX
            && step.moved_bytes < 2 * MOVED_BYTES_MAX
            && offsets.len() < TAKEN_MAX
            && let Some((slot, size)) = self.index.pop_due(step.now_ms)
        {
            self.schedule.released = Some(slot);
            offsets.push(slot.offset);
            bytes += size + RECORD_OVERHEAD_BYTES;
        }
        step.moved_bytes += bytes;
        step.is_behind |= self.index.next_due_ms().is_some_and(|due_ms| due_ms <= step.now_ms);

        // The records are read in the order of their offsets, and moved in the order of their slots.
        let wanted: BTreeSet<_> = offsets.iter().copied().collect();
        let end = wanted.last().map_or(0, |last| last + 1);
        let mut found = BTreeMap::new();
        let mut next = job.start_offset;
        while let Some(&first) = wanted.range(next..).next() {
            let (chunk_end, read_bytes) = job.visit_chunk(first..end, &mut |codec, record| {
                if wanted.contains(&record.offset) {
                    found.insert(record.offset, job.route(codec, record));
                }
                true
            })?;
            step.read_bytes += read_bytes;
            next = chunk_end;
        }
        for offset in &offsets {
            if let Some(record) = found.remove(offset) {
                moved.push(record);
            }
        }
        Ok(())
    }
}

impl StepBudget {
    /// Whether the step has reached a limit. Only a caller with more work calls this, so `true` also sets `is_behind`.
    const fn is_full(&mut self) -> bool {
        let is_full = self.read_bytes >= READ_BYTES_MAX || self.moved_bytes >= MOVED_BYTES_MAX;
        self.is_behind |= is_full;
        is_full
    }
}

impl Job {
    /// Visits committed records of `offsets` until `visit` returns false, or about one chunk is read. Returns the
    /// offset that it has reached, and the uncompressed size.
    fn visit_chunk(
        &self,
        offsets: Range<i64>,
        visit: &mut dyn FnMut(Compression, &RecordView<'_>) -> bool,
    ) -> Result<(i64, usize), QueueError> {
        let chunk = self.chunk_at(offsets.start)?;
        let mut end = offsets.start;
        let mut read_bytes = 0;
        for batch in BatchView::all(&chunk).filter(|batch| batch.end_offset() > offsets.start) {
            if end >= offsets.end || read_bytes >= READ_BYTES_MAX {
                break;
            }
            end = batch.end_offset().min(offsets.end);
            if batch.is_marker() || self.aborted.contain(batch) {
                read_bytes += batch.len();
                continue;
            }
            // The batch was decompressed before it was accepted, so a failure now means corruption.
            let inflated = batch.inflate().or(Err(QueueError::Storage))?;
            read_bytes += inflated.len();
            for record in inflated.records().flatten().filter(|record| offsets.contains(&record.offset)) {
                if !visit(batch.compression(), &record) {
                    return Ok((end, read_bytes));
                }
            }
        }
        if end > offsets.start { Ok((end, read_bytes)) } else { Err(QueueError::Storage) }
    }

    /// Returns the chunk that contains this offset. It is in memory from `evicted_end` on, and otherwise in the store
    /// on disk.
    fn chunk_at(&self, offset: i64) -> Result<Bytes, QueueError> {
        if offset >= self.evicted_end {
            let at = self.in_memory.partition_point(|(end, _)| *end <= offset);
            return self.in_memory.get(at).map(|(_, chunk)| chunk.clone()).ok_or(QueueError::Storage);
        }
        let mut found = Bytes::new();
        self.store.read_until(self.id, offset, |chunk| {
            found = Bytes::copy_from_slice(chunk);
            true
        })?;
        Ok(found)
    }

    /// Copies a record, and chooses its partition in the target: by its key, or else by the index of its own partition.
    fn route(&self, codec: Compression, record: &RecordView<'_>) -> Moved {
        let count = self.target.partitions;
        let partition = record.key.map_or(self.id.index % count, |key| partition_for_key(key, count));
        Moved { partition, codec, content: record.content.to_vec() }
    }
}

/// Packs the moved records into batches for the target.
///
/// The records get the time of the move. With their old one, the target's retention could remove them immediately.
///
/// Only a batch of one record can exceed `bytes_max`, if it compresses worse than it did for its producer.
fn into_batches(mut moved: Vec<Moved>, bytes_max: usize, now_ms: i64) -> Vec<TargetBatch> {
    moved.sort_by_key(|record| record.partition);
    let size = |record: &Moved| record.content.len() + RECORD_OVERHEAD_BYTES;
    // The size of the current batch before its last record.
    let mut bytes = 0;
    let joins_batch = |last: &Moved, next: &Moved| {
        let joins = (last.partition, last.codec) == (next.partition, next.codec)
            && bytes + size(last) + size(next) <= bytes_max;
        bytes = if joins { bytes + size(last) } else { 0 };
        joins
    };
    let batches = moved.chunk_by(joins_batch).filter_map(|run| {
        let Moved { partition, codec, .. } = *run.first()?;
        let batch = Batch::of_contents(run.iter().map(|record| &*record.content), now_ms, codec);
        Some(TargetBatch { partition, batch: batch.bytes().clone() })
    });
    batches.collect()
}

/// The maximum number of records in the indexes of all partitions together.
const INDEXED_MAX: usize = if cfg!(test) { 16 } else { 1_000_000 };
const READ_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 32 << 20 };
/// A step moves at most three times as much, and one more record.
const MOVED_BYTES_MAX: usize = if cfg!(test) { 400 } else { 512 << 10 };
/// The maximum number of due records in one step of a partition. Each may lie in another chunk.
const TAKEN_MAX: usize = 2048;
/// What a moved record costs beyond its content. It covers a batch header, because each may go to another partition.
const RECORD_OVERHEAD_BYTES: usize = 80;
const RETRY_MS: i64 = 1_000;
