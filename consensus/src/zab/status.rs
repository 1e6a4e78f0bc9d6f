//! What a Zab replica reports about itself, to its embedder and to the checks.

use triune_storage::{Epoch, Index, IoSeq, Position};
use triune_transport::{Nanos, NodeId};

#[cfg(feature = "check")]
use super::hard_state::HardState;
use super::{Phase, Stage, Zab, Zxid};
use crate::parts::{Repair, State};
use crate::{Configuration, Role};

/// A compact summary of a replica, which invariant checks compare between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ZabState {
    /// The replica's role in the current epoch.
    pub role: Role,
    /// The last promised epoch (f.p in the paper).
    pub accepted: Epoch,
    /// The last epoch whose history was accepted (f.a in the paper).
    pub current: Epoch,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The position of the last log entry.
    pub last: Position,
    /// The highest index known to be committed.
    pub commit: Index,
    /// The highest index that the state machine has applied.
    pub applied: Index,
    /// The log starts after this.
    pub base: Index,
    /// The log index of the active configuration.
    pub config_index: Index,
}

/// Zab-specific status in a [`crate::View`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ZabDetail {
    /// f.a: [`crate::View::epoch`] is f.p.
    pub current: Epoch,
    /// The node that received the promise for f.p.
    pub promised: Option<NodeId>,
    /// One of `looking`, `discovery`, `pulling`, `synchronization`, `broadcast`, or `idle` without a leader.
    pub phase: &'static str,
    /// The newest transaction it proposed, on a leader.
    pub zxid: Option<Zxid>,
    /// The log is durable up to here.
    pub durable: Index,
    /// The disk lost acknowledged entries. The replica no longer acknowledges anything and must be replaced.
    pub amnesia: bool,
    /// During a log repair: the last index that the history had before the damage.
    pub repairing: Option<Index>,
    /// The log index of the active configuration.
    pub config_index: Index,
    /// An uncommitted configuration and its log index.
    pub pending: Option<(Index, Configuration)>,
    /// A snapshot is being received.
    pub receiving_snapshot: bool,
    /// On a leader: what each peer is known to hold.
    pub peers: Vec<PeerDetail>,
}

/// What a leader knows of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerDetail {
    /// The peer's disk id.
    pub node: NodeId,
    /// Its history equals the leader's up to here, durably.
    pub matched: Index,
    /// It has accepted this epoch's history, so its acknowledgements count.
    pub synced: bool,
    /// It is being sent a snapshot.
    pub snapshot: bool,
    /// When it was last heard, by the leader's clock.
    pub heard_at: Nanos,
}

/// f.p, to whom it was promised, and f.a, of a durable hard state; `None` when it is not Zab's.
#[cfg(feature = "check")]
pub fn hard_state_of(bytes: &bytes::Bytes) -> Option<(Epoch, Option<NodeId>, Epoch)> {
    HardState::decode(bytes.clone()).ok().map(|state| (state.accepted, state.promised, state.current))
}

/// Reads the repair target from an encoded hard state. Zero means that no repair is in progress.
#[cfg(feature = "check")]
pub fn repair_target_of(bytes: &bytes::Bytes) -> Index {
    HardState::decode(bytes.clone()).map_or(Index::ZERO, |state| state.repair)
}

impl Zab {
    fn phase(&self) -> &'static str {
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
            synced: peer.took_history,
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

