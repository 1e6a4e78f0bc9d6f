//! What a member is started with, apart from its stores and its network.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use triune_consensus::ReadMode;
use triune_storage::DiskMode;
use triune_storage::bucket::ObjectStore;

use super::memory::available_memory;
use crate::archive::Codec;
use crate::cut::ArchiveMode;
use crate::limits::LimitValues;
use crate::memory::MemoryBudget;
use crate::protocols::Protocols;
use crate::settings::{Invalid, Parsed, boolean, local, number, positive, shared, size};

/// The settings of one member. Start with [`Settings::new`], and change fields as needed.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The member's name, unique in the cluster. A data directory keeps the name that it was first started with.
    pub name: String,
    /// The directory for the member's data. It is created if necessary, and locked while the member runs.
    pub data_dir: PathBuf,
    /// The `host:port` at which the other members reach this one.
    pub peer_addr: String,
    /// The name and the peer address of each founding member, sorted by name. It matters only at the first start.
    pub initial_cluster: Vec<(String, String)>,
    /// Peer addresses of a running cluster that this member was added to. Empty if it forms a new cluster.
    pub join: Vec<String>,
    /// Whether a founding member forms its cluster in spite of `join`, once every address in `join` has answered that
    /// it has no cluster. Default false.
    pub join_or_form: bool,
    /// The number of replicated logs. It is fixed when the cluster forms. Default 1.
    pub groups: u32,
    /// How the logs are replicated.
    pub consensus: ConsensusSettings,
    /// How the logs are written.
    pub storage: StorageSettings,
    /// The limits that all clients share, of the member and of its stores.
    pub limits: LimitValues,
    /// The memory of the whole process. Near it, writes that add data are refused. Default: [`available_memory`].
    pub memory: MemoryBudget,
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
        Self {
            name: name.into(),
            data_dir: data_dir.into(),
            peer_addr: (*peer_addr).into(),
            initial_cluster,
            join: Vec::new(),
            join_or_form: false,
            groups: 1,
            consensus: ConsensusSettings::default(),
            storage: StorageSettings::default(),
            limits: LimitValues::default(),
            memory: available_memory(),
        }
    }

    /// Whether these settings list only this member.
    pub(super) fn is_alone(&self) -> bool {
        self.initial_cluster.iter().all(|(name, _)| *name == self.name)
            && self.join.iter().all(|addr| *addr == self.peer_addr)
    }

    /// Whether this member forms a cluster if it finds none.
    pub(super) fn is_founder(&self) -> bool {
        self.initial_cluster.iter().any(|(name, _)| *name == self.name) && (self.join.is_empty() || self.join_or_form)
    }
}

/// Where and how a member [archives](crate::archive) its logs. All members of a cluster need the same.
#[derive(Clone)]
pub struct ArchiveSettings {
    /// The bucket. The cluster writes into a folder of its own.
    pub store: Arc<dyn ObjectStore>,
    /// How far back a restore can go. Older objects are deleted.
    pub keep: Duration,
    /// Writes are refused while the archive is further behind. Zero means never.
    pub lag_max: Duration,
    /// Encrypts the entries and the bases.
    pub encrypt: Option<Codec>,
}

impl ArchiveSettings {
    pub(super) const fn mode(&self) -> ArchiveMode {
        if self.lag_max.is_zero() { ArchiveMode::BestEffort } else { ArchiveMode::Required }
    }
}

impl std::fmt::Debug for ArchiveSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ArchiveSettings").field("keep", &self.keep).finish_non_exhaustive()
    }
}

crate::settings! {
    /// The settings of the data directory.
    pub struct StorageSettings: Default {
        /// real, or a fault for testing: lossy loses unsynced data on kill -9, fail-sync=N fails the Nth sync,
        /// slow delays each sync by the number in the file sync-delay-ms of the data directory
        disk: DiskMode = disk_mode, local("storage.disk", "disk", "real").named("DISK");
        /// Size of a log segment; one extra segment is reserved for when the disk is full
        segment_bytes: u64 = segment_size, local("storage.segment_bytes", "storage-segment-bytes", "8MiB");
        /// Bypass the page cache for small writes of the log, and for large writes and reads of records
        direct_io: bool = boolean, local("storage.direct_io", "storage-direct-io", "true");
        /// Time within which deleted data leaves the state files and the queue's files, which are rewritten for that
        purge_interval_s: u32 = positive, local("storage.purge_interval_s", "storage-purge-interval-s", "86400");
        /// Time between background checks of the state files and the queue's files for corruption; 0 for none
        scrub_interval_ms: u64 = number, local("storage.scrub_interval_ms", "storage-scrub-interval-ms", "86400000");
    }
}

impl StorageSettings {
    /// The time from the start of one pass of the scrub to the next, or `None` if it is turned off.
    pub fn scrub_interval(&self) -> Option<Duration> {
        (self.scrub_interval_ms > 0).then(|| Duration::from_millis(self.scrub_interval_ms))
    }
}

