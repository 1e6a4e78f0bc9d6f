//! What the simulator and the tests see of a Raft replica: its local invariants, a summary of its state, and the
//! contents of an encoded hard state.
//!
//! `crate::invariants` calls these after every step. They are compiled only with the feature `check`.

use triune_storage::{Epoch, Index, IoSeq, Position};
use triune_transport::NodeId;

use super::Raft;
use super::hard_state::HardState;
use crate::{Configuration, Role};

/// A compact summary of a replica, which invariant checks compare between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RaftState {
    /// The replica's role in the current epoch.
    pub role: Role,
    /// The current term.
    pub term: Epoch,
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

/// Term and vote of a durable hard state; `None` when it is not Raft's.
pub(crate) fn hard_state_of(bytes: &bytes::Bytes) -> Option<(Epoch, Option<NodeId>)> {
    HardState::decode(bytes.clone()).ok().map(|state| (state.term, state.vote))
}

/// Reads the repair target from an encoded hard state. Zero means that no repair is in progress.
pub(crate) fn repair_target_of(bytes: &bytes::Bytes) -> Index {
    HardState::decode(bytes.clone()).map_or(Index::ZERO, |state| state.repair)
}

impl Raft {
    /// Panics if an invariant that must hold between steps is violated.
    pub(crate) fn check_invariants(&self) {
        self.log.check_invariants();
        self.reads.check_invariants();
        assert!(self.batch.is_empty() || self.io.last() == self.io.durable(), "a step did not flush its batch");
        self.apply.check_invariants(&self.log, self.commit);
        assert!(self.log.last().epoch <= self.term, "an entry of a later term");
        assert!(
            self.configs.latest().0 <= self.log.last().index,
            "a configuration refers to an index beyond the end of the log"
        );
        assert_eq!(self.lead.is_some(), self.role == Role::Leader, "a leader's state without the role");
        if self.role == Role::Leader {
            assert_eq!(self.leader, Some(self.cfg.node), "a leader must name itself as leader");
            assert!(!self.receiver.is_installing(), "a leader installs no snapshot");
        }

        if let Some(repair) = &self.repair {
            assert_eq!(self.role, Role::Follower, "G12: a replica with a corrupt log campaigns or leads");
            assert!(self.log.last().index < repair.upto(), "a complete log is still being repaired");
        }
        if matches!(self.role, Role::Candidate | Role::PreCandidate) {
            assert_eq!(self.leader, None, "a candidate knows no leader");
        }
        if self.role == Role::Candidate {
            assert_eq!(self.vote, Some(self.cfg.node), "a candidate votes for itself");
        }

        self.check_quiescence();
        for peer in self.lead.iter().flat_map(|lead| lead.peers.values()) {
            peer.check_invariants(&self.cfg, self.log.last().index);
        }
    }

    /// Returns a compact summary without allocating.
    pub fn state(&self) -> RaftState {
        RaftState {
            role: self.role,
            term: self.term,
            leader: self.leader,
            last: self.log.last(),
            commit: self.commit,
            applied: self.apply.applied(),
            base: self.log.base().index,
            config_index: self.configs.latest().0,
        }
    }

    /// The epoch of the entry at `index`, if this replica knows it.
    pub(crate) fn epoch_at(&self, index: Index) -> Option<Epoch> {
        self.log.epoch_at(index)
    }

    /// Returns the active configuration, committed or not, with its log index.
    pub(crate) fn configuration(&self) -> (Index, &Configuration) {
        let (index, config) = self.configs.latest();
        (*index, config)
    }

    /// The last write that was reported durable.
    pub(crate) const fn durable(&self) -> IoSeq {
        self.io.durable()
    }

    /// Formats the replica's state as one line, for test scripts.
    pub(crate) fn summary(&self) -> String {
        let vote = self.vote.map_or_else(|| "-".to_owned(), |node| format!("{node:?}"));
        let leader = self.leader.map_or_else(|| "-".to_owned(), |node| format!("{node:?}"));
        let quiescent = if self.quiescent { " quiescent" } else { "" };
        format!(
            "{:?} {:?} vote={vote} leader={leader} last={:?} commit={} applied={}{quiescent}",
            self.visible_role(),
            self.term,
            self.log.last(),
            self.commit.0,
            self.apply.applied().0
        )
    }

    fn check_quiescence(&self) {
        if self.quiescent {
            assert!(matches!(self.role, Role::Leader | Role::Follower), "a candidate is never quiescent");
            assert!(self.reads.is_empty(), "a quiescent replica has waiting requests");
            assert!(self.leader.is_some(), "a quiescent replica must know its leader");
            assert!(self.lease_end().is_none(), "a quiescent leader has no lease");
        }
    }
}
