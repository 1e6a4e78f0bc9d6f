//! The admin API: HTTP and JSON under `/api` on the admin port. `triune status`, `slow`, `top`, `audit`, `group`,
//! `slots`, `upgrade`, `cluster-name` and `source` are its clients.
//! `docs/reference/admin-api.md` describes each request.
//!
//! ```text
//! request ─ access: path, browser, role root ─ body, at most 16 KiB ─ handler ─ calls to the member ─ JSON
//! ```
//! 1. `GET` never changes anything, and every change is a `POST`.
//! 2. Every request needs the role `root`, except `GET /api`, which says where the API is.
//! 3. Every failure is an [`ErrorBody`](types::ErrorBody). If anything may have changed, it says that the outcome is
//!    unknown.
//! 4. Every change and every denied request has an entry in the audit log.

mod access;
mod audit;
mod audit_context;
mod cluster;
mod error;
mod groups;
#[cfg(feature = "cli")]
mod log;
mod members;
mod requests;
mod slot_plan;
mod slots;
mod sources;
pub(crate) mod types;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::routing::{any, get, post};
use triune_console::Console;
use triune_listener::Client;
use triune_listener::login::Logins;
use triune_txn::source::Sources;

use self::error::{ApiError, Json};
use self::types::{Location, path};

/// One member's admin API. A clone shares it.
#[derive(Clone, Debug)]
pub(crate) struct AdminApi {
    pub(crate) logins: Logins,
    pub(crate) console: Console,
    pub(crate) sources: Sources,
    /// The address of the admin port, or `None` if `--listeners` leaves it out.
    pub(crate) addr: Option<SocketAddr>,
    /// The address of the etcd port, or `None` if `--listeners` leaves it out.
    pub(crate) etcd_addr: Option<SocketAddr>,
    /// Whether the admin port is exposed without TLS and authentication. `access.rs` then limits where clients may come
    /// from.
    pub(crate) is_unprotected: bool,
}

impl AdminApi {
    /// Returns the routes of the admin port.
    pub(crate) fn routes(&self) -> Router {
        let router = Router::new();
        #[cfg(feature = "cli")]
        let router = router.route(path::LOG_LEVEL, get(log::level).post(log::set_level));
        router
            .route(path::LOCATION, get(locate_on_admin_port))
            .route(path::STATUS, get(cluster::status))
            .route(path::AUDIT, get(audit::list))
            .route(path::CLUSTER_NAME, get(cluster::name).post(cluster::set_name))
            .route(path::UPGRADE, get(cluster::upgrade))
            .route(path::UPGRADE_FINISH, post(cluster::finish_upgrade))
            .route(path::GROUPS, get(groups::list))
            .route(path::GROUPS_GROW, post(groups::grow))
            .route(path::GROUPS_THROTTLE, post(groups::set_throttle))
            .route(path::GROUPS_MOVE, post(groups::begin_move))
            .route(path::GROUPS_RECOVER, post(groups::recover))
            .route(path::MEMBERS_REMOVE, post(members::remove))
            .route(path::MEMBERS_CANCEL_REMOVAL, post(members::cancel_removal))
            .route(path::REQUESTS_SLOW, get(requests::slow))
            .route(path::REQUESTS_TOP, get(requests::top))
            .route(path::SLOTS, get(slots::list))
            .route(path::SLOTS_MOVE, post(slots::begin_move))
            .route(path::SLOTS_SPREAD, post(slots::spread))
            .route(path::SLOTS_GATHER, post(slots::gather))
            .route(path::SOURCES, get(sources::list))
            .route(path::SOURCES_RESUME, post(sources::resume))
            .route(path::SOURCES_RETRY, post(sources::retry))
            .route(path::SOURCES_FORGET, post(sources::forget))
            .route_layer(axum::middleware::from_fn_with_state(self.clone(), audit::record))
            .route("/api/{*rest}", any(unknown_path))
            .method_not_allowed_fallback(wrong_method)
            .with_state(self.clone())
    }

    /// Returns the only route of the etcd port. It says where the admin port is, so that one address serves all commands.
    pub(crate) fn etcd_port_routes(&self) -> Router {
        Router::new().route(path::LOCATION, get(locate_on_etcd_port)).with_state(self.clone())
    }

    /// `local` is the address that the client has connected to.
    fn location(&self, local: SocketAddr, is_admin_port: bool) -> Location {
        let topology = self.logins.member_client().topology();
        let topology = topology.borrow();
        // Behind NAT the client knows this machine by another address, so an IP is sent only if it is a different one.
        let other_ip = self.addr.map(|addr| addr.ip()).filter(|ip| !ip.is_unspecified() && *ip != local.ip());
        Location {
            cluster_id: format!("{:016x}", topology.cluster_id),
            has_data_groups: topology.placement.has_data_groups(),
            is_admin_port,
            admin_port: self.addr.map(|addr| addr.port()),
            admin_ip: other_ip,
        }
    }
}

async fn locate_on_admin_port(State(api): State<AdminApi>, client: Extension<Arc<Client>>) -> Json<Location> {
    Json(api.location(client.local, true))
}

async fn locate_on_etcd_port(State(api): State<AdminApi>, client: Extension<Arc<Client>>) -> Json<Location> {
    Json(api.location(client.local, false))
}

async fn unknown_path() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "unknown admin API path; check the path and this member's version")
}

async fn wrong_method() -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use GET for reads and POST for changes")
}
