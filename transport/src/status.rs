//! What a transport reports about itself, for metrics and logs.
//!
//! [`crate::Transport::peers`] returns a [`PeerStatus`] for each peer, and [`crate::Transport::stats`] the totals.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use crate::NodeId;

/// The connection status of one peer.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The peer's disk id.
    pub peer: NodeId,
    /// The address at which the peer is dialled.
    pub addr: String,
    /// Whether the main lane is connected.
    pub connected: bool,
    /// Why the last dial failed; `None` since one succeeded.
    pub last_error: Option<Arc<dyn Error + Send + Sync>>,
    /// Frames for this peer that were rejected because it was not connected or its queue was full.
    pub sends_failed: u64,
}

/// A reading of every counter since the transport was bound. A counter that a transport does not keep is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransportStats {
    /// Frames written to sockets.
    pub frames_sent: u64,
    /// The bytes of the sent frames, headers included.
    pub bytes_sent: u64,
    /// The batches in which frames were written.
    pub batches_sent: u64,
    /// Frames received whole and checked.
    pub frames_received: u64,
    /// The bytes of the received frames, headers included.
    pub bytes_received: u64,
    /// Accepted frames dropped because their connection ended before they were written.
    pub frames_dropped: u64,
    /// Sends rejected because a queue was full.
    pub sends_full: u64,
    /// Sends rejected because the frame exceeded `frame_bytes_max`.
    pub sends_too_large: u64,
    /// Outbound connections established; all but the first of each peer's lane are reconnects.
    pub connects: u64,
    /// Times a reader stopped because its receiver was full.
    pub inbox_stalls: u64,
    /// Dials that failed, by reason.
    pub dial_failures: BTreeMap<&'static str, u64>,
    /// Inbound connections rejected or closed because of a peer's error, by reason.
    pub inbound_faults: BTreeMap<&'static str, u64>,
}
