//! The invalidation table: which trackers have read which keys. As in Redis, a name represents that key in all
//! databases, and the entries of a tracker that is gone stay until their keys change.
//!
//! A read inserts its keys, and a change removes a key with its readers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::messages::TrackerId;

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) readers: BTreeMap<Bytes, BTreeSet<TrackerId>>,
    /// The number of pairs of a key and a tracker.
    pub(super) items: usize,
    key_bytes: usize,
    /// Eviction cycles through the table and resumes here.
    cursor: Bytes,
}

impl Table {
    pub(super) fn insert(&mut self, key: &[u8], id: TrackerId) {
        if let Some(readers) = self.readers.get_mut(key) {
            self.items += usize::from(readers.insert(id));
        } else {
            self.readers.insert(Bytes::copy_from_slice(key), [id].into());
            self.items += 1;
            self.key_bytes += key.len() + KEY_BYTES;
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<(Bytes, BTreeSet<TrackerId>)> {
        let (key, readers) = self.readers.remove_entry(key)?;
        self.items -= readers.len();
        self.key_bytes -= key.len() + KEY_BYTES;
        Some((key, readers))
    }

    pub(super) const fn bytes(&self) -> usize {
        self.key_bytes + self.items * ITEM_BYTES
    }

    /// Returns a key to remove if the table is too large. A `keys_max` of 0 leaves only the limit in bytes.
    pub(super) fn victim(&mut self, keys_max: usize, bytes_max: usize) -> Option<Bytes> {
        if (keys_max == 0 || self.readers.len() <= keys_max) && self.bytes() <= bytes_max {
            return None;
        }
        self.cursor = self.readers.range(self.cursor.clone()..).chain(&self.readers).next()?.0.clone();
        Some(self.cursor.clone())
    }
}

// Estimates of the memory for one key without its name, and for one reader.
const KEY_BYTES: usize = 192;
const ITEM_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 1 << 20;

    #[test]
    fn the_table_is_bounded_even_without_a_limit_on_keys() {
        let mut table = Table { key_bytes: BYTES_MAX - 300, ..Table::default() };
        table.insert(b"k", 0);
        assert_eq!(table.victim(0, BYTES_MAX), None);
        (1..10).for_each(|id| table.insert(b"k", id));
        assert_eq!(table.victim(0, BYTES_MAX), Some("k".into()));
    }
}
