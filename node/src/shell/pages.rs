//! The HTTP pages that etcd serves beside gRPC on its client port: health checks, `/metrics` and `/version`.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{HeaderMap, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, StdError};

use super::health;
use super::metrics::Exporter;
use crate::doors::etcd::{self, ETCD_VERSION, minor_version};
use crate::pb::METHODS;

/// Everything that the client port serves.
#[derive(Clone)]
pub(super) struct Routes {
    grpc: etcd::Router,
    pages: axum::Router,
}

impl<B: hyper::body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static> Service<Request<B>> for Routes {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let path = request.uri().path();
        if METHODS.iter().any(|(method, _)| *method == path) {
            self.grpc.call(request.map(Body::new))
        } else {
            Box::pin(self.pages.call(request).map_ok(|page| page.map(Body::new)))
        }
    }
}

/// Adds the pages to the door's gRPC services.
pub(super) fn beside(grpc: etcd::Router, exporter: &Exporter) -> Routes {
    let pages = health::routes(Arc::clone(&exporter.bridge)).merge(exporter.routes()).route("/version", get(version));
    Routes { grpc, pages: pages.fallback(absent) }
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
