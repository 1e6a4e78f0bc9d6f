//! What a Paxos replica reports about itself, to its embedder and to the checks.

use triune_storage::{Epoch, Index, Position};
use triune_transport::NodeId;

#[cfg(feature = "check")]
use super::hard_state::HardState;
use crate::Role;
use crate::parts::PeerDetail;

/// A compact summary of a replica, which invariant checks compare between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct PaxosState {
    /// The replica's role in the current epoch.
    pub role: Role,
    /// The highest ballot it promised.
    pub promised: Epoch,
    /// The ballot whose log it accepted.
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

/// Paxos-specific status in a [`crate::View`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PaxosDetail {
    /// The ballot whose log is accepted.
    pub accepted: Epoch,
    /// The log is durable up to here.
    pub durable: Index,
    /// It is connected to a quorum.
    pub connected: bool,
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

/// Promised and accepted ballot of a durable hard state; `None` when it is not Paxos'.
#[cfg(feature = "check")]
pub fn hard_state_of(bytes: &bytes::Bytes) -> Option<(Epoch, Epoch)> {
    HardState::decode(bytes.clone()).ok().map(|state| (state.promised, state.accepted))
}

/// Reads the repair target from an encoded hard state. Zero means that no repair is in progress.
#[cfg(feature = "check")]
pub fn repair_target_of(bytes: &bytes::Bytes) -> Index {
    HardState::decode(bytes.clone()).map_or(Index::ZERO, |state| state.repair)
}
