//! One run of a member, from binding its peer port to a graceful shutdown or a fatal error.
//!
//! ```text
//! peer port ─ bootstrap ─ log, state files ─ services ─ Member ─ driver ─ tasks ─ serving
//!                                                                                     │ stop
//! unlock ─ transport ─ store thread ─ driver and log ─ services ─ ports ─ leadership transferred ─ not ready
//! ```
//!
//! The first line is the start, and the second, from right to left, the shutdown. The driver steps the member's core
//! and writes its log. The services are the parts of the process that serve clients outside the log.
//!
//! 1. When [`run`] returns, all tasks and threads of the member have exited and its directory is unlocked.
//! 2. Nothing is written after the log, the store or the state machine has failed.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use triune_consensus::driver::{Driver, DriverConfig, DriverExit, DriverHandle};
use triune_storage::{Disk, Identity, layout};
use triune_transport::{Binding, ClusterId, GroupId, Network, NodeId, Services, Transport};

use super::bootstrap::{Bootstrap, Formed, Responder};
use super::data_dir::{self, Stored};
use super::end::{End, Shutdown, member_failed, unrepairable};
use super::member_config::member_config;
use super::metrics::Metrics;
use super::outputs::{Outputs, Signals};
use super::peers::Peers;
use super::port::MemberPort;
use super::setup::{Departure, Host};
use super::store_thread::StoreThread;
use super::{allocator, free_space, memory, used_space};
use crate::api::{FIRST_GROUP, Fatal, Header, Output, Request};
use crate::error::{BoxError, with_causes};
use crate::handle::clock::{boot_time, wall_ms};
use crate::handle::{MemberClient, Port as _, Pulse};
use crate::limits::{MESSAGE_BYTES_MAX, backlog_bytes_max};
use crate::machine::Member;
use crate::random::random_id;
use crate::recovery::archiver::{self, Archiver};
use crate::recovery::backup;
use crate::store::Event;
use crate::system::{UserEvent, UserStore};

/// How long a shutdown waits for leadership transfers and running requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shutdown waits while a hosted service hands over to another member.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the ports may take to close at the end of a shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shutdown waits for its last tasks if there is no leader, or if a repair is waiting.
const LAST_TASKS_TIMEOUT: Duration = Duration::from_secs(1);
/// It exceeds [`LAST_TASKS_TIMEOUT`], so a peer that began its repair in one round has reported that by the next.
const REPAIR_ROUND_MS: u64 = 2_000;
/// With this many state files moved aside, a diverged state is not repaired.
const RETIRED_STATES_MAX: usize = 3;
/// How long a removed member keeps responding to clients with an error.
const LEAVE_DELAY: Duration = Duration::from_secs(2);
/// How long a shutdown waits for queued messages to peers.
const FLUSH_MS: u64 = 500;
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a member that is not ready logs the reason.
const READY_LOG_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type OnReady = Box<dyn FnOnce(ClusterId) + Send>;

/// Runs a member until it ends. See [`Host::run`].
pub(super) async fn run(mut host: Host, network: &dyn Network, stop: watch::Receiver<bool>, ready: OnReady) -> End {
    if let Some(clash) = host.store_clash.take() {
        host.abandon().await;
        return End::rejected(format!("{clash}; add each store once, and give each plain store its own ID"));
    }
    enable_backups(&mut host);
    let metrics = Arc::clone(&host.metrics);
    let defaults = DriverConfig::default();
    let driver = Driver::<Member>::new(DriverConfig {
        name: host.settings.name.clone(),
        clock: Arc::new(boot_time),
        on_sync: Arc::new(move |took: Duration| {
            metrics.wal_sync.observe(took.as_secs_f64());
            metrics.wal_sync_timer.add(took);
        }),
        // Above this limit the driver reads no heartbeats, so one large request must not reach it.
        log_bytes_max: backlog_bytes_max(defaults.log_bytes_max, host.reserved_request_bytes),
        ..defaults
    });
    let archiver = add_archiver(&mut host);
    let transport = match bind(&mut host, network, &driver).await {
        Ok(transport) => transport,
        Err(error) => {
            host.abandon().await;
            return End::rejected(error);
        }
    };
    let signals = Signals {
        fatal: watch::Sender::new(None),
        corrupt: watch::Sender::new(None),
        diverged: watch::Sender::new(None),
        drained: watch::Sender::new(false),
    };
    let disk = Arc::clone(&host.disk);
    let settings = host.settings.clone();
    let mut lifecycle = Lifecycle {
        host,
        stop,
        alone: false,
        transport,
        tasks: JoinSet::new(),
        signals,
        archiver,
        driver: None,
        store: None,
    };
    let end = match lifecycle.start(driver, ready).await {
        Ok(()) => lifecycle.run().await,
        Err(end) => {
            lifecycle.end(Shutdown::Abort).await;
            end
        }
    };
    match end {
        End::CorruptState(group, reason) => data_dir::retire_state(&disk, &settings, group, reason),
        end => end,
    }
}

