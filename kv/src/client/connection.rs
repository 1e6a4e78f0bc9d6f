//! Makes gRPC calls on a [`Channel`], retries them, and gives their errors a kind.
//!
//! tonic's clients are not used. They allocate two 8 KiB buffers for each call, and rebuild a status from its text.
//! That loses the member's own error, which says whether a write has happened.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use hyper::body::Body as _;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, StatusCode, Uri};
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstDecoder;
use triune_listener::requests::TraceContext;
use triune_listener::{LocalSession, RequestKind};
use triune_member::{Error, ErrorKind};

use crate::api::channel::Channel;
use crate::api::{EtcdApi, rejection_of};
use crate::mvcc::Revision;
use crate::pb::etcdserverpb as pb;
use crate::pb::etcdserverpb::request_op::Request as Step;
use crate::store::limits;

/// A channel with a user and a timeout.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    pub(super) session: LocalSession,
    /// One for each unary call of all the member's typed clients, so that a burst waits here and is not rejected.
    ///
    /// A stream takes none: its reader may pause it for any time, and a lease renewal must not wait behind a burst.
    permits: Arc<Semaphore>,
    /// Replaces `permits` for the steps of a lock, which must not wait behind a burst while its lease runs out.
    lock_permits: Arc<Semaphore>,
    /// Replaces `permits` for revocations, so that a release waits only for other releases.
    revoke_permits: Arc<Semaphore>,
    traceparent: Option<HeaderValue>,
}

/// A gRPC method with the request `Q` and the response `R`.
pub(super) struct Method<Q, R> {
    path: &'static str,
    messages: PhantomData<fn(Q) -> R>,
}

/// The responses of a streaming call. Dropping it cancels the call.
pub(super) struct Responses<R> {
    first: Option<R>,
    rest: Streaming<R>,
    session: LocalSession,
}

impl Connection {
    pub(super) fn new(etcd: &EtcdApi, session: LocalSession) -> Arc<Self> {
        // With the permits of locks, a quarter of the limit stays free for streams and for the port.
        let calls_max = (etcd.logins().member_client().gauges().max(limits::CALLS) / 2).clamp(1, CALLS_MAX);
        Arc::new(Self {
            channel: Channel::new(etcd, &session),
            session,
            permits: Arc::new(Semaphore::new(calls_max)),
            lock_permits: Arc::new(Semaphore::new(calls_max.div_ceil(4))),
            revoke_permits: Arc::new(Semaphore::new(calls_max.div_ceil(4))),
            traceparent: None,
        })
    }

    pub(super) fn for_locks(&self) -> Arc<Self> {
        Arc::new(Self { permits: Arc::clone(&self.lock_permits), ..self.clone() })
    }

    pub(super) fn as_user(&self, name: &str) -> Arc<Self> {
        let session = self.session.as_user(name);
        Arc::new(Self { channel: self.channel.for_session(&session), session, ..self.clone() })
    }

    pub(super) fn with_timeout(&self, limit: Duration) -> Arc<Self> {
        Arc::new(Self { session: self.session.with_timeout(limit), ..self.clone() })
    }

    pub(super) fn with_traceparent(&self, header: &str) -> Arc<Self> {
        Arc::new(Self { traceparent: HeaderValue::from_str(header).ok(), ..self.clone() })
    }

