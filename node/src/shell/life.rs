//! One life of one member: from an unopened directory to an orderly end, or to the first thing that cannot be survived.
//!
//! ```text
//! lock ─ identity ─ peers' port ─ doors (answer "no leader") ─ formation ─ log, store ─ Member ─ driver ─ serving
//!                                                                                                        │ stop
//! unlock ─ transport ─ store thread ─ driver, log closed clean ─ doors ─ leaderships moved ─ not ready ◄──┘
//! ```
//! 1. When [`live`] returns, nothing of the member runs any more and its directory is unlocked.
//! 2. After the log, the store or the machine failed, nothing is written.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};
use triune_consensus::driver::{Driver, DriverConfig, DriverExit, DriverHandle, EventSink, OutputSink};
use triune_consensus::{Config, Configuration, RecoverError, Recovered};
use triune_storage::{Disk, Identity};
use triune_transport::tcp::{TcpConfig, TcpTransport};
use triune_transport::{ClusterId, Event, Nanos, NodeId, Transport};

use crate::config::{Door, Resolved};
use crate::doors::etcd::{EtcdConfig, EtcdDoor};
use crate::doors::{Bridge, Port as _};
use crate::member::api::{Fatal, Output, Reply, Request};
use crate::member::sizes::{MESSAGE_BYTES_MAX, REQUEST_BYTES_CEILING, backlog_bytes_max};
use crate::member::system::MemberRecord;
use crate::member::{FormedMember, GroupRecovered, LightRecovered, Member, MemberConfig, MemberError, MemberLimits};

use super::admin::Admin;
use super::care;
use super::defrag::Caller;
use super::home::{self, GROUP, Stored};
use super::listen;
use super::meet::{Formed, Host, Meeting};
use super::metrics::{Exporter, Measured, Metrics};
use super::pages;
use super::port::MemberPort;
use super::store_thread::{Job, Jobs, StoreThread, Stores};

/// How long leaderships may take to move, and requests to end, in a stop.
const DRAIN_WITHIN: Duration = Duration::from_secs(10);
/// How long doors may take to close after that.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// How long a removed member goes on telling its clients so.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);
/// How long a peer that is a member no more can still be told so.
const FAREWELL: Duration = Duration::from_secs(10);
/// How long frames may take to leave in a stop, in ms.
const FLUSH_MS: u64 = 500;
/// How often a member that is not ready looks whether it is.
const READY_LOOK: Duration = Duration::from_millis(20);
/// How often a member that is not ready says why.
const READY_LOG: Duration = Duration::from_secs(5);

/// How a life ended.
pub(super) enum End {
    /// As asked.
    Stopped,
    /// The log or the store failed: start again from disk.
    Poisoned(String),
    /// A bug of ours: as after a crash.
    Panicked(String),
    /// What the disk holds is damaged: set it aside and come back.
    Damaged(String),
    /// The member was removed from its cluster, and its directory says so.
    Removed,
    /// It cannot start, or go on, until somebody changes something.
    Refused(anyhow::Error),
}

impl End {
    /// [`End::Refused`] with these words.
    pub(super) fn refused(words: String) -> Self {
        Self::Refused(anyhow::Error::msg(words))
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped => f.write_str("stopped"),
            Self::Poisoned(why) => write!(f, "storage failed, nothing more was written: {why}"),
            Self::Panicked(why) => write!(f, "a bug: {why}"),
            Self::Damaged(why) => write!(f, "the data is damaged: {why}"),
            Self::Removed => f.write_str("removed from its cluster"),
            Self::Refused(why) => write!(f, "{why:#}"),
        }
    }
}

/// Runs the member until `stop`, or until it cannot go on. Calls `ready` once, when it serves, with its cluster's id.
pub(super) async fn live(
    config: &Resolved,
    stop: watch::Receiver<bool>,
    ready: impl FnOnce(ClusterId) + Send + 'static,
) -> End {
    match Life::begin(config, stop, ready).await {
        Ok(life) => life.run().await,
        Err(end) => end,
    }
}