/// Returns `None` if the member has no archive.
pub(super) fn add_archiver(host: &mut Host) -> Option<Archiver> {
    let settings = host.archive.clone()?;
    host.metrics.archive.enable();
    Some(Archiver {
        settings,
        relay: host.add_relay(archiver::SERVICE),
        member_client: Arc::clone(&host.member_client),
        status: Arc::clone(&host.metrics.archive),
        disk: Arc::clone(&host.disk),
        stores: host.stores.clone(),
    })
}

fn enable_backups(host: &mut Host) {
    let relay = host.add_relay(backup::SERVICE);
    let serving = host.backups().start(host.stores.clone(), relay, Arc::clone(&host.disk));
    host.spawn(serving);
}

/// Opens the peer port. Its readers push straight into the driver and the stores' services.
async fn bind(host: &mut Host, network: &dyn Network, driver: &Driver<Member>) -> Result<Arc<dyn Transport>, BoxError> {
    let mut services = Services::new(Arc::new(driver.event_sink()));
    for (id, service) in host.routes.drain(..) {
        services.register(id, service);
    }
    let binding = Binding {
        node: host.node(),
        cluster: ClusterId(host.identity.cluster),
        name: host.identity.name.clone(),
        advertise: host.settings.peer_addr.clone(),
        frame_bytes_max: MESSAGE_BYTES_MAX,
        seed: random_id()?,
        sink: Arc::new(services),
    };
    let transport = network.bind(binding).await?;
    host.member_client.connect_transport(&transport);
    // The transport stops reading while the driver's queue is full. The driver resumes it when there is space.
    let weak_transport = Arc::downgrade(&transport);
    driver.on_capacity(move || {
        if let Some(transport) = Weak::upgrade(&weak_transport) {
            transport.resume();
        }
    });
    Ok(transport)
}

/// The running parts of a member.
struct Lifecycle {
    host: Host,
    stop: watch::Receiver<bool>,
    /// Whether this member bootstrapped its cluster alone, and its settings name no peer through which it could rejoin.
    alone: bool,
    transport: Arc<dyn Transport>,
    tasks: JoinSet<()>,
    signals: Signals,
    /// Set until the member runs, if it has an archive.
    archiver: Option<Archiver>,
    driver: Option<DriverHandle<Request>>,
    store: Option<StoreThread>,
}

