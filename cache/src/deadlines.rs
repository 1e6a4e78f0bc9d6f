//! The keys that expire, in the order of their deadlines. The keyspace and the local cache share it.
//!
//! A deadline is the last millisecond in which its key exists. The index holds hashes, so it copies no key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::table::{Item, Place, Table};

pub(crate) trait Expiring: Item {
    fn deadline(&self) -> Option<u64>;
}

/// The number of keys for each deadline, [`rank`] of the table, and hash.
#[derive(Debug, Default)]
pub(crate) struct Deadlines(BTreeMap<(u64, u8, u32), u32>);

impl Deadlines {
    /// Follows every change of a key's deadline. A missing key has none.
    pub(crate) fn update(&mut self, table: u8, hash: u32, before: Option<u64>, after: Option<u64>) {
        if let Some(deadline) = before
            && let Entry::Occupied(mut keys) = self.0.entry((deadline, rank(table), hash))
        {
            *keys.get_mut() -= 1;
            if *keys.get() == 0 {
                keys.remove();
            }
        }
        if let Some(deadline) = after {
            *self.0.entry((deadline, rank(table), hash)).or_default() += 1;
        }
    }

    /// The time from which a key has expired.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.0.keys().next().map(|(deadline, ..)| deadline.saturating_add(1))
    }

    /// Finds the key with the earliest deadline.
    pub(crate) fn first<T: Expiring>(&self, tables: &[Table<T>]) -> Option<(u8, Place)> {
        let (deadline, table, hash) = self.0.keys().next().map(with_table)?;
        let place = tables.get(usize::from(table))?.find(hash, |item| item.deadline() == Some(deadline));
        Some((table, place.expect("every deadline belongs to an item")))
    }

    /// Like [`Self::first`], if that key has expired.
    pub(crate) fn first_expired<T: Expiring>(&self, tables: &[Table<T>], now_ms: u64) -> Option<(u8, Place)> {
        self.next_expiry().filter(|&due_ms| due_ms <= now_ms).and_then(|_| self.first(tables))
    }

    /// Iterates over the deadlines, tables and hashes of the keys that have expired.
    pub(crate) fn expired(&self, now_ms: u64) -> impl Iterator<Item = (u64, u8, u32)> {
        self.0.range(..(now_ms, 0, 0)).map(|(key, _)| with_table(key))
    }
}

/// The order of expiry is part of the log's format, and receipts (table 17) expire before the keys of clients.
fn rank(table: u8) -> u8 {
    table ^ 16
}

fn with_table(&(deadline, ranked, hash): &(u64, u8, u32)) -> (u64, u8, u32) {
    (deadline, rank(ranked), hash)
}
