//! What the admin port serves: the admin API, the health checks, the metrics and the console.
//!
//! `run::assembly` binds the port. [`mounted`] serves the same routes within an application's own server.

pub(crate) mod api;
pub(crate) mod metrics;
pub(crate) mod mounted;
mod pages;

use axum::Router;
use triune_listener::Exporter;

use self::api::AdminApi;

/// Returns all routes. Each request must carry the [`Client`](triune_listener::Client) of its connection.
pub(crate) fn routes(api: &AdminApi, exporter: &Exporter) -> Router {
    pages::routes(api.logins.clone()).merge(exporter.routes()).merge(api.routes()).merge(api.console.routes())
}
