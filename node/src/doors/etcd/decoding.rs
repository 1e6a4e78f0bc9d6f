//! Gives etcd's status to requests that tonic rejects while it decodes them.
//!
//! tonic has no hook for these errors, so they are recognised by code and text. `tests/operate/requests.rs` fails if
//! an upgrade changes either.

use std::task::{Context, Poll};

use futures_util::TryFutureExt as _;
use futures_util::future::MapOk;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Response;
use tonic::server::NamedService;
use tonic::{Code, Status};

use super::status_of;
use crate::member::api::{KvError, Refusal};

/// Applies [`translate`] to calls that fail before their handler runs. Handlers of request streams apply it themselves.
#[derive(Clone, Debug)]
pub(super) struct Translated<S>(pub(super) S);

impl<S: NamedService> NamedService for Translated<S> {
    const NAME: &'static str = S::NAME;
}

impl<R, S: Service<R, Response = Response<Body>>> Service<R> for Translated<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        self.0.call(request).map_ok(|response| match response.extensions().get::<Status>() {
            Some(status) => translate(status.clone()).into_http(),
            None => response,
        })
    }
}

/// Returns etcd's status for a decoding error, and any other status unchanged.
pub(super) fn translate(status: Status) -> Status {
    match status.code() {
        // To an etcd client, OUT_OF_RANGE means a compacted or future revision.
        Code::OutOfRange if status.message().contains("decoded message length too large") => {
            let sizes: Vec<_> = status.message().split(' ').filter(|word| word.parse::<u64>().is_ok()).collect();
            Status::resource_exhausted(format!("grpc: received message larger than max ({})", sizes.join(" vs. ")))
        }
        // The transaction is the only recursive request.
        Code::Internal if status.message().ends_with("recursion limit reached") => {
            status_of(&Refusal::Kv(KvError::TooManyOps { max: 0 }))
        }
        _ => status,
    }
}
