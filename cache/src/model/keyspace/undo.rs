//! The undo log of a *trial*, in which commands run on a keyspace only to be taken back (`trial.rs`).
//!
//! The keyspace and its views add a step for each change, and [`Undo::roll_back`] reverts the steps, last first. A step
//! costs what the change has touched:
//!
//! | change | what the log keeps |
//! |---|---|
//! | elements of a collection | their *rows*, the saved form, as they were before |
//! | a part of a long string | the bytes that were there |
//! | a key is deleted or overwritten | the entry itself, which is moved and not copied |
//! | a key is renamed | its old name |
//! | a database is emptied | its table, which is moved too |
//!
//! A collection behaves the same whenever it has the same rows (`value/mod.rs`), so restoring them is enough.

use std::mem;

use super::Keyspace;
use super::accounting::Footprint;
use super::entry::{Entry, Key};
use super::marks::Marks;
use super::record::{sequence_of, set_sequence};
use crate::model::deadlines::Index;
use crate::model::s3fifo::Usage;
use crate::model::table::{Item, Place, Table};
use crate::model::value::{Row, Value};

#[derive(Debug, Default)]
pub(super) struct Undo {
    steps: Vec<Step>,
    /// The memory that the trial has allocated, in the keyspace and here.
    bytes: u64,
    /// Whether the next entry that is inserted has the value of a renamed one, and so takes no new memory.
    is_renaming: bool,
}

#[derive(Debug)]
enum Step {
    Inserted(Name),
    Removed(u8, Entry),
    /// The entry has left this name. Its value is in the next entry that was inserted.
    Renamed(Name, Marks, Usage),
    Changed(Name, Before, Content),
    Cleared(u8, Box<Database>),
    Swapped(u8, u8),
}

/// Where an entry is.
#[derive(Debug)]
struct Name {
    db: u8,
    hash: u32,
    key: Box<[u8]>,
}

/// What an entry had, besides its elements or bytes, before it was changed in place.
#[derive(Clone, Copy, Debug)]
pub(super) struct Before {
    marks: Marks,
    deadline: Option<u64>,
    sequence: u64,
    bytes: u64,
}

/// The part of a value that a change has overwritten.
#[derive(Debug)]
enum Content {
    Unchanged,
    /// In the order of the changes. A row without a value stands for an element that did not exist.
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
struct Database {
    table: Table<Entry>,
    bytes: u64,
    volatile: u64,
    deadlines: Index,
    field_deadlines: Index,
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

    /// Notes that an entry has left its table, and will be inserted under another name.
    pub(super) fn renaming(&mut self, db: u8, entry: &Entry) {
        self.is_renaming = true;
        self.push(Step::Renamed(Name::of(db, entry), entry.marks, entry.usage));
    }

    /// Notes a change to a collection. `rows` are the changed rows as they were before.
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

    /// Reverts all steps. The keyspace must not have this log any more.
    pub(super) fn roll_back(self, keyspace: &mut Keyspace) {
        // The entry that was last taken out. A `Renamed` step finds its value here.
        let mut taken = None;
        for step in self.steps.into_iter().rev() {
            match step {
                Step::Inserted(name) => taken = Some(keyspace.take_out(&name)),
                Step::Removed(db, entry) => keyspace.put_back(db, entry),
                Step::Renamed(Name { db, hash, key }, marks, usage) => {
                    let moved: Entry = taken.take().expect("a renamed entry was inserted again");
                    let id = moved.id();
                    let mut entry = moved.renamed(Key { name: &key, hash }, id);
                    entry.marks = marks;
                    entry.usage = usage;
                    keyspace.put_back(db, entry);
                }
                Step::Changed(name, before, content) => keyspace.change_back(&name, before, content),
                Step::Cleared(db, database) => drop(keyspace.replace_database(db, *database)),
                Step::Swapped(first, second) => keyspace.swap_databases(first, second),
            }
        }
    }

