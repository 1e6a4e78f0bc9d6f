//! Accepts connections for the doors, limits their number and shuts them down gracefully.
//!
//! 1. A connection beyond the limit is closed at once. Existing connections are not affected.
//! 2. A connection that does not complete its handshake within [`HANDSHAKE_TIMEOUT`] is closed.
//! 3. After the stop signal no connection is accepted. Running requests may finish until the owner drops the task.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::Context as _;
use bytes::BytesMut;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::doors::{Acceptor, ConnectionLimit};

use super::authority::Mender;
use super::connection;
use super::metrics::Measured;
use super::pages::Routes;

/// How long a new connection may take to send the HTTP/2 preface or the start of an HTTP/1 request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// HTTP/2's preface and the header of the settings that follow it.
const FIRST_BYTES: usize = 24 + 9;
/// Bytes read at once while a connection's first request is looked at.
const PIECE_BYTES: usize = 4 << 10;
/// Connections of the admin port; a scraper needs one.
const ADMIN_CONNECTIONS_MAX: usize = 64;

/// Listens for a door.
///
/// # Errors
/// With what to do about it.
pub(super) async fn bind(door: &str, addr: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(addr).await.with_context(|| {
        format!("{door} door: cannot listen on {addr}: stop what listens there, or choose another --{door}-addr")
    })
}

/// Serves gRPC, and HTTP/1 where the routes have pages, until `stop`, then until the last request has ended.
pub(super) async fn serve_grpc(
    listener: TcpListener,
    routes: Measured<Routes>,
    connections_max: usize,
    stop: watch::Receiver<bool>,
) {
    let serve = |stream, _client| connection::serve(DoorStream::new(stream), routes.clone(), stop.clone());
    Acceptor::new(listener, ConnectionLimit::new(connections_max, b"")).serve(stop.clone(), serve).await;
}

/// Serves HTTP/1 until `stop`, then until the last answer is written.
pub(super) async fn serve_http(listener: TcpListener, router: axum::Router, stop: watch::Receiver<bool>) {
    let serve = |stream, _client| {
        let (service, mut stop) = (TowerToHyperService::new(router.clone()), stop.clone());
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
    Acceptor::new(listener, ConnectionLimit::new(ADMIN_CONNECTIONS_MAX, b"")).serve(stop.clone(), serve).await;
}

/// A client's socket, with the handshake timeout and the repair of `:authority`.
struct DoorStream {
    stream: TcpStream,
    /// Bytes still to come before [`HANDSHAKE_TIMEOUT`] is over; then 0.
    owed: usize,
    until: Pin<Box<Sleep>>,
    mender: Mender,
    /// Read and mended, and not yet taken.
    ahead: BytesMut,
}

impl DoorStream {
    fn new(stream: TcpStream) -> Self {
        let until = Box::pin(sleep_until(Instant::now() + HANDSHAKE_TIMEOUT));
        Self { stream, owed: FIRST_BYTES, until, mender: Mender::default(), ahead: BytesMut::new() }
    }

    /// Reads through the mender until there is something to hand on, or the client has ended.
    fn poll_mended(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.ahead.is_empty() {
            let mut piece = [0; PIECE_BYTES];
            let mut piece = ReadBuf::new(&mut piece);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut piece))?;
            if piece.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            self.mender.push(piece.filled(), &mut self.ahead);
        }
        let taken = self.ahead.len().min(buf.remaining());
        buf.put_slice(&self.ahead.split_to(taken));
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for DoorStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if self.owed > 0 && self.until.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "no handshake in time")));
        }
        if self.mender.is_off() && self.ahead.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            ready!(self.poll_mended(cx, buf))?;
        }
        self.owed = self.owed.saturating_sub(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for DoorStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn connect(listener: &TcpListener) -> (TcpStream, TcpStream) {
        let addr = listener.local_addr().unwrap();
        let (here, there) = tokio::join!(TcpStream::connect(addr), listener.accept());
        (here.unwrap(), there.unwrap().0)
    }

    /// Time is the runtime's own: it moves on as soon as everybody waits.
    #[tokio::test(start_paused = true)]
    async fn a_connection_that_does_not_begin_is_ended_and_one_that_did_is_not() {
        let listener = bind("etcd", SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        for (words, ended) in [(&b"P"[..], true), (&[7; FIRST_BYTES][..], false)] {
            let (mut client, server) = connect(&listener).await;
            let mut door = DoorStream::new(server);
            client.write_all(words).await.unwrap();
            // One byte more than was sent; what is held back to be mended counts as not begun.
            let mut heard = vec![0; words.len() + 1];
            let more = tokio::time::timeout(HANDSHAKE_TIMEOUT * 3, door.read_exact(&mut heard)).await;
            assert_eq!(more.is_ok_and(|read| read.is_err()), ended, "{} bytes", words.len());
        }
    }

    #[tokio::test]
    async fn a_port_in_use_is_named_with_its_flag() {
        let taken = bind("etcd", SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let words = format!("{:#}", bind("admin", taken.local_addr().unwrap()).await.unwrap_err());
        assert!(words.contains("--admin-addr"), "{words}");
    }
}
