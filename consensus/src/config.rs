//! The settings of one replica, and their validation.

use triune_transport::{GroupId, Nanos, NodeId};

/// The settings of one replica. [`Config::validate`] checks them.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The group that this replica belongs to.
    pub group: GroupId,
    /// The replica's own id, which identifies its disk.
    pub node: NodeId,
    /// A random number that is new at every start. It seeds the timeouts, and makes the read rounds of different starts
    /// differ.
    pub boot: u64,
    /// The interval between a leader's heartbeats. Default 100 ms.
    pub heartbeat: Nanos,
    /// The minimum election timeout; more than 2 × `heartbeat`. Default 1 s.
    pub election_min: Nanos,
    /// The maximum election timeout; more than `election_min`. Each timeout is random within the range. Default 2 s.
    pub election_max: Nanos,
    /// The election priority, from 0 to 255. A replica with a lower value waits longer before it campaigns: at 0, by an
    /// extra `election_max - election_min`. Priority never causes a vote to be rejected, so a low-priority replica
    /// still wins if no other is available. Default 255.
    pub priority: u8,
    /// Append messages in flight to one follower. Default 256.
    pub inflight_msgs_max: usize,
    /// Append bytes in flight to one follower. Default 8 MiB.
    pub inflight_bytes_max: usize,
    /// Payload bytes in one append message; a larger single entry is sent alone. Default 1 MiB.
    pub append_bytes_max: usize,
    /// Proposed and not yet committed bytes before `Busy`. Default 64 MiB.
    pub uncommitted_bytes_max: usize,
    /// The bytes of applied entries that are cached for lagging followers. If no follower lags, an eighth of this is
    /// used, and at most 1 MiB. Default 32 MiB.
    pub cache_bytes_max: usize,
    /// Snapshot bytes in one message. Default 256 KiB.
    pub chunk_bytes_max: usize,
    /// Limits a leader's total snapshot traffic, in bytes per second. 0 means unlimited. Default 64 MiB.
    ///
    /// If a peer needs another snapshot before it has caught up, that one may be sent twice as fast as the last.
    pub snapshot_bytes_per_s: u64,
    /// Entries a learner may lag behind the commit to count as caught up. Default 1,024.
    pub promote_lag_max: u64,
    /// The size of the log that stays for lagging followers when the application offers to compact it. Default 512 MiB.
    ///
    /// An entry counts as its payload and [`ENTRY_OVERHEAD_BYTES`]. So this also bounds the memory of a log's index,
    /// which has about 20 bytes for each entry. A peer that has received a snapshot and not caught up may hold four
    /// times as much, and at least 8 MiB.
    pub keep_bytes: u64,
    /// An idle group quiesces after this many heartbeats. 0, the default, disables quiescence. If it is enabled, the
    /// application must monitor nodes with [`crate::heartbeat`].
    pub quiesce_after: u32,
    /// A leader begins to batch its messages after this many consecutive commits that were followed by new entries
    /// within `batch_delay`. A commit index then waits for the next append, and a follower that the quorum does not
    /// need gets several entries in one message. After as many read rounds that completed within `batch_delay`, it
    /// sends its rounds only to a quorum. 0, the default, disables this. If it is enabled, the application should
    /// report forwarded proposals with [`crate::Input::Waiting`].
    pub batch_after: u32,
    /// The longest time for which `batch_after` delays a message. Default 2 ms.
    pub batch_delay: Nanos,
    /// How reads are served. Default [`ReadMode::ReadIndex`].
    pub read: ReadMode,
    /// Zab: transactions in one epoch before the next begins; ZooKeeper's counter has 32 bits. Default 2³² − 1.
    pub zxid_counter_max: u64,
    /// Bound on the drift between two clocks' rates, in parts per million, for leases. Default 10,000 (1 %).
    pub drift_ppm: u32,
    /// A known bug to enable in tests. Production builds do not have this field.
    #[cfg(feature = "mutants")]
    pub mutant: Option<crate::Mutant>,
}

/// What an entry counts beyond its payload in the limits of a [`Config`], for its header and its bookkeeping.
pub const ENTRY_OVERHEAD_BYTES: usize = 96;

/// How a leader confirms a linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ReadMode {
    /// One round of heartbeats, shared by all reads that wait. No read depends on a clock.
    #[default]
    ReadIndex,
    /// Like `ReadIndex`, except for an [`Input::LeaseRead`](crate::Input::LeaseRead). The leader holds a brief lease
    /// only while it has those.
    LeaseOnRequest,
    /// The leader's lease for all reads, under the stated drift bound; falls back to the round without one.
    Lease,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// Node id 0 is reserved.
    #[error("node id must not be 0")]
    NodeZero,
    /// Campaigns would start between two heartbeats.
    #[error("election timeout must exceed twice the heartbeat")]
    ElectionTooShort,
    /// The timeout cannot be randomized.
    #[error("the maximum election timeout must exceed the minimum")]
    ElectionRangeEmpty,
    /// A limit of 0 would prevent progress.
    #[error("{field} must be at least 1")]
    Zero {
        /// The name of the setting.
        field: &'static str,
    },
}

impl Config {
    /// Returns the default settings for a replica.
    pub fn new(group: GroupId, node: NodeId, boot: u64) -> Self {
        Self {
            group,
            node,
            boot,
            heartbeat: Nanos::from_millis(100),
            election_min: Nanos::from_secs(1),
            election_max: Nanos::from_secs(2),
            priority: u8::MAX,
            inflight_msgs_max: 256,
            inflight_bytes_max: 8 << 20,
            append_bytes_max: 1 << 20,
            uncommitted_bytes_max: 64 << 20,
            cache_bytes_max: 32 << 20,
            chunk_bytes_max: 256 << 10,
            snapshot_bytes_per_s: 64 << 20,
            promote_lag_max: 1_024,
            keep_bytes: 512 << 20,
            quiesce_after: 0,
            batch_after: 0,
            batch_delay: Nanos::from_millis(2),
            read: ReadMode::ReadIndex,
            zxid_counter_max: u32::MAX as u64,
            drift_ppm: 10_000,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }

    /// The extra time that this replica waits before it campaigns, because of its priority.
    #[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
    pub(crate) fn priority_delay(&self) -> Nanos {
        let span = self.election_max.since(self.election_min).0;
        Nanos(span / u64::from(u8::MAX) * u64::from(u8::MAX - self.priority))
    }

    /// Checks the relations between the fields.
    ///
    /// # Errors
    /// The first violated constraint.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.node.0 == 0 {
            return Err(ConfigError::NodeZero);
        }
        if self.election_min.0 <= self.heartbeat.0.saturating_mul(2) {
            return Err(ConfigError::ElectionTooShort);
        }
        if self.election_max <= self.election_min {
            return Err(ConfigError::ElectionRangeEmpty);
        }

        let limits = [
            ("inflight_msgs_max", self.inflight_msgs_max),
            ("inflight_bytes_max", self.inflight_bytes_max),
            ("append_bytes_max", self.append_bytes_max),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max),
            ("chunk_bytes_max", self.chunk_bytes_max),
        ];
        match limits.iter().find(|(_, limit)| *limit == 0) {
            Some((field, _)) => Err(ConfigError::Zero { field }),
            None => Ok(()),
        }
    }
}
