//! One run of a member, from locking its data directory to a graceful shutdown or a fatal error.
//!
//! ```text
//! lock ─ identity ─ peer port ─ doors (answer "no leader") ─ formation ─ log, store ─ Member ─ driver ─ serving
//!                                                                                                        │ stop
//! unlock ─ transport ─ store thread ─ driver and log ─ doors ─ leadership transferred ─ not ready ◄──────┘
//! ```
//!
//! 1. When [`run_member`] returns, all tasks and threads of the member have ended and its directory is unlocked.
//! 2. Nothing is written after the log, the store or the state machine has failed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use triune_cache::server::Departure;
use triune_consensus::driver::{Driver, DriverConfig, DriverExit, DriverHandle};
use triune_storage::{Disk, Identity};
use triune_transport::tcp::TcpTransport;
use triune_transport::{ClusterId, NodeId, Transport};

use crate::config::Resolved;
use crate::doors::clock::{boot_time, wall_ms};
use crate::doors::{Bridge, Connections, Port as _, redis};
use crate::member::Member;
use crate::member::api::{Fatal, Request};
use crate::tls::Certificates;

use super::admin::Admin;
use super::auto_compaction;
use super::bootstrap::{Bootstrap, Formed, Responder};
use super::data_dir::{self, Stored};
use super::end::{End, member_failed, unrepairable, with_causes};
use super::member_config::{auth_settings, cache_settings, member_config};
use super::metrics::{Exporter, Metrics};
use super::open_doors::Doors;
use super::open_files::OpenFiles;
use super::outputs::{Outputs, Signals};
use super::peers::{PeerSink, Peers, bind_peers};
use super::port::MemberPort;
use super::queue_repair::{QueueRepair, RepairInbox};
use super::store_thread::StoreThread;
use super::stores::Stores;
use super::{free_space, queue_cleaner, queue_scheduler};

/// How long a shutdown waits for leadership transfers and running requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The same while the cache is being copied to another member.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(300);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long doors may take to close after that.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a removed member keeps answering clients with an error.
const LEAVE_DELAY: Duration = Duration::from_secs(2);
/// How long a shutdown waits for queued messages to peers.
const FLUSH_MS: u64 = 500;
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a member that is not ready logs the reason.
const READY_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the member until `stop` or a fatal error. Calls `ready` once, when the member starts serving.
pub(super) async fn run_member(
    config: &Resolved,
    files: OpenFiles,
    stop: watch::Receiver<bool>,
    ready: impl FnOnce(ClusterId) + Send + 'static,
) -> End {
    match Lifecycle::begin(config, files, stop, ready).await {
        Ok(lifecycle) => lifecycle.run().await,
        Err(end) => end,
    }
}

/// The running parts of a member.
struct Lifecycle {
    stop: watch::Receiver<bool>,
    /// Sending `true` closes the doors.
    closing: watch::Sender<bool>,
    open: Arc<AtomicBool>,
    /// Whether this is a one-member cluster, so that the data has no other copy.
    alone: bool,
    files: OpenFiles,
    bridge: Arc<Bridge>,
    transport: Arc<TcpTransport>,
    certificates: Arc<Certificates>,
    cache: redis::Handle,
    cache_thread: Option<redis::Thread>,
    doors: JoinSet<()>,
    tasks: JoinSet<()>,
    metrics: Arc<Metrics>,
    port: MemberPort,
    signals: Signals,
    driver: Option<DriverHandle<Request>>,
    store: Option<StoreThread>,
    repair_inbox: RepairInbox,
    /// Held for its lock.
    disk: Arc<dyn Disk>,
}

