//! Accepts TCP connections for a port, within its limits and with its TLS. It knows nothing about the protocol.
//!
//! A store's crate gets an [`Acceptor`] from [`Listeners::bind`](crate::Listeners::bind), and passes it a handler.
//!
//! 1. A connection over the limits (`connections.rs`) is closed immediately, unless it can replace one that has not
//!    logged in. The replaced one is then closed.
//! 2. No connection is accepted after the stop signal.
//! 3. The TLS handshake runs in the connection's own task, so a stalled client does not delay others.
//! 4. The port counts as serving only while [`Acceptor::accept`] is polled, and the system gives it connections.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortRegistration, Abortable};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument as _;
use triune_member::{ClientStream, Pulse};

use crate::client::{Client, User};
use crate::connections::ConnectionLimit;
use crate::probes::Probes;
use crate::tls::{PortTls, common_name};

/// A listening port with a connection limit.
#[derive(Debug)]
pub struct Acceptor {
    listener: TcpListener,
    limit: ConnectionLimit,
    tls: Option<Arc<PortTls>>,
    probes: Option<Probes>,
    pulse: Pulse,
    /// When an idle port renews its pulse. A timeout would start again whenever a caller drops `accept`.
    renew_at: Instant,
    warned_at: Option<Instant>,
}

/// A connection that was accepted within the limit.
#[derive(Debug)]
pub struct Connection {
    socket: TcpStream,
    client: Client,
    tls: Option<Arc<PortTls>>,
    probes: Option<Probes>,
    /// Fires if a newer connection replaces this one before it has logged in.
    replaced: AbortRegistration,
}

impl Connection {
    /// Completes the TLS handshake if the port has one, then runs `handle`. Both count against the limit, and
    /// are dropped if the connection is replaced before it has logged in.
    pub async fn serve<F: Future<Output = ()>>(self, handle: impl FnOnce(ClientStream, Client) -> F) {
        let Self { socket, mut client, tls, probes, replaced } = self;
        // The handler may drop its client early, but the socket counts against the limit until the end.
        let _slot = client.slot.clone();
        let serving = async {
            let stream = match &tls {
                Some(tls) => tls.accept(socket, client.remote, probes.is_some()).await,
                None => Some(socket.into()),
            };
            let Some(stream) = stream else { return };
            if let Some(probes) = probes.filter(|_| tls.is_some_and(|tls| tls.lacks_certificate(&stream))) {
                return Box::pin(probes.serve(stream)).await;
            }
            if let Some(name) = stream.peer_certificate().and_then(|certificate| common_name(certificate)) {
                client.user = User::Certificate(name.into());
            }
            // Inside this scope, the member can check that the socket is still open before it sends a delayed write. So
            // the write of a client that has disconnected does not take effect after its retry elsewhere.
            let (stream, disconnect) = ClientStream::new(stream);
            disconnect.scope(async { handle(stream, client).await }).await;
        };
        let _replaced = Abortable::new(serving, replaced).await;
    }
}

impl Acceptor {
    /// Wraps a bound port. The health checks learn through `pulse` whether it serves.
    #[must_use]
    pub fn new(listener: TcpListener, limit: ConnectionLimit, tls: Option<Arc<PortTls>>, pulse: Pulse) -> Self {
        Self { listener, limit, tls, probes: None, pulse, renew_at: Instant::now(), warned_at: None }
    }

    /// Serves the health checks among `routes` even to a client that lacks a required certificate. Such a client never
    /// reaches the port's handler.
    #[must_use]
    pub fn with_probes(self, routes: axum::Router) -> Self {
        Self { probes: Some(Probes::new(routes)), ..self }
    }

    /// Moves the port to the runtime of the calling task.
    ///
    /// # Errors
    /// If that runtime cannot register the socket.
    pub fn move_here(self) -> io::Result<Self> {
        Ok(Self { listener: TcpListener::from_std(self.listener.into_std()?)?, ..self })
    }

