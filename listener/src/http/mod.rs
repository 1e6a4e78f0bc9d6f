//! HTTP on a client port: authentication, and pages that need a login.
//!
//! Every request carries its connection's `Arc<Client>` as an extension.

mod access;
mod audience;
mod reserved;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::Request;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::watch;
use tower_service::Service;

pub use self::access::{Authorized, Visitor};
pub use self::audience::{Audience, client, remote_ip};
pub use self::reserved::{ReservedBody, attach};
use crate::accept::Acceptor;
use crate::client::Client;

/// How long a new connection may take to send the HTTP/2 preface or the start of an HTTP/1 request.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves HTTP/1. After `stop`, returns when the last response has been written.
pub async fn serve(acceptor: Acceptor, router: axum::Router, mut stop: watch::Receiver<bool>) {
    let acceptor = acceptor.with_probes(router.clone());
    let closing = stop.clone();
    let serve = move |stream, client| {
        let service = TowerToHyperService::new(WithClient(router, Arc::new(client)));
        async move {
            let mut http = hyper::server::conn::http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(HANDSHAKE_TIMEOUT);
            let mut serving = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
            tokio::select! {
                _ended = serving.as_mut() => return,
                _ = stop.wait_for(|stop| *stop) => {}
            }
            serving.as_mut().graceful_shutdown();
            let _ended = serving.await;
        }
    };
    acceptor.serve(closing, serve).await;
}

/// Adds the connection's client to each request.
#[derive(Clone, Debug)]
pub struct WithClient<S>(pub S, pub Arc<Client>);

impl<S: Service<Request<B>>, B> Service<Request<B>> for WithClient<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> S::Future {
        request.extensions_mut().insert(Arc::clone(&self.1));
        self.0.call(request)
    }
}