impl Lifecycle {
    async fn begin(
        config: &Resolved,
        files: OpenFiles,
        stop: watch::Receiver<bool>,
        ready: impl FnOnce(ClusterId) + Send + 'static,
    ) -> Result<Self, End> {
        let certificates = Arc::new(Certificates::load(config).map_err(End::Refused)?);
        let bridge = Arc::new(Bridge::with_settings(auth_settings(config).map_err(End::Refused)?, config.limits));
        let disk = data_dir::with_disk_mode(data_dir::lock(&config.node.data_dir, &stop).await?, config);
        let identity = data_dir::identity(&*disk, config)?;
        let port = MemberPort::connect(&bridge);
        let metrics = Arc::new(Metrics::default());
        let wal_sync = metrics.wal_sync.clone();
        let on_sync = Arc::new(move |took: Duration| wal_sync.observe(took.as_secs_f64()));
        let driver = Driver::<Member>::new(DriverConfig { on_sync, ..driver_config(config) });
        let (cache, inbox) = redis::Handle::new(boot_time, Arc::clone(&bridge.clock));
        let repair_inbox = RepairInbox::default();
        let sink = PeerSink { driver: driver.event_sink(), cache: cache.clone(), repair: repair_inbox.clone() };
        let settings = cache_settings(config, &identity, data_dir::random_id().map_err(End::Refused)?);
        let transport = bind_peers(config, &identity, certificates.for_peers(), sink, files.for_peers())
            .await
            .map_err(End::Refused)?;
        let cache_thread = redis::Thread::spawn(settings, inbox, Arc::clone(&bridge), transport.clone());
        let room = Arc::downgrade(&transport);
        driver.on_room(move || {
            if let Some(transport) = Weak::upgrade(&room) {
                transport.resume();
            }
        });
        let mut lifecycle = Self {
            stop: stop.clone(),
            closing: watch::Sender::new(false),
            open: Arc::default(),
            alone: false,
            files,
            bridge,
            transport,
            certificates,
            cache,
            cache_thread: Some(cache_thread.map_err(End::Refused)?),
            doors: JoinSet::new(),
            tasks: JoinSet::new(),
            metrics,
            port,
            signals: Signals { fatal: watch::Sender::new(None), drained: watch::Sender::new(false) },
            driver: None,
            store: None,
            repair_inbox,
            disk: Arc::clone(&disk),
        };
        match lifecycle.start(config, identity, driver, ready).await {
            Ok(()) => Ok(lifecycle),
            Err(end) => {
                lifecycle.end(false).await;
                Err(end)
            }
        }
    }

    async fn start(
        &mut self,
        config: &Resolved,
        identity: Identity,
        driver: Driver<Member>,
        ready: impl FnOnce(ClusterId) + Send + 'static,
    ) -> Result<(), End> {
        let admin = self.open_doors(config).await.map_err(End::Refused)?;
        let (responder, mut announcements) = Responder::new(&identity, Arc::clone(&self.bridge));
        self.tasks.spawn(Arc::clone(&responder).serve(Arc::clone(&self.transport)));
        self.tasks.spawn(Arc::clone(&self.certificates).watch());
        self.tasks.spawn(watch_ready(admin, Arc::clone(&self.transport), ready));

        let security = self.certificates.for_peers();
        let bootstrap =
            Bootstrap { config, security, disk: &self.disk, responder: &responder, stop: self.stop.clone() };
        let formed = if identity.formed {
            Formed { identity, members: Vec::new() }
        } else if config.node.join.is_empty() {
            bootstrap.form(identity, &mut announcements).await?
        } else {
            bootstrap.join(identity).await?
        };
        self.alone = formed.identity.listed.len() == 1 && data_dir::is_alone(config);
        let (disk, identity, settings) = (Arc::clone(&self.disk), formed.identity.clone(), config.clone());
        let opened = tokio::task::spawn_blocking(move || data_dir::open(&disk, &identity, &settings)).await;
        let stored = opened.map_err(|panic| End::Panicked(panic.to_string()))?;
        let stored = stored.map_err(|end| end.fatal_if_alone(self.alone))?;
        // The member replaced a lost disk and restarted before it received the member table.
        let unknown = stored.members.is_empty() && formed.members.is_empty() && formed.identity.listed.is_empty();
        let formed = if unknown {
            let cluster = formed.identity.cluster;
            bootstrap.rejoin(formed.identity, cluster).await?
        } else {
            formed
        };
        self.cache.load(Arc::clone(&self.disk)).await;
        self.serve(config, driver, &responder, formed, stored)
    }

    /// Opens the client ports. Requests fail with "no leader" until the member runs.
    async fn open_doors(&mut self, config: &Resolved) -> anyhow::Result<Arc<Admin>> {
        let exporter = Exporter {
            metrics: Arc::clone(&self.metrics),
            bridge: Arc::clone(&self.bridge),
            cache: self.cache.clone(),
            port: self.port.clone(),
            certificates: Arc::clone(&self.certificates),
            transport: Arc::downgrade(&self.transport),
        };
        self.tasks.spawn(exporter.clone().watch_limits());
        let open = Arc::clone(&self.open);
        let admin =
            Arc::new(Admin { bridge: Arc::clone(&self.bridge), open: Box::new(move || open.load(Ordering::Acquire)) });
        let files_max = self.files.for_clients(config);
        let (connections, gauges) = (Connections::new(files_max), self.bridge.gauges());
        let measured = connections.clone();
        gauges.measure_other("open_files", files_max as u64, move || measured.open());
        Doors {
            config,
            bridge: &self.bridge,
            exporter,
            connections,
            closing: self.closing.subscribe(),
            tasks: &mut self.doors,
        }
        .open(&admin)
        .await?;
        self.open.store(true, Ordering::Release);
        Ok(admin)
    }

