//! The [`Network`] that gives a member a [`TcpTransport`].
//!
//! A member knows only the [`Network`] trait and its own identity. This type adds the operator's settings, and turns
//! both into a [`TcpConfig`].

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;

use super::{Security, TcpConfig, TcpTransport};
use crate::{Binding, Network, NodeId, Transport};

/// One member's port in a TCP network. Addresses have the form `host:port`.
#[derive(Clone, Debug)]
pub struct TcpNetwork {
    /// Where to listen.
    pub listen: SocketAddr,
    /// Applies to all connections, in both directions.
    pub security: Security,
    /// See [`TcpConfig::inbound_max`].
    pub inbound_max: usize,
}

impl TcpNetwork {
    /// Plain TCP with the default limit on connections.
    pub fn new(listen: SocketAddr) -> Self {
        let TcpConfig { security, inbound_max, .. } = TcpConfig::new(NodeId(0));
        Self { listen, security, inbound_max }
    }

    pub(crate) fn config(&self, binding: Binding) -> TcpConfig {
        let defaults = TcpConfig::new(binding.node);
        TcpConfig {
            cluster: binding.cluster,
            require_cluster: true,
            name: binding.name,
            listen: self.listen,
            advertise: binding.advertise,
            security: self.security.clone(),
            frame_bytes_max: binding.frame_bytes_max,
            // The largest frame must fit behind an ordinary backlog.
            queue_bytes_max: defaults.queue_bytes_max.saturating_add(binding.frame_bytes_max),
            inbound_max: self.inbound_max,
            seed: binding.seed,
            sink: Some(binding.sink),
            ..defaults
        }
    }
}

#[async_trait]
impl Network for TcpNetwork {
    /// The error is a [`BindError`](super::BindError).
    async fn bind(&self, binding: Binding) -> Result<Arc<dyn Transport>, Box<dyn Error + Send + Sync>> {
        Ok(Arc::new(TcpTransport::bind(self.config(binding)).await?))
    }
}
