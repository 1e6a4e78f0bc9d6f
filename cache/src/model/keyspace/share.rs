//! The slots that a keyspace serves.
//!
//! Keys are not indexed by slot, which would cost memory for every key. During a move, the tables therefore also hold
//! *strays*: keys that have arrived early or have not been deleted yet. No command sees or changes a stray.

use bytes::Bytes;

use super::{Entry, Keyspace};
use crate::SLOTS;
use crate::model::classes::DATABASES;
use crate::model::partition::SlotSet;
use crate::model::table::Item;

#[derive(Debug, Default)]
pub(crate) struct Share {
    /// `None` stands for all slots.
    pub(crate) slots: Option<SlotSet>,
    /// Strays may exist from this position on.
    pub(crate) strays_from: Option<Position>,
    pub(crate) intake: Option<Intake>,
}

/// The receiving end of a stream.
#[derive(Debug)]
pub(crate) struct Intake {
    pub(crate) stream: u64,
    /// The number of the last chunk.
    pub(crate) number: u64,
    /// The partial chunks since the last complete one.
    pub(crate) parts: Vec<Bytes>,
}

/// A database number above 32 bits of a hash. Tables are sorted by hash, so it stays valid when they change.
pub(super) type Position = u64;

impl Keyspace {
    pub(crate) fn slots(&self) -> SlotSet {
        self.share.slots.clone().unwrap_or_else(SlotSet::all)
    }

    /// Keys of lost slots become strays.
    pub(crate) fn set_slots(&mut self, slots: SlotSet) {
        if !slots.includes(&self.slots()) {
            self.share.strays_from = Some(0);
        }
        self.share.slots = (slots.count() < SLOTS.into()).then_some(slots);
    }

    /// Takes further slots. All strays must belong to them.
    pub(crate) fn acquire(&mut self, slots: SlotSet) {
        (self.share.strays_from, self.share.intake) = (None, None);
        self.set_slots(slots);
        // A watched key may have been created and deleted while its slot was away.
        self.accounting.change_all_versions();
    }

    #[inline]
    pub(crate) fn has_all_slots(&self) -> bool {
        self.share.slots.is_none()
    }

    pub(crate) fn serves_key(&self, key: &[u8]) -> bool {
        self.share.slots.as_ref().is_none_or(|slots| slots.contains_key(key))
    }

    pub(crate) fn is_stray(&self, db: u8, entry: &Entry) -> bool {
        self.share.strays_from.is_some() && self.is_foreign(db, entry.name())
    }

    /// Whether [`Self::sweep`] has work. The keys of an open stream must stay.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.share.strays_from.is_some() && self.share.intake.is_none()
    }

    /// Deletes the strays among the next few thousand keys.
    pub(crate) fn sweep(&mut self) {
        let Some((db, strays, next)) = self.next_strays().filter(|_| self.needs_sweep()) else { return };
        for key in strays.into_iter().map(|entry| entry.name().to_vec()).collect::<Vec<_>>() {
            self.remove_stored(db, &key);
        }
        self.share.strays_from = next;
    }

    pub(crate) fn next_strays(&self) -> Option<(u8, Vec<&Entry>, Option<Position>)> {
        let (db, mut entries, next) = self.page_at(self.share.strays_from?);
        entries.retain(|entry| self.is_stray(db, entry));
        Some((db, entries, next))
    }

    /// Returns some entries of one database, and the position after them unless they are the last.
    pub(super) fn page_at(&self, position: Position) -> (u8, Vec<&Entry>, Option<Position>) {
        let mut databases =
            (0..DATABASES).filter(|db| u64::from(*db) >= position >> 32 && self.databases[*db].len() > 0);
        let Some(db) = databases.next() else { return (0, Vec::new(), None) };
        let start = u64::from(db) << 32;
        let (entries, cursor) = self.databases[db].scan(position.saturating_sub(start) as u32, PAGE_KEYS);
        let next =
            if cursor == 0 { databases.next().map(|db| u64::from(db) << 32) } else { Some(start + u64::from(cursor)) };
        (db, entries, next)
    }

    pub(super) fn remove_stored(&mut self, db: u8, key: &[u8]) {
        if let Ok(place) = self.databases[db].search(self.hasher.short(key), key) {
            self.discard(db, place);
        }
    }

    pub(crate) fn is_foreign(&self, db: u8, key: &[u8]) -> bool {
        db < DATABASES && !self.serves_key(key)
    }
}

/// Less than a millisecond of work.
const PAGE_KEYS: usize = 2048;
