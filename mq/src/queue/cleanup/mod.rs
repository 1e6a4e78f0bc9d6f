//! Removes records from partitions: on request, by retention and by compaction.
//!
//! A tiered partition has no local copy below `local_start`. Garbage collection later deletes the rows that a cleanup
//! has made unreachable.
//!
//! ```text
//! 0 ── removed ──┬── compacted chunks ──┬── original chunks ──┐      consumers see nothing below the start offset,
//!           trimmed_end           compacted_end              end     which is at or above trimmed_end
//!
//! Queue::cleaner ─▶ Cleaner::step, reads the store ─▶ Cleanup ─▶ the log ─▶ Queue::clean, on every replica
//! ```
//! One replica reads the records and decides. The others only apply the result, so they agree without reading a disk.
//!
//! 1. A [`Cleanup`] takes effect only if the partition's progress and the topic's settings are those it was computed
//!    from. So any replica may run a cleaner, however far it lags.
//! 2. A cleaner does not pass the last stable offset, except to free what a client has deleted.
//! 3. Chunks below `trimmed_end`, and original chunks below `compacted_end`, are left to [`Queue::collect_garbage`].
//! 4. A cleaner never reads the bucket. Below `local_start`, it removes whole extents by their rows.

mod compaction;
mod retention;

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use triune_storage::{StoreError, StoreView};

use self::compaction::Pass;
use super::Queue;
use super::isolation::AbortedRanges;
use super::plan::Store;
use super::rows::{self, PartitionId};
use super::tier::Extents;
use super::topics::Topic;
use crate::tables::CLEANUPS;
use crate::{QueueError, Setting, Settings};

/// A request to delete the oldest records of a partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteRecords {
    /// The name of an existing topic.
    #[prost(string, tag = "1")]
    pub topic: String,
    /// The partition index.
    #[prost(int32, tag = "2")]
    pub partition: i32,
    /// The first offset to keep, or `None` to keep nothing.
    #[prost(int64, optional, tag = "3")]
    pub below: Option<i64>,
}

/// One step of retention or compaction in one partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Cleanup {
    #[prost(string, tag = "1")]
    topic: String,
    /// Distinguishes the topic from an earlier or later one of the same name.
    #[prost(uint64, tag = "2")]
    topic_number: u64,
    /// The topic's version when the step was computed.
    #[prost(uint64, tag = "3")]
    topic_version: u64,
    #[prost(int32, tag = "4")]
    partition: i32,
    /// The partition's progress after this step.
    #[prost(message, required, tag = "5")]
    pub(super) progress: Progress,
    /// The end offsets of the compacted chunks that `chunk` replaces.
    #[prost(int64, repeated, tag = "6")]
    pub(super) replaced: Vec<i64>,
    /// The compacted chunk. It is empty for retention.
    #[prost(bytes = "bytes", tag = "7")]
    pub(super) chunk: Bytes,
}

impl Cleanup {
    /// Returns whether the cleanup needs disk space before it frees any.
    pub const fn writes_records(&self) -> bool {
        !self.chunk.is_empty()
    }
}

