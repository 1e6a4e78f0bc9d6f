//! How much a key has been used, by which the leader chooses the keys to evict.
//!
//! Only one replica sees a read, so none of this is replicated. A follower reports its reads to the leader in
//! [`KeyUses`]. A report that is lost only makes the leader's choice worse.

use std::mem;

use super::entry_meta::TICK_MS;
use super::eviction::Order;
use super::{Entry, Keyspace};
use crate::model::databases::DATABASES;
use crate::model::hash::Rng;
use crate::model::table::{Item, Place};

/// A count of accesses. As in Redis, its meaning depends on the policy, and takes a while to adjust to a new one.
///
/// Under an LFU policy it is Redis' logarithmic counter (Morris, "Counting Large Numbers of Events in Small Registers",
/// 1978). Otherwise it orders the keys whose last access is in the same tick: the high seven bits say when in the tick
/// that was, and the low bit whether there was an earlier access.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage(u8);

/// The keys that a replica has served without the log, one element for each read.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyUses {
    /// The time of the last of these reads, on the clock of the log.
    #[prost(uint64, tag = "1")]
    pub(crate) at_ms: u64,
    /// The database in the high half, and the key's hash in the low half. All replicas have the same hash function.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) keys: Vec<u64>,
}

/// What a keyspace keeps to count accesses.
#[derive(Debug, Default)]
pub(super) struct UseTracker {
    /// Whether the running command runs on this replica only.
    is_local_read: bool,
    unreported: KeyUses,
    /// The time of the latest access.
    last_use_ms: u64,
    /// The state of a generator for what is not replicated. Commands must not notice that it has been used.
    random: u64,
}

impl Usage {
    pub(super) const fn count(self) -> u8 {
        self.0
    }

    pub(super) const fn is_reused(self) -> bool {
        self.0 & 1 == 1
    }

    fn at(now_ms: u64, is_reused: bool) -> Self {
        Self(((now_ms % TICK_MS * STEPS_PER_TICK / TICK_MS) as u8) << 1 | u8::from(is_reused))
    }

    fn add_logarithmic(&mut self, random: u64) {
        if random.is_multiple_of(u64::from(self.0) * LOG_FACTOR + 1) {
            self.0 = self.0.saturating_add(1);
        }
    }
}

impl Entry {
    /// Returns the logarithmic counter, less 1 for each period in which the key has been idle.
    pub(super) fn decayed_usage(&self, now_ms: u64) -> Usage {
        let periods = self.meta.idle_periods(now_ms).try_into().unwrap_or(u8::MAX);
        Usage(self.usage.0.saturating_sub(periods))
    }
}

impl KeyUses {
    /// Adds a later report, as far as there is space.
    pub(crate) fn merge(&mut self, later: Self) {
        self.at_ms = self.at_ms.max(later.at_ms);
        self.keys.extend(later.keys.into_iter().take(USES_MAX.saturating_sub(self.keys.len())));
    }
}

impl UseTracker {
    pub(super) fn next_random(&mut self) -> u64 {
        self.random = Rng(self.random).next();
        self.random
    }
}

impl Keyspace {
    /// Sets whether the next command runs on this replica only, so that the leader must be told of its keys.
    pub(crate) fn set_local_read(&mut self, is_local_read: bool) {
        self.use_tracker.is_local_read = is_local_read && self.accounting.policy.depends_on_uses();
    }

    /// The time of the latest access that this replica knows of. Reads take it beyond that of the last entry.
    pub(crate) const fn last_use_ms(&self) -> u64 {
        self.use_tracker.last_use_ms
    }

    pub(crate) fn has_unreported_uses(&self) -> bool {
        !self.use_tracker.unreported.keys.is_empty()
    }

    pub(crate) fn take_unreported_uses(&mut self) -> KeyUses {
        mem::take(&mut self.use_tracker.unreported)
    }

    /// Counts the reads of another replica. Keys that are gone by now are skipped.
    pub(crate) fn record_reported_uses(&mut self, uses: KeyUses) {
        for key in uses.keys {
            let Some(db) = u8::try_from(key >> 32).ok().filter(|db| *db < DATABASES) else { continue };
            if let Some(place) = self.databases[db].find(key as u32, |_| true) {
                self.record_use(db, place, uses.at_ms);
            }
        }
    }

    /// Returns an entry's count of accesses, for `OBJECT FREQ`.
    pub(super) fn use_count(&self, entry: &Entry, now_ms: u64) -> u8 {
        let is_logarithmic = self.accounting.policy.order == Order::Frequency;
        if is_logarithmic { entry.decayed_usage(now_ms).count() } else { 1 + u8::from(entry.usage.is_reused()) }
    }

    /// Counts an access to an entry.
    #[inline]
    pub(super) fn record_use(&mut self, db: u8, place: Place, now_ms: u64) {
        let entry = &mut self.databases[db][place];
        let tracker = &mut self.use_tracker;
        if self.accounting.policy.order == Order::Frequency {
            entry.usage = entry.decayed_usage(now_ms);
            entry.usage.add_logarithmic(tracker.next_random());
        } else if entry.meta.idle_ticks(now_ms) != Some(0) {
            entry.usage = Usage::at(now_ms, entry.meta.idle_ticks(now_ms).is_some());
        } else if entry.meta.is_in_tick_of(now_ms) {
            // An access that is reported late does not set the time back.
            entry.usage = Usage(Usage::at(now_ms, true).0.max(entry.usage.0 | 1));
        }
        entry.meta.touch(now_ms);
        tracker.last_use_ms = tracker.last_use_ms.max(now_ms);

        if tracker.is_local_read && tracker.unreported.keys.len() < USES_MAX {
            tracker.unreported.at_ms = now_ms;
            tracker.unreported.keys.push(u64::from(db) << 32 | u64::from(entry.hash()));
        }
    }
}

const STEPS_PER_TICK: u64 = 128;
/// Redis' default `lfu-log-factor`. The counter is full after about 300,000 accesses.
const LOG_FACTOR: u64 = 10;
/// The reads in one report. Further ones are left out, so the report of a very busy replica is a sample.
const USES_MAX: usize = 8192;
