//! The coherence messages for near caches and client-side caches.
//!
//! A member requests a near-cache entry with a `NearCacheRequest`, and the owner sends a `Recall` before the key
//! changes. The owner also sends `Changes` to the members that have clients with `CLIENT TRACKING`. The protocols are
//! in `api/clients/near_cache.rs` and `api/clients/tracking/`.

use bytes::Bytes;
use prost::Message;

use crate::{Batch, ChangedKeys, Command};

/// A member's request for a near-cache entry. The owner fills in the entry and sends it back.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NearCacheRequest {
    /// The read whose reply is wanted: one command.
    #[prost(message, required, tag = "1")]
    pub(crate) read: Batch,
    /// When the member sent the request, by its own clock.
    #[prost(uint64, tag = "2")]
    pub(crate) requested_at_ns: u64,
    /// The key that the command reads. The owner sets this field and the following ones.
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) reply: Vec<u8>,
    /// The entry's TTL, counted from `requested_at_ns`.
    #[prost(uint64, tag = "5")]
    pub(crate) ttl_ns: u64,
}

/// The owner's request to drop all near-cache entries of a key. The member drops them and sends the same message back.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Recall {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// When the entries would expire. It distinguishes a late acknowledgement from that of a later recall of the same
    /// key.
    #[prost(uint64, tag = "2")]
    pub(crate) until_ns: u64,
}

/// Identifies a client with `CLIENT TRACKING`. It is random, so that the trackers of all members differ.
pub(crate) type TrackerId = u64;

/// Keys that have changed.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Changes {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
    /// Whether any key may have changed.
    #[prost(bool, tag = "2")]
    pub(crate) all: bool,
    /// The tracker of the client that wrote them.
    #[prost(fixed64, optional, tag = "3")]
    pub(crate) by: Option<TrackerId>,
}

impl Changes {
    /// Converts a keyspace's report.
    pub(crate) fn of(keys: ChangedKeys) -> Vec<Self> {
        let mut list = Vec::new();
        for (key, by) in keys.into_changes() {
            Self::append(&mut list, key, by);
        }
        list
    }

    /// Adds a key, or all keys. Consecutive changes by the same client share an element.
    pub(crate) fn append(list: &mut Vec<Self>, key: Option<Bytes>, by: Option<TrackerId>) {
        let mut last = list.pop_if(|last| last.by == by).unwrap_or(Self { by, ..Self::default() });
        match key {
            Some(key) => last.keys.push(key),
            None => last.all = true,
        }
        list.push(last);
    }
}

/// Returns the key of a short request whose reply depends only on that key's value.
pub(crate) fn cacheable_key<'a>(command: &Command, args: &[&'a [u8]]) -> Option<&'a [u8]> {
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

/// The largest value, and the largest reply, that a near cache may hold.
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 10;

/// The largest request whose reply a near cache may hold.
pub(crate) const REQUEST_BYTES_MAX: usize = 512;
