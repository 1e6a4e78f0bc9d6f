//! A message of `PUBLISH` or `SPUBLISH`, as it travels between members and in the log.

use bytes::Bytes;

/// A published message.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Publication {
    /// Whether it comes from `SPUBLISH`, whose messages match no pattern.
    #[prost(bool, tag = "1")]
    pub(crate) sharded: bool,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) channel: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) payload: Bytes,
    /// Whether it is a keyspace notification. Only some members report one on their cluster port.
    #[prost(bool, tag = "4")]
    pub(crate) is_key_event: bool,
}

impl Publication {
    /// A message that a client or a script publishes.
    pub(crate) const fn new(sharded: bool, channel: Bytes, payload: Bytes) -> Self {
        Self { sharded, channel, payload, is_key_event: false }
    }
}
