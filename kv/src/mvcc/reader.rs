//! Reads changes by their position in history: the newest from the in-memory `Tail`, and all others from disk.

use std::ops::Bound;

use bytes::Bytes;
use triune_storage::{StoreError, StoreView};

use super::budget::{Budget, cost};
use super::history::{Change, Row};
use super::index::Point;
use super::op::{KeyValue, Revision};
use super::revision::Rev;
use super::store::Store;

/// Reads changes from a store. It opens a view of the disk when the first read needs one.
pub(super) struct Reader<'a> {
    store: &'a Store,
    view: Option<Box<dyn StoreView>>,
}

impl Store {
    pub(super) const fn reader(&self) -> Reader<'_> {
        Reader { store: self, view: None }
    }
}

impl Reader<'_> {
    pub(super) fn view(&mut self) -> Result<&dyn StoreView, StoreError> {
        if self.view.is_none() {
            self.view = Some(self.store.disk.view()?);
        }
        self.view.as_deref().map_or(Err(StoreError::Poisoned), |view| Ok(view as &dyn StoreView))
    }

    /// The change at `point`, which the index says exists.
    pub(super) fn change(&mut self, point: Point) -> Result<Change, StoreError> {
        if let Some(change) = self.store.tail.get(point.rev()) {
            return Ok(change.clone());
        }
        let table = self.store.tables.revisions;
        let corrupt = StoreError::Corrupt { table: table.0 };
        // A deletion may share its row, whose key is then that of a later one.
        if point.is_tombstone() {
            let mut found = None;
            self.scan(point.rev(), &mut |change| {
                found = Some(change.clone());
                false
            })?;
            return found.filter(|change| change.rev == point.rev()).ok_or(corrupt);
        }
        let key = point.row_key();
        match self.view()?.get(table, &key)?.and_then(|row| Row::decode(&key, row)) {
            Some(Row::Put(change)) => Ok(change),
            _ => Err(corrupt),
        }
    }

    /// Like [`Reader::change`], and charges the read to `budget`.
    pub(super) fn charged(&mut self, point: Point, budget: &mut Budget) -> Result<Change, StoreError> {
        let in_memory = self.store.tail.first().is_some_and(|first| first <= point.rev());
        budget.spend(cost::row(point.bytes() as usize) + if in_memory { cost::TREE } else { cost::SEEK });
        self.change(point)
    }

    /// The pair of `key` at `revision`.
    pub(super) fn get(&mut self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, StoreError> {
        match self.store.index.get(key).and_then(|versions| versions.live_at(revision)) {
            Some(point) => Ok(Some(self.change(point)?.kv)),
            None => Ok(None),
        }
    }

    /// Visits the changes at or after `start` in ascending order, until `visit` returns false. Below the compaction,
    /// this includes compacted rows that are not removed yet.
    pub(super) fn scan(&mut self, start: Rev, visit: &mut dyn FnMut(&Change) -> bool) -> Result<(), StoreError> {
        let store = self.store;
        let mut wants_more = true;

        // The changes before the tail are only on disk.
        let tail_start = store.tail.first();
        if tail_start.is_none_or(|first| first > start) {
            let table = store.tables.revisions;
            let to = tail_start.map(Rev::row_key);
            let to = to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let from = start.row_key();
            let mut corrupt = false;
            self.view()?.scan(table, (Bound::Included(&from), to), &mut |key, row| {
                match Row::decode(key, Bytes::copy_from_slice(row)) {
                    Some(row) => wants_more = row.visit(start, visit),
                    None => corrupt = true,
                }
                wants_more && !corrupt
            })?;
            if corrupt {
                return Err(StoreError::Corrupt { table: table.0 });
            }
        }

        for row in store.tail.since(start) {
            if !wants_more {
                break;
            }
            wants_more = row.visit(start, visit);
        }
        Ok(())
    }
}
