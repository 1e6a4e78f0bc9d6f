//! A member's settings, apart from its stores and its network.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use triune_consensus::ReadMode;
use triune_storage::DiskMode;

use super::memory::available_memory;
use crate::limits::LimitValues;
use crate::limits::memory::MemoryBudget;
use crate::machine::protocols::Protocols;
use crate::settings::{
    Invalid, Parsed, boolean, duration, duration_from_1s, keyword, list, local, number, optional_duration, positive,
    positive_duration, shared, size,
};

/// The settings of one member. Start with [`Settings::new`], and change fields as needed.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The member's name, unique in the cluster. A data directory keeps the name that it was first started with.
    pub name: String,
    /// The directory for the member's data. It is created if necessary, and locked while the member runs.
    pub data_dir: PathBuf,
    /// The `host:port` at which the other members reach this one.
    pub peer_addr: String,
    /// The name and the peer address of each initial member, sorted by name. It matters only at the first start.
    pub initial_cluster: Vec<(String, String)>,
    /// Peer addresses of a running cluster that this member was added to. Empty if it forms a new cluster.
    pub join: Vec<String>,
    /// Whether an initial member forms its cluster in spite of `join`, once every address in `join` has reported that
    /// it has no cluster. Default false.
    pub join_or_form: bool,
    /// How the logs are replicated.
    pub consensus: ConsensusSettings,
    /// How the logs are written.
    pub storage: StorageSettings,
    /// The limits that all clients share, of the member and of its stores.
    pub limits: LimitValues,
    /// The memory of the whole process. Near it, writes that add data are rejected. Default: [`available_memory`].
    pub memory: MemoryBudget,
}

impl Settings {
    /// Returns the defaults for the member `name`, which bootstraps a cluster with `members`: a name and a peer address
    /// each. [`Host::open`](super::Host::open) fails unless they include `name`.
    pub fn new(name: &str, data_dir: impl Into<PathBuf>, members: &[(&str, &str)]) -> Self {
        let peer_addr = members.iter().find(|(listed, _)| *listed == name).map_or("", |(_, addr)| addr);
        let mut initial_cluster: Vec<_> = members.iter().map(|&(name, addr)| (name.into(), addr.into())).collect();
        initial_cluster.sort();
        Self {
            name: name.into(),
            data_dir: data_dir.into(),
            peer_addr: peer_addr.into(),
            initial_cluster,
            join: Vec::new(),
            join_or_form: false,
            consensus: ConsensusSettings::default(),
            storage: StorageSettings::default(),
            limits: LimitValues::default(),
            memory: available_memory(),
        }
    }

    /// Checks what the parsers would have checked, because a program can also set the fields directly.
    pub(super) fn check(&self) -> Result<(), Invalid> {
        let ensure = |is_valid, path, expected| if is_valid { Ok(()) } else { Err(Invalid { path, expected }) };
        let Self { consensus, storage, initial_cluster, .. } = self;
        let names: BTreeSet<_> = initial_cluster.iter().map(|(name, _)| name).collect();
        let addrs: BTreeSet<_> = initial_cluster.iter().map(|(_, addr)| addr).collect();
        let are_unique = names.len() == initial_cluster.len() && addrs.len() == initial_cluster.len();
        ensure(!self.name.is_empty(), "node.name", "a name")?;
        ensure(!self.peer_addr.is_empty(), "node.initial_cluster", "a list that includes this member")?;
        ensure(are_unique, "node.initial_cluster", "another name and address for each member")?;
        ensure(SEGMENT_BYTES.contains(&storage.segment_bytes), "storage.segment_size", SEGMENT_SIZES)?;
        ensure(!consensus.heartbeat_interval.is_zero(), "consensus.heartbeat_interval", "a positive duration")?;
        ensure(consensus.log_retention.as_secs() > 0, "consensus.log_retention", "at least 1s")?;
        ensure(storage.purge_interval.as_secs() > 0, "storage.purge_interval", "at least 1s")?;
        ensure(storage.scrub_interval != Some(Duration::ZERO), "storage.scrub_interval", "None, or more than 0")?;
        ensure(consensus.drift_ppm <= 400_000, "consensus.clock_drift_max", "at most 40%")?;
        ensure(is_zero_or_from_1s(consensus.replace_after), "consensus.replace_after", "0, or at least 1s")?;
        check_timeouts(consensus)
    }

