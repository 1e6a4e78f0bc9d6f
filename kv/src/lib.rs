//! A replicated key-value store that speaks etcd v3: revisions, ranges, transactions, leases, watches and compaction.
//!
//! Start at `add`, which adds the store to a member and returns its `Client`. The client has typed keys, watches, locks
//! and elections. `listen` also opens a port for etcd's clients.
//!
//! The README has a whole program.
//!
//! # Guarantees
//! Responses, errors, digest, quota bytes and hash depend only on the log, not on crashes or on when a member writes to
//! its disk (`mvcc/tests/model.rs`). The disk holds the state after exactly one index. A watch receives every event in
//! its range once and in order, or learns the oldest available revision; a revision is split only on request
//! (`mvcc/tests/watch.rs`). The hash matches etcd's for the same history (`mvcc/tests/edge_cases.rs`).
//!
//! # Limits
//! Members write to their disks and remove compacted rows at different times. The watches of a stream are not ordered
//! relative to each other.

#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports these items"))]

mod api;
mod client;
pub mod config;
#[doc(hidden)]
pub mod internal;
mod mvcc;
pub mod pb;
mod setup;
mod store;
#[cfg(feature = "testing")]
pub mod testing;

pub use triune_listener as listener;
pub use triune_member as member;
pub use triune_member::{DecodeError, Error, ErrorKind, codec};

pub use api::channel::Channel;
pub use client::{Change, Client, Entry, Kv, KvStream, Leader, Lock, Write};
pub use setup::{add, listen, listen_advertising};
pub use store::limits;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
