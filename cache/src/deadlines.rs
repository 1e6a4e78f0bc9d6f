//! The keys that expire, in the order of their deadlines. The keyspace and the local cache share it.
//!
//! A deadline is the last millisecond in which its key exists. The index holds hashes, so it copies no key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::table::{Item, Place, Table};

pub(crate) trait Expiring: Item {
    fn deadline(&self) -> Option<u64>;
}

/// An index for each table, so that a table can be emptied at once.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    tables: Vec<Index>,
    /// The earliest deadline with the [`rank`] of its table, and its hash. Every command asks for it.
    first: Option<(u64, u8, u32)>,
}

/// The number of keys for each deadline and hash.
pub(crate) type Index = BTreeMap<(u64, u32), u32>;

impl Deadlines {
    /// Follows every change of a key's deadline. A missing key has none.
    pub(crate) fn update(&mut self, table: u8, hash: u32, before: Option<u64>, after: Option<u64>) {
        self.tables.resize_with(self.tables.len().max(usize::from(table) + 1), Index::new);
        let Some(index) = self.tables.get_mut(usize::from(table)) else { return };
        if let Some(deadline) = before
            && let Entry::Occupied(mut keys) = index.entry((deadline, hash))
        {
            *keys.get_mut() -= 1;
            if *keys.get() == 0 {
                keys.remove();
            }
        }
        if let Some(deadline) = after {
            *index.entry((deadline, hash)).or_default() += 1;
        }
        let [before, after] = [before, after].map(|deadline| Some((deadline?, rank(table), hash)));
        if before == self.first {
            self.find_first();
        } else {
            self.first = self.first.into_iter().chain(after).min();
        }
    }

    /// Forgets the keys of a table.
    pub(crate) fn take_table(&mut self, table: u8) -> Index {
        let index = self.tables.get_mut(usize::from(table)).map(std::mem::take).unwrap_or_default();
        self.find_first();
        index
    }

    /// The time from which a key has expired.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.first.map(|(deadline, ..)| deadline.saturating_add(1))
    }

    /// Finds the key with the earliest deadline.
    pub(crate) fn first<T: Expiring>(&self, tables: &[Table<T>]) -> Option<(u8, Place)> {
        let (deadline, ranked, hash) = self.first?;
        let table = rank(ranked);
        let place = tables.get(usize::from(table))?.find(hash, |item| item.deadline() == Some(deadline));
        Some((table, place.expect("every deadline belongs to an item")))
    }

    /// Like [`Self::first`], if that key has expired.
    pub(crate) fn first_expired<T: Expiring>(&self, tables: &[Table<T>], now_ms: u64) -> Option<(u8, Place)> {
        self.next_expiry().filter(|&due_ms| due_ms <= now_ms).and_then(|_| self.first(tables))
    }

    /// Iterates over the deadlines, tables and hashes of the keys that have expired, table by table.
    pub(crate) fn expired(&self, now_ms: u64) -> impl Iterator<Item = (u64, u8, u32)> {
        let tables = self.tables.iter().zip(0..).filter(move |_| self.next_expiry().is_some_and(|at| at <= now_ms));
        tables.flat_map(move |(index, table)| index.range(..(now_ms, 0)).map(move |(&(at, hash), _)| (at, table, hash)))
    }

    /// Iterates over the deadlines and hashes of a table, earliest first.
    pub(crate) fn of_table(&self, table: u8) -> impl Iterator<Item = (u64, u32)> {
        self.tables.get(usize::from(table)).into_iter().flat_map(Index::keys).copied()
    }

    fn find_first(&mut self) {
        let first =
            |(index, table): (&Index, u8)| index.keys().next().map(|&(deadline, hash)| (deadline, rank(table), hash));
        self.first = self.tables.iter().zip(0..).filter_map(first).min();
    }
}

/// The order of expiry is part of the log's format, and receipts (table 17) expire before the keys of clients.
fn rank(table: u8) -> u8 {
    table ^ 16
}
