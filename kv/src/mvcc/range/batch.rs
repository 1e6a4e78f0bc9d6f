//! Reads many rows in disk order and returns them in response order.
//!
//! Rows are stored by revision, and a range wants them by key. Reading them one by one costs a tree descent and
//! usually a page for each. Sorted by revision, each page is read once. MySQL calls this a multi-range read.
//!
//! ```text
//! add … add ─▶ seal ─▶ load, a slice at a time ─▶ next … next ─▶ empty, and open again
//! ```
//!
//! A range read (`RangeScan`) drives these steps, and so does `DeletedKvs`.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use prost::Message as _;
use triune_storage::{StoreError, StoreView, Table};

use crate::mvcc::budget::{Budget, cost};
use crate::mvcc::index::Point;
use crate::mvcc::op::{KeyValue, Revision};
use crate::mvcc::revision::Rev;
use crate::mvcc::store::Store;

/// The rows that a range reads together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::mvcc) struct RowBatch {
    /// Rows not loaded yet, each with its position in `slots`.
    wanted: BTreeMap<Rev, usize>,
    /// Where each row is, in the order of the response.
    slots: VecDeque<Slot>,
    /// The loaded rows, back to back. A few large buffers are quick to free, unlike a million small ones.
    blocks: Vec<Bytes>,
    /// The block being filled.
    block: Vec<u8>,
    bytes: usize,
    /// Whether loading has begun, so that no row may be added.
    sealed: bool,
}

/// The position of one row in `blocks`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Slot {
    block: u32,
    start: u32,
    end: u32,
}

impl RowBatch {
    pub(in crate::mvcc) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(in crate::mvcc) const fn is_sealed(&self) -> bool {
        self.sealed
    }

    /// The size of the rows that were added.
    pub(in crate::mvcc) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::mvcc) fn add(&mut self, point: Point, budget: &mut Budget) {
        debug_assert!(!self.sealed && !point.is_tombstone());
        budget.spend(cost::TREE);
        self.wanted.insert(point.rev(), self.slots.len());
        self.slots.push_back(Slot::default());
        self.bytes += point.bytes() as usize;
    }

    pub(in crate::mvcc) fn seal(&mut self) {
        self.sealed = !self.is_empty();
    }

    /// Returns the next pair, or loads more rows and returns `None`.
    pub(in crate::mvcc) fn next(&mut self, store: &Store, budget: &mut Budget) -> Result<Option<KeyValue>, StoreError> {
        if !self.wanted.is_empty() {
            self.load(store, budget)?;
            return Ok(None);
        }

        let slot = self.slots.pop_front().expect("a sealed batch has a row");
        let block = self.blocks.get(slot.block as usize).expect("every row is loaded");
        let row = block.slice(slot.start as usize..slot.end as usize);
        budget.spend(cost::row(row.len()));
        if self.is_empty() {
            *self = Self::default();
        }
        KeyValue::decode(row).map(Some).map_err(|_| StoreError::Corrupt { table: store.tables.revisions.0 })
    }

    /// Fills one block.
    fn load(&mut self, store: &Store, budget: &mut Budget) -> Result<(), StoreError> {
        let mut reader = store.reader();
        let table = store.tables.revisions;
        self.block.reserve(self.bytes.min(BLOCK_BYTES).saturating_sub(self.block.len()));
        while self.has_capacity(budget)
            && let Some(rev) = self.first_wanted()
        {
            // The tail has the newest changes in memory, including those that are not on disk yet.
            if let Some(change) = store.tail.get(rev) {
                budget.spend(cost::TREE);
                self.keep(&change.kv.encode_to_vec(), budget);
                continue;
            }

            budget.spend(cost::SEEK);
            let view = reader.view()?;
            let row = view.get(table, &rev.row_key())?.ok_or(StoreError::Corrupt { table: table.0 })?;
            self.keep(&row, budget);
            if self.is_near(rev) && self.has_capacity(budget) {
                self.load_neighbours(view, table, rev, budget)?;
            }
        }
        if self.wanted.is_empty() || self.is_block_full() {
            self.blocks.push(std::mem::take(&mut self.block).into());
        }
        Ok(())
    }

    /// Scans from `after` for as long as that is cheaper than seeking the next wanted row.
    fn load_neighbours(
        &mut self,
        view: &dyn StoreView,
        table: Table,
        after: Rev,
        budget: &mut Budget,
    ) -> Result<(), StoreError> {
        budget.spend(cost::SEEK);
        // The cost of the unwanted rows since the last wanted one.
        let mut wasted = 0;
        view.scan(table, (Bound::Excluded(&after.row_key()), Bound::Unbounded), &mut |key, row| {
            let Some((rev, _)) = Rev::parse(key) else { return false };
            if self.first_wanted() == Some(rev) {
                self.keep(row, budget);
                wasted = 0;
            } else {
                budget.spend(cost::row(row.len()));
                wasted += cost::row(row.len());
            }
            wasted < 2 * cost::SEEK && self.is_near(rev) && self.has_capacity(budget)
        })
    }

    /// Stores the first wanted row.
    fn keep(&mut self, row: &[u8], budget: &mut Budget) {
        budget.spend(cost::row(row.len()));
        let narrow = |number: usize| u32::try_from(number).expect("a row is smaller than 2 GiB");
        let block = narrow(self.blocks.len());
        let start = narrow(self.block.len());
        self.block.extend_from_slice(row);
        let slot = self.wanted.pop_first().and_then(|(_, position)| self.slots.get_mut(position));
        *slot.expect("a wanted row has a slot") = Slot { block, start, end: narrow(self.block.len()) };
    }

    fn first_wanted(&self) -> Option<Rev> {
        self.wanted.first_key_value().map(|(rev, _)| *rev)
    }

    fn is_near(&self, rev: Rev) -> bool {
        self.first_wanted().is_some_and(|next| next.main - rev.main <= NEAR_REVISIONS)
    }

    const fn has_capacity(&self, budget: &Budget) -> bool {
        !budget.is_spent() && !self.is_block_full()
    }

    /// Leaves a margin, so that the last row rarely makes the buffer grow.
    const fn is_block_full(&self) -> bool {
        self.block.len() >= BLOCK_BYTES - BLOCK_BYTES / 16
    }
}

const BLOCK_BYTES: usize = 256 << 10;
/// A row this few revisions ahead is probably on the same page or the next.
const NEAR_REVISIONS: Revision = 16;
