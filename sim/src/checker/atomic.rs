//! The history checker for transactions across stores.
//!
//! Each order is a transaction that writes a row, a cache entry and an event, if the row does not exist yet. It may be
//! sent any number of times. A history is correct if, for every order:
//!
//! 1. At the end it is in all three stores or in none, and its event exists once.
//! 2. It is there at the end if it was acknowledged to any client, or read by one.
//! 3. It appears everywhere at one instant: no read of any store misses it after any client has seen it in any store.
//! 4. At most one of its attempts reports success.

use std::collections::BTreeMap;
use std::ops::Range;

/// What the clients have seen of each order. `T` is a point in time.
#[derive(Debug, Default)]
pub struct History<T> {
    orders: BTreeMap<u64, Evidence<T>>,
}

#[derive(Debug)]
struct Evidence<T> {
    successes: u32,
    /// The earliest end of a call that showed the order, and the latest start of a read that missed it.
    seen: Option<(T, &'static str)>,
    missed: Option<(T, &'static str)>,
}

/// What the stores hold of one order at the end.
#[derive(Clone, Copy, Debug, Default)]
pub struct Found {
    /// Whether the key-value store has its row.
    pub row: bool,
    /// Whether the cache has its entry.
    pub cache_entry: bool,
    /// How often the queue has its event.
    pub events: u32,
}

impl<T: Copy + Ord + std::fmt::Debug> History<T> {
    /// Creates a history without orders.
    pub const fn new() -> Self {
        Self { orders: BTreeMap::new() }
    }

    /// Records the response to an attempt. A failed compare also proves that the order exists.
    pub fn answered(&mut self, order: u64, end: T, succeeded: bool) {
        self.evidence(order).successes += u32::from(succeeded);
        self.read(order, "its answer", end..end, true);
    }

    /// Records a read that must not be stale.
    pub fn read(&mut self, order: u64, store: &'static str, Range { start, end }: Range<T>, present: bool) {
        let evidence = self.evidence(order);
        if present {
            evidence.seen = evidence.seen.into_iter().chain([(end, store)]).min();
        } else {
            evidence.missed = evidence.missed.max(Some((start, store)));
        }
    }

    /// Checks the history against what the stores hold at the end.
    ///
    /// # Errors
    /// Describes the first violation.
    pub fn check(&self, found: &BTreeMap<u64, Found>) -> Result<(), String> {
        for (order, found) in found {
            if found.cache_entry != found.row || found.events != u32::from(found.row) {
                return Err(format!("order {order} is not atomic: {found:?}"));
            }
        }
        for (order, Evidence { successes, seen, missed }) in &self.orders {
            let Some((seen_at, seen_in)) = seen else { continue };
            if !found.get(order).is_some_and(|found| found.row) {
                return Err(format!("order {order} was seen in {seen_in} at {seen_at:?} and is lost"));
            }
            if let Some((at, store)) = missed.filter(|(at, _)| at > seen_at) {
                return Err(format!(
                    "order {order} was seen in {seen_in} at {seen_at:?}, then missed in {store} at {at:?}"
                ));
            }
            if *successes > 1 {
                return Err(format!("order {order} succeeded {successes} times"));
            }
        }
        Ok(())
    }

    fn evidence(&mut self, order: u64) -> &mut Evidence<T> {
        self.orders.entry(order).or_insert(Evidence { successes: 0, seen: None, missed: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checker_finds_each_kind_of_violation() {
        let whole = Found { row: true, cache_entry: true, events: 1 };
        let check = |found, missed_from, again| {
            let mut history = History::new();
            history.answered(1, 10, true);
            history.answered(1, 20, again);
            history.read(1, "the cache", missed_from..30, false);
            history.check(&[(1, found)].into())
        };
        assert_eq!(check(whole, 9, false), Ok(()));
        assert!(check(whole, 11, false).is_err() && check(whole, 9, true).is_err());
        for found in [Found::default(), Found { events: 2, ..whole }, Found { cache_entry: false, ..whole }] {
            assert!(check(found, 9, false).is_err(), "{found:?}");
        }
    }
}
