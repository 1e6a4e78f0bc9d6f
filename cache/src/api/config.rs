//! The settings of the cache and its ports.

use std::time::Duration;

use triune_member::limits::REQUEST_BYTES_CEILING;
use triune_member::limits::memory::MemoryBudget;
use triune_member::settings::{Invalid, Parsed, duration, shared, size};

use crate::model::bindings::Bindings;
use crate::model::classes::{Class, Classes, DATABASES};
use crate::model::keyspace::{EventClasses, Policy};

triune_member::settings! {
    /// The section `cache` of a configuration file. By default every database is durable.
    pub struct Settings: Default {
        /// Database served to Redis Cluster clients
        cluster_database: u8 = database,
            shared("redis.cluster_database", "redis-cluster-database", "0").named("DATABASE");
        /// Unreplicated in-memory databases, such as 8-15, or none. Their keys are lost when the leader fails; all
        /// other databases are durable. In an existing cluster, only empty databases change [default: none in a new
        /// cluster, otherwise unchanged; dev: 8-15]
        memory_databases: Option<Classes> = |text| (!text.is_empty()).then(|| text.parse()).transpose(),
            shared("cache.memory_databases", "cache-memory-databases", "").named("DATABASES");
        /// Memory limit, applied separately to durable and memory databases: a size or a percentage of --memory-budget;
        /// 0 means no limit
        maxmemory: MemoryLimit = memory_limit, shared("cache.maxmemory", "maxmemory", "25%").named("SIZE|PERCENT");
        /// Eviction policy of memory databases: noeviction, allkeys-lru or another Redis policy
        maxmemory_policy: Policy = policy,
            shared("cache.maxmemory_policy", "maxmemory-policy", "noeviction").named("POLICY");
        /// Eviction policy of durable databases. Any policy except noeviction can evict jobs and locks
        durable_policy: Policy = policy,
            shared("cache.durable_policy", "cache-durable-policy", "noeviction").named("POLICY");
        /// Maximum size of a command, a transaction or a script's writes in a durable database, 2MiB to 128MiB
        request_bytes_max: usize = request_size,
            shared("cache.request_size_max", "cache-request-size-max", "64MiB").named("SIZE");
        /// Time after an invalidation in which a value that a client stores under the key lives for at most 1s. Choose
        /// more than the slowest cache fill takes; 0 disables this
        invalidation_window: Duration = duration,
            shared("cache.invalidation_window", "cache-invalidation-window", "10s").named("DURATION");
        /// Keyspace notification classes, as in Redis, such as Ex or KEA. Must match on all members
        notify_keyspace_events: EventClasses = |text| text.parse().or(Err("letters from Ag$lshzxeKEtmdn")),
            shared("cache.notify_keyspace_events", "notify-keyspace-events", "").named("CLASSES");
        /// Read-through prefix mappings. With 8/user:=/users/, the key user:7 in memory database 8 caches /users/7 from
        /// the key-value store. Must match on all members
        bind: Bindings = str::parse, shared("cache.bind", "cache-bind", "").named("DB/CACHE=KEY,...");
    }
    check = check;
}

/// How much memory each class may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryLimit {
    /// 0 means no limit.
    Bytes(u64),
    /// From 1 to 100 percent of the member's memory budget.
    Percent(u8),
}

impl Settings {
    /// Returns the bytes that `maxmemory` allows the durable and the memory databases together, or 0 if it sets no limit.
    pub fn bytes_max(&self, budget: MemoryBudget) -> u64 {
        self.maxmemory.bytes(budget).saturating_mul(if self.has_memory_class() { 2 } else { 1 })
    }

    /// Applies the rules of a configuration file to fields that a program has set.
    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        let invalid = |path| move |expected| Invalid { path, expected };
        database(&self.cluster_database.to_string()).map_err(invalid("redis.cluster_database"))?;
        request_size(&self.request_bytes_max.to_string()).map_err(invalid("cache.request_size_max"))?;
        if let MemoryLimit::Percent(percent) = self.maxmemory {
            memory_limit(&format!("{percent}%")).map_err(invalid("cache.maxmemory"))?;
        }
        check(self)
    }

    fn has_memory_class(&self) -> bool {
        self.memory_databases.is_some_and(|classes| classes.has(Class::Memory))
    }
}

impl MemoryLimit {
    /// Returns the limit of one class on a member with this `budget`, or 0 if there is none.
    pub(crate) fn bytes(self, budget: MemoryBudget) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(percent) => budget.0.saturating_mul(percent.into()) / 100,
        }
    }
}

fn check(settings: &Settings) -> Result<(), Invalid> {
    // Without a memory database the policy would have no effect, and a cache that was meant to evict would fill up.
    if settings.maxmemory_policy.evicts() && settings.memory_databases.is_some() && !settings.has_memory_class() {
        let expected = "noeviction, unless --cache-memory-databases names a database; for durable databases, use \
                        --cache-durable-policy";
        return Err(Invalid { path: "cache.maxmemory_policy", expected });
    }
    check_bindings(settings)
}

fn check_bindings(Settings { bind, memory_databases, .. }: &Settings) -> Result<(), Invalid> {
    let is_named = |db| memory_databases.is_some_and(|classes| classes.of(db) == Class::Memory);
    let invalid = Invalid { path: "cache.bind", expected: "only databases that --cache-memory-databases names" };
    if bind.databases().all(is_named) { Ok(()) } else { Err(invalid) }
}

fn database(text: &str) -> Parsed<u8> {
    text.parse().ok().filter(|db| *db < DATABASES).ok_or("a database from 0 to 15")
}

fn memory_limit(text: &str) -> Parsed<MemoryLimit> {
    match (text.strip_suffix('%').map(str::parse), size(text)) {
        (Some(Ok(percent @ 1..=100)), _) => Ok(MemoryLimit::Percent(percent)),
        (_, Ok(bytes)) => Ok(MemoryLimit::Bytes(bytes)),
        _ => Err("a size such as 512MiB or 2GiB, or a percentage from 1% to 100%"),
    }
}

fn request_size(text: &str) -> Parsed<usize> {
    let bytes = usize::try_from(size(text)?).ok();
    // A batch of pipelined commands must always fit.
    bytes.filter(|bytes| (2 << 20..=REQUEST_BYTES_CEILING).contains(bytes)).ok_or("a size from 2MiB to 128MiB")
}

fn policy(text: &str) -> Parsed<Policy> {
    const EXPECTED: &str = "noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, volatile-lfu, \
                            volatile-random, volatile-ttl";
    text.parse().or(Err(EXPECTED))
}
