//! The receiving half of the TCP transport. [`accept_all`] accepts connections. Each is served by one task, which
//! checks the hello and then serves an exchange, or reads a link's frames until the connection closes.
//!
//! A connection needs one of `inbound_max` permits. Until its first hello it is in [`SilentConnections`], and is
//! evicted if a new connection needs its permit.
//!
//! 1. An error closes only its own connection. It is counted by reason, and logged at a limited rate.
//! 2. At most one session of a (peer, lane) is open. A newer link replaces the older one and waits for its `Down`.
//! 3. A full receiver stops the reading of that connection, and of no other.
//! 4. `Up`, the frames, `Down` and any crash hint of a session are delivered by one task, in that order.
//! 5. Idle connections cannot lock out peers: at the limit, the oldest one without a hello is closed.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument as _, debug, info, warn};

use super::Shared;
use super::carrier::{Pipe, PipeHandler};
use super::dial::{encode_reply, exchange_over, read_hello};
use super::frame::{FrameDecoder, FrameError};
use super::hello::{Hello, HelloError, HelloKind, Open, Rejection};
use super::outbound::set_tcp_timeouts;
use crate::{Event, Exchange, Lane, LinkSession, NodeId};

const WARN_INTERVAL: Duration = Duration::from_secs(60);
const RECENT_WARNINGS_MAX: usize = 64;

/// When each kind of fault of each host was logged. A health check that speaks HTTP repeats its fault forever.
type RecentWarnings = BTreeMap<(&'static str, IpAddr), Instant>;

/// One accepted connection. It carries one pipe, or several if a proxy merges them.
struct Connection {
    /// How many of the connection's pipes have been admitted and still run.
    admitted: watch::Sender<usize>,
    shared: Arc<Shared>,
    from: SocketAddr,
    /// The connection's key in [`SilentConnections`].
    number: u64,
    /// The connection's permit, which moves here from [`SilentConnections`] at the first hello.
    permit: OnceLock<OwnedSemaphorePermit>,
    exchanges: mpsc::Sender<Exchange>,
    warned_at: Arc<Mutex<RecentWarnings>>,
}

/// The newest inbound connection of each peer and lane.
#[derive(Default)]
pub(super) struct Registrations(Mutex<BTreeMap<(NodeId, Lane), Registration>>);

/// Registers a connection as the session of its peer and lane.
struct Registration {
    /// Distinguishes this registration from earlier and later ones of the same peer and lane.
    token: u64,
    /// Locked while a session of this peer and lane is open. A newer connection waits for it, so its `Up` follows the
    /// older one's `Down`.
    session_mutex: Arc<tokio::sync::Mutex<()>>,
    /// Dropped when a newer link replaces this one, which ends its session.
    _replace: oneshot::Sender<()>,
    hello: Hello,
}

/// The connections that have not sent a hello yet, by age.
#[derive(Default)]
pub(super) struct SilentConnections(Mutex<BTreeMap<u64, Waiting>>);

struct Waiting {
    /// One of the `inbound_max` permits. It passes to whichever connection removes this entry.
    permit: OwnedSemaphorePermit,
    /// Dropped to close the connection.
    _evict: oneshot::Sender<()>,
}

/// Why a session ended.
enum End {
    Closed,
    Replaced,
    Io(io::Error),
    Fault(FrameError),
}

/// Accepts and serves connections until `stop` is set.
pub(super) async fn accept_all(
    shared: Arc<Shared>,
    listener: TcpListener,
    exchanges: mpsc::Sender<Exchange>,
    mut stop: watch::Receiver<bool>,
) {
    let permits = Arc::new(Semaphore::new(shared.config.inbound_max));
    let warned_at = Arc::default();
    let mut number = 0;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stopped(&mut stop) => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            accepted = listener.accept() => match accepted {
                Ok((socket, from)) => {
                    let free = Arc::clone(&permits).try_acquire_owned().ok();
                    let Some(permit) = free.or_else(|| shared.silent.evict_oldest()) else {
                        shared.stats.inbound_faults.add("too_many_connections");
                        warn!(%from, limit = shared.config.inbound_max, "connection rejected: too many connections");
                        continue;
                    };
                    number += 1;
                    let evicted = shared.silent.enter(number, permit);
                    let connection = Connection {
                        admitted: watch::Sender::new(0),
                        shared: Arc::clone(&shared),
                        from,
                        number,
                        permit: OnceLock::new(),
                        exchanges: exchanges.clone(),
                        warned_at: Arc::clone(&warned_at),
                    };
                    let span = tracing::debug_span!("peer_connection", %from);
                    connections.spawn(connection.serve(socket, evicted).instrument(span));
                }
                Err(error) => {
                    // Usually the process is out of file descriptors; retrying immediately would spin.
                    shared.stats.inbound_faults.add("accept");
                    warn!(%error, "cannot accept connections");
                    sleep(Duration::from_millis(50)).await;
                }
            },
        }
    }
    drop(listener);
    connections.shutdown().await;
}

