//! What a keyspace remembers for a short time about keys that need not exist: `fills.rs` and `marks.rs`.

use bytes::Bytes;

use super::PerDatabase;
use crate::model::databases::TABLES;
use crate::model::timed_map::{Timed, TimedMap};

/// A [`TimedMap`] for each database.
#[derive(Debug)]
pub(super) struct SideTable<T> {
    databases: PerDatabase<TimedMap<T>>,
    bytes: usize,
}

impl<T: Timed> SideTable<T> {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn database(&self, db: u8) -> &TimedMap<T> {
        &self.databases[db]
    }

    /// Sets or removes the key's value, and returns the one that it had.
    pub(super) fn replace(&mut self, db: u8, key: &[u8], value: Option<T>) -> Option<T> {
        let map = &mut self.databases[db];
        self.bytes -= map.bytes();
        let old = map.replace(key, value);
        self.bytes += map.bytes();
        old
    }

    /// The deadline, the database and the key of the value that expires first.
    pub(super) fn earliest(&self) -> Option<(u64, u8, &Bytes)> {
        if self.is_empty() {
            return None;
        }
        (0..TABLES).filter_map(|db| self.databases[db].earliest().map(|(until_ms, key)| (*until_ms, db, key))).min()
    }
}

impl<T> Default for SideTable<T> {
    fn default() -> Self {
        Self { databases: PerDatabase::default(), bytes: 0 }
    }
}
