//! Bounds the memory of partially received requests and unread responses. HTTP/2 flow control bounds neither.
//!
//! While the total exceeds the limit, further messages are rejected on connections that already buffer
//! [`MESSAGES_FREE`] of them. Those are mostly stalled clients.
//!
//! The router, the reader of requests and the JSON gateway take a `Charge` for each message that they keep in memory.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use triune_member::Gauges;

use crate::store::limits;

/// The memory used by the buffered messages of all connections.
#[derive(Clone, Debug)]
pub(super) struct Buffers(Arc<Mutex<Usage>>);

/// A connection, identified by the client's address. `None` for a request that did not come through a port.
pub(super) type Owner = Option<SocketAddr>;

#[derive(Debug, Default)]
struct Usage {
    bytes: usize,
    bytes_max: usize,
    messages: HashMap<Owner, usize>,
}

/// Counts one message until it is dropped.
pub(super) struct Charge {
    buffers: Buffers,
    owner: Owner,
    bytes: usize,
}

impl Buffers {
    pub(super) fn new(gauges: &Gauges) -> Self {
        let usage = Arc::new(Mutex::new(Usage { bytes_max: gauges.max(limits::BUFFER_BYTES), ..Usage::default() }));
        let measured = Arc::clone(&usage);
        gauges.measure(limits::BUFFER_BYTES, move || measured.lock().bytes as u64);
        Self(usage)
    }

    /// Counts a message of `bytes`, or returns `None` if its connection may not have another one.
    pub(super) fn charge(&self, owner: Owner, bytes: usize) -> Option<Charge> {
        let usage = &mut *self.0.lock();
        let messages = usage.messages.entry(owner).or_default();
        if *messages >= MESSAGES_FREE && usage.bytes + bytes > usage.bytes_max {
            return None;
        }
        *messages += 1;
        usage.bytes += bytes;
        Some(Charge { buffers: self.clone(), owner, bytes })
    }

    /// Counts a unary response until its last byte has left the HTTP/2 library.
    pub(super) fn charge_body(&self, owner: Owner, body: &mut Body) -> Result<(), Status> {
        if let Some(charge) = self.charge_response(owner, body.size_hint().lower() as usize)? {
            *body = Body::new(Charged(std::mem::take(body), Arc::new(charge)));
        }
        Ok(())
    }

    /// Counts a response of `bytes`. Returns `None` if it is too small to count.
    pub(super) fn charge_response(&self, owner: Owner, bytes: usize) -> Result<Option<Charge>, Status> {
        if bytes < COUNTED_BYTES_MIN {
            return Ok(None);
        }
        match self.charge(owner, bytes) {
            Some(charge) => Ok(Some(charge)),
            // The request has run, so the code must be the one for an unknown outcome.
            None => Err(Status::unavailable("etcdserver: too many unread responses on this connection")),
        }
    }
}

impl Charge {
    /// Ties the charge to `bytes`: it is released when the returned bytes are dropped.
    pub(super) fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Charged(bytes, Arc::new(self)))
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut usage = self.buffers.0.lock();
        usage.bytes -= self.bytes;
        // Decrements the connection's count. Its entry stays removed if this was its last message.
        if let Some(messages @ 2..) = usage.messages.remove(&self.owner) {
            usage.messages.insert(self.owner, messages - 1);
        }
    }
}

/// A body or a buffer that keeps a charge alive.
struct Charged<T>(T, Arc<Charge>);

impl hyper::body::Body for Charged<Body> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.0).poll_frame(cx);
        frame.map_ok(|frame| frame.map_data(|bytes| Bytes::from_owner(Charged(bytes, Arc::clone(&self.1)))))
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

impl AsRef<[u8]> for Charged<Bytes> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The number of messages that a connection may always buffer.
const MESSAGES_FREE: usize = 64;
/// A smaller response costs no more than the call's own state, which the limit on open calls bounds.
const COUNTED_BYTES_MIN: usize = 4 << 10;

#[cfg(test)]
mod tests {
    use super::super::large::Encoded;
    use super::*;

    #[tokio::test]
    async fn only_the_connection_with_unread_answers_is_rejected_until_it_reads_one() {
        let buffers = Buffers::new(&Gauges::default());
        let stalled = "127.0.0.1:1".parse().ok();
        let answer = |owner| {
            let mut body = Body::new(Encoded::whole(&vec![0; COUNTED_BYTES_MIN]).unwrap());
            buffers.charge_body(owner, &mut body).map(|()| body)
        };
        let large = buffers.charge(None, 512 << 20);
        let mut unread: Vec<_> = (0..MESSAGES_FREE).map(|_| answer(stalled).unwrap()).collect();
        let mut body = unread.pop().unwrap();
        let queued = std::future::poll_fn(move |cx| Pin::new(&mut body).poll_frame(cx)).await;
        assert!(answer(stalled).is_err() && answer(None).is_ok());
        drop(queued);
        assert!(answer(stalled).is_ok());
        drop((large, unread));
        let usage = buffers.0.lock();
        assert_eq!((usage.bytes, usage.messages.len()), (0, 0));
    }
}
