//! A network inside one process, for tests and embedded clusters. A [`MemNetwork`] creates one [`MemTransport`] per
//! member.
//!
//! A frame goes straight into the receiver's inbox. There is no task, copy or clock, so any executor can drive it; only
//! [`Transport::exchange`] needs tokio's timer. Each pair of sender and channel has its own limit in that inbox, in
//! place of a send queue. No frame of a session is ever lost. Tests end sessions with [`MemNetwork::cut`].
//!
//! 1. Lock order: the hub's table, then one inbox, then whatever its sink locks. A sink must not call the transport. No
//!    lock is kept across an await.
//! 2. A session's `Up` enters the inbox before its first frame, and its `Down` after the last.
//! 3. The main lane is up as soon as the rules of [`Network`] allow it and the link is not cut. The bulk lane comes up
//!    with its first frame.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::error::Error;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::{
    Binding, Channel, ClusterId, EXCHANGE_BYTES_MAX, Event, EventSink, Exchange, ExchangeError, Lane, LinkSession,
    Network, NodeId, PeerStatus, SendError, Transport,
};

/// The limits of a [`MemNetwork`].
#[derive(Clone, Debug)]
pub struct MemConfig {
    /// Frames a peer may have waiting with one receiver on one channel. Default 4096.
    pub queue_frames_max: usize,
    /// Bytes a peer may have waiting with one receiver on one channel; an empty queue accepts any frame. Default 32
    /// MiB.
    pub queue_bytes_max: usize,
    /// The largest frame of an endpoint from [`MemNetwork::join`]. Default 16 MiB, as with TCP.
    pub frame_bytes_max: usize,
}

impl Default for MemConfig {
    fn default() -> Self {
        Self { queue_frames_max: 4096, queue_bytes_max: 32 << 20, frame_bytes_max: 16 << 20 }
    }
}

/// The registry of all endpoints in one process. Clones share it.
///
/// As a [`Network`], it accepts any string as an address.
#[derive(Clone)]
pub struct MemNetwork {
    hub: Arc<Hub>,
}

/// One member's endpoint in a [`MemNetwork`]. Dropping it closes its links, like [`Transport::shutdown`].
pub struct MemTransport {
    hub: Arc<Hub>,
    end: Arc<Endpoint>,
    frame_bytes_max: usize,
    exchanges: tokio::sync::Mutex<mpsc::Receiver<Exchange>>,
}

impl MemNetwork {
    /// An empty network.
    pub fn new(config: MemConfig) -> Self {
        Self { hub: Arc::new(Hub { config, table: RwLock::default(), sessions: AtomicU64::new(0) }) }
    }

    /// Creates the endpoint of `id` and links it to all others. Returns `None` if `id` is 0 or already in use.
    ///
    /// This is a shortcut for a fixed set of peers. Do not mix it with [`Network::bind`] in one network.
    pub fn join(&self, id: NodeId) -> Option<MemTransport> {
        // All endpoints of `join` share one cluster id, and each has its node id as its address.
        let transport = self.add(id, format!("{id:x}"), ClusterId(1), self.hub.config.frame_bytes_max).ok()?;
        let mut table = self.hub.table_mut();
        for peer in table.ids().into_iter().filter(|peer| *peer != id) {
            table.routes.insert((id, peer), format!("{peer:x}"));
            table.routes.insert((peer, id), format!("{id:x}"));
        }
        self.hub.link_all(&table, id);
        Some(transport)
    }

