//! A consistent cut: the last index of each group's log at a single instant.
//!
//! The states at these positions are what a power failure of all members could have left. So each cross-group
//! transaction is complete or in doubt in them, and they contain a prefix of each client's writes.
//! `machine/replicator/cut.rs` has the protocol.

use std::collections::BTreeMap;

use triune_transport::GroupId;

use crate::format::time::Time;
use crate::version::ClusterVersion;

/// The response to [`Call::Cut`](crate::api::Call::Cut).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutOutcome {
    /// At this time, every log still ended where the caller had last seen it.
    Unchanged(Time),
    /// A new cut. All its entries are committed.
    Taken(Cut),
}

/// The ends of all logs at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// The instant, on the clocks of group 0's leader.
    pub time: Time,
    /// The cluster version at the cut.
    pub version: ClusterVersion,
    /// The cluster that this one was restored from, or 0.
    pub parent: u64,
    /// The public keys to which the archive is encrypted. Empty if there are none.
    pub recipients: String,
    /// One point for each group of the cluster.
    pub points: BTreeMap<GroupId, CutPoint>,
}

/// The end of one group's log, as its leader has reported it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CutPoint {
    /// The group's number.
    #[prost(uint32, tag = "1")]
    pub group: u32,
    /// The last entry of the log.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The group's digest after that entry.
    #[prost(fixed64, tag = "3")]
    pub digest: u64,
    /// Whether the group is fenced: it rejects all writes, because another cluster is taking over.
    #[prost(bool, tag = "4")]
    pub is_fenced: bool,
    /// The disk of the leader, which has applied the log up to `index`.
    #[prost(fixed64, tag = "5")]
    pub leader: u64,
    /// The epoch in which it leads.
    #[prost(uint64, tag = "6")]
    pub epoch: u64,
    /// The ID of its replica in a data group, or 0.
    #[prost(fixed64, tag = "7")]
    pub(crate) replica: u64,
    /// Changes with each forced recovery of a data group, after which an index can name another entry.
    #[prost(uint64, tag = "8")]
    pub(crate) recovered_at: u64,
    /// The attempt of the group's last [`Fence`], or 0.
    #[prost(uint64, tag = "9")]
    pub fence_attempt: u64,
}

/// The state of one attempt to promote a standby. While its fence is raised, a group rejects all clients.
///
/// A group moves only forward in the order of this type: raised by attempt 1, lifted, raised by attempt 2, and so on.
/// So a late or repeated request cannot lift the fence of a later attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Fence {
    /// Attempts are numbered from 1.
    #[prost(uint64, tag = "1")]
    pub attempt: u64,
    /// Whether the attempt was aborted.
    #[prost(bool, tag = "2")]
    pub is_lifted: bool,
}

impl Fence {
    /// Returns the state in which `attempt` begins.
    pub const fn raised(attempt: u64) -> Self {
        Self { attempt, is_lifted: false }
    }

    /// Returns the state after `attempt` was aborted.
    pub const fn lifted(attempt: u64) -> Self {
        Self { attempt, is_lifted: true }
    }

    /// Whether the attempt is undecided, or has promoted the standby.
    pub const fn is_raised(self) -> bool {
        !self.is_lifted
    }

    /// Returns the state that follows `last`, which is `None` before the first attempt.
    pub const fn after(last: Option<Self>) -> Self {
        match last {
            None => Self::raised(1),
            Some(Self { attempt, is_lifted: false }) => Self::lifted(attempt),
            Some(Self { attempt, is_lifted: true }) => Self::raised(attempt + 1),
        }
    }
}

/// How continuous archiving affects log retention and writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ArchiveMode {
    /// There is no archive.
    #[default]
    Off,
    /// Entries are kept until they are archived, unless the log reaches its size limit.
    BestEffort,
    /// Like `BestEffort`, and writes are rejected while the archive is too far behind.
    Required,
}
