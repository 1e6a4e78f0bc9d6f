//! Connects read-through to the key-value store. With `cache.bind`, a cache key is bound to a key of the key-value
//! store, and the cache keeps a copy of the value.
//!
//! - [`KvSource`] loads a value when the cache has no copy.
//! - [`SourceChanges`] notifies the cache of changed values.
//! - [`BoundKeys`] delays the acknowledgement of a write until no stale copy can be read.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};
use triune_cache::service::{CacheService, Source};
use triune_cache::{Bindings, Class, Load, SourceEvent, SourceValue};
use triune_kv::mvcc::{RangeOp, Request, TxnOp};
use triune_kv::store::{self as kv, KvStore};
use triune_member::api::{Call, Output, Reply, RequestError};
use triune_member::store::Op;
use triune_member::{MemberClient, Observer};
use triune_txn::global::Transaction;

/// Finds the writes to the source keys of bound cache keys. A port calls `sync` before it acknowledges such a write.
#[derive(Debug)]
pub(crate) struct BoundKeys {
    pub(crate) bindings: Bindings,
    pub(crate) cache: CacheService,
}

impl BoundKeys {
    /// Whether the call may change a source key.
    pub(crate) fn are_written_by(&self, call: &Call) -> bool {
        let Call::Write { ops, .. } = call else { return false };
        let writes = |op: &Op| match op.get() {
            Some(kv::Op::Put(put)) => self.bindings.covers_source(&put.key, &[]),
            Some(kv::Op::DeleteRange(delete)) => self.bindings.covers_source(&delete.key, &delete.range_end),
            Some(kv::Op::Txn(txn)) => self.are_written_by_txn(txn),
            // A revocation deletes the keys of its lease, and the request does not name them.
            Some(kv::Op::LeaseRevoke(_)) => true,
            _ => false,
        };
        !self.bindings.is_empty() && ops.as_slice().iter().any(writes)
    }

    /// Whether a cross-store transaction may change a source key. Fails if it addresses the cache's copy.
    pub(crate) fn are_written_in(&self, transaction: &Transaction) -> Result<bool, RequestError> {
        if self.bindings.is_empty() {
            return Ok(false);
        }
        if let Some(txn) = transaction.get::<triune_cache::txn::Txn>()
            && txn.keys(Class::Memory).chain(txn.keys(Class::Durable)).any(|(db, key)| self.bindings.binds(db, key))
        {
            return Err(RequestError::Invalid("this cache key is bound by cache.bind; use its source key".into()));
        }
        // etcd clients send a `TxnOp`, and Redis clients a `Sequence`.
        let txn = transaction.get::<TxnOp>().or_else(|| Some(&transaction.get::<kv::Sequence>()?.0));
        Ok(txn.is_some_and(|txn| self.are_written_by_txn(txn)))
    }

    /// Waits until no member can return a bound value from before this revision.
    pub(crate) async fn sync(&self, revision: i64) -> Result<(), RequestError> {
        let synced = timeout(SYNC_WAIT_MAX, self.cache.sync(revision.cast_unsigned())).await;
        if synced == Ok(true) { Ok(()) } else { Err(RequestError::TimedOut) }
    }

    fn are_written_by_txn(&self, txn: &TxnOp) -> bool {
        txn.success.iter().chain(&txn.failure).any(|step| match &step.request {
            Some(Request::Put(put)) => self.bindings.covers_source(&put.key, &[]),
            Some(Request::DeleteRange(delete)) => self.bindings.covers_source(&delete.key, &delete.range_end),
            Some(Request::Txn(nested)) => self.are_written_by_txn(nested),
            Some(Request::Range(_)) | None => false,
        })
    }
}

/// The key-value store, as the source of the cache's bound keys.
#[derive(Debug)]
pub(crate) struct KvSource;

impl Source for KvSource {
    /// The read has no user. The binding itself grants it, and the client's ACL applies to the cache key.
    fn load(&self, member_client: Arc<MemberClient>, load: &Load) -> BoxFuture<'static, Option<SourceValue>> {
        // A load without a key asks only for the current revision, which counting any key returns.
        let key = load.source_key.clone().unwrap_or_else(|| "\0".into());
        let query = kv::Query::Range(RangeOp { key, count_only: load.source_key.is_none(), ..RangeOp::default() });
        Box::pin(async move {
            match member_client.execute(Call::read::<KvStore>(query)).await.map(Reply::downcast) {
                Ok(Some(kv::KvReply::Range(range))) => {
                    let value = range.kvs.into_iter().next().map(|kv| kv.value);
                    Some(SourceValue { revision: range.revision.cast_unsigned(), value })
                }
                failure => {
                    tracing::debug!(error = ?failure.err(), "cannot load a bound cache key");
                    // The cache retries immediately, so this pause prevents a busy loop.
                    sleep(RETRY_PAUSE).await;
                    None
                }
            }
        })
    }
}

/// Notifies the cache of changes to source keys. The key-value store reports them as events.
pub(crate) struct SourceChanges(pub(crate) CacheService);

impl Observer for SourceChanges {
    fn observe(&self, output: Output) -> Option<Output> {
        let Output::Store { event, .. } = &output else { return Some(output) };
        let change = match event.get::<KvStore>() {
            Some(kv::Event::Changed { revision, changes }) => {
                SourceEvent::Changed(revision.cast_unsigned(), changes.clone())
            }
            // The store cannot name the keys that have changed, so no copy can be trusted.
            Some(kv::Event::AnyChanged) => SourceEvent::Reset,
            _ => return Some(output),
        };
        // The event is only for the cache, so `None` keeps it from later observers.
        self.0.source_event(change);
        None
    }
}

/// Long enough for an election. The client then gets a timeout, which leaves the outcome unknown.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(7);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
