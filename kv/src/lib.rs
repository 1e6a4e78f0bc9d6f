//! A replicated key-value store that speaks etcd v3: revisions, ranges, transactions, leases, watches and compaction.
//!
//! | module | feature | what it is |
//! |---|---|---|
//! | [`mvcc`] | | the model: a pure state machine, for any log |
//! | `store` | `replicated` | the model as a store of `triune-member` |
//! | `api`, `config`, `pb` | `server` (default) | etcd's gRPC services, JSON gateway and health checks, on a port |
//!
//! The README starts a cluster.
//!
//! # The model
//! A replicated store must compute the same state on every member, serve historical reads, and deliver each change to
//! watchers once and in order, even with slow disks and clients. [`mvcc`] does this as one pure state machine. The
//! embedder supplies the log, the clock and the disk. The *hub* routes events to watches. A *flush* writes the changes
//! to the disk, and the *sweep* removes compacted rows from it.
//!
//! **Duties of its embedder.**
//! 1. Validate each request before proposing it ([`mvcc::check_put`] and similar). Raise lease TTLs to the minimum.
//! 2. Apply the same entries in index order on every member. Continue after a rejected request; stop after a storage
//!    error.
//! 3. Hand the events of each apply to the hub at once, [`mvcc::WatcherHub::notify`].
//! 4. Between entries, take a batch ([`mvcc::Store::take_flush`]), commit it in the background, and report it
//!    ([`mvcc::Store::flushed`]). Keep the log after [`mvcc::Store::durable`].
//! 5. Drive [`mvcc::LeaseClock`] at the leader alone, and propose the revokes it asks for.
//! 6. Poll a stream when its client has room. Stop reading requests from a client that does not read its responses.
//!
//! **Its guarantees.** Responses, errors, digest, quota bytes and hash depend only on the log, not on flushes, sweeps
//! or crashes (`mvcc/tests/model.rs`). The disk holds the state after exactly one index. A watch receives every event
//! in its range once and in order, or learns the oldest available revision; a revision is split only on request
//! (`mvcc/tests/watch.rs`). [`mvcc::Store::hash_kv`] matches etcd for the same history (`mvcc/tests/fine_points.rs`).
//! **Limits.** Members flush and sweep at different times. The watches of a stream are not ordered relative to each
//! other.
//!
//! ```
//! use std::sync::Arc;
//! use triune_storage::{Index, MemStore, OrderedStore, Table};
//! use triune_kv::mvcc::{PutOp, RangeOp, Store, StoreLimits, Tables};
//!
//! let disk = Arc::new(MemStore::default());
//! let tables = Tables { revisions: Table(1), leases: Table(2), mark: Table(3) };
//! let mut store = Store::open(disk.clone(), tables, StoreLimits::default())?;
//! for (index, value) in [(1, "red"), (2, "blue")] {
//!     let put = PutOp { key: "colour".into(), value: value.into(), ..PutOp::default() };
//!     store.apply_put(Index(index), &put)?;
//! }
//! let then = RangeOp { key: "colour".into(), revision: 2, ..RangeOp::default() };
//! assert_eq!(store.range(&then)?.kvs[0].value, "red");
//! if let Some(flush) = store.take_flush() {
//!     disk.commit(flush.batch)?;
//!     store.flushed(flush.mark);
//! }
//! assert_eq!(Store::open(disk, tables, StoreLimits::default())?.revision(), 3);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(feature = "server")]
pub mod api;
#[cfg(feature = "server")]
pub mod config;
#[cfg_attr(not(feature = "replicated"), allow(dead_code, reason = "only `store` works in slices"))]
pub mod mvcc;
#[cfg(feature = "server")]
pub mod pb;
#[cfg(feature = "replicated")]
pub mod store;

#[cfg(feature = "server")]
pub use triune_listener as listener;
#[cfg(feature = "replicated")]
pub use triune_member as member;

#[cfg(all(doctest, feature = "server"))]
#[doc = include_str!("../README.md")]
struct Readme;
