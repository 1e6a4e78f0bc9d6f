//! What the simulator and the tests see of a Multi-Paxos replica: its local invariants, a summary of its state, and the
//! contents of an encoded hard state.
//!
//! `crate::invariants` calls these after every step. They are compiled only with the feature `check`.

use triune_storage::{Epoch, Index, IoSeq, Position};
use triune_transport::NodeId;

use super::hard_state::HardState;
use super::{BallotParts, Paxos};
use crate::parts::has_bug;
use crate::{Configuration, Role};

/// A compact summary of a replica, which invariant checks compare between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct PaxosState {
    /// The replica's role in the current epoch.
    pub role: Role,
    /// The highest promised ballot.
    pub promised: Epoch,
    /// The ballot whose log the replica has accepted.
    pub accepted: Epoch,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The position of the last log entry.
    pub last: Position,
    /// The highest index known to be decided.
    pub decided: Index,
    /// The highest index that the state machine has applied.
    pub applied: Index,
    /// The log starts after this.
    pub base: Index,
    /// The log index of the active configuration.
    pub config_index: Index,
}

/// Promised and accepted ballot of a durable hard state; `None` when it is not Paxos'.
pub(crate) fn hard_state_of(bytes: &bytes::Bytes) -> Option<(Epoch, Epoch)> {
    HardState::decode(bytes.clone()).ok().map(|state| (state.promised, state.accepted))
}

/// Reads the repair target from an encoded hard state. Zero means that no repair is in progress.
pub(crate) fn repair_target_of(bytes: &bytes::Bytes) -> Index {
    HardState::decode(bytes.clone()).map_or(Index::ZERO, |state| state.repair)
}

impl Paxos {
    /// Panics if an invariant that must hold between steps is violated.
    pub(crate) fn check_invariants(&self) {
        self.log.check_invariants();
        self.reads.check_invariants();
        self.apply.check_invariants(&self.log, self.decided);
        assert!(self.batch.is_empty() || self.io.last() == self.io.durable(), "a step did not flush its batch");
        assert!(self.accepted <= self.promised, "P1: accepted above what was promised");
        assert!(self.log.last().epoch <= self.promised, "P1: an entry of a ballot that was not promised");
        assert!(
            self.configs.latest().0 <= self.log.last().index,
            "a configuration refers to an index beyond the end of the log"
        );
        assert_eq!(self.lead.is_some(), self.role == Role::Leader, "a leader's state without the role");
        assert_eq!(self.prepare.is_some(), self.role == Role::Candidate, "a candidate's state without the role");
        let (index, _) = self.configs.latest();
        if *index > self.decided && !has_bug!(self.cfg, ProposeBehindStopSign) {
            assert_eq!(*index, self.log.last().index, "P6: an entry after an undecided stop-sign");
        }

        if self.role == Role::Leader {
            assert_eq!(self.leader, Some(self.cfg.node), "a leader must name itself as leader");
            assert_eq!(self.accepted, self.promised, "a leader accepted what it adopted");
            assert_eq!(self.promised, self.connectivity.ballot(), "P2: a leader leads with its own ballot");
            assert!(!self.receiver.is_installing(), "a leader installs no snapshot");
        }
        if let Some(repair) = &self.repair {
            assert_eq!(self.role, Role::Follower, "G12: a replica with a corrupt log campaigns or leads");
            assert!(self.log.last().index < repair.upto(), "a complete log is still being repaired");
        }

        if self.role == Role::Candidate {
            assert_eq!(self.leader, None, "a candidate knows no leader");
            assert_eq!(self.promised, self.connectivity.ballot(), "P2: a candidate promises its own ballot");
        }
        for peer in self.lead.iter().flat_map(|lead| lead.peers.values()) {
            peer.check_invariants(&self.cfg, self.log.last().index);
        }
    }

    /// Returns a compact summary without allocating.
    pub fn state(&self) -> PaxosState {
        PaxosState {
            role: self.role,
            promised: self.promised,
            accepted: self.accepted,
            leader: self.leader,
            last: self.log.last(),
            decided: self.decided,
            applied: self.apply.applied(),
            base: self.log.base().index,
            config_index: self.configuration().0,
        }
    }

    /// The epoch of the entry at `index`, if this replica knows it.
    pub(crate) fn epoch_at(&self, index: Index) -> Option<Epoch> {
        self.log.epoch_at(index)
    }

    /// The configuration whose quorums decide the entry at `index`: for a stop-sign, the configuration that it ends.
    pub(crate) fn configuration_before(&self, index: Index) -> &Configuration {
        &self.configs.at(index.prev()).1
    }

    /// The last write that was reported durable.
    pub(crate) const fn durable(&self) -> IoSeq {
        self.io.durable()
    }

    /// Formats the replica's state as one line, for test scripts.
    pub(crate) fn summary(&self) -> String {
        let leader = self.leader.map_or_else(|| "-".to_owned(), |node| format!("{node:?}"));
        format!(
            "{:?} promised={} accepted={} leader={leader} last={}@{} decided={} applied={}",
            self.visible_role(),
            BallotParts::from(self.promised),
            BallotParts::from(self.accepted),
            self.log.last().index.0,
            BallotParts::from(self.log.last().epoch),
            self.decided.0,
            self.apply.applied().0
        )
    }
}
