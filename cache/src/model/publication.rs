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
}
