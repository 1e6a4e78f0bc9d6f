//! The undo log of speculative execution (`speculation.rs`).
//!
//! The keyspace and its views add a step for each change, and `rollback.rs` reverts the steps, last first. A step
//! costs what the change has touched:
//!
//! | change | what the log keeps |
//! |---|---|
//! | elements of a collection | their rows, the saved form, as they were before |
//! | a part of a long string | the bytes that were there |
//! | a key is deleted or overwritten | the entry itself, which is moved and not copied |
//! | a key is renamed | its old name |
//! | a database is emptied | its table, which is moved too |
//! | a fill token is granted or revoked | the token that the key had |
//! | a mark is set | the mark that the key had |
//!
//! A collection behaves the same whenever it has the same rows (`value/mod.rs`), so restoring them is enough.

use std::mem;

use super::entry::Entry;
use super::entry_meta::EntryMeta;
use super::marks::Mark;
use super::record::sequence_of;
use super::usage::Usage;
use crate::model::deadlines::Index;
use crate::model::fill::FillGrant;
use crate::model::table::{Item, Table};
use crate::model::value::Row;

#[derive(Debug, Default)]
pub(super) struct Undo {
    steps: Vec<Step>,
    /// The memory that the speculation has allocated, in the keyspace and here.
    bytes: u64,
    /// Whether the next entry that is inserted has the value of a renamed one, and so takes no new memory.
    is_renaming: bool,
}

#[derive(Debug)]
pub(super) enum Step {
    Inserted(Name),
    Removed(u8, Entry),
    /// The entry has left this name. Its value is in the next entry that was inserted.
    Renamed(Name, EntryMeta, Usage),
    Changed(Name, Before, Content),
    Cleared(u8, Box<Database>),
    Swapped(u8, u8),
    /// The key in this database had this fill token.
    Fill(u8, Box<[u8]>, Option<FillGrant>),
    /// The key in this database had this mark.
    Mark(u8, Box<[u8]>, Option<Mark>),
}

/// Where an entry is.
#[derive(Debug)]
pub(super) struct Name {
    pub(super) db: u8,
    pub(super) hash: u32,
    pub(super) key: Box<[u8]>,
}

/// What an entry had, besides its elements or bytes, before it was changed in place.
#[derive(Clone, Copy, Debug)]
pub(super) struct Before {
    pub(super) meta: EntryMeta,
    pub(super) deadline: Option<u64>,
    pub(super) sequence: u64,
    pub(super) bytes: u64,
}

/// The part of a value that a change has overwritten.
#[derive(Debug)]
pub(super) enum Content {
    Unchanged,
    /// In the order of the changes. A row without a value represents an element that did not exist.
    Rows(Vec<Row>),
    /// The bytes from `offset` on, in a string that had the length `len`.
    Bytes {
        offset: usize,
        bytes: Vec<u8>,
        len: usize,
    },
}

/// The keys of a database, with all that the accounting has about them.
#[derive(Debug)]
pub(super) struct Database {
    pub(super) table: Table<Entry>,
    pub(super) bytes: u64,
    pub(super) name_bytes: u64,
    pub(super) long_string_bytes: u64,
    pub(super) volatile: u64,
    pub(super) volatile_bytes: u64,
    pub(super) deadlines: Index,
    pub(super) field_deadlines: Index,
}

impl Undo {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn inserted(&mut self, db: u8, entry: &Entry) {
        if !mem::take(&mut self.is_renaming) {
            self.bytes += entry.bytes();
        }
        self.push(Step::Inserted(Name::of(db, entry)));
    }

    pub(super) fn removed(&mut self, db: u8, entry: Entry) {
        self.push(Step::Removed(db, entry));
    }

    /// Records that an entry has left its table, and will be inserted under another name.
    pub(super) fn renaming(&mut self, db: u8, entry: &Entry) {
        self.is_renaming = true;
        self.push(Step::Renamed(Name::of(db, entry), entry.meta, entry.usage));
    }

    /// Records a change to a collection. `rows` are the changed rows as they were before.
    pub(super) fn edited(&mut self, db: u8, entry: &Entry, before: Before, rows: Vec<Row>) {
        let row_bytes = |row: &Row| size_of::<Row>() + row.name.len() + row.value.as_ref().map_or(0, Vec::len);
        self.bytes += rows.iter().map(row_bytes).sum::<usize>() as u64 + entry.bytes().saturating_sub(before.bytes);
        self.push(Step::Changed(Name::of(db, entry), before, Content::Rows(rows)));
    }

    /// Call it before `count` bytes of a string are overwritten, from `offset` on.
    pub(super) fn overwriting(&mut self, db: u8, entry: &Entry, offset: usize, count: usize) {
        let string = entry.string().unwrap_or_default();
        let len = string.len();
        let end = offset + count;
        let offset = offset.min(len);
        let bytes = string.get(offset..end.min(len)).unwrap_or_default().to_vec();
        // That is the old bytes here, and the growth of the string.
        self.bytes += (end - offset) as u64;
        self.changing(db, entry, Content::Bytes { offset, bytes, len });
    }

    /// Call it before a key's deadline is set or removed.
    pub(super) fn changing_deadline(&mut self, db: u8, entry: &Entry) {
        self.changing(db, entry, Content::Unchanged);
    }

    pub(super) fn fill_changed(&mut self, db: u8, key: &[u8], old: Option<FillGrant>) {
        self.bytes += key.len() as u64;
        self.push(Step::Fill(db, key.into(), old));
    }

    pub(super) fn mark_changed(&mut self, db: u8, key: &[u8], old: Option<Mark>) {
        self.bytes += key.len() as u64;
        self.push(Step::Mark(db, key.into(), old));
    }

    /// Returns the steps in the order in which to revert them.
    pub(super) fn into_steps(self) -> impl Iterator<Item = Step> {
        self.steps.into_iter().rev()
    }

    fn changing(&mut self, db: u8, entry: &Entry, content: Content) {
        if entry.value().is_some() {
            return self.push(Step::Changed(Name::of(db, entry), Before::of(entry), content));
        }
        // A packed string is short, and a change can give it another form. So it is kept whole.
        self.removed(db, entry.clone());
        self.inserted(db, entry);
    }

    pub(super) fn push(&mut self, step: Step) {
        self.bytes += size_of::<Step>() as u64;
        self.steps.push(step);
    }
}

impl Name {
    fn of(db: u8, entry: &Entry) -> Self {
        Self { db, hash: entry.hash(), key: entry.name().into() }
    }
}

impl Before {
    pub(super) fn of(entry: &Entry) -> Self {
        Self { meta: entry.meta, deadline: entry.deadline(), sequence: sequence_of(entry), bytes: entry.bytes() }
    }
}

impl Database {
    pub(super) fn empty() -> Self {
        Self {
            table: Table::new(),
            bytes: 0,
            name_bytes: 0,
            long_string_bytes: 0,
            volatile: 0,
            volatile_bytes: 0,
            deadlines: Index::new(),
            field_deadlines: Index::new(),
        }
    }
}
