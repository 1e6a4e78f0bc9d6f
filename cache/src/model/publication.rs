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
    #[prost(enumeration = "PublicationKind", tag = "4")]
    pub(crate) kind: i32,
}

/// Which ports deliver a [`Publication`].
///
/// The cluster port shows one database, as number 0. Only some members report a keyspace event there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum PublicationKind {
    /// The message of a client or a script, for both ports.
    Message = 0,
    /// A keyspace event that has the same channel on both ports.
    Event = 1,
    /// A keyspace event for the standalone port.
    StandaloneEvent = 2,
    /// A keyspace event for the cluster port.
    ClusterEvent = 3,
}

impl Publication {
    /// A message that a client or a script publishes.
    pub(crate) const fn new(sharded: bool, channel: Bytes, payload: Bytes) -> Self {
        Self { sharded, channel, payload, kind: PublicationKind::Message as i32 }
    }
}
