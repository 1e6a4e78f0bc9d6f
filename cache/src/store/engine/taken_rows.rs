//! Rows that were taken from the keyspace ahead of the flush that writes them.
//!
//! A flush takes its rows in one turn of the member, and changes pile up for as long as the flush before it runs. So the
//! store takes them in portions: whenever the journal is full, and at the end of a job. The flush then gets these rows
//! without a copy, and encodes only what has changed since.

use std::mem;

use bytes::Bytes;
use triune_storage::{StoreBatch, Table};

use super::TABLE;
use crate::store::durable::Durable;

/// If a key repeats, its last row counts.
#[derive(Debug)]
pub(super) struct TakenRows {
    batch: StoreBatch,
    /// The memory of the rows.
    bytes: usize,
    bytes_max: usize,
}

impl TakenRows {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { batch: StoreBatch::default(), bytes: 0, bytes_max }
    }

    /// Returns the rows, and leaves none.
    pub(super) fn take(&mut self) -> Self {
        mem::replace(self, Self::new(self.bytes_max))
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether more rows may be taken ahead of the flush.
    ///
    /// The member slows its writers long before this is false. But it still applies the entries that are under way, and a
    /// short entry can change many rows. Those changes are left in the journal, which lists each key only once.
    pub(super) const fn has_room(&self) -> bool {
        self.bytes < self.bytes_max
    }

    /// Adds the rows that have changed since they were last taken.
    pub(super) fn take_from(&mut self, durable: &mut Durable) {
        let may_get_more = durable.keyspace().is_journal_full();
        durable.take_rows(|key, value| {
            if may_get_more {
                self.reserve();
            }
            self.push(key, value);
        });
    }

    /// Moves the rows into a flush that has none of their table yet.
    pub(super) fn move_to(&mut self, flush: &mut StoreBatch) {
        let mut ops = self.take().batch.ops;
        // The order of different tables is irrelevant, so the shorter list is the one that is copied.
        if ops.len() > flush.ops.len() {
            mem::swap(&mut ops, &mut flush.ops);
        }
        flush.ops.append(&mut ops);
    }

    /// Grows a full list in one step, to the rows of their present mean size that fit into `bytes_max`.
    ///
    /// A list that doubles would copy all earlier portions in one turn. The spare capacity counts against the member's
    /// memory budget, so it is not sized for the smallest possible rows.
    fn reserve(&mut self) {
        let ops = &mut self.batch.ops;
        if ops.len() == ops.capacity() && ops.len() >= SAMPLE_ROWS {
            let mean_bytes = self.bytes / ops.len();
            ops.reserve(self.bytes_max.saturating_sub(self.bytes) / mean_bytes);
        }
    }

    fn push(&mut self, key: Bytes, value: Option<Bytes>) {
        self.bytes += ROW_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.batch.ops.push((TABLE, key, value));
    }
}

const ROW_OVERHEAD: usize = size_of::<(Table, Bytes, Option<Bytes>)>();
/// The number of rows from which their mean size is trusted.
const SAMPLE_ROWS: usize = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_never_copied_and_has_little_spare_capacity() {
        for value_bytes in [0, 100, 2_000] {
            let value = Bytes::from(vec![0; value_bytes]);
            let mut rows = TakenRows::new(8 << 20);
            let mut copied_rows = 0;
            while rows.bytes() + ROW_OVERHEAD + value_bytes <= rows.bytes_max {
                let capacity = rows.batch.ops.capacity();
                rows.reserve();
                rows.push(Bytes::new(), Some(value.clone()));
                if rows.batch.ops.capacity() != capacity {
                    copied_rows += capacity;
                }
            }
            assert!(copied_rows < 2 * SAMPLE_ROWS, "{copied_rows} rows of {value_bytes} bytes were copied");
            assert_eq!(rows.batch.ops.capacity(), rows.batch.ops.len());
        }
    }
}