impl Lifecycle {
    /// Forms or joins the cluster if that is still needed, opens the data directory, and starts the member.
    async fn start(&mut self, driver: Driver<Member>, ready: OnReady) -> Result<(), End> {
        self.check_archive().await?;
        let Host { settings, stores, disk, identity, member_client, metrics, .. } = &mut self.host;
        data_dir::record_stores(disk, identity, stores)?;
        let (responder, mut announcements) = Responder::new(identity, Arc::clone(member_client));
        self.tasks.spawn(Arc::clone(&responder).serve(Arc::clone(&self.transport)));
        self.tasks.spawn(watch_ready(
            Arc::clone(member_client),
            Arc::clone(&self.transport),
            Arc::clone(metrics),
            ready,
        ));

        let transport = &self.transport;
        let stop = self.stop.clone();
        let identity = identity.clone();
        let bootstrap = Bootstrap { settings, transport, disk, responder: &responder, stop };
        let formed = if identity.removed {
            return Err(bootstrap.after_removal(&identity).await);
        } else if identity.formed {
            Formed { identity, members: Vec::new() }
        } else if settings.is_initial_member() {
            bootstrap.form(identity, &mut announcements).await?
        } else {
            bootstrap.join(identity).await?
        };
        // `listed` has the initial members. A lone member must keep corrupt data, because it cannot fetch it again.
        self.alone = formed.identity.listed.len() == 1 && settings.is_alone();

        let open = {
            let disk = Arc::clone(disk);
            let identity = formed.identity.clone();
            let settings = settings.clone();
            let stores = stores.clone();
            move || data_dir::open(&disk, &identity, &settings, &stores)
        };
        let opened = tokio::task::spawn_blocking(open).await;
        let stored = opened.map_err(|panic| End::Panicked(panic.to_string()))?;
        let stored = stored.map_err(|end| end.fatal_if_alone(self.alone))?;
        data_dir::check_listed_peers(&formed.identity, settings, &stored.members)?;
        // If the member joined and restarted before it received the member table, it knows no peer to connect to. It
        // then resends its join request, which returns the table. That needs a leader, which may need the vote of a
        // member that has lost its table. So such a member starts immediately, and responds to the peers that connect
        // to it.
        let knows_no_peer = stored.members.is_empty() && formed.members.is_empty() && formed.identity.listed.is_empty();
        let formed = if knows_no_peer && !stored.has_lost_members {
            bootstrap.join(Identity { has_log: true, ..formed.identity }).await?
        } else {
            formed
        };
        self.serve(driver, &responder, formed, stored)
    }

    /// Fails if a standby has taken over, or if a new cluster's archive is unusable.
    async fn check_archive(&mut self) -> Result<(), End> {
        let Host { identity, disk, settings, .. } = &self.host;
        let cluster = ClusterId(identity.cluster);
        let is_new = settings.is_initial_member() && self.host.restored_from()?.is_none();
        archiver::check_not_fenced(&**disk, cluster)?;
        match &self.archiver {
            Some(archiver) if identity.formed => archiver.check_not_succeeded(cluster).await?,
            Some(archiver) if is_new => archiver.probe().await?,
            _ => {}
        }
        Ok(())
    }

    /// Recovers the state machine and starts its driver and store thread.
    fn serve(
        &mut self,
        driver: Driver<Member>,
        responder: &Arc<Responder>,
        Formed { identity, members }: Formed,
        stored: Stored,
    ) -> Result<(), End> {
        let Host { settings, disk, member_client, port, metrics, .. } = &self.host;
        self.transport.set_cluster(ClusterId(identity.cluster));
        // A member that has just joined has no member table on disk, only the one from the response to its request.
        let known = if stored.members.is_empty() { members } else { stored.members };
        let peers = Arc::new(Peers::new(Arc::clone(&self.transport), Arc::clone(responder), settings));
        peers.add_initial_members(&identity, settings);
        peers.set_members(&known);
        // The observers start with what the disk holds. The member reports only what changes from there.
        member_client.deliver(Output::Members(known));

        let boot = random_id().map_err(End::rejected)?;
        let config = member_config(&self.host, &identity, boot, stored.logs, &stored.files);
        member_client.update_topology(|topology| {
            topology.cluster_id = identity.cluster;
            topology.node = NodeId(identity.disk);
        });
        let member = Member::recover(config, boot_time()).map_err(|error| member_failed(&error, self.alone))?;
        // The APIs need the users before the first change, and even if no quorum is ever reached.
        let event = Event::new::<UserStore>(UserEvent::Accounts(member.accounts()));
        member_client.deliver(Output::Store { group: FIRST_GROUP, header: Header::default(), event });

        let store = StoreThread::spawn(
            settings,
            stored.files,
            Arc::new(port.clone()),
            Arc::clone(metrics),
            self.signals.corrupt.clone(),
        );
        let store = self.store.insert(store.map_err(End::rejected)?);
        member_client.connect_files(store.file_jobs());

        let outputs = Outputs {
            member_client: Arc::clone(member_client),
            jobs: store.jobs(),
            port: port.clone(),
            metrics: Arc::clone(metrics),
            peers: Arc::clone(&peers),
            signals: self.signals.clone(),
        };
        let log = stored.wal.reader();
        // The driver shares the runtime with the sockets. On its own thread, every message would cost a wake-up.
        let here = tokio::runtime::Handle::current();
        let driver = driver.start_on(&here, member, stored.wal.into(), Arc::clone(&self.transport), outputs);
        let driver = driver.map_err(End::rejected)?;
        port.set(driver.clone());
        self.driver = Some(driver);

        self.tasks.spawn(watch_turns(port.clone(), member_client.watchdog().watch("the member".into())));
        member_client.watchdog().arm();
        self.tasks.spawn(send_wall_clock(port.clone()));
        self.tasks.spawn(review_peers(peers, Arc::clone(member_client)));
        self.tasks.spawn(memory::run(settings.memory, member_client.responses().clone(), port.clone()));
        self.tasks.spawn(allocator::trim_while_short(settings.memory));
        self.tasks.spawn(free_space::run(Arc::clone(disk), port.clone(), Arc::clone(metrics)));
        self.tasks.spawn(used_space::run(Arc::clone(disk), Arc::clone(metrics)));
        self.tasks.spawn(repair_divergence(self.signals.clone(), Arc::clone(disk)));
        let member_client = Arc::clone(member_client);

        self.tasks.spawn(async move { member_client.follow_catch_up().await });
        if let Some(archiver) = self.archiver.take() {
            self.tasks.spawn(archiver.run(ClusterId(identity.cluster), log, self.signals.fatal.clone()));
        }
        for task in self.host.tasks.get_mut().drain(..) {
            self.tasks.spawn(task);
        }
        Ok(())
    }