    /// Breaks the link between two endpoints in both directions. Accepted frames are still delivered, then `Down`.
    pub fn cut(&self, a: NodeId, b: NodeId) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Breaks the link from `from` to `to` only.
    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        let mut table = self.hub.table_mut();
        table.cut.insert((from, to));
        table.unlink(from, to);
    }

    /// Restores a link in both directions, with new sessions, after [`MemNetwork::cut`] or [`MemNetwork::cut_one_way`].
    pub fn heal(&self, a: NodeId, b: NodeId) {
        let mut table = self.hub.table_mut();
        for (from, to) in [(a, b), (b, a)] {
            table.cut.remove(&(from, to));
            self.hub.link(&table, from, to);
        }
    }

    /// Adds an endpoint without links.
    fn add(
        &self,
        id: NodeId,
        addr: String,
        cluster: ClusterId,
        frame_bytes_max: usize,
    ) -> Result<MemTransport, String> {
        let mut table = self.hub.table_mut();
        if id == NodeId(0) || table.end(id).is_some() {
            return Err(format!("node id {id} is 0 or in use"));
        }
        if table.at(&addr).is_some() {
            return Err(format!("address {addr} is in use"));
        }

        let (requests, exchanges) = mpsc::channel(EXCHANGES_MAX);
        let end = Arc::new(Endpoint {
            id,
            addr,
            cluster: AtomicU64::new(cluster.0),
            inbox: Mutex::default(),
            readable: Notify::new(),
            closed: AtomicBool::new(false),
            sink: OnceLock::new(),
        });
        table.ends.insert(id, Some(Arc::clone(&end)));
        table.requests.insert(id, requests);
        Ok(MemTransport { hub: Arc::clone(&self.hub), end, frame_bytes_max, exchanges: exchanges.into() })
    }
}

#[async_trait]
impl Network for MemNetwork {
    async fn bind(&self, binding: Binding) -> Result<Arc<dyn Transport>, Box<dyn Error + Send + Sync>> {
        let transport = self.add(binding.node, binding.advertise, binding.cluster, binding.frame_bytes_max)?;
        transport.deliver_to(binding.sink);
        self.hub.link_all(&self.hub.table_mut(), binding.node);
        Ok(Arc::new(transport))
    }
}

impl Default for MemNetwork {
    fn default() -> Self {
        Self::new(MemConfig::default())
    }
}

impl fmt::Debug for MemNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemNetwork").field("config", &self.hub.config).finish_non_exhaustive()
    }
}

impl MemTransport {
    /// Delivers events to `sink` on the sender's thread, instead of through [`Transport::recv`]. Only the first call
    /// has an effect. Rejected events are retried with the next event and by [`MemTransport::resume`].
    pub fn deliver_to(&self, sink: Arc<dyn EventSink>) {
        if self.end.sink.set(sink).is_ok() {
            self.resume();
        }
    }

    /// Retries the events that the sink rejected.
    pub fn resume(&self) {
        self.end.notify_receiver(self.end.inbox());
    }

    /// The table, or `None` after shutdown: the id may belong to a new endpoint by then.
    fn table_mut(&self) -> Option<RwLockWriteGuard<'_, Table>> {
        let table = self.hub.table_mut();
        table.end(self.end.id).is_some_and(|end| Arc::ptr_eq(end, &self.end)).then_some(table)
    }

    /// Removes this endpoint from the network. Every peer gets `Down`, and its own inbox accepts nothing more.
    fn leave(&self) {
        if let Some(mut table) = self.table_mut() {
            let id = self.end.id;
            table.ends.insert(id, None);
            table.requests.remove(&id);
            table.routes.retain(|(from, _), _| *from != id);
            for end in table.ends.values().flatten() {
                end.unlink(id);
            }
        }
        self.end.inbox().closed = true;
        self.end.closed.store(true, Ordering::Release);
        self.end.readable.notify_waiters();
    }
}

#[async_trait]
impl Transport for MemTransport {
    fn local(&self) -> NodeId {
        self.end.id
    }

    fn send(&self, to: NodeId, channel: Channel, frame: Bytes) -> Result<(), SendError> {
        let table = self.hub.table();
        if frame.len() > self.frame_bytes_max {
            return Err(SendError::TooLarge(frame));
        }
        if self.end.closed.load(Ordering::Acquire) {
            return Err(SendError::Closed(frame));
        }
        if !table.routes.contains_key(&(self.end.id, to)) {
            return Err(SendError::Unknown(frame));
        }
        match table.end(to) {
            Some(end) => end.push(&self.hub, self.end.id, channel, frame),
            None => Err(SendError::NotConnected(frame)),
        }
    }

    async fn recv(&self) -> Option<Event> {
        let mut one = Vec::with_capacity(1);
        self.recv_many(&mut one, 1).await;
        one.pop()
    }