async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means the transport is gone, which is a stop as well.
    let _stopped = stop.wait_for(|stop| *stop).await;
}

impl Connection {
    async fn serve(self, socket: TcpStream, evicted: oneshot::Receiver<()>) {
        let Shared { config, carrier, silent, .. } = &*self.shared;
        set_tcp_timeouts(&socket, Duration::from_millis(config.stall_ms));
        let serving = async {
            // A load balancer checks a port by connecting and disconnecting.
            if matches!(socket.peek(&mut [0]).await, Ok(0) | Err(_)) {
                return Ok(());
            }
            carrier.serve(config.security.accept(socket, carrier.alpn()).await?, &self).await
        };
        tokio::select! {
            biased;
            () = self.wait_until_idle(evicted) => {}
            served = serving => match served {
                Ok(()) => {}
                Err(error) if self.permit.get().is_none() => self.handshake_failed(&error),
                // Each link on it has reported its own end.
                Err(error) => debug!(%error, "connection lost"),
            },
        }
        silent.leave(self.number);
    }

    /// Returns when the connection must be closed as idle: it is evicted or times out before its first hello, or later
    /// stays without an admitted pipe.
    async fn wait_until_idle(&self, evicted: oneshot::Receiver<()>) {
        // `evicted` resolves whenever the connection leaves the silent ones: by eviction, but also by its first hello.
        // Only after a hello does it have its permit.
        let waited = timeout(self.handshake_timeout(), evicted).await;
        match waited {
            _ if self.permit.get().is_some() => self.wait_until_unused().await,
            Ok(_) => self.evicted(),
            Err(_) => self.timed_out(),
        }
    }

    /// Returns once the connection has had no admitted pipe for the handshake timeout. With gRPC, a rejection ends only
    /// one call, and not the connection. Without this limit, a client could keep its permit by making further calls.
    async fn wait_until_unused(&self) {
        let mut admitted = self.admitted.subscribe();
        loop {
            let is_unused = *admitted.borrow_and_update() == 0;
            tokio::select! {
                biased;
                _ = admitted.changed() => {}
                () = sleep(self.handshake_timeout()), if is_unused => return,
            }
        }
    }

    /// Protects the connection from eviction. Returns false if it was evicted just as its hello arrived.
    fn take_permit(&self) -> bool {
        if let Some(permit) = self.shared.silent.leave(self.number) {
            self.permit.get_or_init(|| permit);
        }
        self.permit.get().is_some()
    }

    fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.shared.config.handshake_ms)
    }

    fn handshake_failed(&self, error: &io::Error) {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => self.fault("handshake_truncated", "connection closed during the handshake"),
            _ => self.fault("handshake_io", error),
        }
    }

    fn evicted(&self) {
        self.fault("handshake_evicted", "idle before the handshake; closed to admit another connection");
    }

    fn timed_out(&self) {
        self.fault("handshake_timeout", "handshake timed out");
    }

    fn fault(&self, label: &'static str, reason: impl std::fmt::Display) {
        self.shared.stats.inbound_faults.add(label);
        let mut warned_at = self.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
        warned_at.retain(|_, at| at.elapsed() < WARN_INTERVAL);
        let kind = (label, self.from.ip());
        if warned_at.contains_key(&kind) || warned_at.len() == RECENT_WARNINGS_MAX {
            return debug!(from = %self.from, %reason, "connection closed");
        }
        warned_at.insert(kind, Instant::now());
        warn!(from = %self.from, %reason, "connection closed; others like it are not logged for a minute");
    }
}

