//! The rows of a keyspace: how they are taken after changes, and loaded after a restart.
//!
//! The keyspace's journal records what has changed. At each flush, the store calls `take_rows`.
//!
//! There are seven kinds of rows. Their keys sort in this order: one [`Header`], a tombstone for each bucket of removed
//! keys, a [`Record`] for each key, a row for each element of a collection, the fragments of long strings, the fill
//! tokens, and the marks. An element's row names its collection by an ID, which is never used again.
//! `cache/docs/formats.md` describes the bytes.
//!
//! Deleting a large value or emptying a database leaves its rows on disk for a while. Such rows are dead. Loading skips
//! them, and the garbage lists them for deletion by later flushes.
//!
//! `TABLES` counts the clients' databases and three hidden ones. Each is one hash table.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::Occupied;
use std::mem;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::accounting::Footprint;
use super::entry::Entry;
use super::fragments::{Division, FRAGMENT, PartialString, fragment_prefix, fragment_row, split_fragment_row};
use super::garbage::DeadRows;
use super::journal::{ELEMENT, FILL, HEADER, Journal, KEY, MARK, TOMBSTONE, element_row, key_row, split_element_row};
use super::marks::Mark;
use super::record::{Record, is_long};
use super::{Keyspace, PerDatabase};
use crate::model::databases::TABLES;
use crate::model::error::FormatError;
use crate::model::fill::FillGrant;
use crate::model::hash::Hasher;
use crate::model::table::Item;
use crate::model::value::Row;

/// The first row. It has the state that belongs to no key.
#[derive(Clone, PartialEq, Message)]
struct Header {
    /// The seed of the hash function, which decides the order of keys and elements.
    #[prost(fixed64, tag = "1")]
    seed: u64,
    /// The last version or collection ID that was assigned.
    #[prost(uint64, tag = "2")]
    counter: u64,
    /// The log's clock, by which keys expire.
    #[prost(uint64, tag = "3")]
    clock_ms: u64,
    #[prost(fixed64, tag = "4")]
    digest: u64,
    /// For each database, the version at which it was last emptied.
    #[prost(uint64, repeated, tag = "21")]
    cleared_at: Vec<u64>,
    /// Missing for `noeviction`.
    #[prost(string, optional, tag = "22")]
    policy: Option<String>,
    /// The lowest tombstone of any bucket, whatever its row says.
    #[prost(uint64, tag = "23")]
    tombstone_min: u64,
}

/// The sizes and settings of a keyspace. A long read runs on another thread, in a temporary keyspace that is loaded
/// from only the rows that it needs. With these stats, that keyspace replies as the whole one would.
#[derive(Clone, Debug)]
pub(crate) struct Totals {
    database_bytes: PerDatabase<u64>,
    volatile: PerDatabase<u64>,
    /// The work limit of a write.
    work_max: u64,
    /// The wall-clock time minus the log's clock.
    wall_offset_ms: Option<i64>,
}

/// Rebuilds a keyspace from its rows in ascending order.
#[derive(Debug, Default)]
pub(crate) struct RowLoader {
    /// The keyspace and its clock, once the header is read.
    state: Option<(Keyspace, u64)>,
    /// Collections that wait for their elements, by ID.
    collections: BTreeMap<u64, (u8, Entry)>,
    /// Long strings that wait for their fragments, by the prefix of those rows.
    strings: BTreeMap<Vec<u8>, PartialString>,
}

impl Keyspace {
    /// Creates an empty keyspace for a replica.
    pub(crate) fn with_journal(seed: u64, digest: u64) -> Self {
        let mut keyspace = Self::new(seed);
        keyspace.accounting.journal = Some(Journal::new(digest, 0));
        // Collects the ready keys, at which a blocked command may continue, and the keyspace notifications.
        keyspace.track_ready();
        keyspace.report_events(super::EventClasses::DURABLE);
        keyspace
    }

    pub(crate) fn digest(&self) -> u64 {
        self.accounting.journal.as_ref().map_or(0, |journal| journal.digest)
    }

    /// Whether the journal has grown so large that the store should flush soon.
    pub(crate) fn has_many_rows(&self) -> bool {
        self.accounting.journal.as_ref().is_some_and(Journal::is_filling)
    }