    fn changing(&mut self, db: u8, entry: &Entry, content: Content) {
        if entry.value().is_some() {
            return self.push(Step::Changed(Name::of(db, entry), Before::of(entry), content));
        }
        // A packed string is short, and a change can give it another form. So it is kept whole.
        self.removed(db, entry.clone());
        self.inserted(db, entry);
    }

    fn push(&mut self, step: Step) {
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
        Self { marks: entry.marks, deadline: entry.deadline(), sequence: sequence_of(entry), bytes: entry.bytes() }
    }
}

impl Database {
    fn empty() -> Self {
        Self { table: Table::new(), bytes: 0, volatile: 0, deadlines: Index::new(), field_deadlines: Index::new() }
    }
}

impl Keyspace {
    /// Empties a database in a trial, in constant time. It must have no keys of other groups.
    pub(super) fn clear_on_trial(&mut self, db: u8) {
        let database = self.replace_database(db, Database::empty());
        self.note_whole_change(Step::Cleared(db, Box::new(database)));
    }

    /// Exchanges two databases in a trial, in constant time. They must have no keys of other groups.
    pub(super) fn swap_on_trial(&mut self, first: u8, second: u8) {
        self.swap_databases(first, second);
        self.note_whole_change(Step::Swapped(first, second));
    }

    fn note_whole_change(&mut self, step: Step) {
        // No entry gets a new version, but the command must count as a change.
        self.accounting.next_number();
        self.accounting.undo.as_mut().expect("a trial has an undo log").push(step);
    }

    fn swap_databases(&mut self, first: u8, second: u8) {
        if first != second {
            let of_first = self.replace_database(first, Database::empty());
            let of_second = self.replace_database(second, of_first);
            self.replace_database(first, of_second);
        }
    }

    fn replace_database(&mut self, db: u8, new: Database) -> Database {
        let accounting = &mut self.accounting;
        accounting.bytes = accounting.bytes - accounting.database_bytes[db] + new.bytes;
        Database {
            table: mem::replace(&mut self.databases[db], new.table),
            bytes: mem::replace(&mut accounting.database_bytes[db], new.bytes),
            volatile: mem::replace(&mut accounting.volatile[db], new.volatile),
            deadlines: accounting.deadlines.replace_table(db, new.deadlines),
            field_deadlines: accounting.field_deadlines.replace_table(db, new.field_deadlines),
        }
    }

    fn take_out(&mut self, name: &Name) -> Entry {
        let place = self.place_of(name);
        let entry = self.databases[name.db].remove(place);
        self.accounting.account(name.db, name.hash, Footprint::of(&entry), Footprint::default());
        entry
    }

    fn put_back(&mut self, db: u8, entry: Entry) {
        let place = self.databases[db].search(entry.hash(), entry.name()).expect_err("later steps are undone");
        self.accounting.account(db, entry.hash(), Footprint::default(), Footprint::of(&entry));
        self.databases[db].insert(place, entry);
    }

    fn change_back(&mut self, name: &Name, before: Before, content: Content) {
        let place = self.place_of(name);
        let entry = &mut self.databases[name.db][place];
        let changed = Footprint::of(entry);
        match content {
            Content::Unchanged => {}
            Content::Rows(mut rows) => {
                rows.reverse();
                let collection = entry.value_mut().and_then(Value::collection_mut).expect("it had rows");
                collection.merge(rows, self.hasher).expect("the collection has made these rows");
            }
            Content::Bytes { offset, bytes, len } => {
                entry.write_at(offset, &bytes);
                if let Some(Value::String(string)) = entry.value_mut() {
                    string.truncate(len);
                    string.shrink_to(2 * len);
                }
            }
        }
        entry.set_deadline(before.deadline);
        set_sequence(entry, before.sequence);
        entry.marks = before.marks;
        self.accounting.account(name.db, name.hash, changed, Footprint::of(entry));
    }

    fn place_of(&self, name: &Name) -> Place {
        self.databases[name.db].search(name.hash, &name.key).expect("later steps are undone")
    }
}