    /// Serves until a stop signal or a fatal error, then shuts down.
    async fn run(mut self) -> End {
        let Some(driver) = self.driver.clone() else { return End::Stopped };
        let mut fatal = self.signals.fatal.subscribe();
        let mut failures: FuturesUnordered<_> = self.host.services.iter().map(|it| it.failure()).collect();
        let mut corrupt = None;
        let failure = tokio::select! {
            // A hosted service that has failed cannot hand over, so the shutdown must not count as graceful.
            biased;
            Some(reason) = failures.next() => Some(reason),
            _ = self.stop.wait_for(|stop| *stop) => None,
            _ = driver.exited() => None,
            group = repairable_corruption(&self.signals, &self.host.member_client, &*self.transport) => {
                corrupt = Some(group);
                None
            }
            _ = fatal.wait_for(Option::is_some) => None,
        };
        drop(failures);
        if let Some(reason) = failure {
            self.end(Shutdown::Abort).await;
            return End::Panicked(reason);
        }

        let first_fatal = fatal.borrow().clone();
        let removed = first_fatal == Some(Fatal::Removed) && driver.exit().is_none();
        if removed {
            if let Err(error) = self.leave().await {
                self.end(Shutdown::Abort).await;
                return End::rejected(error.context("cannot record the removal in the data directory"));
            }
        } else if first_fatal.is_none() && driver.exit().is_none() {
            let last_tasks = std::mem::take(self.host.last_tasks.get_mut());
            let limit = if corrupt.is_some() { LAST_TASKS_TIMEOUT } else { DRAIN_TIMEOUT };
            let _late = timeout(limit, run_last_tasks(last_tasks, &self.host.member_client)).await;
            self.drain(&driver).await;
        }
        // The driver may have failed during the drain.
        let graceful = removed || (first_fatal.is_none() && driver.exit().is_none());
        let exit = self.end(if graceful { Shutdown::Graceful } else { Shutdown::Abort }).await;
        let fatal = fatal.borrow().clone().or(corrupt.map(Fatal::Corrupt));
        match (fatal, exit) {
            (Some(Fatal::Removed), _) => End::Removed,
            (_, Some(DriverExit::Panicked(why))) => End::Panicked(why),
            // The next start finds a corrupt entry again and repairs it.
            (_, Some(DriverExit::Poisoned(error))) => End::Poisoned(with_causes(&error)),
            (Some(fatal @ Fatal::Storage), _) => End::Poisoned(fatal.to_string()),
            (Some(fatal @ Fatal::Corrupt(group)), _) => End::CorruptState(group, fatal.to_string()),
            (Some(fatal @ Fatal::LogLost(_)), _) => End::Corrupt(fatal.to_string()).fatal_if_alone(self.alone),
            (Some(fatal @ Fatal::Faulty(_)), _) => unrepairable(&fatal.to_string()),
            (Some(fatal), _) => End::rejected(fatal),
            (None, _) => End::Stopped,
        }
    }