    /// Whether [`Self::take_rows`] must follow before the next change, or it would become a long pause.
    pub(crate) fn is_journal_full(&self) -> bool {
        self.accounting.journal.as_ref().is_some_and(Journal::is_full)
    }

    /// Estimates the memory of the rows that [`Self::take_rows`] would pass.
    pub(crate) fn changed_row_bytes(&self) -> usize {
        self.accounting.journal.as_ref().map_or(0, Journal::row_bytes)
    }

    /// Whether [`Self::take_rows`] gains by waiting for more changes.
    pub(crate) fn can_defer_rows(&self) -> bool {
        self.accounting.journal.as_ref().is_some_and(Journal::can_wait)
    }

    /// Passes each row that has changed since the last call to `take`. `None` deletes the row. If a key repeats, its
    /// last row counts.
    pub(crate) fn take_rows(&mut self, clock_ms: u64, mut take: impl FnMut(Bytes, Option<Bytes>)) {
        let digest = self.digest();
        let Some(journal) = &mut self.accounting.journal else { return };
        // A little garbage is freed right here, and its rows are deleted in this flush. More of it is left to another
        // thread.
        let mut fragments = Vec::new();
        if self.accounting.garbage.is_small() {
            for row in mem::take(&mut self.accounting.garbage).free().into_keys() {
                if let [KEY, db, key @ ..] = row.as_slice() {
                    // The key may exist again, so it is looked up below.
                    journal.keys.insert((*db, key.to_vec()));
                } else if row.starts_with(&[FRAGMENT]) {
                    fragments.push(row);
                } else {
                    let (id, name) = split_element_row(&row).expect("garbage has three kinds of rows");
                    journal.put(id, Row { name: name.to_vec(), value: None });
                }
            }
        }

        let journal = mem::replace(journal, Journal::new(digest, self.accounting.counter));
        let header = Header {
            seed: self.hasher.0,
            counter: self.accounting.counter,
            clock_ms,
            digest,
            cleared_at: self.accounting.cleared_at.0.into(),
            policy: self.policy().evicts().then(|| self.policy().to_string()),
            tombstone_min: self.accounting.tombstone_min,
        };

        // The journal encodes rows when they change, until it is full. It only lists later ones, which are encoded now:
        // they are newer and must come later.
        for (key, value) in journal.key_rows {
            take(key, value.map(BytesMut::freeze));
        }
        for (key, value) in journal.element_rows {
            take(key, value);
        }
        for ((db, key), changed) in journal.strings {
            if let Some(entry) = self.stored(db, &key) {
                changed.take_rows(db, entry, &mut take);
            }
        }
        let mut put = |key: Vec<u8>, value: Option<Vec<u8>>| take(key.into(), value.map(Bytes::from));
        put(vec![HEADER], Some(header.encode_to_vec()));
        for bucket in journal.buckets {
            let [high, low] = bucket.to_be_bytes();
            put(vec![TOMBSTONE, high, low], Some(self.accounting.highest_removed(bucket).to_be_bytes().to_vec()));
        }
        for (db, key) in journal.keys {
            let entry = self.databases[db].lookup(self.hasher.short(&key), &key);
            put(key_row(db, &key), entry.map(|entry| Record::saved(entry).encode_to_vec()));
        }
        for ((id, name), value) in journal.elements {
            put(element_row(id, &name), value);
        }
        for (row, value) in journal.side_rows {
            put(row, value);
        }
        for row in fragments.into_iter().filter(|row| !self.is_used_again(row)) {
            put(row, None);
        }
    }

    /// Takes the dead rows to delete in one flush. It leaves out those that a new row has replaced.
    pub(crate) fn take_dead_rows(&self, rows: &mut DeadRows) -> impl Iterator<Item = Vec<u8>> {
        rows.take_slice().into_keys().filter(move |row| !self.is_used_again(row))
    }

