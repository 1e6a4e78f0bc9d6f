//! What a member is started with, apart from its stores and its network.

use std::path::PathBuf;

use triune_consensus::ReadMode;
use triune_storage::DiskMode;

use crate::limits::LimitValues;
use crate::machine::MemberLimits;
use crate::protocols::Protocols;

/// The settings of one member. Start with [`Settings::new`], and change fields as needed.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Unique in the cluster. A data directory keeps the name that it was first started with.
    pub name: String,
    /// It is created if necessary, and locked while the member runs.
    pub data_dir: PathBuf,
    /// The `host:port` at which the other members reach this one.
    pub peer_addr: String,
    /// The name and the peer address of each founding member, sorted by name. It matters only at the first start.
    pub initial_cluster: Vec<(String, String)>,
    /// Peer addresses of a running cluster that this member was added to. Empty if it forms a new cluster.
    pub join: Vec<String>,
    /// The number of replicated logs. It is fixed when the cluster forms. Default 1.
    pub groups: u32,
    /// How the logs are replicated.
    pub consensus: ConsensusSettings,
    /// How they are written.
    pub storage: StorageSettings,
    /// See [`MemberLimits::request_bytes_max`].
    pub request_bytes_max: usize,
    /// See [`MemberLimits::quota_bytes`].
    pub quota_bytes: u64,
    /// See [`MemberLimits::free_bytes_min`].
    pub free_bytes_min: u64,
    /// The limits that all clients share, of the member and of its stores.
    pub limits: LimitValues,
}

impl Settings {
    /// Returns the defaults for the member `name`, which founds a cluster with `members`: a name and a peer address each.
    ///
    /// # Panics
    /// If `members` does not list `name`.
    pub fn new(name: &str, data_dir: impl Into<PathBuf>, members: &[(&str, &str)]) -> Self {
        let (_, peer_addr) = members.iter().find(|(listed, _)| *listed == name).expect("a founder lists itself");
        let mut initial_cluster: Vec<_> = members.iter().map(|&(name, addr)| (name.into(), addr.into())).collect();
        initial_cluster.sort();
        let MemberLimits { request_bytes_max, quota_bytes, free_bytes_min, .. } = MemberLimits::default();
        Self {
            name: name.into(),
            data_dir: data_dir.into(),
            peer_addr: (*peer_addr).into(),
            initial_cluster,
            join: Vec::new(),
            groups: 1,
            consensus: ConsensusSettings::default(),
            storage: StorageSettings::default(),
            request_bytes_max,
            quota_bytes,
            free_bytes_min,
            limits: LimitValues::default(),
        }
    }

    /// Whether these settings list only this member.
    pub(super) const fn is_alone(&self) -> bool {
        self.initial_cluster.len() <= 1 && self.join.is_empty()
    }
}

/// The settings of each group's replica. [`triune_consensus::Config`] explains them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsensusSettings {
    /// Must be equal on all members. Default Raft.
    pub protocols: Protocols,
    /// Default 100.
    pub heartbeat_ms: u32,
    /// Default 1,000.
    pub election_ms_min: u32,
    /// Default 2,000.
    pub election_ms_max: u32,
    /// Members with a lower value wait longer before they start an election. Default 255.
    pub priority: u8,
    /// Adding or removing a member needs a quorum that has been connected for this long. Default 0: no check.
    pub member_stable_s: u32,
    /// The entries that are kept for lagging members. Default 10,000.
    pub snapshot_entries: u64,
    /// The same in bytes. Default 512 MiB.
    pub log_bytes_max: u64,
    /// 0 means no limit. Default 64 MiB.
    pub snapshot_bytes_per_s: u64,
    /// How a linearizable read confirms the leadership. Default: with a round of heartbeats.
    pub read: ReadMode,
    /// How much the rates of two clocks may differ, for leases. Default 10,000.
    pub drift_ppm: u32,
}

impl Default for ConsensusSettings {
    fn default() -> Self {
        Self {
            protocols: Protocols::default(),
            heartbeat_ms: 100,
            election_ms_min: 1_000,
            election_ms_max: 2_000,
            priority: u8::MAX,
            member_stable_s: 0,
            snapshot_entries: 10_000,
            log_bytes_max: 512 << 20,
            snapshot_bytes_per_s: 64 << 20,
            read: ReadMode::default(),
            drift_ppm: 10_000,
        }
    }
}

/// The settings of the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageSettings {
    /// Faults to inject, for tests. Default: none.
    pub disk: DiskMode,
    /// The size of each file of the log. Default 8 MiB.
    pub segment_bytes: u64,
    /// Whether large reads and writes bypass the page cache. Default true.
    pub direct_io: bool,
}

impl Default for StorageSettings {
    fn default() -> Self {
        Self { disk: DiskMode::default(), segment_bytes: 8 << 20, direct_io: true }
    }
}
