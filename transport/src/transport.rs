//! The `Transport` trait: a member's interface to the network.
//!
//! It carries opaque frames on numbered channels and defines no message types, so a new message never needs a new
//! method.
//!
//! 1. `send` never blocks: it queues the frame or returns it.
//! 2. Per (peer, channel) the frames of one link session arrive in order, once, without gap.
//! 3. A session ends with its connection, or when an accepted frame is lost. Frames of an ended session are not
//!    delivered after its [`Event::Down`].
//! 4. A full queue on one channel blocks no other channel of the same peer, and no other peer.
//! 5. A frame for the local id, or for an unknown peer, is rejected with [`SendError::Unknown`].
//!
//! The receiver observes sessions: `Up`, frames, `Down`, then `Up` with a higher number. Protocols that need loss
//! detection (Zab, Sequence Paxos) resynchronise on a new session. Raft needs none for safety, and only probes the peer
//! again.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::{
    Channel, ClusterId, Exchange, ExchangeError, FrameParts, Lane, LinkSession, NodeId, PeerStatus, TransportStats,
};

/// What a transport delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Event {
    /// Frames from `peer` on this lane begin, under a session larger than every earlier one of (peer, lane).
    Up {
        peer: NodeId,
        /// Which of the peer's two connections.
        lane: Lane,
        session: LinkSession,
    },
    /// No further frame of this session will be delivered.
    Down {
        peer: NodeId,
        /// Which of the peer's two connections.
        lane: Lane,
        session: LinkSession,
    },
    /// The process of `peer` appears to have crashed: its session on the main lane has ended, and its address then
    /// refused or reset a new connection. The hint comes after that session's `Down`, and before the next `Up`.
    ///
    /// It proves nothing, because a proxy or a firewall can do the same. A machine that loses power causes none, and a
    /// transport need not give any.
    CrashHint { peer: NodeId },
    /// One frame, whole and checked.
    Frame {
        from: NodeId,
        /// The session it belongs to; its `Up` was delivered before.
        session: LinkSession,
        /// The channel it was sent on.
        channel: Channel,
        /// What was sent, byte for byte.
        frame: Bytes,
    },
}

/// Receives events by callback, for an application that runs its own event loop and needs no intermediate task.
///
/// `deliver` is called on the thread that produces the events, with one batch from one connection. Calls for different
/// connections can be concurrent. It must not block.
pub trait EventSink: Send + Sync + 'static {
    /// Drains `events` and returns true, or returns false and leaves the events that it did not accept.
    ///
    /// After false the transport waits for [`Transport::resume`], then offers only these again. Other connections
    /// continue. Decide by what is already queued, never by the size of the batch.
    fn deliver(&self, events: &mut Vec<Event>) -> bool;
}

/// Why a frame was rejected. Each variant returns the frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The peer's queue for this channel is at its limit. Retry later or drop; the session continues.
    #[error("queue full")]
    Full(Bytes),
    /// The peer is not connected. The transport keeps dialling; retry later.
    #[error("peer not connected")]
    NotConnected(Bytes),
    /// This transport does not know the peer's address. Set it with [`Transport::set_peer`].
    #[error("peer unknown")]
    Unknown(Bytes),
    /// The frame exceeds the transport's `frame_bytes_max`. Do not retry.
    #[error("frame too large: {} bytes", .0.len())]
    TooLarge(Bytes),
    /// The transport was shut down. Do not retry.
    #[error("transport closed")]
    Closed(Bytes),
}

impl SendError {
    /// The frame that was not sent.
    pub fn into_frame(self) -> Bytes {
        match self {
            Self::Full(f) | Self::NotConnected(f) | Self::Unknown(f) | Self::TooLarge(f) | Self::Closed(f) => f,
        }
    }
}