#[async_trait]
impl PipeHandler for Connection {
    async fn handle(&self, mut pipe: Box<dyn Pipe>) {
        // `wait_until_idle` limits only the first hello of a connection. Later pipes need a limit too.
        let hello = match timeout(self.handshake_timeout(), read_hello(&mut pipe)).await {
            Err(_) => return self.timed_out(),
            Ok(Err(error)) => return self.handshake_failed(&error),
            Ok(Ok(hello)) => hello,
        };
        match hello {
            Err(error @ HelloError::Version { .. }) => {
                self.fault(Rejection::BadVersion.label(), error);
                let rejected = HelloKind::Rejected(Rejection::BadVersion);
                send_hello(&self.shared, &mut pipe, rejected, Bytes::new(), self.handshake_timeout()).await;
            }
            Err(error) => self.fault("handshake_garbage", error),
            Ok((HelloKind::Open(open), hello)) if self.take_permit() => admit(self, pipe, open, hello).await,
            Ok((HelloKind::Open(_), _)) => self.evicted(),
            Ok(_) => self.fault("handshake_garbage", "received a handshake reply instead of a request"),
        }
    }
}

/// Checks a hello, and either rejects it or serves its exchange or link.
async fn admit(connection: &Connection, mut stream: Box<dyn Pipe>, open: Open, hello: Hello) {
    let shared = &*connection.shared;
    let from = connection.from;
    let within = connection.handshake_timeout();
    if let Err(rejection) = hello.judge(open, shared.config.local, shared.cluster(), shared.config.require_cluster) {
        // This is normal while a cluster forms: the members that are ready first dial the others too early.
        if rejection == Rejection::NoCluster {
            debug!(%from, peer = %hello.node, name = hello.name, reason = %rejection, "connection rejected");
        } else {
            warn!(
                %from, peer = %hello.node, name = hello.name, cluster = %hello.cluster, expected = %hello.expect,
                reason = %rejection, "connection rejected"
            );
        }
        shared.stats.inbound_faults.add(rejection.label());
        return send_hello(shared, &mut stream, HelloKind::Rejected(rejection), Bytes::new(), within).await;
    }

    connection.admitted.send_modify(|count| *count += 1);
    match open {
        Open::Exchange => serve_exchange(shared, stream, from, hello, &connection.exchanges, within).await,
        Open::Link(lane) => serve_link(shared, stream, from, hello, lane, within).await,
    }
    connection.admitted.send_modify(|count| *count -= 1);
}

async fn serve_exchange(
    shared: &Shared,
    mut stream: Box<dyn Pipe>,
    from: SocketAddr,
    hello: Hello,
    exchanges: &mpsc::Sender<Exchange>,
    within: Duration,
) {
    let (answer, answered) = oneshot::channel();
    let exchange = Exchange::new(from.to_string(), hello.payload, |reply| drop(answer.send(reply)));
    let queued = exchanges.try_send(exchange).is_ok();
    let (hello_kind, payload) = match timeout(within, answered).await {
        Ok(Ok(payload)) if queued => (HelloKind::Accepted, payload),
        _ => {
            shared.stats.inbound_faults.add(Rejection::Busy.label());
            (HelloKind::Rejected(Rejection::Busy), Bytes::new())
        }
    };
    send_hello(shared, &mut stream, hello_kind, payload, within).await;
}

