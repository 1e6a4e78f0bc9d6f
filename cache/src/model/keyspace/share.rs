//! The keys that a keyspace serves: its share. Group 0 has all databases but the sharded one, besides its slots of that.
//!
//! In a migration, keys travel to another group as a stream of chunks. The receiver then calls `acquire`, and the
//! sender calls `delete_orphans` until its copies are gone.
//!
//! Keys are not indexed by slot, which would cost memory for every key. During a move, the tables therefore also hold
//! orphans: keys that have arrived early or have not been deleted yet. No command sees or changes an orphan.

use bytes::Bytes;

use super::{Entry, Keyspace};
use crate::model::databases::DATABASES;
use crate::model::partition::SlotSet;
use crate::model::table::Item;

#[derive(Debug, Default)]
pub(crate) struct Share {
    /// The keys that are served. `None` represents all keys of all databases.
    pub(crate) slots: Option<SlotSet>,
    /// Where garbage collection continues. `Some(0)` means that any key may be an orphan, and `None` that none is.
    pub(crate) orphans_from: Option<Position>,
    /// Set while keys arrive from another keyspace.
    pub(crate) import_stream: Option<ImportStream>,
}

/// The receiving end of a stream.
#[derive(Debug)]
pub(crate) struct ImportStream {
    /// The random number that identifies the stream.
    pub(crate) stream: u64,
    /// The number of the last chunk.
    pub(crate) number: u64,
    /// The bytes of chunks that end in the middle of a key or a row batch. They are decoded when the rest has arrived.
    pub(crate) parts: Vec<Bytes>,
}

impl ImportStream {
    pub(crate) const fn new(stream: u64, number: u64, parts: Vec<Bytes>) -> Self {
        Self { stream, number, parts }
    }
}

/// A place among all keys: a database number above 32 bits of a hash. Tables are sorted by hash, so it stays valid when
/// they change.
pub(super) type Position = u64;

/// Some consecutive entries of one database.
#[derive(Default)]
pub(crate) struct Page<'a> {
    pub(super) db: u8,
    pub(crate) entries: Vec<&'a Entry>,
    /// The position after them, unless they are the last of the keyspace.
    pub(super) next: Option<Position>,
}

impl Keyspace {
    pub(crate) fn slots(&self) -> SlotSet {
        self.share.slots.clone().unwrap_or_else(SlotSet::all)
    }

    /// Serves these slots from now on. The keys of lost slots become orphan keys.
    pub(crate) fn set_slots(&mut self, slots: SlotSet) {
        if !slots.includes(&self.slots()) {
            self.share.orphans_from = Some(0);
        }
        self.share.slots = slots.unless_all();
    }

    /// Serves further slots, whose keys have arrived. All orphan keys must belong to them.
    pub(crate) fn acquire(&mut self, slots: SlotSet) {
        self.share.orphans_from = None;
        self.share.import_stream = None;
        self.set_slots(slots);
        // Make `WATCH` fail for missing keys. Such a key may have been created and deleted in the other group.
        self.accounting.change_all_versions();
    }

    pub(crate) fn is_orphan(&self, db: u8, entry: &Entry) -> bool {
        self.share.orphans_from.is_some() && self.is_foreign(db, entry.name())
    }

    /// Whether the database's table may have orphans. Commands on a whole database are slower then.
    pub(crate) fn may_have_orphans(&self, db: u8) -> bool {
        self.share.orphans_from.is_some() && self.share.slots.as_ref().is_some_and(|slots| !slots.has_all_of(db))
    }

    /// Whether [`Self::delete_orphans`] has work. While a stream arrives, the orphan keys are its keys and must stay.
    pub(crate) fn needs_gc(&self) -> bool {
        self.share.orphans_from.is_some() && self.share.import_stream.is_none()
    }

    /// Deletes the orphan keys among the next few thousand keys.
    pub(crate) fn delete_orphans(&mut self) {
        if !self.needs_gc() {
            return;
        }
        let Some(Page { db, entries, next }) = self.next_orphans() else { return };
        let keys: Vec<_> = entries.into_iter().map(|entry| entry.name().to_vec()).collect();
        for key in keys {
            self.remove_stored(db, &key);
        }
        self.share.orphans_from = next;
    }

    /// Returns the orphan keys that the next [`Self::delete_orphans`] would delete.
    pub(crate) fn next_orphans(&self) -> Option<Page<'_>> {
        let mut page = self.page_at(self.share.orphans_from?, |db| self.may_have_orphans(db));
        page.entries.retain(|entry| self.is_orphan(page.db, entry));
        Some(page)
    }

    /// Returns the next entries from this position on. It skips the databases that are empty or not wanted.
    pub(super) fn page_at(&self, position: Position, is_wanted: impl Fn(u8) -> bool) -> Page<'_> {
        let later = (0..DATABASES).filter(|db| u64::from(*db) >= position >> 32);
        let mut databases = later.filter(|db| self.databases[*db].len() > 0 && is_wanted(*db));
        let Some(db) = databases.next() else { return Page::default() };
        let start = u64::from(db) << 32;
        let (entries, cursor) = self.databases[db].scan(position.saturating_sub(start) as u32, PAGE_KEYS);
        // A cursor of 0 is the end of this database, so the next page begins the next one.
        let next =
            if cursor == 0 { databases.next().map(|db| u64::from(db) << 32) } else { Some(start + u64::from(cursor)) };
        Page { db, entries, next }
    }

    /// Deletes a key without a notification, even if it has expired or is an orphan.
    pub(super) fn remove_stored(&mut self, db: u8, key: &[u8]) {
        if let Ok(place) = self.databases[db].search(self.hasher.short(key), key) {
            self.discard(db, place);
        }
    }

    /// Whether the key belongs to another group. The hidden databases of scripts are outside the slots.
    pub(crate) fn is_foreign(&self, db: u8, key: &[u8]) -> bool {
        self.share.slots.as_ref().is_some_and(|slots| !slots.contains_key(db, key))
    }
}

/// The keys of a page: less than a millisecond of work.
const PAGE_KEYS: usize = 2048;
