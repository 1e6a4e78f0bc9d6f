//! One database at one instant: the operations that commands are written with.
//!
//! A command gets a [`View`] in its context. The view hides expired keys, counts hits and accesses, sends keyspace
//! notifications, and reports every write to the [`Accounting`]. A command therefore only reads and edits values.

use std::mem;

use super::accounting::{Accounting, Footprint};
use super::entry::{Entry, Key};
use super::fills::FillMode;
use super::marks::{Freshness, WriteScope};
use super::undo::Before;
use super::{Access, Event, Keyspace};
use crate::model::error::{Error, Result};
use crate::model::fill::{FillGrant, FillLease, FillToken};
use crate::model::hash::Hasher;
use crate::model::table::{Item, Place, Table};
use crate::model::value::{Edit, Field, Hash, Value, Variant};

/// One database of a keyspace, as one command sees it.
pub(crate) struct View<'a> {
    pub(super) keyspace: &'a mut Keyspace,
    /// The number of the database.
    pub(crate) number: u8,
    pub(crate) now_ms: u64,
    pub(super) access: Access,
    /// Whether a lookup counts for eviction and for the idle time.
    pub(crate) counts_uses: bool,
    /// Of the values that are stored through this view.
    pub(crate) freshness: Freshness,
}

/// A hash without the fields that have expired.
#[derive(Clone, Copy)]
pub(crate) struct LiveHash<'a> {
    pub(crate) stored: &'a Hash,
    /// The keyspace, which converts deadlines between its two clocks.
    pub(crate) clocks: &'a Keyspace,
    now_ms: u64,
}

impl<'a> LiveHash<'a> {
    /// Whether the field has not expired.
    pub(crate) fn shows(self, field: Field<'_>) -> bool {
        self.clocks.is_live(field.deadline(), self.now_ms)
    }

    pub(crate) fn field(self, name: &[u8]) -> Option<Field<'a>> {
        self.stored.field(name).filter(|field| self.shows(*field))
    }

    pub(crate) fn get(self, name: &[u8]) -> Option<&'a [u8]> {
        self.field(name).map(Field::value)
    }

    pub(crate) fn ordered(self) -> Vec<Field<'a>> {
        self.stored.ordered().into_iter().filter(|field| self.shows(*field)).collect()
    }
}

