//! Framed, checksummed TCP with a handshake and reconnect.
//!
//! ```text
//!   m0 ── main: heartbeats, votes, log, forwarding ──►  m1      each member dials for what it sends,
//!   m0 ── bulk: snapshots, dialled when needed ──────►  m1      so a link is two connections each way
//!   m0 ◄───────────────────────────────────── main ──  m1      and a half-open one harms one direction
//!   m0 ◄───────────────────────────────────── bulk ──  m1
//! ```
//! A connection starts with one [`Hello`] in each direction, carrying cluster and disk ids. It then carries frames one
//! way. [`exchange`] uses the same port for a single request and response, when only an address is known. See [`codec`]
//! for the formats. With TLS (see [`Security`]), all of this follows the TLS handshake.
//!
//! 1. Nothing here is global: many transports live in one process, each on the runtime it was bound in.
//! 2. `send` takes only short locks and never blocks. It writes a single small frame directly if the socket buffer has
//!    space; the socket's task writes everything else.
//! 3. Invalid input closes only the connection that carried it.
//! 4. Every queue is bounded: outbound by channel, inbound by events and bytes, connections and exchanges by count.
//! 5. A frame waits for less than 1 MiB of another channel's unsent data, however large its frames or its backlog are.
//!
//! ```
//! use bytes::Bytes;
//! use triune_transport::tcp::{TcpConfig, TcpTransport};
//! use triune_transport::{Channel, Event, NodeId, SendError, Transport};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let a = TcpTransport::bind(TcpConfig::new(NodeId(1))).await.unwrap();
//! let b = TcpTransport::bind(TcpConfig::new(NodeId(2))).await.unwrap();
//! a.set_peer(NodeId(2), b.local_addr().to_string());
//! // `b` sees the connection first; `a` is connected once it receives the handshake reply.
//! assert!(matches!(b.recv().await, Some(Event::Up { peer: NodeId(1), .. })));
//! let mut frame = Bytes::from_static(b"append 7");
//! while let Err(error) = a.send(NodeId(2), Channel::Log, frame) {
//!     assert!(matches!(error, SendError::NotConnected(_)));
//!     frame = error.into_frame();
//!     tokio::task::yield_now().await;
//! }
//! assert!(matches!(b.recv().await, Some(Event::Frame { frame, .. }) if frame == "append 7"));
//! a.shutdown(1_000).await;
//! b.shutdown(1_000).await;
//! # });
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument as _, warn};

use self::carrier::{Carrier, Direct, Pipe};
use self::inbound::{Registrations, SilentConnections, accept_all};
use self::inbox::Inbox;
use self::outbound::{LaneControl, LaneTask, Peer, Stop, limit_unsent_bytes, set_tcp_timeouts};
use self::queue::LaneQueue;
use self::stats::Counters;
use crate::{
    Channel, ClusterId, Event, EventSink, Exchange, ExchangeError, FrameParts, Lane, NodeId, PeerStatus, SendError,
    Transport, TransportStats,
};

pub(crate) mod carrier;
mod config;
mod dial;
mod frame;
mod hello;
mod inbound;
mod inbox;
mod network;
mod outbound;
mod queue;
mod socket;
mod stats;
mod stream;

pub use self::config::{ConfigError, TcpConfig};
pub use self::dial::{DialError, exchange};
pub use self::hello::{HELLO_PAYLOAD_BYTES_MAX, HELLO_TEXT_BYTES_MAX, Hello, HelloError, Rejection};
pub use self::network::TcpNetwork;
#[cfg(feature = "tls")]
pub use self::stream::tls::{PeerTls, server_name};
pub use self::stream::{Security, Stream, Unread, starts_tls};

/// The wire format, for other implementations, fuzzers and benchmarks.
pub mod codec {
    pub use super::frame::{
        FRAGMENT_BYTES, FRAME_HEADER_BYTES, FRAME_VERSION, FrameDecoder, FrameError, READ_BYTES, encode_header,
    };
    pub use super::hello::{HELLO_BODY_BYTES_MAX, HELLO_HEADER_BYTES, HelloHeader, HelloKind, Open, PROTOCOL_VERSION};
}

/// One member's endpoint in a TCP network.
pub struct TcpTransport {
    shared: Arc<Shared>,
    runtime: Handle,
    stop_inbound: watch::Sender<bool>,
    /// The sending tasks, one per peer and lane.
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// The task that accepts connections and runs all inbound ones.
    acceptor: Mutex<Option<JoinHandle<()>>>,
    exchanges: tokio::sync::Mutex<mpsc::Receiver<Exchange>>,
}

