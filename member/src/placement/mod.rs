//! Replica placement: which member hosts which group. The table is replicated in group 0.
//!
//! Group 0 is on every member. Up to five of them vote, as `voters.rs` chooses, and the others are learners. Every other
//! group is a *data group*. It has three voters and no learners, and the stores that are
//! [in every group](crate::store::Properties::in_every_group).
//!
//! Each data group has a [`Row`], whose target lists the disks that should vote. The planner at group 0's leader chooses
//! it. A move changes the voters:
//!
//! ```text
//! group 0's leader:    plan ─▶ new target ─────────────────────────────────────▶ placed
//! the group's leader:             └▶ probe ─ learner ─ copy ─ swap voters ─ settle ┘ │
//! the old member:                                                                    └▶ erases its replica
//! ```
//! 1. A disk stays in a row until the group has confirmed a configuration without it. The probe logs which table a
//!    leader needs, so that one with an older table cannot revert the move. Once the configuration is settled, a quorum
//!    of the new voters has it on disk.
//! 2. A replica of a data group votes under an ID of its own, which is new whenever its disk enters the row. So an erased
//!    replica never returns without its promises. This is CockroachDB's `ReplicaID`.
//! 3. A member opens and erases replicas by the table that is durable on its disk, so a restart never reverts that.
//! 4. A member is removed only when no row names it.
//! 5. A forced recovery leaves one disk in the row of a data group, under a new ID. This survivor takes over whatever
//!    replica it has, and makes itself the only voter. No earlier ID is in any later row, so no other replica counts
//!    again.

pub(crate) mod op;
pub(crate) mod planner;
mod status;
mod stripe;
#[cfg(test)]
mod tests;
pub(crate) mod voters;

use std::collections::{BTreeMap, BTreeSet};

use triune_consensus::Configuration;
use triune_transport::{GroupId, NodeId};

pub use self::status::{GroupPlacement, PlacementStatus, Transferred, Wait};
pub use self::stripe::Stripe;
pub use crate::ids::{DATA_GROUPS_MAX, FIRST_DATA_GROUP, is_data_group};
use crate::random::mix;

/// The placement table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// A row for each data group.
    pub rows: BTreeMap<GroupId, Row>,
    /// How fast groups move, as an operator has set it.
    pub throttle: Throttle,
}

impl Placement {
    /// Whether the cluster has any group but 0.
    pub fn has_data_groups(&self) -> bool {
        !self.rows.is_empty()
    }

    /// Lists the rows of the data groups.
    pub fn data_rows(&self) -> impl Iterator<Item = (GroupId, &Row)> {
        self.rows.iter().map(|(group, row)| (*group, row))
    }

    /// Returns the number of data groups.
    pub fn data_groups(&self) -> u32 {
        self.rows.len() as u32
    }

    /// Whether any group may still need this disk.
    pub(crate) fn names(&self, disk: NodeId) -> bool {
        self.rows.values().any(|row| row.names(disk))
    }
}

/// The current and the target placement of one group.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Row {
    /// The index in group 0's log at which the last move began.
    #[prost(uint64, tag = "1")]
    pub(crate) version: u64,
    /// The disks that voted when the last move ended.
    #[prost(fixed64, repeated, tag = "2")]
    voters: Vec<u64>,
    /// The disks that are to vote, with the preferred leader first.
    #[prost(fixed64, repeated, tag = "3")]
    target: Vec<u64>,
    /// Whether the group has yet to confirm `target`.
    #[prost(bool, tag = "4")]
    is_moving: bool,
    /// The disks that must keep their replicas, each with the `version` at which it came. That is 0 for an initial
    /// member.
    #[prost(btree_map = "fixed64, uint64", tag = "5")]
    since: BTreeMap<u64, u64>,
    /// The first configuration, which no log entry records.
    #[prost(fixed64, repeated, tag = "6")]
    initial_members: Vec<u64>,
    /// The `version` of the last forced recovery, or 0.
    #[prost(uint64, tag = "7")]
    pub(crate) recovered_at: u64,
}

impl Row {
    /// The row of a group that begins on these disks. They vote under their disk IDs.
    pub(crate) fn with_initial_voters(disks: Vec<u64>) -> Self {
        let since = disks.iter().map(|disk| (*disk, 0)).collect();
        Self { voters: disks.clone(), target: disks.clone(), since, initial_members: disks, ..Self::default() }
    }

