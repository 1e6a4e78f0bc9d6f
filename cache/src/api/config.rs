//! The settings of the cache and its ports.

use std::str::FromStr;
use std::time::Duration;

use triune_member::limits::REQUEST_BYTES_CEILING;
use triune_member::limits::memory::MemoryBudget;
use triune_member::settings::{Invalid, Parsed, duration, number, shared, size};

use crate::model::databases::DATABASES;
use crate::model::keyspace::{EventClasses, Policy};
use crate::model::number::parse_size;

triune_member::settings! {
    /// The section `cache` of a configuration file.
    pub struct Settings: Default {
        /// Database served to Redis Cluster clients
        cluster_database: u8 = database,
            shared("redis.cluster_database", "redis-cluster-database", "0").named("DATABASE");
        /// Memory limit of the cache: a size or a percentage of --memory-budget; 0 means no limit
        maxmemory: MemoryLimit = MemoryLimit::from_str,
            shared("cache.maxmemory", "maxmemory", "25%").named("SIZE|PERCENT");
        /// Eviction policy: noeviction, allkeys-lru, volatile-lru or another Redis policy. It covers all databases, so an
        /// allkeys policy can evict jobs and locks
        maxmemory_policy: Policy = policy,
            shared("cache.maxmemory_policy", "maxmemory-policy", "noeviction").named("POLICY");
        /// Maximum size of a command, a transaction or a script's writes, 2MiB to 128MiB
        request_bytes_max: usize = request_size,
            shared("cache.request_size_max", "cache-request-size-max", "64MiB").named("SIZE");
        /// Time after an invalidation in which a value that a client stores under the key lives for at most 1s. Choose
        /// more than the slowest cache fill takes; 0 disables this
        invalidation_window: Duration = duration,
            shared("cache.invalidation_window", "cache-invalidation-window", "10s").named("DURATION");
        /// Keyspace notification classes, as in Redis, such as Ex or KEA
        notify_keyspace_events: EventClasses = |text| text.trim().parse().or(Err("letters from Ag$lshzxeKEtmdn")),
            shared("cache.notify_keyspace_events", "notify-keyspace-events", "").named("CLASSES");
    }
}

/// How much memory the keys may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryLimit {
    /// 0 means no limit.
    Bytes(u64),
    /// From 1 to 100 percent of the member's memory budget.
    Percent(u8),
}

impl Settings {
    /// Returns the bytes that `maxmemory` allows, or 0 if it sets no limit.
    pub fn bytes_max(&self, budget: MemoryBudget) -> u64 {
        self.maxmemory.bytes(budget)
    }

    /// Applies the rules of a configuration file to fields that a program has set.
    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        let invalid = |path| move |expected| Invalid { path, expected };
        database(&self.cluster_database.to_string()).map_err(invalid("redis.cluster_database"))?;
        request_size(&self.request_bytes_max.to_string()).map_err(invalid("cache.request_size_max"))?;
        if let MemoryLimit::Percent(percent) = self.maxmemory {
            MemoryLimit::from_str(&format!("{percent}%")).map_err(invalid("cache.maxmemory"))?;
        }
        Ok(())
    }
}

impl MemoryLimit {
    /// Returns the limit on a member with this `budget`, or 0 if there is none.
    pub(crate) fn bytes(self, budget: MemoryBudget) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(percent) => budget.0.saturating_mul(percent.into()) / 100,
        }
    }
}

impl FromStr for MemoryLimit {
    type Err = &'static str;

    /// Parses a percentage or a size. The size may also have a unit of `redis.conf`, as in `100mb`.
    fn from_str(text: &str) -> Parsed<Self> {
        let text = text.trim();
        if let Some(Ok(percent @ 1..=100)) = text.strip_suffix('%').map(number) {
            return Ok(Self::Percent(percent));
        }
        let bytes = size(text).ok().or_else(|| parse_size(text));
        bytes.map(Self::Bytes).ok_or("a size such as 512MiB or 2gb, or a percentage from 1% to 100%")
    }
}

fn database(text: &str) -> Parsed<u8> {
    number(text).ok().filter(|db| *db < DATABASES).ok_or("a database from 0 to 15")
}

fn request_size(text: &str) -> Parsed<usize> {
    let bytes = usize::try_from(size(text)?).ok();
    // A batch of pipelined commands must always fit.
    bytes.filter(|bytes| (2 << 20..=REQUEST_BYTES_CEILING).contains(bytes)).ok_or("a size from 2MiB to 128MiB")
}

fn policy(text: &str) -> Parsed<Policy> {
    const EXPECTED: &str = "noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, volatile-lfu, \
                            volatile-random, volatile-ttl";
    text.trim().parse().or(Err(EXPECTED))
}
