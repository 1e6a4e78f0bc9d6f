//! The messages that keep copies of values up to date: near copies at members, and the caches of tracking clients.

use bytes::Bytes;
use prost::Message;

use crate::{Batch, Command};

/// Asks for a copy, and carries it back.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Loan {
    /// One command.
    #[prost(message, required, tag = "1")]
    pub(crate) read: Batch,
    /// By the borrower's clock.
    #[prost(uint64, tag = "2")]
    pub(crate) asked_at_ns: u64,
    /// The owner sets this field and the following ones.
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) reply: Vec<u8>,
    #[prost(uint64, tag = "5")]
    pub(crate) life_ns: u64,
}

/// Demands that all copies of a key are dropped, and comes back when they are.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Recall {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// Tells a late answer from the answer to a later recall of the same key.
    #[prost(uint64, tag = "2")]
    pub(crate) until_ns: u64,
}

/// Random, so that the trackers of all members differ.
pub(crate) type TrackerId = u64;

/// Keys that have changed.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Changes {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
    /// Any key may have changed.
    #[prost(bool, tag = "2")]
    pub(crate) all: bool,
    /// The tracker of the client that wrote them.
    #[prost(fixed64, optional, tag = "3")]
    pub(crate) by: Option<TrackerId>,
}

impl Changes {
    /// Adds a key, or all keys. Consecutive changes by the same client share an element.
    pub(crate) fn append(list: &mut Vec<Self>, key: Option<Bytes>, by: Option<TrackerId>) {
        let mut last = list.pop_if(|last| last.by == by).unwrap_or(Self { by, ..Self::default() });
        last.all |= key.is_none();
        last.keys.extend(key);
        list.push(last);
    }
}

/// Returns the key of a short request whose reply depends only on that key's value.
pub(crate) fn lendable_key<'a>(command: &Command, args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let is_lendable = match command.name {
        "get" | "strlen" | "getrange" | "getbit" | "hget" | "hmget" | "hgetall" | "hexists" | "hlen" => true,
        "lindex" | "lrange" | "llen" | "sismember" | "smembers" | "scard" => true,
        "zscore" | "zrank" | "zrevrank" | "zrange" | "zrevrange" | "zcard" => true,
        "exists" | "mget" => args.len() == 2,
        _ => false,
    };
    let is_short = || args.iter().map(|arg| arg.len() + 8).sum::<usize>() <= REQUEST_BYTES_MAX;
    args.get(1).copied().filter(|_| is_lendable && is_short())
}

/// Larger values and replies are not lent.
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 10;

pub(crate) const REQUEST_BYTES_MAX: usize = 512;
