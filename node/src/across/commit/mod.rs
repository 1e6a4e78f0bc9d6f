//! One commit across the three stores: an etcd transaction with keys that address the cache or the queue.
//!
//! ```text
//!           ┌─ ordinary keys ─────────────────────────▶ key-value transaction ─┐
//! Txn ──────┼─ .triune/cache/<db>/<key> ──────────────▶ cache transaction ─────┼─▶ one log entry ─▶ one response
//!           └─ .triune/mq/<topic>/<partition>/<key> ──▶ queue transaction ─────┘
//! ```
//! This file translates between etcd's messages and a [`Transaction`]. `keys.rs` decides what each reserved key means.

mod keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use tonic::Status;
use triune_cache::service::CacheService;
use triune_cache::txn as cache_txn;
use triune_kv::api::{CallOptions, EtcdApi, key_of, mismatch, status};
use triune_kv::mvcc::{
    DeleteRangeResult, KeyValue, OpResult, PutResult, RangeResult, Request, RequestOp, TxnOp, TxnResult,
};
use triune_kv::store::{self as kv, KvError, KvStore};
use triune_member::api::{Call, Header, Refusal};
use triune_txn::global::{Branch, Committed, Transaction};

use keys::{Address, invalid};

/// Runs the transactions whose outermost level has a reserved key.
#[derive(Debug)]
pub(super) struct Commits {
    pub(super) txn_ops_max: usize,
    pub(super) cache: CacheService,
}

impl Commits {
    pub(super) async fn run(
        &self,
        etcd: &EtcdApi,
        options: &CallOptions,
        txn: TxnOp,
    ) -> Result<(Header, TxnResult), Status> {
        let max = self.txn_ops_max;
        if [txn.compares.len(), txn.success.len(), txn.failure.len()].into_iter().any(|len| len > max) {
            return Err(status(KvError::TooManyOps { max }));
        }
        let ttls = granted_ttls(etcd, options, &txn).await?;
        let (transaction, layout) = split(txn, &ttls, self.cache.txn_bytes_max()).map_err(status)?;
        let (call, pending) = transaction.into_call();
        let (header, reply) = etcd.ask(options, call).await?;
        Ok((header, pending.finish(reply).and_then(|committed| layout.merge(committed)).ok_or_else(mismatch)?))
    }
}

/// Looks up the leases of cache puts. Only the granted time is used: the cache key is not attached to the lease.
async fn granted_ttls(etcd: &EtcdApi, options: &CallOptions, txn: &TxnOp) -> Result<TtlsMs, Status> {
    let mut ttls = TtlsMs::new();
    for step in steps(txn) {
        let Some(Request::Put(put)) = &step.request else { continue };
        if put.lease == 0 || !put.key.starts_with(kv::CACHE_PREFIX.as_bytes()) || ttls.contains_key(&put.lease) {
            continue;
        }
        let question = Call::ask::<KvStore>(&kv::Request::time_to_live(put.lease, false));
        match etcd.ask_store(options, question).await?.1 {
            kv::KvReply::LeaseTimeToLive { granted: seconds @ 1.., .. } => {
                ttls.insert(put.lease, seconds.cast_unsigned().saturating_mul(1_000));
            }
            _ => return Err(status(KvError::LeaseNotFound)),
        }
    }
    Ok(ttls)
}

/// The granted time of each lease, by its id.
type TtlsMs = BTreeMap<i64, u64>;

/// Where the response to each step of the original transaction comes from.
#[derive(Debug)]
struct Layout {
    success: Vec<Source>,
    failure: Vec<Source>,
}

#[derive(Debug)]
enum Source {
    Kv,
    CacheGet { key: Bytes, keys_only: bool, count_only: bool },
    CacheSet { key: Bytes },
    CacheDelete { key: Bytes },
    Queue,
}

fn split(txn: TxnOp, ttls: &TtlsMs, cache_bytes_max: u64) -> Result<(Transaction, Layout), Refusal> {
    check_compares(&txn)?;
    let mut transaction = Transaction::default();
    // The key-value store always takes part: it supplies the revision.
    transaction.part::<TxnOp>();
    let mut keys = txn.compares.iter().map(|compare| &compare.key).chain(steps(&txn).filter_map(key_of));
    if keys.any(|key| key.starts_with(kv::CACHE_PREFIX.as_bytes())) {
        transaction.part::<cache_txn::Txn>().bytes_max = cache_bytes_max;
    }
    drop(keys);
    for compare in txn.compares {
        match Address::parse(&compare.key)? {
            Address::Kv => transaction.part::<TxnOp>().compares.push(compare),
            Address::Cache(key) => transaction.part::<cache_txn::Txn>().compares.push(key.compare(compare)?),
            Address::Queue(_) => return Err(invalid(&compare.key, "a queue key cannot be compared")),
        }
    }
    let mut add_all = |branch, steps: Vec<RequestOp>| -> Result<_, Refusal> {
        steps.into_iter().map(|step| add(&mut transaction, branch, step, ttls)).collect()
    };
    let layout =
        Layout { success: add_all(Branch::Success, txn.success)?, failure: add_all(Branch::Failure, txn.failure)? };
    Ok((transaction, layout))
}