    /// Whether a row that was dead belongs to a later value of its key.
    fn is_used_again(&self, row: &[u8]) -> bool {
        if let Some((db, key, number)) = split_fragment_row(row) {
            return self.stored(db, key).and_then(Division::of).is_some_and(|division| number < division.count());
        }
        matches!(row, [KEY, db, key @ ..] if self.stored(*db, key).is_some())
    }

    pub(crate) fn totals(&self) -> Totals {
        let database_bytes = self.accounting.database_bytes.clone();
        let volatile = self.accounting.volatile.clone();
        Totals { database_bytes, volatile, work_max: self.work_max, wall_offset_ms: self.wall_offset_ms() }
    }

    /// Makes a partly loaded keyspace report the sizes of the whole one. No write may follow.
    pub(crate) fn adopt_totals(&mut self, totals: &Totals) {
        self.accounting.database_bytes = totals.database_bytes.clone();
        self.accounting.bytes = totals.database_bytes.0.iter().sum();
        self.accounting.volatile = totals.volatile.clone();
        self.accounting.deadlines.wall_offset_ms = totals.wall_offset_ms;
        self.accounting.field_deadlines.wall_offset_ms = totals.wall_offset_ms;
        self.work_max = totals.work_max;
    }

    /// Inserts an entry with its saved version, and without a trace in the journal.
    fn restore(&mut self, db: u8, entry: Entry) -> Result<(), FormatError> {
        let place = self.databases[db].search(entry.hash(), entry.name()).err().ok_or(FormatError("repeated key"))?;
        self.accounting.account(db, entry.hash(), Footprint::default(), Footprint::of(&entry));
        self.databases[db].insert(place, entry);
        Ok(())
    }
}

