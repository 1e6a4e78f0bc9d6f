//! The configuration of a member's core: its identity, the contents of its disk, and its limits.
//!
//! The host fills this in from its settings and its data directory (`host/member_config.rs`). A simulator does the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::{Config, Recovered};
use triune_storage::{DiskSpace, OrderedStore};
use triune_transport::{ClusterId, GroupId, Nanos, NodeId};

use crate::format::cut::ArchiveMode;
use crate::limits::{self, LimitValues};
use crate::machine::protocols::Protocols;
use crate::store::list::StoreList;
use crate::system::{ClientAddrs, FormedMember};
use crate::version::ClusterVersion;

/// Everything that a [`super::Member`] knows at its start.
#[derive(Debug)]
pub struct MemberConfig {
    /// A hash of the list that the cluster was formed from.
    pub cluster: ClusterId,
    /// The disk ID, under which this member votes.
    pub node: NodeId,
    /// A new random number at every start. It identifies this run's sessions and seeds its random numbers.
    pub boot: u64,
    /// The list that the cluster was formed from, sorted by name. Empty on a disk that joined later.
    pub formed: Vec<FormedMember>,
    /// The `host:port` advertised to peers.
    pub peer_addr: String,
    /// The URLs advertised to etcd clients.
    pub client_urls: Vec<String>,
    /// The addresses advertised to other clients.
    pub addrs: ClientAddrs,
    /// The version of this binary, for the member table.
    pub version: String,
    /// [`ClusterVersion::NEWEST`], or [`ClusterVersion::TEST`] in a test that acts as a newer binary.
    pub version_max: ClusterVersion,
    /// The current Unix time in ms.
    pub wall_ms: u64,
    /// The current space on the disk, or `None` if its size is unknown.
    pub disk_space: Option<DiskSpace>,
    /// The stores, with their local settings.
    pub stores: StoreList,
    /// Bounds on requests, memory and disk space. They may differ between members.
    pub limits: MemberLimits,
    /// The replication protocol of each group. The member stops if the cluster has others.
    pub protocols: Protocols,
    /// Group 0's log and rows.
    pub first: FirstGroup,
    /// The log and the hard state of each data group on the disk. The member requests their rows later.
    pub data_logs: BTreeMap<GroupId, Recovered>,
}

/// The recovered on-disk state of group 0.
#[derive(Debug)]
pub struct FirstGroup {
    /// The settings of group 0's replica. The other replicas derive theirs from these.
    pub replica: Config,
    /// The log and hard state. `applied` must be the [`crate::format::applied_state::applied_descriptor`] of `store`.
    pub recovered: Recovered,
    /// The group's store file.
    pub store: Arc<dyn OrderedStore>,
}

/// Bounds on what a member accepts and holds.
#[derive(Clone, Debug)]
pub struct MemberLimits {
    /// The largest write, not counting its payload sections. Default 1.5 MiB, as in etcd.
    pub request_bytes_max: usize,
    /// The size of the data under `Space::Quota` at which the NOSPACE alarm is raised. Default 2 GiB, as in etcd.
    pub quota_bytes: u64,
    /// Whether that alarm is cleared without an operator, when the data is below 90 % of the quota. Default false.
    pub clears_quota_alarm: bool,
    /// The disk space that `Space::Spare` leaves to other writes, up to a quarter of the disk. Default 4 GiB.
    pub free_bytes_min: u64,
    /// Calls that may wait for a leader, a quorum or an apply. More are rejected as `Busy`. Default 20,000.
    pub waiting_max: usize,
    /// Bytes of writes that may wait. One write with its payload may take half of it. Default 128 MiB.
    pub waiting_bytes_max: usize,
    /// How large writes make way for small ones.
    pub bulk: BulkLimits,
    /// The usual time that a change waits for a flush. Until then the log has it. Default 1 s.
    pub flush_every: Nanos,
    /// A file is flushed early once its groups have applied this much. Default 16 MiB.
    pub flush_bytes: usize,
    /// Replaces `flush_every` while all changes are in stores that can defer a flush. Default 5 s.
    pub deferred_flush_every: Nanos,
    /// Replaces `flush_bytes` in the same case. A restart replays about this much. Default 64 MiB.
    pub deferred_flush_bytes: usize,
    /// The [overhead](crate::store::Engine::flush_overhead) that a flush may have for each `flush_every` that it has
    /// waited. Default 32.
    pub flush_overhead_max: usize,
    /// The longest that a flush waits because of its overhead. Default 1 min.
    pub postponed_flush_every: Nanos,
    /// Flushed entries are kept for lagging members for one to two times this long, within the log's size limit.
    /// Default 5 min.
    pub log_keep: Nanos,
    /// Adding or removing a member needs a quorum that has been connected for this long. Default 0: no check.
    pub member_stable_for: Nanos,
    /// A voter that has not responded for this long is replaced. Default 5 minutes; 0 means never.
    pub replace_after: Nanos,
    /// Whether the log is kept for an archive, and whether writes depend on it. Default: neither.
    pub archive: ArchiveMode,
    /// The limits that all clients share. The leader of a group logs those that decide the result of an entry.
    pub shared: LimitValues,
    /// See [`Host::is_read_only`](crate::host::Host::is_read_only). It must be equal on all members. Default false.
    pub is_read_only: bool,
}

impl Default for MemberLimits {
    fn default() -> Self {
        Self {
            request_bytes_max: 3 << 19,
            quota_bytes: 2 << 30,
            clears_quota_alarm: false,
            free_bytes_min: 4 << 30,
            waiting_max: LimitValues::default().len(limits::WAITING_REQUESTS),
            waiting_bytes_max: LimitValues::default().len(limits::WAITING_BYTES),
            bulk: BulkLimits::default(),
            flush_every: Nanos::from_secs(1),
            flush_bytes: 16 << 20,
            deferred_flush_every: Nanos::from_secs(5),
            deferred_flush_bytes: 64 << 20,
            flush_overhead_max: 32,
            postponed_flush_every: Nanos::from_secs(60),
            log_keep: Nanos::from_secs(300),
            member_stable_for: Nanos::ZERO,
            replace_after: Nanos::from_secs(300),
            archive: ArchiveMode::Off,
            shared: LimitValues::default(),
            is_read_only: false,
        }
    }
}

/// How a member paces its clients' bulk writes, so that they build no long queue in a log.
#[derive(Clone, Copy, Debug)]
pub struct BulkLimits {
    /// A write of this size or more is a bulk write. Default 8 KiB.
    pub write_bytes_min: usize,
    /// The bytes of bulk writes that a store may always have in flight in a group. Not 0. Default 256 KiB.
    pub budget_bytes_min: usize,
    /// The queueing delay that bulk writes may cause, beyond a few times the latency of an idle log. Default 10 ms.
    pub delay: Nanos,
}

impl Default for BulkLimits {
    fn default() -> Self {
        Self { write_bytes_min: 8 << 10, budget_bytes_min: 256 << 10, delay: Nanos::from_millis(10) }
    }
}
