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
        if durable.keyspace().is_journal_full() {
            // More portions may follow, and a list that grows would copy all earlier ones in one turn. The pages of the
            // spare capacity are not touched, so they take no memory.
            let rows_max = self.bytes_max / ROW_OVERHEAD;
            self.batch.ops.reserve_exact(rows_max.saturating_sub(self.batch.ops.len()));
        }
        durable.take_rows(|key, value| {
            self.bytes += ROW_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len);
            self.batch.ops.push((TABLE, key, value));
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
}

const ROW_OVERHEAD: usize = size_of::<(Table, Bytes, Option<Bytes>)>();
