//! The protocol of [`tcp`](crate::tcp) inside gRPC calls, for networks that carry only HTTP/2.
//!
//! ```proto
//! package triune.peer.v1;
//!
//! service Peer {
//!   rpc Connect(stream google.protobuf.BytesValue) returns (stream google.protobuf.BytesValue);
//! }
//! ```
//! One call takes the place of one TCP connection. Its messages, joined together, are the same hello and frames; the
//! boundaries between messages have no meaning. The guarantees and counters are therefore those of `tcp`.
//!
//! 1. A member dials a new connection for each call, so a snapshot never shares one with heartbeats.
//! 2. A member accepts many calls on one connection, because a proxy may merge them. Each has its own flow control.
//!    `inbound_max` counts connections, and each may have 128 calls. A hostile client can therefore take up to 128
//!    times as much memory as with TCP. Use TLS unless you trust the network.
//! 3. All members of a cluster must use the same kind of network.
//!
//! **Proxies.** A member advertises an address that the proxy routes to that member alone. Calls last as long as their
//! link and may be silent in either direction, so disable the proxy's timeouts for requests and idle streams. Enable
//! its HTTP/2 keepalive in both directions, because a member only notices the death of the proxy. A proxy that
//! terminates TLS needs a member's certificate.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;

use self::tunnel::Tunnel;
use crate::tcp::{BindError, Security, TcpConfig, TcpNetwork, TcpTransport};
use crate::{Binding, Network, Transport};

mod tunnel;

/// One member's port in a gRPC network. Addresses have the form `host:port`.
#[derive(Clone, Debug)]
pub struct GrpcNetwork {
    /// Where to listen.
    pub listen: SocketAddr,
    /// Applies to all connections, in both directions. TLS negotiates `h2`.
    pub security: Security,
    /// See [`TcpConfig::inbound_max`]. Each connection may carry up to 128 calls.
    pub inbound_max: usize,
}

impl GrpcNetwork {
    /// HTTP/2 without TLS, with the default limit on connections.
    pub fn new(listen: SocketAddr) -> Self {
        let TcpNetwork { listen, security, inbound_max } = TcpNetwork::new(listen);
        Self { listen, security, inbound_max }
    }
}

#[async_trait]
impl Network for GrpcNetwork {
    /// The error is a [`BindError`].
    async fn bind(&self, binding: Binding) -> Result<Arc<dyn Transport>, Box<dyn Error + Send + Sync>> {
        let Self { listen, security, inbound_max } = self.clone();
        Ok(Arc::new(bind(TcpNetwork { listen, security, inbound_max }.config(binding)).await?))
    }
}

/// Like [`TcpTransport::bind`], for a transport whose connections carry gRPC.
///
/// # Errors
/// See [`BindError`].
pub async fn bind(config: TcpConfig) -> Result<TcpTransport, BindError> {
    let tunnel = Box::new(Tunnel::new(&config));
    TcpTransport::bind_with(config, tunnel).await
}