/// What runs, in the order it was started.
struct Life {
    stop: watch::Receiver<bool>,
    /// Ended with the doors; `true` closes them.
    closing: watch::Sender<bool>,
    open: Arc<AtomicBool>,
    /// A cluster of one: nobody else has its data.
    alone: bool,
    bridge: Arc<Bridge>,
    transport: Arc<TcpTransport>,
    doors: JoinSet<()>,
    tasks: JoinSet<()>,
    metrics: Arc<Metrics>,
    port: MemberPort,
    signals: Signals,
    driver: Option<DriverHandle<Request>>,
    store: Option<StoreThread>,
    /// Held for its lock.
    disk: Arc<dyn Disk>,
}

/// What the member says to its shell.
#[derive(Clone)]
struct Signals {
    fatal: watch::Sender<Option<Fatal>>,
    drained: watch::Sender<bool>,
}

impl Life {
    async fn begin(
        config: &Resolved,
        stop: watch::Receiver<bool>,
        ready: impl FnOnce(ClusterId) + Send + 'static,
    ) -> Result<Self, End> {
        let disk = home::with_disk_mode(home::lock(&config.node.data_dir, &stop).await?, config);
        let identity = home::identity(&*disk, config)?;
        let bridge = Arc::new(Bridge::new());
        let port = MemberPort::connect(&bridge);
        let metrics = Arc::new(Metrics::default());
        let wal_sync = metrics.wal_sync.clone();
        let on_sync = Arc::new(move |took: Duration| wal_sync.observe(took.as_secs_f64()));
        let driver = Driver::<Member>::new(DriverConfig { on_sync, ..driver_config(config) });
        let transport = bind_peers(config, &identity, driver.event_sink()).await.map_err(End::Refused)?;
        let room = Arc::downgrade(&transport);
        driver.on_room(move || {
            if let Some(transport) = Weak::upgrade(&room) {
                transport.resume();
            }
        });
        let (host, mut heard) = Host::new(&identity, Arc::clone(&bridge));
        let mut life = Self {
            stop: stop.clone(),
            closing: watch::Sender::new(false),
            open: Arc::default(),
            alone: false,
            bridge,
            transport,
            doors: JoinSet::new(),
            tasks: JoinSet::new(),
            metrics,
            port,
            signals: Signals { fatal: watch::Sender::new(None), drained: watch::Sender::new(false) },
            driver: None,
            store: None,
            disk: Arc::clone(&disk),
        };
        match life.start(config, identity, driver, &host, &mut heard, ready).await {
            Ok(()) => Ok(life),
            Err(end) => {
                life.end(false).await;
                Err(end)
            }
        }
    }

    async fn start(
        &mut self,
        config: &Resolved,
        identity: Identity,
        driver: Driver<Member>,
        host: &Arc<Host>,
        heard: &mut tokio::sync::mpsc::Receiver<crate::member::formation::Say>,
        ready: impl FnOnce(ClusterId) + Send + 'static,
    ) -> Result<(), End> {
        let admin = self.open_doors(config).await.map_err(End::Refused)?;
        self.tasks.spawn(Arc::clone(host).serve(Arc::clone(&self.transport)));
        self.tasks.spawn(watch_ready(admin, Arc::clone(&self.transport), ready));

        let meeting = Meeting { config, disk: &self.disk, host, stop: self.stop.clone() };
        let formed = if identity.formed {
            Formed { identity, members: Vec::new() }
        } else if config.node.join.is_empty() {
            meeting.form(identity, heard).await?
        } else {
            meeting.join(identity).await?
        };
        self.alone = formed.identity.listed.len() == 1 && home::is_alone(config);
        let (disk, identity, settings) = (Arc::clone(&self.disk), formed.identity.clone(), config.clone());
        let opened = tokio::task::spawn_blocking(move || home::open(&disk, &identity, &settings)).await;
        let stored = opened.map_err(|panic| End::Panicked(panic.to_string()))?;
        let stored = stored.map_err(|end| alone_is_refused(end, self.alone))?;
        // Back from a lost disk, and started again before it learned who the others are.
        let unknown = stored.members.is_empty() && formed.members.is_empty() && formed.identity.listed.is_empty();
        let formed = if unknown {
            let cluster = formed.identity.cluster;
            meeting.come_back(formed.identity, cluster).await?
        } else {
            formed
        };
        self.serve(config, driver, host, formed, stored)
    }

