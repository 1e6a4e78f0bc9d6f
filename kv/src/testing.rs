//! What only tests, benchmarks, simulators and fuzzers need. It needs the feature `testing`, and may change in any
//! version.
//!
//! [`Store`] is the pure state machine. Its caller supplies the log and the disk:
//!
//! ```
//! use std::sync::Arc;
//! use triune_storage::{Index, MemStore, OrderedStore, Table};
//! use triune_kv::internal::mvcc::{PutOp, RangeOp, Tables};
//! use triune_kv::testing::{Store, StoreLimits};
//!
//! let disk = Arc::new(MemStore::default());
//! let tables = Tables { revisions: Table(1), leases: Table(2), meta: Table(3) };
//! let mut store = Store::open(disk.clone(), tables, StoreLimits::default())?;
//! for (index, value) in [(1, "red"), (2, "blue")] {
//!     let put = PutOp { key: "colour".into(), value: value.into(), ..PutOp::default() };
//!     store.apply_put(Index(index), &put)?;
//! }
//! let then = RangeOp { key: "colour".into(), revision: 2, ..RangeOp::default() };
//! assert_eq!(store.range(&then)?.kvs[0].value, "red");
//! if let Some(flush) = store.take_flush() {
//!     disk.commit(flush.batch)?;
//!     store.flushed(flush.token);
//! }
//! assert_eq!(Store::open(disk, tables, StoreLimits::default())?.revision(), 3);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use triune_member::settings::Invalid;

pub use crate::api::extension::spans_stores;
use crate::config::Settings;
pub use crate::mvcc::apply::ApplyResult;
pub use crate::mvcc::check_request::{RequestLimits, check_delete_range, check_put, check_range, check_txn};
pub use crate::mvcc::lease::LeaseTable;
pub use crate::mvcc::outcome::{Applied, CompactResult, LeaseGrantResult};
pub use crate::mvcc::store::{FlushBatch, FlushToken, Store, StoreLimits};
pub use crate::mvcc::watch::{StreamKey, WatchLimits, WatcherHub};
use crate::store::KvStore;
pub use crate::store::compactor::CompactionPolicy;
pub use crate::store::watch::WATCH_CREDIT_BYTES;

/// The API's private decoders.
pub mod fuzz {
    pub use crate::api::fuzz::{json_request, rewrite_authority, timeout, txn};
}

/// Returns the replicated state of a member's store.
pub const fn model(kv: &KvStore) -> &Store {
    &kv.store
}

/// Returns what automatic compaction keeps, or `None` if it is off.
///
/// # Errors
/// If the retention does not fit the mode.
pub fn history(settings: &Settings) -> Result<Option<CompactionPolicy>, Invalid> {
    settings.history()
}
