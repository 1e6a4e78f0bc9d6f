//! A stripe: one part of a local cache, without its lock. It joins the server's table, S3-FIFO, deadlines and fill
//! tokens.
//!
//! Fill tokens and waiters are indexed by the 64-bit hash of a key. If two keys collide, a caller waits or loads once
//! more than it had to, but never gets another key's value. The clock is read only if a deadline needs it.
//!
//! `Cache` locks a stripe, calls one method, and then wakes the callers in `ready`.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::mem;
use std::num::NonZeroU32;
use std::task::Waker;

use super::Stats;
use crate::model::deadlines::{ABSOLUTE, Deadlines, Expiring};
use crate::model::s3fifo::{S3Fifo, Usage, Weighted};
use crate::model::table::{Item, Place, Table};
use crate::{FillGrant, FillLease, FillToken, Fills};

pub(super) struct Stripe<K, V> {
    /// The queues and the deadlines can span several tables. Here they have one, number 0.
    tables: [Table<Slot<K, V>>; 1],
    queues: S3Fifo,
    deadlines: Deadlines,
    fills: Fills,
    last_token: u64,
    /// The callers that wait for another's load, by the hash of the key.
    waiters: BTreeMap<u64, Vec<Waker>>,
    /// Waiters whose token was released. The caller wakes them.
    pub(super) ready: Vec<Waker>,
    weight_max: u64,
    pub(super) stats: Stats,
}

/// One entry of the cache.
pub(super) struct Slot<K, V> {
    key: K,
    value: V,
    /// The last millisecond in which the entry exists. `u64::MAX` represents none.
    deadline: u64,
    hash: u32,
    weight: NonZeroU32,
    usage: Usage,
}

impl<K, V> Stripe<K, V> {
    pub(super) fn new(weight_max: u64) -> Self {
        Self {
            tables: [Table::new()],
            queues: S3Fifo::default(),
            deadlines: Deadlines::default(),
            fills: Fills::default(),
            last_token: 0,
            waiters: BTreeMap::new(),
            ready: Vec::new(),
            weight_max,
            stats: Stats::default(),
        }
    }