    /// Runs `handle` in a task for each connection. After `stop`, closes the port and waits for those tasks.
    ///
    /// # Cancel safety
    /// Dropping the future aborts all connections.
    pub async fn serve<H, F>(mut self, mut stop: watch::Receiver<bool>, handle: H)
    where
        H: FnOnce(ClientStream, Client) -> F + Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let mut tasks = JoinSet::new();
        loop {
            let connection = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => break,
                Some(_ended) = tasks.join_next() => continue,
                connection = self.accept() => connection,
            };
            let span = tracing::debug_span!("client", addr = %connection.client.remote);
            tasks.spawn(connection.serve(handle.clone()).instrument(span));
        }
        // Close the port first, so that new clients are refused and try another member.
        drop(self);
        while tasks.join_next().await.is_some() {}
    }

    /// Waits for the next connection within the limit. Errors are logged and retried.
    ///
    /// # Cancel safety
    /// No connection is lost if the future is dropped.
    pub async fn accept(&mut self) -> Connection {
        loop {
            // Lets the task of a replaced connection close it.
            yield_now().await;
            let Ok(accepted) = timeout_at(self.renew_at, self.try_accept()).await else {
                self.pulse.renew();
                self.renew_at = Instant::now() + Pulse::INTERVAL;
                continue;
            };
            match accepted {
                Ok(Some(connection)) => {
                    self.pulse.renew();
                    return connection;
                }
                // A full port serves the clients that it has. If it failed readiness, they would all move to the
                // next member and fill that one.
                Ok(None) => {
                    self.pulse.renew();
                    self.warn("too many connections");
                }
                Err(error) => {
                    self.pulse.renew_with_problem(format!("cannot accept connections: {error}"));
                    self.warn(&error.to_string());
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns `None` if the connection was rejected because of a limit.
    async fn try_accept(&self) -> io::Result<Option<Connection>> {
        let (stream, remote) = self.listener.accept().await?;
        let Some((slot, replaced)) = self.limit.admit(remote.ip()) else {
            // A TLS client could not read a plain message, so it is only disconnected.
            if self.tls.is_none() {
                // The socket is non-blocking and its send buffer is empty, so one write is enough.
                let _best_effort = stream.into_std()?.write(self.limit.rejection);
            }
            return Ok(None);
        };
        let _best_effort = stream.set_nodelay(true);
        // Without keepalives, a client whose host has vanished would count against the limit forever. If it waits in
        // Redis's `BLPOP`, it would also take an element that is then lost.
        let _best_effort = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER));
        let client = Client { user: User::Anonymous, remote, local: stream.local_addr()?, slot };
        Ok(Some(Connection { socket: stream, client, tls: self.tls.clone(), probes: self.probes.clone(), replaced }))
    }

    fn warn(&mut self, reason: &str) {
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            self.warned_at = Some(Instant::now());
            let port = self.listener.local_addr().ok().map(|addr| addr.port());
            tracing::warn!(port, reason, "cannot accept a client connection");
        }
    }
}

/// The idle time before the first TCP keepalive: Redis' default `tcp-keepalive`.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(300);
/// Prevents a busy loop while the process is out of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Keeps clients that reconnect in a loop from flooding the log.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use triune_member::Watchdog;

    use super::*;
    use crate::connections::Connections;

    async fn listen(limit: &ConnectionLimit) -> (Acceptor, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        (Acceptor::new(listener, limit.clone(), None, Watchdog::default().watch("the port".into())), addr)
    }

    #[tokio::test]
    async fn two_ports_share_a_limit_and_a_freed_slot_is_reused() {
        let limit = Connections::new(100).limit(1, b"full");
        let ((mut first, first_addr), (mut second, second_addr)) = (listen(&limit).await, listen(&limit).await);
        let _client = TcpStream::connect(first_addr).await.unwrap();
        let accepted = first.accept().await;
        accepted.client.slot.log_in();

        let (mut rejected, mut reply) = (TcpStream::connect(second_addr).await.unwrap(), String::new());
        tokio::select! {
            _ = rejected.read_to_string(&mut reply) => assert_eq!(reply, "full"),
            _ = second.accept() => panic!("accepted beyond the limit"),
        }
        drop(accepted);
        let client = TcpStream::connect(second_addr).await.unwrap();
        assert_eq!(second.accept().await.client.remote, client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn a_stop_closes_the_port_and_lets_open_connections_finish() {
        let (acceptor, addr) = listen(&Connections::new(100).limit(8, b"")).await;
        let (signal, stop) = watch::channel(false);
        let server = tokio::spawn(acceptor.serve(stop, |mut stream, _| async move {
            stream.write_u8(1).await.unwrap();
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte).await.unwrap();
        }));
        let mut client = TcpStream::connect(addr).await.unwrap();
        client.read_u8().await.unwrap();
        signal.send_replace(true);
        while TcpStream::connect(addr).await.is_ok() {}
        client.write_u8(7).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
        server.await.unwrap();
    }
}
