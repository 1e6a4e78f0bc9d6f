//! The trait [`OrderedStore`]: tables of ordered byte keys, written in atomic batches and read at any time.
//!
//! A state machine may read the store while it applies an entry, and stops if that fails. It never commits to the store.
//! Another thread does, with the applied index in the same batch. So the disk always has the state after exactly one
//! index.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::DiskError;

/// A table's number. The application assigns them; 0 is reserved for a store's own metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Table(pub u8);

/// Why a store operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The underlying disk failed. Stop; recover by reopening.
    #[error("store: {0}")]
    Disk(#[from] DiskError),
    /// A value fails its checksum, cannot be decoded or is missing. Restore the data from another copy.
    #[error("store: a value of table {table} is corrupt or missing")]
    Corrupt {
        /// The table of the corrupt value.
        table: u8,
    },
    /// An earlier commit failed; nothing more is written until the store is opened again.
    #[error("store: unusable after an earlier failure; restart to recover")]
    Poisoned,
    /// The engine failed in another way.
    #[error("store: {0}")]
    Engine(String),
}

impl StoreError {
    /// Whether the disk is full. Unlike the other errors, this leaves the store usable.
    pub const fn is_full(&self) -> bool {
        matches!(self, Self::Disk(DiskError::NoSpace { .. }))
    }
}

/// One atomic write. Of several operations on a key, the last one wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreBatch {
    /// The table, key and value of each operation. `Some(value)` puts, and `None` deletes.
    pub ops: Vec<(Table, Bytes, Option<Bytes>)>,
}

impl StoreBatch {
    /// Merges this batch with `later`, keeping only the last operation on each key. This saves space when a batch is
    /// retried on a full disk.
    #[must_use]
    pub fn followed_by(self, later: Self) -> Self {
        let ops = self.ops.into_iter().chain(later.ops);
        let last: BTreeMap<_, _> = ops.map(|(table, key, value)| ((table, key), value)).collect();
        Self { ops: last.into_iter().map(|((table, key), value)| (table, key, value)).collect() }
    }
}

/// A key range, in byte order.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Whether no key can lie in `range`. Implementations check this first, because a tree panics on a reversed range.
pub(crate) fn is_empty_range(range: &KeyRange<'_>) -> bool {
    match *range {
        (Bound::Included(low), Bound::Included(high)) => low > high,
        (Bound::Included(low) | Bound::Excluded(low), Bound::Included(high) | Bound::Excluded(high)) => low >= high,
        _ => false,
    }
}

/// The order in which a scan visits keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// In ascending byte order.
    Forward,
    /// In descending byte order.
    Reverse,
}

/// A consistent read snapshot of a store.
pub trait StoreView: Send {
    /// The value of `key`.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] on a checksum mismatch, or a disk error.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Calls `visit` with each pair of `range`, in the order of `direction`, until it returns `false`.
    ///
    /// # Errors
    /// As [`StoreView::get`].
    fn scan_directed(
        &self,
        table: Table,
        range: KeyRange<'_>,
        direction: Direction,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError>;

    /// Calls `visit` with each pair of `range` in ascending order until it returns `false`.
    ///
    /// # Errors
    /// As [`StoreView::get`].
    fn scan(
        &self,
        table: Table,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.scan_directed(table, range, Direction::Forward, visit)
    }

    /// Calls `visit` with each pair of `range` in descending order until it returns `false`.
    ///
    /// # Errors
    /// As [`StoreView::get`].
    fn scan_rev(
        &self,
        table: Table,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.scan_directed(table, range, Direction::Reverse, visit)
    }

    /// Like [`StoreView::scan`], but `visit` may keep the values. A value may be part of a larger buffer.
    ///
    /// # Errors
    /// As [`StoreView::get`].
    fn scan_shared(
        &self,
        table: Table,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> bool,
    ) -> Result<(), StoreError> {
        self.scan(table, range, &mut |key, value| visit(key, Bytes::copy_from_slice(value)))
    }

    /// Like [`StoreView::scan`], but a store that keeps its values elsewhere does not read them.
    ///
    /// # Errors
    /// As [`StoreView::get`].
    fn scan_keys(
        &self,
        table: Table,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.scan(table, range, &mut |key, _| visit(key))
    }
}

/// An ordered, transactional store. One writer at a time, any number of readers.
pub trait OrderedStore: Send + Sync + fmt::Debug {
    /// Returns an immutable view of the last committed state.
    ///
    /// # Errors
    /// When the disk fails.
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError>;

    /// Writes `batch` atomically and durably.
    ///
    /// # Errors
    /// [`DiskError::NoSpace`]: nothing was written, and the commit can be retried. After any other error the store is
    /// poisoned.
    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError>;

    /// The value of `key` in the last committed state.
    ///
    /// # Errors
    /// As [`StoreView::get`].
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.view()?.get(table, key)
    }
}

impl<S: OrderedStore + ?Sized> OrderedStore for Arc<S> {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        (**self).view()
    }

    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
        (**self).commit(batch)
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        (**self).get(table, key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_writes_keep_the_last_value_of_each_key() {
        let op = |table, key: &'static str, value: Option<&'static str>| {
            (Table(table), Bytes::from_static(key.as_bytes()), value.map(|value| Bytes::from_static(value.as_bytes())))
        };
        let first = StoreBatch { ops: vec![op(1, "a", Some("1")), op(2, "a", Some("2")), op(1, "b", None)] };
        let later = StoreBatch { ops: vec![op(1, "a", None), op(1, "b", Some("3")), op(1, "c", Some("4"))] };
        let both = [op(1, "a", None), op(1, "b", Some("3")), op(1, "c", Some("4")), op(2, "a", Some("2"))];
        assert_eq!(first.followed_by(later).ops, both);
    }
}
