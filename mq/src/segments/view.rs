//! A view of the inner store that replaces each location with its chunk.
//!
//! In the inner store, a row of [`RECORDS`] only says where a chunk of batches lies in a segment file. A reader of this
//! view gets the chunk itself, verified against its checksum. All other tables pass through.

use std::ops::Bound::Included;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Direction, KeyRange, StoreError, StoreView, Table};

use super::files::Files;
use super::location::{Location, SegmentId};
use super::pins::Pin;
use crate::tables::{RECORDS, SEGMENTS};

/// A view of a [`SegmentStore`](crate::SegmentStore). If it is pinned, its files stay on disk until it is dropped.
pub struct PinnedView {
    pub(super) inner: Box<dyn StoreView>,
    pub(super) files: Arc<Files>,
    /// The pin, or `None` in an ordinary view, which is short-lived.
    pub(super) _pin: Option<Arc<Pin>>,
}

impl PinnedView {
    pub(super) fn locate(&self, key: &[u8]) -> Result<Option<(SegmentId, Location)>, StoreError> {
        let mut found = None;
        self.scan_locations((Included(key), Included(key)), Direction::Forward, &mut |_, id, location| {
            found = Some((id, location));
            Ok(false)
        })?;
        Ok(found)
    }

    /// Visits the locations of chunks while `visit` returns true. It skips the rows that a deleted topic has left
    /// behind.
    pub(super) fn scan_locations(
        &self,
        range: KeyRange<'_>,
        direction: Direction,
        visit: &mut Visit<'_>,
    ) -> Result<(), StoreError> {
        let mut more = Ok(true);
        // The last segment that is known to have a row. It saves a lookup for each of its chunks.
        let mut listed = None;
        self.inner.scan_directed(RECORDS, range, direction, &mut |key, row| {
            more = Location::from_row(key, row).and_then(|(id, location)| {
                if listed != Some(id) && self.inner.get(SEGMENTS, &id.key())?.is_none() {
                    return Ok(true);
                }
                listed = Some(id);
                visit(key, id, location)
            });
            more == Ok(true)
        })?;
        more.map(drop)
    }
}

pub(super) type Visit<'a> = dyn FnMut(&[u8], SegmentId, Location) -> Result<bool, StoreError> + 'a;

impl StoreView for PinnedView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if table != RECORDS {
            return self.inner.get(table, key);
        }
        let mut found = None;
        self.scan(table, (Included(key), Included(key)), &mut |_, chunk| {
            found = Some(Bytes::copy_from_slice(chunk));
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
        if table != RECORDS {
            return self.inner.scan_directed(table, range, direction, visit);
        }
        let mut reader = self.files.reader();
        self.scan_locations(range, direction, &mut |key, id, location| Ok(visit(key, &reader.read(key, id, location)?)))
    }

    fn scan_shared(
        &self,
        table: Table,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), StoreError> {
        if table != RECORDS {
            return self.inner.scan_shared(table, range, visit);
        }
        let mut reader = self.files.reader();
        self.scan_locations(range, Direction::Forward, &mut |key, id, location| {
            Ok(visit(key, reader.read(key, id, location)?))
        })
    }

    fn scan_keys(
        &self,
        table: Table,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.inner.scan_keys(table, range, visit)
    }
}
