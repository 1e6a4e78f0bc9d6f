//! Finds the most frequent items of a stream in fixed memory, with constant work for each.
//!
//! An item's hash selects a set of four slots. In each set runs a variant of the algorithm of Misra and Gries ("Finding
//! repeated elements", 1982): a known item gains score, and an unknown one takes score from the weakest. It gets that
//! slot when none is left. So rare items displace each other, and a frequent one stays.
//!
//! 1. An item is counted only while it has a slot, so its counts are never too high.
//! 2. Time is divided into windows. The result covers the current window and the one before, so old load disappears
//!    without a timer.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};

use triune_transport::Nanos;

/// An amount of work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of requests.
    pub requests: u64,
    /// The size of the requests and their responses.
    pub bytes: u64,
}

/// The most frequent items of the last [`WINDOW`] or two. `K` identifies an item, and `V` is what it was last seen with.
#[derive(Debug)]
pub(super) struct Hottest<K, V> {
    /// The secret seed keeps a client from aiming at the set of another.
    hasher: RandomState,
    /// The number of the current window.
    window: u64,
    current: Box<[Set<K, V>]>,
    previous: Box<[Set<K, V>]>,
}

type Set<K, V> = [Option<Slot<K, V>>; 4];

#[derive(Clone, Copy, Debug)]
struct Slot<K, V> {
    hash: u64,
    score: u64,
    load: Load,
    /// How often it was added. A port that samples its requests adds many at a time.
    sightings: u64,
    key: K,
    last_seen_with: V,
}

impl<K: Copy + Eq + Hash, V: Copy> Hottest<K, V> {
    pub(super) fn new() -> Self {
        let table = || vec![[None; 4]; SETS].into();
        Self { hasher: RandomState::new(), window: 0, current: table(), previous: table() }
    }

    pub(super) fn add(&mut self, now: Nanos, key: &K, last_seen_with: V, load: Load) {
        self.advance(now);
        let hash = self.hasher.hash_one(key);
        let set = self.current.get_mut(hash as usize % SETS).expect("the table has this many sets");
        if let Some(slot) = set.iter_mut().flatten().find(|slot| slot.hash == hash && slot.key == *key) {
            slot.score += load.requests;
            slot.load = slot.load.plus(load);
            slot.sightings += 1;
            slot.last_seen_with = last_seen_with;
            return;
        }
        let weakest = set.iter_mut().min_by_key(|slot| slot.as_ref().map(|slot| slot.score));
        match weakest.expect("a set has slots") {
            Some(slot) if slot.score > load.requests => slot.score -= load.requests,
            place => *place = Some(Slot { hash, score: load.requests, load, sightings: 1, key: *key, last_seen_with }),
        }
    }

    /// Returns all items that have a slot, in no order, with their load during [`period`].
    pub(super) fn items(&mut self, now: Nanos) -> Vec<(K, V, Load)> {
        self.items_seen(now, |_| 1)
    }

    /// Like [`Self::items`], without those that were added fewer times than `sightings_min` returns for them.
    pub(super) fn items_seen(&mut self, now: Nanos, sightings_min: fn(&K) -> u64) -> Vec<(K, V, Load)> {
        self.advance(now);
        let mut items = HashMap::<K, (V, Load, u64)>::new();
        for slot in self.previous.iter().chain(&self.current).flatten().flatten() {
            let (load, sightings) = items.get(&slot.key).map_or((Load::default(), 0), |it| (it.1, it.2));
            items.insert(slot.key, (slot.last_seen_with, load.plus(slot.load), sightings + slot.sightings));
        }
        let frequent = items.into_iter().filter(|(key, (.., sightings))| *sightings >= sightings_min(key));
        frequent.map(|(key, (last_seen_with, load, _))| (key, last_seen_with, load)).collect()
    }

    fn advance(&mut self, now: Nanos) {
        let window = now.0 / WINDOW.0;
        // Another thread may have read the clock later, and taken the lock earlier.
        if window <= self.window {
            return;
        }
        if window > self.window + 1 {
            self.current.fill([None; 4]);
        }
        std::mem::swap(&mut self.current, &mut self.previous);
        self.current.fill([None; 4]);
        self.window = window;
    }
}

impl Load {
    const fn plus(self, other: Self) -> Self {
        Self { requests: self.requests + other.requests, bytes: self.bytes + other.bytes }
    }
}

/// Returns the time that [`Hottest::items`] covers.
pub(super) const fn period(now: Nanos) -> Nanos {
    Nanos(WINDOW.0 + now.0 % WINDOW.0)
}

const WINDOW: Nanos = Nanos::from_secs(10);
const SETS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Load = Load { requests: 1, bytes: 10 };

    #[test]
    fn an_item_with_a_twentieth_of_the_load_is_found_among_many_others() {
        let mut hottest = Hottest::new();
        for number in 1..=100_000 {
            let key = if number % 20 == 0 { 0 } else { number };
            hottest.add(Nanos::ZERO, &key, (), ONE);
        }
        let (key, (), load) = hottest.items(Nanos::ZERO).into_iter().max_by_key(|(.., load)| load.requests).unwrap();
        assert!(key == 0 && (4_900..=5_000).contains(&load.requests), "{key}: {load:?}");
    }

    #[test]
    fn one_sample_does_not_make_an_item_frequent() {
        let mut hottest = Hottest::new();
        for (second, key) in [(9, "hot"), (10, "once"), (11, "hot")] {
            hottest.add(Nanos::from_secs(second), &key, (), Load { requests: 16, bytes: 0 });
        }
        assert_eq!(hottest.items_seen(Nanos::from_secs(12), |_| 2), [("hot", (), Load { requests: 32, bytes: 0 })]);
    }

    #[test]
    fn load_counts_for_two_windows() {
        let mut hottest = Hottest::new();
        hottest.add(Nanos::from_secs(9), &"key", 1, ONE);
        hottest.add(Nanos::from_secs(11), &"key", 2, ONE);
        assert_eq!(hottest.items(Nanos::from_secs(19)), [("key", 2, ONE.plus(ONE))]);
        assert_eq!(hottest.items(Nanos::from_secs(20)), [("key", 2, ONE)]);
        hottest.add(Nanos::from_secs(21), &"key", 3, ONE);
        assert_eq!(hottest.items(Nanos::from_secs(40)), []);
    }

    #[test]
    fn a_window_tracks_256_items() {
        let mut hottest = Hottest::new();
        // The hash is random, so it takes many more items to be sure that every set is full.
        for key in 0..10_000 {
            hottest.add(Nanos::ZERO, &key, (), ONE);
        }
        assert_eq!(hottest.items(Nanos::ZERO).len(), 256);
    }
}
