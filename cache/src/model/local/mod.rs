//! A cache inside your process, with typed keys and values. It needs no server, thread or async runtime.
//!
//! ```toml
//! triune-cache = { version = "0.2", default-features = false } # without Lua, so without a C compiler
//! ```
//!
//! ```
//! use std::time::Duration;
//! use triune_cache::local::Cache;
//!
//! let pages: Cache<String, String> = Cache::builder(64 << 20)
//!     .weigher(|url: &String, page: &String| (url.len() + page.len()) as u32)
//!     .time_to_live(Duration::from_secs(60))
//!     .build();
//!
//! // If many threads miss concurrently, one of them loads and the others wait for its value.
//! let page = pages.get_or_load("/about", || Ok::<_, std::io::Error>("<h1>About</h1>".to_owned()))?;
//! assert_eq!(pages.get("/about"), Some(page));
//!
//! // Call this after the source has changed. A load in progress will not store its stale value.
//! pages.remove("/about");
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! Share a [`Cache`] by reference or in an [`Arc`](std::sync::Arc). Reads clone the value, so put large values in an
//! `Arc` too.
//!
//! # Guarantees
//!
//! 1. After every call, the weight of all entries is within the limit. Eviction is S3-FIFO, so keys that are used once
//!    do not displace keys that are used often.
//! 2. No call returns a stored value that has expired, or that an earlier call has replaced or removed.
//! 3. A key has at most one load at a time, with three exceptions: the load outlasts [`Builder::fill_lease`]; the key is
//!    inserted, removed or cleared meanwhile, which revokes the load's token; or the table of tokens is full, so that a
//!    miss gets none. A load without a token stores nothing.
//! 4. A load stores its value only if the key was not inserted, removed or cleared since the miss.
//!
//! The code for eviction, expiry and fill tokens, and the hash table, are the server's. `tests/keyspace/local.rs` checks the
//! guarantees against a model. `examples/local.rs` is a complete program.
//!
//! # What it does not do
//!
//! It knows nothing of other processes, and has no iteration and no eviction listener. Reads take the lock of one stripe,
//! so many cores that read the same key wait for each other. Keys and values are compared, cloned and dropped under that
//! lock, and must not call the cache from there.

mod builder;
mod fill;
mod stripe;

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Mutex, PoisonError};

use std::time::Duration;
use std::{fmt, mem};

pub use self::builder::Builder;
use self::builder::Options;
pub use self::fill::{Fill, Lookup};
use self::stripe::{Slot, Stripe};
use crate::model::hash::Rng;

/// A bounded map that many threads can use concurrently. See the [module](self) for an example.
pub struct Cache<K, V, S = RandomState> {
    stripes: Box<[Padded<Stripe<K, V>>]>,
    hasher: S,
    options: Options<K, V>,
}

/// Sizes, and event counts since the cache was built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// The number of entries, including expired ones that are not removed yet.
    pub entries: u64,
    /// The sum of the weights of these entries.
    pub weight: u64,
    /// Lookups that found a value. A caller that waits for a load counts more than once.
    pub hits: u64,
    /// Lookups that found no value.
    pub misses: u64,
    /// Entries removed after their time to live.
    pub expired: u64,
    /// Entries removed to make space.
    pub evicted: u64,
}

/// Keeps the locks of different stripes in different cache lines.
#[repr(align(128))]
struct Padded<T>(Mutex<T>);

impl<K: Hash + Eq, V> Cache<K, V> {
    /// Creates a cache for up to `entries_max` entries that never expire.
    pub fn new(entries_max: u64) -> Self {
        Self::builder(entries_max).build()
    }

    /// Returns a builder for a cache whose entries weigh at most `weight_max` together. Without a
    /// [weigher](Builder::weigher), each weighs 1.
    pub fn builder(weight_max: u64) -> Builder<K, V> {
        Builder::new(weight_max)
    }
}