    /// Panics if an invariant that must hold between steps is violated.
    pub fn check_invariants(&self) {
        self.log.check_invariants();
        self.reads.check_invariants();
        self.applying.check_invariants(&self.log, self.commit);
        assert!(self.batch.is_empty() || self.io.last() == self.io.durable(), "a step left its write behind");
        assert!(self.current <= self.accepted, "Z2: f.a beyond f.p");
        assert!(self.log.last().epoch <= self.accepted, "an entry of a later epoch");
        assert!(
            self.configs.latest().0 <= self.log.last().index,
            "a configuration refers to an index beyond the end of the log"
        );
        assert_eq!(self.lead.is_some(), matches!(self.role, Role::Candidate | Role::Leader), "a leader's state");
        assert_eq!(self.look.is_some(), self.role == Role::PreCandidate, "a looker's state");
        assert!(self.follow.is_none() || self.role == Role::Follower, "a follower's state");
        assert!(self.upload.is_none() || self.follow.is_some(), "a follower's state");
        if let Some(follow) = self.follow.as_ref() {
            assert!(follow.stage == Stage::Asked || follow.epoch == self.accepted, "Z2: follows an epoch not promised");
            assert!(follow.stage < Stage::Synced || self.current == follow.epoch, "Z4: ACK-LD before f.a");
        }
        if let Some(repair) = &self.repair {
            assert_eq!(self.role, Role::Follower, "G12: a replica with a damaged log campaigns or leads");
            assert!(self.log.last().index < repair.upto(), "a history that is whole is still being repaired");
            let taken = self.follow.as_ref().is_some_and(|follow| follow.stage >= Stage::Synced);
            assert!(!taken, "G12: ACK-LD of a damaged history");
        }
        if let Some(lead) = self.lead.as_ref() {
            assert_eq!(lead.epoch, self.accepted, "Z2: leads an epoch not promised");
            let pulls = matches!(lead.phase, Phase::Pulling(_));
            assert!(pulls || !self.receiver.is_installing(), "a leader installs no snapshot");
            let led = matches!(lead.phase, Phase::Synchronization | Phase::Broadcast);
            assert_eq!(led, self.current == lead.epoch, "Z4: a leader's own epoch");
            assert!(lead.initial <= self.log.last().index, "an initial history beyond the log");
            let counted = self.log.last().index.0 - lead.initial.0;
            assert!(!led || counted <= self.cfg.zxid_counter_max, "Z9: the counter passed its end");
            for peer in lead.peers.values() {
                peer.progress.check_invariants(&self.cfg, self.log.last().index);
            }
        }
    }

    /// Returns a compact summary without allocating.
    pub fn state(&self) -> ZabState {
        ZabState {
            role: self.role,
            accepted: self.accepted,
            current: self.current,
            leader: self.leader(),
            last: self.log.last(),
            commit: self.commit,
            applied: self.applying.applied(),
            base: self.log.base().index,
            config_index: self.configs.at(self.commit).0,
        }
    }

    /// The epoch of the entry at `index`, if this replica knows it.
    pub fn epoch_at(&self, index: Index) -> Option<Epoch> {
        self.log.epoch_at(index)
    }

    /// Returns the active configuration with its log index.
    pub fn configuration(&self) -> (Index, &Configuration) {
        let (index, config) = self.configs.at(self.commit);
        (*index, config)
    }

    /// The configurations of which a quorum must hold the entry at `index` before it is committed: the one in force there,
    /// and the one that it brings.
    pub fn configurations_deciding(&self, index: Index) -> impl Iterator<Item = &Configuration> {
        let before = self.configs.at(index.prev());
        let brought = Some(self.configs.at(index)).filter(|(at, _)| *at == index && *at > before.0);
        std::iter::once(&before.1).chain(brought.map(|(_, config)| config))
    }

    /// The id of the election round in progress. Replies must carry it.
    #[cfg(feature = "check")]
    pub fn question(&self) -> Option<crate::RoundId> {
        self.look.as_ref().map(|look| look.round)
    }

    /// The last write that was reported durable.
    pub const fn durable(&self) -> IoSeq {
        self.io.durable()
    }

    /// Formats the replica's state as one line, for test scripts.
    pub fn summary(&self) -> String {
        let name = |node: Option<NodeId>| node.map_or_else(|| "-".to_owned(), |node| format!("{node:?}"));
        let repairing =
            self.repair.as_ref().map_or_else(String::new, |repair| format!(" repairing={}", repair.upto().0));
        format!(
            "{:?} ({}) accepted={:?} promised={} current={:?} leader={} last={:?} commit={} applied={}{repairing}",
            self.shown_role(),
            self.phase(),
            self.accepted,
            name(self.promised),
            self.current,
            name(self.leader()),
            self.log.last(),
            self.commit.0,
            self.applying.applied().0
        )
    }
}