/// How far a partition is cleaned. A row of [`crate::tables::CLEANUPS`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Progress {
    /// Counts the partition's cleanups.
    #[prost(uint64, tag = "1")]
    version: u64,
    /// The log start offset.
    #[prost(int64, tag = "2")]
    pub(super) start_offset: i64,
    /// The records below this offset are removed.
    #[prost(int64, tag = "3")]
    pub(super) trimmed_end: i64,
    /// The removed bytes, out of all appended bytes and `grown_bytes`.
    #[prost(uint64, tag = "4")]
    pub(super) removed_bytes: u64,
    /// The time of the first remaining batch, if known. It saves reading partitions in which nothing has expired.
    #[prost(int64, optional, tag = "5")]
    oldest_ms: Option<i64>,
    /// The records below this offset are compacted.
    #[prost(int64, tag = "6")]
    pub(super) compacted_end: i64,
    /// The size of the batches from `trimmed_end` to `compacted_end`.
    #[prost(uint64, tag = "7")]
    compacted_bytes: u64,
    /// When compaction last caught up.
    #[prost(int64, optional, tag = "8")]
    compacted_ms: Option<i64>,
    /// The tombstones below this offset were compacted by `tombstones_ms`. 0 if none wait for their removal.
    #[prost(int64, tag = "9")]
    tombstones_end: i64,
    /// The log time from which `delete.retention.ms` counts for those tombstones.
    #[prost(int64, tag = "10")]
    tombstones_ms: i64,
    /// The size of the first remaining batch, or 0 if unknown. It serves retention by size as `oldest_ms` does by time.
    #[prost(uint64, tag = "11")]
    first_bytes: u64,
    /// Compressed batches below this offset may hold replaced records.
    #[prost(int64, tag = "12")]
    skipped_end: i64,
    /// What compaction has added, where it compressed worse than the producer.
    #[prost(uint64, tag = "13")]
    pub(super) grown_bytes: u64,
    /// The records below this offset have no local copy. It was the end of an extent.
    #[prost(int64, tag = "14")]
    pub(super) local_start: i64,
    /// What `removed_bytes` would be if all records below `local_start` were removed.
    #[prost(uint64, tag = "15")]
    pub(super) local_start_bytes: u64,
}

impl Progress {
    pub(super) const fn with_start(self, start_offset: i64) -> Self {
        Self { start_offset, ..self }
    }

    pub(super) const fn with_local_start(self, local_start: i64, local_start_bytes: u64) -> Self {
        Self { local_start, local_start_bytes, ..self }
    }
}

/// Computes the cleanups of some topics. It does not borrow the queue, and belongs on a thread that may block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cleaner {
    /// The partitions that wait for retention. Each may move on to `to_compact`.
    to_trim: VecDeque<Job>,
    to_compact: VecDeque<Job>,
    /// The compaction that is in progress.
    pass: Option<Pass>,
    next_topic: Option<String>,
}

/// A partition as the cleaner sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Job {
    store: Store,
    topic: Topic,
    id: PartitionId,
    progress: Progress,
    /// All bytes that were ever appended.
    appended_bytes: u64,
    /// The last stable offset.
    stable_end: i64,
    /// Retention by time removes nothing from this offset on: it has arrived late, or a share group waits for it.
    held_from: i64,
    /// The aborted transactions that compaction has not passed yet.
    aborted: AbortedRanges,
    extents: Extents,
    /// The log time.
    now_ms: i64,
    /// The wall-clock time, which is compared with the records' timestamps.
    wall_time_ms: i64,
}

impl Queue {
    /// Hides records immediately, and returns the partition's start offset. A [`Cleaner`] frees their space.
    ///
    /// # Errors
    /// If the partition does not exist, the offset is beyond its end, or the topic is only compacted.
    pub fn delete_records(&mut self, request: &DeleteRecords) -> Result<i64, QueueError> {
        let topic = self.topics.get(&request.topic).ok_or(QueueError::UnknownTopicOrPartition)?;
        let id = topic.partition(request.partition)?;
        let partition = self.partitions.get(id);
        let below = request.below.unwrap_or(partition.end_offset());
        if topic.settings.compacts() && !topic.settings.deletes() {
            return Err(QueueError::OnlyCompacted);
        } else if !(0..=partition.end_offset()).contains(&below) {
            return Err(QueueError::OffsetOutOfRange);
        }
        self.partitions.set_progress(id, partition.progress().with_start(below));
        self.add_to_digest([id.topic, id.index as u64, below.cast_unsigned()]);
        Ok(self.partitions.get(id).start_offset())
    }

