//! Collects what has changed in a durable keyspace since its rows were last taken, and keeps its digest.

use std::collections::{BTreeMap, BTreeSet};

use super::entry::Entry;
use super::stored_number;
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