crate::settings! {
    /// The settings of each group's replica. [`triune_consensus::Config`] explains them.
    pub struct ConsensusSettings: Default {
        /// Replication protocol: raft, paxos or zab; fixed when the cluster is created. Single groups can differ, as in
        /// raft,3=zab
        protocols: Protocols = str::parse, shared("consensus.protocol", "protocol", "raft").named("PROTOCOL");
        /// How the leader confirms linearizable reads: read-index (a round of heartbeats) or lease (its clock; see
        /// --consensus-drift-ppm)
        read: ReadMode = read_mode, local("consensus.read", "consensus-read", "read-index").named("MODE");
        /// Maximum clock drift that lease reads tolerate, in parts per million (10000 is 1%)
        drift_ppm: u32 = drift, local("consensus.drift_ppm", "consensus-drift-ppm", "10000").named("PPM");
        /// Interval between heartbeats
        heartbeat_ms: u32 = positive, shared("consensus.heartbeat_ms", "consensus-heartbeat-ms", "100");
        /// Lower bound of the random election timeout
        election_ms_min: u32 = positive, shared("consensus.election_ms_min", "consensus-election-ms-min", "1000");
        /// Upper bound of the random election timeout
        election_ms_max: u32 = positive, shared("consensus.election_ms_max", "consensus-election-ms-max", "2000");
        /// Election priority, 0 to 255; members with a lower value wait longer before starting an election. Leaders of
        /// groups other than 0 are still spread evenly
        priority: u8 = |text| text.parse().or(Err("an integer from 0 to 255")),
            local("consensus.priority", "consensus-priority", "255").named("PRIORITY");
        /// Reject adding or removing a member until a quorum has been connected for this long; etcd uses 5
        member_stable_s: u32 = number, shared("consensus.member_stable_s", "consensus-member-stable-s", "0");
        /// Replace a voter that has not answered for this long; in global groups, which need no copy, after at most 30
        /// seconds; 0 means never
        replace_after_s: u32 = number, shared("consensus.replace_after_s", "consensus-replace-after-s", "300");
        /// Number of log entries kept for lagging members; a member further behind receives a snapshot
        snapshot_entries: u64 = positive, local("consensus.snapshot_entries", "consensus-snapshot-entries", "10000");
        /// Maximum size of the log kept for lagging members, capped at an eighth of the disk; 0 means no limit
        log_bytes_max: u64 = size, local("consensus.log_bytes_max", "consensus-log-bytes-max", "512MiB");
        /// Time for which the log is kept for lagging members; an entry leaves the disk within three times as long
        log_keep_s: u32 = positive, local("consensus.log_keep_s", "consensus-log-keep-s", "300");
        /// Snapshot data sent per second, to all members together; doubles for each repeated snapshot; 0 means no limit
        snapshot_bytes_per_s: u64 = size,
            local("consensus.snapshot_bytes_per_s", "consensus-snapshot-bytes-per-s", "64MiB");
    }
    check = check_timeouts;
}

fn check_timeouts(settings: &ConsensusSettings) -> Result<(), Invalid> {
    if u64::from(settings.election_ms_min) <= 2 * u64::from(settings.heartbeat_ms) {
        return Err(Invalid { path: "consensus.election_ms_min", expected: "more than twice consensus.heartbeat_ms" });
    }
    if settings.election_ms_max <= settings.election_ms_min {
        return Err(Invalid { path: "consensus.election_ms_max", expected: "more than consensus.election_ms_min" });
    }
    Ok(())
}

fn read_mode(text: &str) -> Parsed<ReadMode> {
    match text {
        "read-index" => Ok(ReadMode::ReadIndex),
        "lease" => Ok(ReadMode::Lease),
        _ => Err("read-index or lease"),
    }
}

/// Parses a drift of at most 40%. Two clocks can drift in opposite directions, so at 50% no lease would be left.
fn drift(text: &str) -> Parsed<u32> {
    text.parse().ok().filter(|ppm| *ppm <= 400_000).ok_or("an integer from 0 to 400000")
}

fn segment_size(text: &str) -> Parsed<u64> {
    Some(size(text)?).filter(|bytes| (1 << 20..=1 << 30).contains(bytes)).ok_or("a size from 1MiB to 1GiB")
}

fn disk_mode(text: &str) -> Parsed<DiskMode> {
    const EXPECTED: &str = "real, or a comma-separated list of lossy, slow and fail-sync=N (N at least 1)";
    let mut mode = DiskMode::default();
    if text == "real" {
        return Ok(mode);
    }
    for word in text.split(',') {
        match word.split_once('=') {
            None if word == "lossy" => mode.lossy = true,
            None if word == "slow" => mode.slow = true,
            None if word == "nosync" && cfg!(feature = "mutants") => mode.nosync = true,
            None if word == "nosync" => return Err("another mode: nosync requires a build with the feature `mutants`"),
            Some(("fail-sync", n)) => mode.fail_sync = Some(positive(n).or(Err(EXPECTED))?),
            _ => return Err(EXPECTED),
        }
    }
    if mode.nosync && !mode.lossy { Err("nosync together with lossy") } else { Ok(mode) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_faults_can_be_combined() {
        assert_eq!(disk_mode("real"), Ok(DiskMode::default()));
        assert_eq!(disk_mode("lossy"), Ok(DiskMode { lossy: true, ..DiskMode::default() }));
        let both = DiskMode { lossy: true, fail_sync: Some(7), ..DiskMode::default() };
        assert_eq!(disk_mode("lossy,fail-sync=7"), Ok(both));
        for text in ["", "Lossy", "real,lossy", "fail-sync", "fail-sync=0", "fail-sync=x", "nosync"] {
            assert!(disk_mode(text).is_err(), "{text}");
        }
        assert_eq!(disk_mode("lossy,nosync").is_ok(), cfg!(feature = "mutants"));
    }
}
