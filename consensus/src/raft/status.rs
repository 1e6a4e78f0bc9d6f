//! What a Raft replica reports about itself, to its embedder and to the checks.

use triune_storage::{Epoch, Index, Position};
use triune_transport::NodeId;

#[cfg(feature = "check")]
use super::hard_state::HardState;
use crate::Role;
use crate::parts::PeerDetail;

/// A compact summary of a replica, which invariant checks compare between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RaftState {
    /// The replica's role in the current epoch.
    pub role: Role,
    /// Its term.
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

/// Raft-specific status in a [`crate::View`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RaftDetail {
    /// Voted for in this term.
    pub vote: Option<NodeId>,
    /// The log is durable up to here.
    pub durable: Index,
    /// The disk lost acknowledged entries. The replica no longer acknowledges anything and must be replaced.
    pub amnesia: bool,
    /// During a log repair: the last index that the log had before the damage.
    pub repairing: Option<Index>,
    /// The log index of the active configuration.
    pub config_index: Index,
    /// A snapshot is being received.
    pub receiving_snapshot: bool,
    /// On a leader: what each peer is known to hold.
    pub peers: Vec<PeerDetail>,
}

/// Term and vote of a durable hard state; `None` when it is not Raft's.
#[cfg(feature = "check")]
pub fn hard_state_of(bytes: &bytes::Bytes) -> Option<(Epoch, Option<NodeId>)> {
    HardState::decode(bytes.clone()).ok().map(|state| (state.term, state.vote))
}

/// Reads the repair target from an encoded hard state. Zero means that no repair is in progress.
#[cfg(feature = "check")]
pub fn repair_target_of(bytes: &bytes::Bytes) -> Index {
    HardState::decode(bytes.clone()).map_or(Index::ZERO, |state| state.repair)
}
