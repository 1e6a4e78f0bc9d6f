//! The admin port: `/healthz`, `/readyz` and `/groups`, over HTTP/1. The `metrics` module adds `/metrics`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{FromRef, Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use triune_transport::{ClusterId, Nanos};

use super::page_access::{Authorized, Guard};
use crate::doors::{Bridge, CallError};
use crate::member::api::{Call, GroupStatus, Header, Refusal, Reply, Status};

/// How long a page waits for the member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for an election in the probed group.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the admin port shows of one member.
pub struct Admin {
    /// Used to query the member's status.
    pub bridge: Arc<Bridge>,
    /// Whether the doors are open (and not closing again).
    pub open: Box<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}

impl Admin {
    /// Builds the HTTP routes of the admin port.
    pub fn routes(self: Arc<Self>) -> Router {
        Router::new()
            .route("/healthz", get(async || "ok\n"))
            .route("/readyz", get(readyz))
            .route("/groups", get(groups))
            .route("/groups/{group}/probe", post(probe))
            .with_state(self)
    }

    async fn status(&self) -> Option<Box<Status>> {
        self.ask().await.map(|(_, status)| status)
    }

    /// The cluster ID, or `None` if the member does not answer.
    pub async fn cluster(&self) -> Option<ClusterId> {
        self.ask().await.map(|(header, _)| ClusterId(header.cluster_id))
    }

    async fn ask(&self) -> Option<(Header, Box<Status>)> {
        let call = self.bridge.call(Call::Status, Some(Nanos::from(STATUS_TIMEOUT)), false);
        match tokio::time::timeout(STATUS_TIMEOUT, call).await {
            Ok(Ok((header, Reply::Status(status)))) => Some((header, status)),
            _ => None,
        }
    }

    /// Why this member is not ready; `None` when it is.
    pub async fn not_ready(&self) -> Option<&'static str> {
        match self.status().await {
            None => Some("the member does not answer"),
            Some(status) if !status.has_leader => Some("no leader"),
            Some(status) if status.leader == 0 || !status.caught_up => Some("catching up"),
            Some(_) if !self.bridge.logins().is_ready() || self.bridge.lagging_group().is_some() => Some("catching up"),
            Some(_) if !(self.open)() => Some("shutting down"),
            Some(_) => None,
        }
    }
}

impl FromRef<Arc<Admin>> for Guard {
    fn from_ref(admin: &Arc<Admin>) -> Self {
        Self(Arc::clone(&admin.bridge))
    }
}

async fn readyz(State(admin): State<Arc<Admin>>) -> Response {
    match admin.not_ready().await {
        None => (StatusCode::OK, "ok\n").into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

/// Lists this member's view of every group as a JSON array, one group per line.
async fn groups(_: Authorized, State(admin): State<Arc<Admin>>) -> Response {
    match admin.bridge.call(Call::Groups, Some(Nanos::from(STATUS_TIMEOUT)), false).await {
        Ok((_, Reply::Groups(groups))) => {
            let lines: Vec<String> = groups.iter().map(group_json).collect();
            let text = format!("[\n{}\n]\n", lines.join(",\n"));
            ([(header::CONTENT_TYPE, "application/json")], text).into_response()
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "the member does not answer\n").into_response(),
    }
}

fn group_json(status: &GroupStatus) -> String {
    let GroupStatus { group, role, leader, leader_disk, term, commit, applied, voters, asleep, digest } = status;
    let role = format!("{role:?}").to_lowercase();
    format!(
        "{{\"group\":{group},\"role\":\"{role}\",\"leader\":\"{leader:016x}\",\"leader_disk\":\"{leader_disk:016x}\",\
         \"term\":{term},\"commit\":{commit},\"applied\":{applied},\"voters\":{voters},\"asleep\":{asleep},\
         \"digest\":\"{digest:016x}\"}}"
    )
}

/// Sends a command that changes nothing through a group's log; answers when it is applied here.
async fn probe(_: Authorized, State(admin): State<Arc<Admin>>, Path(group): Path<u32>) -> Response {
    match admin.bridge.call(Call::Probe { group }, Some(Nanos::from(PROBE_TIMEOUT)), false).await {
        Ok((_, Reply::Probe { index, .. })) => {
            let text = format!("{{\"group\":{group},\"index\":{index}}}\n");
            ([(header::CONTENT_TYPE, "application/json")], text).into_response()
        }
        Ok(_) => (StatusCode::SERVICE_UNAVAILABLE, "the member does not answer\n").into_response(),
        Err(CallError { refusal, .. }) => {
            let unknown = matches!(refusal, Refusal::NoSuchGroup { .. });
            let code = if unknown { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE };
            (code, format!("{refusal}\n")).into_response()
        }
    }
}
