//! Everything that must follow a change to an entry: bytes, deadlines, versions and rows.
//!
//! The keyspace and its views call [`Accounting::added`], [`Accounting::changed`] or [`Accounting::removed`] for every
//! write, so no command has to know about any of these.
//!
//! A missing key has no entry to carry its version. So keys are hashed into [`BUCKETS`] buckets, and each bucket has a
//! tombstone: the highest version that was removed from it. `WATCH` thereby detects a key that was created and deleted.

use super::PerDatabase;
use super::changes::ChangedKeys;
use super::entry::Entry;
use super::eviction::Policy;
use super::export_stream::ExportStream;
use super::fills::FillTable;
use super::fragments::long_len;
use super::garbage::Garbage;
use super::journal::{Journal, KeyChange};
use super::marks::{Mark, MarkTable};
use super::ready::ReadyKeys;
use super::undo::Undo;
use crate::model::databases::DATABASES;
use crate::model::deadlines::Deadlines;
use crate::model::fill::FillGrant;
use crate::model::table::Item;
use crate::model::value::Value;

#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// The estimated memory of all entries.
    pub(super) bytes: u64,
    pub(super) database_bytes: PerDatabase<u64>,
    /// The total length of the names of the keys.
    pub(super) name_bytes: PerDatabase<u64>,
    /// The total length of the long strings (`fragments.rs`).
    pub(super) long_string_bytes: PerDatabase<u64>,
    /// Counts changes. It supplies versions and collection IDs.
    pub(super) counter: u64,
    pub(super) deadlines: Deadlines,
    /// The [first deadlines](Entry::field_deadlines) of each hash.
    pub(super) field_deadlines: Deadlines,
    /// The number of keys that have a deadline.
    pub(super) volatile: PerDatabase<u64>,
    /// The memory of those keys.
    pub(super) volatile_bytes: PerDatabase<u64>,
    /// For each bucket of keys, the highest version of a removed entry. Empty until the first removal.
    tombstones: Vec<u64>,
    /// No bucket's tombstone counts as lower than this.
    pub(super) tombstone_min: u64,
    /// The changed keys, for the tracking clients that cache them. `None` while they are not needed.
    pub(super) changes: Option<ChangedKeys>,
    pub(super) fills: FillTable,
    pub(super) marks: MarkTable,
    /// Keys that a blocked client may wait for. `None` while they are not tracked.
    pub(super) ready: Option<ReadyKeys>,
    /// The rows to save. `None` during a speculation, and in a keyspace that is not a replica.
    pub(super) journal: Option<Journal>,
    /// Deleted values, whose memory and rows are freed later.
    pub(super) garbage: Garbage,
    /// The version at which each database was last emptied. Loading ignores a saved key whose version is not higher.
    pub(super) cleared_at: PerDatabase<u64>,
    /// The eviction policy, which is set through the log.
    pub(super) policy: Policy,
    /// The hash at which the leader's next sample of keys to evict begins. It is not replicated.
    pub(super) victim_hand: u32,
    /// Set while keys are copied to another keyspace.
    pub(super) export_stream: Option<Box<ExportStream>>,
    /// Set during a speculation, whose changes are rolled back. The journal and the lists of keys are set aside then.
    pub(super) undo: Option<Undo>,
}

/// What the accounting has recorded about an entry. The default represents a missing entry.
#[derive(Clone, Copy, Default)]
pub(super) struct Footprint {
    bytes: u64,
    name_len: u64,
    long_len: u64,
    deadline: Option<u64>,
    field_deadlines: [Option<u64>; 2],
}

impl Footprint {
    pub(super) fn of(entry: &Entry) -> Self {
        Self {
            bytes: entry.bytes(),
            name_len: entry.name().len() as u64,
            long_len: long_len(entry),
            deadline: entry.deadline(),
            field_deadlines: entry.field_deadlines(),
        }
    }

    pub(super) const fn volatile_bytes(&self) -> u64 {
        if self.deadline.is_some() { self.bytes } else { 0 }
    }
}