impl RowLoader {
    /// Adds the next row. Dead rows go to the garbage, so that they are deleted later.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), FormatError> {
        match (key, &mut self.state) {
            ([HEADER], None) => {
                let header = Header::decode(value).map_err(|_| FormatError("header"))?;
                let mut keyspace = Keyspace::with_journal(header.seed, header.digest);
                keyspace.accounting.counter = header.counter;
                keyspace.accounting.tombstone_min = header.tombstone_min;
                if let Some(journal) = &mut keyspace.accounting.journal {
                    // Any collection with an ID up to here may have rows on disk.
                    journal.taken_id = header.counter;
                }
                for (at, saved) in keyspace.accounting.cleared_at.0.iter_mut().zip(&header.cleared_at) {
                    *at = *saved;
                }
                let policy = header.policy.as_deref().map(str::parse).transpose().map_err(|_| FormatError("policy"))?;
                keyspace.set_policy(policy.unwrap_or_default());
                self.state = Some((keyspace, header.clock_ms));
            }
            (&[TOMBSTONE, high, low], Some((keyspace, _))) => {
                let version = value.try_into().map_err(|_| FormatError("tombstone"))?;
                keyspace.accounting.raise_tombstone(u16::from_be_bytes([high, low]), u64::from_be_bytes(version));
            }
            ([KEY, db @ 0..TABLES, name @ ..], Some((keyspace, _))) => {
                let record = Record::decode(value).map_err(|_| FormatError("record"))?;
                let entry = record.to_entry(keyspace.hasher, name)?;
                // The row is dead if the key was written before its database was last emptied. Versions start at 1,
                // and `cleared_at` is 0 for a database that was never emptied.
                let is_dead = (1..=keyspace.accounting.cleared_at[*db]).contains(&entry.version());
                if is_dead {
                    keyspace.accounting.garbage.add_row(key);
                } else if record.long_len > 0 {
                    self.strings.insert(fragment_prefix(*db, name), PartialString::new(name, record)?);
                } else if is_long(record.string.len()) {
                    // It has no fragments, and the next change of its deadline would save only its length.
                    return Err(FormatError("record"));
                } else if entry.collection().is_none() {
                    keyspace.restore(*db, entry)?;
                } else if self.collections.insert(entry.id(), (*db, entry)).is_some() {
                    return Err(FormatError("collection id"));
                }
            }
            ([ELEMENT, ..], Some((keyspace, _))) => {
                let (id, name) = split_element_row(key).ok_or(FormatError("row key"))?;
                match self.collections.get_mut(&id) {
                    Some((_, entry)) => load_element(entry, name, value, keyspace.hasher)?,
                    // No live key has this ID, although it was assigned. So the collection was deleted.
                    None if id <= keyspace.accounting.counter => keyspace.accounting.garbage.add_row(key),
                    None => return Err(FormatError("collection id")),
                }
            }
            ([FRAGMENT, 0..TABLES, ..], Some((keyspace, _))) => {
                let (db, name, number) = split_fragment_row(key).ok_or(FormatError("row key"))?;
                let Occupied(mut partial) = self.strings.entry(fragment_prefix(db, name)) else {
                    // The key has no long string, or a shorter one that is complete already.
                    keyspace.accounting.garbage.add_row(key);
                    return Ok(());
                };
                let is_complete = partial.get_mut().add(number, value)?;
                if is_complete {
                    let record = partial.remove().into_record();
                    let mut entry = record.to_entry(keyspace.hasher, name)?;
                    if record.is_split {
                        entry.split();
                    }
                    keyspace.restore(db, entry)?;
                }
            }
            ([FILL, db @ 0..TABLES, name @ ..], Some((keyspace, _))) => {
                let grant = FillGrant::decode(value).ok_or(FormatError("fill token"))?;
                keyspace.accounting.fills.grants.replace(*db, name, Some(grant));
            }
            ([MARK, db @ 0..TABLES, name @ ..], Some((keyspace, _))) => {
                let mark = Mark::decode(value).map_err(|_| FormatError("mark"))?;
                keyspace.accounting.marks.by_key.replace(*db, name, Some(mark));
            }
            _ => return Err(FormatError("row key")),
        }
        Ok(())
    }

    /// Adds a key with its type, version and deadline, but an empty value, for a read that needs no more. Skips a dead
    /// row. Returns false if the row is not that of a key.
    pub(crate) fn add_stub(&mut self, key: &[u8], value: &[u8]) -> Result<bool, FormatError> {
        let ([KEY, db @ 0..TABLES, name @ ..], Some((keyspace, _))) = (key, &mut self.state) else {
            return Ok(false);
        };
        let record = Record { string: Vec::new(), ..Record::decode(value).map_err(|_| FormatError("record"))? };
        // This is the opposite of `is_dead` in `add`, because versions start at 1.
        if record.version > keyspace.accounting.cleared_at[*db] {
            keyspace.restore(*db, record.to_entry(keyspace.hasher, name)?)?;
        }
        Ok(true)
    }

    /// The ranges of rows with the elements and fragments that the keys so far wait for, in ascending order.
    pub(crate) fn awaited_rows(&self) -> Vec<Range<Vec<u8>>> {
        let elements = self.collections.keys().map(|id| element_row(*id, b"")..element_row(id.saturating_add(1), b""));
        let fragments = self.strings.keys().map(|prefix| fragment_row(prefix, 0)..fragment_row(prefix, u32::MAX));
        elements.chain(fragments).collect()
    }

    /// Returns the keyspace and its clock, or `None` if there were no rows.
    pub(crate) fn finish(mut self) -> Result<Option<(Keyspace, u64)>, FormatError> {
        if !self.strings.is_empty() {
            return Err(FormatError::FRAGMENT);
        }
        if let Some((keyspace, _)) = &mut self.state {
            for (db, entry) in self.collections.into_values() {
                validate(db, &entry)?;
                keyspace.restore(db, entry)?;
            }
        }
        Ok(self.state)
    }
}

/// Adds the element in this row to the entry's collection.
pub(super) fn load_element(entry: &mut Entry, name: &[u8], value: &[u8], hasher: Hasher) -> Result<(), FormatError> {
    let collection = entry.value_mut().and_then(|target| target.collection_mut()).ok_or(FormatError::ELEMENT)?;
    collection.load(name, value, hasher)
}

/// Checks an entry whose elements have all been loaded.
pub(super) fn validate(db: u8, entry: &Entry) -> Result<(), FormatError> {
    if entry.collection().is_some_and(|collection| collection.len() == 0) {
        return Err(FormatError("empty collection"));
    }
    if db < TABLES { Ok(()) } else { Err(FormatError("database number")) }
}
