//! Garbage collection: removes the rows of records that were deleted, expired, compacted or offloaded to the bucket.
//!
//! A cleanup only moves a partition's bounds. `Queue::collect_garbage` then adds the removals to a checkpoint, a
//! bounded number at a time. This is local to a replica, because replicas end their chunks at different offsets.

use bytes::Bytes;
use triune_storage::{StoreBatch, StoreError, StoreView, Table};

use super::partition::Partition;
use super::rows::{self, PartitionId};
use crate::tables::{RECORDS, TIMES};

/// One garbage collection pass. Its methods return false if the budget ran out, so that the next pass must continue.
pub(super) struct GcPass<'a> {
    pub(super) view: Box<dyn StoreView>,
    pub(super) batch: &'a mut StoreBatch,
    /// The work that is left. Each scan and each row costs 1.
    pub(super) budget: usize,
}

impl GcPass<'_> {
    /// Removes the rows of a deleted topic.
    pub(super) fn topic(&mut self, topic: u64) -> Result<bool, StoreError> {
        let from = topic.to_be_bytes();
        let below = (topic + 1).to_be_bytes();
        for table in [RECORDS, TIMES] {
            if !self.range(table, &from, &below)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Removes the rows that a partition no longer needs.
    pub(super) fn partition(&mut self, id: PartitionId, partition: &Partition) -> Result<bool, StoreError> {
        let trimmed_end = partition.progress().trimmed_end;
        // On a full disk, the store commits the removals before the rest of the checkpoint. So an original chunk is
        // removed only when the compacted chunk that replaces it is already committed.
        let original_end = trimmed_end.max(partition.committed_compacted_end);
        // The time index (`TIMES`) still serves the records in the bucket, so `local_start` applies only to `RECORDS`.
        let local_start = partition.progress().local_start;
        // A read that was planned earlier may still look here for records that are now only in the bucket. Gaps among
        // compacted chunks are normal, so it would skip them without an error. These chunks therefore stay until
        // `local_start` has passed all of them. 0 removes none.
        let compacted_start = if local_start >= partition.committed_compacted_end { local_start } else { 0 };
        let ends =
            [(RECORDS, id, original_end.max(local_start)), (RECORDS, id.compacted(), trimmed_end.max(compacted_start))];
        for (table, id, end) in ends {
            if !self.range(table, &id.key(), &id.key_with(end + 1))? {
                return Ok(false);
            }
        }
        let Self { view, batch, budget } = self;
        // The time index is sorted by timestamp, so the offset is in the value of each row.
        view.scan(TIMES, rows::between(&id.key(), &id.key_with(i64::MAX)), &mut |key, row| {
            rows::time_index_offset(row) <= trimmed_end && remove(TIMES, key, batch, budget)
        })?;
        Ok(*budget > 0)
    }

    fn range(&mut self, table: Table, from: &[u8], below: &[u8]) -> Result<bool, StoreError> {
        let Self { view, batch, budget } = self;
        *budget = budget.saturating_sub(1);
        view.scan_keys(table, rows::between(from, below), &mut |key| remove(table, key, batch, budget))?;
        Ok(*budget > 0)
    }
}

/// Adds the removal of one row, and returns whether the budget allows more.
fn remove(table: Table, key: &[u8], batch: &mut StoreBatch, budget: &mut usize) -> bool {
    batch.ops.push((table, Bytes::copy_from_slice(key), None));
    *budget = budget.saturating_sub(1);
    *budget > 0
}

/// The minimum budget of a pass. It bounds the time that a pass takes on the thread that owns the queue.
pub(super) const GC_ROWS: usize = 4096;