impl Accounting {
    /// Returns a new version or collection ID.
    pub(super) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Records a new key. A blocked command may be waiting for it.
    pub(super) fn added(&mut self, db: u8, entry: &mut Entry) {
        self.stored(db, entry, Footprint::default());
        if let Some(Value::List(_) | Value::SortedSet(_) | Value::Stream(_)) = entry.value() {
            self.mark_ready(db, entry);
        }
    }

    /// Records that a key loses its value. Clients that wait in a consumer group of that stream must learn that the
    /// group is gone.
    pub(super) fn vacated(&mut self, db: u8, entry: &Entry) {
        if self.journal.is_some() {
            self.garbage.add_fragments(db, entry);
        }
        if let Some(export_stream) = &mut self.export_stream {
            export_stream.value_replaced(db, entry);
        }
        if matches!(entry.value(), Some(Value::Stream(stream)) if !stream.groups().is_empty()) {
            self.mark_ready(db, entry);
        }
    }

    pub(super) fn mark_ready(&mut self, db: u8, entry: &Entry) {
        self.mark_key_ready(db, entry.name());
    }

    pub(super) fn mark_key_ready(&mut self, db: u8, key: &[u8]) {
        if let Some(ready) = &mut self.ready {
            ready.add(db, key);
        }
    }

    /// Like [`Self::changed`], for an entry whose whole value is new.
    pub(super) fn stored(&mut self, db: u8, entry: &mut Entry, before: Footprint) {
        self.changed(db, entry, before);
        if let Some(journal) = &mut self.journal {
            journal.value_stored(db, entry);
        }
    }

    /// Records a write to an entry, and gives it a new version.
    pub(super) fn changed(&mut self, db: u8, entry: &mut Entry, before: Footprint) {
        entry.meta.set_version(self.next_number());
        self.record_change(db, entry.name());
        self.account(db, entry.hash(), before, Footprint::of(entry));
        if let Some(export_stream) = &mut self.export_stream {
            export_stream.key_changed(db, entry);
        }
        if let Some(journal) = &mut self.journal {
            journal.key_changed(db, entry, KeyChange::Stored);
        }
    }

    /// Records that an entry has left its table. Unless it moves to another key, [`Self::discarded`] must follow.
    pub(super) fn removed(&mut self, db: u8, entry: &mut Entry) {
        let before = Footprint::of(entry);
        let bucket = bucket(db, entry.hash());
        self.account(db, entry.hash(), before, Footprint::default());
        // The entry will come back, so its access count and its bucket's tombstone stay as they are.
        if self.undo.is_some() {
            return;
        }
        self.record_change(db, entry.name());
        self.raise_tombstone(bucket, entry.version());
        self.vacated(db, entry);
        if let Some(export_stream) = &mut self.export_stream {
            export_stream.key_changed(db, entry);
        }
        if let Some(journal) = &mut self.journal {
            journal.key_changed(db, entry, KeyChange::Removed);
            journal.buckets.insert(bucket);
        }
    }

    /// Gives every missing key a new version, and returns it. A `WATCH` of a missing key then fails. This is needed
    /// when keys may have come and gone without a call of `removed`, as when a whole table is dropped.
    pub(super) fn change_all_versions(&mut self) -> u64 {
        let version = self.next_number();
        self.tombstone_min = version;
        version
    }

    pub(super) fn tombstone(&self, bucket: u16) -> u64 {
        self.highest_removed(bucket).max(self.tombstone_min)
    }

    /// The value of the bucket's row. It leaves out `tombstone_min`, or the row would depend on the time of the flush.
    pub(super) fn highest_removed(&self, bucket: u16) -> u64 {
        self.tombstones.get(usize::from(bucket)).copied().unwrap_or(0)
    }

    pub(super) fn raise_tombstone(&mut self, bucket: u16, version: u64) {
        self.tombstones.resize(BUCKETS.into(), 0);
        if let Some(tombstone) = self.tombstones.get_mut(usize::from(bucket)) {
            *tombstone = version.max(*tombstone);
        }
    }

