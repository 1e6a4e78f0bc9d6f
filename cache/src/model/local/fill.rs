//! Request coalescing: the first caller that misses gets a fill token, and the others wait until it is released.
//!
//! A [`Fill`] wraps the token. Storing through it succeeds only if the key has not been written since the miss, and
//! dropping it lets the next caller load.

use std::borrow::Borrow;
use std::fmt;
use std::future::poll_fn;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;
use std::task::{Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use super::Cache;
use crate::{FillLease, FillToken};

/// The result of [`Cache::lookup`].
#[derive(Debug)]
pub enum Lookup<'a, K, V, S = RandomState> {
    /// A clone of the stored value.
    Hit(V),
    /// Load the value, then store it through this token.
    Miss(Fill<'a, K, V, S>),
    /// Another caller is loading the value, for at most this much longer.
    Loading(Duration),
}

/// The permission to store the value of a missing key. If it is dropped unused, the next caller gets that permission.
#[must_use]
pub struct Fill<'a, K, V, S = RandomState> {
    key: K,
    lease: Lease<'a, K, V, S>,
}

/// A fill token that is released on drop.
struct Lease<'a, K, V, S> {
    cache: &'a Cache<K, V, S>,
    hash: u64,
    /// `None` once it is used, and if the stripe had too many loads to grant one.
    token: Option<FillToken>,
}

/// A waker for a thread that blocks.
struct Unpark(Thread);

impl<K: Hash + Eq, V: Clone, S: BuildHasher> Cache<K, V, S> {
    /// Returns the value, and calls `load` if it is missing. While another caller loads this key, the thread blocks.
    ///
    /// # Errors
    /// Returns the error of `load`. It is not stored, so one of the waiting callers loads next. The same holds if
    /// `load` panics.
    pub fn get_or_load<Q, E>(&self, key: &Q, load: impl FnOnce() -> Result<V, E>) -> Result<V, E>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = K> + ?Sized,
    {
        let mut waker = None;
        loop {
            match self.look_or_wait(key, waker.as_ref()) {
                Lookup::Hit(value) => return Ok(value),
                Lookup::Miss(fill) => {
                    let value = load()?;
                    fill.store(value.clone());
                    return Ok(value);
                }
                Lookup::Loading(time) if waker.is_some() => thread::park_timeout(time),
                // A hit needs no waker, so it is created only now. The next lookup registers it.
                Lookup::Loading(_) => waker = Some(Arc::new(Unpark(thread::current())).into()),
            }
        }
    }

    /// Like [`Self::get_or_load`], for any async runtime. `load` is polled only if this caller has to load.
    ///
    /// A waiting task has no timer. If a load hangs, the task continues at the first miss in its stripe after the
    /// [lease](super::Builder::fill_lease). Give `load` a timeout.
    ///
    /// # Errors
    /// Returns the error of `load`.
    ///
    /// # Cancel safety
    /// If the future is dropped while it loads, one of the waiting callers loads next.
    pub async fn get_or_load_async<Q, E>(&self, key: &Q, load: impl Future<Output = Result<V, E>>) -> Result<V, E>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = K> + ?Sized,
    {
        let found = poll_fn(|cx| match self.look_or_wait(key, Some(cx.waker())) {
            Lookup::Hit(value) => Poll::Ready(Ok(value)),
            Lookup::Miss(fill) => Poll::Ready(Err(fill)),
            Lookup::Loading(_) => Poll::Pending,
        });
        match found.await {
            Ok(value) => Ok(value),
            Err(fill) => {
                let value = load.await?;
                fill.store(value.clone());
                Ok(value)
            }
        }
    }

    /// Returns the value, or the permission to load it. It never waits for a load.
    ///
    /// ```
    /// use triune_cache::local::{Cache, Lookup};
    ///
    /// let prices = Cache::<u64, u32>::new(1000);
    /// let Lookup::Miss(fill) = prices.lookup(&7) else { unreachable!() };
    /// assert!(matches!(prices.lookup(&7), Lookup::Loading(_)));
    /// prices.remove(&7); // The price changes while the old one is in flight.
    /// assert!(!fill.store(100));
    /// ```
    pub fn lookup<Q>(&self, key: &Q) -> Lookup<'_, K, V, S>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = K> + ?Sized,
    {
        self.look_or_wait(key, None)
    }

    /// Like [`Self::lookup`], but registers `waker` if another caller is loading. That happens under the same lock as
    /// the miss, so it cannot miss the end of the load.
    fn look_or_wait<Q>(&self, key: &Q, waker: Option<&Waker>) -> Lookup<'_, K, V, S>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = K> + ?Sized,
    {
        let hash = self.hash(key);
        let clock = &self.options.clock;
        let found = self.with_stripe(hash, |stripe| match stripe.get(hash, key, clock) {
            Some(value) => Ok(value.clone()),
            None => Err(stripe.acquire(hash, clock(), self.options.fill_lease_ms, waker)),
        });
        let token = match found {
            Ok(value) => return Lookup::Hit(value),
            Err(FillLease::Taken { until_ms }) => {
                return Lookup::Loading(Duration::from_millis(until_ms.saturating_sub(clock())));
            }
            Err(FillLease::Granted(token)) => Some(token),
            // The table of tokens is full. The caller loads anyway, but its value is not stored.
            Err(FillLease::Full) => None,
        };
        Lookup::Miss(Fill { lease: Lease { cache: self, hash, token }, key: key.to_owned() })
    }
}

impl<K: Hash + Eq, V, S: BuildHasher> Fill<'_, K, V, S> {
    /// Like [`Cache::insert`], unless the key has changed since the miss or the lease has expired. Then it returns
    /// false.
    pub fn store(self, value: V) -> bool {
        let time_to_live = self.lease.cache.options.time_to_live;
        self.redeem(value, time_to_live)
    }

    /// Like [`Self::store`], with a time to live of its own.
    pub fn store_for(self, value: V, time_to_live: Duration) -> bool {
        self.redeem(value, Some(time_to_live))
    }

    fn redeem(mut self, value: V, time_to_live: Option<Duration>) -> bool {
        let Lease { cache, hash, .. } = self.lease;
        let slot = cache.slot(hash, self.key, value, time_to_live);
        let clock = &cache.options.clock;
        let Some(token) = self.lease.token.take() else { return false };
        cache.with_stripe(hash, |stripe| {
            let is_live = stripe.redeem(hash, token, clock());
            if is_live {
                stripe.insert(hash, slot, clock);
            }
            is_live
        })
    }
}

impl<K, V, S> Drop for Lease<'_, K, V, S> {
    fn drop(&mut self) {
        if let Some(token) = self.token {
            self.cache.with_stripe(self.hash, |stripe| stripe.redeem(self.hash, token, (self.cache.options.clock)()));
        }
    }
}

impl<K: fmt::Debug, V, S> fmt::Debug for Fill<'_, K, V, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fill").field("key", &self.key).finish_non_exhaustive()
    }
}

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
