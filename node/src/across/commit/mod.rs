//! One commit across the three stores: an etcd transaction with keys that address the cache or the queue.
//!
//! ```text
//!           ┌─ ordinary keys ─────────────────────────▶ key-value transaction ─┐
//! Txn ──────┼─ .triune/cache/<db>/<key> ──────────────▶ cache transaction ─────┼─▶ one log entry ─▶ one response
//!           └─ .triune/mq/<topic>/<partition>/<key> ──▶ queue transaction ─────┘
//! ```
//! This file splits the request and merges the answers. `keys.rs` decides what each reserved key means. Atomicity comes
//! from the member: see `Ops::All`.

mod keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use tonic::Status;
use triune_cache::service::CacheService;
use triune_cache::{store as cache, txn as cache_txn};
use triune_kv::api::{CallOptions, EtcdApi, key_of, mismatch, status};
use triune_kv::mvcc::{
    DeleteRangeResult, KeyValue, OpResult, PutResult, RangeResult, Request, RequestOp, TxnOp, TxnResult,
};
use triune_kv::store::{self as kv, KvError, KvStore};
use triune_member::api::{Call, Header, Refusal, Reply};
use triune_member::store::Op;
use triune_mq::store as mq;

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
        let (ops, layout) = split(txn, &ttls, self.cache.txn_bytes_max()).map_err(status)?;
        match etcd.ask(options, Call::commit(ops)).await? {
            (header, Reply::Commit { replies, .. }) => Ok((header, layout.merge(replies).ok_or_else(mismatch)?)),
            _ => Err(mismatch()),
        }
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
            kv::Answer::LeaseTimeToLive { granted: seconds @ 1.., .. } => {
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

/// The steps of one branch, sorted by store.
#[derive(Default)]
struct Branch {
    kv: Vec<RequestOp>,
    cache: Vec<cache_txn::Step>,
    queue: Vec<triune_mq::Publish>,
    sources: Vec<Source>,
}

/// Returns one operation for each store concerned. The key-value store always comes first: it supplies the revision.
fn split(txn: TxnOp, ttls: &TtlsMs, cache_bytes_max: u64) -> Result<(Vec<Op>, Layout), Refusal> {
    check_compares(&txn)?;
    let (mut compares, mut cache_compares) = (Vec::new(), Vec::new());
    for compare in txn.compares {
        match Address::parse(&compare.key)? {
            Address::Kv => compares.push(compare),
            Address::Cache(key) => cache_compares.push(key.compare(compare)?),
            Address::Queue(_) => return Err(invalid(&compare.key, "a queue key cannot be compared")),
        }
    }
    let (success, failure) = (Branch::split(txn.success, ttls)?, Branch::split(txn.failure, ttls)?);
    let mut ops = vec![kv::Op::Txn(TxnOp { compares, success: success.kv, failure: failure.kv }).into()];
    if !(cache_compares.is_empty() && success.cache.is_empty() && failure.cache.is_empty()) {
        let mut txn = cache_txn::Txn::new(cache_compares, success.cache, failure.cache);
        txn.bytes_max = cache_bytes_max;
        ops.push(cache::Op::Txn(txn).into());
    }
    if !(success.queue.is_empty() && failure.queue.is_empty()) {
        let txn = triune_mq::Txn { success: success.queue, failure: failure.queue, ..triune_mq::Txn::default() };
        ops.push(mq::Op::Txn(txn).into());
    }
    Ok((ops, Layout { success: success.sources, failure: failure.sources }))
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

impl Branch {
    fn split(steps: Vec<RequestOp>, ttls: &TtlsMs) -> Result<Self, Refusal> {
        let mut branch = Self::default();
        for step in steps {
            let source = branch.add(step, ttls)?;
            branch.sources.push(source);
        }
        Ok(branch)
    }

    fn add(&mut self, step: RequestOp, ttls: &TtlsMs) -> Result<Source, Refusal> {
        let key = key_of(&step).cloned().unwrap_or_default();
        Ok(match (Address::parse(&key)?, step.request) {
            (Address::Cache(target), Some(Request::Range(range))) => {
                self.cache.push(target.get(&range)?);
                Source::CacheGet { key, keys_only: range.keys_only, count_only: range.count_only }
            }
            (Address::Cache(target), Some(Request::Put(put))) => {
                self.cache.push(target.set(ttls.get(&put.lease).copied(), put)?);
                Source::CacheSet { key }
            }
            (Address::Cache(target), Some(Request::DeleteRange(delete))) => {
                self.cache.push(target.delete(&delete)?);
                Source::CacheDelete { key }
            }
            (Address::Queue(target), Some(Request::Put(put))) => {
                self.queue.push(target.publish(put)?);
                Source::Queue
            }
            (Address::Queue(_), _) => {
                return Err(invalid(&key, "a queue key can only be put; read it with a Kafka client"));
            }
            (_, request) => {
                self.kv.push(RequestOp { request });
                Source::Kv
            }
        })
    }
}

impl Layout {
    /// Returns `None` if the replies do not match the operations that `split` made.
    fn merge(self, replies: Vec<Reply>) -> Option<TxnResult> {
        let mut replies = replies.into_iter();
        let kv::Answer::Txn(TxnResult { revision, succeeded, responses }) = replies.next()?.answer()? else {
            return None;
        };
        let cached = if let Some(cache::Answer::Txn(results)) = replies.next().and_then(Reply::answer) {
            results
        } else {
            Vec::new()
        };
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
                    let cache_txn::StepResult { existed, value } = cached.next()?;
                    let prev_kvs = Vec::from_iter(pair(key, value));
                    OpResult::DeleteRange(DeleteRangeResult { revision, deleted: existed.into(), prev_kvs })
                }
                Source::CacheGet { key, keys_only, count_only } => {
                    let cache_txn::StepResult { existed, value } = cached.next()?;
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
