//! Translates an etcd transaction with reserved keys to a [`Transaction`], and its results to etcd's responses.
//!
//! A reserved key, such as `.triune/mq/orders//`, addresses the cache or the queue; `keys.rs` decides what each means.
//! [`split`] gives each store its steps, and records their order in a [`Layout`]. After the commit, [`Layout::merge`]
//! puts the stores' results back into that order.

use std::collections::BTreeMap;

use bytes::Bytes;
use tonic::Status;
use triune_cache::internal::txn as cache_txn;
use triune_kv::internal::api::{CallOptions, EtcdApi, key_of};
use triune_kv::internal::mvcc::{
    DeleteRangeResult, KeyValue, OpResult, PutResult, RangeResult, Request, RequestOp, TxnOp, TxnResult,
};
use triune_kv::internal::store::{self as kv};
use triune_member::api::RequestError;
use triune_mq::internal::{Decided, Published};
use triune_txn::global::{Branch, Committed, Transaction};

use super::keys::{Address, invalid};

/// Looks up the leases of cache puts. Only the granted time is used: the cache key is not attached to the lease.
pub(super) async fn granted_ttls(etcd: &EtcdApi, options: &CallOptions, txn: &TxnOp) -> Result<TtlsMs, Status> {
    let mut ttls = TtlsMs::new();
    for step in steps(txn) {
        let Some(Request::Put(put)) = &step.request else { continue };
        if put.lease == 0 || !put.key.starts_with(kv::CACHE_PREFIX.as_bytes()) || ttls.contains_key(&put.lease) {
            continue;
        }
        let ttl_s = etcd.granted_ttl_s(options, put.lease).await?;
        ttls.insert(put.lease, ttl_s.saturating_mul(1_000));
    }
    Ok(ttls)
}

/// The granted time of each lease, by its id.
pub(super) type TtlsMs = BTreeMap<i64, u64>;

/// Where the response to each step of the original transaction comes from.
#[derive(Debug)]
pub(super) struct Layout {
    success: Vec<ResponseFrom>,
    failure: Vec<ResponseFrom>,
}

/// The store that serves one step, and what its response needs from the request.
#[derive(Debug)]
enum ResponseFrom {
    Kv,
    CacheGet {
        key: Bytes,
        keys_only: bool,
        count_only: bool,
    },
    CacheSet {
        key: Bytes,
    },
    CacheDelete {
        key: Bytes,
    },
    CacheCommand {
        key: Bytes,
    },
    /// A record of the queue. If the client asked for `prev_kv`, `shown` is the key under which it gets
    /// `<partition>/<offset>` of the record.
    Record {
        is_tombstone: bool,
        shown: Option<Bytes>,
    },
    Offset,
    OffsetGet {
        key: Bytes,
    },
}

/// Divides the compares and steps among the stores.
pub(super) fn split(txn: TxnOp, ttls: &TtlsMs) -> Result<(Transaction, Layout), RequestError> {
    check_compares(&txn)?;
    let mut transaction = Transaction::default();
    // `part` adds a store's part of the transaction if it is missing. The key-value store always has one, because it
    // supplies the revision.
    transaction.part::<TxnOp>();
    for compare in txn.compares {
        match Address::parse(&compare.key)? {
            Address::Kv => transaction.part::<TxnOp>().compares.push(compare),
            Address::Cache(key) => transaction.part::<cache_txn::Txn>().compares.push(key.compare(compare)?),
            Address::Offset(key) => {
                transaction.part::<triune_mq::internal::Txn>().compares.push(key.compare(&compare)?)
            }
            Address::Queue(_) => return Err(invalid(&compare.key, "a queue key cannot be compared")),
        }
    }

    let mut layout = Layout { success: Vec::new(), failure: Vec::new() };
    for step in txn.success {
        layout.success.push(add(&mut transaction, Branch::Success, step, ttls)?);
    }
    for step in txn.failure {
        layout.failure.push(add(&mut transaction, Branch::Failure, step, ttls)?);
    }
    Ok((transaction, layout))
}

/// Rejects a compare of a range, at any depth. The compares of a commit are evaluated without yielding, so one over a
/// large range would stall the member.
fn check_compares(txn: &TxnOp) -> Result<(), RequestError> {
    if let Some(compare) = txn.compares.iter().find(|compare| !compare.range_end.is_empty()) {
        return Err(invalid(&compare.key, "a transaction over several stores compares single keys, not ranges"));
    }
    for step in steps(txn) {
        if let Some(Request::Txn(nested)) = &step.request {
            check_compares(nested)?;
        }
    }
    Ok(())
}

