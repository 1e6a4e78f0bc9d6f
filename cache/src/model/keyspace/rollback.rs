//! Reverts the steps of an undo log (`undo.rs`) at the end of speculative execution.
//!
//! `FLUSHDB` and `SWAPDB` under speculation are here too, because they move whole tables just as their reversal does.

use std::mem;
use std::sync::Arc;

use super::Keyspace;
use super::accounting::Footprint;
use super::entry::{Entry, Key};
use super::record::set_sequence;
use super::undo::{Before, Content, Database, Name, Step, Undo};
use crate::model::table::{Item, Place};
use crate::model::value::Value;

impl Keyspace {
    /// Reverts all steps of an undo log, which the keyspace must not have any more.
    pub(super) fn roll_back(&mut self, undo: Undo) {
        // The entry that was last taken out. A `Renamed` step finds its value here.
        let mut taken = None;
        for step in undo.into_steps() {
            match step {
                Step::Inserted(name) => taken = Some(self.take_out(&name)),
                Step::Removed(db, entry) => self.put_back(db, entry),
                Step::Renamed(Name { db, hash, key }, meta, usage) => {
                    let moved: Entry = taken.take().expect("a renamed entry was inserted again");
                    let id = moved.id();
                    let mut entry = moved.renamed(Key { name: &key, hash }, id);
                    entry.meta = meta;
                    entry.usage = usage;
                    self.put_back(db, entry);
                }
                Step::Changed(name, before, content) => self.change_back(&name, before, content),
                Step::Cleared(db, database) => drop(self.replace_database(db, *database)),
                Step::Swapped(first, second) => self.swap_databases(first, second),
                Step::Fill(db, key, grant) => {
                    self.accounting.fills.grants.replace(db, &key, grant);
                }
                Step::Mark(db, key, mark) => {
                    self.accounting.marks.by_key.replace(db, &key, mark);
                }
            }
        }
    }

    /// Empties a database speculatively, in constant time. It must have no keys of other groups.
    pub(super) fn clear_speculatively(&mut self, db: u8) {
        let database = self.replace_database(db, Database::empty());
        self.record_whole_change(Step::Cleared(db, Box::new(database)));
    }

    /// Exchanges two databases speculatively, in constant time. They must have no keys of other groups.
    pub(super) fn swap_speculatively(&mut self, first: u8, second: u8) {
        self.swap_databases(first, second);
        self.record_whole_change(Step::Swapped(first, second));
    }

    fn record_whole_change(&mut self, step: Step) {
        self.revoke_all_fills();
        // No entry gets a new version, but the command must count as a change.
        self.accounting.next_number();
        self.accounting.undo.as_mut().expect("a speculation has an undo log").push(step);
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
            name_bytes: mem::replace(&mut accounting.name_bytes[db], new.name_bytes),
            long_string_bytes: mem::replace(&mut accounting.long_string_bytes[db], new.long_string_bytes),
            volatile: mem::replace(&mut accounting.volatile[db], new.volatile),
            volatile_bytes: mem::replace(&mut accounting.volatile_bytes[db], new.volatile_bytes),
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
                    let string = Arc::make_mut(string);
                    string.truncate(len);
                    string.shrink_to(2 * len);
                }
            }
        }
        entry.set_deadline(before.deadline);
        set_sequence(entry, before.sequence);
        entry.meta = before.meta;
        self.accounting.account(name.db, name.hash, changed, Footprint::of(entry));
    }

    fn place_of(&self, name: &Name) -> Place {
        self.databases[name.db].search(name.hash, &name.key).expect("later steps are undone")
    }
}