    /// Updates the counts of bytes and the indexes of deadlines for the entry with this hash.
    pub(super) fn account(&mut self, db: u8, hash: u32, before: Footprint, after: Footprint) {
        self.bytes = self.bytes - before.bytes + after.bytes;
        self.database_bytes[db] = self.database_bytes[db] - before.bytes + after.bytes;
        self.name_bytes[db] = self.name_bytes[db] - before.name_len + after.name_len;
        self.long_string_bytes[db] = self.long_string_bytes[db] - before.long_len + after.long_len;
        self.volatile_bytes[db] = self.volatile_bytes[db] - before.volatile_bytes() + after.volatile_bytes();
        if before.deadline != after.deadline {
            self.volatile[db] += u64::from(after.deadline.is_some());
            self.volatile[db] -= u64::from(before.deadline.is_some());
            self.deadlines.update(db, hash, before.deadline, after.deadline);
        }
        for (before, after) in before.field_deadlines.into_iter().zip(after.field_deadlines) {
            if before != after {
                self.field_deadlines.update(db, hash, before, after);
            }
        }
    }

    /// Reports a write to the tracking clients that cache the key, and to clients that are loading it.
    #[inline]
    pub(super) fn record_change(&mut self, db: u8, key: &[u8]) {
        self.written(db, key);
        // Databases from `DATABASES` on are internal, so no client caches their keys.
        if let Some(changes) = &mut self.changes
            && !changes.all
            && db < DATABASES
        {
            changes.add(key);
        }
    }

    /// Marks the last change as an expiry or an eviction, so that even a client with `NOLOOP` is notified.
    pub(super) fn record_no_writer(&mut self) {
        if let Some((_, is_written)) = self.changes.as_mut().and_then(|changes| changes.keys.last_mut()) {
            *is_written = false;
        }
    }

    /// Revokes the fill token of a key. Every write calls it, even one that finds the key missing.
    #[inline]
    pub(super) fn written(&mut self, db: u8, key: &[u8]) {
        if !self.fills.grants.is_empty() {
            self.set_fill(db, key, None);
        }
    }

    /// Gives a key a fill token, or takes it away and wakes the clients that wait for it.
    pub(super) fn set_fill(&mut self, db: u8, key: &[u8], grant: Option<FillGrant>) {
        let old = self.fills.grants.replace(db, key, grant);
        if old == grant {
            return;
        }
        if let Some(undo) = &mut self.undo {
            undo.fill_changed(db, key, old);
            // A script's command is logged only if it counts as a change, and a `DEL` of a missing key makes no other.
            self.next_number();
        }
        if let Some(journal) = &mut self.journal {
            journal.fill_changed(db, key, grant);
        }
        if grant.is_none() {
            self.mark_key_ready(db, key);
        }
    }

    /// Sets or removes the mark of an invalidated key.
    pub(super) fn set_mark(&mut self, db: u8, key: &[u8], mark: Option<Mark>) {
        let old = self.marks.by_key.replace(db, key, mark);
        if let Some(undo) = &mut self.undo {
            undo.mark_changed(db, key, old);
            // As in `set_fill`, the command must count as a change.
            self.next_number();
        }
        if let Some(journal) = &mut self.journal {
            journal.mark_changed(db, key, mark);
        }
        // The receiver expires its marks itself.
        if let Some(export_stream) = &mut self.export_stream
            && mark.is_some()
        {
            export_stream.resend(db, key);
        }
    }

    /// Takes an entry that was deleted. A speculation keeps it, to put it back.
    pub(super) fn dispose(&mut self, db: u8, mut entry: Entry) {
        match &mut self.undo {
            Some(undo) => undo.removed(db, entry),
            None => self.discarded(&mut entry),
        }
    }

    /// Takes the value of an entry that was deleted. A collection goes to the garbage, which deletes the rows of its
    /// elements later. The entry is then left with an empty string.
    pub(super) fn discarded(&mut self, entry: &mut Entry) {
        let len = entry.collection().map_or(0, |collection| collection.len());
        if self.journal.is_some() && len > 0 {
            let id = entry.id();
            self.garbage.bytes += entry.expanded_bytes();
            self.garbage.collections.extend(entry.take_collection().map(|value| (id, value)));
        }
    }
}

/// Returns the bucket whose tombstone covers a key with this hash.
pub(super) fn bucket(db: u8, hash: u32) -> u16 {
    (hash as u16 ^ u16::from(db)) % BUCKETS
}

pub(super) const BUCKETS: u16 = 4096;
