//! The Raft-specific status of a replica, which [`crate::Protocol::view`] returns as [`crate::View::detail`].
//! Applications use it for metrics and for decisions about members.

use triune_storage::Index;
use triune_transport::NodeId;

use crate::parts::PeerDetail;

/// Raft-specific status in a [`crate::View`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RaftDetail {
    /// The candidate that the replica voted for in this term.
    pub vote: Option<NodeId>,
    /// The log is durable up to here.
    pub durable: Index,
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
