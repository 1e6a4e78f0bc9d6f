//! The requests that concern more than one store.

use std::sync::Arc;

use bytes::Bytes;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Status};
use triune_cache::service::CacheService;
use triune_console::Console;
use triune_kv::api::{CallOptions, EtcdApi, Extension, Responses, decode, unary};
use triune_kv::mvcc::{Revision, TxnOp, TxnResult};
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use triune_listener::Listeners;
use triune_member::api::{Call, Header, Refusal};
use triune_member::host::Host;

use crate::admin::api::{cluster_name, group_recovery, groups, slots, status, upgrade};
use crate::backup::serve as backup;
use crate::commit::Commits;
use crate::config::Resolved;
use crate::read_through::{BoundKeys, SourceChanges};
use crate::sources;

/// What the cache and the queue add to the etcd port.
#[derive(Debug)]
struct AllStores {
    commits: Arc<Commits>,
    backups: backup::Backups,
    console: Console,
}

/// Connects the cache to the other stores, and returns what the etcd port and the admin port gain from them.
pub(crate) fn connect(
    host: &mut Host,
    listeners: &Listeners,
    config: &Resolved,
    cache: CacheService,
) -> (Arc<dyn Extension>, Console) {
    host.add_store::<triune_txn::global::Cursors>(());
    if !config.cache.bind.is_empty() {
        host.bridge().observe(Arc::new(SourceChanges(cache.clone())));
    }
    let commits = Arc::new(Commits {
        bridge: Arc::clone(host.bridge()),
        bound_keys: BoundKeys { bindings: config.cache.bind.clone(), cache: cache.clone() },
        txn_ops_max: config.kv.txn_ops_max,
        sources: sources::add_store(host, &config.sources),
    });
    if !config.sources.is_empty() {
        sources::start(host, listeners, &commits);
    }
    cache.set_commits(Arc::clone(&commits) as _);
    let console = Console::add(host, listeners, cache, commits.sources.clone());
    listeners.collectors().add(Arc::new(groups::Metrics(console.clone())));
    let backups = backup::Backups::add(host);
    (Arc::new(AllStores { commits, backups, console: console.clone() }), console)
}

#[tonic::async_trait]
impl Extension for AllStores {
    async fn commit(&self, etcd: &EtcdApi, options: &CallOptions, txn: TxnOp) -> Result<(Header, TxnResult), Status> {
        self.commits.run_txn(etcd, options, txn).await
    }

    fn needs_sync(&self, call: &Call) -> bool {
        self.commits.bound_keys.are_written_by(call)
    }

    async fn sync(&self, revision: Revision) -> Result<(), Refusal> {
        self.commits.bound_keys.sync(revision).await
    }

    fn snapshot(
        &self,
        etcd: &EtcdApi,
        request: &Request<SnapshotRequest>,
    ) -> Result<Responses<SnapshotResponse>, Status> {
        backup::start(etcd.logins().clone(), self.backups.clone(), request)
    }

    fn methods(&self) -> &[&str] {
        &[
            slots::PATH,
            sources::PATH,
            status::PATH,
            upgrade::PATH,
            cluster_name::PATH,
            groups::PATH,
            group_recovery::PATH,
        ]
    }

    async fn call(&self, etcd: &EtcdApi, path: &str, request: Request<Bytes>) -> Result<http::Response<Body>, Status> {
        match path {
            sources::PATH => sources::serve(etcd, &self.commits.sources, decode(request)?).await.and_then(unary),
            status::PATH => unary(status::serve(&self.console).await),
            upgrade::PATH => upgrade::serve(etcd, decode(request)?).await.and_then(unary),
            cluster_name::PATH => cluster_name::serve(etcd, decode(request)?).await.and_then(unary),
            groups::PATH => groups::serve(etcd, &self.console, decode(request)?).await.and_then(unary),
            group_recovery::PATH => group_recovery::serve(etcd, decode(request)?).await.and_then(unary),
            _ => slots::serve(etcd, decode(request)?).await.and_then(unary),
        }
    }
}
