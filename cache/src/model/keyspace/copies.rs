//! Copies single keys from a durable keyspace into the one on which scripts run.
//!
//! Scripts on *durable* (replicated) databases do not run on the replica, but on a private keyspace with copies. The
//! replica makes a [`KeyCopy`] of each key that the scripts ask for, and their keyspace attaches it. Both have the same
//! hash seed, so collections keep their order. A *row* is the saved form of one element of a collection.

use prost::Message;

use super::record::Record;
use super::saved::load_element;
use super::{Entry, Keyspace};
use crate::model::error::FormatError;
use crate::model::table::Item;

/// A key with its rows, from which an equal one can be built.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct KeyCopy {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(message, required, tag = "2")]
    record: Record,
    /// The name and the value of each row in turn.
    #[prost(bytes = "vec", repeated, tag = "3")]
    rows: Vec<Vec<u8>>,
}

impl KeyCopy {
    pub(crate) fn of(entry: &Entry) -> Self {
        let mut rows = Vec::new();
        if let Some(collection) = entry.collection() {
            collection.rows(&mut |row| rows.extend([row.name, row.value.unwrap_or_default()]));
        }
        Self { key: entry.name().to_vec(), record: Record::of(entry), rows }
    }

    pub(crate) fn string(&self) -> &[u8] {
        &self.record.string
    }
}

impl Keyspace {
    pub(crate) fn hash_seed(&self) -> u64 {
        self.hasher.0
    }

    /// Rises by at least one for each key that is written.
    pub(crate) fn change_count(&self) -> u64 {
        self.accounting.counter
    }

    /// Differs after every command that has changed something.
    pub(crate) fn change_mark(&self) -> (u64, u64) {
        (self.accounting.counter, self.accounting.bytes)
    }

    /// Returns the key's [version](Self::version), or 0 if it is missing. So the deletion of another key does not
    /// change it.
    pub(crate) fn value_version(&self, db: u8, key: &[u8], now_ms: u64) -> u64 {
        self.peek(db, key, now_ms).map_or(0, |_| self.version(db, key, now_ms))
    }

    /// The name and the type of every key, each with an empty value.
    pub(crate) fn outlines(&self, db: u8, now_ms: u64) -> Vec<KeyCopy> {
        let outline = |entry: &Entry| {
            let mut copy = KeyCopy { key: entry.name().to_vec(), ..KeyCopy::default() };
            copy.record.type_name = entry.type_name().to_owned();
            copy
        };
        self.keys(db, now_ms).filter_map(|key| self.stored(db, key)).map(outline).collect()
    }

    pub(crate) fn attach_copy(&mut self, db: u8, copy: &KeyCopy) -> Result<(), FormatError> {
        let mut entry = copy.record.to_entry(self.hasher, &copy.key)?;
        for [name, value] in copy.rows.as_chunks().0 {
            load_element(&mut entry, name, value, self.hasher)?;
        }
        self.attach(db, entry);
        Ok(())
    }

    /// Stores an entry in place of any other. It must come from a keyspace with the same hash seed.
    pub(crate) fn attach(&mut self, db: u8, entry: Entry) {
        self.replace(db, entry);
    }

    pub(crate) fn detach(&mut self, db: u8, key: &[u8]) -> Option<Entry> {
        let place = self.databases[db].search(self.hasher.short(key), key).ok()?;
        Some(self.take(db, place))
    }
}
