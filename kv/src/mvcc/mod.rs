//! A multi-version key-value store with etcd's semantics, as a pure state machine.
//!
//! Every write that changes a key creates a *revision*, and old revisions stay readable until a *compaction*. Changes
//! stay in memory until a *flush* writes them to the disk. After a compaction, the *sweep* removes the old rows, some
//! with each flush.
//!
//! One thread owns a [`Store`], its [`WatcherHub`] and its [`LeaseClock`]:
//!
//! | to | call |
//! |---|---|
//! | start | [`Store::open`], then replay the log from the entry after [`Store::applied`] |
//! | validate a request | [`check_put`], [`check_range`], [`check_delete_range`], [`check_txn`], [`floor_ttl`] |
//! | apply an entry | [`Store::apply_put`] and its like, then [`WatcherHub::notify`]; or [`Store::skip`] |
//! | read | [`Store::range`], [`Store::hash_kv`] |
//! | flush | [`Store::take_flush`], commit the batch, then [`Store::flushed`] or [`Store::flush_refused`] |
//! | watch | [`WatcherHub::open_stream`], [`WatcherHub::create`], [`WatcherHub::catch_up`], [`WatcherHub::poll`] |
//! | expire leases | [`LeaseClock::promote`] at the leader, [`LeaseClock::renew`], [`LeaseClock::expired`] |
//! | install a snapshot | import the rows of [`Store::tables`], open again, then [`WatcherHub::resync`] |
//!
//! These calls run to their end. The module `store` uses forms of them that pause when a [`Budget`] is spent.

mod apply;
mod budget;

mod check_request;
mod cursor;
mod digest;
mod error;
mod estimate;
mod hash;
mod index;
mod lease;
mod op;
mod outcome;
mod range;
mod reader;
mod revision;
mod rows;
mod store;
mod tail;
mod txn;
mod watch;
mod write;

#[cfg(test)]
mod tests;

pub use apply::ApplyResult;
pub use budget::Budget;
pub use check_request::{RequestLimits, check_delete_range, check_put, check_range, check_txn, floor_ttl};
pub use error::{
    ApplyError, CompactError, LeaseGrantError, LeaseRevokeError, NoRefusal, OpenError, PutError, RangeError,
    RequestError, TxnError,
};

pub use lease::{Lease, LeaseClock, LeaseTable, Renewal};
pub use op::{
    CompactOp, Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeOp, KeyValue, LeaseCheckpoint,
    LeaseCheckpointOp, LeaseGrantOp, LeaseId, LeaseRevokeOp, PutOp, RangeOp, Request, RequestOp, Revision, SortOrder,
    SortTarget, TxnOp, prefix_end,
};
pub use outcome::{
    Applied, CompactResult, DeleteRangeResult, Event, EventKind, Events, HashKv, LeaseCheckpointResult,
    LeaseGrantResult, LeaseRevokeResult, OpResult, PutResult, RangeResult, TxnResult,
};

pub use rows::{LeaseRow, MarkRow, Tables};
pub use store::{FlushBatch, FlushMark, Store, StoreLimits};

pub use watch::{CancelReason, StreamKey, WATCH_ID_NONE, WatchCreate, WatchId, WatchLimits, WatchResponse, WatcherHub};

#[cfg(feature = "replicated")]
pub(crate) use self::{check_request::check_sequence, hash::HashWalk};
#[cfg(any(test, feature = "replicated"))]
pub(crate) use self::{
    range::{RangeScan, RangeStep},
    store::HistoryPin,
    txn::TxnScan,
    write::{DeleteWrite, RevokeWrite, TxnWrite, WriteStep},
};
