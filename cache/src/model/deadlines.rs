//! The keys that expire, in the order of their deadlines.
//!
//! A deadline is the last millisecond in which its key exists. The index holds hashes, so it copies no key. A table is
//! the hash table of one database, and is named by its number.
//!
//! `now_ms` measures elapsed time, and so do most deadlines. One that a client gave as a wall-clock time has the bit
//! [`ABSOLUTE`], and moves against the others when the wall-clock time is stepped. These are the two kinds of deadline.
//! The index sorts all of the first kind before all of the second, so most queries examine two ranges.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use crate::model::table::{Item, Place, Table};

pub(crate) trait Expiring: Item {
    fn deadline(&self) -> Option<u64>;
}

/// Marks a deadline in Unix milliseconds. The other bits hold any time that Redis accepts.
pub(crate) const ABSOLUTE: u64 = 1 << 63;

/// A deadline, the number of a table, and the hash of a key in that table.
pub(crate) type IndexEntry = (u64, u8, u32);

/// An index for each table, so that a table can be emptied in constant time.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    tables: Vec<Index>,
    /// The earliest deadline of each kind, with its table and its hash. Every command reads them.
    first_relative: Option<IndexEntry>,
    first_absolute: Option<IndexEntry>,
    /// The wall-clock time minus `now_ms`. While it is `None`, the two are one clock and no deadline is marked.
    pub(crate) wall_offset_ms: Option<i64>,
}

/// The number of keys for each deadline and hash.
pub(crate) type Index = BTreeMap<(u64, u32), u32>;

