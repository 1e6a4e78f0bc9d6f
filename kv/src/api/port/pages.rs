//! Routes the requests of the etcd port: gRPC, its JSON gateway, health checks, `/metrics` and `/version`.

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
use triune_listener::http::remote_ip;
use triune_listener::login::Logins;

use super::health::{self, json};
use super::metrics::{GrpcMetrics, Measured};
use crate::api::maintenance::minor_version;
use crate::api::{self as etcd, ETCD_VERSION, EtcdApi, gateway};
use crate::pb::METHODS;

/// Everything that the client port serves.
#[derive(Clone)]
pub(super) struct Routes {
    grpc: etcd::Router,
    pages: axum::Router,
    logins: Logins,
    metrics: Arc<GrpcMetrics>,
}

impl Routes {
    /// Serves a request to the JSON gateway. As in etcd, the metrics count it as a gRPC call.
    fn call_gateway(&self, request: Request<Body>) -> BoxFuture<Response<Body>, Infallible> {
        match gateway::translate_request(&self.grpc, request) {
            Ok((exchange, request)) => {
                // The request now has a gRPC path, so this second pass through the routes reaches the gRPC router.
                let response = Measured::new(self.clone(), Arc::clone(&self.metrics)).call(request);
                Box::pin(async move { Ok(gateway::translate_response(exchange, response.await?.map(Body::new)).await) })
            }
            Err(rejection) => Box::pin(std::future::ready(Ok(*rejection))),
        }
    }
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
        } else if gateway::is_gateway_path(path) {
            self.call_gateway(request.map(Body::new))
        } else if let Some(permit) = self.logins.admit_anonymous(remote_ip(request.extensions())) {
            // HTTP endpoints need no login, so each request counts against the limit on anonymous calls until it
            // completes.
            Box::pin(self.pages.call(request).inspect_ok(|_| drop(permit)).map_ok(|page| page.map(Body::new)))
        } else {
            Box::pin(std::future::ready(Ok(StatusCode::TOO_MANY_REQUESTS.into_response().map(Body::new))))
        }
    }
}

/// Adds the HTTP endpoints to the API's gRPC services.
pub(super) fn with_grpc(etcd: &EtcdApi, pages: axum::Router) -> Routes {
    let metrics = Arc::clone(&etcd.metrics);
    let pages = health::routes(Arc::clone(&etcd.member_client)).merge(pages).route("/version", get(version));
    Routes { grpc: etcd.routes(), logins: etcd.logins.clone(), pages: pages.fallback(not_found), metrics }
}

/// Handles an unknown path. A gRPC error has the HTTP status 200, so other clients get a 404 instead.
async fn not_found(uri: Uri, headers: HeaderMap) -> Response {
    let is_grpc =
        headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let path = uri.path();
    if is_grpc {
        return Status::unimplemented(format!("unknown method {path}")).into_http();
    }
    let text =
        format!("{path} not found: this port serves gRPC, /v3/, /health, /livez, /readyz, /metrics and /version\n");
    (StatusCode::NOT_FOUND, text).into_response()
}

async fn version() -> Response {
    let minor = minor_version();
    json(StatusCode::OK, format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{minor}","storage":"{minor}"}}"#))
}
