//! A position in a key range that stays valid while the index changes.
//!
//! Ranges and compares pause when their `Budget` of work is spent, and keep a cursor until they resume. The cursor
//! stores the next key, not an iterator.

use bytes::Bytes;
use triune_storage::StoreError;

use super::budget::{Budget, cost};
use super::index::{Point, Span, Versions};
use super::op::{KeyValue, Revision};
use super::reader::Reader;
use super::store::Store;

/// Walks the keys of a range that exist at one revision, in ascending order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyCursor {
    /// The first key not visited yet. `None` at the end.
    next: Option<Bytes>,
    range_end: Bytes,
    revision: Revision,
}

/// A key that exists at the cursor's revision.
#[derive(Clone, Copy)]
pub(super) struct Found<'a> {
    pub(super) key_bytes: usize,
    pub(super) versions: &'a Versions,
    /// The version that a read at that revision sees.
    pub(super) point: Point,
}

impl KeyCursor {
    /// Takes the range in etcd's notation, see [`Span::new`].
    pub(super) const fn new(key: Bytes, range_end: Bytes, revision: Revision) -> Self {
        Self { next: Some(key), range_end, revision }
    }

    pub(super) const fn is_done(&self) -> bool {
        self.next.is_none()
    }

    pub(super) const fn revision(&self) -> Revision {
        self.revision
    }

    /// Visits keys until the range ends, the budget is spent, or `visit` returns false.
    pub(super) fn walk(
        &mut self,
        store: &Store,
        budget: &mut Budget,
        mut visit: impl FnMut(Found<'_>, &mut Budget) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let Some(from) = self.next.take() else { return Ok(()) };
        let mut wanted = true;
        for (key, versions) in store.index.range(Span::new(&from, &self.range_end)) {
            if !wanted || budget.is_spent() {
                self.next = Some(Bytes::copy_from_slice(key));
                break;
            }
            // Deleted keys count too: a range may hold millions of them and nothing else.
            budget.spend(cost::KEY);
            if let Some(point) = versions.live_at(self.revision) {
                wanted = visit(Found { key_bytes: key.len(), versions, point }, budget)?;
            }
        }
        budget.spend(cost::TREE);
        Ok(())
    }
}

impl Found<'_> {
    /// Returns a pair in which the two revisions and the version are set. Reads the row only if the key has changed.
    pub(super) fn numbers(self, reader: &mut Reader<'_>, budget: &mut Budget) -> Result<KeyValue, StoreError> {
        let Some([create_revision, version]) = self.versions.numbers().filter(|_| self.point == self.versions.head())
        else {
            return Ok(reader.charged(self.point, budget)?.kv);
        };
        Ok(KeyValue { create_revision, mod_revision: self.point.rev().main, version, ..KeyValue::default() })
    }
}