    /// Whether these settings list only this member.
    pub(super) fn is_alone(&self) -> bool {
        self.initial_cluster.iter().all(|(name, _)| *name == self.name)
            && self.join.iter().all(|addr| *addr == self.peer_addr)
    }

    /// Whether this member forms a cluster if it finds none.
    pub(super) fn is_initial_member(&self) -> bool {
        self.initial_cluster.iter().any(|(name, _)| *name == self.name) && (self.join.is_empty() || self.join_or_form)
    }
}

crate::settings! {
    /// The settings of the data directory.
    pub struct StorageSettings: Default {
        /// Disk fault injection for testing: real injects none, lossy drops unsynced data on kill -9, fail-sync=N fails
        /// the Nth fsync, and slow delays each fsync by the number in the data directory's file sync-delay-ms
        disk: DiskMode = disk_mode, local("storage.disk", "disk", "real").named("DISK");
        /// WAL segment size; one extra segment is reserved for when the disk is full
        segment_bytes: u64 = segment_size, local("storage.segment_size", "storage-segment-size", "8MiB").named("SIZE");
        /// Use direct I/O for small WAL writes, and for the scrub of records
        direct_io: bool = boolean, local("storage.direct_io", "storage-direct-io", "true");
        /// Maximum interval between purges, which rewrite state files and queue segments to erase deleted data
        purge_interval: Duration = duration_from_1s,
            local("storage.purge_interval", "storage-purge-interval", "1d").named("DURATION");
        /// Interval between scrubs, which check state files and queue segments for corruption; 0 disables them
        scrub_interval: Option<Duration> = optional_duration,
            local("storage.scrub_interval", "storage-scrub-interval", "1d").named("DURATION");
    }
}

crate::settings! {
    /// The settings of each group's replica. [`triune_consensus::Config`] explains them.
    pub struct ConsensusSettings: Default {
        /// Consensus protocol: raft, paxos or zab; fixed at bootstrap. Accepts per-group overrides, as in raft,2000=zab
        protocols: Protocols = str::parse, shared("consensus.protocol", "protocol", "raft").named("PROTOCOL");
        /// How the leader confirms reads: read-index (with a round of messages), cache-lease (those of the cache under a
        /// lease) or lease (all under a lease). A lease saves a round trip, but trusts the members' clocks never to pause
        read: ReadMode = read_mode, shared("consensus.read", "consensus-read", "read-index").named("MODE");
        /// Maximum clock drift rate that leader leases tolerate
        drift_ppm: u32 = drift, shared("consensus.clock_drift_max", "consensus-clock-drift-max", "1%").named("PERCENT");
        /// Interval between heartbeats
        heartbeat_interval: Duration = positive_duration,
            shared("consensus.heartbeat_interval", "consensus-heartbeat-interval", "100ms").named("DURATION");
        /// Election timeout; each timeout is randomized between this value and twice this value
        election_timeout: Duration = positive_duration,
            shared("consensus.election_timeout", "consensus-election-timeout", "1s").named("DURATION");
        /// Election priority, 0 to 255; members with a lower value wait longer before starting an election. Data
        /// groups are balanced among the voters with the highest value
        priority: u8 = |text| number(text).or(Err("an integer from 0 to 255")),
            local("consensus.priority", "consensus-priority", "255").named("PRIORITY");
        /// Reject membership changes until a quorum has been connected for this long; etcd uses 5s
        stabilization_time: Duration = duration,
            shared("consensus.stabilization_time", "consensus-stabilization-time", "0").named("DURATION");
        /// Replace a voter that has been unreachable for this long, or for at most 30s in group 0; 0 disables
        /// replacement
        replace_after: Duration = replace_after,
            shared("consensus.replace_after", "consensus-replace-after", "5m").named("DURATION");
        /// Maximum size of the log retained for lagging followers; a follower further behind receives a snapshot. Capped
        /// at an eighth of the disk and a quarter of the memory budget. 0 retains nothing; an archive needs at least 1MiB
        log_bytes_max: u64 = size,
            local("consensus.log_retention_size", "consensus-log-retention-size", "512MiB").named("SIZE");
        /// How long the log is retained for lagging followers; an entry is deleted within three times this period
        log_retention: Duration = duration_from_1s,
            local("consensus.log_retention", "consensus-log-retention", "5m").named("DURATION");
        /// Snapshot rate of group 0 per second; doubles each time a follower needs another snapshot; 0 means no
        /// limit
        snapshot_bytes_per_s: u64 = size,
            local("consensus.snapshot_rate", "consensus-snapshot-rate", "64MiB").named("SIZE");
    }
    check = check_timeouts;
}

