//! ListOffsets: finds the ends of a partition, or the first record at or after a time (KIP-79).
//!
//! Timestamps come from producers and can be in any order. Their running maximum is sorted, so the search uses that.
//! The maximum includes records that are gone, so it only indicates where to begin.
//!
//! [`Queue::list_offsets`] immediately resolves the queries that need no records. For a time it returns a
//! [`TimeSearch`], which reads the bucket, the store and the chunks in memory in that order when the plan is finished.

use std::ops::Range;

use bytes::Bytes;

use super::Queue;
use super::plan::{Plan, Store};
use super::rows::PartitionId;
use super::tier::Extents;
use crate::QueueError;
use crate::batch::BatchView;
use crate::batch::record::RecordView;

/// A search in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetQuery {
    /// The name of an existing topic.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// What to find.
    pub target: OffsetTarget,
}

/// What an [`OffsetQuery`] looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetTarget {
    /// The log start offset, or the end of the gap that it is in. A fetch in that gap still succeeds.
    Earliest,
    /// The local log start offset.
    EarliestLocal,
    /// The last offset in the bucket.
    LatestTiered,
    /// The lowest offset of a tiered topic that is not in the bucket.
    EarliestPending,
    /// The high watermark.
    Latest,
    /// The last stable offset, where `read_committed` ends.
    LastStable,
    /// The first record with the highest timestamp.
    MaxTimestamp,
    /// The first record whose timestamp is at least this Unix time in ms.
    Time(i64),
}

/// The result of an [`OffsetQuery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundOffset {
    /// The offset, or -1 if no record matches.
    pub offset: i64,
    /// The record's timestamp, or -1 unless a search by time found a record.
    pub timestamp_ms: i64,
}

/// The [`Plan`] of some [`OffsetQuery`]s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetsPlan {
    store: Store,
    searches: Vec<Result<Search, QueueError>>,
}

/// One query of a plan: resolved already, or still to be searched for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Search {
    Done { offset: i64 },
    ByTime(Box<TimeSearch>),
}

/// The search for the first record whose timestamp is at least `timestamp_ms`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct TimeSearch {
    id: PartitionId,
    timestamp_ms: i64,
    /// Records below this offset are deleted or already searched.
    offset: i64,
    /// The offsets in the store that may match.
    stored: Range<i64>,
    /// The chunks in memory that may match. They follow `stored`.
    chunks: Vec<Bytes>,
    /// Where the bucket has the records below `local_start`.
    extents: Extents,
    local_start: i64,
    /// If no record reaches `timestamp_ms`, because that one was deleted, the result is the one that comes closest.
    wants_highest: bool,
    /// The first record with the highest timestamp so far.
    best: Option<FoundOffset>,
    /// The highest timestamp so far, or `None` before the first record.
    highest_ms: Option<i64>,
    read_bytes: usize,
}

impl Queue {
    /// Looks up offsets. It may seal the newest chunk, so that later appends begin another one. That changes no result.
    /// Each search by time can read 1 MiB from disk.
    pub fn list_offsets(&mut self, queries: &[OffsetQuery]) -> OffsetsPlan {
        OffsetsPlan { searches: queries.iter().map(|query| self.search(query)).collect(), store: self.store.clone() }
    }

    /// Returns a partition's start offset and high watermark, if it exists.
    pub fn offsets(&self, topic: &str, partition: i32) -> Option<Range<i64>> {
        let partition = self.partitions.get(self.topics.partition(topic, partition).ok()?);
        Some(partition.start_offset()..partition.end_offset())
    }

    /// Returns the local size in bytes of each partition of a topic. Those of other groups are empty.
    pub(crate) fn sizes(&self, topic: &str) -> Vec<u64> {
        let Some(topic) = self.topics.get(topic) else { return Vec::new() };
        (0..topic.partitions)
            .map(|index| topic.partition(index).map_or(0, |id| self.partitions.get(id).local_bytes()))
            .collect()
    }

    /// Returns a partition's last stable offset, and the average size that one offset takes.
    pub(crate) fn stable_offset_and_record_bytes(&self, topic: &str, index: i32) -> (i64, usize) {
        let Ok(id) = self.topics.partition(topic, index) else { return (0, 0) };
        let partition = self.partitions.get(id);
        let count = partition.gaps.count_outside(partition.start_offset()..partition.end_offset()).unsigned_abs();
        (self.last_stable_offset(id), partition.bytes().div_ceil(count.max(1)) as usize)
    }