/// Why the transport could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum BindError {
    /// The configuration is invalid. Correct it.
    #[error("transport configuration")]
    Config(#[from] ConfigError),
    /// Another process is listening on the address. Stop it, or choose another port.
    #[error("peer address {addr} is in use: stop the process that listens on it, or choose another port")]
    InUse { addr: SocketAddr },
    /// The address cannot be listened on.
    #[error("cannot listen on {addr}")]
    Listen {
        addr: SocketAddr,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
}

/// The state that the tasks of one transport share.
struct Shared {
    config: TcpConfig,
    /// Turns a connection into byte streams: itself with plain TCP, or one for each call with gRPC.
    carrier: Box<dyn Carrier>,
    /// The address that the transport listens on.
    bound: SocketAddr,
    cluster: AtomicU64,
    /// Set by a shutdown, under the lock of `peers`.
    closing: AtomicBool,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    /// The open inbound sessions.
    registrations: Registrations,
    /// The inbound connections that have not sent a hello yet.
    silent: SilentConnections,
    /// The number of the last inbound session.
    sessions: AtomicU64,
    inbox: Arc<Inbox>,
    /// Where events go: the application's sink, or else `inbox`.
    sink: Arc<dyn EventSink>,
    /// Wakes the readers whose events the sink has rejected.
    has_capacity: Arc<Notify>,
    stats: Counters,
}

impl TcpTransport {
    /// Listens, and starts serving on the runtime this is called in.
    ///
    /// # Errors
    /// See [`BindError`].
    pub async fn bind(config: TcpConfig) -> Result<Self, BindError> {
        Self::bind_with(config, Box::new(Direct)).await
    }

    /// Like [`TcpTransport::bind`], with a protocol between the connection and the hello.
    pub(crate) async fn bind_with(config: TcpConfig, carrier: Box<dyn Carrier>) -> Result<Self, BindError> {
        config.validate()?;
        let addr = config.listen;
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse { addr },
            _ => BindError::Listen { addr, source },
        };
        let listener = TcpListener::bind(addr).await.map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;

        let has_capacity = Arc::new(Notify::new());
        let inbox = Arc::new(Inbox::new(config.inbox_events_max, config.inbox_bytes_max, Arc::clone(&has_capacity)));
        let sink = config.sink.clone().unwrap_or_else(|| Arc::clone(&inbox) as Arc<dyn EventSink>);
        let (exchange_sender, exchanges) = mpsc::channel(config.exchanges_max);
        let (stop_inbound, stopped) = watch::channel(false);
        let shared = Arc::new(Shared {
            carrier,
            bound,
            cluster: AtomicU64::new(config.cluster.0),
            closing: AtomicBool::new(false),
            peers: RwLock::default(),
            registrations: Registrations::default(),
            silent: SilentConnections::default(),
            sessions: AtomicU64::new(0),
            inbox,
            sink,
            has_capacity,
            stats: Counters::default(),
            config,
        });
        let runtime = Handle::current();
        let acceptor = runtime.spawn(accept_all(Arc::clone(&shared), listener, exchange_sender, stopped));
        Ok(Self {
            shared,
            runtime,
            stop_inbound,
            tasks: Mutex::default(),
            acceptor: Mutex::new(Some(acceptor)),
            exchanges: tokio::sync::Mutex::new(exchanges),
        })
    }

    /// The address that the transport listens on. If port 0 was requested, it has the port that was picked.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.bound
    }

    /// See [`Transport::set_peer`]. `addr` is `host:port` and is resolved at each dial.
    pub fn set_peer(&self, peer: NodeId, addr: impl Into<String>) {
        let addr = addr.into();
        if peer == self.shared.config.local || peer == NodeId(0) {
            return;
        }
        let mut peers = self.shared.peers.write().unwrap_or_else(PoisonError::into_inner);
        if self.shared.closing.load(Ordering::Acquire) {
            return;
        }
        if let Some(known) = peers.get(&peer) {
            known.control.send_if_modified(|control| {
                let moved = control.addr != addr;
                control.addr = addr;
                moved
            });
            return;
        }

        let config = &self.shared.config;
        let queue = |lane| LaneQueue::new(lane, config.queue_frames_max, config.queue_bytes_max);
        let new_peer = Arc::new(Peer {
            id: peer,
            control: watch::Sender::new(LaneControl { addr, stop: Stop::No }),
            main: queue(Lane::Main),
            bulk: queue(Lane::Bulk),
            last_hello: Mutex::default(),
            last_error: Mutex::default(),
            sends_failed: AtomicU64::new(0),
        });
        peers.insert(peer, Arc::clone(&new_peer));
        let mut tasks = self.tasks();
        tasks.retain(|task| !task.is_finished());
        for lane in [Lane::Main, Lane::Bulk] {
            let task = LaneTask::new(Arc::clone(&self.shared), Arc::clone(&new_peer), lane);
            let span = tracing::debug_span!(parent: None, "peer_connection", to = %peer, ?lane);
            tasks.push(self.runtime.spawn(task.run().instrument(span)));
        }
    }

    /// Returns the peer's hello from its open inbound link, or else its last reply to our hello.
    pub fn peer_hello(&self, peer: NodeId) -> Option<Hello> {
        let answered = || self.shared.peer(peer)?.last_hello.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.shared.registrations.hello(peer).or_else(answered)
    }

    fn tasks(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_acceptor(&self) -> Option<JoinHandle<()>> {
        self.acceptor.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

#[async_trait]
impl Transport for TcpTransport {
    fn local(&self) -> NodeId {
        self.shared.config.local
    }

    fn send(&self, to: NodeId, channel: Channel, frame: Bytes) -> Result<(), SendError> {
        self.send_parts(to, channel, frame.into())
    }

    fn send_parts(&self, to: NodeId, channel: Channel, frame: FrameParts) -> Result<(), SendError> {
        let shared = &self.shared;
        if frame.len() > shared.config.frame_bytes_max {
            shared.report_too_large(to, channel, frame.len());
            return Err(SendError::TooLarge(frame.into_bytes()));
        }
        if shared.closing.load(Ordering::Acquire) {
            return Err(SendError::Closed(frame.into_bytes()));
        }

        let peers = shared.peers.read().unwrap_or_else(PoisonError::into_inner);
        let Some(peer) = peers.get(&to) else { return Err(SendError::Unknown(frame.into_bytes())) };
        // The bulk lane dials on demand. While the main lane is down, that dial would most likely fail too.
        if channel.lane() == Lane::Bulk && !peer.main.is_open() {
            peer.sends_failed.fetch_add(1, Ordering::Relaxed);
            return Err(SendError::NotConnected(frame.into_bytes()));
        }

        match peer.queue(channel.lane()).push(channel, frame) {
            Ok(direct_bytes) => {
                // `Some` if the frame went straight to the socket. The lane's task counts those that it writes.
                if let Some(bytes) = direct_bytes {
                    shared.stats.batches_sent.add(1);
                    shared.stats.frames_sent.add(1);
                    shared.stats.bytes_sent.add(bytes);
                }
                Ok(())
            }
            Err(rejected) => {
                peer.sends_failed.fetch_add(1, Ordering::Relaxed);
                if let SendError::Full(_) = rejected {
                    shared.report_full(to, channel);
                }
                Err(rejected)
            }
        }
    }

    async fn recv(&self) -> Option<Event> {
        let mut one = Vec::with_capacity(1);
        self.shared.inbox.recv_many(&mut one, 1).await;
        one.pop()
    }

    async fn recv_many(&self, events: &mut Vec<Event>, max: usize) -> usize {
        self.shared.inbox.recv_many(events, max).await
    }

    /// Peers are read from while this end drains, so that two ends that shut down together both get what was sent.
    async fn shutdown(&self, drain_ms: u64) {
        let deadline = Instant::now() + Duration::from_millis(drain_ms);
        {
            // Under the table's lock, so that `set_peer` cannot add a peer that misses the stop.
            let peers = self.shared.peers.write().unwrap_or_else(PoisonError::into_inner);
            self.shared.closing.store(true, Ordering::Release);
            for peer in peers.values() {
                peer.control.send_modify(|control| control.stop = Stop::Drained);
            }
        }

        let tasks = std::mem::take(&mut *self.tasks());
        for mut task in tasks {
            if timeout_at(deadline, &mut task).await.is_err() {
                task.abort();
                let _cancelled = task.await;
            }
        }
        self.stop_inbound.send_replace(true);
        if let Some(acceptor) = self.take_acceptor() {
            let _finished = acceptor.await;
        }
        self.shared.inbox.close();
    }

    fn set_peer(&self, peer: NodeId, addr: &str) {
        Self::set_peer(self, peer, addr);
    }

    fn remove_peer(&self, peer: NodeId) {
        let removed = self.shared.peers.write().unwrap_or_else(PoisonError::into_inner).remove(&peer);
        if let Some(removed) = removed {
            removed.control.send_modify(|control| control.stop = Stop::Now);
        }
    }

    fn set_cluster(&self, cluster: ClusterId) {
        self.shared.cluster.store(cluster.0, Ordering::Release);
    }

    /// `last_error` is a [`DialError`].
    fn peers(&self) -> Vec<PeerStatus> {
        let peers = self.shared.peers.read().unwrap_or_else(PoisonError::into_inner);
        let status = |peer: &Arc<Peer>| PeerStatus {
            peer: peer.id,
            addr: peer.control.borrow().addr.clone(),
            connected: peer.main.is_open(),
            sends_failed: peer.sends_failed.load(Ordering::Relaxed),
            last_error: peer.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone().map(|error| error as _),
        };
        peers.values().map(status).collect()
    }

    fn inbound_peers(&self) -> Vec<(NodeId, String)> {
        self.shared.registrations.addresses()
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.shared.peer(peer).is_some_and(|peer| peer.main.is_open())
    }

    fn resume(&self) {
        self.shared.has_capacity.notify_waiters();
    }

    async fn exchange(&self, addr: &str, request: Bytes, within: Duration) -> Result<Bytes, ExchangeError> {
        // Cluster 0 matches any cluster, so a member of another one can respond and explain the conflict. Node id 0
        // accepts whichever member is at the address.
        let hello = Hello { cluster: ClusterId(0), payload: request, ..self.shared.hello(NodeId(0)) };
        Ok(dial::exchange_over(self.shared.connect(addr, within), &hello, within).await?.payload)
    }

    async fn recv_exchange(&self) -> Option<Exchange> {
        self.exchanges.lock().await.recv().await
    }

    async fn round_trip(&self, peer: &PeerStatus, within: Duration) -> Result<Duration, ExchangeError> {
        let hello = Hello { payload: Bytes::new(), ..self.shared.hello(peer.peer) };
        let mut stream = self.shared.connect(&peer.addr, within).await?;
        let began = Instant::now();
        let answer = timeout_at(began + within, dial::handshake(&mut stream, &hello, hello::Open::Exchange)).await;
        answer.unwrap_or(Err(DialError::Timeout))?;
        Ok(began.elapsed())
    }

    fn stats(&self) -> TransportStats {
        self.shared.stats.read()
    }
}

impl Drop for TcpTransport {
    /// Without a prior shutdown, queued frames are lost and connections are aborted.
    fn drop(&mut self) {
        for task in self.tasks().drain(..) {
            task.abort();
        }
        if let Some(acceptor) = self.take_acceptor() {
            acceptor.abort();
        }
    }
}

impl Shared {
    fn cluster(&self) -> ClusterId {
        ClusterId(self.cluster.load(Ordering::Acquire))
    }

    fn hello(&self, expect: NodeId) -> Hello {
        self.config.hello(self.cluster(), expect, self.bound)
    }

    async fn connect(&self, addr: &str, within: Duration) -> Result<Box<dyn Pipe>, DialError> {
        let stream = dial::connect(addr, &self.config.security, self.carrier.alpn(), within).await?;
        set_tcp_timeouts(stream.socket(), Duration::from_millis(self.config.stall_ms));
        limit_unsent_bytes(stream.socket());
        self.carrier.open(stream, addr).await.map_err(DialError::Lost)
    }

    #[cold]
    fn report_too_large(&self, peer: NodeId, channel: Channel, bytes: usize) {
        self.stats.sends_too_large.add(1);
        let bytes_max = self.config.frame_bytes_max;
        warn!(%peer, ?channel, bytes, bytes_max, "message not sent: it exceeds the size limit between members");
    }

    /// Counts and logs a full queue. A slow peer can cause thousands a second, so only the 1st, 2nd, 4th, 8th … is
    /// logged.
    #[cold]
    fn report_full(&self, peer: NodeId, channel: Channel) {
        let total = self.stats.sends_full.increment();
        if total.is_power_of_two() {
            warn!(%peer, ?channel, total, "message not sent: the queue for this peer is full");
        }
    }

    fn peer(&self, peer: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).get(&peer).cloned()
    }
}
