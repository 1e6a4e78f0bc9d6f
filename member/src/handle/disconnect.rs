//! Detects whether the client of a call has disconnected.
//!
//! A client that times out closes its connection, and fails over to another member. Its old write must not take effect
//! after its next one. But if this process was suspended, the member may learn of a new leader before the connection's
//! task has noticed the close. So the `MemberClient` checks the socket before a delayed write is sent.
//!
//! The calls that a connection's task makes belong to its client. Other calls have no client, and are never abandoned.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use triune_transport::tcp::{Stream, Unread};

/// A client's connection. The lock is taken for one system call at a time.
#[derive(Debug)]
pub struct ClientStream(Arc<Mutex<Stream>>);

/// A view of a [`ClientStream`] that does not keep it open. The default is for work without a client.
#[derive(Clone, Debug, Default)]
pub struct DisconnectSignal {
    /// The connections of all clients that share the call.
    streams: Option<Arc<[Weak<Mutex<Stream>>]>>,
    /// The protocol can cancel a call without closing the connection.
    cancels_in_band: bool,
}

/// The state of a call's client, according to its socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Client {
    Waits,
    Gone,
    /// Unread bytes may cancel the call. The member checks again later.
    Undecided,
}

tokio::task_local! {
    static CURRENT: DisconnectSignal;
}

impl ClientStream {
    /// Wraps a connection, and returns the disconnect signal for its calls.
    pub fn new(stream: Stream) -> (Self, DisconnectSignal) {
        let stream = Arc::new(Mutex::new(stream));
        let disconnect = DisconnectSignal { streams: Some([Arc::downgrade(&stream)].into()), cancels_in_band: false };
        (Self(stream), disconnect)
    }
}

impl DisconnectSignal {
    /// Returns the client of the running task.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Combines the signals of several clients that share a call. It fires as soon as one of them disconnects.
    pub fn of_all<'a>(clients: impl Iterator<Item = &'a Self>) -> Self {
        let streams = clients.flat_map(|client| client.streams.as_deref().unwrap_or_default()).cloned();
        Self { streams: Some(streams.collect()), cancels_in_band: false }
    }

    /// Associates the calls of `work` with this client.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Records that the protocol can cancel a call without closing the connection.
    #[must_use]
    pub fn cancelling_in_band(self) -> Self {
        Self { cancels_in_band: true, ..self }
    }

    /// Peeks at the socket without consuming data.
    pub fn unread(&self) -> Unread {
        let streams = self.streams.as_deref().unwrap_or_default().iter();
        let unread = streams.map(|stream| stream.upgrade().map_or(Unread::End, |stream| stream.lock().unread()));
        // One closed connection decides for all. Without a connection, the call has no client that could disconnect.
        unread.max_by_key(|unread| *unread == Unread::End).unwrap_or(Unread::Nothing)
    }

    /// Whether the client has closed the connection.
    pub fn has_hung_up(&self) -> bool {
        self.unread() == Unread::End
    }

    /// Returns whether the client still waits for its calls.
    pub(crate) fn client(&self) -> Client {
        match self.unread() {
            Unread::End => Client::Gone,
            Unread::Bytes if self.cancels_in_band => Client::Undecided,
            _ => Client::Waits,
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
