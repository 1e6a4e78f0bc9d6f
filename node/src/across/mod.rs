//! The requests of the etcd port that concern more than the key-value store.

pub(crate) mod backup;
mod commit;
pub(crate) mod read_through;
pub(crate) mod slots;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Status};
use triune_cache::service::CacheService;
use triune_kv::api::{CallOptions, EtcdApi, Extension, Responses, decode, unary};
use triune_kv::mvcc::{Revision, TxnOp, TxnResult};
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use triune_member::api::{Call, Header, Refusal};
use triune_member::host::Host;

use self::commit::Commits;
use self::read_through::{BoundKeys, SourceChanges};
use crate::config::Resolved;

/// What the cache and the queue add to the etcd port.
#[derive(Debug)]
struct AllStores {
    commits: Commits,
    bound_keys: BoundKeys,
    /// A permit for each backup that may be sent.
    backups: Arc<Semaphore>,
}

/// Lets the cache follow the keys that it reads through, and returns what the etcd port gains from the other stores.
pub(crate) fn connect(host: &mut Host, config: &Resolved, cache: CacheService) -> Arc<dyn Extension> {
    host.add_store::<triune_txn::global::Cursors>(());
    if !config.cache.bind.is_empty() {
        host.bridge().observe(Arc::new(SourceChanges(cache.clone())));
    }
    Arc::new(AllStores {
        commits: Commits { txn_ops_max: config.kv.txn_ops_max, cache: cache.clone() },
        bound_keys: BoundKeys { bindings: config.cache.bind.clone(), cache },
        backups: Arc::new(Semaphore::new(backup::BACKUPS_MAX)),
    })
}

#[tonic::async_trait]
impl Extension for AllStores {
    async fn commit(&self, etcd: &EtcdApi, options: &CallOptions, txn: TxnOp) -> Result<(Header, TxnResult), Status> {
        self.commits.run(etcd, options, txn).await
    }

    fn needs_sync(&self, call: &Call) -> Result<bool, Refusal> {
        self.bound_keys.are_written_by(call)
    }

    async fn sync(&self, revision: Revision) -> Result<(), Refusal> {
        self.bound_keys.sync(revision).await
    }

    fn snapshot(
        &self,
        etcd: &EtcdApi,
        request: &Request<SnapshotRequest>,
    ) -> Result<Responses<SnapshotResponse>, Status> {
        backup::start(etcd.logins().clone(), Arc::clone(&self.backups), request)
    }

    fn methods(&self) -> &[&str] {
        &[slots::PATH]
    }

    async fn call(&self, etcd: &EtcdApi, _: &str, request: Request<Bytes>) -> Result<http::Response<Body>, Status> {
        slots::serve(etcd, decode(request)?).await.and_then(unary)
    }
}
