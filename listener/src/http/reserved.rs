//! Keeps a response's memory reserved until it has left the HTTP library, and tells the pool whether its client reads.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use triune_member::Reservation;

/// A body with its [`Reservation`].
///
/// The library asks for the next frame when the client has room for it. Frames are therefore split into small pieces,
/// or a slow client could not be told from one that has stalled.
#[derive(Debug)]
pub struct ReservedBody<B> {
    body: B,
    /// What is left of the current frame.
    rest: Bytes,
    reservation: Arc<Reservation>,
}

/// A piece that the library still holds.
struct Piece {
    bytes: Bytes,
    _reservation: Arc<Reservation>,
}

impl<B> ReservedBody<B> {
    /// The response waits for its client from now on.
    pub fn new(body: B, reservation: Reservation) -> Self {
        reservation.await_client();
        Self { body, rest: Bytes::new(), reservation: Arc::new(reservation) }
    }
}

/// Keeps the reservation of one message of a stream until its bytes are dropped.
pub fn attach(bytes: Bytes, reservation: Reservation) -> Bytes {
    reservation.await_client();
    Bytes::from_owner(Piece { bytes, _reservation: Arc::new(reservation) })
}

impl<B: Body<Data = Bytes> + Unpin> Body for ReservedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.rest.is_empty() {
            match Pin::new(&mut self.body).poll_frame(cx).map_ok(Frame::into_data) {
                Poll::Ready(Some(Ok(Ok(bytes)))) => self.rest = bytes,
                Poll::Ready(Some(Ok(Err(trailers)))) => return Poll::Ready(Some(Ok(trailers))),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => {
                    self.reservation.await_server();
                    return Poll::Pending;
                }
            }
        }
        self.reservation.await_client();
        let len = self.rest.len().min(PIECE_BYTES);
        let piece = Piece { bytes: self.rest.split_to(len), _reservation: Arc::clone(&self.reservation) };
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(piece)))))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint() + SizeHint::with_exact(self.rest.len() as u64)
    }
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

const PIECE_BYTES: usize = 64 << 10;