    /// Finds the work in about 1,000 partitions, from `first_topic` on. Start with an empty name.
    ///
    /// The age of a record is measured by the wall-clock time, `wall_time_ms`, and the time since a compaction by
    /// `now_ms`.
    pub fn cleaner(&self, first_topic: &str, now_ms: u64, wall_time_ms: u64) -> Cleaner {
        let mut topics = self.topics.iter_from(first_topic);
        let mut visited = 0;
        let mut to_trim = VecDeque::new();
        while visited < PARTITIONS_PER_CLEANER
            && let Some(topic) = topics.next()
        {
            visited += topic.partitions;
            let ids = (0..topic.partitions).map(|index| PartitionId { topic: topic.number, index });
            to_trim.extend(ids.filter_map(|id| self.job(topic, id, now_ms.cast_signed(), wall_time_ms.cast_signed())));
        }
        let next_topic = topics.next().map(|topic| topic.name.clone());
        Cleaner { to_trim, to_compact: VecDeque::new(), pass: None, next_topic }
    }

    /// Applies the result of a [`Cleaner::step`]. Returns false if a part was outdated and skipped.
    pub fn clean(&mut self, cleanups: &[Cleanup]) -> bool {
        let mut are_all_applied = true;
        for cleanup in cleanups {
            are_all_applied &= self.clean_partition(cleanup);
        }
        are_all_applied
    }

    /// Applies one cleanup, or returns false if the topic or the partition has changed since it was computed.
    fn clean_partition(&mut self, cleanup: &Cleanup) -> bool {
        let progress = cleanup.progress;
        let Some(topic) = self.topics.get(&cleanup.topic) else { return false };
        let Ok(id) = topic.partition(cleanup.partition) else { return false };
        let is_same_topic = topic.number == cleanup.topic_number && topic.version == cleanup.topic_version;
        let is_next_step = progress.version == self.partitions.get(id).progress().version + 1;
        if !is_same_topic || !is_next_step {
            return false;
        }

        // After tiering is turned off, all extents are dropped as soon as every remaining record has a local copy.
        // Trimming to `i64::MAX` drops them all.
        let is_detached = !topic.settings.is_tiered() && progress.trimmed_end >= progress.local_start;
        self.partitions.clean(id, cleanup);
        self.manifest.trim(id, if is_detached { i64::MAX } else { progress.trimmed_end });
        self.isolation.forget_aborted((id, i64::MIN)..(id, progress.trimmed_end));
        self.add_to_digest([id.topic, id.index as u64, progress.removed_bytes, crc32c::crc32c(&cleanup.chunk).into()]);
        true
    }

    /// Returns the work for one partition, if it has any.
    fn job(&self, topic: &Topic, id: PartitionId, now_ms: i64, wall_time_ms: i64) -> Option<Job> {
        let partition = self.partitions.get(id);
        // A cleaner reads the store. Until a checkpoint has written the last compaction, it would find the replaced
        // chunks there, and count their bytes again.
        if partition.bytes() == 0 || self.partitions.has_uncommitted_compaction(id) {
            return None;
        }
        let mut job = Job {
            store: self.store.clone(),
            topic: topic.clone(),
            id,
            progress: partition.progress(),
            appended_bytes: partition.end().bytes,
            stable_end: self.last_stable_offset(id),
            held_from: i64::MAX,
            aborted: AbortedRanges::default(),
            extents: self.manifest.extents(id),
            now_ms,
            wall_time_ms,
        };
        if let Some(retention_ms) = topic.settings.retention(Setting::RetentionMs)
            && job.needs_trim()
        {
            let holds = [partition.late_from(wall_time_ms, retention_ms), self.shares.held_from(&topic.name, id.index)];
            job.held_from = holds.into_iter().flatten().min().unwrap_or(i64::MAX);
        }
        if !job.needs_trim() && !job.needs_compaction() {
            return None;
        }
        if topic.settings.compacts() {
            job.aborted = self.isolation.aborted_from(id, job.progress.compacted_end);
        }
        Some(job)
    }
}