    /// Reports "not ready", stops accepting connections and transfers leadership.
    async fn drain(&self, driver: &DriverHandle<Request>) {
        tracing::info!("shutting down: transferring leadership and finishing requests");
        self.host.member_client.begin_closing();
        self.host.closing.send_replace(true);
        for service in &self.host.services {
            service.begin_stop();
        }
        if driver.request_wait(Request::Drain).await.is_err() {
            return;
        }
        let began = Instant::now();
        while driver.exit().is_none() {
            let is_drained = *self.signals.drained.borrow();
            // The service that is furthest from done decides. It may be done (`Idle`), be handing over to another
            // member (`Busy`), or find no member that is ready (`Stranded`).
            let mut departure = Departure::Idle;
            for service in &self.host.services {
                departure = departure.max(service.departure().await);
            }
            let limit = match departure {
                Departure::Stranded => return tracing::info!("no other member can take over; keeping the leadership"),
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
        let disk = Arc::clone(&self.host.disk);
        tokio::task::spawn_blocking(move || data_dir::mark_removed(&*disk)).await??;
        tracing::info!("this member was removed from the cluster; shutting down");
        self.host.member_client.begin_closing();
        let _stopped = timeout(LEAVE_DELAY, self.stop.wait_for(|stop| *stop)).await;
        Ok(())
    }

    /// Stops all parts.
    async fn end(&mut self, shutdown: Shutdown) -> Option<DriverExit> {
        let graceful = shutdown == Shutdown::Graceful;
        self.host.member_client.begin_closing();
        self.host.closing.send_replace(true);
        if graceful {
            let closed = async { while self.host.servers.join_next().await.is_some() {} };
            let _late = timeout(CLOSE_TIMEOUT, closed).await;
        }
        for service in &mut self.host.services {
            service.close().await;
        }

        let mut exit = None;
        if let Some(driver) = &self.driver {
            if graceful {
                driver.stop();
            } else {
                driver.abort();
            }
            exit = Some(driver.exited().await);
        }
        if let Some(mut store) = self.store.take() {
            let stopping = tokio::task::spawn_blocking(move || store.stop(shutdown));
            let _panicked = stopping.await;
        }
        self.host.member_client.close();
        self.host.servers.shutdown().await;
        self.transport.shutdown(if graceful { FLUSH_MS } else { 0 }).await;
        self.tasks.shutdown().await;
        exit
    }
}

/// Runs the tasks of [`Host::before_stop`]. They write to the log, so without a leader they get only a moment.
async fn run_last_tasks(tasks: Vec<BoxFuture<'static, ()>>, member_client: &MemberClient) {
    let leaderless = async {
        sleep(LAST_TASKS_TIMEOUT).await;
        let _closed = member_client.topology().wait_for(|topology| topology.leader.is_none()).await.is_err();
    };
    tokio::select! {
        _ = join_all(tasks) => {}
        () = leaderless => {}
    }
}

/// Waits until a group has diverged, and has its state file repaired like a corrupt one.
///
/// Each repair keeps the old file. A cause that persists, such as a binary that computes other results, would repeat
/// the repair until the disk is full. So after a few, the operator must delete those files first.
async fn repair_divergence(signals: Signals, disk: Arc<dyn Disk>) {
    let Ok(Some(group)) = signals.diverged.subscribe().wait_for(Option::is_some).await.map(|group| *group) else {
        return;
    };
    for attempt in 1_u64.. {
        let disk = Arc::clone(&disk);
        let retired = tokio::task::spawn_blocking(move || layout::count_retired_states(&*disk)).await;
        if matches!(retired, Ok(Ok(count)) if count < RETIRED_STATES_MAX) {
            break;
        }
        if attempt.is_power_of_two() {
            tracing::error!(
                %group,
                "the repair waits, because earlier repairs have left too many files; remove the cause, then delete \
                 retired-state-* from the data directory"
            );
        }
        sleep(Duration::from_millis(REPAIR_ROUND_MS)).await;
    }
    signals.corrupt.send_replace(Some(group));
}

/// Waits until a state file is known to be corrupt and the others can replace it. Returns one of its groups.
///
/// Until then this copy may be the last, so the member continues to serve what it can read.
///
/// Members that decided at the same time would each rely on the other's copy and vote. So they take turns, by the
/// wall-clock time. Clock skew can cost only availability, because a repair deletes nothing.
async fn repairable_corruption(signals: &Signals, member_client: &MemberClient, transport: &dyn Transport) -> GroupId {
    let mut corrupt = signals.corrupt.subscribe();
    let mut attempts = 0_u64;
    loop {
        let found = *corrupt.borrow_and_update();
        let Some(group) = found else {
            let _signals_has_a_sender = corrupt.changed().await;
            continue;
        };
        let now_ms = wall_ms();
        let round = now_ms / REPAIR_ROUND_MS + 1;
        sleep(Duration::from_millis(round * REPAIR_ROUND_MS - now_ms)).await;

        let topology = member_client.topology().borrow().clone();
        if topology.can_replace_state(group, |peer| transport.is_connected(peer)) {
            let turn = round.checked_rem(topology.members.len() as u64);
            let next = turn.and_then(|turn| topology.members.get(turn as usize));
            if next.is_none_or(|member| member.node() == topology.node) {
                return group;
            }
            continue;
        }

        // Exponential backoff, because a successor whose file is corrupt too transfers the leadership back.
        attempts += 1;
        if attempts.is_power_of_two() {
            if *signals.diverged.borrow() == Some(group) {
                tracing::error!(%group, "the repair waits until another member leads and no other repair is running");
            } else {
                tracing::error!(%group, "serving from a corrupt state file until another member leads and no repair is running");
            }
            let serves = |peer| topology.is_sound_peer(peer) && transport.is_connected(peer);
            if topology.members.iter().any(|member| !member.learner && serves(member.node())) {
                for led in topology.led() {
                    member_client.request_with_retry(|| Request::Resign(led)).await;
                }
            }
        }
    }
}

/// Every second, sends the wall-clock time to the member.
async fn send_wall_clock(port: MemberPort) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        // A busy member skips this update and gets the next one.
        let _busy = port.request(Request::WallClock { ms: wall_ms(), at: boot_time() });
    }
}