    #[inline]
    pub(super) fn get<Q: Eq + ?Sized>(&mut self, hash: u64, key: &Q, clock: &impl Fn() -> u64) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let place = self.find(hash, key, clock);
        let Some(place) = place else {
            self.stats.misses += 1;
            return None;
        };
        self.stats.hits += 1;
        let slot = &mut self.tables[0][place];
        slot.usage.touch();
        Some(&slot.value)
    }

    pub(super) fn insert(&mut self, hash: u64, mut slot: Slot<K, V>, clock: &impl Fn() -> u64)
    where
        K: Eq,
    {
        self.revoke(hash);
        self.expire(clock, EXPIRED_PER_WRITE);
        self.queues.compact(&self.tables);
        let found = self.find(hash, &slot.key, clock);
        if slot.weight() > self.weight_max {
            // The new value can never fit, but the old one must not stay.
            if let Some(place) = found {
                self.take(place);
            }
            return;
        }

        if let Some(place) = found {
            let stored = &mut self.tables[0][place];
            // The new value takes over the key's place in the eviction queues, and the write counts as a use.
            slot.usage = stored.usage;
            slot.usage.touch();
            let old = mem::replace(stored, slot);
            self.queues.update(0, stored, old.weight());
            self.deadlines.update(0, old.hash, old.deadline(), stored.deadline());
            self.stats.weight = self.stats.weight - old.weight() + stored.weight();
            self.evict_to(self.weight_max);
        } else {
            self.evict_to(self.weight_max - slot.weight());
            self.queues.update(0, &mut slot, 0);
            self.deadlines.update(0, slot.hash, None, slot.deadline());
            self.stats.weight += slot.weight();
            self.stats.entries += 1;
            let (Ok(place) | Err(place)) = self.tables[0].search(slot.hash, slot.name());
            self.tables[0].insert(place, slot);
        }
    }

    pub(super) fn remove<Q: Eq + ?Sized>(&mut self, hash: u64, key: &Q, clock: &impl Fn() -> u64) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.revoke(hash);
        let place = self.find(hash, key, clock)?;
        Some(self.take(place).value)
    }

    /// Removes all entries and returns them, so that they can be dropped outside the lock.
    pub(super) fn clear(&mut self) -> Table<Slot<K, V>> {
        // The latest possible time expires all tokens, so that no load in progress stores its value.
        self.expire_fills(u64::MAX);
        self.queues = S3Fifo::default();
        self.deadlines = Deadlines::default();
        self.stats.entries = 0;
        self.stats.weight = 0;
        mem::replace(&mut self.tables[0], Table::new())
    }

    pub(super) fn expire(&mut self, clock: &impl Fn() -> u64, entries_max: usize) {
        if self.deadlines.next_expiry().is_none() {
            return;
        }
        let now_ms = clock();
        for _ in 0..entries_max {
            let Some((_, place)) = self.deadlines.first_expired(&self.tables, now_ms) else { break };
            self.stats.expired += 1;
            self.take(place);
        }
    }

    /// Requests the key's fill token. If another caller has it, `waker` becomes ready when it is released.
    pub(super) fn acquire(&mut self, hash: u64, now_ms: u64, lease_ms: u64, waker: Option<&Waker>) -> FillLease {
        self.expire_fills(now_ms);
        let key = hash.to_le_bytes();
        let free_bytes = Fills::BYTES_DEFAULT - self.fills.bytes();
        let lease = self.fills.offer(&key, FillToken(self.last_token + 1), now_ms, free_bytes);
        if let FillLease::Granted(token) = lease {
            self.last_token = token.0;
            self.fills.replace(&key, Some(FillGrant::new(token, now_ms, lease_ms)));
        }
        if let (FillLease::Taken { .. }, Some(waker)) = (lease, waker) {
            let waiters = self.waiters.entry(hash).or_default();
            // A task that polls again must not add another waker.
            if !waiters.last().is_some_and(|last| last.will_wake(waker)) {
                waiters.push(waker.clone());
            }
        }
        lease
    }

    /// Redeems the token, and returns whether it was live.
    pub(super) fn redeem(&mut self, hash: u64, token: FillToken, now_ms: u64) -> bool {
        self.expire_fills(now_ms);
        let was_live = self.fills.get(&hash.to_le_bytes()).is_some_and(|grant| grant.admits(token, now_ms));
        if was_live {
            self.revoke(hash);
        }
        was_live
    }

    fn revoke(&mut self, hash: u64) {
        if !self.fills.is_empty() && self.fills.replace(&hash.to_le_bytes(), None).is_some() {
            self.wake(hash);
        }
    }

    fn expire_fills(&mut self, now_ms: u64) {
        while let Some((_, key)) = self.fills.earliest().filter(|(until_ms, _)| *until_ms <= now_ms) {
            let hash = u64::from_le_bytes(*key.first_chunk().expect("a token's key is a hash"));
            self.revoke(hash);
        }
    }

    fn wake(&mut self, hash: u64) {
        self.ready.extend(self.waiters.remove(&hash).unwrap_or_default());
    }

    /// Finds the place of a key. An entry that has expired is removed and counts as missing.
    #[inline]
    fn find<Q: Eq + ?Sized>(&mut self, hash: u64, key: &Q, clock: &impl Fn() -> u64) -> Option<Place>
    where
        K: Borrow<Q>,
    {
        let place = self.tables[0].find(hash as u32, |slot| slot.key.borrow() == key)?;
        if self.tables[0][place].deadline().is_some_and(|deadline| deadline < clock()) {
            self.stats.expired += 1;
            self.take(place);
            return None;
        }
        Some(place)
    }

    fn evict_to(&mut self, weight_max: u64) {
        while self.stats.weight > weight_max {
            let (_, place) = self.queues.victim(&mut self.tables).expect("every entry is in a queue");
            self.stats.evicted += 1;
            self.take(place);
        }
    }

    fn take(&mut self, place: Place) -> Slot<K, V> {
        let mut slot = self.tables[0].remove(place);
        let weight = slot.weight();
        self.queues.forget(&mut slot, weight);
        self.deadlines.update(0, slot.hash, slot.deadline(), None);
        self.stats.weight -= weight;
        self.stats.entries -= 1;
        slot
    }
}

impl<K, V> Slot<K, V> {
    pub(super) fn new(hash: u64, key: K, value: V, weight: u32, deadline: Option<u64>) -> Self {
        let weight = NonZeroU32::new(weight).unwrap_or(NonZeroU32::MIN);
        Self { key, value, deadline: deadline.unwrap_or(u64::MAX), hash: hash as u32, weight, usage: Usage::default() }
    }
}

impl<K, V> Item for Slot<K, V> {
    fn hash(&self) -> u32 {
        self.hash
    }

    /// A name only orders the items of one hash. Nothing here depends on that order.
    fn name(&self) -> &[u8] {
        &[]
    }
}

impl<K, V> Weighted for Slot<K, V> {
    fn weight(&self) -> u64 {
        self.weight.get().into()
    }

    fn usage(&self) -> Usage {
        self.usage
    }

    fn usage_mut(&mut self) -> &mut Usage {
        &mut self.usage
    }
}

impl<K, V> Expiring for Slot<K, V> {
    fn deadline(&self) -> Option<u64> {
        // The code that is shared with the server reads values from `ABSOLUTE` on as wall-clock times. Here they mean
        // none.
        (self.deadline < ABSOLUTE).then_some(self.deadline)
    }
}

/// How many expired entries a write removes. It is more than one, so that they are removed faster than new ones arrive.
const EXPIRED_PER_WRITE: usize = 4;