    fn search(&mut self, query: &OffsetQuery) -> Result<Search, QueueError> {
        let id = self.topics.partition(&query.topic, query.partition)?;
        let partition = self.partitions.get(id);
        let start = partition.start_offset();
        let local_start = partition.progress().local_start;
        let uploaded_end = self.manifest.last(id).map(|last| last.end_offset()).filter(|end| *end > start);
        // A transaction from before the gap can still be open, and readers must not begin after the stable offset.
        let first = partition.gaps.skip(start).min(self.last_stable_offset(id));
        let timestamp_ms = match query.target {
            OffsetTarget::Earliest => return Ok(Search::Done { offset: first }),
            OffsetTarget::EarliestLocal => return Ok(Search::Done { offset: first.max(local_start) }),
            OffsetTarget::LatestTiered => return Ok(Search::Done { offset: uploaded_end.map_or(-1, |end| end - 1) }),
            OffsetTarget::EarliestPending => {
                let is_tiered = self.topics.by_number(id.topic).is_some_and(|topic| topic.settings.is_tiered());
                return Ok(Search::Done { offset: if is_tiered { uploaded_end.unwrap_or(first) } else { -1 } });
            }
            OffsetTarget::Latest => return Ok(Search::Done { offset: partition.end_offset() }),
            OffsetTarget::LastStable => return Ok(Search::Done { offset: self.last_stable_offset(id) }),
            OffsetTarget::MaxTimestamp => partition.end().max_timestamp_ms.unwrap_or(0),
            OffsetTarget::Time(timestamp_ms) => timestamp_ms,
        };
        let has_reached_time = partition.end().max_timestamp_ms.is_some_and(|ms| ms >= timestamp_ms);
        if !has_reached_time {
            return Ok(Search::Done { offset: -1 });
        }
        // `evicted` describes the records that were evicted from memory.
        let evicted = partition.evicted();
        let in_store = evicted.max_timestamp_ms.is_some_and(|ms| ms >= timestamp_ms);
        // The plan can share a sealed chunk, but would have to copy the open one.
        self.partitions.seal(id);
        Ok(Search::ByTime(Box::new(TimeSearch {
            id,
            timestamp_ms,
            offset: start,
            stored: start..if in_store { evicted.end_offset } else { start },
            chunks: self.partitions.get(id).chunks_from_time(timestamp_ms),
            extents: self.manifest.extents(id),
            local_start,
            wants_highest: query.target == OffsetTarget::MaxTimestamp,
            best: None,
            highest_ms: None,
            read_bytes: 0,
        })))
    }
}

impl Plan for OffsetsPlan {
    type Item = FoundOffset;

    fn is_slow(&self) -> bool {
        self.searches.iter().flatten().any(|search| !matches!(search, Search::Done { .. }))
    }

    fn reads_bucket(&self) -> bool {
        self.searches.iter().flatten().any(|search| matches!(search, Search::ByTime(it) if it.offset < it.local_start))
    }

    fn finish(self) -> Vec<Result<FoundOffset, QueueError>> {
        self.searches.into_iter().map(|search| search?.finish(&self.store)).collect()
    }
}

impl Search {
    fn finish(self, store: &Store) -> Result<FoundOffset, QueueError> {
        match self {
            Self::Done { offset } => Ok(FoundOffset { offset, timestamp_ms: -1 }),
            Self::ByTime(search) => search.finish(store),
        }
    }
}

impl TimeSearch {
    fn finish(mut self, store: &Store) -> Result<FoundOffset, QueueError> {
        if !self.stored.is_empty() {
            let from = store.offset_before(self.id, self.timestamp_ms)?.max(self.offset).min(self.stored.end - 1);
            self.search_stored(store, from)?;
        }
        for chunk in std::mem::take(&mut self.chunks) {
            if self.is_over() {
                break;
            }
            self.visit(&chunk);
        }

        let found = self.best.filter(|_| self.is_over() || self.wants_highest);
        Ok(found.unwrap_or(FoundOffset { offset: -1, timestamp_ms: -1 }))
    }

    fn search_stored(&mut self, store: &Store, from: i64) -> Result<(), QueueError> {
        let Self { id, local_start, .. } = *self;
        let extents = self.extents.clone();
        let mut visit = |chunk: &Bytes| self.visit(chunk) || self.offset >= self.stored.end;
        for block in extents.blocks(from, local_start) {
            if visit(&store.read_block(&block)?) {
                return Ok(());
            }
        }
        store.read_until(id, from.max(local_start), visit)
    }

    /// Searches the batches of a chunk, and returns whether the search is over.
    fn visit(&mut self, chunk: &[u8]) -> bool {
        for batch in BatchView::all(chunk) {
            if batch.end_offset() > self.offset {
                self.visit_batch(batch);
                self.offset = batch.end_offset();
                self.read_bytes += batch.len();
            }
            if self.is_over() {
                return true;
            }
        }
        false
    }

    fn visit_batch(&mut self, batch: BatchView<'_>) {
        let may_match = self.wants_highest || batch.max_timestamp_ms() >= self.timestamp_ms;
        let inflated = if may_match { batch.inflate().ok() } else { None };
        let Some(inflated) = inflated else {
            // Without its records, the batch counts as one record at its start with its highest timestamp.
            let first =
                FoundOffset { offset: batch.base_offset().max(self.offset), timestamp_ms: batch.base_timestamp_ms() };
            return self.consider(batch.max_timestamp_ms(), first);
        };
        self.read_bytes += inflated.len().saturating_sub(batch.len());
        for RecordView { offset, timestamp_ms, .. } in inflated.records().flatten() {
            self.consider(timestamp_ms, FoundOffset { offset, timestamp_ms });
        }
    }

    /// Makes `record` the best one if `timestamp_ms` is the highest so far.
    fn consider(&mut self, timestamp_ms: i64, record: FoundOffset) {
        let is_highest = self.highest_ms.is_none_or(|highest_ms| highest_ms < timestamp_ms);
        if record.offset >= self.offset && is_highest && !self.is_over() {
            self.highest_ms = Some(timestamp_ms);
            self.best = Some(record);
        }
    }

    fn is_over(&self) -> bool {
        let is_found = self.highest_ms.is_some_and(|highest_ms| highest_ms >= self.timestamp_ms);
        is_found || self.read_bytes >= READ_BYTES_MAX
    }
}

/// The read limit of one search. A deleted record with a timestamp far ahead makes the time index useless. The search
/// then stops and returns an earlier record, so that a consumer misses nothing.
const READ_BYTES_MAX: usize = 32 << 20;