/// The compares of a commit are evaluated in one piece, so one over a large range would stall the member.
fn check_compares(txn: &TxnOp) -> Result<(), Refusal> {
    if let Some(compare) = txn.compares.iter().find(|compare| !compare.range_end.is_empty()) {
        return Err(invalid(&compare.key, "a transaction over several stores compares single keys, not ranges"));
    }
    steps(txn).try_for_each(|step| {
        if let Some(Request::Txn(nested)) = &step.request { check_compares(nested) } else { Ok(()) }
    })
}

fn add(to: &mut Transaction, branch: Branch, step: RequestOp, ttls: &TtlsMs) -> Result<Source, Refusal> {
    let key = key_of(&step).cloned().unwrap_or_default();
    Ok(match (Address::parse(&key)?, step.request) {
        (Address::Cache(target), Some(Request::Range(range))) => {
            to.push::<cache_txn::Txn>(branch, target.get(&range)?);
            Source::CacheGet { key, keys_only: range.keys_only, count_only: range.count_only }
        }
        (Address::Cache(target), Some(Request::Put(put))) => {
            to.push::<cache_txn::Txn>(branch, target.set(ttls.get(&put.lease).copied(), put)?);
            Source::CacheSet { key }
        }
        (Address::Cache(target), Some(Request::DeleteRange(delete))) => {
            to.push::<cache_txn::Txn>(branch, target.delete(&delete)?);
            Source::CacheDelete { key }
        }
        (Address::Queue(target), Some(Request::Put(put))) => {
            to.push::<triune_mq::Txn>(branch, target.publish(put)?.into());
            Source::Queue
        }
        (Address::Queue(_), _) => {
            return Err(invalid(&key, "a queue key can only be put; read it with a Kafka client"));
        }
        (_, request) => {
            to.push::<TxnOp>(branch, RequestOp { request });
            Source::Kv
        }
    })
}

impl Layout {
    /// Returns `None` if the replies do not match the operations that `split` made.
    fn merge(self, mut committed: Committed) -> Option<TxnResult> {
        let TxnResult { revision, succeeded, responses } = committed.take::<TxnOp>()?;
        let cached = committed.take::<cache_txn::Txn>().unwrap_or_default();
        let (mut responses, mut cached) = (responses.into_iter(), cached.into_iter());
        // A cache key has no revisions. Version 1 tells clients that it exists.
        let pair =
            |key, value: Option<Bytes>| value.map(|value| KeyValue { key, value, version: 1, ..KeyValue::default() });
        let respond = |source| {
            Some(match source {
                Source::Kv => responses.next()?,
                Source::Queue => OpResult::Put(PutResult { revision, prev_kv: None }),
                Source::CacheSet { key } => {
                    OpResult::Put(PutResult { revision, prev_kv: pair(key, cached.next()?.value) })
                }
                Source::CacheDelete { key } => {
                    let cache_txn::StepResult { existed, value, .. } = cached.next()?;
                    let prev_kvs = Vec::from_iter(pair(key, value));
                    OpResult::DeleteRange(DeleteRangeResult { revision, deleted: existed.into(), prev_kvs })
                }
                Source::CacheGet { key, keys_only, count_only } => {
                    let cache_txn::StepResult { existed, value, .. } = cached.next()?;
                    let value = value.filter(|_| !count_only).map(|value| if keys_only { Bytes::new() } else { value });
                    let kvs = Vec::from_iter(pair(key, value));
                    OpResult::Range(RangeResult { revision, kvs, more: false, count: existed.into() })
                }
            })
        };
        let sources = if succeeded { self.success } else { self.failure };
        Some(TxnResult { revision, succeeded, responses: sources.into_iter().map(respond).collect::<Option<_>>()? })
    }
}

fn steps(txn: &TxnOp) -> impl Iterator<Item = &RequestOp> {
    txn.success.iter().chain(&txn.failure)
}