async fn serve_link(
    shared: &Shared,
    mut stream: Box<dyn Pipe>,
    from: SocketAddr,
    hello: Hello,
    lane: Lane,
    within: Duration,
) {
    let peer = hello.node;
    let name = hello.name.clone();
    send_hello(shared, &mut stream, HelloKind::Accepted, shared.config.hello_payload.clone(), within).await;

    let (token, session_mutex, mut replaced) = shared.registrations.register(peer, lane, hello);
    // Wait for the previous session to end. Stop waiting if a still newer connection replaces this one meanwhile.
    let session_lock = tokio::select! {
        session_lock = session_mutex.lock_owned() => session_lock,
        _ = &mut replaced => return,
    };
    let session = LinkSession(shared.sessions.fetch_add(1, Ordering::Relaxed) + 1);
    info!(%peer, name, ?lane, %from, session = session.0, "link from peer up");
    let end = read_until_end(shared, &mut stream, peer, lane, session, &mut replaced).await;
    // Count and log before closing, so that the reason is recorded by the time that the peer sees the close.
    match &end {
        End::Closed => info!(%peer, name, ?lane, session = session.0, "link from peer closed"),
        End::Replaced => info!(%peer, name, ?lane, session = session.0, "link from peer replaced by a newer one"),
        End::Io(error) => info!(%peer, name, ?lane, session = session.0, %error, "link from peer lost"),
        End::Fault(error) => {
            shared.stats.inbound_faults.add(error.label());
            warn!(%peer, name, ?lane, %from, %error, "link from peer closed after a protocol error");
        }
    }

    drop(stream);
    deliver(shared, &mut vec![Event::Down { peer, lane, session }]).await;
    if lane == Lane::Main && matches!(end, End::Closed | End::Io(_) | End::Fault(FrameError::Truncated)) {
        tokio::select! {
            biased;
            // The peer has connected again, so it is alive.
            _ = &mut replaced => {}
            () = report_crash(shared, peer) => {}
        }
    }
    drop(session_lock);
    shared.registrations.release(peer, lane, token);
}

/// Dials a peer whose link has ended, once, and delivers a hint if no process responds there.
///
/// An open connection is not enough. The kernel closes the sockets of a dying process one by one, so its listener can
/// outlive the link. A proxy accepts connections too. So the probe is a whole exchange, as for a round trip.
async fn report_crash(shared: &Shared, peer: NodeId) {
    let Some(addr) = shared.peer(peer).map(|known| known.control.borrow().addr.clone()) else { return };
    let within = Duration::from_millis(shared.config.connect_ms);
    let hello = Hello { payload: Bytes::new(), ..shared.hello(peer) };
    let answer = exchange_over(shared.connect(&addr, within), &hello, within).await;
    if answer.is_err_and(|error| error.suggests_crash()) {
        debug!(%peer, addr, "the peer seems to have crashed: its address no longer accepts connections");
        deliver(shared, &mut vec![Event::CrashHint { peer }]).await;
    }
}

