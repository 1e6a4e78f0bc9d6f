//! `triune start --standby`: follows an archive until a promotion, with only the admin port open.
//!
//! | path | response |
//! |---|---|
//! | `GET /healthz` | always 200 |
//! | `GET /readyz` | 503, with the replay position |
//! | `GET /readyz?standby` | the same, but 200 while it follows the archive. After the promotion it is the usual `/readyz` |
//! | `GET /metrics` | the lag. It needs no login, because a standby does not serve the users that it restores |

use std::sync::Arc;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use parking_lot::Mutex;
use tokio::sync::watch;
use triune_listener::metrics::Page;
use triune_listener::{Exporter, bind_without_member, http};
use triune_member::format::restore::Rewind;
use triune_member::host::{End, lock};
use triune_member::recovery::archive::WallTime;
use triune_member::recovery::standby::{Promoted, Standby, StandbyEnd, StandbyStatus};
use triune_storage::Disk;

use super::assembly::{ADMIN, ADMIN_CONNECTIONS_MAX, Plan};
use super::settings;
use crate::backup::tiered::TieredCheck;
use crate::backup::{archive, phase, restore};
use crate::config::{ArchiveUrl, Listener, Resolved};

type SharedStatus = Arc<Mutex<StandbyStatus>>;

/// Waits until a standby is promoted. Returns immediately for any other member.
pub(super) async fn follow_until_promoted(plan: &Plan, stop: &watch::Receiver<bool>) -> Result<(), End> {
    let config = &plan.config;
    let Some(url) = config.standby.url.clone() else { return Ok(()) };
    let disk: Arc<dyn Disk> = Arc::new(lock(&config.node.data_dir, stop).await?);
    if !Standby::is_needed(&*disk).map_err(|error| End::Poisoned(error.to_string()))? {
        return Ok(());
    }
    let status = SharedStatus::default();
    let serving = open_admin_port(config, Arc::clone(&status), stop.clone()).await.map_err(End::rejected)?;

    let plan = plan.clone();
    let stop = stop.clone();
    let mut following = tokio::task::spawn_blocking(move || follow(&plan, &url, disk, &status, &stop));
    let result = tokio::select! {
        result = &mut following => result,
        () = serving => following.await,
    };
    match result {
        Ok(Ok(StandbyEnd::Promoted)) => Ok(()),
        Ok(Ok(StandbyEnd::Stopped)) => Err(End::Stopped),
        Ok(Err(error)) => Err(End::rejected(error.context("cannot run as a standby"))),
        Err(panic) => Err(End::Panicked(panic.to_string())),
    }
}

/// Runs the standby. It blocks its thread.
fn follow(
    Plan { config, member, stores, .. }: &Plan,
    url: &ArchiveUrl,
    disk: Arc<dyn Disk>,
    status: &Mutex<StandbyStatus>,
    stop: &watch::Receiver<bool>,
) -> anyhow::Result<StandbyEnd> {
    let standby = Standby {
        disk,
        bucket: url.connect("--standby")?,
        cluster: url.cluster,
        decrypt: config.standby.identity.as_deref().map(archive::decryption).transpose()?,
        name: &member.name,
        initial_cluster: &member.initial_cluster,
        groups: member.groups,
        stores: &stores.all,
        status,
        is_stopped: &|| *stop.borrow(),
    };
    let end = standby.run(|Promoted { files, manifest, parent }| {
        let mut tiered = TieredCheck::new(None, phase::hidden)?;
        tiered.check_groups(files)?;
        if tiered.has_objects() && config.mq.bucket.is_none() {
            tracing::error!("{tiered}; start this member with the old cluster's --mq-bucket to read them");
        }
        // After a final cut, no client has seen anything that the new cluster lacks.
        let rewind = Rewind { is_exact: manifest.is_final(), is_promotion: true };
        let origin = archive::origin(parent, manifest);
        let revision = restore::detach_all(files, &origin, rewind)?;
        Ok(origin.describe(revision, rewind))
    })?;
    Ok(end)
}

/// Returns the server, which runs until `stop`.
async fn open_admin_port(
    config: &Resolved,
    status: SharedStatus,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let certificates = settings::listeners(config)?.certificates;
    let acceptor = match config.port(Listener::Admin) {
        Some(port) => Some(bind_without_member(port.addr, ADMIN, ADMIN_CONNECTIONS_MAX, &certificates).await?),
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
        let reloading = tokio::spawn(certificates.watch());
        http::serve(acceptor, routes, stop).await;
        reloading.abort();
    })
}

async fn readyz(State(status): State<SharedStatus>, RawQuery(query): RawQuery) -> impl IntoResponse {
    let status = status.lock().clone();
    let is_following = status.reached.is_some() && status.error.is_none();
    let accepts_standby = query.as_deref() == Some("standby");
    let code = if is_following && accepts_standby { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let position =
        status.reached.map_or("importing base snapshots".into(), |cut| format!("at {}", WallTime(cut.wall_time_ms)));
    let error = status.error.map(|error| format!(": {error}")).unwrap_or_default();
    (code, format!("a standby {position}{error}\n"))
}

async fn metrics(State(status): State<SharedStatus>) -> impl IntoResponse {
    let status = status.lock().clone();
    let mut page = Page::default();
    page.constant("triune_build_info", "The release that this member runs", "version", env!("CARGO_PKG_VERSION"));
    page.gauge("triune_standby", "Whether this member is a standby", 1_u64);
    page.gauge("triune_standby_failing", "Whether the last replay attempt failed", u64::from(status.error.is_some()));
    if let (Some(reached), Some(newest), Some(listed_at)) = (status.reached, status.newest, status.listed_at) {
        // What the archive has received since the last listing is unknown, so that time counts too.
        let lag_s = newest.log_ms.saturating_sub(reached.log_ms) as f64 / 1e3 + listed_at.elapsed().as_secs_f64();
        page.gauge("triune_standby_lag_seconds", "Lag of this member behind the archive", lag_s);
    }
    ([(header::CONTENT_TYPE, Exporter::CONTENT_TYPE)], page.encode())
}
