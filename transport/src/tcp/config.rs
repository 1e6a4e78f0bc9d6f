//! The settings of a [`TcpTransport`](super::TcpTransport).

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;

use super::Security;
use super::hello::Hello;
use crate::{ClusterId, EventSink, NodeId};

/// Identity, limits and timings. Start from [`TcpConfig::new`].
#[derive(Clone)]
pub struct TcpConfig {
    /// This member's disk id; never 0.
    pub local: NodeId,
    /// This member's cluster. 0 before bootstrap; set it later with [`set_cluster`](crate::Transport::set_cluster).
    pub cluster: ClusterId,
    /// Reject links where either end has no cluster yet. Exchanges are still served. Default false.
    pub require_cluster: bool,
    /// This member's name, for the other end's logs.
    pub name: String,
    /// Where to listen. Port 0 picks one; see [`local_addr`](super::TcpTransport::local_addr).
    pub listen: SocketAddr,
    /// Where peers can reach this member; empty for the address it listens on.
    pub advertise: String,
    /// Applies to links and exchanges, in both directions. Default: plain TCP.
    pub security: Security,
    /// Opaque bytes sent in every link's hello.
    pub hello_payload: Bytes,
    /// The largest frame, in bytes, sent or received. Default 16 MiB; below 4 GiB.
    pub frame_bytes_max: usize,
    /// Frames that may wait for one peer on one channel. Default 4096.
    pub queue_frames_max: usize,
    /// Bytes that may wait for one peer on one channel; an empty queue accepts any frame. Default 32 MiB.
    pub queue_bytes_max: usize,
    /// Received events that may wait for `recv`. A batch of one read may exceed it. Default 8192.
    pub inbox_events_max: usize,
    /// Received bytes that may wait for `recv`. A batch of one read may exceed it. Default 64 MiB.
    pub inbox_bytes_max: usize,
    /// Maximum inbound connections. At the limit, a new one replaces the oldest that has not sent a hello, or is
    /// closed. Default 256.
    pub inbound_max: usize,
    /// Exchanges that may wait for [`recv_exchange`](crate::Transport::recv_exchange). Default 64.
    pub exchanges_max: usize,
    /// The handshake timeout, in ms. Default 10,000.
    pub handshake_ms: u64,
    /// How long one address may take to connect, and then for the TLS handshake, in ms. Default 2,000.
    pub connect_ms: u64,
    /// The initial reconnect backoff, in ms. It doubles with each failure. Default 50.
    pub backoff_ms_min: u64,
    /// The maximum backoff, in ms. Half of each backoff is random jitter. Default 1,000.
    pub backoff_ms_max: u64,
    /// Close a connection if sent bytes stay unacknowledged, or writes block, for this many ms. Default 5,000: longer
    /// than an election and far shorter than TCP's own timeout.
    pub stall_ms: u64,
    /// Seeds the jitter.
    pub seed: u64,
    /// If set, receives the events instead of `recv`.
    pub sink: Option<Arc<dyn EventSink>>,
}

/// Why a configuration is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// `local` is 0, which is reserved.
    #[error("the local node id must not be 0")]
    LocalIdZero,
    /// A limit or a time is 0.
    #[error("{0} must be at least 1")]
    Zero(&'static str),
    /// `frame_bytes_max` does not fit the length field.
    #[error("frame_bytes_max is {0}, above 4 GiB")]
    FrameBytesMax(usize),
    /// `backoff_ms_min` exceeds `backoff_ms_max`.
    #[error("backoff_ms_min exceeds backoff_ms_max")]
    Backoff,
    /// Name, advertised address or payload exceed their limits in a hello.
    #[error("name, advertise or hello_payload exceed their limits")]
    HelloTooLarge,
}

impl TcpConfig {
    /// The defaults, listening on a free loopback port.
    pub fn new(local: NodeId) -> Self {
        Self {
            local,
            cluster: ClusterId(0),
            require_cluster: false,
            name: String::new(),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            advertise: String::new(),
            security: Security::Plain,
            hello_payload: Bytes::new(),
            frame_bytes_max: 16 << 20,
            queue_frames_max: 4096,
            queue_bytes_max: 32 << 20,
            inbox_events_max: 8192,
            inbox_bytes_max: 64 << 20,
            inbound_max: 256,
            exchanges_max: 64,
            handshake_ms: 10_000,
            connect_ms: 2_000,
            backoff_ms_min: 50,
            backoff_ms_max: 1_000,
            stall_ms: 5_000,
            seed: 0,
            sink: None,
        }
    }

    /// Checks the ranges of the fields and their relations.
    ///
    /// # Errors
    /// The first invalid setting; see [`ConfigError`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.local == NodeId(0) {
            return Err(ConfigError::LocalIdZero);
        }

        let positive = [
            ("frame_bytes_max", self.frame_bytes_max as u64),
            ("queue_frames_max", self.queue_frames_max as u64),
            ("queue_bytes_max", self.queue_bytes_max as u64),
            ("inbox_events_max", self.inbox_events_max as u64),
            ("inbox_bytes_max", self.inbox_bytes_max as u64),
            ("inbound_max", self.inbound_max as u64),
            ("exchanges_max", self.exchanges_max as u64),
            ("handshake_ms", self.handshake_ms),
            ("connect_ms", self.connect_ms),
            ("backoff_ms_min", self.backoff_ms_min),
            ("stall_ms", self.stall_ms),
        ];
        if let Some((name, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(ConfigError::Zero(name));
        }
        if u32::try_from(self.frame_bytes_max).is_err() {
            return Err(ConfigError::FrameBytesMax(self.frame_bytes_max));
        }
        if self.backoff_ms_min > self.backoff_ms_max {
            return Err(ConfigError::Backoff);
        }
        if !self.hello(ClusterId(0), NodeId(0), SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).fits() {
            return Err(ConfigError::HelloTooLarge);
        }
        Ok(())
    }

    /// Builds this member's hello. `bound` is the address that it listens on.
    pub(super) fn hello(&self, cluster: ClusterId, expect: NodeId, bound: SocketAddr) -> Hello {
        let peer_addr = if self.advertise.is_empty() { bound.to_string() } else { self.advertise.clone() };
        let payload = self.hello_payload.clone();
        Hello { cluster, node: self.local, expect, name: self.name.clone(), peer_addr, payload }
    }
}

impl fmt::Debug for TcpConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpConfig")
            .field("local", &self.local)
            .field("cluster", &self.cluster)
            .field("listen", &self.listen)
            .field("advertise", &self.advertise)
            .finish_non_exhaustive()
    }
}
