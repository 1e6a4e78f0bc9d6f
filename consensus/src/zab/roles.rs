//! The state that a replica keeps while it follows or leads one epoch.

use std::collections::{BTreeMap, BTreeSet};

use triune_storage::{Epoch, Index, IoSeq, Position};
use triune_transport::{Nanos, NodeId};

use super::peer::Peer;
use super::wire::{Claim, LeaderPhase, SyncId};
use crate::AdminId;
use crate::parts::{Rounds, Snapshots, Uncommitted};

/// A follower's progress with its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// CEPOCH was sent.
    Asked,
    /// ACK-E was sent, and the history is arriving.
    Promised,
    /// ACK-LD was sent.
    Synced,
    /// The leader is established.
    Broadcast,
}

#[derive(Clone, Debug)]
pub(super) struct Following {
    pub(super) leader: NodeId,
    pub(super) epoch: Epoch,
    pub(super) stage: Stage,
    /// Identifies the current synchronization and the broadcast after it.
    pub(super) sync: SyncId,
    /// The leader's last reported phase.
    pub(super) standing: LeaderPhase,
    /// When the synchronization last made progress.
    pub(super) moved_at: Nanos,
    /// Pings up to this round were sent before NEWLEADER.
    pub(super) round: u64,
}

impl Following {
    pub(super) fn new(leader: NodeId, epoch: Epoch, now: Nanos) -> Self {
        let (sync, standing) = (SyncId::default(), LeaderPhase::default());
        Self { leader, epoch, stage: Stage::Asked, sync, standing, moved_at: now, round: 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Discovery,
    Pulling(Pulling),
    Synchronization,
    Broadcast,
}

/// The state of a prospective or established leader.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) epoch: Epoch,
    pub(super) phase: Phase,
    /// The previous leader is transferring, so promises to it do not block this one.
    pub(super) lifted: bool,
    /// The write that makes its own promise durable.
    pub(super) promised: IoSeq,
    /// The write of its own promise, and later of its own epoch. Its own vote counts once this is durable.
    pub(super) own: IoSeq,
    /// When the phase began. Peers get a full timeout from then to respond.
    pub(super) since: Nanos,
    /// The followers' history reports that are not processed yet.
    pub(super) claims: BTreeMap<NodeId, Claimed>,
    /// Voters that it learned from the responses.
    pub(super) asked: BTreeSet<NodeId>,
    /// The end of the initial history.
    pub(super) initial: Index,
    /// All other replicas. Empty in discovery.
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) heartbeat_at: Nanos,
    pub(super) rounds: Rounds,
    pub(super) uncommitted: Uncommitted,
    /// The change in progress, and the index whose commit ends it.
    pub(super) change: Option<(AdminId, Index)>,
    /// `Lead` was sent in this epoch, which ends the lease.
    pub(super) lease_void: bool,
    pub(super) snapshots: Snapshots,
}

impl Leader {
    pub(super) fn new(epoch: Epoch, own: IoSeq, now: Nanos, heartbeat_at: Nanos) -> Self {
        Self {
            epoch,
            phase: Phase::Discovery,
            lifted: false,
            promised: own,
            own,
            since: now,
            claims: BTreeMap::new(),
            asked: BTreeSet::new(),
            initial: Index::ZERO,
            peers: BTreeMap::new(),
            heartbeat_at,
            rounds: Rounds::default(),
            uncommitted: Uncommitted::default(),
            change: None,
            lease_void: false,
            snapshots: Snapshots::default(),
        }
    }

    pub(super) const fn standing(&self) -> LeaderPhase {
        match self.phase {
            Phase::Discovery => LeaderPhase::Prospective,
            Phase::Pulling(_) | Phase::Synchronization => LeaderPhase::Elected,
            Phase::Broadcast => LeaderPhase::Established,
        }
    }
}

/// The contents of a follower's ACK-E.
#[derive(Clone, Debug)]
pub(super) struct Claimed {
    pub(super) sync: SyncId,
    /// It promised this leader the epoch.
    pub(super) promised: bool,
    /// The follower's repair target, or zero if its history is intact.
    pub(super) repairing: Index,
    pub(super) claim: Claim,
}

/// A better history on its way to the prospective leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pulling {
    pub(super) source: NodeId,
    /// Where it ends.
    pub(super) last: Position,
    /// When the last piece came, or was asked for.
    pub(super) moved_at: Nanos,
}