    /// Binds and serves what clients connect to. They hear "no leader" until there is one.
    async fn open_doors(&mut self, config: &Resolved) -> anyhow::Result<Arc<Admin>> {
        let doors = &config.node.doors;
        let exporter = Exporter {
            metrics: Arc::clone(&self.metrics),
            bridge: Arc::clone(&self.bridge),
            port: self.port.clone(),
            transport: Arc::downgrade(&self.transport),
        };
        if doors.contains(&Door::Etcd) {
            let listener = listen::bind("etcd", config.etcd.addr).await?;
            let door = EtcdConfig {
                request_bytes_max: config.etcd.request_bytes_max,
                shared_settings: config.shared_settings().into(),
            };
            let routes = EtcdDoor::new(Arc::clone(&self.bridge), door).routes();
            let routes = Measured::new(pages::beside(routes, &exporter).prepare(), Arc::clone(&self.metrics));
            let (connections_max, closing) = (config.etcd.connections_max, self.closing.subscribe());
            self.doors.spawn(listen::serve_grpc(listener, routes, connections_max, closing));
        }
        let open = Arc::clone(&self.open);
        let admin =
            Arc::new(Admin { bridge: Arc::clone(&self.bridge), open: Box::new(move || open.load(Ordering::Acquire)) });
        if doors.contains(&Door::Admin) {
            let listener = listen::bind("admin", config.admin.addr).await?;
            let routes = Arc::clone(&admin).routes().merge(exporter.routes());
            self.doors.spawn(listen::serve_http(listener, routes, self.closing.subscribe()));
        }
        self.open.store(true, Ordering::Release);
        Ok(admin)
    }

    /// Starts the member itself.
    fn serve(
        &mut self,
        config: &Resolved,
        driver: Driver<Member>,
        host: &Arc<Host>,
        formed: Formed,
        stored: Stored,
    ) -> Result<(), End> {
        let Formed { identity, members } = formed;
        let clock = driver_config(config).clock;
        self.transport.set_cluster(ClusterId(identity.cluster));
        let known = if stored.members.is_empty() { members } else { stored.members.clone() };
        let peers = Peers { transport: Arc::clone(&self.transport), host: Arc::clone(host), set: Mutex::default() };
        let peers = Arc::new(peers);
        peers.listed(&identity, config);
        peers.now(&known);

        let store = Arc::clone(&stored.store);
        let boot = home::random_id().map_err(End::Refused)?;
        let light = stored.light.store.clone();
        let mut member_config = member_config(config, &identity, boot, stored.recovered, store.clone(), stored.light);
        for group in &mut member_config.groups {
            group.replica.keep_bytes = home::log_share(&*self.disk, config).keep_bytes;
        }
        let member = Member::recover(member_config, clock()).map_err(|error| member_failed(&error, self.alone))?;

        let stores = Stores { disk: Arc::clone(&self.disk), main: store, light };
        let store =
            StoreThread::spawn(&config.node.name, stores, Arc::new(self.port.clone()), Arc::clone(&self.metrics));
        let store = self.store.insert(store.map_err(End::Refused)?);

        let outputs = Outputs {
            bridge: Arc::clone(&self.bridge),
            jobs: store.jobs(),
            metrics: Arc::clone(&self.metrics),
            peers: Arc::clone(&peers),
            signals: self.signals.clone(),
        };
        let transport = Arc::clone(&self.transport) as Arc<dyn Transport>;
        // Beside the doors and the peers it speaks with: on a thread of its own each word would wake one.
        let here = tokio::runtime::Handle::current();
        let driver = driver.start_on(&here, member, stored.wal.into(), transport, outputs);
        let driver = driver.map_err(|error| End::Refused(error.into()))?;
        self.port.set(driver.clone());
        self.driver = Some(driver);
        self.tasks.spawn(tell_wall_clock(self.port.clone(), peers));
        let (metrics, transport) = (Arc::clone(&self.metrics), Arc::clone(&self.transport));
        self.tasks.spawn(async move { metrics.peers.probe(&transport).await });
        self.tasks.spawn(care::attend(Arc::clone(&self.bridge), config.etcd.auto_compaction, boot_time));
        Ok(())
    }