/// Adds a step to the store that its key addresses.
fn add(to: &mut Transaction, branch: Branch, step: RequestOp, ttls: &TtlsMs) -> Result<ResponseFrom, RequestError> {
    let key = key_of(&step).cloned().unwrap_or_default();
    Ok(match (Address::parse(&key)?, step.request) {
        (Address::Cache(target), Some(Request::Range(range))) => {
            to.push::<cache_txn::Txn>(branch, target.get(&range)?);
            ResponseFrom::CacheGet { key, keys_only: range.keys_only, count_only: range.count_only }
        }
        (Address::Cache(target), Some(Request::Put(put))) if target.is_command() => {
            to.push::<cache_txn::Txn>(branch, target.command(put)?);
            ResponseFrom::CacheCommand { key }
        }
        (Address::Cache(target), Some(Request::Put(put))) => {
            to.push::<cache_txn::Txn>(branch, target.set(ttls.get(&put.lease).copied(), put)?);
            ResponseFrom::CacheSet { key }
        }
        (Address::Cache(target), Some(Request::DeleteRange(delete))) => {
            to.push::<cache_txn::Txn>(branch, target.delete(&delete)?);
            ResponseFrom::CacheDelete { key }
        }
        (Address::Queue(target), Some(Request::Put(put))) => {
            let shown = put.prev_kv.then_some(key);
            to.push::<triune_mq::internal::Txn>(branch, target.publish(put)?);
            ResponseFrom::Record { is_tombstone: false, shown }
        }
        (Address::Queue(target), Some(Request::DeleteRange(delete))) => {
            to.push::<triune_mq::internal::Txn>(branch, target.tombstone(&delete)?);
            ResponseFrom::Record { is_tombstone: true, shown: delete.prev_kv.then_some(key) }
        }
        (Address::Offset(target), Some(Request::Put(put))) => {
            to.push::<triune_mq::internal::Txn>(branch, target.commit(&put)?);
            ResponseFrom::Offset
        }
        (Address::Offset(target), Some(Request::Range(range))) => {
            to.push::<triune_mq::internal::Txn>(branch, target.get(&range)?);
            ResponseFrom::OffsetGet { key }
        }
        (Address::Offset(_), _) => return Err(invalid(&key, "delete an offset with a Kafka client")),
        (Address::Queue(_), _) => {
            return Err(invalid(&key, "a queue key can only be written; read it with a Kafka client"));
        }
        (_, request) => {
            to.push::<TxnOp>(branch, RequestOp { request });
            ResponseFrom::Kv
        }
    })
}

impl Layout {
    /// Builds etcd's response from the stores' results. Returns `None` if they do not match the operations that `split` made.
    pub(super) fn merge(self, mut committed: Committed) -> Option<TxnResult> {
        let TxnResult { revision, succeeded, responses } = committed.take::<TxnOp>()?;
        let mut responses = responses.into_iter();
        let mut cached = committed.take::<cache_txn::Txn>().unwrap_or_default().into_iter();
        let Decided { records, offsets, .. } = committed.take::<triune_mq::internal::Txn>().unwrap_or_default();
        let mut records = records.into_iter();
        let mut offsets = offsets.into_iter();

        // A cache key has no revisions. Version 1 tells clients that it exists.
        let pair =
            |key, value: Option<Bytes>| value.map(|value| KeyValue { key, value, version: 1, ..KeyValue::default() });
        let mut merged = Vec::new();
        for from in if succeeded { self.success } else { self.failure } {
            merged.push(match from {
                ResponseFrom::Kv => responses.next()?,
                ResponseFrom::Offset => OpResult::Put(PutResult { revision, prev_kv: None }),
                ResponseFrom::OffsetGet { key } => {
                    let offset = Some(offsets.next()?).filter(|offset| *offset >= 0);
                    let kvs = Vec::from_iter(pair(key, offset.map(|offset| offset.to_string().into())));
                    OpResult::Range(RangeResult { revision, count: offset.is_some().into(), kvs, more: false })
                }
                ResponseFrom::Record { is_tombstone, shown } => {
                    let Published { partition, offset } = records.next()?;
                    // The offset is unknown if the topic was deleted first, or if the replica no longer remembers it.
                    let place = || format!("{partition}/{}", offset.unwrap_or(-1)).into();
                    let prev_kv = shown.and_then(|key| pair(key, Some(place())));
                    if is_tombstone {
                        OpResult::DeleteRange(DeleteRangeResult {
                            revision,
                            deleted: 1,
                            prev_kvs: Vec::from_iter(prev_kv),
                        })
                    } else {
                        OpResult::Put(PutResult { revision, prev_kv })
                    }
                }
                // The command's reply is shown even without `prev_kv`.
                ResponseFrom::CacheCommand { key } => {
                    OpResult::Put(PutResult { revision, prev_kv: pair(key, Some(cached.next()?.reply)) })
                }
                ResponseFrom::CacheSet { key } => {
                    OpResult::Put(PutResult { revision, prev_kv: pair(key, cached.next()?.value) })
                }
                ResponseFrom::CacheDelete { key } => {
                    let cache_txn::StepResult { existed, value, .. } = cached.next()?;
                    let prev_kvs = Vec::from_iter(pair(key, value));
                    OpResult::DeleteRange(DeleteRangeResult { revision, deleted: existed.into(), prev_kvs })
                }
                ResponseFrom::CacheGet { key, keys_only, count_only } => {
                    let cache_txn::StepResult { existed, value, .. } = cached.next()?;
                    let value = value.filter(|_| !count_only).map(|value| if keys_only { Bytes::new() } else { value });
                    let kvs = Vec::from_iter(pair(key, value));
                    OpResult::Range(RangeResult { revision, kvs, more: false, count: existed.into() })
                }
            });
        }
        Some(TxnResult { revision, succeeded, responses: merged })
    }
}

fn steps(txn: &TxnOp) -> impl Iterator<Item = &RequestOp> {
    txn.success.iter().chain(&txn.failure)
}
