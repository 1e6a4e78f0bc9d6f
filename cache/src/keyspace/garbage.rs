//! Deleted values and databases of the durable class, whose memory and rows are freed later.
//!
//! A deletion only makes rows *dead*, which takes constant time:
//!
//! 1. An element's row is dead if no key has its collection's id. An id is never used again.
//! 2. A key's row is dead if its version is not above the one at which its database was last emptied.
//!
//! Loading skips dead rows and lists them for deletion. Replicas may therefore delete them at different times.

use std::mem;

use super::entry::Entry;
use super::ledger::{BUCKETS, Ledger};
use super::saved::{element_row, key_row};
use super::{Keyspace, View};
use crate::deadlines::Index;
use crate::table::{Item, Table};
use crate::value::Value;

/// What was deleted and still holds memory.
#[derive(Debug, Default)]
pub struct Garbage {
    /// Each with its id.
    collections: Vec<(u64, Value)>,
    databases: Vec<(u8, Table<Entry>, Index)>,
    rows: Vec<Vec<u8>>,
    bytes: u64,
}

/// The keys of rows that wait for their deletion.
#[derive(Debug, Default)]
pub struct DeadRows(Vec<Vec<Vec<u8>>>);

impl Garbage {
    /// Frees the memory. O(elements), so it belongs on another thread.
    pub fn free(self) -> DeadRows {
        let Self { collections, databases, mut rows, .. } = self;
        let list = |rows: &mut Vec<_>, id, value: Option<&Value>| {
            if let Some(collection) = value.and_then(Value::collection) {
                collection.rows(&mut |row| rows.push(element_row(id, &row.name)));
            }
        };
        collections.into_iter().for_each(|(id, value)| list(&mut rows, id, Some(&value)));
        for (db, table, _) in databases {
            for entry in table.into_items() {
                rows.push(key_row(db, entry.name()));
                list(&mut rows, entry.id(), entry.value());
            }
        }
        // A flush that deletes neighbours writes few pages.
        rows.sort_unstable();
        DeadRows(if rows.is_empty() { Vec::new() } else { vec![rows] })
    }

    pub(super) fn add_row(&mut self, key: &[u8]) {
        self.bytes += key.len() as u64 + 64;
        self.rows.push(key.to_vec());
    }

    pub(super) fn is_small(&self) -> bool {
        self.bytes <= SMALL_BYTES
    }
}

impl DeadRows {
    /// Adds the rows of `other`.
    pub fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Whether no row is left.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn into_keys(self) -> impl Iterator<Item = Vec<u8>> {
        self.0.into_iter().flatten()
    }

    /// Takes the rows for one flush. The slice grows with the backlog, so that deletions cannot outrun it.
    pub(super) fn take_slice(&mut self) -> Self {
        let mut left = (self.0.iter().map(Vec::len).sum::<usize>() / 64).max(SLICE_ROWS);
        let mut slice = Vec::new();
        while let Some(last) = self.0.pop_if(|last| last.len() <= left) {
            left -= last.len();
            slice.push(last);
        }
        slice.extend(self.0.last_mut().map(|last| last.split_off(last.len() - left)));
        Self(slice)
    }
}

impl Ledger {
    /// The entry's value is gone. Deletes the rows of its elements, or moves it to the garbage.
    pub(super) fn discarded(&mut self, entry: &mut Entry) {
        let (id, bytes) = (entry.id(), entry.bytes());
        match &mut self.journal {
            Some(journal) if !self.frees_lazily => journal.all_elements_changed(entry, false),
            Some(_) if entry.collection().is_some_and(|collection| collection.len() > 0) => {
                let value = entry.value_mut().map(|value| mem::replace(value, Value::String(Vec::new())));
                self.garbage.collections.extend(value.map(|value| (id, value)));
                self.garbage.bytes += bytes;
            }
            _ => {}
        }
    }
}

impl Keyspace {
    /// Entries from before this existed put every deleted element into the digest, and must still do so.
    pub(crate) fn frees_lazily(&self) -> bool {
        self.ledger.frees_lazily
    }

    pub(crate) fn begin_freeing_lazily(&mut self) {
        self.ledger.frees_lazily = true;
    }

    /// Strays must stay. In a small database, `WATCH` can tell exactly which keys have changed.
    pub(crate) fn clears_lazily(&self, db: u8) -> bool {
        self.frees_lazily() && self.share.strays_from.is_none() && self.databases[db].len() > BUCKETS.into()
    }

    /// Returns the garbage if it is too large to be freed when the rows are taken.
    pub(crate) fn take_garbage(&mut self) -> Option<Garbage> {
        (!self.ledger.garbage.is_small()).then(|| mem::take(&mut self.ledger.garbage))
    }
}

impl View<'_> {
    pub(super) fn clear_lazily(&mut self) {
        let (db, keyspace) = (self.number, &mut *self.keyspace);
        keyspace.invalidate_all();
        // The mover starts again.
        keyspace.end_export();
        let ledger = &mut keyspace.ledger;
        let (table, bytes) = (mem::replace(&mut keyspace.databases[db], Table::new()), ledger.database_bytes[db]);
        ledger.garbage.databases.push((db, table, ledger.deadlines.take_table(db)));
        ledger.garbage.bytes += bytes;
        ledger.bytes -= bytes;
        (ledger.database_bytes[db], ledger.volatile[db]) = (0, 0);
        ledger.cleared_at[db] = ledger.change_all_versions();
        ledger.ready.iter_mut().for_each(|ready| ready.add_all());
        ledger.journal.iter_mut().for_each(|journal| journal.chain(&[db]));
    }
}

/// A few milliseconds of work.
const SMALL_BYTES: u64 = 512 << 10;
const SLICE_ROWS: usize = 1 << 15;