    /// Serves until something ends it.
    async fn run(mut self) -> End {
        let Some(driver) = self.driver.clone() else { return End::Stopped };
        let mut fatal = self.signals.fatal.subscribe();
        tokio::select! {
            _ = self.stop.wait_for(|stop| *stop) => {}
            _ = driver.exited() => {}
            _ = fatal.wait_for(Option::is_some) => {}
        }
        let ended = fatal.borrow().clone();
        let removed = ended == Some(Fatal::Removed) && driver.exit().is_none();
        if removed {
            if let Err(error) = self.leave().await {
                self.end(false).await;
                return End::Refused(error.context("removed from its cluster, which its directory cannot be told"));
            }
        } else if ended.is_none() && driver.exit().is_none() {
            self.drain(&driver).await;
        }
        let exit = self.end(removed || ended.is_none() && driver.exit().is_none()).await;
        let fatal = fatal.borrow().clone();
        match (fatal, exit) {
            (Some(Fatal::Removed), _) => End::Removed,
            (_, Some(DriverExit::Panicked(why))) => End::Panicked(why),
            // An entry that went bad since the start is found again there, and repaired.
            (_, Some(DriverExit::Poisoned(error))) => End::Poisoned(words(&error)),
            (Some(fatal @ Fatal::Storage), _) => End::Poisoned(fatal.to_string()),
            (Some(fatal @ Fatal::Corrupt(_)), _) => alone_is_refused(End::Damaged(fatal.to_string()), self.alone),
            (Some(fatal @ Fatal::Faulty(_)), _) => only_here(&fatal.to_string()),
            (Some(fatal), _) => End::Refused(fatal.into()),
            (None, _) => End::Stopped,
        }
    }

    /// Not ready, no new connection, leaderships moved.
    async fn drain(&self, driver: &DriverHandle<Request>) {
        tracing::info!("stopping: moving leaderships, finishing requests");
        self.open.store(false, Ordering::Release);
        self.closing.send_replace(true);
        let mut drained = self.signals.drained.subscribe();
        if driver.request_wait(Request::Drain).await.is_ok() {
            let all = async {
                tokio::select! {
                    _ = drained.wait_for(|drained| *drained) => {}
                    _ = driver.exited() => {}
                }
            };
            if timeout(DRAIN_WITHIN, all).await.is_err() {
                tracing::warn!("not drained in time");
            }
        }
    }

    /// The directory is marked; clients hear "server stopped" for a while, so that they learn it here and not by a
    /// connection that breaks.
    async fn leave(&mut self) -> anyhow::Result<()> {
        let disk = Arc::clone(&self.disk);
        tokio::task::spawn_blocking(move || home::mark_removed(&*disk)).await??;
        tracing::info!("removed from the cluster: this member ends, and its directory does not start again");
        self.open.store(false, Ordering::Release);
        let _stopped = timeout(LEAVE_WITHIN, self.stop.wait_for(|stop| *stop)).await;
        Ok(())
    }

    /// Ends whatever was started. In good `order` what was accepted is made durable; else nothing is written.
    async fn end(&mut self, order: bool) -> Option<DriverExit> {
        self.open.store(false, Ordering::Release);
        self.closing.send_replace(true);
        if order {
            let closed = async { while self.doors.join_next().await.is_some() {} };
            let _late = timeout(CLOSE_WITHIN, closed).await;
        }
        let exit = match &self.driver {
            Some(driver) => {
                if order {
                    driver.stop()
                } else {
                    driver.abort()
                }
                Some(driver.exited().await)
            }
            None => None,
        };
        if let Some(mut store) = self.store.take() {
            let stopping = tokio::task::spawn_blocking(move || store.stop(order));
            let _panicked = stopping.await;
        }
        self.bridge.close();
        self.doors.shutdown().await;
        self.transport.shutdown(if order { FLUSH_MS } else { 0 }).await;
        self.tasks.shutdown().await;
        exit
    }
}