impl<K: Hash + Eq, V, S: BuildHasher> Cache<K, V, S> {
    /// Returns a clone of the value, and counts an access to the key.
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
        V: Clone,
    {
        let hash = self.hash(key);
        self.with_stripe(hash, |stripe| stripe.get(hash, key, &self.options.clock).cloned())
    }

    /// Stores a value in place of any other, with the cache's [time to live](Builder::time_to_live).
    ///
    /// If the entry is heavier than a [stripe](Builder::stripes), the key is removed instead.
    pub fn insert(&self, key: K, value: V) {
        self.put(key, value, self.options.time_to_live);
    }

    /// Like [`Self::insert`], with a time to live of its own.
    pub fn insert_for(&self, key: K, value: V, time_to_live: Duration) {
        self.put(key, value, Some(time_to_live));
    }

    /// Removes the key and returns its value. A load of this key in progress will not be stored.
    pub fn remove<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let hash = self.hash(key);
        self.with_stripe(hash, |stripe| stripe.remove(hash, key, &self.options.clock))
    }

    /// Removes all keys, stripe by stripe. Loads in progress will not be stored. O(entries).
    pub fn clear(&self) {
        for stripe in &self.stripes {
            // The entries are dropped after the lock is released.
            drop(locked(stripe, Stripe::clear));
        }
    }

    /// Drops all expired values now. Otherwise each write drops a few, and a read drops the one that it finds.
    pub fn remove_expired(&self) {
        for stripe in self.stripes.iter() {
            locked(stripe, |stripe| stripe.expire(&self.options.clock, usize::MAX));
        }
    }

    /// Adds up the stats of all stripes.
    pub fn stats(&self) -> Stats {
        let mut sum = Stats::default();
        for stripe in &self.stripes {
            let stats = locked(stripe, |stripe| stripe.stats);
            sum.entries += stats.entries;
            sum.weight += stats.weight;
            sum.hits += stats.hits;
            sum.misses += stats.misses;
            sum.expired += stats.expired;
            sum.evicted += stats.evicted;
        }
        sum
    }

    fn put(&self, key: K, value: V, time_to_live: Option<Duration>) {
        let hash = self.hash(&key);
        let slot = self.slot(hash, key, value, time_to_live);
        self.with_stripe(hash, |stripe| stripe.insert(hash, slot, &self.options.clock));
    }

    fn slot(&self, hash: u64, key: K, value: V, time_to_live: Option<Duration>) -> Slot<K, V> {
        let weight = self.options.weigher.as_ref().map_or(1, |weigher| weigher(&key, &value));
        let deadline = time_to_live.map(|time| (self.options.clock)().saturating_add(millis(time)));
        Slot::new(hash, key, value, weight, deadline)
    }

    /// Hashes a key and mixes the bits. The low half places a key in its table, and the high half selects the stripe.
    /// Not every hasher fills both.
    fn hash<Q: Hash + ?Sized>(&self, key: &Q) -> u64 {
        Rng(self.hasher.hash_one(key)).next()
    }
}

impl<K, V, S> Cache<K, V, S> {
    fn with_stripe<R>(&self, hash: u64, work: impl FnOnce(&mut Stripe<K, V>) -> R) -> R {
        let index = ((hash >> 32) * self.stripes.len() as u64) >> 32;
        locked(self.stripes.get(index as usize).expect("the index is scaled to the length"), work)
    }
}

impl<K, V, S> fmt::Debug for Cache<K, V, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").field("stripes", &self.stripes.len()).finish_non_exhaustive()
    }
}

/// Runs `work` under the lock, and then wakes the callers whose load has ended.
#[inline]
fn locked<K, V, R>(stripe: &Padded<Stripe<K, V>>, work: impl FnOnce(&mut Stripe<K, V>) -> R) -> R {
    // A stripe is consistent whenever it runs the user's code, so a panic in that code harms no other caller.
    let mut stripe = stripe.0.lock().unwrap_or_else(PoisonError::into_inner);
    let result = work(&mut stripe);
    if !stripe.ready.is_empty() {
        let ready = mem::take(&mut stripe.ready);
        drop(stripe);
        for waker in ready {
            waker.wake();
        }
    }
    result
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
