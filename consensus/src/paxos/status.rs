//! The Multi-Paxos-specific status of a replica, which [`crate::Protocol::view`] returns as [`crate::View::detail`].
//! Applications use it for metrics and for decisions about members.

use triune_storage::{Epoch, Index};

use crate::parts::PeerDetail;

/// Paxos-specific status in a [`crate::View`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PaxosDetail {
    /// The ballot of the last leader whose adopted log this replica has accepted in full. Sequence Paxos keeps one
    /// accepted ballot for the whole log, not one per slot.
    pub accepted: Epoch,
    /// The log is durable up to here.
    pub durable: Index,
    /// Whether a quorum responds to the polls that every voter sends continuously, in any role. False on a replica that
    /// may not campaign, such as a learner.
    pub connected: bool,
    /// The disk lost acknowledged entries. The replica no longer acknowledges anything and must be replaced.
    pub amnesia: bool,
    /// During a log repair: the last index that the log had before the corruption.
    pub repairing: Option<Index>,
    /// The log index of the active configuration.
    pub config_index: Index,
    /// A snapshot is being received.
    pub receiving_snapshot: bool,
    /// On a leader, the replication state of each peer.
    pub peers: Vec<PeerDetail>,
}