impl Cleaner {
    /// Reads a bounded amount, and returns cleanups for `Queue::clean`, possibly none. Returns `None` at the end.
    ///
    /// Each step builds on the earlier ones. Drop the cleaner unless `clean` is known to have returned true.
    /// A partition that cannot be read is logged and skipped.
    pub fn step(&mut self) -> Option<Vec<Cleanup>> {
        if !self.to_trim.is_empty() {
            return Some(self.trim());
        }
        let mut pass = match self.pass.take() {
            Some(pass) => pass,
            None => Pass::new(self.to_compact.pop_front()?),
        };
        let Ok(cleanup) = pass.step() else { return Some(Vec::new()) };
        self.pass = (!pass.is_done()).then_some(pass);
        Some(cleanup.into_iter().collect())
    }

    /// Returns whether [`Cleaner::step`] would return `None`.
    pub(crate) fn is_done(&self) -> bool {
        self.to_trim.is_empty() && self.to_compact.is_empty() && self.pass.is_none()
    }

    /// Returns where the next [`Queue::cleaner`] continues, or `None` after the last topic.
    pub(crate) fn next_topic(&self) -> Option<&str> {
        self.next_topic.as_deref()
    }

    /// Does one step of retention, in as many partitions as it can.
    fn trim(&mut self) -> Vec<Cleanup> {
        let mut cleanups = Vec::new();
        let mut read_bytes = 0;
        while read_bytes < STEP_READ_BYTES
            && cleanups.len() < STEP_CLEANUPS_MAX
            && let Some(mut job) = self.to_trim.pop_front()
        {
            let trimmed_end = job.progress.trimmed_end;
            let Ok(cleanup) = job.trim(&mut read_bytes) else { continue };
            if let Some(cleanup) = cleanup {
                cleanups.push(cleanup);
            }
            // A job that has not advanced is not repeated, or the cleaner would never end.
            if job.progress.trimmed_end > trimmed_end && job.needs_trim() {
                self.to_trim.push_back(job);
            } else if job.needs_compaction() {
                self.to_compact.push_back(job);
            }
        }
        cleanups
    }
}

impl Job {
    const fn settings(&self) -> &Settings {
        &self.topic.settings
    }

    /// What the partition would hold if nothing had been removed.
    const fn total_bytes(&self) -> u64 {
        self.appended_bytes + self.progress.grown_bytes
    }

    /// Converts a record's timestamp to the clock of `now_ms`.
    const fn log_ms(&self, timestamp_ms: i64) -> i64 {
        timestamp_ms.saturating_add(self.now_ms - self.wall_time_ms)
    }

    /// Whether the time that `setting` names has passed.
    fn has_elapsed(&self, setting: Setting, since_ms: i64) -> bool {
        self.now_ms.saturating_sub(since_ms) >= self.settings().get(setting)
    }

    /// Returns the cleanup that sets `progress`, and continues as if it were applied.
    fn advance(&mut self, progress: Progress) -> Cleanup {
        self.progress = Progress { version: self.progress.version + 1, ..progress };
        Cleanup {
            topic: self.topic.name.clone(),
            topic_number: self.topic.number,
            topic_version: self.topic.version,
            partition: self.id.index,
            progress: self.progress,
            ..Cleanup::default()
        }
    }
}

/// Returns the offsets that an original chunk must still supply: from where cleanups have stopped to its end. Returns
/// `None` if the partition was never cleaned, and for the key of a compacted chunk.
pub(crate) fn needed_offsets(view: &dyn StoreView, key: &[u8]) -> Result<Option<Range<i64>>, StoreError> {
    let Some((id, end_offset)) = PartitionId::from_key_with(key) else { return Ok(None) };
    let Some(row) = view.get(CLEANUPS, &id.key())? else { return Ok(None) };
    let progress = Progress::decode(row).map_err(|_| rows::corrupt(CLEANUPS))?;
    Ok(Some(progress.trimmed_end.max(progress.compacted_end).max(progress.local_start)..end_offset))
}

const PARTITIONS_PER_CLEANER: i32 = 1_000;
const STEP_CLEANUPS_MAX: usize = 1_000;
/// A step holds a view of the store and cannot be interrupted, so it ends after about this much.
const STEP_READ_BYTES: usize = if cfg!(test) { 2 << 10 } else { 32 << 20 };

#[cfg(test)]
mod tests;