    /// Makes a unary call.
    pub(super) async fn call<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        kind: RequestKind,
        request: Q,
    ) -> Result<R, Error> {
        let response = self.call_encoded(method.path, kind, encode(request)?).await?;
        R::decode(response).map_err(|error| Error::new(ErrorKind::OutcomeUnknown, error))
    }

    /// Begins a streaming call that has one request and is safe to repeat. Retries until the first response arrives.
    pub(super) async fn open<Q: Message, R: Message + Default + 'static>(
        &self,
        method: Method<Q, R>,
        request: Q,
    ) -> Result<Responses<R>, Error> {
        let path = method.path;
        let frame = encode(request)?;
        self.session.retry(RequestKind::Read, |left| self.try_open::<R>(path, frame.clone(), left)).await
    }

    async fn call_encoded(&self, path: &'static str, kind: RequestKind, frame: Bytes) -> Result<Bytes, Error> {
        self.session.retry(kind, |left| self.try_call(path, frame.clone(), left)).await
    }

    async fn try_call(&self, path: &'static str, frame: Bytes, left: Duration) -> Result<Bytes, Error> {
        let began = Instant::now();
        let permits = if path == REVOKE.path { &self.revoke_permits } else { &self.permits };
        let Ok(Ok(_permit)) = timeout(left, permits.acquire()).await else {
            return Err(Error::new(ErrorKind::Unavailable, "timed out waiting for earlier requests"));
        };
        let mut body = self.send(path, frame, left.saturating_sub(began.elapsed())).await?;

        // A copy, because the body's own bytes count as an unread response for as long as the caller keeps a value.
        let mut response = Vec::with_capacity(body.size_hint().lower() as usize);
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            if let Some(chunk) = frame.map_err(call_error)?.data_ref() {
                response.extend_from_slice(chunk);
            }
        }
        let mut response = Bytes::from(response);
        response.advance(PREFIX_BYTES);
        Ok(response)
    }

    async fn try_open<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        frame: Bytes,
        left: Duration,
    ) -> Result<Responses<R>, Error> {
        let body = self.send(path, frame, left).await?;
        let rest = Streaming::new_response(ProstDecoder::<R>::default(), body, StatusCode::OK, None, Some(usize::MAX));
        let mut responses = Responses { first: None, rest, session: self.session.clone() };
        responses.first = Some(responses.next().await?);
        Ok(responses)
    }

    async fn send(&self, path: &'static str, frame: Bytes, left: Duration) -> Result<Body, Error> {
        self.channel.api().check_readable(frame.len() - PREFIX_BYTES)?;
        let mut request = http_request(path, frame, left);
        // These repeat for as long as a lock or a stream exists, so the trace would never end.
        if let Some(traceparent) = &self.traceparent
            && ![KEEP_ALIVE.path, WATCH.path].contains(&path)
        {
            request.headers_mut().insert(TraceContext::HEADER, traceparent.clone());
        }
        let mut response = self.channel.send(request).await;
        match response.extensions_mut().remove::<Status>() {
            Some(status) => Err(call_error(status)),
            None => Ok(response.into_body()),
        }
    }
}

impl<Q, R> Method<Q, R> {
    const fn new(path: &'static str) -> Self {
        Self { path, messages: PhantomData }
    }
}

impl<R> Responses<R> {
    /// Waits for a response that must follow, so the end of the call is an error.
    pub(super) async fn next(&mut self) -> Result<R, Error> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        match self.rest.message().await {
            Ok(Some(response)) => Ok(response),
            _ if self.session.is_closed() => Err(Error::stopped()),
            Ok(None) => Err(Error::new(ErrorKind::Unavailable, "the stream ended early")),
            Err(status) => Err(stream_error(&status)),
        }
    }

    /// Reads the status that follows the last response. Otherwise the metrics count the call as cancelled.
    pub(super) async fn finish(mut self) {
        let _end = self.rest.message().await;
    }
}

/// Returns the store's revision at the time of a response.
pub(super) fn revision_of(header: Option<pb::ResponseHeader>) -> Revision {
    header.unwrap_or_default().revision
}

/// Builds one branch of a transaction.
pub(super) fn branch(steps: impl IntoIterator<Item = Step>) -> Vec<pb::RequestOp> {
    steps.into_iter().map(|step| pb::RequestOp { request: Some(step) }).collect()
}

/// Encodes a message with gRPC's prefix: not compressed, and the length.
fn encode(message: impl Message) -> Result<Bytes, Error> {
    let len = message.encoded_len();
    let announced = u32::try_from(len).map_err(|_| Error::new(ErrorKind::Invalid, "the request exceeds 4 GiB"))?;
    let mut frame = Vec::<u8>::with_capacity(PREFIX_BYTES + len);
    frame.put_u8(0);
    frame.put_u32(announced);
    message.encode_raw(&mut frame);
    Ok(frame.into())
}

