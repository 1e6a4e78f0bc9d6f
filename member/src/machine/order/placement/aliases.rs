//! Translates between the IDs of a data group's replicas and the disks that they are on. See [`crate::placement`].
//!
//! A link belongs to a disk, so each frame ends with the IDs of its sender and its receiver, as little-endian `u64`s.
//! A frame for an earlier replica on this disk is dropped.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use triune_transport::{FrameParts, NodeId};

use crate::placement::Row;

/// The default is that of a global group, whose replicas vote under their disk IDs.
#[derive(Debug, Default)]
pub(crate) struct Aliases {
    own: Option<NodeId>,
    /// By replica. It includes those that have left since this one started.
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

    pub(crate) fn learn(&mut self, row: &Row) {
        if self.own.is_some() {
            self.disks.extend(row.replicas());
        }
    }

    /// `None` while this member's table is behind, and the replica has not written to it.
    pub(crate) fn disk_of(&self, replica: NodeId) -> Option<NodeId> {
        if self.own.is_some() { self.disks.get(&replica).copied() } else { Some(replica) }
    }

    pub(crate) fn replicas_on(&self, disk: NodeId) -> Vec<NodeId> {
        let known = self.disks.iter().filter(|(_, on)| **on == disk).map(|(replica, _)| *replica);
        known.chain(self.own.is_none().then_some(disk)).collect()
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
        let (from, to) = (NodeId(trailer.get_u64_le()), NodeId(trailer.get_u64_le()));
        (to == own && *self.disks.entry(from).or_insert(disk) == disk).then_some(from)
    }
}

const TRAILER_BYTES: usize = 16;