    async fn recv_many(&self, events: &mut Vec<Event>, max: usize) -> usize {
        loop {
            // Register before checking, so that a wake-up between the check and the await is not lost.
            let readable = self.end.readable.notified();
            {
                let mut inbox = self.end.inbox();
                let taken = inbox.take(events, max);
                // Another caller of `recv` may be waiting for what this one left.
                if taken > 0 && !inbox.events.is_empty() {
                    self.end.readable.notify_one();
                }
                if taken > 0 || max == 0 || inbox.closed {
                    return taken;
                }
            }
            readable.await;
        }
    }

    async fn shutdown(&self, _drain_ms: u64) {
        // What was accepted is in the receivers' inboxes already: there is nothing to flush.
        self.leave();
    }

    fn set_peer(&self, peer: NodeId, addr: &str) {
        if peer == self.end.id || peer == NodeId(0) {
            return;
        }
        let Some(mut table) = self.table_mut() else { return };
        let before = table.routes.insert((self.end.id, peer), addr.to_owned());
        if before.is_none_or(|before| before != addr) {
            table.unlink(self.end.id, peer);
            self.hub.link(&table, self.end.id, peer);
        }
    }

    fn remove_peer(&self, peer: NodeId) {
        let Some(mut table) = self.table_mut() else { return };
        table.routes.remove(&(self.end.id, peer));
        table.unlink(self.end.id, peer);
    }

    fn set_cluster(&self, cluster: ClusterId) {
        let Some(table) = self.table_mut() else { return };
        self.end.cluster.store(cluster.0, Ordering::Relaxed);
        self.hub.link_all(&table, self.end.id);
    }

    fn peers(&self) -> Vec<PeerStatus> {
        let table = self.hub.table();
        let status = |(&(from, peer), addr): (&(NodeId, NodeId), &String)| {
            let connected = table.end(peer).is_some_and(|end| end.inbox().links.get(&from).is_some_and(Link::is_up));
            let rejection = table.linkable(from, peer).err().filter(|_| !connected);
            let last_error = rejection.map(|reason| Box::<dyn Error + Send + Sync>::from(reason).into());
            PeerStatus { peer, addr: addr.clone(), connected, last_error, sends_failed: 0 }
        };
        table.routes.iter().filter(|((from, _), _)| *from == self.end.id).map(status).collect()
    }

    fn inbound_peers(&self) -> Vec<(NodeId, String)> {
        let table = self.hub.table();
        let mut peers = table.ids();
        peers.retain(|peer| self.end.inbox().links.get(peer).is_some_and(Link::is_up));
        peers.into_iter().filter_map(|peer| Some((peer, table.end(peer)?.addr.clone()))).collect()
    }

    fn resume(&self) {
        Self::resume(self);
    }

    async fn exchange(&self, addr: &str, request: Bytes, within: Duration) -> Result<Bytes, ExchangeError> {
        let failed = |reason: &str| ExchangeError::Failed(reason.into());
        if request.len() > EXCHANGE_BYTES_MAX {
            return Err(failed("the request exceeds the size limit"));
        }
        let (reply, replied) = oneshot::channel();
        let exchange = Exchange::new(self.end.addr.clone(), request, |bytes| drop(reply.send(bytes)));
        let requests = self.hub.table().requests(self.end.id, addr).ok_or_else(|| failed(UNREACHABLE))?;
        // A full queue drops the exchange, which ends the wait below.
        drop(requests.try_send(exchange));
        // A remaining sender would keep the other end's queue open after its shutdown.
        drop(requests);
        tokio::time::timeout(within, replied).await.map_err(|_| ExchangeError::Timeout)?.map_err(|_| failed("busy"))
    }

    async fn recv_exchange(&self) -> Option<Exchange> {
        self.exchanges.lock().await.recv().await
    }

    async fn round_trip(&self, peer: &PeerStatus, _within: Duration) -> Result<Duration, ExchangeError> {
        let linkable = self.hub.table().linkable(self.end.id, peer.peer).map(|_| Duration::ZERO);
        linkable.map_err(|reason| ExchangeError::Failed(reason.into()))
    }
}

impl Drop for MemTransport {
    fn drop(&mut self) {
        self.leave();
    }
}

struct Hub {
    config: MemConfig,
    table: RwLock<Table>,
    sessions: AtomicU64,
}

