//! Collects what has changed in a durable keyspace since its rows were last taken, and keeps its digest.

use std::collections::{BTreeMap, BTreeSet};

use super::entry::Entry;
use crate::classes::stored_number;
use crate::hash::Hasher;
use crate::table::Item;
use crate::value::Row;

#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The rows of these keys are encoded when they are taken, so a hot key is encoded once per flush.
    pub(super) keys: BTreeSet<(u8, Vec<u8>)>,
    /// By collection id and row name.
    pub(super) elements: BTreeMap<(u64, Vec<u8>), Option<Vec<u8>>>,
    /// Collections with a higher id have no rows outside the journal.
    pub(super) taken_id: u64,
    pub(super) buckets: BTreeSet<u16>,
    /// A hash chain over the effects of all commands. It shows when two replicas run a command differently.
    pub(super) digest: u64,
}

impl Journal {
    pub(super) fn key_changed(&mut self, db: u8, entry: &Entry) {
        let facts = [
            stored_number(db).into(),
            entry.hash().into(),
            entry.version,
            entry.bytes(),
            entry.deadline().unwrap_or(0),
        ];
        self.chain(facts.map(u64::to_le_bytes).as_flattened());
        self.chain(entry.string().unwrap_or_default());
        self.keys.insert((db, entry.name().to_vec()));
    }

    pub(super) fn element_changed(&mut self, id: u64, row: Row) {
        self.chain(&row.name);
        if let Some(value) = &row.value {
            self.chain(value);
        }
        self.put(id, row);
    }

    pub(super) fn put(&mut self, id: u64, row: Row) {
        // Deletions of short-lived collections would pile up here, outside `maxmemory`.
        if row.value.is_none() && id > self.taken_id {
            self.elements.remove(&(id, row.name));
        } else {
            self.elements.insert((id, row.name), row.value);
        }
    }

    pub(super) fn all_elements_changed(&mut self, entry: &Entry, exist: bool) {
        let Some(collection) = entry.collection() else { return };
        collection.rows(&mut |row| self.element_changed(entry.id(), Row { value: row.value.filter(|_| exist), ..row }));
    }

    /// Takes only the end of a long string, so that `APPEND` stays O(1).
    pub(super) fn chain(&mut self, bytes: &[u8]) {
        self.digest = Hasher(self.digest).long(bytes.split_at(bytes.len().saturating_sub(256)).1);
    }
}

pub(crate) fn key_row(db: u8, key: &[u8]) -> Vec<u8> {
    [&[KEY, stored_number(db)], key].concat()
}

pub(crate) fn element_row(id: u64, name: &[u8]) -> Vec<u8> {
    [[ELEMENT].as_slice(), &id.to_be_bytes(), name].concat()
}

pub(super) fn split_element_row(row: &[u8]) -> Option<(u64, &[u8])> {
    row.get(1..)?.split_first_chunk().map(|(id, name)| (u64::from_be_bytes(*id), name))
}

// The first byte of a row's key.
pub(super) const HEADER: u8 = 0;
pub(super) const TOMBSTONE: u8 = 1;
pub(super) const KEY: u8 = 2;
pub(super) const ELEMENT: u8 = 3;