/// A network between the members of one cluster. Object safe; cheap to share behind an `Arc`.
///
/// The four required methods are enough to drive a protocol among a fixed set of peers. The provided methods describe
/// such a network: it has no addresses, exchanges or sink. A transport from a [`Network`](crate::Network) overrides
/// them, and a wrapper around one must forward them.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// The local node ID.
    fn local(&self) -> NodeId;

    /// Queues `frame` for `to` and returns immediately.
    ///
    /// # Errors
    /// See [`SendError`]; each variant returns the frame.
    fn send(&self, to: NodeId, channel: Channel, frame: Bytes) -> Result<(), SendError>;

    /// Like [`Transport::send`]. The default implementation joins the parts, which an override can avoid.
    ///
    /// # Errors
    /// As [`Transport::send`].
    fn send_parts(&self, to: NodeId, channel: Channel, frame: FrameParts) -> Result<(), SendError> {
        self.send(to, channel, frame.into_bytes())
    }

    /// The next event; `None` after [`Transport::shutdown`], once everything delivered before it was taken.
    ///
    /// One task calls this. Two concurrent callers share the events between them.
    ///
    /// # Cancel safety
    /// Cancel safe: an event is either returned or still there for the next call.
    async fn recv(&self) -> Option<Event>;

    /// Appends up to `max` waiting events to `events`, and waits until there is at least one. Returns how many it
    /// moved. That is 0 only if `max` is 0, or [`Transport::recv`] would return `None`.
    ///
    /// The default implementation moves one event. Override it to move many per wake-up.
    ///
    /// # Cancel safety
    /// Cancel safe: every event is either in `events` or still there for the next call.
    async fn recv_many(&self, events: &mut Vec<Event>, max: usize) -> usize {
        if max == 0 {
            return 0;
        }
        let Some(event) = self.recv().await else { return 0 };
        events.push(event);
        1
    }

    /// Stops accepting, flushes what was queued for at most `drain_ms`, closes every link and awaits its own tasks.
    async fn shutdown(&self, drain_ms: u64);

    /// Adds a peer or changes its address, and keeps trying to connect to it. An unchanged address, the local id and
    /// id 0 are ignored.
    fn set_peer(&self, _peer: NodeId, _addr: &str) {}

    /// Removes a peer, closes the sessions to it and drops its queued frames. Links from it stay open.
    fn remove_peer(&self, _peer: NodeId) {}

    /// Sets the cluster id after bootstrap. New links check it; existing links stay open.
    fn set_cluster(&self, _cluster: ClusterId) {}

    /// Every known peer, in the order of the ids.
    fn peers(&self) -> Vec<PeerStatus> {
        Vec::new()
    }

    /// Lists the peers whose main lane to this endpoint is open, in the order of the ids, with the addresses that they
    /// advertise. A link has one direction, so an unknown one can be answered only after [`Transport::set_peer`]. A
    /// transport that overrides that method must override this one too.
    fn inbound_peers(&self) -> Vec<(NodeId, String)> {
        Vec::new()
    }

    /// Whether the main lane to `peer` is connected.
    fn is_connected(&self, peer: NodeId) -> bool {
        self.peers().iter().any(|status| status.peer == peer && status.connected)
    }

    /// Reports that the [`EventSink`] has capacity again, after it rejected events. It may be called at any time.
    fn resume(&self) {}

    /// Sends one request to the member at `addr` and returns its reply. The two ends need not know each other, or be
    /// in the same cluster.
    ///
    /// # Errors
    /// See [`ExchangeError`]. A request above [`EXCHANGE_BYTES_MAX`](crate::EXCHANGE_BYTES_MAX) is not sent.
    ///
    /// # Cancel safety
    /// The other end may act on a cancelled request.
    async fn exchange(&self, _addr: &str, _request: Bytes, _within: Duration) -> Result<Bytes, ExchangeError> {
        Err(ExchangeError::Failed("this transport has no addresses".into()))
    }

    /// The next request from an [`exchange`](Transport::exchange), or `None` after shutdown. A limited number of
    /// requests can wait for this call; further ones are rejected as busy.
    ///
    /// # Cancel safety
    /// Cancel safe.
    async fn recv_exchange(&self) -> Option<Exchange> {
        None
    }

    /// Measures one round trip to a peer, without the time to connect. The peer may receive the probe as an exchange
    /// with an empty request, and must reply to it. `within` limits connecting and the round trip separately.
    ///
    /// # Errors
    /// See [`ExchangeError`].
    async fn round_trip(&self, _peer: &PeerStatus, _within: Duration) -> Result<Duration, ExchangeError> {
        Err(ExchangeError::Failed("this transport does not measure round trips".into()))
    }

    /// The current counters.
    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }
}
