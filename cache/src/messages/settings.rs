//! The settings of a [`Server`](crate::api::server::Server), and the limits that follow from them.
//!
//! The shell fills in `Settings` at startup, and `CONFIG SET` changes some of them later.

use std::collections::BTreeMap;

use triune_transport::{Nanos, NodeId};

use crate::model::keyspace::STREAM_NODE_ENTRIES;
use crate::model::resp::BULK_BYTES_MAX;
use crate::store::durable::RequestLimit;
use crate::{EventClasses, Policy};

/// Local settings. They may differ between members.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// This member's ID.
    pub node: NodeId,
    /// A random number that differs at every start. It seeds hash tables and identifies links.
    pub seed: u64,
    /// The database that [`Mode::Cluster`](crate::Mode::Cluster) serves.
    pub cluster_database: u8,
    /// The memory limit in bytes, or 0 for no limit. It covers the keys, and separately the buffers of
    /// [`MemoryUsage`](crate::api::server::MemoryUsage).
    pub maxmemory: u64,
    /// What happens at the limit. The store must start with the same policy.
    pub policy: Policy,
    /// The keyspace notifications to publish.
    pub keyspace_events: EventClasses,
    /// The settings that only `CONFIG SET` changes.
    pub tuning: Tuning,
    /// Measures the process for `INFO`.
    pub process_usage: Option<fn() -> ProcessUsage>,
    /// How many keys this member remembers for tracking clients. 0 leaves only the limit in bytes.
    pub tracking_table_max_keys: u64,
    /// The limits of the tables that all clients share.
    pub capacities: Capacities,
    /// The largest request. For a script, the value of the leader counts.
    pub request_limit: RequestLimit,
    /// After a script has run this long, other commands get `BUSY`. 0 means never.
    pub busy_reply_threshold_ms: u64,
    /// Reported as `maxclients`. The shell enforces it.
    pub connections_max: usize,
    /// Reported by `INFO`.
    pub process_id: u32,
}

/// The sizes of the tables that all clients share. A full table costs clients work, but gives no wrong result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Capacities {
    /// The scripts known to `EVALSHA`. The least recently used are dropped. Default 32 MiB.
    pub script_bytes: usize,
    /// The keys that tracking clients have read. Some are invalidated early. Default 256 MiB.
    pub tracking_bytes: usize,
    /// The replies to one batch of commands. Further reads get an error. Default 512 MiB.
    pub reply_bytes: usize,
}

impl Capacities {
    pub(crate) const SCRIPT_BYTES_DEFAULT: usize = 32 << 20;

    /// See [`Batch::reply_mib_max`](crate::Batch::reply_mib_max).
    pub(crate) fn reply_mib_max(&self) -> Option<u32> {
        (self.reply_bytes < BULK_BYTES_MAX).then_some((self.reply_bytes >> 20) as u32)
    }
}

impl Default for Capacities {
    fn default() -> Self {
        Self { script_bytes: Self::SCRIPT_BYTES_DEFAULT, tracking_bytes: 256 << 20, reply_bytes: BULK_BYTES_MAX }
    }
}

/// The settings that only `CONFIG SET` changes. The defaults are Redis'.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// `slowlog-log-slower-than`. If it is negative, no command is logged.
    pub(crate) slowlog_threshold_us: i64,
    pub(crate) slowlog_entries_max: usize,
    pub(crate) acl_log_entries_max: usize,
    /// `latency-monitor-threshold`. If it is 0, nothing is sampled.
    pub(crate) latency_threshold_ms: u64,
    pub(crate) stream_node_entries: u32,
    /// `timeout`. If it is 0, idle connections stay open.
    pub(crate) idle_timeout_s: u64,
    /// The parameters of Redis' internal encodings, which are only stored.
    pub(crate) encodings: BTreeMap<&'static str, i64>,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            slowlog_threshold_us: 10_000,
            slowlog_entries_max: 128,
            acl_log_entries_max: 128,
            latency_threshold_ms: 0,
            stream_node_entries: STREAM_NODE_ENTRIES,
            idle_timeout_s: 0,
            encodings: BTreeMap::new(),
        }
    }
}

/// The resource usage of the whole process.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessUsage {
    /// CPU time outside the kernel.
    pub user: Nanos,
    /// CPU time in the kernel.
    pub system: Nanos,
    /// Physical memory.
    pub resident_bytes: u64,
    /// The physical memory of the machine, regardless of the cgroup limit.
    pub machine_bytes: u64,
}

/// The size of the largest reply that a connection can buffer within `maxmemory`.
pub(crate) fn reply_bytes_max(settings: &Settings) -> u64 {
    if settings.maxmemory == 0 { u64::MAX } else { settings.maxmemory.max(CLIENT_BYTES_MIN) }
}

/// The bytes that connections may always use. Otherwise a mistaken `CONFIG SET maxmemory 1` would lock all clients out.
pub(crate) const CLIENT_BYTES_MIN: u64 = 8 << 20;
