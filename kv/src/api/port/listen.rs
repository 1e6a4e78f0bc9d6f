//! Serves HTTP on the etcd port.
//!
//! 1. Every request carries its connection's `Arc<Client>` as an extension.
//! 2. A connection that does not complete its handshake within [`HANDSHAKE_TIMEOUT`] is closed.
//! 3. While authentication is enabled, a connection that has not logged in after [`LOGIN_TIMEOUT`] is closed.
//! 4. After the stop signal no connection is accepted. Running requests may finish until the host drops the task.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use triune_listener::http::{HANDSHAKE_TIMEOUT, WithClient};
use triune_listener::{Acceptor, Client, ConnectionSlot};
use triune_member::users::Accounts;
use triune_member::{ClientStream, DisconnectSignal, ResponsePool};

use super::authority::AuthorityRewriter;
use super::connection;
use super::metrics::Measured;
use super::pages::Routes;

/// The login timeout, as on the Redis and Kafka ports. Running calls then get a grace period of the same length.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// HTTP/2's preface and the header of the settings that follow it.
const FIRST_BYTES: usize = 24 + 9;
/// The size of a read while the rewriter is active.
const CHUNK_BYTES: usize = 4 << 10;

/// What bounds the memory of each connection.
#[derive(Clone)]
pub(super) struct ConnectionLimits {
    pub(super) header_bytes_max: u32,
    pub(super) responses: ResponsePool,
}

/// Serves gRPC and HTTP/1 endpoints. After `stop`, returns when the last request has completed.
pub(super) async fn serve_grpc(
    acceptor: Acceptor,
    routes: Measured<Routes>,
    accounts: watch::Receiver<Arc<Accounts>>,
    limits: ConnectionLimits,
    mut stop: watch::Receiver<bool>,
) {
    let closing = stop.clone();
    let serve = move |stream, client: Client| {
        let slot = client.slot.clone();
        let reader = limits.responses.reader(super::PROTOCOL.name, Some(client.remote));
        async move {
            let end = async {
                tokio::select! {
                    _ = stop.wait_for(|stop| *stop) => {}
                    () = login_overdue(&slot, &accounts) => {}
                }
            };
            // A graceful shutdown waits for open calls, which the client may never finish. So the connection is dropped
            // after a second period.
            let abort = async {
                login_overdue(&slot, &accounts).await;
                login_overdue(&slot, &accounts).await;
            };
            let serving = connection::serve(
                ClientSocket::new(stream),
                WithClient(routes, Arc::new(client)),
                limits.header_bytes_max,
                end,
            );
            tokio::select! {
                // `DisconnectSignal` tells the member whether the client is still connected. gRPC can also cancel a
                // call and keep the connection.
                () = DisconnectSignal::current().cancelling_in_band().scope(serving) => {}
                () = abort => {}
                () = reader.stalled() => {}
            }
        }
    };
    acceptor.serve(closing, serve).await;
}

/// Returns after a period of [`LOGIN_TIMEOUT`] at whose end a login is required and missing. Otherwise never returns.
/// `slot` is the connection's slot in the listener, which records its first valid login.
async fn login_overdue(slot: &ConnectionSlot, accounts: &watch::Receiver<Arc<Accounts>>) {
    while !slot.has_logged_in() {
        sleep(LOGIN_TIMEOUT).await;
        if !slot.has_logged_in() && accounts.borrow().is_enabled() {
            return;
        }
    }
    std::future::pending().await
}

/// A client's socket, with the handshake timeout. Its rewriter replaces the invalid `:authority` header of some etcd
/// clients, which the HTTP/2 library would reject.
struct ClientSocket {
    stream: ClientStream,
    /// Bytes that must still arrive before the deadline.
    missing_bytes: usize,
    deadline: Pin<Box<Sleep>>,
    rewriter: AuthorityRewriter,
    /// Output of the rewriter that has not been read yet.
    ahead: BytesMut,
}

impl ClientSocket {
    fn new(stream: ClientStream) -> Self {
        let deadline = Box::pin(sleep_until(Instant::now() + HANDSHAKE_TIMEOUT));
        Self {
            stream,
            missing_bytes: FIRST_BYTES,
            deadline,
            rewriter: AuthorityRewriter::default(),
            ahead: BytesMut::new(),
        }
    }

    /// Reads until the rewriter produces output or the stream ends.
    fn poll_rewritten(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.ahead.is_empty() {
            let mut chunk = [0; CHUNK_BYTES];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut chunk))?;
            if chunk.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            self.rewriter.push(chunk.filled(), &mut self.ahead);
        }
        let taken = self.ahead.len().min(buf.remaining());
        buf.put_slice(&self.ahead.split_to(taken));
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if self.missing_bytes > 0 && self.deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "handshake timed out")));
        }
        if self.rewriter.is_off() && self.ahead.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            ready!(self.poll_rewritten(cx, buf))?;
        }
        self.missing_bytes = self.missing_bytes.saturating_sub(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientSocket {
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
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn connect(listener: &TcpListener) -> (TcpStream, TcpStream) {
        let addr = listener.local_addr().unwrap();
        let (client, server) = tokio::join!(TcpStream::connect(addr), listener.accept());
        (client.unwrap(), server.unwrap().0)
    }

    /// The clock is virtual and advances when all tasks are idle.
    #[tokio::test(start_paused = true)]
    async fn only_an_incomplete_handshake_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (text, ended) in [(&b"P"[..], true), (&[7; FIRST_BYTES][..], false)] {
            let (mut client, server) = connect(&listener).await;
            let mut etcd = ClientSocket::new(ClientStream::new(server.into()).0);
            client.write_all(text).await.unwrap();
            // Ask for one byte more than was sent, so that the read waits.
            let mut received = vec![0; text.len() + 1];
            let more = tokio::time::timeout(HANDSHAKE_TIMEOUT * 3, etcd.read_exact(&mut received)).await;
            assert_eq!(more.is_ok_and(|read| read.is_err()), ended, "{} bytes", text.len());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_handshake_may_stall_for_10_seconds() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (_client, server) = connect(&listener).await;
        let began = Instant::now();
        let mut etcd = ClientSocket::new(ClientStream::new(server.into()).0);
        assert_eq!(etcd.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_without_a_required_login_is_overdue() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let pulse = triune_member::Watchdog::default().watch("the port".into());
        let mut acceptor = Acceptor::new(listener, triune_listener::Connections::new(9).limit(9, b""), None, pulse);
        for (is_required, logs_in) in [(false, false), (true, true), (true, false)] {
            let accounts =
                watch::Sender::new(Arc::new(Accounts::new(is_required, 1, Vec::new(), Vec::new()))).subscribe();
            let _client = TcpStream::connect(addr).await.unwrap();
            let check = async |_, client: Client| {
                if logs_in {
                    client.slot.log_in();
                }
                let began = Instant::now();
                let overdue = tokio::time::timeout(LOGIN_TIMEOUT * 3, login_overdue(&client.slot, &accounts));
                assert_eq!(overdue.await.is_ok(), is_required && !logs_in);
                assert!(began.elapsed() >= Duration::from_secs(30));
            };
            acceptor.accept().await.serve(check).await;
        }
    }
}
