//! Wires up what needs all three stores: transactions across them, SQL sources, backups, the console and the admin
//! API. `run::assembly` calls [`connect`] once for each member, after it has added the stores.

use std::sync::Arc;

use tonic::{Request, Status};
use triune_cache::internal::service::CacheService;
use triune_console::Console;
use triune_kv::internal::api::{CallOptions, EtcdApi, Extension, Responses};
use triune_kv::internal::mvcc::{TxnOp, TxnResult};
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use triune_listener::Listeners;
use triune_listener::requests::{AuditKind, Caller, Name, Record, Subject};
use triune_member::api::Header;
use triune_member::clock::boot_time;
use triune_member::host::{End, Host};
use triune_member::recovery::restore::is_promotion;

use crate::admin::api::AdminApi;
use crate::admin::metrics::placement::PlacementMetrics;
use crate::admin::metrics::problems::ProblemMetrics;
use crate::backup::serve::SnapshotService;
use crate::commit::Commits;
use crate::config::{self, Listener, Resolved};
use crate::sources;

/// What the ports and the application gain from a member that has all stores.
pub(crate) struct AllStores {
    /// Adds transactions across the stores, and backups, to etcd's API.
    pub(crate) etcd_extension: Arc<dyn Extension>,
    /// Also has the console.
    pub(crate) admin: AdminApi,
    pub(crate) commits: Arc<Commits>,
}

pub(crate) fn connect(host: &mut Host, listeners: &Listeners, config: &Resolved, cache: CacheService) -> AllStores {
    host.add_store::<triune_txn::global::Cursors>(());

    let commits = Arc::new(Commits {
        member_client: Arc::clone(host.member_client()),
        txn_ops_max: config.kv.txn_ops_max,
        sources: sources::add_store(host, &config.sources),
        metrics: Arc::default(),
    });
    listeners.collectors().add(commits.metrics.clone());
    if !config.sources.is_empty() {
        sources::start(host, listeners, &commits, &config.source_history);
    }
    cache.set_commits(Arc::clone(&commits) as _);

    let configuration = config::for_console(config);
    let settings = configuration.shared.clone();
    let console = Console::add(host, listeners, cache, commits.sources.clone(), commits.metrics.clone(), configuration);
    if !config.sources.is_empty() {
        console.watch_sources(host);
    }
    listeners.collectors().add(Arc::new(PlacementMetrics(console.clone())));
    listeners.collectors().add(Arc::new(ProblemMetrics { console: console.clone(), settings }));
    let admin = AdminApi {
        logins: listeners.logins().clone(),
        console,
        sources: commits.sources.clone(),
        addr: config.port(Listener::Admin).map(|port| port.addr),
        etcd_addr: config.port(Listener::Etcd).map(|port| port.addr),
        is_unprotected: config.is_admin_port_unprotected(),
    };
    let snapshots = SnapshotService::new(host.backups());
    let etcd_extension = Arc::new(EtcdExtension { commits: Arc::clone(&commits), snapshots });
    AllStores { etcd_extension, admin, commits }
}

/// Records the audit entry for `triune restore`, `promote` or `recover`, if this is the first start after one. Those
/// commands run while there is no cluster to write to.
pub(crate) fn audit_first_start(host: &mut Host, listeners: &Listeners) -> Result<(), End> {
    // A read-only copy could never write the entry.
    if host.is_read_only {
        return Ok(());
    }
    let backup = host.restored_from()?;
    let (operation, target) = match backup.as_deref() {
        Some(backup) if is_promotion(backup) => ("promote", backup),
        Some(backup) => ("restore", backup),
        None if host.is_newly_recovered() => ("recover", host.settings().name.as_str()),
        None => return Ok(()),
    };
    let subject = Some(Subject::Text(Name::new(target.trim_end().as_bytes())));
    let audit_log = listeners.logins().audit_log().clone();
    // The task runs only once the cluster has formed. A start that ends earlier leaves the entry to the next one.
    host.spawn(async move {
        let record = Record { subject, ..Record::new(operation, Caller::default(), boot_time()) };
        audit_log.add(AuditKind::Administration, None, &record);
    });
    Ok(())
}

/// Serves the requests of the etcd port that also concern the cache or the queue.
#[derive(Debug)]
struct EtcdExtension {
    commits: Arc<Commits>,
    snapshots: SnapshotService,
}

#[tonic::async_trait]
impl Extension for EtcdExtension {
    async fn commit(&self, etcd: &EtcdApi, options: &CallOptions, txn: TxnOp) -> Result<(Header, TxnResult), Status> {
        self.commits.run_txn(etcd, options, txn).await
    }

    fn snapshot(
        &self,
        etcd: &EtcdApi,
        request: &Request<SnapshotRequest>,
    ) -> Result<Responses<SnapshotResponse>, Status> {
        self.snapshots.start(etcd.logins().clone(), request)
    }
}
