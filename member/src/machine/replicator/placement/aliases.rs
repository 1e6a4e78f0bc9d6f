//! Translates between the IDs of a data group's replicas and the disks that they are on. See [`crate::placement`].
//!
//! A data group can move off a member and back. The returning replica has forgotten its votes, so each replica votes
//! under an ID of its own. But a link between members belongs to a disk ID. So each frame ends with the IDs of its
//! sender and its receiver, as little-endian `u64`s. A frame for an earlier replica on this disk is dropped.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use triune_transport::{FrameParts, NodeId};

use crate::placement::Row;

/// The replica IDs of one group. The default is for group 0, whose replicas vote under their disk IDs.
#[derive(Debug, Default)]
pub(crate) struct Aliases {
    /// The ID of this member's replica. `None` in group 0.
    own: Option<NodeId>,
    /// The disk of each replica, including those that have left since this one started.
    disks: BTreeMap<NodeId, NodeId>,
}

impl Aliases {
    pub(crate) fn new(own: NodeId, disk: NodeId) -> Self {
        Self { own: Some(own), disks: [(own, disk)].into() }
    }

    /// The ID of the replica, in a data group.
    pub(crate) const fn own(&self) -> Option<NodeId> {
        self.own
    }

    /// Adds the replicas that the group's placement row names.
    pub(crate) fn learn(&mut self, row: &Row) {
        if self.own.is_some() {
            self.disks.extend(row.replicas());
        }
    }

    /// Returns `None` if this member's table does not have the replica yet, and no frame has come from it.
    pub(crate) fn disk_of(&self, replica: NodeId) -> Option<NodeId> {
        if self.own.is_some() { self.disks.get(&replica).copied() } else { Some(replica) }
    }

    /// Lists every ID under which the group knows a replica on `disk`.
    pub(crate) fn replicas_on(&self, disk: NodeId) -> Vec<NodeId> {
        if self.own.is_none() {
            return vec![disk];
        }
        self.disks.iter().filter(|(_, on)| **on == disk).map(|(replica, _)| *replica).collect()
    }

    /// Completes a frame for the replica `to`, and returns the disk to send it to.
    pub(crate) fn address(&self, to: NodeId, frame: &mut FrameParts) -> Option<NodeId> {
        if let Some(own) = self.own {
            frame.push([own.0.to_le_bytes(), to.0.to_le_bytes()].concat().into());
        }
        self.disk_of(to)
    }

    /// Reverses [`Self::address`] for a frame from `disk`. Returns its sender, if it is meant for this replica.
    pub(crate) fn accept(&mut self, disk: NodeId, frame: &mut Bytes) -> Option<NodeId> {
        let Some(own) = self.own else { return Some(disk) };
        let mut trailer = frame.split_off(frame.len().checked_sub(TRAILER_BYTES)?);
        let from = NodeId(trailer.get_u64_le());
        let to = NodeId(trailer.get_u64_le());
        if to != own {
            return None;
        }
        // This member's placement table may not have the sender yet. Its first frame then shows which disk it is on.
        let known_disk = *self.disks.entry(from).or_insert(disk);
        (known_disk == disk).then_some(from)
    }
}

const TRAILER_BYTES: usize = 16;
