//! Unary answers that are too large to encode in one go.
//!
//! tonic encodes a message on the runtime's worker, which also runs the member. For a million pairs that takes longer
//! than a heartbeat interval. So a handler encodes such an answer itself, in pieces or on another thread, and attaches
//! the bytes to an empty response. [`LargeAnswers`] then sends those bytes as the body.
//!
//! Pieces work because protobuf defines the concatenation of two messages as their merge.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::MapOk;
use hyper::body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Response, Status};

/// One message, encoded in pieces.
#[derive(Clone, Debug, Default)]
pub(super) struct Encoded {
    pieces: VecDeque<Bytes>,
    length: i32,
    trailers_sent: bool,
}

/// Wraps a service whose handlers may answer with [`Encoded::into_response`].
#[derive(Clone, Debug)]
pub(super) struct LargeAnswers<S>(pub(super) S);

/// Makes a response, and encodes it on another thread if it is large.
pub(super) async fn respond<M: Message + Default + 'static>(message: M, is_large: bool) -> Result<Response<M>, Status> {
    if !is_large {
        return Ok(Response::new(message));
    }
    let encoding = tokio::task::spawn_blocking(move || {
        let mut encoded = Encoded::default();
        encoded.push(&message).map(|()| encoded.into_response())
    });
    encoding.await.map_err(|error| Status::internal(error.to_string()))?
}

impl Encoded {
    /// Merges `piece` into the message. Fails when the message would reach 2 GiB, which clients cannot decode.
    pub(super) fn push(&mut self, piece: &impl Message) -> Result<(), Status> {
        let bytes = piece.encode_to_vec();
        let length = i32::try_from(bytes.len()).ok().and_then(|more| self.length.checked_add(more));
        let too_large = || Status::resource_exhausted("the response exceeds 2 GiB; set a limit or use RangeStream");
        self.length = length.ok_or_else(too_large)?;
        self.pieces.push_back(bytes.into());
        Ok(())
    }

    pub(super) fn into_response<M: Default>(mut self) -> Response<M> {
        // gRPC's prefix: not compressed, and the length.
        self.pieces.push_front([0].into_iter().chain(self.length.to_be_bytes()).collect());
        let mut response = Response::new(M::default());
        response.extensions_mut().insert(self);
        response
    }
}

impl hyper::body::Body for Encoded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(piece) = self.pieces.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if std::mem::replace(&mut self.trailers_sent, true) {
            return Poll::Ready(None);
        }
        let mut trailers = http::HeaderMap::new();
        Poll::Ready(Some(Status::ok("").add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

impl<S: Service<R, Response = http::Response<Body>>, R> Service<R> for LargeAnswers<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(S::Response) -> S::Response>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        self.0.call(request).map_ok(|mut response| {
            if let Some(encoded) = response.extensions_mut().remove::<Encoded>() {
                *response.body_mut() = Body::new(encoded);
            }
            response
        })
    }
}

impl<S: NamedService> NamedService for LargeAnswers<S> {
    const NAME: &'static str = S::NAME;
}