/// Takes the member's outputs, in its turns.
struct Outputs {
    bridge: Arc<Bridge>,
    jobs: Jobs,
    metrics: Arc<Metrics>,
    peers: Arc<Peers>,
    signals: Signals,
}

impl OutputSink<Output> for Outputs {
    fn output(&mut self, mut output: Output) {
        if let Output::Reply { result: Ok(Reply::Status(status)), .. } = &mut output {
            status.db_bytes = self.metrics.store_bytes.load(Ordering::Relaxed);
            // Rows count from when they are applied, up to one flush before the file grows for them.
            status.db_bytes_in_use = status.db_bytes_in_use.min(status.db_bytes);
        }
        match self.bridge.deliver(output) {
            None => {}
            Some(Output::Flush { group, batch, mark }) => self.jobs.push(Job::Flush { group, batch, mark }),
            Some(Output::FlushLight { batch, turn }) => self.jobs.push(Job::FlushLight { batch, turn }),
            Some(Output::Snapshot { group, op }) => self.jobs.push(Job::Snapshot { group, op }),
            Some(Output::Role { group, role, leader, epoch }) if group != GROUP => {
                tracing::debug!(%group, ?role, ?leader, epoch, "role");
            }
            Some(Output::Role { group, role, leader, epoch }) => {
                tracing::info!(%group, ?role, ?leader, epoch, "role");
            }
            Some(Output::Members(members)) => {
                tracing::info!(members = ?members.iter().map(|m| (&m.name, NodeId(m.disk))).collect::<Vec<_>>(), "member table updated");
                self.metrics.peers.set_members(&members);
                self.peers.now(&members);
            }
            Some(Output::Defragment { id, header }) => {
                self.jobs.push(Job::Defragment(Caller { bridge: Arc::clone(&self.bridge), id, header }));
            }
            Some(Output::Farewell { node, addr }) => self.peers.farewell(node, &addr),
            Some(Output::Fatal(fatal)) => {
                self.signals.fatal.send_replace(Some(fatal));
            }
            Some(Output::Drained) => {
                self.signals.drained.send_replace(true);
            }
            Some(other) => tracing::error!(?other, "an output nobody takes"),
        }
    }
}

/// Keeps the transport's addresses as the member table says.
struct Peers {
    transport: Arc<TcpTransport>,
    host: Arc<Host>,
    set: Mutex<PeerSet>,
}

#[derive(Default)]
struct PeerSet {
    now: Vec<NodeId>,
    /// No members any more, and reachable until then: that they are out is the last they are told.
    leaving: Vec<(NodeId, Instant)>,
}

impl Peers {
    /// The members of the list the cluster was formed from.
    fn listed(&self, identity: &Identity, config: &Resolved) {
        let mut set = self.set.lock();
        for FormedMember { disk, peer_addr, .. } in formed_members(identity, config) {
            if !peer_addr.is_empty() {
                self.transport.set_peer(disk, peer_addr);
                set.now.push(disk);
            }
        }
    }

    /// One that was removed still speaks: reachable for a while, so that it can be told.
    fn farewell(&self, node: NodeId, addr: &str) {
        let mut set = self.set.lock();
        if addr.is_empty() || set.now.contains(&node) {
            return;
        }
        let until = Instant::now() + FAREWELL;
        match set.leaving.iter_mut().find(|(leaving, _)| *leaving == node) {
            Some((_, at)) => *at = until,
            None => {
                self.transport.set_peer(node, addr);
                set.leaving.push((node, until));
            }
        }
    }

