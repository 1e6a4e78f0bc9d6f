//! One request and one reply between two addresses, outside any cluster. Members use it to form or join a cluster.

use std::error::Error;
use std::fmt;

use bytes::Bytes;

/// The size limit of the request and of the reply of an exchange.
pub const EXCHANGE_BYTES_MAX: usize = 64 << 10;

/// A request from [`Transport::exchange`](crate::Transport::exchange). Dropping it rejects the request as busy.
pub struct Exchange {
    /// The sender's address, for logs.
    pub from: String,
    /// The request's bytes. Empty for the probe of [`Transport::round_trip`](crate::Transport::round_trip).
    pub request: Bytes,
    reply: Box<dyn FnOnce(Bytes) + Send + Sync>,
}

impl Exchange {
    /// For implementations of a transport. `reply` passes the reply to the sender, and must not block.
    pub fn new(from: String, request: Bytes, reply: impl FnOnce(Bytes) + Send + Sync + 'static) -> Self {
        Self { from, request, reply: Box::new(reply) }
    }

    /// Sends `reply`, truncated to [`EXCHANGE_BYTES_MAX`]. Does nothing if the sender no longer waits.
    pub fn reply(self, mut reply: Bytes) {
        reply.truncate(EXCHANGE_BYTES_MAX);
        (self.reply)(reply);
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").field("from", &self.from).field("request", &self.request).finish_non_exhaustive()
    }
}

/// Why an exchange has no reply. The other end may have acted on the request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExchangeError {
    /// The request timed out. Retry.
    #[error("timed out waiting for the peer")]
    Timeout,
    /// The other end is unreachable or rejected the request. Log the transport's own error, and retry.
    #[error(transparent)]
    Failed(Box<dyn Error + Send + Sync>),
}
