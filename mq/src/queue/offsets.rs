//! ListOffsets: finds the ends of a partition, or the first record at or after a time (KIP-79).
//!
//! Timestamps come from producers and can be in any order. Their running maximum is sorted, so the search uses that.

use bytes::Bytes;

use super::Queue;
use super::plan::{Plan, Store};
use super::rows::PartitionId;
use crate::batch::BatchView;
use crate::{Compression, QueueError};

/// A search in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetQuery {
    /// The name of an existing topic.
    pub topic: String,
    /// Counted from 0.
    pub partition: i32,
    /// What to find.
    pub target: OffsetTarget,
}

/// What an [`OffsetQuery`] looks for. A search by time that ends in a compressed batch finds that batch's first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetTarget {
    /// The lowest offset.
    Earliest,
    /// The high watermark.
    Latest,
    /// The first record with the highest timestamp.
    MaxTimestamp,
    /// The first record whose timestamp is at least this, in ms since 1970.
    Time(i64),
}

/// The result of an [`OffsetQuery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundOffset {
    /// -1 if no record matches.
    pub offset: i64,
    /// -1 unless a search by time found a record.
    pub timestamp_ms: i64,
}

/// The [`Plan`] of some [`OffsetQuery`]s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetsPlan {
    store: Store,
    searches: Vec<Result<Search, QueueError>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Search {
    Done { offset: i64 },
    InChunk { chunk: Bytes, timestamp_ms: i64 },
    InStore { id: PartitionId, timestamp_ms: i64 },
}

impl Queue {
    /// Looks up offsets. It may seal chunks, which changes no result. Each search by time can read 1 MiB from disk.
    pub fn list_offsets(&mut self, queries: &[OffsetQuery]) -> OffsetsPlan {
        OffsetsPlan { searches: queries.iter().map(|query| self.search(query)).collect(), store: self.store.clone() }
    }

    fn search(&mut self, query: &OffsetQuery) -> Result<Search, QueueError> {
        let id = self.topics.partition(&query.topic, query.partition)?;
        let partition = self.partitions.get(id);
        let timestamp_ms = match query.target {
            OffsetTarget::Earliest => return Ok(Search::Done { offset: 0 }),
            OffsetTarget::Latest => return Ok(Search::Done { offset: partition.end_offset() }),
            OffsetTarget::MaxTimestamp => partition.end().max_timestamp_ms.unwrap_or(0),
            OffsetTarget::Time(timestamp_ms) => timestamp_ms,
        };
        if partition.evicted().max_timestamp_ms >= Some(timestamp_ms) {
            return Ok(Search::InStore { id, timestamp_ms });
        }
        // The plan can share a sealed chunk, but would have to copy the open one.
        self.partitions.seal(id);
        let chunk = self.partitions.get(id).chunk_at_time(timestamp_ms).cloned();
        Ok(chunk.map_or(Search::Done { offset: -1 }, |chunk| Search::InChunk { chunk, timestamp_ms }))
    }
}

impl Plan for OffsetsPlan {
    type Item = FoundOffset;

    fn is_slow(&self) -> bool {
        self.searches.iter().flatten().any(|search| !matches!(search, Search::Done { .. }))
    }

    fn finish(self) -> Vec<Result<FoundOffset, QueueError>> {
        self.searches.into_iter().map(|search| search?.finish(&self.store)).collect()
    }
}

impl Search {
    fn finish(self, store: &Store) -> Result<FoundOffset, QueueError> {
        let mut found = None;
        match self {
            Self::Done { offset } => return Ok(FoundOffset { offset, timestamp_ms: -1 }),
            Self::InChunk { chunk, timestamp_ms } => found = find(&chunk, timestamp_ms),
            Self::InStore { id, timestamp_ms } => {
                store.read_until(id, store.offset_before(id, timestamp_ms)?, |chunk| {
                    found = find(chunk, timestamp_ms);
                    found.is_some()
                })?
            }
        }
        found.ok_or(QueueError::Storage)
    }
}

fn find(chunk: &[u8], timestamp_ms: i64) -> Option<FoundOffset> {
    let batch = BatchView::all(chunk).find(|batch| batch.max_timestamp_ms() >= timestamp_ms)?;
    if batch.compression() != Compression::None {
        return Some(FoundOffset { offset: batch.base_offset(), timestamp_ms: batch.base_timestamp_ms() });
    }
    let record = batch.records().flatten().find(|record| record.timestamp_ms >= timestamp_ms)?;
    Some(FoundOffset { offset: record.offset, timestamp_ms: record.timestamp_ms })
}