#[derive(Default)]
struct Table {
    /// All endpoints by id. `None` for one that has left.
    ends: BTreeMap<NodeId, Option<Arc<Endpoint>>>,
    /// Where each endpoint receives exchanges. Removing the entry ends its `recv_exchange`.
    requests: BTreeMap<NodeId, mpsc::Sender<Exchange>>,
    /// By (from, to): the address at which `from` expects `to`.
    routes: BTreeMap<(NodeId, NodeId), String>,
    /// The directions that are cut, as (from, to).
    cut: BTreeSet<(NodeId, NodeId)>,
}

struct Endpoint {
    id: NodeId,
    addr: String,
    /// Read and written under the table's lock.
    cluster: AtomicU64,
    inbox: Mutex<Inbox>,
    readable: Notify,
    /// A copy of `Inbox::closed` that senders read without the lock.
    closed: AtomicBool,
    sink: OnceLock<Arc<dyn EventSink>>,
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<Event>,
    links: BTreeMap<NodeId, Link>,
    closed: bool,
    /// The events that the sink has rejected, and is offered again first.
    offered: Vec<Event>,
}

/// What one receiver knows of one sender.
#[derive(Default)]
struct Link {
    main: Option<LinkSession>,
    bulk: Option<LinkSession>,
    /// For each channel, what this sender has in the inbox. The limits apply to it.
    waiting: [Waiting; Channel::ALL.len()],
}

#[derive(Clone, Copy, Default)]
struct Waiting {
    frames: usize,
    bytes: usize,
}

impl Hub {
    fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn table_mut(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_session(&self) -> LinkSession {
        LinkSession(self.sessions.fetch_add(1, Ordering::Relaxed) + 1)
    }

    fn link_all(&self, table: &Table, id: NodeId) {
        for peer in table.ids() {
            self.link(table, id, peer);
            self.link(table, peer, id);
        }
    }

    /// Brings the main lane from `from` to `to` up, if that is allowed and it is not up yet.
    fn link(&self, table: &Table, from: NodeId, to: NodeId) {
        let Ok(end) = table.linkable(from, to) else { return };
        let mut inbox = end.inbox();
        let link = inbox.links.entry(from).or_default();
        if link.is_up() || inbox.closed {
            return;
        }
        let session = self.next_session();
        inbox.up(from, Lane::Main, session);
        end.notify_receiver(inbox);
    }
}

impl Table {
    /// The ids of all endpoints, including those that have left.
    fn ids(&self) -> Vec<NodeId> {
        self.ends.keys().copied().collect()
    }

    fn end(&self, id: NodeId) -> Option<&Arc<Endpoint>> {
        self.ends.get(&id)?.as_ref()
    }

    fn at(&self, addr: &str) -> Option<&Arc<Endpoint>> {
        self.ends.values().flatten().find(|end| end.addr == addr)
    }

    fn requests(&self, from: NodeId, addr: &str) -> Option<mpsc::Sender<Exchange>> {
        let to = self.at(addr)?.id;
        let is_cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
        self.requests.get(&to).filter(|_| !is_cut).cloned()
    }

    /// The endpoint of `to`, or the reason why `from` cannot open a link to it.
    fn linkable(&self, from: NodeId, to: NodeId) -> Result<&Endpoint, &'static str> {
        let reached = self.routes.get(&(from, to)).and_then(|addr| self.at(addr));
        let (Some(sender), Some(receiver)) = (self.end(from), reached) else {
            return Err(UNREACHABLE);
        };
        if self.cut.contains(&(from, to)) {
            return Err(UNREACHABLE);
        }
        match [sender, receiver].map(|end| end.cluster.load(Ordering::Relaxed)) {
            _ if receiver.id != to => Err("wrong node id"),
            // Cluster id 0 means that the endpoint has not formed or joined a cluster.
            [0, _] | [_, 0] => Err("not in a cluster yet"),
            [ours, theirs] if ours != theirs => Err("wrong cluster"),
            _ => Ok(receiver),
        }
    }

    fn unlink(&self, from: NodeId, to: NodeId) {
        if let Some(end) = self.end(to) {
            end.unlink(from);
        }
    }
}