    /// Recovers the state machine and starts its driver and store thread.
    fn serve(
        &mut self,
        config: &Resolved,
        driver: Driver<Member>,
        responder: &Arc<Responder>,
        formed: Formed,
        stored: Stored,
    ) -> Result<(), End> {
        let Formed { identity, members } = formed;
        let clock = driver_config(config).clock;
        self.transport.set_cluster(ClusterId(identity.cluster));
        let known = if stored.members.is_empty() { members } else { stored.members.clone() };
        let peers = Arc::new(Peers::new(Arc::clone(&self.transport), Arc::clone(responder)));
        peers.add_founders(&identity, config);
        peers.set_members(&known);
        self.cache.set_members(&known);

        let store = Arc::clone(&stored.store);
        let boot = data_dir::random_id().map_err(End::Refused)?;
        let mut member_config = member_config(config, &identity, boot, stored.recovered, store.clone(), stored.others);
        member_config.first.replica.keep_bytes = data_dir::log_share(&*self.disk, config).keep_bytes;
        let (cluster_id, node) = (identity.cluster, NodeId(identity.disk));
        self.bridge.update_topology(|topology| (topology.cluster_id, topology.node) = (cluster_id, node));
        let member = Member::recover(member_config, clock()).map_err(|error| member_failed(&error, self.alone))?;
        self.bridge.logins().load(member.accounts());

        let stores = Stores { disk: Arc::clone(&self.disk), main: store, shared: stored.shared };
        let scrub_interval = Some(Duration::from_millis(config.mq.scrub_interval_ms)).filter(|it| !it.is_zero());
        let repair = QueueRepair::new(Arc::clone(&self.transport), scrub_interval);
        let port = Arc::new(self.port.clone());
        let store = StoreThread::spawn(&config.node.name, stores, port, Arc::clone(&self.metrics), repair);
        let store = self.store.insert(store.map_err(End::Refused)?);
        self.bridge.connect_views(store.views());
        self.repair_inbox.connect(store.weak_jobs());

        let outputs = Outputs {
            bridge: Arc::clone(&self.bridge),
            cache: self.cache.clone(),
            jobs: store.jobs(),
            port: self.port.clone(),
            metrics: Arc::clone(&self.metrics),
            peers: Arc::clone(&peers),
            signals: self.signals.clone(),
        };
        let transport = Arc::clone(&self.transport) as Arc<dyn Transport>;
        // The driver shares the runtime with the sockets. On its own thread, every message would cost a wake-up.
        let here = tokio::runtime::Handle::current();
        let driver = driver.start_on(&here, member, stored.wal.into(), transport, outputs);
        let driver = driver.map_err(|error| End::Refused(error.into()))?;
        self.port.set(driver.clone());
        self.driver = Some(driver);
        self.tasks.spawn(send_wall_clock(self.port.clone(), peers));
        self.tasks.spawn(free_space::run(Arc::clone(&self.disk), self.port.clone(), Arc::clone(&self.metrics)));
        let (metrics, transport) = (Arc::clone(&self.metrics), Arc::clone(&self.transport));
        self.tasks.spawn(async move { metrics.peers.probe(&transport).await });
        let bridge = Arc::clone(&self.bridge);
        self.tasks.spawn(async move { bridge.logins().run().await });
        let (bridge, groups) = (Arc::clone(&self.bridge), config.node.groups);
        self.tasks.spawn(async move { bridge.follow_catch_up(groups).await });
        let cleanup_interval = Duration::from_millis(config.mq.cleanup_interval_ms.into());
        self.tasks.spawn(queue_cleaner::run(Arc::clone(&self.bridge), cleanup_interval));
        self.tasks.spawn(queue_scheduler::run(Arc::clone(&self.bridge)));
        self.tasks.spawn(auto_compaction::run(Arc::clone(&self.bridge), config.etcd.auto_compaction, boot_time));
        Ok(())
    }

    /// Serves until a stop signal or a fatal error, then shuts down.
    async fn run(mut self) -> End {
        let Some(driver) = self.driver.clone() else { return End::Stopped };
        let mut fatal = self.signals.fatal.subscribe();
        tokio::select! {
            _ = self.stop.wait_for(|stop| *stop) => {}
            _ = driver.exited() => {}
            _ = fatal.wait_for(Option::is_some) => {}
            () = self.cache.stopped() => {}
        }
        if self.cache.has_stopped() {
            self.end(false).await;
            return End::Panicked("the cache's thread has ended".into());
        }
        let ended = fatal.borrow().clone();
        let removed = ended == Some(Fatal::Removed) && driver.exit().is_none();
        if removed {
            if let Err(error) = self.leave().await {
                self.end(false).await;
                return End::Refused(error.context("cannot record the removal in the data directory"));
            }
        } else if ended.is_none() && driver.exit().is_none() {
            self.drain(&driver).await;
        }
        let exit = self.end(removed || ended.is_none() && driver.exit().is_none()).await;
        let fatal = fatal.borrow().clone();
        match (fatal, exit) {
            (Some(Fatal::Removed), _) => End::Removed,
            (_, Some(DriverExit::Panicked(why))) => End::Panicked(why),
            // The next start finds a damaged entry again and repairs it.
            (_, Some(DriverExit::Poisoned(error))) => End::Poisoned(with_causes(&error)),
            (Some(fatal @ Fatal::Storage), _) => End::Poisoned(fatal.to_string()),
            (Some(fatal @ Fatal::Corrupt(_)), _) => End::Damaged(fatal.to_string()).fatal_if_alone(self.alone),
            (Some(fatal @ Fatal::Faulty(_)), _) => unrepairable(&fatal.to_string()),
            (Some(fatal), _) => End::Refused(fatal.into()),
            (None, _) => End::Stopped,
        }
    }

