//! A replicated key-value store that speaks etcd v3: revisions, ranges, transactions, leases, watches and compaction.
//!
//! | module | feature | what it is |
//! |---|---|---|
//! | [`mvcc`] | | the operations and their results |
//! | `store` | `replicated` | the store, for `triune-member` |
//! | `api`, `config`, `pb` | `server` (default) | etcd's gRPC services, JSON gateway and health checks, on a port |
//! | `testing` | `testing` | the pure state machine and the private decoders, for tests |
//!
//! The README starts a cluster.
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
pub mod api;
#[cfg(feature = "server")]
pub mod config;
#[cfg_attr(not(feature = "replicated"), allow(unused_imports, reason = "`store` uses them"))]
#[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "`store` and the tests call the rest"))]
pub mod mvcc;
#[cfg(feature = "server")]
pub mod pb;
#[cfg(feature = "replicated")]
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;

#[cfg(feature = "server")]
pub use triune_listener as listener;
#[cfg(feature = "replicated")]
pub use triune_member as member;

#[cfg(all(doctest, feature = "server"))]
#[doc = include_str!("../README.md")]
struct Readme;
