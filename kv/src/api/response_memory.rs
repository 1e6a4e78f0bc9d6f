//! Takes the memory of responses from the member's pool.
//!
//! A read tells the store how much it has reserved. If the response would be larger, the store builds none, and returns
//! its size. The read then waits for that much, and begins again. A transaction that writes measures its ranges before it is
//! proposed. Other responses to writes, and the messages of watches, exist before this module sees them, and are only counted.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as _, Frame};
use tonic::body::Body;
use tonic::codegen::http::{self, Extensions};
use tonic::{Response, Status};
use triune_listener::http::{ReservedBody, attach, client};
use triune_member::{Reader, Reservation, ResponsePool, ResponseTooLarge};

/// Marks a request of the JSON gateway.
#[derive(Clone, Copy)]
pub(super) struct WantsJson;

/// The memory that one read may use.
pub(super) struct Allowance {
    reader: Reader,
    reservation: Option<Reservation>,
    /// How many times the response's size is in memory while it is built.
    copies: usize,
}

/// Carries a reservation from a handler to the body of its response. Extensions must be `Clone`, but this is never cloned.
#[derive(Clone)]
struct Reserved(Arc<Reservation>);

/// The messages of a stream, each of which is counted until it is sent.
struct Charged {
    body: Body,
    reader: Reader,
    /// What is left of the current message.
    message: Body,
}

/// The connection of a request with these extensions.
pub(super) fn reader(pool: &ResponsePool, extensions: &Extensions) -> Reader {
    pool.reader(PORT, client(extensions).map(|client| client.remote))
}

impl Allowance {
    /// Begins with enough for most reads if that is free, and otherwise with so little that it needs no reservation.
    pub(super) fn new(pool: &ResponsePool, extensions: &Extensions, copies: usize) -> Self {
        let reader = reader(pool, extensions);
        let copies = copies + if extensions.get::<WantsJson>().is_some() { JSON_COPIES } else { 0 };
        Self { reservation: reader.reserve_if_free(FIRST_BYTES), reader, copies }
    }

    /// The largest response that the store may build.
    pub(super) fn bytes(&self) -> u64 {
        self.reservation.as_ref().map_or(COUNTED_BYTES_MIN, |reservation| reservation.bytes() / self.copies) as u64
    }

    /// Waits for the memory of a response that has at least `bytes`.
    pub(super) async fn raise(&mut self, bytes: u64) -> Result<(), Status> {
        let needed = usize::try_from(bytes).unwrap_or(usize::MAX).saturating_mul(self.copies);
        // The store knows only a lower bound for a sorted range or a transaction, so the attempts must grow quickly.
        let previous = self.reservation.take().map_or(0, |reservation| reservation.bytes());
        // The margin is for the rows that are read ahead, and for writes in the meantime.
        let wanted = needed.saturating_add(needed / 8).max(2 * previous);
        let bytes = wanted.min(self.reader.bytes_max()).max(needed);
        self.reservation = Some(self.reader.reserve(bytes).await.map_err(too_large)?);
        Ok(())
    }

    /// Waits for the memory of a write's response, or for as much of it as a connection can have.
    pub(super) async fn raise_for_write(&mut self, bytes: u64) -> Result<(), Status> {
        self.raise(bytes.min((self.reader.bytes_max() / self.copies) as u64)).await
    }

    /// Keeps the memory until the response, which has about `bytes`, is sent.
    pub(super) fn keep_for<M>(self, mut response: Response<M>, bytes: usize) -> Response<M> {
        if let Some(reservation) = self.reservation.filter(|_| bytes >= COUNTED_BYTES_MIN) {
            response.extensions_mut().insert(Reserved(Arc::new(reservation)));
        }
        response
    }
}

/// Takes the reservation that the handler has made for a response.
pub(super) fn take_reservation<B>(response: &mut http::Response<B>) -> Option<Reservation> {
    Arc::into_inner(response.extensions_mut().remove::<Reserved>()?.0)
}

/// Counts a complete body until it is sent.
pub(super) fn hold(reader: &Reader, reservation: Option<Reservation>, body: Body) -> Result<Body, Status> {
    let bytes = body.size_hint().lower() as usize;
    let reservation = match reservation {
        _ if bytes < COUNTED_BYTES_MIN => return Ok(body),
        Some(mut reservation) if reservation.bytes() >= bytes => {
            reservation.shrink_to(bytes);
            reservation
        }
        // Only the response to a write can exceed what was reserved for it.
        _ => reader.charge(bytes).ok_or_else(too_many_unread)?,
    };
    Ok(Body::new(ReservedBody::new(body, reservation)))
}

/// Counts the messages of a stream until they are sent, unless its handler has reserved memory for all of them.
pub(super) fn hold_stream(reader: Reader, reservation: Option<Reservation>, body: Body) -> Body {
    match reservation {
        Some(reservation) => Body::new(ReservedBody::new(body, reservation)),
        None => Body::new(Charged { body, reader, message: Body::empty() }),
    }
}

/// Counts one message of a stream until it is sent.
pub(super) fn hold_message(reader: &Reader, message: Bytes) -> Result<Bytes, Status> {
    if message.len() < COUNTED_BYTES_MIN {
        return Ok(message);
    }
    let reservation = reader.charge(message.len()).ok_or_else(too_many_unread)?;
    Ok(attach(message, reservation))
}

impl hyper::body::Body for Charged {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(piece) = ready!(Pin::new(&mut self.message).poll_frame(cx)) {
                return Poll::Ready(Some(piece));
            }
            self.message = Body::empty();
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else { return Poll::Ready(None) };
            let message = match frame.into_data() {
                Ok(message) if message.len() < COUNTED_BYTES_MIN => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Ok(message) => Body::new(axum::body::Body::from(message)),
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            };
            match hold(&self.reader, None, message) {
                Ok(message) => self.message = message,
                // A client resumes its watches after this status.
                Err(status) => {
                    self.body = Body::empty();
                    let mut trailers = http::HeaderMap::new();
                    status.add_header(&mut trailers)?;
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
            }
        }
    }
}

fn too_large(error: ResponseTooLarge) -> Status {
    Status::resource_exhausted(format!("etcdserver: {error}; set a limit or use RangeStream"))
}

/// The request has run, so the code must be the one for an unknown outcome.
fn too_many_unread() -> Status {
    Status::unavailable("etcdserver: too many unread responses on this connection")
}

/// The port's name in the pool, the log and the metrics.
pub(super) const PORT: &str = "etcd";
/// What a read reserves before it knows its size. A larger one asks the store twice.
const FIRST_BYTES: usize = 256 << 10;
/// A smaller response costs no more than the call's own state, which the limit on open calls bounds.
const COUNTED_BYTES_MIN: usize = 4 << 10;
/// The gateway gathers the message, and then writes JSON that is a third larger, or more for small pairs.
const JSON_COPIES: usize = 3;
