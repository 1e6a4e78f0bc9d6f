//! `triune start --standby`: follows an archive until a promotion, with only the peer port and the admin port open.
//!
//! | path | response |
//! |---|---|
//! | `GET /healthz` | always 200 |
//! | `GET /readyz` | 503, with the replay position |
//! | `GET /readyz?standby` | the same, but 200 while it could take over. After the promotion it is the usual `/readyz` |
//! | `GET /metrics` | the lag. It needs no login, because a standby does not serve the users that it restores |

use std::sync::Arc;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use tokio::runtime::Handle;
use tokio::sync::watch;
use triune_listener::metrics::Page;
use triune_listener::tls::Certificates;
use triune_listener::{Exporter, bind_without_member, http};
use triune_member::host::{End, StateFiles, lock};
use triune_member::recovery::archive::{ArchiveError, WallTime};
use triune_member::recovery::standby::{
    Standby, StandbyEnd, StandbyError, StandbyHooks, StandbySettings, StandbyStatus,
};
use triune_storage::{Disk, DiskError};

use super::assembly::{ADMIN, ADMIN_CONNECTIONS_MAX, Plan, assemble, network};
use super::open_files::OpenFiles;
use super::settings;
use crate::backup::tiered::TieredCheck;
use crate::backup::{archive, phase};
use crate::config::{Api, ArchiveUrl, Listener, Resolved};

type StatusReader = Arc<dyn Fn() -> StandbyStatus + Send + Sync>;

/// Waits until a standby is promoted. Returns immediately if it has been, and without `--standby`.
pub(super) async fn follow_until_promoted(plan: &Plan, stop: &watch::Receiver<bool>) -> Result<(), End> {
    let config = &plan.config;
    let Some(url) = &config.standby.url else { return Ok(()) };
    let disk: Arc<dyn Disk> = Arc::new(lock(&config.node.data_dir, stop).await?);
    let poisoned = |error: DiskError| End::Poisoned(error.to_string());
    if !Standby::is_needed(&*disk).map_err(poisoned)? {
        if Standby::has_followed(&*disk).map_err(poisoned)? {
            return Ok(());
        }
        return Err(End::rejected(anyhow::anyhow!(
            "--standby needs an empty data directory, and {} has the data of a member that never was a standby; \
             remove the flag, or choose another directory",
            config.node.data_dir.display()
        )));
    }
    let certificates = settings::listeners(config).map_err(End::rejected)?.certificates;
    let standby = Arc::new(open(plan, url, Arc::clone(&disk)).map_err(failed)?);
    let result = follow(plan, &standby, disk, &certificates, stop).await;
    if matches!(result, Err(End::Rejected(_)))
        && let Err(error) = standby.remove_if_unused()
    {
        tracing::warn!(%error, "cannot remove the files of the standby; empty the data directory");
    }
    result
}

async fn follow(
    plan: &Plan,
    standby: &Arc<Standby>,
    disk: Arc<dyn Disk>,
    certificates: &Arc<Certificates>,
    stop: &watch::Receiver<bool>,
) -> Result<(), End> {
    let config = &plan.config;
    let serving =
        open_admin_port(config, certificates, standby.status_reader(), stop.clone()).await.map_err(End::rejected)?;
    let network = network(config, certificates, plan.files.unwrap_or_else(OpenFiles::embedded));
    let transport = standby.bind(&*network).await.map_err(End::Rejected)?;
    let reloading = tokio::spawn(Arc::clone(certificates).watch());

    let process = Process { rehearsal: rehearsal_plan(plan), disk, runtime: Handle::current(), stop: stop.clone() };
    let follower = Arc::clone(standby);
    let mut following = tokio::task::spawn_blocking(move || follower.run(&process));
    let result = tokio::select! {
        result = &mut following => result,
        () = serving => following.await,
        () = standby.watch_peers(&*transport) => following.await,
    };
    reloading.abort();
    transport.shutdown(0).await;
    match result {
        Ok(Ok(StandbyEnd::Promoted)) => Ok(()),
        Ok(Ok(StandbyEnd::Stopped)) => Err(End::Stopped),
        Ok(Err(error)) => Err(failed(error.into())),
        Err(panic) => Err(End::Panicked(panic.to_string())),
    }
}

/// What the standby's thread needs of this process.
struct Process {
    rehearsal: Plan,
    disk: Arc<dyn Disk>,
    runtime: Handle,
    stop: watch::Receiver<bool>,
}

impl Process {
    /// Assembles an empty member, which reads every file of its settings and binds its client ports, and abandons it.
    fn try_start(&self) -> anyhow::Result<()> {
        tracing::info!("rehearsing the start; the client ports open for a moment");
        self.disk.remove_dir_all(REHEARSAL_DIR)?;
        let member = self.runtime.block_on(Box::pin(assemble(&self.rehearsal, &self.stop)))?;
        self.runtime.block_on(Box::pin(member.host.rehearse()))?;
        Ok(self.disk.remove_dir_all(REHEARSAL_DIR)?)
    }