impl View<'_> {
    /// Returns a view of another database at the same instant.
    pub(crate) fn other(&mut self, db: u8) -> View<'_> {
        View { freshness: self.freshness, ..self.keyspace.view(db, self.now_ms, self.access) }
    }

    pub(crate) fn in_script(&self) -> bool {
        self.keyspace.in_script
    }

    pub(crate) fn hasher(&self) -> Hasher {
        self.keyspace.hasher
    }

    pub(crate) fn stream_node_entries(&self) -> usize {
        self.keyspace.stream_node_entries as usize
    }

    /// Whether this is a later attempt of a command that has blocked.
    pub(crate) fn has_blocked(&self) -> bool {
        self.keyspace.has_blocked
    }

    pub(crate) fn revision(&self) -> u32 {
        self.keyspace.revision
    }

    /// Charges `work` to the command, and fails if that exceeds its limit. Call it before changing anything.
    ///
    /// A command delays the log, so its work is limited, and is estimated beforehand from the sizes of its
    /// keys. This method is for what that estimate cannot foresee, such as the lookups of `SORT`.
    pub(crate) fn spend(&self, work: u64) -> Result {
        let left = self.work_reserve().checked_sub(work);
        self.keyspace.work_reserve.set(left.unwrap_or(0));
        left.map(drop).ok_or(Error::TOO_MUCH_WORK)
    }

    pub(crate) fn work_reserve(&self) -> u64 {
        self.keyspace.work_reserve.get()
    }

    /// Names the event that the following changes are reported as.
    pub(crate) fn report_as(&mut self, event: Event) {
        self.keyspace.notifications.current = Some(event);
    }

    #[inline]
    pub(crate) fn notify(&mut self, event: Event, key: &[u8]) {
        self.keyspace.notify(event, self.number, key);
    }

    /// Returns the database's table. It includes expired entries: see [`Self::is_visible`].
    pub(crate) fn table(&self) -> &Table<Entry> {
        &self.keyspace.databases[self.number]
    }

    pub(crate) fn is_visible(&self, entry: &Entry) -> bool {
        self.keyspace.is_visible(entry, self.now_ms)
    }

    /// Whether commands that list keys show this one. While slots move, the table also has keys of other groups.
    pub(crate) fn is_listed(&self, entry: &Entry) -> bool {
        !self.keyspace.is_orphan(self.number, entry) && self.is_visible(entry)
    }

    /// The number of keys, including expired ones that are not removed yet. O(keys) while slots move.
    pub(crate) fn count(&self) -> usize {
        if !self.keyspace.may_have_orphans(self.number) {
            return self.table().len();
        }
        self.table().iter().filter(|entry| !self.keyspace.is_orphan(self.number, entry)).count()
    }

    /// Looks a key up without counting an access.
    pub(crate) fn peek(&self, key: &[u8]) -> Option<&Entry> {
        self.keyspace.peek(self.number, key, self.now_ms)
    }

    pub(crate) fn use_count(&self, entry: &Entry) -> u8 {
        self.keyspace.use_count(entry, self.now_ms)
    }

    pub(crate) fn idle_ms(&self, entry: &Entry) -> u64 {
        let since_load = || self.keyspace.loaded_at_ms.map_or(0, |at_ms| self.now_ms.saturating_sub(at_ms));
        entry.meta.idle_ms(self.now_ms).unwrap_or_else(since_load)
    }

    /// Looks a key up, and counts the access and the hit or miss.
    pub(crate) fn entry(&mut self, key: &[u8]) -> Option<&Entry> {
        self.visit(key).map(|place| &self.table()[place])
    }

    pub(crate) fn hash(&mut self, key: &[u8]) -> Result<Option<LiveHash<'_>>> {
        let stored = self.visit(key).map(|place| self.table()[place].downcast()).transpose()?;
        Ok(stored.map(|stored| LiveHash { stored, clocks: self.keyspace, now_ms: self.now_ms }))
    }

    /// Like [`Self::edit`], for a change to the named fields. Those that have expired are removed first.
    pub(crate) fn edit_fields<'n, R>(
        &mut self,
        key: &[u8],
        names: impl IntoIterator<Item = &'n [u8]>,
        change: impl FnOnce(&mut Edit<'_, Hash>) -> R,
    ) -> Result<R> {
        if self.keyspace.has_expired_fields(self.now_ms)
            && let Some(hash) = self.hash(key)?
        {
            let has_expired = |name: &&[u8]| hash.stored.field(name).is_some_and(|field| !hash.shows(field));
            let expired: Vec<_> = names.into_iter().filter(has_expired).collect();
            self.remove_expired_fields(key, &expired);
        }
        self.edit(key, change)
    }

    /// Removes these fields as an expiry: it is not an access to the key, and has its own event in place of the
    /// command's.
    pub(super) fn remove_expired_fields(&mut self, key: &[u8], names: &[impl AsRef<[u8]>]) {
        let Some(entry) = self.peek(key) else { return };
        if names.is_empty() {
            return;
        }
        // The group that serves an orphan key sends its notifications.
        let event = (!self.keyspace.is_orphan(self.number, entry)).then_some(('h', "hexpired"));
        let command_event = mem::replace(&mut self.keyspace.notifications.current, event);
        let counted_uses = mem::take(&mut self.counts_uses);
        let freshness = mem::replace(&mut self.freshness, Freshness::Current);

        let removed = self.edit::<Hash, _>(key, |hash| {
            for name in names {
                hash.remove(name.as_ref());
            }
        });
        debug_assert!(removed.is_ok(), "only a hash has fields");

        self.keyspace.notifications.current = command_event;
        self.counts_uses = counted_uses;
        self.freshness = freshness;
        self.keyspace.accounting.record_no_writer();
    }

    /// Finds a key for a command, and counts the hit or the miss.
    #[inline]
    fn visit(&mut self, key: &[u8]) -> Option<Place> {
        let place = self.find(key);
        if self.access == Access::Read {
            if !self.keyspace.no_touch {
                self.keyspace.counters.hits += u64::from(place.is_some());
                self.keyspace.counters.misses += u64::from(place.is_none());
            }
            if place.is_none() {
                self.notify(('m', "keymiss"), key);
            }
        }
        place
    }

    /// Looks up several keys. The first pass counts the accesses, and the second only borrows.
    pub(crate) fn entries(&mut self, keys: &[&[u8]]) -> Vec<Option<&Entry>> {
        for key in keys {
            self.entry(key);
        }
        keys.iter().map(|key| self.peek(key)).collect()
    }

    pub(crate) fn string(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        self.entry(key).map(Entry::string).transpose()
    }

    pub(crate) fn get<T: Variant>(&mut self, key: &[u8]) -> Result<Option<&T>> {
        self.entry(key).map(Entry::downcast).transpose()
    }

    /// Like [`Self::get`], but a command that has blocked continues waiting if the value has another type.
    pub(crate) fn awaited<T: Variant>(&mut self, key: &[u8]) -> Result<Option<&T>> {
        if self.has_blocked() { Ok(self.get(key).unwrap_or(None)) } else { self.get(key) }
    }

    /// Stores a string in place of any value.
    pub(crate) fn set(&mut self, key: &[u8], string: &[u8], deadline: Option<u64>) {
        let key = self.keyspace.key(key);
        let found = self.search(key);
        self.notify_change(key.name, found.is_err());
        match found {
            // The old entry moves into the undo log, so it cannot be overwritten in place.
            Ok(_) if self.keyspace.is_speculating() => {
                self.keyspace.replace(self.number, Entry::with_string(key, string, deadline));
            }
            Ok(place) => {
                let Keyspace { databases, accounting, .. } = &mut *self.keyspace;
                let entry = &mut databases[self.number][place];
                let before = Footprint::of(entry);
                // The old value may be a collection. Wake the readers that wait in it, and hand it to the garbage.
                accounting.vacated(self.number, entry);
                accounting.discarded(entry);
                entry.set_string(string, deadline);
                accounting.stored(self.number, entry, before);
            }
            Err(place) => {
                self.keyspace.insert(self.number, place, Entry::with_string(key, string, deadline).used_at(self.now_ms))
            }
        }
        self.limit_lifetime(key.name, WriteScope::WholeValue);
    }

    /// Overwrites part of a string or of a missing key.
    pub(crate) fn write_at(&mut self, key: &[u8], offset: usize, bytes: &[u8]) {
        let key = self.keyspace.key(key);
        let found = self.search(key);
        self.notify_change(key.name, found.is_err());
        match found {
            Ok(place) => {
                let Keyspace { databases, accounting, .. } = &mut *self.keyspace;
                if let Some(export_stream) = &mut accounting.export_stream {
                    export_stream.bytes_changed(
                        self.number,
                        &databases[self.number][place],
                        offset..offset + bytes.len(),
                    );
                }
                if let Some(undo) = &mut accounting.undo {
                    undo.overwriting(self.number, &databases[self.number][place], offset, bytes.len());
                }
                if let Some(journal) = &mut accounting.journal {
                    journal.overwriting(self.number, &mut databases[self.number][place], offset, bytes);
                }
                self.modify(place, |entry| entry.write_at(offset, bytes));
                self.limit_lifetime(key.name, WriteScope::PartOfValue);
            }
            Err(place) => {
                let mut entry = Entry::with_string(key, b"", None).used_at(self.now_ms);
                entry.write_at(offset, bytes);
                self.keyspace.insert(self.number, place, entry);
                self.limit_lifetime(key.name, WriteScope::WholeValue);
            }
        }
    }

    /// Gives access to the conversions between elapsed time and the wall-clock time.
    pub(crate) fn clocks(&self) -> &Keyspace {
        self.keyspace
    }

    /// Sets or removes the key's deadline. Deletes the key if the deadline is not in the future.
    pub(crate) fn set_deadline(&mut self, key: &[u8], deadline: Option<u64>) {
        let Some(place) = self.find(key) else { return };
        match deadline {
            Some(deadline) if self.keyspace.resolve(deadline) <= self.now_ms => {
                self.keyspace.discard_as(DELETED, self.number, place)
            }
            None if self.table()[place].deadline().is_none() => {}
            _ => {
                self.change_deadline(place, deadline);
                self.limit_lifetime(key, WriteScope::Deadline);
                self.notify(('g', if deadline.is_some() { "expire" } else { "persist" }), key);
            }
        }
    }

    /// Changes a collection. A missing key counts as an empty collection, and an empty collection is deleted.
    pub(crate) fn edit<T: Variant, R>(&mut self, key: &[u8], change: impl FnOnce(&mut Edit<'_, T>) -> R) -> Result<R> {
        let db = self.number;
        let key = self.keyspace.key(key);
        let found = self.search(key);
        let Keyspace { databases, accounting, hasher, .. } = &mut *self.keyspace;
        // A new collection enters the table only after the change, and only if it is not empty.
        let mut created = None;
        let entry = match found {
            Ok(place) => &mut databases[db][place],
            Err(_) => created.insert(Entry::with_value(key, T::empty(), accounting.next_number(), None)),
        };
        let id = entry.id();
        let before = Footprint::of(entry);
        // A new key is undone as a whole.
        let to_restore = (found.is_ok() && accounting.undo.is_some()).then(|| Before::of(entry));

        let collection = entry.value_mut().and_then(T::of_mut).ok_or(Error::WRONG_TYPE)?;
        let is_exported =
            accounting.export_stream.as_ref().is_some_and(|export_stream| export_stream.wants_rows(db, key.name));
        let mut edit = if accounting.journal.is_some() || is_exported {
            Edit::recorded(collection, *hasher)
        } else {
            Edit::unrecorded(collection, *hasher)
        };
        edit.changes.old_rows = to_restore.map(|_| Vec::new());
        let result = change(&mut edit);
        let is_empty = edit.len() == 0;
        let changes = edit.changes;

        if let (Some(undo), Some(before), Some(rows)) = (&mut accounting.undo, to_restore, changes.old_rows)
            && changes.any
        {
            undo.edited(db, entry, before, rows);
        }
        if let (Some(export_stream), Some(rows)) = (&mut accounting.export_stream, &changes.rows) {
            export_stream.rows_changed(db, entry, rows);
        }
        if let (Some(journal), Some(rows)) = (&mut accounting.journal, changes.rows) {
            for row in rows {
                journal.element_changed(id, row);
            }
        }
        // For a new key, `insert` below reports to the accounting.
        if found.is_ok() && changes.any {
            accounting.changed(db, entry, before);
        }
        if changes.wakes_readers {
            accounting.mark_ready(db, entry);
        }
        if changes.any {
            self.notify_change(key.name, found.is_err());
        }

        match (found, created) {
            (Ok(place), _) if is_empty => self.keyspace.discard_as(DELETED, db, place),
            (Err(place), Some(entry)) if !is_empty => self.keyspace.insert(db, place, entry.used_at(self.now_ms)),
            _ => {}
        }
        if changes.any {
            self.limit_lifetime(key.name, if found.is_ok() { WriteScope::PartOfValue } else { WriteScope::WholeValue });
        }
        Ok(result)
    }

    /// Whether [`Self::rebuild`] is the faster way to remove `removed` of `len` elements.
    pub(crate) fn prefers_rebuild(&self, removed: usize, len: usize) -> bool {
        removed > 1024 && removed > len / 2
    }

    /// Removes most of a collection by copying the rest to a new one. The old one is freed like a deleted value.
    pub(crate) fn rebuild<T: Variant>(&mut self, key: &[u8], copy: impl FnOnce(&T, &mut Edit<'_, T>)) {
        let Some(place) = self.find(key) else { return };
        let db = self.number;
        let name = self.keyspace.key(key);
        let old = self.keyspace.take(db, place);
        let mut value = T::empty();
        if let (Ok(old), Some(new)) = (old.downcast(), T::of_mut(&mut value)) {
            copy(old, &mut Edit::unrecorded(new, self.hasher()));
        }
        let deadline = old.deadline();
        let usage = old.usage;
        self.keyspace.accounting.dispose(db, old);
        self.notify_write(key);
        if value.collection().is_none_or(|kept| kept.len() == 0) {
            return self.notify(DELETED, key);
        }
        let mut entry = Entry::with_value(name, value, self.keyspace.accounting.next_number(), deadline);
        entry.usage = usage;
        if let Some(journal) = &mut self.keyspace.accounting.journal {
            journal.all_elements_added(&entry);
        }
        self.keyspace.replace(db, entry.used_at(self.now_ms));
        self.limit_lifetime(key, WriteScope::PartOfValue);
    }

    /// Stores a new collection in place of any value and returns its length.
    pub(crate) fn store<T: Variant>(&mut self, key: &[u8], fill: impl FnOnce(&mut Edit<'_, T>)) -> Result<usize> {
        let old = self.find(key);
        let usage = old.map(|place| self.table()[place].usage);
        if let Some(place) = old {
            self.keyspace.discard(self.number, place);
        }
        let existed = old.is_some();

        // `edit` would report a new key even if it replaces one, so the notifications are sent below.
        let wanted = mem::take(&mut self.keyspace.notifications.wanted);
        let len = self.edit(key, |collection| {
            fill(collection);
            collection.len()
        });
        self.keyspace.notifications.wanted = wanted;
        // The key keeps its count of accesses, as in Redis.
        if let (Some(usage), Ok(place)) = (usage, self.table().search(self.keyspace.key(key).hash, key)) {
            self.keyspace.databases[self.number][place].usage = usage;
        }
        match len {
            Ok(1..) => self.notify_change(key, !existed),
            _ if existed => self.notify(DELETED, key),
            _ => {}
        }
        len
    }

    /// Stores a complete value in place of any other.
    pub(crate) fn restore(&mut self, key: &[u8], value: Value, deadline: Option<u64>) {
        let key = self.keyspace.key(key);
        let entry = match value {
            Value::String(string) => Entry::with_string(key, &string, deadline),
            value => Entry::with_value(key, value, self.keyspace.accounting.next_number(), deadline),
        };
        if let Some(journal) = &mut self.keyspace.accounting.journal {
            journal.all_elements_added(&entry);
        }
        self.keyspace.replace(self.number, entry.used_at(self.now_ms));
        self.limit_lifetime(key.name, WriteScope::WholeValue);
        // The value that is replaced counts as deleted first.
        self.notify(CREATED, key.name);
        self.notify_write(key.name);
    }

    /// Deletes the key, and returns whether it existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> bool {
        let Some(place) = self.find(key) else { return false };
        self.keyspace.discard_as(DELETED, self.number, place);
        true
    }

    /// Deletes and marks the key (`marks.rs`), and returns whether it existed.
    pub(crate) fn invalidate(&mut self, key: &[u8]) -> bool {
        self.keyspace.mark_invalidated(self.number, key, self.now_ms);
        self.delete(key)
    }

    /// Shortens the life of a key that was just written, if its value is suspect (`marks.rs`).
    #[inline]
    pub(super) fn limit_lifetime(&mut self, key: &[u8], scope: WriteScope) {
        if !self.keyspace.accounting.marks.by_key.is_empty() {
            self.apply_mark(key, scope);
        }
    }

    /// Moves a value to another key or database, in place of any value there. A collection keeps its ID, so no row of
    /// an element changes.
    pub(crate) fn rename(&mut self, key: &[u8], to_db: u8, to_key: &[u8]) {
        let Some(place) = self.find(key) else { return };
        let entry = self.keyspace.take(self.number, place);
        if let Some(undo) = &mut self.keyspace.accounting.undo {
            undo.renaming(self.number, &entry);
        }
        let id = entry.id();
        self.keyspace.replace(to_db, entry.renamed(self.keyspace.key(to_key), id).used_at(self.now_ms));
        self.other(to_db).limit_lifetime(to_key, WriteScope::WholeValue);
        let (from, to) = if to_db == self.number { ("rename_from", "rename_to") } else { ("move_from", "move_to") };
        self.keyspace.notify(CREATED, to_db, to_key);
        self.notify(('g', from), key);
        self.keyspace.notify(('g', to), to_db, to_key);
    }

    /// Copies a value to another key or database, in place of any value there.
    pub(crate) fn copy(&mut self, key: &[u8], to_db: u8, to_key: &[u8]) {
        let Some(entry) = self.peek(key).cloned() else { return };
        let entry = entry.renamed(self.keyspace.key(to_key), self.keyspace.accounting.next_number());
        if let Some(journal) = &mut self.keyspace.accounting.journal {
            journal.all_elements_added(&entry);
        }
        self.keyspace.replace(to_db, entry.used_at(self.now_ms));
        self.other(to_db).limit_lifetime(to_key, WriteScope::WholeValue);
        self.keyspace.notify(CREATED, to_db, to_key);
        self.keyspace.notify(('g', "copy_to"), to_db, to_key);
    }

    /// Deletes all keys. O(keys), unless the database is [cleared lazily](Keyspace::clears_lazily).
    pub(crate) fn clear(&mut self) {
        let db = self.number;
        if self.keyspace.is_speculating() && !self.keyspace.may_have_orphans(db) {
            return self.keyspace.clear_speculatively(db);
        }
        if self.keyspace.clears_lazily(db) {
            return self.clear_lazily();
        }
        self.drain(|accounting, entry| accounting.dispose(db, entry));
    }

    /// Exchanges the keys with those of another database. O(keys) in both.
    pub(crate) fn swap_with(&mut self, other: u8) {
        let this = self.number;
        // A speculation has no orphan keys to leave in place: its caller rejects `SWAPDB` unless the group has all
        // keys of both databases.
        if self.keyspace.is_speculating() {
            self.keyspace.swap_speculatively(this, other);
        } else {
            let mut moved = Vec::new();
            self.drain(|_, entry| moved.push((other, entry)));
            self.other(other).drain(|_, entry| moved.push((this, entry)));
            for (db, entry) in moved {
                self.keyspace.replace(db, entry);
            }
        }
        self.apply_all_marks();
        self.other(other).apply_all_marks();
    }

    /// Treats every value of the database as new. O(keys), unless it has no marks.
    fn apply_all_marks(&mut self) {
        let marks = self.keyspace.accounting.marks.by_key.database(self.number);
        if marks.is_empty() {
            return;
        }
        let served = self.table().iter().filter(|entry| !self.keyspace.is_orphan(self.number, entry)).map(Item::name);
        let marked: Vec<_> = served.filter(|key| marks.get(key).is_some()).map(<[u8]>::to_vec).collect();
        for key in marked {
            self.apply_mark(&key, WriteScope::WholeValue);
        }
    }

    #[cold]
    fn apply_mark(&mut self, key: &[u8], scope: WriteScope) {
        let Some(old) = self.keyspace.mark(self.number, key) else { return };
        let Ok(place) = self.table().search(self.keyspace.hash(key), key) else { return };
        let expiry_ms = self.keyspace.expiry(&self.table()[place]).unwrap_or(u64::MAX);
        let mark = old.after_write(scope, self.freshness, expiry_ms, self.now_ms);
        if mark != old {
            self.keyspace.accounting.set_mark(self.number, key, Some(mark));
        }

        let Some(deadline_max) = mark.deadline_max else { return };
        // This also converts an earlier wall-clock deadline, which a step of the system clock could postpone.
        let deadline = Some(expiry_ms.min(deadline_max));
        if self.table()[place].deadline() != deadline {
            self.change_deadline(place, deadline);
        }
    }

    fn change_deadline(&mut self, place: Place, deadline: Option<u64>) {
        if let Some(undo) = &mut self.keyspace.accounting.undo {
            undo.changing_deadline(self.number, &self.keyspace.databases[self.number][place]);
        }
        self.modify(place, |entry| entry.set_deadline(deadline));
    }

    /// Takes every entry out of the database and passes it to `receive`. Orphan keys stay, because they belong to
    /// another group.
    fn drain(&mut self, mut receive: impl FnMut(&mut Accounting, Entry)) {
        self.keyspace.invalidate_all();
        for mut entry in mem::replace(&mut self.keyspace.databases[self.number], Table::new()).into_items() {
            if self.keyspace.is_orphan(self.number, &entry) {
                let table = &mut self.keyspace.databases[self.number];
                let (Ok(place) | Err(place)) = table.search(entry.hash(), entry.name());
                table.insert(place, entry);
                continue;
            }
            self.keyspace.accounting.removed(self.number, &mut entry);
            receive(&mut self.keyspace.accounting, entry);
        }
    }

    /// Reports a write as the running command's event, after `new` if it has created the key.
    #[inline]
    fn notify_change(&mut self, key: &[u8], is_new: bool) {
        if !self.keyspace.wants_notifications() {
            return;
        }
        if is_new {
            self.notify(CREATED, key);
        }
        self.notify_write(key);
    }

    /// Reports a write as the running command's event.
    fn notify_write(&mut self, key: &[u8]) {
        if let Some(event) = self.keyspace.notifications.current {
            self.notify(event, key);
        }
    }

    /// Changes an entry in place, and reports that to the accounting.
    pub(super) fn modify(&mut self, place: Place, change: impl FnOnce(&mut Entry)) {
        let Keyspace { databases, accounting, .. } = &mut *self.keyspace;
        let entry = &mut databases[self.number][place];
        let before = Footprint::of(entry);
        change(entry);
        accounting.changed(self.number, entry, before);
    }

    fn find(&mut self, key: &[u8]) -> Option<Place> {
        self.search(self.keyspace.key(key)).ok()
    }

    /// Returns the key's place, or else the place at which to insert it. Counts an access to the key, or removes it if
    /// it has expired.
    fn search(&mut self, key: Key<'_>) -> std::result::Result<Place, Place> {
        let place = match self.table().search(key.hash, key.name) {
            Ok(place) => place,
            Err(vacant) => {
                // Even a `DEL` that finds nothing must revoke the key's fill token.
                if self.access == Access::Write {
                    self.keyspace.accounting.written(self.number, key.name);
                }
                return Err(vacant);
            }
        };
        if self.is_visible(&self.table()[place]) {
            if self.counts_uses {
                self.keyspace.record_use(self.number, place, self.now_ms);
            }
            return Ok(place);
        }

        // The key has expired. A read runs on one replica only, so it must leave the entry where it is.
        if self.access == Access::Read {
            return Err(place);
        }
        self.keyspace.discard_expired(self.number, place);
        self.table().search(key.hash, key.name)
    }

    /// Requests the fill token of a missing key. A new token is made from `random`, and expires after `lease_ms`.
    pub(crate) fn acquire_fill(&mut self, key: &[u8], random: u64, lease_ms: u64) -> FillLease {
        let lease = self.keyspace.accounting.fills.offer(self.number, key, random, self.now_ms);
        let FillLease::Granted(token) = lease else { return lease };
        if self.keyspace.fill_mode == FillMode::ReadOnly {
            self.keyspace.fill_mode = FillMode::NeedsLog;
            return lease;
        }
        // A read leaves an expired entry in place. Removing it later would revoke the token.
        self.keyspace.expire_key(self.number, key, self.now_ms);
        self.keyspace.accounting.set_fill(self.number, key, Some(FillGrant::new(token, self.now_ms, lease_ms)));
        lease
    }

    /// Redeems the token and wakes the clients that wait for it. Returns false if it was no longer live.
    pub(crate) fn redeem_fill(&mut self, key: &[u8], token: FillToken) -> bool {
        let was_live = self.keyspace.fill(self.number, key).is_some_and(|grant| grant.admits(token, self.now_ms));
        if was_live {
            self.revoke_fill(key);
        }
        was_live
    }

    pub(crate) fn revoke_fill(&mut self, key: &[u8]) {
        self.keyspace.revoke_fill(self.number, key);
    }

    /// Takes the whole table out, and leaves its keys to be freed later.
    fn clear_lazily(&mut self) {
        let db = self.number;
        let keyspace = &mut *self.keyspace;
        keyspace.invalidate_all();
        // A copy to another group learns of deletions key by key. It would miss these, so it must restart.
        keyspace.accounting.export_stream.take_if(|export_stream| export_stream.slots.has_part_of(db));
        let accounting = &mut keyspace.accounting;
        let table = mem::replace(&mut keyspace.databases[db], Table::new());
        let bytes = accounting.database_bytes[db];
        let deadlines = accounting.deadlines.take_table(db);
        accounting.field_deadlines.take_table(db);
        accounting.garbage.databases.push((db, table, deadlines));
        accounting.garbage.bytes += bytes;
        accounting.bytes -= bytes;
        accounting.database_bytes[db] = 0;
        accounting.name_bytes[db] = 0;
        accounting.long_string_bytes[db] = 0;
        accounting.volatile[db] = 0;
        accounting.volatile_bytes[db] = 0;

        // The saved keys up to this version now count as deleted, and every `WATCH` of one of them fails.
        accounting.cleared_at[db] = accounting.change_all_versions();
        if let Some(ready) = &mut accounting.ready {
            ready.add_all();
        }
        if let Some(journal) = &mut accounting.journal {
            // Add the flush to the digest, the hash over all changes by which replicas are compared.
            journal.chain(&[db]);
        }
    }
}

const CREATED: Event = ('n', "new");
const DELETED: Event = ('g', "del");