    /// The members of now. An empty table says nothing.
    fn now(&self, members: &[MemberRecord]) {
        if members.is_empty() {
            return;
        }
        self.host.knows(members);
        let peers = members.iter().flat_map(MemberRecord::peers).filter(|(_, addr)| !addr.is_empty());
        let mut set = self.set.lock();
        let before = std::mem::take(&mut set.now);
        for (node, addr) in peers {
            self.transport.set_peer(node, addr);
            set.now.push(node);
        }
        let PeerSet { now, leaving } = &mut *set;
        leaving.retain(|(node, _)| !now.contains(node));
        let until = Instant::now() + FAREWELL;
        leaving.extend(before.into_iter().filter(|node| !now.contains(node)).map(|node| (node, until)));
    }

    /// Forgets those that have had time to hear that they are out.
    fn tidy(&self) {
        let now = Instant::now();
        self.set.lock().leaving.retain(|(node, until)| {
            let stays = now < *until;
            if !stays {
                self.transport.remove_peer(*node);
            }
            stays
        });
    }
}

/// Lets the transport's readers push straight into the driver.
struct IntoDriver(EventSink);

impl triune_transport::tcp::EventSink for IntoDriver {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        self.0.push_all(events)
    }
}

async fn bind_peers(config: &Resolved, identity: &Identity, sink: EventSink) -> anyhow::Result<Arc<TcpTransport>> {
    let mut tcp = TcpConfig::new(NodeId(identity.disk));
    tcp.cluster = ClusterId(identity.cluster);
    tcp.require_cluster = true;
    tcp.name.clone_from(&identity.name);
    tcp.listen = config.peer.addr;
    tcp.advertise = config.peer.advertise.to_string();
    tcp.frame_bytes_max = MESSAGE_BYTES_MAX;
    tcp.queue_bytes_max += MESSAGE_BYTES_MAX;
    tcp.seed = home::random_id()?;
    tcp.sink = Some(Arc::new(IntoDriver(sink)));
    Ok(Arc::new(TcpTransport::bind(tcp).await?))
}

fn driver_config(config: &Resolved) -> DriverConfig {
    DriverConfig { name: config.node.name.clone(), clock: Arc::new(boot_time), ..DriverConfig::default() }
}

/// The clock that also counts while the machine is suspended, so that no lease outlives a sleep.
fn boot_time() -> Nanos {
    let now = clock_gettime(ClockId::Boottime);
    let (seconds, nanos) = (u64::try_from(now.tv_sec).unwrap_or(0), u64::try_from(now.tv_nsec).unwrap_or(0));
    Nanos::from_secs(seconds).after(Nanos(nanos))
}

fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn formed_members(identity: &Identity, config: &Resolved) -> Vec<FormedMember> {
    let addrs = home::initial_list(config);
    let listed = identity.listed.iter().map(|member| FormedMember {
        name: member.name.clone(),
        disk: NodeId(member.disk),
        peer_addr: addrs.iter().find(|(name, _)| *name == member.name).map_or_else(String::new, |(_, a)| a.clone()),
    });
    listed.collect()
}