impl Endpoint {
    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, hub: &Hub, from: NodeId, channel: Channel, frame: Bytes) -> Result<(), SendError> {
        let mut inbox = self.inbox();
        let Some(link) = inbox.links.get_mut(&from).filter(|l| l.is_up()) else {
            return Err(SendError::NotConnected(frame));
        };

        let waiting = link.waiting(channel);
        let full = waiting.frames >= hub.config.queue_frames_max
            || (waiting.frames > 0 && waiting.bytes + frame.len() > hub.config.queue_bytes_max);
        if full {
            return Err(SendError::Full(frame));
        }

        let bytes = frame.len();
        let session = match link.lane(channel.lane()) {
            Some(session) => *session,
            None => {
                let session = hub.next_session();
                inbox.up(from, channel.lane(), session);
                session
            }
        };
        let event = Event::Frame { from, session, channel, frame };
        // With no earlier event waiting, the frame can skip the queue. If the sink rejects it, it stays in `offered`.
        if let Some(sink) = self.sink.get()
            && inbox.offered.is_empty()
            && inbox.events.is_empty()
        {
            inbox.offered.push(event);
            sink.deliver(&mut inbox.offered);
            return Ok(());
        }

        if let Some(link) = inbox.links.get_mut(&from) {
            let waiting = link.waiting(channel);
            waiting.frames += 1;
            waiting.bytes += bytes;
        }
        inbox.events.push_back(event);
        self.notify_receiver(inbox);
        Ok(())
    }

    fn unlink(&self, from: NodeId) {
        let mut inbox = self.inbox();
        let Some(link) = inbox.links.get_mut(&from) else { return };
        let ended = [(Lane::Main, link.main.take()), (Lane::Bulk, link.bulk.take())];
        for (lane, session) in ended {
            if let Some(session) = session {
                inbox.events.push_back(Event::Down { peer: from, lane, session });
            }
        }
        self.notify_receiver(inbox);
    }

    /// Wakes the reader or, if there is a sink, offers it the queued events. That happens under the lock, which keeps
    /// their order.
    fn notify_receiver(&self, mut inbox: MutexGuard<'_, Inbox>) {
        let Some(sink) = self.sink.get() else {
            drop(inbox);
            self.readable.notify_one();
            return;
        };
        let mut offered = std::mem::take(&mut inbox.offered);
        // Rejected events go first, and alone. Later ones stay in `events`, where they count towards the senders'
        // limits.
        if offered.is_empty() {
            let all = inbox.events.len();
            inbox.take(&mut offered, all);
        }
        while !offered.is_empty() && sink.deliver(&mut offered) {
            let all = inbox.events.len();
            inbox.take(&mut offered, all);
        }
        inbox.offered = offered;
    }
}

impl Inbox {
    fn up(&mut self, peer: NodeId, lane: Lane, session: LinkSession) {
        *self.links.entry(peer).or_default().lane(lane) = Some(session);
        self.events.push_back(Event::Up { peer, lane, session });
    }

    fn take(&mut self, into: &mut Vec<Event>, max: usize) -> usize {
        let taken = max.min(self.events.len());
        for event in self.events.drain(..taken) {
            if let Event::Frame { from, channel, frame, .. } = &event
                && let Some(link) = self.links.get_mut(from)
            {
                let waiting = link.waiting(*channel);
                waiting.frames -= 1;
                waiting.bytes -= frame.len();
            }
            into.push(event);
        }
        taken
    }
}

impl Link {
    fn is_up(&self) -> bool {
        self.main.is_some()
    }

    fn lane(&mut self, lane: Lane) -> &mut Option<LinkSession> {
        match lane {
            Lane::Main => &mut self.main,
            Lane::Bulk => &mut self.bulk,
        }
    }

    fn waiting(&mut self, channel: Channel) -> &mut Waiting {
        let [heartbeat, vote, log, forward, bulk, service] = &mut self.waiting;
        match channel {
            Channel::Heartbeat => heartbeat,
            Channel::Vote => vote,
            Channel::Log => log,
            Channel::Forward => forward,
            Channel::Bulk => bulk,
            Channel::Service => service,
        }
    }
}

/// Exchanges that may wait for one endpoint.
const EXCHANGES_MAX: usize = 64;
const UNREACHABLE: &str = "cannot connect";