    /// Reports "not ready", stops accepting connections and transfers leadership.
    async fn drain(&self, driver: &DriverHandle<Request>) {
        tracing::info!("shutting down: transferring leadership and finishing requests");
        self.open.store(false, Ordering::Release);
        self.closing.send_replace(true);
        self.cache.begin_stop();
        if driver.request_wait(Request::Drain).await.is_err() {
            return;
        }
        let began = Instant::now();
        while driver.exit().is_none() {
            let is_drained = *self.signals.drained.borrow();
            let limit = match self.cache.departure().await {
                Departure::Stranded => return tracing::info!("no other member takes over; keeping the leadership"),
                Departure::Idle if is_drained => return,
                Departure::Idle => DRAIN_TIMEOUT,
                Departure::Busy => HANDOVER_TIMEOUT,
            };
            if began.elapsed() > limit {
                return tracing::warn!("timed out transferring leadership; shutting down anyway");
            }
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Marks the directory as removed. Clients get "server stopped" for a moment instead of a broken connection.
    async fn leave(&mut self) -> anyhow::Result<()> {
        let disk = Arc::clone(&self.disk);
        tokio::task::spawn_blocking(move || data_dir::mark_removed(&*disk)).await??;
        tracing::info!("this member was removed from the cluster; shutting down");
        self.open.store(false, Ordering::Release);
        let _stopped = timeout(LEAVE_DELAY, self.stop.wait_for(|stop| *stop)).await;
        Ok(())
    }

    /// Stops all parts. A graceful shutdown makes accepted writes durable; any other writes nothing.
    async fn end(&mut self, graceful: bool) -> Option<DriverExit> {
        self.open.store(false, Ordering::Release);
        self.closing.send_replace(true);
        if graceful {
            let closed = async { while self.doors.join_next().await.is_some() {} };
            let _late = timeout(CLOSE_TIMEOUT, closed).await;
        }
        if graceful {
            self.cache.save(Arc::clone(&self.disk))
        } else {
            self.cache.stop()
        }
        if let Some(thread) = self.cache_thread.take() {
            thread.join().await;
        }
        let exit = match &self.driver {
            Some(driver) => {
                if graceful {
                    driver.stop()
                } else {
                    driver.abort()
                }
                Some(driver.exited().await)
            }
            None => None,
        };
        if let Some(mut store) = self.store.take() {
            let stopping = tokio::task::spawn_blocking(move || store.stop(graceful));
            let _panicked = stopping.await;
        }
        self.bridge.close();
        self.doors.shutdown().await;
        self.transport.shutdown(if graceful { FLUSH_MS } else { 0 }).await;
        self.tasks.shutdown().await;
        exit
    }
}

fn driver_config(config: &Resolved) -> DriverConfig {
    DriverConfig { name: config.node.name.clone(), clock: Arc::new(boot_time), ..DriverConfig::default() }
}

/// Every second, sends the time of day to the member and disconnects removed peers.
async fn send_wall_clock(port: MemberPort, peers: Arc<Peers>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        // A busy member skips this update and gets the next one.
        let _busy = port.request(Request::WallClock { ms: wall_ms(), at: boot_time() });
        peers.expire();
    }
}

/// Calls `ready` when the member serves. Until then, periodically logs why it does not.
async fn watch_ready(admin: Arc<Admin>, transport: Arc<TcpTransport>, ready: impl FnOnce(ClusterId) + Send) {
    let mut ticks = interval(READY_POLL_INTERVAL);
    let mut log = interval(READY_LOG_INTERVAL);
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
                let reason = admin.not_ready().await.unwrap_or("ready");
                let lost = transport.peers().into_iter().filter(|peer| !peer.connected);
                let lost = lost.map(|peer| match peer.last_error {
                    Some(error) => format!("{} ({error})", peer.addr),
                    None => peer.addr,
                });
                tracing::info!(reason, unreachable = lost.collect::<Vec<_>>().join(", "), "not ready yet");
            }
        }
    }
}
