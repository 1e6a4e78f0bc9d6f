//! The `Network` trait: how a member gets its [`Transport`] without knowing which kind it is.

use std::error::Error;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;

use crate::{ClusterId, EventSink, NodeId, Transport};

/// Creates a member's transport. The application chooses the network; the member binds it once it knows its identity.
///
/// The transport implements every method of [`Transport`]. It opens a link to a peer only if
/// 1. [`Transport::set_peer`] has named the peer and its address,
/// 2. the member at that address has the peer's id, and
/// 3. both ends have the same cluster id, which is not 0.
#[async_trait]
pub trait Network: Debug + Send + Sync {
    /// Starts to accept links and exchanges. After [`Transport::shutdown`], the same id and address can be bound again.
    ///
    /// # Errors
    /// If the address is in use or the binding is invalid. The error is meant for the operator.
    async fn bind(&self, binding: Binding) -> Result<Arc<dyn Transport>, Box<dyn Error + Send + Sync>>;
}

/// The identity and settings with which a member binds a [`Network`].
#[derive(Clone)]
pub struct Binding {
    /// The member's disk id; never 0.
    pub node: NodeId,
    /// The member's cluster, or 0 until [`Transport::set_cluster`] is called.
    pub cluster: ClusterId,
    /// The member's name, for the logs of its peers.
    pub name: String,
    /// The address at which peers reach the member.
    pub advertise: String,
    /// The largest frame that is sent or accepted.
    pub frame_bytes_max: usize,
    /// Seeds the jitter of the reconnect backoff.
    pub seed: u64,
    /// Receives all events, in place of [`Transport::recv`].
    pub sink: Arc<dyn EventSink>,
}