impl Deadlines {
    /// Records a change of a key's deadline. A missing key has none.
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
        // Keep the earliest deadlines up to date. Only the loss of one needs a search.
        let before = before.map(|deadline| (deadline, table, hash));
        let after = after.map(|deadline| (deadline, table, hash));
        let was_earliest = before.is_some() && [self.first_relative, self.first_absolute].contains(&before);
        if was_earliest {
            self.find_first();
        } else if let Some(after) = after {
            let first = if after.0 < ABSOLUTE { &mut self.first_relative } else { &mut self.first_absolute };
            *first = Some(first.map_or(after, |first| first.min(after)));
        }
    }

    /// Drops the keys of a table.
    pub(crate) fn take_table(&mut self, table: u8) -> Index {
        self.replace_table(table, Index::new())
    }

    /// Gives a table other keys, and returns the index of the old ones.
    pub(crate) fn replace_table(&mut self, table: u8, index: Index) -> Index {
        self.tables.resize_with(self.tables.len().max(usize::from(table) + 1), Index::new);
        let old = self.tables.get_mut(usize::from(table)).map(|old| std::mem::replace(old, index));
        self.find_first();
        old.unwrap_or_default()
    }

    /// Converts a deadline to the clock of `now_ms`.
    pub(crate) fn resolve(&self, deadline: u64) -> u64 {
        resolve(deadline, self.wall_offset_ms)
    }

    /// Converts a deadline, or `now_ms`, to the wall-clock time.
    pub(crate) fn wall_time_ms(&self, time: u64) -> u64 {
        let convert = || time.saturating_add_signed(self.wall_offset_ms.unwrap_or(0)).min(!ABSOLUTE);
        // A deadline with the bit `ABSOLUTE` is a wall-clock time already.
        time.checked_sub(ABSOLUTE).unwrap_or_else(convert)
    }

    /// Whether a deadline is among the [`shifted_near`] the present.
    pub(crate) fn has_shifted(&self, now_ms: u64) -> bool {
        let Range { start, end } = shifted_near(self.wall_time_ms(now_ms));
        self.within(ABSOLUTE | start.cast_unsigned()..ABSOLUTE | end.cast_unsigned()).next().is_some()
    }

    /// The time from which a key has expired.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.earliest().map(|(deadline, ..)| self.resolve(deadline) + 1)
    }

    /// Finds the key with the earliest deadline.
    pub(crate) fn first<T: Expiring>(&self, tables: &[Table<T>]) -> Option<(u8, Place)> {
        self.earliest().map(|earliest| find(tables, earliest))
    }

    /// Like [`Self::first`], if that key has expired.
    pub(crate) fn first_expired<T: Expiring>(&self, tables: &[Table<T>], now_ms: u64) -> Option<(u8, Place)> {
        self.next_expiry().filter(|&due_ms| due_ms <= now_ms).and_then(|_| self.first(tables))
    }

    /// Iterates over the deadlines, tables and hashes of the keys that have expired, table by table.
    pub(crate) fn expired(&self, now_ms: u64) -> impl Iterator<Item = IndexEntry> {
        let all = || self.ranges(0..now_ms).into_iter().flat_map(|range| self.within(range));
        // Usually nothing has expired, and no table needs to be searched.
        let has_expired = self.next_expiry().is_some_and(|at| at <= now_ms);
        has_expired.then(all).into_iter().flatten()
    }

    /// Iterates over a range of deadlines, table by table.
    pub(crate) fn within(&self, Range { start, end }: Range<u64>) -> impl Iterator<Item = IndexEntry> {
        let tables = self.tables.iter().zip(0..);
        tables.flat_map(move |(index, table)| {
            index.range((start, 0)..(end, 0)).map(move |(&(at, hash), _)| (at, table, hash))
        })
    }

    /// Iterates over the deadlines and hashes of a table: the `count` earliest of each kind.
    pub(crate) fn of_table(&self, table: u8, count: usize) -> impl Iterator<Item = (u64, u32)> {
        let tables = self.tables.get(usize::from(table)).into_iter();
        tables
            .flat_map(move |index| {
                index.range(..(ABSOLUTE, 0)).take(count).chain(index.range((ABSOLUTE, 0)..).take(count))
            })
            .map(|(key, _)| *key)
    }

    /// The deadlines of each kind that [`Self::resolve`] puts into `span`.
    pub(crate) fn ranges(&self, span: Range<u64>) -> [Range<u64>; 2] {
        let absolute = |time| ABSOLUTE | self.wall_time_ms(time);
        // `resolve` turns every wall-clock time before the start of the clock into 0, so a span from 0 includes them
        // all.
        let first_absolute = if span.start == 0 { ABSOLUTE } else { absolute(span.start) };
        [span.start..span.end.min(ABSOLUTE), first_absolute..absolute(span.end)]
    }

    /// Returns the deadline that passes first, of either kind.
    pub(crate) fn earliest(&self) -> Option<IndexEntry> {
        let firsts = self.first_relative.into_iter().chain(self.first_absolute);
        firsts.min_by_key(|(deadline, ..)| self.resolve(*deadline))
    }

    fn find_first(&mut self) {
        let first_from = |start: u64| {
            let first = |(index, table): (&Index, u8)| {
                index.range((start, 0)..).next().map(|(&(deadline, hash), _)| (deadline, table, hash))
            };
            self.tables.iter().zip(0..).filter_map(first).min()
        };
        self.first_relative = first_from(0).filter(|first| first.0 < ABSOLUTE);
        self.first_absolute = first_from(ABSOLUTE);
    }
}

/// Converts a deadline to the clock of `now_ms`.
pub(crate) fn resolve(deadline: u64, wall_offset_ms: Option<i64>) -> u64 {
    match deadline.checked_sub(ABSOLUTE) {
        Some(wall_time_ms) => wall_time_ms.saturating_sub_signed(wall_offset_ms.unwrap_or(0)).min(!ABSOLUTE),
        None => deadline,
    }
}

/// Finds the item that an entry of the index represents.
pub(crate) fn find<T: Expiring>(tables: &[Table<T>], (deadline, table, hash): IndexEntry) -> (u8, Place) {
    let place =
        tables.get(usize::from(table)).and_then(|items| items.find(hash, |item| item.deadline() == Some(deadline)));
    (table, place.expect("every deadline belongs to an item"))
}

/// The deadlines that look as if an import has shifted them. One that a client chose, such as 500 or 1,000 years, does not.
pub(crate) const fn shifted_near(wall_ms: u64) -> Range<i64> {
    const TEN_YEARS_MS: i64 = 3_650 * 86_400_000;
    let shifted = wall_ms.cast_signed() + IMPORT_SHIFT_MS;
    shifted - TEN_YEARS_MS..shifted + TEN_YEARS_MS
}

/// What an import adds to each deadline until its cutover: about 539 years, in whole seconds. Twice this is below 2⁴⁶, the
/// latest deadline of a field.
pub(crate) const IMPORT_SHIFT_MS: i64 = 17_000_000_000_000;