    fn check_tiered(&self, files: Option<&StateFiles>) -> anyhow::Result<()> {
        let Some(files) = files.filter(|_| self.rehearsal.config.mq.bucket.is_none()) else { return Ok(()) };
        let mut tiered = TieredCheck::new(None, phase::hidden)?;
        tiered.check_groups(files)?;
        anyhow::ensure!(!tiered.has_objects(), "{tiered}; start this member with the primary's --mq-bucket");
        Ok(())
    }
}

impl StandbyHooks for Process {
    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    fn rehearse(&self, files: Option<&StateFiles>) -> Result<(), String> {
        self.check_tiered(files).and_then(|()| self.try_start()).map_err(|error| format!("{error:#}"))
    }
}

fn open(Plan { config, member, .. }: &Plan, url: &ArchiveUrl, disk: Arc<dyn Disk>) -> anyhow::Result<Standby> {
    let settings = StandbySettings {
        bucket: url.connect("--standby")?,
        cluster: url.cluster,
        decrypt: config.standby.identity.as_deref().map(archive::decryption).transpose()?,
        data_dir: member.data_dir.clone(),
        name: member.name.clone(),
        peer_addr: member.peer_addr.clone(),
        initial_cluster: member.initial_cluster.clone(),
        protocols: member.consensus.protocols.clone(),
        stores: crate::stores::list(),
        sources: config.sources.keys().cloned().collect(),
        has_archive: config.archive.url.is_some(),
    };
    Ok(Standby::open(disk, settings)?)
}

/// Leaves out what the standby itself has: its data and its admin port.
fn rehearsal_plan(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    plan.member.data_dir.push(REHEARSAL_DIR);
    plan.config.node.listeners.retain(|api| *api != Api::Admin);
    plan
}

fn failed(error: anyhow::Error) -> End {
    End::rejected(explain(error).context("cannot run as a standby"))
}

/// Adds advice to an error that a setting can fix.
fn explain(error: anyhow::Error) -> anyhow::Error {
    if matches!(error.downcast_ref::<StandbyError>(), Some(StandbyError::Archive(ArchiveError::Encrypted { .. }))) {
        return anyhow::anyhow!("{error}; pass the private key with --standby-identity");
    }
    error
}

/// Returns the server, which runs until `stop`.
async fn open_admin_port(
    config: &Resolved,
    certificates: &Arc<Certificates>,
    status: StatusReader,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let acceptor = match config.port(Listener::Admin) {
        Some(port) => Some(bind_without_member(port.addr, ADMIN, ADMIN_CONNECTIONS_MAX, certificates).await?),
        None => None,
    };
    let routes = Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(status);
    Ok(async move {
        let Some(acceptor) = acceptor else {
            let _ended = stop.wait_for(|stop| *stop).await.is_err();
            return;
        };
        http::serve(acceptor, routes, stop).await;
    })
}

async fn readyz(State(status): State<StatusReader>, RawQuery(query): RawQuery) -> impl IntoResponse {
    let status = status();
    let accepts_standby = query.as_deref() == Some("standby");
    let code = if status.is_healthy() && accepts_standby { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let position =
        status.reached.map_or("importing base snapshots".into(), |cut| format!("at {}", WallTime(cut.wall_time_ms)));
    let error = status.problem().map(|error| format!(": {error}")).unwrap_or_default();
    (code, format!("a standby {position}{error}\n"))
}

async fn metrics(State(status): State<StatusReader>) -> impl IntoResponse {
    let status = status();
    let mut page = Page::default();
    page.constant("triune_build_info", "The release that this member runs", "version", env!("CARGO_PKG_VERSION"));
    page.gauge("triune_standby", "Whether this member is a standby", 1_u64);
    page.gauge(
        "triune_standby_failing",
        "Whether this member could not take over",
        u64::from(status.problem().is_some()),
    );
    if let (Some(reached), Some(newest), Some(listed_at)) = (status.reached, status.newest, status.listed_at) {
        // What the archive has received since the last listing is unknown, so that time counts too.
        let lag_s = newest.log_ms.saturating_sub(reached.log_ms) as f64 / 1e3 + listed_at.elapsed().as_secs_f64();
        page.gauge("triune_standby_lag_seconds", "Lag of this member behind the archive", lag_s);
    }
    ([(header::CONTENT_TYPE, Exporter::CONTENT_TYPE)], page.encode())
}

/// The data directory of a rehearsal, within the standby's.
const REHEARSAL_DIR: &str = "rehearsal";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_archive_names_the_flag_for_its_key() {
        let error = ArchiveError::Encrypted { key: "base".into(), cause: "no identity was given".into() };
        assert!(explain(StandbyError::Archive(error).into()).to_string().ends_with("--standby-identity"));
    }
}
