//! What the simulator and the tests see of a Zab replica: its local invariants, a summary of its state, and the
//! contents of an encoded hard state.
//!
//! `crate::invariants` calls these after every step. They are compiled only with the feature `check`.

use triune_storage::{Epoch, Index, IoSeq, Position};
use triune_transport::NodeId;

use super::hard_state::HardState;
use super::{Phase, Stage, Zab};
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

/// f.p, to whom it was promised, and f.a, of a durable hard state; `None` when it is not Zab's.
pub(crate) fn hard_state_of(bytes: &bytes::Bytes) -> Option<(Epoch, Option<NodeId>, Epoch)> {
    HardState::decode(bytes.clone()).ok().map(|state| (state.accepted, state.promised, state.current))
}

/// Reads the repair target from an encoded hard state. Zero means that no repair is in progress.
pub(crate) fn repair_target_of(bytes: &bytes::Bytes) -> Index {
    HardState::decode(bytes.clone()).map_or(Index::ZERO, |state| state.repair)
}

impl Zab {
    /// Panics if an invariant that must hold between steps is violated.
    pub(crate) fn check_invariants(&self) {
        self.log.check_invariants();
        self.reads.check_invariants();
        self.apply.check_invariants(&self.log, self.commit);
        assert!(self.batch.is_empty() || self.io.last() == self.io.durable(), "a step did not flush its batch");
        assert!(self.current <= self.accepted, "Z2: f.a beyond f.p");
        assert!(self.log.last().epoch <= self.accepted, "an entry of a later epoch");
        assert!(
            self.configs.latest().0 <= self.log.last().index,
            "a configuration refers to an index beyond the end of the log"
        );
        assert_eq!(
            self.lead.is_some(),
            matches!(self.role, Role::Candidate | Role::Leader),
            "the leader state does not match the role"
        );
        assert_eq!(self.look.is_some(), self.role == Role::PreCandidate, "the pre-vote state does not match the role");
        assert!(
            self.follow.is_none() || self.role == Role::Follower,
            "follower state on a replica that does not follow"
        );
        assert!(self.upload.is_none() || self.follow.is_some(), "follower state on a replica that does not follow");
        if let Some(follow) = self.follow.as_ref() {
            assert!(follow.stage == Stage::Asked || follow.epoch == self.accepted, "Z2: follows an epoch not promised");
            assert!(follow.stage < Stage::Synced || self.current == follow.epoch, "Z4: ACK-LD before f.a");
        }

        if let Some(repair) = &self.repair {
            assert_eq!(self.role, Role::Follower, "G12: a replica with a corrupt log campaigns or leads");
            assert!(self.log.last().index < repair.upto(), "a complete history is still being repaired");
            let taken = self.follow.as_ref().is_some_and(|follow| follow.stage >= Stage::Synced);
            assert!(!taken, "G12: ACK-LD of a corrupt history");
        }
        if let Some(lead) = self.lead.as_ref() {
            assert_eq!(lead.epoch, self.accepted, "Z2: leads an epoch not promised");
            let pulls = matches!(lead.phase, Phase::Pulling(_));
            assert!(pulls || !self.receiver.is_installing(), "a leader installs no snapshot");
            let led = matches!(lead.phase, Phase::Synchronization | Phase::Broadcast);
            assert_eq!(led, self.current == lead.epoch, "Z4: a leader's own epoch");
            assert!(lead.initial <= self.log.last().index, "an initial history beyond the log");
            let counted = self.log.last().index.0 - lead.initial.0;
            assert!(!led || counted <= self.cfg.zxid_counter_max, "Z9: the counter overflowed");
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
            applied: self.apply.applied(),
            base: self.log.base().index,
            config_index: self.configs.at(self.commit).0,
        }
    }

    /// The epoch of the entry at `index`, if this replica knows it.
    pub(crate) fn epoch_at(&self, index: Index) -> Option<Epoch> {
        self.log.epoch_at(index)
    }

    /// Returns the active configuration with its log index.
    pub fn configuration(&self) -> (Index, &Configuration) {
        let (index, config) = self.configs.at(self.commit);
        (*index, config)
    }

    /// The configurations that each need a quorum to commit the entry at `index`: the one that is active there and, for
    /// a change, the one that it introduces.
    pub(crate) fn configurations_deciding(&self, index: Index) -> impl Iterator<Item = &Configuration> {
        let before = self.configs.at(index.prev());
        let brought = Some(self.configs.at(index)).filter(|(at, _)| *at == index && *at > before.0);
        std::iter::once(&before.1).chain(brought.map(|(_, config)| config))
    }

    /// The id of the election round in progress. Replies must carry it.
    pub fn look_round(&self) -> Option<crate::RoundId> {
        self.look.as_ref().map(|look| look.round)
    }

    /// The last write that was reported durable.
    pub(crate) const fn durable(&self) -> IoSeq {
        self.io.durable()
    }

    /// Formats the replica's state as one line, for test scripts.
    pub(crate) fn summary(&self) -> String {
        let name = |node: Option<NodeId>| node.map_or_else(|| "-".to_owned(), |node| format!("{node:?}"));
        let repairing =
            self.repair.as_ref().map_or_else(String::new, |repair| format!(" repairing={}", repair.upto().0));
        format!(
            "{:?} ({}) accepted={:?} promised={} current={:?} leader={} last={:?} commit={} applied={}{repairing}",
            self.visible_role(),
            self.phase(),
            self.accepted,
            name(self.promised),
            self.current,
            name(self.leader()),
            self.log.last(),
            self.commit.0,
            self.apply.applied().0
        )
    }
}
