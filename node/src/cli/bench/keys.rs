//! The keys of a benchmark, and the methods that read them.

use bytes::Bytes;

pub(super) fn key(number: u32) -> Bytes {
    Bytes::from(format!("{PREFIX}{number:010}"))
}

/// The prefix of every key that this tool writes.
pub(super) const PREFIX: &str = "bench/";

/// The first key after all that start with [`PREFIX`].
pub(super) const PREFIX_END: &str = "bench0";

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";

pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
