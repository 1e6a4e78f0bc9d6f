//! How other threads reach the Redis service. Only the asynchronous methods wait for the service's thread.
//!
//! One thread runs the Redis server. The member reports to it through `Observer`, and the peer transport through
//! `Service`. Both become messages in one queue. Only the leases bypass it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::ConstCounter;
use tokio::io::{DuplexStream, duplex};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use triune_listener::metrics::{Collector, MemberStatus, Page};
use triune_listener::{Acceptor, Client, ConnectionLimit};
use triune_member::api::{Call, Header, Output, RequestError, Status};
use triune_member::clock::SharedClock;
use triune_member::{MemberClient, Observer, Topology};
use triune_transport::{GroupId, Nanos, NodeId, Service};
use triune_txn::global::ForwardedCall;

use super::commits::Commits;
use super::local::LocalConnection;
use super::survey::Survey;
use crate::DATABASES;
use crate::api::hosting;
use crate::api::server::{
    Capacities, Clock, Counters, Departure, DurableResult, Input, Lease, Leases, Reading, TxnCall,
};
use crate::messages::{ClientKind, Mode};
use crate::store::{DatabaseSizes, Forwarder, ReplicaSizes};

/// A handle to one member's cache thread. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct CacheService {
    /// The queue to the service's thread. It is unbounded, because its senders are limited: by the windows of the
    /// streams between members, and by the member's waiting proposals.
    messages: mpsc::UnboundedSender<Message>,
    shared: Arc<Shared>,
}

/// The receiving end of a [`CacheService`].
pub(crate) struct Inbox {
    pub(super) messages: mpsc::UnboundedReceiver<Message>,
    pub(super) shared: Arc<Shared>,
}

/// What the service's thread and the other threads both use. It is also the server's [`Clock`].
#[derive(Debug)]
pub(super) struct Shared {
    /// This member's lease in each group. It is not sent as a message, because a revocation must take effect before the
    /// member tells a successor to campaign.
    leases: Mutex<Leases>,
    pub(super) stats: Mutex<ServiceStats>,
    /// Whether the server needs the names of changed replicated keys, for tracking clients or notifications. While this
    /// is false, such a write does not wake the service's thread.
    pub(super) wants_durable_changes: AtomicBool,
    /// The database that has slots outside group 0, or [`DATABASES`] if there is none.
    pub(super) sharded_database: AtomicU8,
    /// The database of the cluster port.
    cluster_database: u8,
    /// The server's current `maxmemory`, for transactions across stores. 0 means no limit.
    pub(super) txn_bytes_max: Arc<AtomicU64>,
    /// Each task that has a port or a socket on the main runtime holds a receiver of this.
    pub(super) sockets_on_workers: watch::Sender<()>,
    /// The monotonic clock by which leases expire.
    pub(super) now: fn() -> Nanos,
    /// The clock that all members share, by which keys expire.
    cluster: Arc<SharedClock>,
}

/// A request to the service's thread. Most have a method of [`CacheService`] of the same name.
pub(super) enum Message {
    Input(Input),
    Listen(BoundPort),
    Connect(DuplexStream, Client, ClientKind),
    Commits(Arc<dyn Commits>),
    Forward(GroupId, Box<TxnCall>, Option<Nanos>, oneshot::Sender<DurableResult>),
    /// The receiver of a `Forward` was dropped before it had the result.
    Abandon,
    Departure(oneshot::Sender<Departure>),
    Stop,
}

/// A bound port for the service to serve.
pub(crate) struct BoundPort {
    pub(crate) acceptor: Acceptor,
    /// The limit on connections, which all ports share.
    pub(crate) limit: ConnectionLimit,
    pub(crate) mode: Mode,
    /// Closes the port. Open connections are served until the service stops.
    pub(crate) closing: watch::Receiver<bool>,
    /// The runtime that serves the sockets. `None` leaves them to the service's thread.
    pub(crate) workers: Option<Handle>,
}

/// The service's metrics, refreshed ten times a second.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub(crate) struct ServiceStats {
    pub(crate) counters: Counters,
    pub(crate) clients: usize,
    pub(crate) used: Capacities,
}

