//! Bound keys, which read through to a source.
//!
//! They exist only in the memory class. The owner calls this file to load and drop such keys.
//!
//! 1. Every write to a key passes `Accounting::written`, even one that finds the key missing and changes nothing.
//! 2. A bound key is loaded from the time that it gets the source's value, or the source's "missing", until it changes
//!    here or there. Commands read only loaded keys, so a value that came another way, by `SWAPDB` or with a hash slot
//!    that has moved here, is never served.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::fills::FillTable;
use super::marks::Freshness;
use super::{Access, Keyspace};
use crate::Bindings;

#[derive(Debug, Default)]
pub(super) struct Loading {
    pub(super) bindings: Bindings,
    /// The bound keys that are loaded.
    pub(super) loaded: BTreeSet<Bytes>,
    loaded_bytes: usize,
}

impl Loading {
    /// Marks a key as not loaded, and leaves its value alone.
    pub(super) fn unload(&mut self, key: &[u8]) {
        if self.loaded.remove(key) {
            self.loaded_bytes -= key.len() + ENTRY_BYTES;
        }
    }

    /// Marks all keys of a database as not loaded.
    pub(super) fn unload_database(&mut self, db: u8) {
        for key in self.loaded.extract_if(.., |key| self.bindings.binds(db, key)) {
            self.loaded_bytes -= key.len() + ENTRY_BYTES;
        }
    }
}

impl Keyspace {
    /// Prepares a new keyspace for an owner. Its fill tokens differ from those of every other owner.
    pub(crate) fn start_loading(&mut self, bindings: Bindings, owner_id: &[u8], fill_bytes_max: usize) {
        self.accounting.loading = Loading { bindings, ..Loading::default() };
        self.accounting.fills = FillTable::new(self.hasher.long(owner_id), fill_bytes_max);
    }

    pub(crate) fn bindings(&self) -> &Bindings {
        &self.accounting.loading.bindings
    }

    /// Whether the key is bound and not loaded.
    pub(crate) fn needs_load(&self, db: u8, key: &[u8]) -> bool {
        self.bindings().binds(db, key) && !self.accounting.loading.loaded.contains(key)
    }

    /// Gives a bound key the source's value. `None` records that the source does not have the key.
    pub(crate) fn load(&mut self, key: Bytes, value: Option<&[u8]>, now_ms: u64) {
        // Make space by dropping the names that follow `key`, and then those from the start. That is as good as a
        // random choice.
        while self.accounting.loading.loaded_bytes >= LOADED_BYTES_MAX {
            let loaded = &self.accounting.loading.loaded;
            let Some(victim) = loaded.range(key.clone()..).chain(loaded).next().cloned() else { break };
            self.unload(&victim, now_ms);
        }
        self.unload(&key, now_ms);
        if let Some(value) = value {
            // This is not a client's write, so it must not send the keyspace notification of the last command.
            self.notifications.current = None;
            let mut db = self.view(self.bindings().database(&key), now_ms, Access::Write);
            db.freshness = Freshness::Current;
            db.set(&key, value, None);
        }
        // This comes last, because the write above marks the key as not loaded (invariant 1).
        self.accounting.loading.loaded_bytes += key.len() + ENTRY_BYTES;
        self.accounting.loading.loaded.insert(key);
    }

    /// Drops the value of a bound key, so that the next read loads it again.
    pub(crate) fn unload(&mut self, key: &[u8], now_ms: u64) {
        self.view(self.bindings().database(key), now_ms, Access::Write).delete(key);
        self.accounting.loading.unload(key);
    }

    /// Drops the values of all bound keys. O(loaded keys).
    pub(crate) fn unload_all(&mut self, now_ms: u64) {
        while let Some(key) = self.accounting.loading.loaded.first().cloned() {
            self.unload(&key, now_ms);
        }
    }
}

/// Bounds the names of loaded keys. Keys that the source does not have take no other memory.
const LOADED_BYTES_MAX: usize = 64 << 20;
/// The memory of a name in `loaded`, besides its bytes.
const ENTRY_BYTES: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_of_missing_bound_keys_take_bounded_memory() {
        let mut keyspace = Keyspace::new(0);
        keyspace.load("old".into(), None, 0);
        keyspace.accounting.loading.loaded_bytes = LOADED_BYTES_MAX;
        keyspace.load("new".into(), None, 0);
        assert_eq!(keyspace.accounting.loading.loaded, ["new".into()].into());
    }
}
