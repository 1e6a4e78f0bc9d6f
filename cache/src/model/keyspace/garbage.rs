//! Deleted values and databases, whose memory and rows are freed later.
//!
//! Databases are saved as rows: one for each key, each element of a collection, and each fragment of a long
//! string. The store runs `Garbage::free` on another thread, and then deletes a slice of the rows in each flush.
//!
//! A deletion only makes rows dead, which takes constant time:
//!
//! 1. An element's row is dead if no key has its collection's ID. An ID is never used again.
//! 2. A key's row is dead if its version is not above the one at which its database was last emptied.
//! 3. A fragment's row is dead unless its key has a long string with that many fragments.
//!
//! Loading skips dead rows and lists them for deletion. Replicas may therefore delete them at different times.

use std::collections::BTreeMap;
use std::ops::Range;

use super::entry::Entry;
use super::fragments::{Division, fragment_prefix, fragment_row};
use super::journal::{element_row, key_row};
use crate::model::deadlines::Index;
use crate::model::table::{Item, Table};
use crate::model::value::Value;

/// What was deleted and still holds memory.
#[derive(Debug, Default)]
pub struct Garbage {
    /// Deleted collections, each with its ID.
    pub(super) collections: Vec<(u64, Value)>,
    /// Emptied databases, each with its number and its index of deadlines.
    pub(super) databases: Vec<(u8, Table<Entry>, Index)>,
    fragments: DeadFragments,
    /// The keys of dead rows that loading has found.
    rows: Vec<Vec<u8>>,
    /// An estimate of the memory of all this.
    pub(super) bytes: u64,
}

/// The keys of rows that wait for their deletion.
#[derive(Debug, Default)]
pub struct DeadRows {
    /// Each [`Garbage::free`] adds one sorted list.
    lists: Vec<Vec<Vec<u8>>>,
    fragments: DeadFragments,
}

/// For each key that a long string has left, the prefix of its fragments and their highest count.
///
/// `SWAPDB` and `RENAME` can take a string from the same key repeatedly. So its rows are only counted, and are not
/// listed until a flush deletes them.
#[derive(Debug, Default)]
struct DeadFragments(BTreeMap<Vec<u8>, u32>);

impl Garbage {
    /// Frees the memory, and returns the keys of its rows. O(elements), so it belongs on another thread.
    pub fn free(self) -> DeadRows {
        let Self { collections, databases, fragments, mut rows, .. } = self;
        let list = |rows: &mut Vec<_>, id, value: Option<&Value>| {
            if let Some(collection) = value.and_then(Value::collection) {
                collection.rows(&mut |row| rows.push(element_row(id, &row.name)));
            }
        };
        for (id, value) in collections {
            list(&mut rows, id, Some(&value));
        }
        for (db, table, _) in databases {
            // Growing would hold the list twice, and a member under memory pressure has no space for that.
            rows.reserve(table.len());
            for entry in table.into_items() {
                rows.push(key_row(db, entry.name()));
                list(&mut rows, entry.id(), entry.value());
                if let Some(division) = Division::of(&entry) {
                    rows.extend(fragment_rows(fragment_prefix(db, entry.name()), 0..division.count()));
                }
            }
        }
        // A flush that deletes neighbours writes few pages.
        rows.sort_unstable();
        DeadRows { lists: if rows.is_empty() { Vec::new() } else { vec![rows] }, fragments }
    }

    /// Adds the rows of the entry's fragments, if it has a long string. A later string of that key may use some again.
    #[inline]
    pub(super) fn add_fragments(&mut self, db: u8, entry: &Entry) {
        let Some(division) = Division::of(entry) else { return };
        let prefix = fragment_prefix(db, entry.name());
        let row_bytes = prefix.len() as u64 + 64;
        let new_rows = self.fragments.add(prefix, division.count());
        self.bytes += u64::from(new_rows) * row_bytes;
    }

    /// Adds a dead row that loading has found, by its key in the state file.
    pub(super) fn add_row(&mut self, key: &[u8]) {
        self.bytes += key.len() as u64 + 64;
        self.rows.push(key.to_vec());
    }

    /// Whether the garbage can be freed immediately, without blocking the member's loop.
    pub(super) fn is_small(&self) -> bool {
        self.bytes <= SMALL_BYTES
    }
}

impl DeadRows {
    /// Adds the rows of `other`.
    pub fn append(&mut self, other: Self) {
        self.lists.extend(other.lists);
        for (prefix, count) in other.fragments.0 {
            self.fragments.add(prefix, count);
        }
    }

    /// Whether no row is left.
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty() && self.fragments.0.is_empty()
    }

    pub(super) fn into_keys(self) -> impl Iterator<Item = Vec<u8>> {
        let fragments = self.fragments.0.into_iter().flat_map(|(prefix, count)| fragment_rows(prefix, 0..count));
        self.lists.into_iter().flatten().chain(fragments)
    }

    /// Takes the rows for one flush.
    pub(super) fn take_slice(&mut self) -> Self {
        // Take whole lists from the end while they fit, and then the end of the next one.
        let mut left = slice_len(self.lists.iter().map(Vec::len).sum());
        let mut slice = vec![self.fragments.take_slice()];
        while let Some(last) = self.lists.pop_if(|last| last.len() <= left) {
            left -= last.len();
            slice.push(last);
        }
        if let Some(last) = self.lists.last_mut() {
            slice.push(last.split_off(last.len() - left));
        }
        Self { lists: slice, ..Self::default() }
    }
}

impl DeadFragments {
    /// Adds the first `count` fragments of a key, and returns how many of them are new.
    fn add(&mut self, prefix: Vec<u8>, count: u32) -> u32 {
        let highest = self.0.entry(prefix).or_default();
        let new = count.saturating_sub(*highest);
        *highest += new;
        new
    }

    /// Takes the rows for one flush. A key's last fragments are taken first, so that a count describes the rest.
    fn take_slice(&mut self) -> Vec<Vec<u8>> {
        let len = slice_len(self.0.values().map(|count| *count as usize).sum());
        let mut rows = Vec::new();
        while rows.len() < len
            && let Some((prefix, count)) = self.0.pop_last()
        {
            let kept = (count as usize).saturating_sub(len - rows.len()) as u32;
            if kept > 0 {
                self.0.insert(prefix.clone(), kept);
            }
            rows.extend(fragment_rows(prefix, kept..count));
        }
        rows
    }
}

fn fragment_rows(prefix: Vec<u8>, numbers: Range<u32>) -> impl Iterator<Item = Vec<u8>> {
    numbers.map(move |number| fragment_row(&prefix, number))
}

/// How many rows of a backlog one flush deletes. It grows with the backlog, so that deletions cannot outrun it.
fn slice_len(backlog: usize) -> usize {
    (backlog / 64).max(SLICE_ROWS)
}

/// As much garbage as takes a few milliseconds to free.
const SMALL_BYTES: u64 = 512 << 10;
const SLICE_ROWS: usize = 1 << 15;
