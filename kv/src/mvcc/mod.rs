//! The operations, results and rows of a multi-version key-value store with etcd's semantics.
//!
//! Every write that changes a key creates a revision, and old revisions stay readable until they are compacted. Changes
//! stay in memory until they are flushed to disk. After a compaction, garbage collection (GC) removes the obsolete
//! rows, some with each flush.
//!
//! 1. Responses, errors, digest, quota bytes and hash depend only on the log, not on crashes or on when a member
//!    flushes and collects (`tests/model.rs`).
//! 2. The disk holds the state after exactly one index.
//! 3. A watch receives every event in its range once and in order, or learns the oldest available revision. A revision
//!    is split only on request (`tests/watch.rs`).
//! 4. The hash matches etcd's for the same history (`tests/edge_cases.rs`).

// The state machine is private. `crate::testing` exports a part of it.
//
// One thread owns a `Store`, its `WatcherHub` and its `LeaseClock`:
//
// | to | call |
// |---|---|
// | start | `Store::open`, then replay the log from the entry after `Store::applied` |
// | validate a request | `check_put`, `check_range`, `check_delete_range`, `check_txn`, `floor_ttl` |
// | apply an entry | `Store::apply_put` and similar, then `WatcherHub::notify`; or `Store::skip` |
// | read | `Store::range`, `Store::hash_kv` |
// | flush | `Store::take_flush`, commit the batch, then `Store::flushed` or `Store::flush_rejected` |
// | watch | `WatcherHub::open_stream`, `WatcherHub::create`, `WatcherHub::catch_up`, `WatcherHub::poll` |
// | expire leases | `LeaseClock::promote` at the leader, `LeaseClock::renew`, `LeaseClock::expired` |
// | install a snapshot | import the rows of `Store::tables`, open again, then `WatcherHub::resync` |
//
// These calls run to completion. The module `store` uses forms of them that pause when a `Budget` is spent.
//
// The duties of that thread:
// 1. Validate each request before proposing it (`check_put` and similar). Raise lease TTLs to the minimum.
// 2. Apply the same entries in index order on every member. Continue after a rejected request; stop after a storage
//    error.
// 3. Pass the events of each applied entry to `WatcherHub::notify` immediately.
// 4. Between entries, take a batch (`Store::take_flush`), commit it in the background, and report it
//    (`Store::flushed`). Keep the log after `Store::durable`.
// 5. Drive `LeaseClock` only on the leader, and propose the revocations that it returns.
// 6. Poll a stream when its client can accept more. Stop reading requests from a client that does not read its
//    responses.

pub(crate) mod apply;
mod budget;

pub(crate) mod check_request;
mod cursor;
mod deletion;
mod digest;
pub(crate) mod error;
mod estimate;
mod hash;
mod history;
mod index;
pub(crate) mod lease;
mod op;
pub(crate) mod outcome;
mod range;
mod reader;
mod revision;
mod rows;
pub(crate) mod store;
mod tail;
mod txn;
pub(crate) mod watch;
mod write;

#[cfg(test)]
mod tests;

pub use error::{
    ApplyError, CompactError, LeaseGrantError, NoRejection, OpenError, PutError, RangeError, RequestError, TxnError,
};
pub use history::etcd_rows;
pub use op::{
    CompactOp, Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeOp, KeyValue, LeaseCheckpoint,
    LeaseCheckpointOp, LeaseGrantOp, LeaseId, LeaseRevokeOp, PutOp, RangeOp, Request, RequestOp, Revision, SortOrder,
    SortTarget, TxnOp, prefix_end,
};
pub use outcome::{DeleteRangeResult, Event, EventKind, Events, OpResult, PutResult, RangeResult, TxnResult};
pub use rows::{LeaseRow, MetaRow, Tables};
pub use watch::{CancelReason, Outgoing, WATCH_ID_NONE, WatchCreate, WatchId, WatchResponse};

#[cfg(test)]
pub(crate) use apply::ApplyResult;
pub(crate) use budget::Budget;
pub(crate) use check_request::{
    RequestLimits, check_delete_range, check_put, check_range, check_sequence, check_txn, floor_ttl,
};
pub(crate) use deletion::DeletedKvs;
pub(crate) use error::LeaseRevokeError;
pub(crate) use hash::HashWalk;
pub(crate) use lease::{LeaseClock, Renewal};
pub(crate) use outcome::{Applied, HashKv};
pub(crate) use range::{RangeScan, RangeStep};
#[cfg(test)]
pub(crate) use store::FlushBatch;
pub(crate) use store::{FlushToken, HistoryPin, Store, StoreLimits};
pub(crate) use txn::TxnScan;
pub(crate) use watch::{StreamKey, WatchLimits, WatcherHub};
#[cfg(test)]
pub(crate) use write::WriteStep;
pub(crate) use write::{DeleteWrite, RevokeWrite, TxnWrite};
