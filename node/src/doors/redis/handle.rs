//! How other threads reach the Redis door. Only the asynchronous methods wait for the door's thread.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use triune_cache::Stats;
use triune_cache::partition::GROUPS_MAX;
use triune_cache::server::{Capacities, Clock, Counters, Departure, Input, Lease, Member, Mode, Reading};
use triune_consensus::{FRAME_HEADER_BYTES, FRAME_VERSION};
use triune_storage::Disk;
use triune_transport::{Channel, Event, GroupId, Lane, Nanos, NodeId};

use crate::doors::ConnectionLimit;
use crate::doors::clock::SharedClock;
use crate::member::api::Output;
use crate::member::stores::system::MemberRecord;
use crate::member::stores::{self, cache, kv};
use crate::tls::PortTls;

#[derive(Clone, Debug)]
pub(crate) struct Handle {
    /// Bounded by its sources: the windows of the links and the member's limit on waiting proposals.
    messages: mpsc::UnboundedSender<Message>,
    shared: Arc<Shared>,
}

/// The receiving end of a [`Handle`].
pub(crate) struct Inbox {
    pub(super) messages: mpsc::UnboundedReceiver<Message>,
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(super) struct Shared {
    /// Not a message, because a revocation must take effect before the member tells a successor to campaign.
    leases: Mutex<[Option<Lease>; GROUPS_MAX]>,
    pub(super) figures: Mutex<Figures>,
    /// Without tracking clients and notifications, a durable write does not wake the door's thread.
    pub(super) wants_durable_changes: AtomicBool,
    pub(super) txn_bytes_max: AtomicU64,
    pub(super) synced_revision: watch::Sender<u64>,
    pub(super) now: fn() -> Nanos,
    cluster: Arc<SharedClock>,
}

pub(super) enum Message {
    Input(Input),
    Listen(Port),
    Departure(oneshot::Sender<Departure>),
    Load(Arc<dyn Disk>, oneshot::Sender<()>),
    Save(Arc<dyn Disk>),
    Stop,
}

/// A bound port for the door to serve.
pub(crate) struct Port {
    pub(crate) listener: TcpListener,
    pub(crate) mode: Mode,
    pub(crate) limit: ConnectionLimit,
    pub(crate) tls: Option<Arc<PortTls>>,
    /// Closes the port. Open connections are served until the door stops.
    pub(crate) closing: watch::Receiver<bool>,
}

/// The door's metrics, refreshed ten times a second.
#[derive(Clone, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) counters: Counters,
    pub(crate) clients: usize,
    pub(crate) used: Capacities,
    /// `None` unless this member is an owner.
    pub(crate) memory: Option<Stats>,
}

impl Handle {
    /// `now` must be the clock that drives the member, because the lease is measured by it.
    pub(crate) fn new(now: fn() -> Nanos, cluster: Arc<SharedClock>) -> (Self, Inbox) {
        let shared = Arc::new(Shared {
            leases: Mutex::default(),
            figures: Mutex::default(),
            wants_durable_changes: AtomicBool::new(false),
            txn_bytes_max: AtomicU64::new(0),
            synced_revision: watch::Sender::new(0),
            now,
            cluster,
        });
        let (sender, messages) = mpsc::unbounded_channel();
        (Self { messages: sender, shared: Arc::clone(&shared) }, Inbox { messages, shared })
    }

    pub(crate) fn listen(&self, port: Port) {
        self.send(Message::Listen(port));
    }

    pub(crate) fn figures(&self) -> Figures {
        self.shared.figures.lock().clone()
    }

    /// The limit for transactions across stores: group 0's current part of `maxmemory` in the durable class, or 0.
    pub(crate) fn txn_bytes_max(&self) -> u64 {
        self.shared.txn_bytes_max.load(Ordering::Relaxed)
    }

    pub(super) fn synced_revision(&self) -> watch::Receiver<u64> {
        self.shared.synced_revision.subscribe()
    }

    /// Reads the values that [`Self::save`] wrote. It must finish before the member starts.
    pub(crate) async fn load(&self, disk: Arc<dyn Disk>) {
        let (done, loaded) = oneshot::channel();
        self.send(Message::Load(disk, done));
        let _stopped = loaded.await;
    }

    /// Writes the memory class to a file and stops the door. It waits a few seconds for a running script.
    pub(crate) fn save(&self, disk: Arc<dyn Disk>) {
        self.send(Message::Save(disk));
    }

