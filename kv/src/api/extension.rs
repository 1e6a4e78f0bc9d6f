//! The requests of the etcd port that concern more than the key-value store.
//!
//! A reserved key, such as `.triune/cache/0/a`, addresses the cache or the queue.

use std::fmt;

use bytes::Bytes;
use tonic::{Request, Status};
use triune_member::api::Header;

use super::streams::Responses;
use super::{CallOptions, EtcdApi};
use crate::mvcc::{self, TxnOp, TxnResult};
use crate::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use crate::store::{CACHE_PREFIX, OFFSET_PREFIX, QUEUE_PREFIX};

/// Extends the etcd port in an application with several stores.
///
/// Without one, reserved keys are rejected, and `Maintenance.Snapshot` is not implemented.
#[tonic::async_trait]
pub trait Extension: fmt::Debug + Send + Sync {
    /// Runs a transaction whose outermost level has a reserved key: one that addresses another store.
    async fn commit(&self, etcd: &EtcdApi, options: &CallOptions, txn: TxnOp) -> Result<(Header, TxnResult), Status>;

    /// Starts to stream a backup.
    ///
    /// # Errors
    /// If the request is malformed.
    fn snapshot(
        &self,
        etcd: &EtcdApi,
        request: &Request<SnapshotRequest>,
    ) -> Result<Responses<SnapshotResponse>, Status>;
}

/// Whether the key addresses another store.
pub(crate) fn is_reserved(key: &[u8]) -> bool {
    [CACHE_PREFIX, QUEUE_PREFIX, OFFSET_PREFIX].iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

/// Returns the key of a step that is not a nested transaction.
pub fn key_of(step: &mvcc::RequestOp) -> Option<&Bytes> {
    match step.request.as_ref()? {
        mvcc::Request::Range(op) => Some(&op.key),
        mvcc::Request::Put(op) => Some(&op.key),
        mvcc::Request::DeleteRange(op) => Some(&op.key),
        mvcc::Request::Txn(_) => None,
    }
}

/// Whether the outermost level of the transaction has a reserved key. The store rejects one at a deeper level.
pub fn spans_stores(txn: &TxnOp) -> bool {
    txn.compares.iter().any(|compare| is_reserved(&compare.key))
        || txn.success.iter().chain(&txn.failure).filter_map(key_of).any(|key| is_reserved(key))
}