fn http_request(path: &'static str, frame: Bytes, left: Duration) -> Request<Body> {
    let mut request = Request::new(Body::new(axum::body::Body::from(frame)));
    *request.uri_mut() = Uri::from_static(path);
    let left = format!("{}m", left.as_millis().clamp(1, TIMEOUT_MS_MAX));
    request.headers_mut().insert("grpc-timeout", HeaderValue::from_str(&left).expect("it has digits and a letter"));
    // Without this, a watch on a member that is cut off stays open, and looks as if nothing changed.
    if path == WATCH.path {
        request.headers_mut().insert("hasleader", HeaderValue::from_static("true"));
    }
    request
}

/// Converts the status of a call that has no response. Most still have the member's error as their source.
fn call_error(status: Status) -> Error {
    if let Some(rejection) = rejection_of(&status) {
        return rejection.clone().into();
    }
    let kind = match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => ErrorKind::PermissionDenied,
        // Without a source, `ResourceExhausted` means that the request was too large to be read.
        Code::InvalidArgument | Code::ResourceExhausted => ErrorKind::Invalid,
        _ => ErrorKind::OutcomeUnknown,
    };
    Error::new(kind, status.message())
}

/// Converts the status in the trailers of a stream. It has no source, but the code is enough, because no stream writes.
fn stream_error(status: &Status) -> Error {
    let kind = match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => ErrorKind::PermissionDenied,
        Code::InvalidArgument | Code::FailedPrecondition | Code::DataLoss => ErrorKind::Invalid,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, status.message())
}

pub(super) const RANGE: Method<pb::RangeRequest, pb::RangeResponse> = Method::new("/etcdserverpb.KV/Range");
pub(super) const RANGE_STREAM: Method<pb::RangeRequest, pb::RangeStreamResponse> =
    Method::new("/etcdserverpb.KV/RangeStream");
pub(super) const PUT: Method<pb::PutRequest, pb::PutResponse> = Method::new("/etcdserverpb.KV/Put");
pub(super) const DELETE: Method<pb::DeleteRangeRequest, pb::DeleteRangeResponse> =
    Method::new("/etcdserverpb.KV/DeleteRange");
pub(super) const TXN: Method<pb::TxnRequest, pb::TxnResponse> = Method::new("/etcdserverpb.KV/Txn");
pub(super) const WATCH: Method<pb::WatchRequest, pb::WatchResponse> = Method::new("/etcdserverpb.Watch/Watch");
pub(super) const GRANT: Method<pb::LeaseGrantRequest, pb::LeaseGrantResponse> =
    Method::new("/etcdserverpb.Lease/LeaseGrant");
pub(super) const KEEP_ALIVE: Method<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse> =
    Method::new("/etcdserverpb.Lease/LeaseKeepAlive");
pub(super) const REVOKE: Method<pb::LeaseRevokeRequest, pb::LeaseRevokeResponse> =
    Method::new("/etcdserverpb.Lease/LeaseRevoke");

/// Enough concurrent calls for large batches in the log.
const CALLS_MAX: usize = 2_048;
const PREFIX_BYTES: usize = 5;
/// `grpc-timeout` has at most eight digits.
const TIMEOUT_MS_MAX: u128 = 99_999_999;

#[cfg(test)]
mod tests {
    use triune_member::api::RequestError;

    use super::*;
    use crate::api::status_of;

    /// Each pair has the same code and the same text on the wire.
    #[test]
    fn an_unknown_outcome_is_told_from_a_failure_that_looks_the_same() {
        assert_eq!(call_error(status_of(&RequestError::Stopped)).kind(), ErrorKind::Stopped);
        assert_eq!(call_error(status_of(&RequestError::Ended)).kind(), ErrorKind::OutcomeUnknown);

        assert_eq!(call_error(status_of(&RequestError::NeverProposed)).kind(), ErrorKind::Unavailable);
        assert_eq!(
            call_error(Status::deadline_exceeded("context deadline exceeded")).kind(),
            ErrorKind::OutcomeUnknown
        );
    }
}
