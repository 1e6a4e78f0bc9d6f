//! The settings of a hosted replica, and their validation.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::Semaphore;
use triune_transport::{GroupId, Nanos, NodeId};

use super::error::OpenError;
use crate::Config;
use crate::driver::DriverConfig;
use crate::replica::ReplicaConfig;

/// Whether a replica is new.
///
/// A replica that has lost its directory has forgotten its votes. If it started again under its old ID, it could help
/// to elect a leader that lacks acknowledged commands. So no value accepts both an empty and a used directory. Let the
/// operator choose, for example with a flag for the first start; never choose by whether the directory exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Creates a replica of a new group with these voters. Each of them must be given the same set.
    Bootstrap(BTreeSet<NodeId>),
    /// Creates a replica that waits for [`AddLearner`](crate::ConfigChange::AddLearner) in an existing group. Its ID
    /// must never have been used in that group.
    Join,
    /// Continues from the directory of an earlier start.
    Restart,
}

/// The settings of a [`Hosted`](super::Hosted) replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HostedConfig {
    /// Whether the directory must be empty or used.
    pub start: Start,
    /// How long a call may take. Default 10 s, which covers several elections.
    pub timeout: Duration,
    /// The largest command; at most 64 MiB. Default 8 MiB, half a frame of the included transports.
    ///
    /// The transport's frames must be larger than this, [`Config::append_bytes_max`] and [`Config::chunk_bytes_max`].
    pub command_bytes_max: usize,
    /// How much the log grows between snapshots: see [`ReplicaConfig::save_bytes`]. Default 16 MiB.
    pub snapshot_after_bytes: u64,
    /// The size of a log file: a multiple of 512, from 8 KiB to 1 GiB. Compaction frees whole files with the next write,
    /// and keeps up to three for reuse and for a full disk. Default 16 MiB.
    pub segment_bytes: u64,
    /// The protocol's timeouts and limits. [`Config::keep_bytes`] defaults to 64 MiB here, and each start mixes a random
    /// number into [`Config::boot`].
    pub protocol: Config,
    /// The queue limits and the clock.
    pub driver: DriverConfig,
}

impl HostedConfig {
    /// Returns the default settings for the replica `node`.
    pub fn new(node: NodeId, start: Start) -> Self {
        Self {
            start,
            timeout: Duration::from_secs(10),
            command_bytes_max: 8 << 20,
            snapshot_after_bytes: 16 << 20,
            segment_bytes: 16 << 20,
            protocol: Config { keep_bytes: 64 << 20, ..Config::new(GroupId(0), node, 0) },
            driver: DriverConfig::default(),
        }
    }

    pub(super) fn replica(&self) -> ReplicaConfig {
        // Every replica holds the whole state anyway. A limit would only keep a lagging one from catching up.
        ReplicaConfig {
            snapshot_bytes_max: u64::MAX,
            save_bytes: self.snapshot_after_bytes,
            ..ReplicaConfig::default()
        }
    }

    /// Checks the settings for a transport whose ID is `local`.
    pub(super) fn validate(&self, local: NodeId) -> Result<(), OpenError> {
        self.protocol.validate().map_err(|error| OpenError::Config(error.to_string()))?;
        require(self.protocol.node == local, "the replica and its transport must have the same node ID")?;
        require(self.protocol.heartbeat > Nanos::ZERO, "heartbeat must not be 0")?;
        require(self.protocol.quiesce_after == 0, "quiesce_after must be 0, because nothing would wake the replica")?;
        require(!self.timeout.is_zero(), "timeout must not be 0")?;
        require(self.command_bytes_max <= 64 << 20, "command_bytes_max must be at most 64 MiB")?;
        require(self.snapshot_after_bytes > 0, "snapshot_after_bytes must be at least 1")?;
        require((1..=Semaphore::MAX_PERMITS).contains(&self.driver.requests_max), "requests_max is out of range")?;
        require(!self.driver.name.contains('\0'), "the driver's name must not contain a NUL")?;
        if let Start::Bootstrap(voters) = &self.start {
            require(voters.contains(&local), "the voters of a new group must include this replica")?;
            require(!voters.contains(&NodeId(0)), "a voter's ID must not be 0")?;
            require(i16::try_from(voters.len()).is_ok(), "a group has at most 32,767 voters")?;
        }
        Ok(())
    }
}

fn require(condition: bool, rule: &str) -> Result<(), OpenError> {
    if condition { Ok(()) } else { Err(OpenError::Config(rule.to_owned())) }
}
