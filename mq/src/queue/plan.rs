//! Reads in two steps, so that the thread that owns the queue never waits for a disk.
//!
//! The queue plans a read and returns a [`Plan`]. Another thread finishes it, and gets the evicted records through
//! [`Store`].
//!
//! The store keeps a partition as two series of chunks, each chunk under its end offset: those that compaction has
//! written, and after them the original ones. The oldest records of a tiered topic are in the bucket instead, and are
//! read in blocks.

use std::fmt;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use triune_storage::{DiskError, OrderedStore, StoreError};

use super::rows::{self, PartitionId, Prefix};
use crate::batch::BatchView;
use crate::{Block, Bucket, QueueError, tables};

/// A read whose result is decided but may still be on disk. It does not borrow the queue.
pub trait Plan: Send + 'static {
    /// The result for one partition.
    type Item: Send + 'static;

    /// Returns whether [`Plan::finish`] reads the store or searches records.
    fn is_slow(&self) -> bool;

    /// Returns whether [`Plan::finish`] reads the bucket too, which can take seconds.
    fn reads_bucket(&self) -> bool;

    /// Returns the results in the order of the request.
    fn finish(self) -> Vec<Result<Self::Item, QueueError>>;
}

/// The store that holds evicted chunks, and the bucket. It takes no part in comparing or printing plans.
#[derive(Clone)]
pub(super) struct Store {
    pub(super) rows: Arc<dyn OrderedStore>,
    pub(super) bucket: Option<Arc<dyn Bucket>>,
}

impl Store {
    /// Like `read`, but running out of chunks is an error.
    pub(super) fn read_until(
        &self,
        id: PartitionId,
        offset: i64,
        mut visit: impl FnMut(&Bytes) -> bool,
    ) -> Result<(), QueueError> {
        if self.read(id, offset, &mut visit)? { Ok(()) } else { Err(missing(id, offset)) }
    }

    /// Visits the batches that end above `offset`, a chunk at a time, until `visit` returns true. Returns whether it
    /// did. Only compaction and a rewind may have left gaps.
    pub(super) fn read(&self, id: PartitionId, mut offset: i64, visit: &mut Visit<'_>) -> Result<bool, QueueError> {
        let end = match self.scan(id, &mut offset, visit) {
            // The chunk may have moved to another file since the view was opened.
            Err(StoreError::Disk(DiskError::NotFound { .. })) => self.scan(id, &mut offset, visit),
            end => end,
        };
        match end.map_err(|error| failed(id, &error))? {
            End::Gap => Err(missing(id, offset)),
            end => Ok(end == End::Stopped),
        }
    }

    /// Returns verified batches from the bucket.
    pub(super) fn read_block(&self, block: &Block) -> Result<Bytes, QueueError> {
        block.read_from(self.bucket.as_deref().ok_or(QueueError::BucketUnavailable)?)
    }

    pub(super) fn prefetch_block(&self, block: &Block) {
        if let Some(bucket) = &self.bucket {
            bucket.prefetch(block);
        }
    }

    /// Visits the rows of the time index that state a size, oldest first, while `visit` returns true. Each row gives
    /// the size and the highest timestamp of all records below an offset.
    pub(super) fn scan_time_index(
        &self,
        id: PartitionId,
        visit: &mut dyn FnMut(Prefix) -> bool,
    ) -> Result<(), QueueError> {
        let scanned = self.rows.view().and_then(|view| {
            view.scan(tables::TIMES, rows::between(&id.key(), &id.key_with(i64::MAX)), &mut |key, mut row| {
                let Ok(end_offset) = row.try_get_i64() else { return true };
                let Ok(bytes) = row.try_get_u64() else { return true };
                visit(Prefix { end_offset, bytes, max_timestamp_ms: PartitionId::from_key_with(key).map(|(_, ms)| ms) })
            })
        });
        scanned.map_err(|error| failed(id, &error))
    }

    /// Returns an offset below which all records are older than `timestamp_ms`.
    pub(super) fn offset_before(&self, id: PartitionId, timestamp_ms: i64) -> Result<i64, QueueError> {
        let from = id.key();
        let below = id.key_with(timestamp_ms);
        let mut offset = 0;
        // Only the last row before the timestamp is read.
        let scanned = self.rows.view().and_then(|view| {
            view.scan_rev(tables::TIMES, rows::between(&from, &below), &mut |_, value| {
                offset = rows::time_index_offset(value);
                false
            })
        });
        scanned.map(|()| offset).map_err(|error| failed(id, &error))
    }

    /// Makes one attempt at `read`. It advances `offset` past the visited chunks, so that a second attempt continues
    /// there.
    fn scan(&self, id: PartitionId, offset: &mut i64, visit: &mut Visit<'_>) -> Result<End, StoreError> {
        let view = self.rows.view()?;
        let mut end = End::LastChunk;
        for series in [id.compacted(), id] {
            let from = series.key_with(*offset + 1);
            let below = series.key_with(i64::MAX);
            view.scan_shared(tables::RECORDS, rows::between(&from, &below), &mut |key, chunk| {
                let passed = BatchView::all(&chunk).take_while(|batch| batch.end_offset() <= *offset);
                let rest = chunk.slice(passed.map(BatchView::len).sum::<usize>()..);
                let lacks_offset = BatchView::all(&rest).next().is_none_or(|first| first.previous_end() > *offset);
                // Among compacted chunks, a missing offset is normal.
                if series == id && lacks_offset {
                    end = End::Gap;
                } else if visit(&rest) {
                    end = End::Stopped;
                } else if let Some((_, end_offset)) = PartitionId::from_key_with(key) {
                    *offset = end_offset;
                }
                end == End::LastChunk
            })?;
            if end != End::LastChunk {
                break;
            }
        }
        Ok(end)
    }
}

/// Takes the batches of a chunk, and returns whether to stop.
type Visit<'a> = dyn FnMut(&Bytes) -> bool + 'a;

/// Why a scan ended.
#[derive(PartialEq)]
enum End {
    /// The visitor stopped the scan.
    Stopped,
    /// No chunk follows.
    LastChunk,
    /// An original chunk is missing.
    Gap,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Store")
    }
}

impl PartialEq for Store {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Store {}

fn missing(id: PartitionId, offset: i64) -> QueueError {
    tracing::warn!(?id, offset, "records are missing; this is harmless if they were just deleted");
    QueueError::Storage
}

fn failed(id: PartitionId, error: &StoreError) -> QueueError {
    tracing::error!(?id, %error, "failed to read records from disk");
    QueueError::Storage
}