    /// The row after a forced recovery at `index` of group 0's log.
    pub(crate) fn recovered_on(&self, survivor: u64, index: u64) -> Self {
        let since = [(survivor, index)].into();
        let initial_members = self.initial_members.clone();
        Self {
            version: index,
            recovered_at: index,
            since,
            initial_members,
            ..Self::with_initial_voters(vec![survivor])
        }
    }

    /// Whether this disk's replica has received its ID from a forced recovery.
    pub(crate) fn is_survivor(&self, disk: NodeId) -> bool {
        self.recovered_at != 0 && self.since.get(&disk.0) == Some(&self.recovered_at)
    }

    /// Whether this replica may be from before a forced recovery, and must be ignored. Two such replicas could still
    /// elect a leader.
    pub(crate) fn is_superseded(&self, disk: NodeId, replica: NodeId) -> bool {
        self.recovered_at != 0 && self.replica_id(disk) != Some(replica)
    }

    /// Lists the disks that voted when the last move ended.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().copied().map(NodeId)
    }

    /// Lists the disks that are to vote. The first one that runs should lead.
    pub fn target(&self) -> impl Iterator<Item = NodeId> {
        self.target.iter().copied().map(NodeId)
    }

    /// Lists the disks of the target that have no confirmed replica yet.
    pub(crate) fn incoming(&self) -> impl Iterator<Item = NodeId> {
        self.target().filter(|disk| !self.voters.contains(&disk.0))
    }

    /// Whether the group has yet to confirm its target.
    pub const fn is_moving(&self) -> bool {
        self.is_moving
    }

    /// Whether the disk is, or may be, one of the voters.
    pub fn names(&self, disk: NodeId) -> bool {
        self.since.contains_key(&disk.0)
    }

    /// Returns the ID under which this disk's replica votes.
    pub(crate) fn replica_id(&self, disk: NodeId) -> Option<NodeId> {
        let since = *self.since.get(&disk.0)?;
        #[cfg(feature = "mutants")]
        let since = if crate::Mutant::ReplicaIdReused.is_injected() { 0 } else { since };
        // With 0, the replica is an initial member, and votes under its disk ID. Any other ID is derived from the move
        // that brought the disk, so it differs at each return.
        Some(if since == 0 { disk } else { NodeId(mix(disk.0 ^ mix(since)).max(1)) })
    }

    /// Lists each replica's ID, followed by its disk.
    pub(crate) fn replicas(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.since.keys().filter_map(|disk| Some((self.replica_id(NodeId(*disk))?, NodeId(*disk))))
    }

    /// The target, as the group's configuration names it.
    pub(crate) fn goal(&self) -> BTreeSet<NodeId> {
        self.target().filter_map(|disk| self.replica_id(disk)).collect()
    }

    pub(crate) fn initial_configuration(&self) -> Configuration {
        Configuration::of(self.initial_members.iter().copied().map(NodeId))
    }

    /// Begins a move at `index` of group 0's log, unless only the order of the target changes.
    pub(crate) fn retarget(&mut self, target: Vec<u64>, index: u64) {
        if BTreeSet::from_iter(&target) != BTreeSet::from_iter(&self.target) {
            self.version = index;
            self.is_moving = true;
            for disk in &target {
                self.since.entry(*disk).or_insert(index);
            }
        }
        self.target = target;
    }

    /// Records that the group has confirmed its target. The disks outside it may then erase their replicas.
    pub(crate) fn end_move(&mut self) {
        self.since.retain(|disk, _| self.target.contains(disk));
        self.voters = self.target.clone();
        self.is_moving = false;
    }
}

/// How fast groups move.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Throttle {
    /// The rate of each copy of a data group, at least [`Self::BYTES_PER_S_MIN`]. Default 64 MiB.
    #[prost(uint64, optional, tag = "1", default = "67108864")]
    pub bytes_per_s: Option<u64>,
    /// Groups move only away from members that are being removed or are dead, and from lost disks.
    #[prost(bool, tag = "2")]
    pub is_paused: bool,
}

impl Throttle {
    /// The lowest rate. Below it, a leader would mistake the pause between two blocks of a copy for a stall.
    pub const BYTES_PER_S_MIN: u64 = 1 << 20;
}

/// The maximum number of voters of group 0.
pub(crate) const VOTERS_MAX: usize = 5;
/// The voters of a data group. A smaller cluster gives it all its members.
pub const DATA_VOTERS: usize = 3;
/// The maximum number of members of a cluster. Each gets every write of group 0.
pub const MEMBERS_MAX: usize = 128;