impl ServiceStats {
    fn export(&self, page: &mut Page) {
        let Self { counters, clients, .. } = self;
        page.gauge("triune_redis_clients", "Open Redis connections", *clients);
        page.counter("triune_redis_connections", "Redis connections accepted", counters.connections);
        page.counter("triune_redis_commands", "Redis commands processed", counters.commands);
        let seconds = counters.command_micros as f64 / 1e6;
        page.counter("triune_redis_command_seconds", "Time spent on Redis commands, excluding blocking", seconds);
        page.counter("triune_redis_forwarded", "Batches of commands forwarded to the leader", counters.forwarded);
        page.counter(
            "triune_redis_invalidations",
            "Invalidation messages sent to tracking clients",
            counters.invalidations,
        );
        page.counter(
            "triune_redis_unavailable",
            "Commands rejected after timing out waiting for a leader",
            counters.unavailable,
        );
        page.counter("triune_redis_denied", "Failed logins and commands denied by ACLs", counters.denied);
        page.counter(
            "triune_redis_cross_slot_requests",
            "Requests that fail with CROSSSLOT if the database of the cluster port is sharded",
            counters.cross_slot_requests,
        );
        let closed = [
            ("unknown_outcome", counters.unknown_outcomes),
            ("protocol_error", counters.protocol_errors),
            ("buffer_full", counters.overflows),
            ("maxmemory", counters.evicted_clients),
        ];
        let closed = closed.map(|(reason, count)| ([("reason", reason)], ConstCounter::new(count)));
        page.family("triune_redis_closed", "Redis connections closed by the server", closed);
    }
}

impl CacheService {
    /// Creates both ends. `now` must be the clock that drives the member, because the lease is measured by it.
    pub(crate) fn new(now: fn() -> Nanos, cluster: Arc<SharedClock>, cluster_database: u8) -> (Self, Inbox) {
        let shared = Arc::new(Shared {
            leases: Mutex::default(),
            stats: Mutex::default(),
            wants_durable_changes: AtomicBool::new(false),
            sharded_database: AtomicU8::new(DATABASES),
            cluster_database,
            txn_bytes_max: Arc::default(),
            sockets_on_workers: watch::Sender::new(()),
            now,
            cluster,
        });
        let (sender, messages) = mpsc::unbounded_channel();
        (Self { messages: sender, shared: Arc::clone(&shared) }, Inbox { messages, shared })
    }

    pub(crate) fn listen(&self, port: BoundPort) {
        self.send(Message::Listen(port));
    }

    /// Completes when the main runtime has no ports or sockets of the service. It closes them soon after a stop.
    pub(crate) async fn sockets_closed(&self) {
        self.shared.sockets_on_workers.closed().await;
    }

    /// Opens a connection without a socket. It is served like one on the standalone port, with the permissions of
    /// `client`'s user.
    pub(crate) fn connect(&self, client: Client, kind: ClientKind) -> DuplexStream {
        let (near, far) = duplex(64 << 10);
        self.send(Message::Connect(far, client, kind));
        near
    }

    /// Opens a connection for the console. Its reads neither count as hits nor delay evictions.
    pub fn inspect(&self, client: Client) -> LocalConnection {
        LocalConnection::new(self.connect(client, ClientKind::Console))
    }

    /// Enables transactions across stores and groups. Call it before the ports are opened.
    ///
    /// The service drops `commits` when it stops, so `commits` may keep a clone of `self`.
    pub fn set_commits(&self, commits: Arc<dyn Commits>) {
        self.send(Message::Commits(commits));
    }

    /// Returns the hits and the misses of the reads that this member has run, in all databases. `status` is its own.
    pub fn hits_and_misses(&self, status: &Status) -> (u64, u64) {
        let report: crate::store::Report = status.reports.get();
        (report.hits, report.misses)
    }

    /// Whether an import from Redis has not cut over, so that its keys do not expire.
    pub fn has_open_import(&self, status: &Status) -> bool {
        status.reports.get::<crate::store::Report>().has_open_import
    }

    /// Returns what the plan of a slot migration needs to know of this member. `status` is its own.
    pub fn survey(&self, status: &Status) -> Survey {
        let counters = self.stats().counters;
        let cluster_database = self.shared.cluster_database;
        let sharded_database = self.sharded_database();
        let report: crate::store::Report = status.reports.get();
        Survey {
            cluster_database,
            sharded_database,
            unsharded: status.reports.get::<DatabaseSizes>().without(sharded_database.unwrap_or(cluster_database)),
            evictable_bytes: report.used_bytes.saturating_sub(report.pinned_bytes),
            replicas: status.reports.get::<ReplicaSizes>().0,
            maxmemory: self.shared.txn_bytes_max.load(Ordering::Relaxed),
            cross_slot_requests: counters.cross_slot_requests,
            cross_slot_examples: counters.cross_slot_examples.into_iter().flatten().map(str::to_owned).collect(),
        }
    }

    /// Returns the last stats.
    pub(crate) fn stats(&self) -> ServiceStats {
        self.shared.stats.lock().clone()
    }

    /// Returns whether a stopping member must still wait for a successor.
    pub(crate) async fn departure(&self) -> Departure {
        let (sender, departure) = oneshot::channel();
        self.send(Message::Departure(sender));
        departure.await.unwrap_or_default()
    }

