//! Deleted values and databases of the durable class, whose memory and rows are freed later.
//!
//! The *durable class* is the replicated databases. They are saved as *rows*: one for each key, each element of a
//! collection, and each *fragment* of a long string. The store runs `Garbage::free` on another thread, and then deletes
//! a slice of the rows in each *flush*, its periodic write to disk.
//!
//! A deletion only makes rows *dead*, which takes constant time:
//!
//! 1. An element's row is dead if no key has its collection's id. An id is never used again.
//! 2. A key's row is dead if its version is not above the one at which its database was last emptied.
//! 3. A fragment's row is dead unless its key has a long string with that many fragments.
//!
//! Loading skips dead rows and lists them for deletion. Replicas may therefore delete them at different times.

use super::entry::Entry;
use super::fragments::{Division, fragment_prefix, fragment_row};
use super::journal::{element_row, key_row};
use crate::model::deadlines::Index;
use crate::model::table::{Item, Table};
use crate::model::value::Value;

/// What was deleted and still holds memory.
#[derive(Debug, Default)]
pub struct Garbage {
    /// Deleted collections, each with its id.
    pub(super) collections: Vec<(u64, Value)>,
    /// Emptied databases, each with its number and its index of deadlines.
    pub(super) databases: Vec<(u8, Table<Entry>, Index)>,
    /// Long strings that have left their keys, each as the prefix and the number of its fragments.
    strings: Vec<(Vec<u8>, u32)>,
    /// The keys of dead rows that loading has found.
    rows: Vec<Vec<u8>>,
    /// An estimate of the memory of all this.
    pub(super) bytes: u64,
}

/// The keys of rows that wait for their deletion. Each [`Garbage::free`] adds one sorted list.
#[derive(Debug, Default)]
pub struct DeadRows(Vec<Vec<Vec<u8>>>);

impl Garbage {
    /// Frees the memory, and returns the keys of its rows. O(elements), so it belongs on another thread.
    pub fn free(self) -> DeadRows {
        let Self { collections, databases, strings, mut rows, .. } = self;
        let list = |rows: &mut Vec<_>, id, value: Option<&Value>| {
            if let Some(collection) = value.and_then(Value::collection) {
                collection.rows(&mut |row| rows.push(element_row(id, &row.name)));
            }
        };
        let list_fragments = |rows: &mut Vec<_>, prefix: &[u8], count: u32| {
            rows.extend((0..count).map(|number| fragment_row(prefix, number)));
        };
        for (prefix, count) in strings {
            list_fragments(&mut rows, &prefix, count);
        }
        for (id, value) in collections {
            list(&mut rows, id, Some(&value));
        }
        for (db, table, _) in databases {
            // Growing would hold the list twice, and a member that is short of memory has no room for that.
            rows.reserve(table.len());
            for entry in table.into_items() {
                rows.push(key_row(db, entry.name()));
                list(&mut rows, entry.id(), entry.value());
                if let Some(division) = Division::of(&entry) {
                    list_fragments(&mut rows, &fragment_prefix(db, entry.name()), division.count());
                }
            }
        }
        // A flush that deletes neighbours writes few pages.
        rows.sort_unstable();
        DeadRows(if rows.is_empty() { Vec::new() } else { vec![rows] })
    }

    /// Adds the rows of the entry's fragments, if it has a long string. A later string of that key may use some again.
    #[inline]
    pub(super) fn add_fragments(&mut self, db: u8, entry: &Entry) {
        let Some(division) = Division::of(entry) else { return };
        let prefix = fragment_prefix(db, entry.name());
        self.bytes += u64::from(division.count()) * (prefix.len() as u64 + 64);
        self.strings.push((prefix, division.count()));
    }

    /// Adds a dead row that loading has found, by its key in the state file.
    pub(super) fn add_row(&mut self, key: &[u8]) {
        self.bytes += key.len() as u64 + 64;
        self.rows.push(key.to_vec());
    }

    /// Whether the garbage can be freed at once, without holding up the member's loop.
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
        // Take whole lists from the end while they fit, and then the end of the next one.
        let mut left = (self.0.iter().map(Vec::len).sum::<usize>() / 64).max(SLICE_ROWS);
        let mut slice = Vec::new();
        while let Some(last) = self.0.pop_if(|last| last.len() <= left) {
            left -= last.len();
            slice.push(last);
        }
        if let Some(last) = self.0.last_mut() {
            slice.push(last.split_off(last.len() - left));
        }
        Self(slice)
    }
}

/// As much garbage as takes a few milliseconds to free.
const SMALL_BYTES: u64 = 512 << 10;
const SLICE_ROWS: usize = 1 << 15;
