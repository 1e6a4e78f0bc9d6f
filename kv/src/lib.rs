//! A replicated key-value store that speaks etcd v3: revisions, ranges, transactions, leases, watches and compaction.
//!
//! Start at `add`, which adds the store to a member and returns its `Client`. The client has typed keys, watches, locks
//! and elections. `listen` also opens a port for etcd's clients. All of them need the default feature `server`.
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

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod api;
#[cfg(feature = "server")]
mod client;
#[cfg(feature = "server")]
pub mod config;
#[cfg_attr(not(feature = "replicated"), allow(unused_imports, reason = "`store` uses them"))]
#[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "`store` and the tests call the rest"))]
#[doc(hidden)]
pub mod mvcc;
#[cfg(feature = "server")]
pub mod pb;
#[cfg(feature = "server")]
mod setup;
#[cfg(feature = "replicated")]
#[doc(hidden)]
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;

#[cfg(feature = "server")]
pub use triune_listener as listener;
#[cfg(feature = "replicated")]
pub use triune_member as member;
#[cfg(feature = "server")]
pub use triune_member::{DecodeError, Error, ErrorKind, codec};

#[cfg(feature = "server")]
#[doc(inline)]
pub use api::channel::Channel;
#[cfg(feature = "server")]
pub use client::{Change, Client, Entry, Kv, KvStream, Leader, Lock, Write};
#[cfg(feature = "server")]
pub use setup::{add, add_with, listen, listen_advertising};
#[cfg(feature = "replicated")]
#[doc(inline)]
pub use store::limits;

#[cfg(all(doctest, feature = "server"))]
#[doc = include_str!("../README.md")]
struct Readme;