    pub(crate) fn stop(&self) {
        self.send(Message::Stop);
    }

    /// Completes when the service has stopped, for whatever reason.
    pub(crate) async fn stopped(&self) {
        self.messages.closed().await;
    }

    fn set_lease(&self, group: GroupId, lease: Option<Lease>) {
        let before = self.shared.leases.lock().set(group, lease);
        // Commands wait for a lease only if the last one was missing or has expired. A timely renewal needs no wake-up.
        if before.is_none_or(|before| before.until <= (self.shared.now)()) {
            self.input(Input::Wake);
        }
    }

    pub(super) fn input(&self, input: Input) {
        self.send(Message::Input(input));
    }

    fn send(&self, message: Message) {
        let _stopped = self.messages.send(message);
    }
}

impl Clock for Shared {
    fn read(&self) -> Reading {
        // A member that does not know the cluster's time cannot tell which keys have expired. It reports no leases, so
        // that it serves none.
        let (time, leases) = match self.cluster.known() {
            Some(time) => (time, self.leases.lock().clone()),
            None => (self.cluster.now(), Leases::default()),
        };
        let now = (self.now)();
        Reading { leases, now, unix_ms: time.log_ms, wall_offset_ms: time.wall_offset_ms }
    }
}

impl Observer for CacheService {
    fn observe(&self, output: Output) -> Option<Output> {
        if let Output::Lease { group, epoch, until } = output {
            self.set_lease(group, until.map(|until| Lease { epoch, until }));
            return None;
        }
        let (input, rest) = hosting::input_of(output);
        match input {
            Some(Input::DurableChanges(..) | Input::ChangeCount(..))
                if !self.shared.wants_durable_changes.load(Ordering::SeqCst) => {}
            Some(input) => self.input(input),
            None => {}
        }
        rest
    }
}

impl Forwarder for CacheService {
    fn sharded_database(&self) -> Option<u8> {
        Some(self.shared.sharded_database.load(Ordering::Relaxed)).filter(|db| *db < DATABASES)
    }

    fn forward(&self, member_client: &MemberClient, call: Call, timeout: Option<Nanos>) -> ForwardedCall {
        let (group, call) = TxnCall::new(call);
        let (sender, result) = oneshot::channel();
        self.send(Message::Forward(group, Box::new(call), timeout, sender));
        let header = header_of(&member_client.topology().borrow());
        let mut call = PendingForward { service: self.clone(), result };
        Box::pin(async move {
            let result = (&mut call.result).await.map_err(|_| RequestError::Ended)?;
            Ok((header, hosting::txn_response(result)?))
        })
    }
}

/// Cancels a forwarded call that is dropped without its result.
struct PendingForward {
    service: CacheService,
    result: oneshot::Receiver<DurableResult>,
}

impl Drop for PendingForward {
    fn drop(&mut self) {
        if !self.result.is_terminated() {
            self.result.close();
            self.service.send(Message::Abandon);
        }
    }
}

/// The header of a response from a data group, which has no revision.
fn header_of(topology: &Topology) -> Header {
    let own = topology.members.iter().find(|record| record.node() == topology.node);
    Header {
        cluster_id: topology.cluster_id,
        member_id: own.map_or(0, |record| record.member_id),
        revision: 0,
        raft_term: topology.epoch,
    }
}

impl Service for CacheService {
    fn receive(&self, from: NodeId, body: Bytes) {
        self.input(Input::Frame(from, body));
    }

    fn peer_down(&self, peer: NodeId) {
        self.input(Input::PeerDown(peer));
    }
}

#[async_trait::async_trait]
impl Collector for CacheService {
    async fn collect(&self, page: &mut Page, member: Option<MemberStatus<'_>>) {
        self.stats().export(page);
        let Some(member) = member else { return };
        let report: crate::store::Report = member.status.reports.get();
        page.gauge(
            "triune_cache_holds",
            "Prepared cross-group transactions that still hold key locks",
            report.prepared,
        );
        page.counter("triune_cache_votes", "Votes on cross-group transactions since cluster bootstrap", report.votes);
        page.gauge("triune_cache_used_bytes", "Bytes used by the keys on this member", report.used_bytes);
        page.gauge("triune_cache_keys", "Keys on this member", report.keys);
        page.counter("triune_cache_hits", "Keyspace hits on this member", report.hits);
        page.counter("triune_cache_misses", "Keyspace misses on this member", report.misses);
        page.counter("triune_cache_expired", "Keys expired on this member", report.expired);
        page.counter("triune_cache_evicted", "Keys evicted on this member", report.evicted);
    }
}