fn member_config(
    config: &Resolved,
    identity: &Identity,
    boot: u64,
    recovered: Recovered,
    store: Arc<dyn triune_storage::OrderedStore>,
    light: LightRecovered,
) -> MemberConfig {
    let node = NodeId(identity.disk);
    let consensus = &config.consensus;
    let defaults = Config::new(GROUP, node, boot);
    let replica = Config {
        heartbeat: Nanos::from_millis(consensus.heartbeat_ms.into()),
        election_min: Nanos::from_millis(consensus.election_ms_min.into()),
        election_max: Nanos::from_millis(consensus.election_ms_max.into()),
        priority: consensus.priority,
        keep_entries: consensus.snapshot_entries,
        snapshot_bytes_per_s: consensus.snapshot_bytes_per_s,
        read: consensus.read,
        drift_ppm: consensus.drift_ppm,
        // A follower with a higher request limit forwards its writes here.
        uncommitted_bytes_max: backlog_bytes_max(defaults.uncommitted_bytes_max, REQUEST_BYTES_CEILING),
        ..defaults
    };
    let formed = formed_members(identity, config);
    let voters = (!formed.is_empty()).then(|| Configuration::of(formed.iter().map(|member| member.disk)));
    let limits = MemberLimits {
        request_bytes_max: config.etcd.request_bytes_max,
        waiting_bytes_max: backlog_bytes_max(MemberLimits::default().waiting_bytes_max, config.etcd.request_bytes_max),
        txn_ops_max: config.etcd.txn_ops_max,
        quota_bytes: config.etcd.quota_bytes,
        progress_every: Nanos::from_secs(config.etcd.watch_progress_s.into()),
        lease_ttl_s_min: config.etcd.lease_ttl_s_min.into(),
        ..MemberLimits::default()
    };
    let serves_etcd = config.node.doors.contains(&Door::Etcd);
    MemberConfig {
        cluster: ClusterId(identity.cluster),
        node,
        name: identity.name.clone(),
        boot,
        formed,
        peer_addr: config.peer.advertise.to_string(),
        client_urls: serves_etcd.then(|| format!("http://{}", config.etcd.advertise)).into_iter().collect(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        wall_ms: wall_ms(),
        limits,
        protocols: consensus.protocols.clone(),
        groups: vec![GroupRecovered { replica, recovered: Recovered { formed: voters, ..recovered }, store }],
        light,
    }
}

/// A member whose log or state contradicts itself.
fn member_failed(error: &MemberError, alone: bool) -> End {
    let other = |source: &RecoverError| matches!(source, RecoverError::OtherProtocol { .. });
    match error {
        MemberError::Count { .. } | MemberError::Protocols { .. } => return End::refused(words(error)),
        // Whatever wrote it can read it: such a log is not damaged, and must not be set aside.
        MemberError::Replica { source, .. } if other(source) => return End::refused(words(error)),
        MemberError::Replica { source: RecoverError::Faulty { .. }, .. } => return only_here(&words(error)),
        _ => {}
    }
    alone_is_refused(End::Damaged(words(error)), alone)
}

/// Where nobody can lead without this disk, nobody can take another in its place.
fn only_here(why: &str) -> End {
    End::refused(format!(
        "{why}, and no other member can lead without this one to repair it: nothing is set aside. Stop another member \
         whose data is whole, make it a cluster of its own by `triune recover --force-new-cluster`, and add this one anew \
         with an empty directory; if there is none, restore a copy of the data directory"
    ))
}

/// A member that is a cluster of one has nobody to come back to: its damaged data is all there is.
fn alone_is_refused(end: End, alone: bool) -> End {
    match end {
        End::Damaged(why) if alone => End::refused(format!(
            "the data is damaged: {why}. This member formed its cluster alone, so nothing is set aside: restore a copy of \
             the data directory, or start anew with an empty one; if members were added since, name their peer addresses \
             by --join, and it comes back from them"
        )),
        end => end,
    }
}

/// An error with its causes.
fn words(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Tells the member the time of day, every second, and lets go of peers that left.
async fn tell_wall_clock(port: MemberPort, peers: Arc<Peers>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        // A member too busy to hear it hears the next one.
        let _busy = port.request(Request::WallClock(wall_ms()));
        peers.tidy();
    }
}

/// Calls `ready` when the member serves; until then says now and then why it does not.
async fn watch_ready(admin: Arc<Admin>, transport: Arc<TcpTransport>, ready: impl FnOnce(ClusterId) + Send) {
    let mut ticks = interval(READY_LOOK);
    let mut log = interval(READY_LOG);
    log.tick().await;
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                if admin.not_ready().await.is_none()
                    && let Some(cluster) = admin.cluster().await
                {
                    return ready(cluster);
                }
            }
            _ = log.tick() => {
                let why = admin.not_ready().await.unwrap_or("ready");
                let lost = transport.peers().into_iter().filter(|peer| !peer.connected);
                let lost = lost.map(|peer| match peer.last_error {
                    Some(error) => format!("{} ({error})", peer.addr),
                    None => peer.addr,
                });
                tracing::info!(why, unreachable = lost.collect::<Vec<_>>().join(", "), "not ready yet");
            }
        }
    }
}
