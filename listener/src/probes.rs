//! Serves the health checks to a client that lacks the certificate which its port requires. A kubelet has none.

use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use triune_transport::tcp::Stream;

/// The health checks of a port, and nothing else.
#[derive(Clone, Debug)]
pub(crate) struct Probes(Router);

impl Probes {
    /// Takes the health checks from `routes`.
    pub(crate) fn new(routes: Router) -> Self {
        Self(routes.layer(from_fn(async |request: Request, next: Next| {
            let path = request.uri().path();
            if PATHS.contains(&path) || CHECK_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) {
                return next.run(request).await;
            }
            (StatusCode::UNAUTHORIZED, "this port requires a client certificate\n").into_response()
        })))
    }

    pub(crate) async fn serve(self, stream: Stream) {
        let mut http = Builder::new(TokioExecutor::new());
        http.http1().keep_alive(false);
        http.http2().max_concurrent_streams(STREAMS_MAX);
        let serving = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(self.0));
        let _ended = tokio::time::timeout(LIFETIME, serving).await;
    }
}

const PATHS: [&str; 4] = ["/healthz", "/health", "/livez", "/readyz"];
const CHECK_PREFIXES: [&str; 2] = ["/livez/", "/readyz/"];
const STREAMS_MAX: u32 = 4;
/// Longer than the timeout of a probe.
const LIFETIME: Duration = Duration::from_secs(10);
