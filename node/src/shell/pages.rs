//! The HTTP pages that etcd serves beside gRPC on its client port: health checks, `/metrics` and `/version`.

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tonic::Status;
use tonic::service::Routes;

use super::health;
use super::metrics::Exporter;
use crate::doors::etcd::{ETCD_VERSION, minor_version};

/// Adds the pages to the door's gRPC services.
pub(super) fn beside(routes: Routes, exporter: &Exporter) -> Routes {
    let pages = health::routes(Arc::clone(&exporter.bridge)).merge(exporter.routes()).route("/version", get(version));
    Routes::from(routes.into_axum_router().merge(pages).fallback(absent))
}

pub(super) fn json(code: StatusCode, body: String) -> Response {
    (code, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Answers an unknown path. A gRPC error has the HTTP status 200, so other clients get a 404 instead.
async fn absent(uri: Uri, headers: HeaderMap) -> Response {
    let is_grpc =
        headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let path = uri.path();
    if is_grpc {
        return Status::unimplemented(format!("{path} is not built yet")).into_http();
    }
    let text = format!("{path} not found: this port serves gRPC, /health, /livez, /readyz, /metrics and /version\n");
    (StatusCode::NOT_FOUND, text).into_response()
}

async fn version() -> Response {
    let minor = minor_version();
    json(StatusCode::OK, format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{minor}","storage":"{minor}"}}"#))
}
