//! The Zab-specific status of a replica, which [`crate::Protocol::view`] returns as [`crate::View::detail`].
//! Applications use it for metrics and for decisions about members.

use triune_storage::{Epoch, Index};
use triune_transport::{Nanos, NodeId};

use super::{Phase, Stage, Zab, Zxid};
use crate::Configuration;
use crate::parts::{Repair, State};

/// Zab-specific status in a [`crate::View`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ZabDetail {
    /// The epoch whose history was adopted (f.a in the paper). [`crate::View::epoch`] is the promised one (f.p).
    pub current: Epoch,
    /// The node that received the promise for f.p.
    pub promised: Option<NodeId>,
    /// One of `looking`, `discovery`, `pulling`, `synchronization`, `broadcast`, or `idle` without a leader.
    pub phase: &'static str,
    /// On an established leader, the newest transaction that it has proposed.
    pub zxid: Option<Zxid>,
    /// The log is durable up to here.
    pub durable: Index,
    /// The disk lost acknowledged entries. The replica no longer acknowledges anything and must be replaced.
    pub amnesia: bool,
    /// During a log repair: the last index that the history had before the corruption.
    pub repairing: Option<Index>,
    /// The log index of the active configuration.
    pub config_index: Index,
    /// An uncommitted configuration and its log index.
    pub pending: Option<(Index, Configuration)>,
    /// A snapshot is being received.
    pub receiving_snapshot: bool,
    /// On a leader, the replication state of each peer.
    pub peers: Vec<PeerDetail>,
}

/// What a leader knows of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerDetail {
    /// The peer's disk id.
    pub node: NodeId,
    /// The peer's history durably equals the leader's up to this index.
    pub matched: Index,
    /// Whether the peer has adopted this epoch's history, so that its acknowledgements count.
    pub synced: bool,
    /// Whether the peer is being sent a snapshot.
    pub snapshot: bool,
    /// When the peer's last message arrived, by the leader's clock.
    pub heard_at: Nanos,
}

impl Zab {
    /// The name of the current phase, for [`ZabDetail::phase`].
    pub(super) fn phase(&self) -> &'static str {
        match (&self.lead, &self.follow, &self.look) {
            (Some(lead), _, _) => match lead.phase {
                Phase::Discovery => "discovery",
                Phase::Pulling(_) => "pulling",
                Phase::Synchronization => "synchronization",
                Phase::Broadcast => "broadcast",
            },
            (_, Some(follow), _) => match follow.stage {
                Stage::Asked => "discovery",
                Stage::Promised | Stage::Synced => "synchronization",
                Stage::Broadcast => "broadcast",
            },
            (_, _, Some(_)) => "looking",
            _ => "idle",
        }
    }

    pub(super) fn detail(&self) -> ZabDetail {
        let peers = self.lead.iter().flat_map(|lead| &lead.peers).map(|(&node, peer)| PeerDetail {
            node,
            matched: peer.progress.matched,
            synced: peer.has_history,
            snapshot: peer.progress.state == State::Snapshot,
            heard_at: peer.progress.heard_at,
        });
        let leads = self.lead.as_ref().filter(|lead| lead.phase == Phase::Broadcast);
        ZabDetail {
            current: self.current,
            promised: self.promised,
            phase: self.phase(),
            zxid: leads.map(|lead| Zxid::at(lead.epoch, lead.initial, self.log.last().index)),
            durable: self.io.durable_last(),
            amnesia: self.amnesia,
            repairing: self.repair.as_ref().map(Repair::upto),
            config_index: self.configs.at(self.commit).0,
            pending: Some(self.configs.latest().clone()).filter(|(index, _)| *index > self.commit),
            receiving_snapshot: self.receiver.is_receiving(),
            peers: peers.collect(),
        }
    }
}