async fn read_until_end(
    shared: &Shared,
    stream: &mut Box<dyn Pipe>,
    peer: NodeId,
    lane: Lane,
    session: LinkSession,
    replaced: &mut oneshot::Receiver<()>,
) -> End {
    let mut decoder = FrameDecoder::new(lane, shared.config.frame_bytes_max);
    let mut events = vec![Event::Up { peer, lane, session }];
    // `Up` is delivered even if the link is replaced meanwhile, because `Down` follows in any case.
    deliver(shared, &mut events).await;
    loop {
        // Cancel safe: the bytes of a read are in the decoder before anything else is awaited.
        let mut space = decoder.read_space();
        let read = tokio::select! {
            read = stream.read_buf(&mut space) => read,
            _ = &mut *replaced => return End::Replaced,
        };
        match read {
            Ok(0) => return decoder.finish().map_or_else(End::Fault, |()| End::Closed),
            Ok(bytes) => shared.stats.bytes_received.add(bytes),
            Err(error) => return End::Io(error),
        }
        let fault = loop {
            match decoder.next_frame() {
                Ok(Some((channel, frame))) => events.push(Event::Frame { from: peer, session, channel, frame }),
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        shared.stats.frames_received.add(events.len());
        if !events.is_empty() {
            tokio::select! {
                biased;
                () = deliver(shared, &mut events) => {}
                // The sink is full and a newer link waits. The session ends, and its undelivered frames are lost.
                _ = &mut *replaced => return End::Replaced,
            }
        }
        // The frames before a fault are intact, so they were delivered first.
        if let Some(error) = fault {
            return End::Fault(error);
        }
    }
}

/// Passes `events` to the sink, and waits for capacity if necessary. Cancel safe: `events` keeps those that were not
/// accepted.
async fn deliver(shared: &Shared, events: &mut Vec<Event>) {
    loop {
        // Register before the offer, so that a wake-up between the rejection and the await is not lost.
        let has_capacity = shared.has_capacity.notified();
        if shared.sink.deliver(events) {
            return;
        }
        shared.stats.inbox_stalls.add(1);
        has_capacity.await;
    }
}

/// Replies to a hello. A failure is ignored, because the next read or the close ends the connection anyway.
async fn send_hello(
    shared: &Shared,
    stream: &mut Box<dyn Pipe>,
    hello_kind: HelloKind,
    payload: Bytes,
    within: Duration,
) {
    // A reply expects no particular node, which is node id 0.
    let wire = encode_reply(shared.hello(NodeId(0)), hello_kind, payload);
    let sending = async {
        stream.write_all(&wire).await?;
        stream.flush().await
    };
    if let Ok(Err(error)) = timeout(within, sending).await {
        debug!(%error, "cannot send the handshake reply");
    }
}

impl SilentConnections {
    /// Registers a new connection with its permit. The receiver resolves when it is evicted. Numbers only increase.
    fn enter(&self, number: u64, permit: OwnedSemaphorePermit) -> oneshot::Receiver<()> {
        let (evict, evicted) = oneshot::channel();
        self.lock().insert(number, Waiting { permit, _evict: evict });
        evicted
    }

    /// Removes a connection and returns its permit. `None` if it was evicted or has left before.
    fn leave(&self, number: u64) -> Option<OwnedSemaphorePermit> {
        self.lock().remove(&number).map(|waiting| waiting.permit)
    }

    /// Closes the connection that has been silent longest, and returns its permit.
    fn evict_oldest(&self) -> Option<OwnedSemaphorePermit> {
        self.lock().pop_first().map(|(_, waiting)| waiting.permit)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Waiting>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Registrations {
    /// Registers a link as the newest of its (peer, lane), and closes the one before it. Returns the token for
    /// `release`, the lock that the session must hold, and a receiver that resolves when a newer link replaces this
    /// one.
    fn register(
        &self,
        peer: NodeId,
        lane: Lane,
        hello: Hello,
    ) -> (u64, Arc<tokio::sync::Mutex<()>>, oneshot::Receiver<()>) {
        let mut registrations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let older = registrations.remove(&(peer, lane));
        let (token, session_mutex) =
            older.map_or_else(Default::default, |older| (older.token + 1, older.session_mutex));
        let (replace, replaced) = oneshot::channel();
        registrations.insert(
            (peer, lane),
            Registration { token, session_mutex: Arc::clone(&session_mutex), _replace: replace, hello },
        );
        (token, session_mutex, replaced)
    }

    /// Removes a registration, unless a newer one has replaced it.
    fn release(&self, peer: NodeId, lane: Lane, token: u64) {
        let mut registrations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if registrations.get(&(peer, lane)).is_some_and(|registration| registration.token == token) {
            registrations.remove(&(peer, lane));
        }
    }

    /// The hello with which the peer opened its main lane to this member.
    pub(super) fn hello(&self, peer: NodeId) -> Option<Hello> {
        let registrations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        registrations.get(&(peer, Lane::Main)).map(|registration| registration.hello.clone())
    }

    /// The address in the hello of each open main lane.
    pub(super) fn addresses(&self) -> Vec<(NodeId, String)> {
        let registrations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let main_lanes = registrations.iter().filter(|((_, lane), _)| *lane == Lane::Main);
        main_lanes.map(|((peer, _), registration)| (*peer, registration.hello.peer_addr.clone())).collect()
    }
}

impl FrameError {
    /// A short, stable label for metrics.
    const fn label(&self) -> &'static str {
        match self {
            Self::TooLarge { .. } => "frame_too_large",
            Self::Version(_) => "frame_version",
            Self::Channel(_) => "frame_channel",
            Self::Checksum => "frame_checksum",
            Self::Fragment { .. } => "frame_fragment",
            Self::Truncated => "frame_truncated",
        }
    }
}