/// Every second, connects and disconnects the peers that the member table lacks, or has at another address.
async fn review_peers(peers: Arc<Peers>, member_client: Arc<MemberClient>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        let leader = member_client.topology().borrow().leader;
        peers.answer_inbound(leader);
        peers.expire();
    }
}

/// Renews the member's pulse while it takes turns. An idle member takes one at least each second, for the wall-clock
/// time.
///
/// A request would not show that: a member that is only busy may reject it, or respond late.
async fn watch_turns(port: MemberPort, pulse: Pulse) {
    let mut seen = None;
    loop {
        let turns = port.stats().map(|stats| stats.turns);
        if turns != seen {
            pulse.renew();
        }
        seen = turns;
        sleep(Pulse::INTERVAL).await;
    }
}

/// Calls `ready` when the member serves. Until then, periodically logs why it does not.
async fn watch_ready(
    member_client: Arc<MemberClient>,
    transport: Arc<dyn Transport>,
    metrics: Arc<Metrics>,
    ready: OnReady,
) {
    let mut ticks = interval(READY_POLL_INTERVAL);
    let mut log = interval(READY_LOG_INTERVAL);
    // The first tick is due immediately.
    log.tick().await;
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                if member_client.not_ready().await.is_none()
                    && let Some((header, _)) = member_client.status().await
                {
                    return ready(ClusterId(header.cluster_id));
                }
            }
            _ = log.tick() => {
                let reason = member_client.not_ready().await.unwrap_or("ready");
                let lost = transport.peers().into_iter().filter(|peer| !peer.connected);
                let lost = lost.map(|peer| match peer.last_error {
                    Some(error) => format!("{} ({error})", peer.addr),
                    None => peer.addr,
                });
                let unreachable = lost.collect::<Vec<_>>().join(", ");
                // A large snapshot takes minutes. Without these stats, the log could not distinguish it from a hang.
                let (snapshot_offset, snapshot_bytes) = metrics.incoming_snapshot().unzip();
                tracing::info!(reason, unreachable, snapshot_offset, snapshot_bytes, "not ready yet");
            }
        }
    }
}
