//! The options of a local cache.
//!
//! A [`Builder`] collects them, and divides the weight limit among the stripes: the parts of the cache that each have
//! their own lock. The [`Options`] stay with the cache.

use std::fmt;
use std::hash::RandomState;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::stripe::Stripe;
use super::{Cache, Padded, millis};

/// Collects the options of a [`Cache`]. [`Cache::builder`] returns one.
#[must_use]
pub struct Builder<K, V, S = RandomState> {
    weight_max: u64,
    stripes: u64,
    hasher: S,
    options: Options<K, V>,
}

pub(super) struct Options<K, V> {
    pub(super) weigher: Option<Weigher<K, V>>,
    pub(super) time_to_live: Option<Duration>,
    pub(super) fill_lease_ms: u64,
    /// Returns milliseconds.
    pub(super) clock: Box<dyn Fn() -> u64 + Send + Sync>,
}

type Weigher<K, V> = Box<dyn Fn(&K, &V) -> u32 + Send + Sync>;

impl<K, V> Builder<K, V> {
    pub(super) fn new(weight_max: u64) -> Self {
        let start = Instant::now();
        let clock = Box::new(move || millis(start.elapsed()));
        let options = Options { weigher: None, time_to_live: None, fill_lease_ms: 10_000, clock };
        Self { weight_max, stripes: (weight_max / 256).clamp(1, 16), hasher: RandomState::new(), options }
    }
}

impl<K, V, S> Builder<K, V, S> {
    /// Gives each entry a weight, such as its size in bytes, when it is stored. 0 counts as 1.
    pub fn weigher(mut self, weigher: impl Fn(&K, &V) -> u32 + Send + Sync + 'static) -> Self {
        self.options.weigher = Some(Box::new(weigher));
        self
    }

    /// Lets entries expire this long after they were stored, to the millisecond. By default they never expire.
    pub fn time_to_live(mut self, time: Duration) -> Self {
        self.options.time_to_live = Some(time);
        self
    }

    /// Limits how long a load keeps others waiting. After that another caller loads, and the late value is not stored.
    /// The default is 10 s. It must be longer than your slowest load.
    pub fn fill_lease(mut self, time: Duration) -> Self {
        self.options.fill_lease_ms = millis(time);
        self
    }

    /// Divides the cache into parts that each have a lock and an equal share of the weight. No entry can be heavier
    /// than that share. The default is 16, or fewer if the weight limit is below 4096. 0 counts as 1.
    pub fn stripes(mut self, count: u16) -> Self {
        self.stripes = count.max(1).into();
        self
    }

    /// Replaces the monotonic clock of the system, as in a test. `clock` returns the time since any fixed moment.
    pub fn clock(mut self, clock: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        self.options.clock = Box::new(move || millis(clock()));
        self
    }

    /// Replaces the standard library's hasher, which resists hash flooding, with a faster or a deterministic one.
    pub fn hasher<T>(self, hasher: T) -> Builder<K, V, T> {
        Builder { weight_max: self.weight_max, stripes: self.stripes, hasher, options: self.options }
    }

    /// Creates the cache. It allocates memory only as it fills.
    pub fn build(self) -> Cache<K, V, S> {
        // The first stripes take the remainder, so that the shares add up to the limit.
        let share = |index| self.weight_max / self.stripes + u64::from(index < self.weight_max % self.stripes);
        let stripes = (0..self.stripes).map(|index| Padded(Mutex::new(Stripe::new(share(index))))).collect();
        Cache { stripes, hasher: self.hasher, options: self.options }
    }
}

impl<K, V, S> fmt::Debug for Builder<K, V, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("weight_max", &self.weight_max).finish_non_exhaustive()
    }
}
