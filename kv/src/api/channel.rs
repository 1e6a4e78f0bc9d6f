//! A connection to the gRPC services without a socket and without HTTP/2.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service, StdError};
use triune_listener::{Client, LocalSession};

use super::port::Measured;
use super::{EtcdApi, Router};

/// All of etcd's gRPC services as a tower service. [`Client::channel`](crate::Client::channel) returns it.
///
/// Pass it to a client of [`pb`](crate::pb), or box it as the `Channel::Custom` of the crate `etcd-client`. Requests
/// run as the client's user. They are not retried, and the client's timeout does not apply.
#[derive(Clone)]
pub struct Channel {
    router: Router,
    client: Arc<Client>,
}

impl Channel {
    pub(crate) fn new(etcd: &EtcdApi, session: &LocalSession) -> Self {
        Self { router: etcd.routes(), client: Arc::new(session.client()) }
    }

    /// Returns a channel to the same member for the user of `session`.
    pub(crate) fn for_session(&self, session: &LocalSession) -> Self {
        Self { router: self.router.clone(), client: Arc::new(session.client()) }
    }

    pub(crate) fn api(&self) -> &EtcdApi {
        &self.router.0
    }

    /// Serves a request as the port does once it has read the headers.
    pub(crate) fn send(&self, mut request: Request<Body>) -> impl Future<Output = Response<Body>> + Send + use<> {
        request.extensions_mut().insert(Arc::clone(&self.client));
        let responding = Measured::new(self.router.clone(), Arc::clone(&self.api().metrics)).call(request);
        async move {
            let Ok(response) = responding.await;
            response.map(Body::new)
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.send(request).map(Ok))
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").field("user", &self.client.user).finish_non_exhaustive()
    }
}
