//! Retention: finds the batches at the front of a partition that are too old, beyond the size limit, or deleted by a
//! client.
//!
//! The cleaner calls [`Job::trim`] for each partition. The records below `trimmed_end` count as removed, and `trim`
//! advances it in three stages: over whole extents, over rows of the time index, and then batch by batch.
//!
//! The time index skips most batches, so about 1 MiB is read however much is removed. A batch without a timestamp
//! expires with the next batch that has one. Time removes nothing from `held_from` on, but size does.

use super::{Cleanup, Job, Progress, STEP_READ_BYTES};
use crate::batch::BatchView;
use crate::queue::rows::Prefix;
use crate::queue::tier::Extents;
use crate::{QueueError, Setting};

impl Progress {
    /// Counts all records of `prefix` as removed.
    const fn remove(&mut self, prefix: Prefix) {
        self.trimmed_end = prefix.end_offset;
        self.removed_bytes = prefix.bytes;
    }
}

impl Job {
    /// Whether retention may find something to remove, judged without a read.
    pub(super) fn needs_trim(&self) -> bool {
        let Progress { start_offset, trimmed_end, removed_bytes, oldest_ms, first_bytes, .. } = self.progress;
        let has_deleted_records = start_offset > trimmed_end;
        // `first_bytes` is the size of the first batch, or 0 if that is unknown. A batch has at least one byte.
        let is_too_large = self.leaves_enough(removed_bytes + first_bytes.max(1));
        let may_be_too_old = match oldest_ms {
            Some(oldest_ms) => self.is_expired(oldest_ms) && trimmed_end < self.held_from,
            // A read must find the age, which compaction needs too.
            None => self.settings().compacts() || self.settings().retention(Setting::RetentionMs).is_some(),
        };
        has_deleted_records || self.must_leave_bucket() || is_too_large || may_be_too_old
    }

    /// Finds how much can be removed, and returns the cleanup if anything changes. It adds what it reads to
    /// `read_bytes`.
    pub(super) fn trim(&mut self, read_bytes: &mut usize) -> Result<Option<Cleanup>, QueueError> {
        if !self.needs_trim() {
            return Ok(None);
        }
        let mut next = Progress { oldest_ms: None, first_bytes: 0, ..self.progress };
        self.skip_extents(&mut next);
        // Local records can be removed only after all that are only in the bucket.
        if next.trimmed_end >= next.local_start {
            self.skip_by_index(&mut next)?;
            let mut bytes = next.removed_bytes;
            let read_bytes_max = *read_bytes + STEP_READ_BYTES;
            self.store.read(self.id, next.trimmed_end, &mut |chunk| {
                *read_bytes += chunk.len();
                for batch in BatchView::all(chunk) {
                    let is_over = self.visit(batch, &mut bytes, &mut next);
                    if is_over {
                        return true;
                    }
                }
                *read_bytes >= read_bytes_max
            })?;
        }
        // `first_bytes` is 0 until the search finds a batch or an extent that stays, and then has its size.
        if next.first_bytes > 0 {
            // If no timestamp was found, check again after the retention time.
            next.oldest_ms.get_or_insert(self.wall_time_ms);
            // The start offset may lie inside the first batch or extent.
            next.trimmed_end = next.trimmed_end.max(next.start_offset);
        }
        next.start_offset = next.start_offset.max(next.trimmed_end);
        next.compacted_bytes = next.compacted_bytes.saturating_sub(next.removed_bytes - self.progress.removed_bytes);
        let leaves_bucket = self.must_leave_bucket();
        if leaves_bucket {
            self.extents = Extents::default();
        }
        if next == self.progress && !leaves_bucket {
            return Ok(None);
        }
        Ok(Some(self.advance(next)))
    }

    /// Whether the partition has extents although tiered storage was turned off. Any cleanup then drops them.
    fn must_leave_bucket(&self) -> bool {
        !self.extents.is_empty() && !self.settings().is_tiered()
    }

    /// Advances `next` over the removable extents whose records have no local copy.
    fn skip_extents(&self, next: &mut Progress) {
        let local_start = next.local_start;
        for extent in self.extents.above(next.trimmed_end).take_while(|extent| extent.end_offset() <= local_start) {
            let prefix = Prefix {
                end_offset: extent.end_offset(),
                bytes: extent.end_bytes,
                max_timestamp_ms: Some(extent.time_ms),
            };
            if !self.must_leave_bucket() && !self.is_removable(prefix) {
                next.first_bytes = prefix.bytes - next.removed_bytes;
                next.oldest_ms = prefix.max_timestamp_ms;
                return;
            }
            next.remove(prefix);
        }
    }

    /// Advances `next` over the rows of the time index whose records are all removable.
    fn skip_by_index(&self, next: &mut Progress) -> Result<(), QueueError> {
        self.store.scan_time_index(self.id, &mut |prefix| {
            // The index counts appended bytes. They show what remains only above the compacted part.
            if prefix.end_offset <= next.trimmed_end.max(next.compacted_end) {
                return true;
            }
            // `removed_bytes` also counts what compaction has added by compressing worse than the producer.
            let prefix = Prefix { bytes: prefix.bytes + next.grown_bytes, ..prefix };
            let removable = self.is_removable(prefix);
            if removable {
                next.remove(prefix);
            }
            removable
        })
    }

    /// Advances `next` over a batch if it is removable, and returns whether the search is over. `bytes` counts all that
    /// precedes the batch.
    fn visit(&self, batch: BatchView<'_>, bytes: &mut u64, next: &mut Progress) -> bool {
        *bytes += batch.len() as u64;
        let prefix = Prefix { end_offset: batch.end_offset(), bytes: *bytes, max_timestamp_ms: batch.time_ms() };
        if self.is_removable(prefix) {
            next.remove(prefix);
            next.first_bytes = 0;
            return false;
        }
        if next.first_bytes == 0 {
            next.first_bytes = batch.len() as u64;
        }
        // A batch without a timestamp does not end the search, because it expires with a later one.
        next.oldest_ms = batch.time_ms();
        next.oldest_ms.is_some()
    }

    /// Whether a client has deleted these records, or they are beyond a limit and in no open transaction.
    fn is_removable(&self, prefix: Prefix) -> bool {
        let is_old = prefix.max_timestamp_ms.is_some_and(|ms| self.is_expired(ms));
        let is_due = self.leaves_enough(prefix.bytes) || (is_old && prefix.end_offset <= self.held_from);
        prefix.end_offset <= self.progress.start_offset || (is_due && prefix.end_offset <= self.stable_end)
    }

    /// Whether `retention.bytes` would remain after removing this much.
    fn leaves_enough(&self, removed_bytes: u64) -> bool {
        let limit = self.settings().retention(Setting::RetentionBytes);
        limit.is_some_and(|limit| removed_bytes + limit.cast_unsigned() <= self.total_bytes())
    }

    fn is_expired(&self, time_ms: i64) -> bool {
        self.settings()
            .retention(Setting::RetentionMs)
            .is_some_and(|limit| self.wall_time_ms.saturating_sub(time_ms) > limit)
    }
}
