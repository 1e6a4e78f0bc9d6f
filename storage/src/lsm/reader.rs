//! Reads several runs as one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds;
use std::sync::Arc;

use bytes::Bytes;

use super::block::{Cursor, Row, Value};
use super::manifest::{Manifest, SortedRun};
use crate::{Direction, KeyRange, StoreBatch, StoreError, StoreView, Table};

/// Yields the newest row of each key, in the order of the keys.
pub(super) struct Reader {
    /// Newest first.
    cursors: Vec<Cursor>,
    /// The indexes of the cursors that have a row, by their key and then by their index. A heap would take more
    /// comparisons, because the largest run mostly stays in front.
    order: Vec<usize>,
    key: Vec<u8>,
}

impl Reader {
    /// `runs` are oldest first.
    fn new(table: Table, runs: &[SortedRun]) -> Self {
        let cursors = runs.iter().rev().map(|run| Cursor::new(table, run)).collect();
        Self { cursors, order: Vec::new(), key: Vec::new() }
    }

    /// For a merge, which ends with [`Self::remove_consumed`].
    pub(super) fn consuming(table: Table, runs: &[SortedRun]) -> Self {
        let mut reader = Self::new(table, runs);
        reader.cursors.iter_mut().for_each(|cursor| cursor.passed = Some(Vec::new()));
        reader
    }

    pub(super) fn seek(&mut self, view: &dyn StoreView, key: &[u8]) -> Result<(), StoreError> {
        let mut order = Vec::new();
        for (at, cursor) in self.cursors.iter_mut().enumerate() {
            order.extend(cursor.seek(view, key)?.then_some(at));
        }
        order.sort_unstable_by_key(|at| self.rank(*at));
        self.order = order;
        Ok(())
    }

    #[inline]
    pub(super) fn row(&self) -> Option<Row<'_>> {
        self.cursors.get(*self.order.first()?)?.row()
    }

    /// Moves all runs past the current key. Returns the size of its rows, and of the blobs that it releases.
    ///
    /// A consuming reader releases the blobs of all these rows, except those of the newest.
    pub(super) fn advance(&mut self, view: &dyn StoreView) -> Result<usize, StoreError> {
        let (mut key, mut bytes) = (std::mem::take(&mut self.key), 0);
        key.clear();
        key.extend_from_slice(self.current_key().unwrap_or_default());
        let mut is_shadowed = false;
        while self.current_key().is_some_and(|next| next == key) {
            let at = self.order.remove(0);
            let cursor = self.cursors.get_mut(at).expect("`order` contains cursor indexes");
            if is_shadowed {
                bytes += cursor.release_blobs();
            }
            is_shadowed = true;
            bytes += cursor.advance(view)?;
            if let rank @ (Some(_), _) = self.rank(at) {
                let is_before = |other: &usize| self.rank(*other) < rank;
                let stays_first = !self.order.first().is_some_and(is_before);
                let place = if stays_first { 0 } else { self.order.partition_point(is_before) };
                self.order.insert(place, at);
            }
        }
        self.key = key;
        Ok(bytes)
    }

    /// Like [`Self::advance`], but also releases the blobs of the newest row.
    pub(super) fn discard(&mut self, view: &dyn StoreView) -> Result<usize, StoreError> {
        let newest = self.order.first().and_then(|at| self.cursors.get_mut(*at));
        let released = newest.map_or(0, Cursor::release_blobs);
        Ok(released + self.advance(view)?)
    }

    pub(super) fn loaded_bytes(&self) -> usize {
        self.cursors.iter().map(Cursor::loaded_bytes).sum()
    }

    pub(super) fn remove_consumed(self, batch: &mut StoreBatch) {
        self.cursors.into_iter().for_each(|cursor| cursor.remove_passed(batch));
    }

    #[inline]
    fn current_key(&self) -> Option<&[u8]> {
        self.cursors.get(*self.order.first()?)?.current_key()
    }

    #[inline]
    fn rank(&self, at: usize) -> (Option<&[u8]>, usize) {
        (self.cursors.get(at).and_then(Cursor::current_key), at)
    }
}

/// A view of an [`LsmStore`](super::LsmStore).
pub(super) struct LsmView {
    inner: Box<dyn StoreView>,
    tables: Arc<BTreeSet<Table>>,
    /// They keep their blocks, because the next scan usually begins near the end of the last.
    readers: RefCell<BTreeMap<Table, Reader>>,
}

impl LsmView {
    pub(super) fn new(inner: Box<dyn StoreView>, tables: Arc<BTreeSet<Table>>) -> Self {
        Self { inner, tables, readers: RefCell::default() }
    }

    fn scan_runs(
        &self,
        table: Table,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        // It is taken out, because `visit` may use this view too.
        let kept = self.readers.borrow_mut().remove(&table);
        let mut reader = match kept {
            Some(reader) => reader,
            None => Reader::new(table, Manifest::read(&*self.inner, table)?.runs()),
        };
        match range.0 {
            Included(key) => reader.seek(&*self.inner, key)?,
            Excluded(key) => reader.seek(&*self.inner, &[key, &[0]].concat())?,
            Unbounded => reader.seek(&*self.inner, &[])?,
        }
        while let Some((key, value)) = reader.row()
            && RangeBounds::<[u8]>::contains(&(Unbounded, range.1), key)
        {
            let wants_more = match value {
                None => true,
                Some(Value { blobs: None, rest }) => visit(key, rest),
                Some(Value { blobs: Some(blobs), rest }) => visit(key, &blobs.read(&*self.inner, table, rest)?),
            };
            if !wants_more {
                break;
            }
            reader.advance(&*self.inner)?;
        }
        self.readers.borrow_mut().insert(table, reader);
        Ok(())
    }
}

impl StoreView for LsmView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if !self.tables.contains(&table) {
            return self.inner.get(table, key);
        }
        let mut found = None;
        self.scan_runs(table, (Included(key), Included(key)), &mut |_, value| {
            found = Some(Bytes::copy_from_slice(value));
            false
        })?;
        Ok(found)
    }

    fn scan_directed(
        &self,
        table: Table,
        range: KeyRange<'_>,
        direction: Direction,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        if !self.tables.contains(&table) {
            return self.inner.scan_directed(table, range, direction, visit);
        }
        if direction == Direction::Forward {
            return self.scan_runs(table, range, visit);
        }
        let mut rows = Vec::new();
        self.scan_runs(table, range, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            true
        })?;
        _ = rows.iter().rev().all(|(key, value)| visit(key, value));
        Ok(())
    }
}