    pub(crate) fn begin_stop(&self) {
        self.input(Input::Stopping);
    }

    pub(crate) async fn departure(&self) -> Departure {
        let (sender, departure) = oneshot::channel();
        self.send(Message::Departure(sender));
        departure.await.unwrap_or_default()
    }

    pub(crate) fn stop(&self) {
        self.send(Message::Stop);
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.messages.is_closed()
    }

    /// Completes when the door has ended, for whatever reason.
    pub(crate) async fn stopped(&self) {
        self.messages.closed().await;
    }

    /// Passes on what concerns the cache, and returns the output unless it is for the cache alone.
    pub(crate) fn deliver(&self, output: Output) -> Option<Output> {
        match output {
            Output::HandOver { group, epoch, candidates } => self.input(Input::HandOver(group, epoch, candidates)),
            Output::Lease { group, epoch, until } => self.set_lease(group, until.map(|until| Lease { epoch, until })),
            Output::Store { event: stores::Event::Cache(cache::Event::Job(_)), .. } => return Some(output),
            Output::Store { event: stores::Event::Cache(cache::Event::Changed(_)), .. }
                if !self.shared.wants_durable_changes.load(Ordering::SeqCst) => {}
            Output::Store { event: stores::Event::Kv(kv::Event::Bound(event)), .. } => self.input(Input::Source(event)),
            Output::Store { group, event: stores::Event::Cache(event), .. } => self.input(match event {
                cache::Event::Ready(keys) => Input::DurableReady(keys),
                cache::Event::Job(_) => unreachable!("the shell runs jobs"),
                cache::Event::Changed(keys) => Input::DurableChanges(keys),
                cache::Event::Installed => Input::DurableInstalled,
                cache::Event::Ownership(ownership) => Input::Ownership(group, ownership),
                cache::Event::Begin(epoch) => Input::Begin(group, epoch),
                cache::Event::Prepare(id, txn) => Input::Prepare(id, txn),
                cache::Event::Conclude(id, held) => Input::Conclude(id, held),
            }),
            Output::Role { group, leader, epoch, .. } => {
                self.input(Input::Leader(group, leader, epoch));
                return Some(output);
            }
            Output::Members(ref members) => {
                self.set_members(members);
                return Some(output);
            }
            _ => return Some(output),
        }
        None
    }

    pub(crate) fn set_members(&self, members: &[MemberRecord]) {
        let split = |addr: &str| {
            let (host, port) = addr.rsplit_once(':')?;
            Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
        };
        let member = |record: &MemberRecord| Member {
            node: NodeId(record.disk),
            cluster_addr: record.addrs.as_ref().and_then(|addrs| split(&addrs.redis_cluster)),
            standalone_addr: record.addrs.as_ref().and_then(|addrs| split(&addrs.redis)),
        };
        self.input(Input::Members(members.iter().map(member).collect()));
    }

    /// Removes the frames that other members' Redis doors have sent.
    pub(crate) fn divert(&self, events: &mut Vec<Event>) {
        events.retain_mut(|event| match event {
            Event::Frame { from, channel: Channel::Forward, frame, .. } if frame.starts_with(&FRAME_HEADER) => {
                frame.advance(FRAME_HEADER_BYTES);
                self.input(Input::Frame(*from, std::mem::take(frame)));
                false
            }
            Event::Down { peer, lane: Lane::Main, .. } => {
                self.input(Input::PeerDown(*peer));
                true
            }
            _ => true,
        });
    }

    fn set_lease(&self, group: GroupId, lease: Option<Lease>) {
        let before =
            self.shared.leases.lock().get_mut(group.0 as usize).and_then(|known| std::mem::replace(known, lease));
        // Commands can only be waiting if there was a gap.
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
        // A member that does not know the cluster's time must not own keys.
        let (time, leases) = match self.cluster.known() {
            Some(time) => (time, *self.leases.lock()),
            None => (self.cluster.now(), Default::default()),
        };
        let now = (self.now)();
        Reading { leases, now, unix_ms: time.log_ms, day_offset_ms: time.day_offset_ms }
    }
}

pub(super) fn with_header(frame: &[u8]) -> Bytes {
    [&FRAME_HEADER, frame].concat().into()
}

/// The header of all frames between members: version, kind and group. The member's own kinds are below 0x100.
const FRAME_HEADER: [u8; FRAME_HEADER_BYTES] = (FRAME_VERSION as u64 | 0x100 << 16).to_le_bytes();
