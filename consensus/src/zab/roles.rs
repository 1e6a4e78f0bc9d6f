//! The state that a Zab replica keeps while it follows ([`Following`]) or leads ([`Leader`]) one epoch.
//!
//! Both move through the paper's three phases: discovery, synchronization and broadcast. The files with those names
//! have the transitions. Neither state is durable, and both are dropped when the role ends.

use std::collections::{BTreeMap, BTreeSet};

use triune_storage::{Epoch, Index, IoSeq, Position};
use triune_transport::{Nanos, NodeId};

use super::peer::Peer;
use super::wire::{HistorySummary, LeaderPhase, SyncId};
use crate::parts::{LeaseDemand, Rounds, Snapshots, Uncommitted};
use crate::{AdminId, Configuration, PullKind, RoundId};

/// A follower's progress with its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The follower has asked to follow (CEPOCH), and waits for the leader to request its promise.
    Asked,
    /// ACK-E was sent, and the history is arriving.
    Promised,
    /// ACK-LD was sent.
    Synced,
    /// The leader is established.
    Broadcast,
}

/// A follower's state towards its leader.
#[derive(Clone, Debug)]
pub(super) struct Following {
    pub(super) leader: NodeId,
    pub(super) epoch: Epoch,
    pub(super) stage: Stage,
    /// Identifies the current synchronization and the broadcast after it.
    pub(super) sync: SyncId,
    /// The leader's last reported phase.
    pub(super) leader_phase: LeaderPhase,
    /// When the synchronization last made progress.
    pub(super) progressed_at: Nanos,
    /// Pings up to this round were sent before NEWLEADER.
    pub(super) round: u64,
}

impl Following {
    pub(super) fn new(leader: NodeId, epoch: Epoch, now: Nanos) -> Self {
        Self {
            leader,
            epoch,
            stage: Stage::Asked,
            sync: SyncId::default(),
            leader_phase: LeaderPhase::default(),
            progressed_at: now,
            round: 0,
        }
    }

    /// Whether this is the state towards `leader` in `epoch`.
    pub(super) fn is(&self, leader: NodeId, epoch: Epoch) -> bool {
        self.leader == leader && self.epoch == epoch
    }
}

/// A leader's progress through its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The prospective leader collects promises.
    Discovery,
    /// A quorum has promised, and the leader copies the best history.
    Pulling(Pulling),
    /// The followers adopt the leader's history.
    Synchronization,
    /// A quorum has adopted the history, and the leader accepts proposals.
    Broadcast,
}

/// The state of a prospective or established leader.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) epoch: Epoch,
    pub(super) phase: Phase,
    /// Whether the previous leader requested this campaign. Followers then promise immediately, although they have just
    /// heard from that leader.
    pub(super) lifted: bool,
    /// The write that makes the leader's own promise durable.
    pub(super) promise_write: IoSeq,
    /// The write that must be durable before the leader counts itself towards a quorum. In discovery it is the leader's
    /// own promise. From synchronization on, it is the write in which the leader adopts its epoch.
    pub(super) own_write: IoSeq,
    /// When the phase began. Peers get a full timeout from then to respond.
    pub(super) since: Nanos,
    /// The followers' history reports that are not processed yet.
    pub(super) epoch_acks: BTreeMap<NodeId, EpochAck>,
    /// The voters that were learned from the responses, and asked too.
    pub(super) asked: BTreeSet<NodeId>,
    /// The end of the initial history: the log with which this epoch began.
    pub(super) initial: Index,
    /// All other replicas. Empty in discovery.
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) heartbeat_at: Nanos,
    pub(super) rounds: Rounds,
    pub(super) uncommitted: Uncommitted,
    /// The change in progress, and the index whose commit ends it.
    pub(super) change: Option<(AdminId, Index)>,
    /// Whether this leader has asked a successor to campaign (`Lead`). Followers then promise without waiting, so the
    /// lease no longer holds.
    pub(super) lease_void: bool,
    pub(super) lease_demand: LeaseDemand,
    pub(super) snapshots: Snapshots,
}

impl Leader {
    pub(super) fn new(epoch: Epoch, promise_write: IoSeq, now: Nanos, heartbeat_at: Nanos) -> Self {
        Self {
            epoch,
            phase: Phase::Discovery,
            lifted: false,
            promise_write,
            own_write: promise_write,
            since: now,
            epoch_acks: BTreeMap::new(),
            asked: BTreeSet::new(),
            initial: Index::ZERO,
            peers: BTreeMap::new(),
            heartbeat_at,
            rounds: Rounds::default(),
            uncommitted: Uncommitted::default(),
            change: None,
            lease_void: false,
            lease_demand: LeaseDemand::default(),
            snapshots: Snapshots::default(),
        }
    }

    pub(super) const fn leader_phase(&self) -> LeaderPhase {
        match self.phase {
            Phase::Discovery => LeaderPhase::Prospective,
            Phase::Pulling(_) | Phase::Synchronization => LeaderPhase::Elected,
            Phase::Broadcast => LeaderPhase::Established,
        }
    }
}

/// The contents of a follower's CEPOCH.
#[derive(Debug)]
pub(super) struct Cepoch {
    pub(super) round: RoundId,
    /// The newest epoch that the follower has promised.
    pub(super) accepted: Epoch,
    pub(super) config_index: Index,
    /// The newest configuration that the follower knows to be committed.
    pub(super) config: Configuration,
}

/// The contents of a follower's ACK-E.
#[derive(Clone, Debug)]
pub(super) struct EpochAck {
    pub(super) sync: SyncId,
    /// Whether the follower promised the epoch to this leader, and not to a rival.
    pub(super) promised: bool,
    /// The last index of the follower's history before it was corrupted, or zero if it is intact.
    pub(super) repairing: Index,
    pub(super) summary: HistorySummary,
}

/// A better history in transit to the prospective leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pulling {
    pub(super) source: NodeId,
    /// This replica's history is known to equal that of `source` up to here. Its later entries may or may not.
    pub(super) common: Position,
    /// The end of the history that is being copied.
    pub(super) last: Position,
    /// When the last batch came, or was requested.
    pub(super) progressed_at: Nanos,
    /// The latest request to `source`.
    pub(super) request: PullKind,
}