fn check_timeouts(settings: &ConsensusSettings) -> Result<(), Invalid> {
    let path = "consensus.election_timeout";
    if settings.election_timeout <= settings.heartbeat_interval.saturating_mul(2) {
        return Err(Invalid { path, expected: "more than twice consensus.heartbeat_interval" });
    }
    if settings.election_timeout > Duration::from_secs(3_600) {
        return Err(Invalid { path, expected: "at most 1h" });
    }
    Ok(())
}

fn replace_after(text: &str) -> Parsed<Duration> {
    Some(duration(text)?).filter(|time| is_zero_or_from_1s(*time)).ok_or("0, or a duration of at least 1s")
}

const fn is_zero_or_from_1s(time: Duration) -> bool {
    time.is_zero() || time.as_secs() >= 1
}

fn read_mode(text: &str) -> Parsed<ReadMode> {
    let modes =
        [("read-index", ReadMode::ReadIndex), ("cache-lease", ReadMode::LeaseOnRequest), ("lease", ReadMode::Lease)];
    keyword(text, &modes).ok_or("read-index, cache-lease or lease")
}

/// Parses a percentage into parts per million. Two clocks can drift in opposite directions, so at 50% no
/// lease would be left.
fn drift(text: &str) -> Parsed<u32> {
    let percent = text.trim().strip_suffix('%').and_then(|number| number.trim().parse::<f64>().ok());
    let percent = percent.filter(|percent| (0.0..=40.0).contains(percent)).ok_or("a percentage from 0% to 40%")?;
    Ok((percent * 10_000.0).round() as u32)
}

fn segment_size(text: &str) -> Parsed<u64> {
    Some(size(text)?).filter(|bytes| SEGMENT_BYTES.contains(bytes)).ok_or(SEGMENT_SIZES)
}

fn disk_mode(text: &str) -> Parsed<DiskMode> {
    const EXPECTED: &str = "real, or a comma-separated list of lossy, slow and fail-sync=N (N at least 1)";
    let mut mode = DiskMode::default();
    let text = text.trim().to_ascii_lowercase();
    if text == "real" {
        return Ok(mode);
    }
    for word in list(&text) {
        match word.split_once('=') {
            None if word == "lossy" => mode.lossy = true,
            None if word == "slow" => mode.slow = true,
            None if word == "nosync" && cfg!(feature = "mutants") => mode.nosync = true,
            None if word == "nosync" => return Err("another mode: nosync requires a build with the feature `mutants`"),
            Some(("fail-sync", n)) => mode.fail_sync = Some(positive(n).or(Err(EXPECTED))?),
            _ => return Err(EXPECTED),
        }
    }
    if mode == DiskMode::default() {
        return Err(EXPECTED);
    }
    if mode.nosync && !mode.lossy { Err("nosync together with lossy") } else { Ok(mode) }
}

const SEGMENT_BYTES: RangeInclusive<u64> = 1 << 20..=1 << 30;
const SEGMENT_SIZES: &str = "a size from 1MiB to 1GiB";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_drift_is_a_percentage() {
        assert_eq!(drift("1%"), Ok(10_000));
        assert_eq!(drift("0.05%"), Ok(500));
        for text in ["1", "41%", "-1%", "NaN%"] {
            assert_eq!(drift(text), Err("a percentage from 0% to 40%"), "{text}");
        }
    }

    #[test]
    fn disk_faults_can_be_combined() {
        assert_eq!(disk_mode("real"), Ok(DiskMode::default()));
        assert_eq!(disk_mode("lossy"), Ok(DiskMode { lossy: true, ..DiskMode::default() }));
        let both = DiskMode { lossy: true, fail_sync: Some(7), ..DiskMode::default() };
        assert_eq!(disk_mode("lossy,fail-sync=7"), Ok(both));
        for text in ["", "loss", "real,lossy", "fail-sync", "fail-sync=0", "fail-sync=x", "nosync"] {
            assert!(disk_mode(text).is_err(), "{text}");
        }
        assert_eq!(disk_mode("lossy,nosync").is_ok(), cfg!(feature = "mutants"));
    }
}
