//! The one message in which a member reports on itself. `replicator/peers.rs` sends and receives it.

use triune_transport::{Nanos, NodeId};

use crate::api::{Condition, DiskLevel, MemoryLevel, ReplicaProgress};
use crate::format::time::Report;
use crate::limits::footprint::{Footprint, FootprintLimit};

/// A member's report to one peer. Each replaces the previous one, so a lost one needs no retransmission.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct PeerStatus {
    #[prost(message, required, tag = "1")]
    pub(crate) health: HealthReport,
    #[prost(message, required, tag = "2")]
    pub(crate) availability: Availability,
    /// The free disk space above [`DiskLevel::Low`]. `None` until it is measured.
    #[prost(uint64, optional, tag = "3")]
    pub(crate) spare_bytes: Option<u64>,
    #[prost(message, required, tag = "14")]
    pub(crate) clocks: Report,
    /// All of the sender's replicas, or none: there can be hundreds, so an unchanged list is sent only once a second.
    #[prost(message, repeated, tag = "7")]
    pub(crate) replicas: Vec<ReplicaProgress>,
    /// The sender's peers that could stand in for the receiver in a quorum. Empty if the receiver has enough memory.
    #[prost(fixed64, repeated, tag = "8")]
    pub(crate) stand_in_disks: Vec<u64>,
    /// The memory that the sender can take before it is short. `None` until it is measured.
    #[prost(uint64, optional, tag = "9")]
    pub(crate) spare_memory_bytes: Option<u64>,
    /// The groups that need the sender although it is short of memory. A change is sent immediately.
    #[prost(uint32, repeated, tag = "10")]
    pub(crate) blocked_groups: Vec<u32>,
    /// For groups in which the sender votes and the receiver has a replica. An unchanged one is sent once a second.
    #[prost(message, repeated, tag = "11")]
    pub(crate) digests: Vec<DigestSample>,
    /// For the groups that the sender leads, in a cluster with data groups. See `replicator/footprints.rs`.
    #[prost(message, repeated, tag = "12")]
    pub(crate) footprints: Vec<GroupFootprint>,
    #[prost(message, optional, tag = "13")]
    pub(crate) footprint_limit: Option<FootprintLimit>,
}

/// A group's footprint, according to the leader of the term `epoch`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct GroupFootprint {
    #[prost(uint32, tag = "1")]
    pub(crate) group: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) epoch: u64,
    #[prost(message, required, tag = "3")]
    pub(crate) footprint: Footprint,
}

/// A replica's digest after one entry. See `replicator/digests.rs`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct DigestSample {
    #[prost(uint32, tag = "1")]
    pub(crate) group: u32,
    /// The ID under which the replica votes.
    #[prost(fixed64, tag = "2")]
    pub(crate) replica: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) epoch: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) index: u64,
    #[prost(fixed64, tag = "5")]
    pub(crate) digest: u64,
    /// Whether the replica knows that a majority has another digest.
    #[prost(bool, tag = "6")]
    pub(crate) is_outvoted: bool,
}

/// Whether a member can accept writes and leaderships. A change is sent immediately.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Availability {
    #[prost(enumeration = "DiskLevel", tag = "1")]
    pub(crate) disk: i32,
    #[prost(enumeration = "MemoryLevel", tag = "2")]
    pub(crate) memory: i32,
    /// The member's memory budget, or 0 until its memory is measured.
    #[prost(uint64, tag = "3")]
    pub(crate) memory_budget_bytes: u64,
    /// Whether the member is shutting down.
    #[prost(bool, tag = "4")]
    pub(crate) is_stopping: bool,
    /// Whether one of its groups has lost its state, and waits for a snapshot.
    #[prost(bool, tag = "5")]
    pub(crate) is_repairing: bool,
    /// How far the member's election priority is below the highest, which is the default.
    #[prost(uint32, tag = "6")]
    pub(crate) priority_penalty: u32,
    /// Whether it falls behind in any group for lack of memory. Other groups may still need it.
    #[prost(bool, tag = "7")]
    pub(crate) ignores_groups: bool,
    /// Whether the state of one of its groups differs from that of a majority, and its repair has not begun.
    #[prost(bool, tag = "8")]
    pub(crate) has_diverged: bool,
}

/// The measurements by which members compare their latency. See `replicator/health.rs`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct HealthReport {
    /// The sender's monotonic clock.
    #[prost(uint64, tag = "1")]
    pub(crate) sent_at_ns: u64,
    /// `sent_at_ns` of the last report that the sender has received from the receiver, or 0.
    #[prost(uint64, tag = "2")]
    pub(crate) echo_ns: u64,
    /// The time since the sender started.
    #[prost(uint64, tag = "3")]
    pub(crate) uptime_ns: u64,
    /// The sender's average wait for its log, its entries or a majority.
    #[prost(uint64, tag = "4")]
    pub(crate) delay_ns: u64,
    #[prost(enumeration = "Condition", tag = "5")]
    pub(crate) condition: i32,
    /// The member whose links the sender finds unreliable. See `replicator/eviction.rs`.
    #[prost(fixed64, optional, tag = "6")]
    pub(crate) suspect_disk: Option<u64>,
    /// How often the receiver's link to the sender has closed.
    #[prost(uint32, tag = "7")]
    pub(crate) breaks: u32,
}

impl Availability {
    /// Whether the member falls behind for lack of disk space or memory.
    pub(crate) fn is_stuck(&self) -> bool {
        self.disk() == DiskLevel::Stuck || self.memory() == MemoryLevel::Stuck
    }

    /// Whether the member can stand in for one whose memory is at `level`.
    pub(crate) fn can_stand_in(&self, level: MemoryLevel) -> bool {
        // Catching up could kill a member that has fallen behind. Peers that are short can commit deletions without it.
        !self.is_stuck() && !self.ignores_groups && (level == MemoryLevel::Stuck || self.memory() == MemoryLevel::Ample)
    }
}

impl HealthReport {
    pub(crate) const fn echo(&self) -> Nanos {
        Nanos(self.echo_ns)
    }

    pub(crate) const fn uptime(&self) -> Nanos {
        Nanos(self.uptime_ns)
    }

    pub(crate) fn suspect(&self) -> Option<NodeId> {
        self.suspect_disk.map(NodeId)
    }
}
