//! Connects read-through to the key-value store: loads bound keys, and delays the acknowledgement of writes to them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use triune_cache::server::{Input, Load, SourceEvent, SourceValue};
use triune_cache::{Bindings, Class};
use triune_txn::mvcc::{RangeOp, Request, TxnOp};

use super::Handle;
use crate::doors::Bridge;
use crate::member::api::{Call, Refusal, Reply};
use crate::member::stores::{Op, cache, kv};

/// What a door that writes to the key-value store must do for `cache.bind`.
#[derive(Debug)]
pub(crate) struct BoundKeys {
    pub(crate) bindings: Bindings,
    pub(crate) cache: Handle,
}

impl BoundKeys {
    /// Whether the call may change a key that the cache shows. Fails if it addresses the cache's copy instead.
    pub(crate) fn are_written_by(&self, call: &Call) -> Result<bool, Refusal> {
        let Call::Write { ops, .. } = call else { return Ok(false) };
        let mut writes = false;
        for op in ops.as_slice() {
            writes |= match op {
                Op::Kv(kv::Op::Put(put)) => self.bindings.covers_source(&put.key, &[]),
                Op::Kv(kv::Op::DeleteRange(delete)) => self.bindings.covers_source(&delete.key, &delete.range_end),
                Op::Kv(kv::Op::Txn(txn)) => self.are_written_by_txn(txn),
                Op::Kv(kv::Op::LeaseRevoke(_)) => true,
                Op::Cache(cache::Op::Txn(txn))
                    if txn
                        .keys(Class::Memory)
                        .chain(txn.keys(Class::Durable))
                        .any(|(db, key)| self.bindings.binds(db, key)) =>
                {
                    return Err(Refusal::Invalid(
                        "this cache key is bound by cache.bind; use the key that it shows".into(),
                    ));
                }
                _ => false,
            };
        }
        Ok(writes)
    }

    /// Waits until no member can return a bound value from before this revision.
    pub(crate) async fn sync(&self, revision: i64) -> Result<(), Refusal> {
        let (revision, mut synced) = (revision.cast_unsigned(), self.cache.synced_revision());
        self.cache.input(Input::Sync(revision));
        match timeout(SYNC_WAIT_MAX, synced.wait_for(|synced| *synced >= revision)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Refusal::TimedOut),
        }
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

/// The read has no user. The binding itself grants it, and the client's ACL applies to the cache key.
pub(super) async fn load(bridge: Arc<Bridge>, load: Load) -> Input {
    let key = load.source_key.clone().unwrap_or_else(|| "\0".into());
    let query = kv::Query::Range(RangeOp { key, count_only: load.source_key.is_none(), ..RangeOp::default() });
    let (revision, kvs) = match bridge.call(Call::read(query, true), None, false).await {
        Ok((_, Reply::Kv(kv::Answer::Range(range)))) => (range.revision, range.kvs),
        failure => {
            tracing::debug!(error = ?failure.err(), "cannot load a bound cache key");
            // The owner tries again at once.
            sleep(RETRY_PAUSE).await;
            return Input::Source(SourceEvent::Loaded(load, None));
        }
    };
    let value = SourceValue { revision: revision.cast_unsigned(), value: kvs.into_iter().next().map(|kv| kv.value) };
    Input::Source(SourceEvent::Loaded(load, Some(value)))
}

/// Long enough for an election. The client then gets a timeout, which leaves the outcome open.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(7);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
