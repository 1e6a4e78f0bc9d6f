//! The response to `Call::Placement`: where each group is, and the progress of its move. `triune group list` shows it.

use std::collections::BTreeMap;

use triune_transport::{GroupId, NodeId};

use super::Throttle;

/// All groups of the cluster, as one member sees them. It is at most a second old unless that member is cut off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementStatus {
    /// All groups, in the order of their numbers.
    pub groups: Vec<GroupPlacement>,
    /// How fast groups move, as an operator has set it.
    pub throttle: Throttle,
    /// Whether the planner wants no further move or change of a preferred leader, and none is in progress.
    pub is_balanced: bool,
    /// The memory that each member can take before it is [short](crate::limits::memory), as it has last reported.
    pub spare_memory_bytes: BTreeMap<NodeId, u64>,
}

/// Where one group is. Members appear as their disk IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupPlacement {
    /// The group's number.
    pub group: GroupId,
    /// The leader, or `None` if this member knows of none.
    pub leader: Option<NodeId>,
    /// The voters at the end of the last move.
    pub voters: Vec<NodeId>,
    /// The voters after the move that is in progress.
    pub target: Option<Vec<NodeId>>,
    /// The size of one replica of a data group, if its leader has reported it.
    pub bytes: Option<u64>,
    /// The memory that such a replica takes.
    pub memory_bytes: Option<u64>,
    /// The progress of the snapshot that the leader is sending, if any.
    pub transferred: Option<Transferred>,
    /// Why a necessary move has not begun or cannot continue.
    pub wait: Option<Wait>,
}

/// The progress of a data group's snapshot transfer.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Transferred {
    /// The bytes sent so far, or skipped because the receiver has them.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The size of the snapshot.
    #[prost(uint64, tag = "2")]
    pub total_bytes: u64,
}

/// Why a move does not advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The group's new member receives other groups first.
    Turn,
    /// The group has no leader. Start its voters.
    Leader,
    /// This incoming member does not respond.
    Unreachable(NodeId),
    /// No running member without a replica has free space for one. Add a member, or free some space.
    DiskSpace,
    /// No running member without a replica has the memory for one. Add a member, or delete some data.
    Memory,
}
