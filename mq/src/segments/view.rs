//! A view of the inner store that replaces each location with its chunk.

use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{KeyRange, StoreError, StoreView, Table};

use super::files::Files;
use crate::tables::RECORDS;

pub(super) struct SegmentView {
    pub(super) inner: Box<dyn StoreView>,
    pub(super) files: Arc<Files>,
}

impl StoreView for SegmentView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.inner.get(table, key)? {
            Some(row) if table == RECORDS => Ok(Some(Bytes::copy_from_slice(self.files.reader().read(key, &row)?))),
            value => Ok(value),
        }
    }

    fn scan(
        &self,
        table: Table,
        range: KeyRange<'_>,
        reverse: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        if table != RECORDS {
            return self.inner.scan(table, range, reverse, visit);
        }
        let mut reader = self.files.reader();
        let mut more = Ok(true);
        self.inner.scan(table, range, reverse, &mut |key, row| {
            more = reader.read(key, row).map(|chunk| visit(key, chunk));
            more == Ok(true)
        })?;
        more.map(drop)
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
