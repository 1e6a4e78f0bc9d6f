//! The simulation of one seed: members, network, disks, clocks, faults, clients, and these invariants.
//!
//! 1. Members at the same log position have the same state.
//! 2. Every completed operation passes WGL (per key), and is consistent with the order of watch events (across keys).
//! 3. The watches of all members, resumed across restarts, report the same order without gaps.
//! 4. After the faults end, every member responds, and all converge.
//! 5. On every member, each voter of the applied configuration is a disk in the member table.
//! 6. After the faults end, all operator tasks finish, the table matches the configuration, and removed members know
//!    it.
//! 7. While one disk of three or more is full, writes continue. It recovers automatically when space is freed.
//! 8. While one member of three or more has a degraded disk or degraded links, the others serve again within 3 s.
//! 9. With three zones, writes continue while one is down, and the groups replace their dead voters.
//! 10. No leader is elected while the lease of an earlier one lasts, even after false crash hints.
//! 11. Each cut of the archive is one instant, and can be restored.
//! 12. A cluster that starts from a cut or a backup has whole transactions.
//! 13. A client that may have missed a change is notified.
//! 14. A corrupt file loses no write that another disk has.
//! 15. A replica that diverges is found and repaired, and no other is.

mod archive;
mod backups;
mod calls;
mod coordinators;
mod corruption;
mod degraded;
mod divergence;
mod effects;
mod false_hints;
mod faults;
mod listeners;
mod machines;
mod memory;
mod moves;
mod operators;
mod restored;
mod rounds;
mod servers;
mod signals;
mod slots;
mod verdict;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use triune_consensus::{MachineInput, Position, SnapshotEvent};
use triune_member::api::{FIRST_GROUP, Request, RequestId, StoreFile};
use triune_member::format::cut::ArchiveMode;
use triune_member::placement::FIRST_DATA_GROUP;
use triune_member::testing::FormedMember;
use triune_sim::checker::order::Revision;
use triune_sim::{Chaos, Counters, Delivery, EventQueue, FaultClass, Net, NetConfig, Ppm, Rng, SeedRun, Swarm, Trace};
use triune_transport::{GroupId, Nanos, NodeId};

use self::archive::Archiver;
pub use self::archive::OF_ARCHIVE;
use self::backups::Backups;
pub use self::backups::OF_BACKUPS;
pub use self::corruption::OF_CORRUPTION;
use self::degraded::ServiceChecks;
use self::divergence::Divergence;
pub use self::divergence::OF_DIVERGENCE;
use self::listeners::Listeners;
pub use self::listeners::OF_LISTENERS;
use self::memory::Filler;
pub use self::memory::OF_MEMORY;
use self::moves::Moves;
pub use self::moves::OF_MOVES;
pub use self::restored::OF_RESTORES;
use self::rounds::Rounds;
pub use self::rounds::{OF_ROUNDS, RARELY_OF_ROUNDS};
use self::servers::{CacheThread, ServerCall};
pub use self::signals::OF_SIGNALS;
use self::signals::Signals;
pub use self::slots::{OF_SLOT_WORKLOAD, OF_SLOTS};
use self::zones::Zones;
use crate::member::bit_rot::BitRot;
use crate::member::cache::CacheClients;
use crate::member::chains::ChainClient;
use crate::member::cleanup::CleanupClients;
use crate::member::clients::{Clients, Histories, Open};
use crate::member::clocks::ClockChecker;
use crate::member::delays::DelayClients;
use crate::member::node::{Job, Node};
use crate::member::operator::{AllowedTasks, Operator};
use crate::member::plan::{Plan, Workload};
use crate::member::queue::QueueClients;
use crate::member::recorder::Recorder;
use crate::member::redis::RedisClients;
use crate::member::scripts::ScriptClients;
use crate::member::shares::ShareClients;
use crate::member::spanning::SpanningClients;
use crate::member::tier::TierClients;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 48] = [
    "true crash hint",
    "false crash hint",
    "crash feigned under a lease",
    "order committed",
    "entry half applied",
    "range in chunks",
    "leader of a data group",
    "group probed",
    "disk replaced",
    "leader",
    "kill",
    "power loss",
    "power loss of all",
    "pause",
    "partition",
    "failed write",
    "no space",
    "full member dropped behind",
    "disk delayed",
    "lossy links",
    "served despite a degraded member",
    "wall jump",
    "wall jump of all",
    "monotonic jump",
    "monotonic freeze",
    "snapshot installed",
    "snapshot skipped records",
    "snapshot kept records",
    "snapshot given up",
    "snapshot on a full disk",
    "forwarded frame",
    "lease ended",
    "watch resumed",
    "flush lost in a crash",
    "one member",
    "member added",
    "learner added",
    "member let in",
    "learner promoted",
    "promoted by hand",
    "member removed",
    "leader removed",
    "removed member ended",
    "address changed",
    "leadership moved",
    "leadership moved to a paused member",
    "rolling restart",
    "zone lost",
];

/// Additional events for protocols whose idle groups quiesce (only Raft).
pub const OF_QUIESCENCE: [&str; 2] = ["group quiesced", "group woken"];

/// Rare events that must occur over thousands of seeds.
pub const RARELY: [&str; 7] = [
    "snapshot lost in a crash",
    "outcome unknown",
    "timed out",
    "flush rejected",
    "flush of the data groups rejected",
    "zone lost among other faults",
    "zone down until its voters count as dead",
];

const FAULTS: [FaultClass; 17] = [
    FaultClass::Loss,
    FaultClass::Partition,
    FaultClass::Clog,
    FaultClass::Kill,
    FaultClass::PowerLoss,
    FaultClass::PowerLossOfAll,
    FaultClass::Pause,
    FaultClass::SlowDisk,
    FaultClass::DegradedDisk,
    FaultClass::LossyLinks,
    FaultClass::FlappingLinks,
    FaultClass::SyncError,
    FaultClass::WriteError,
    FaultClass::NoSpace,
    FaultClass::Drift,
    FaultClass::WallJump,
    FaultClass::LostDisk,
];

const CLIENTS: u64 = 6;
const OPERATORS: usize = 2;
/// The polling interval of an operator.
const LOOK_EVERY: Nanos = Nanos::from_millis(100);

enum Ev {
    Net(Delivery<Bytes>),
    Timer { n: usize, life: u64 },
    Turn { n: usize, life: u64 },
    Synced { n: usize, life: u64 },
    Write { n: usize, life: u64 },
    Job { n: usize, life: u64 },
    Input { n: usize, life: u64, input: MachineInput<Request> },
    Client(u64),
    CacheClient,
    RedisClient,
    Listener,
    Signals,
    ScriptClient,
    SpanningClient,
    Coordinator(u64),
    Server(usize),
    Round(u64),
    QueueClient,
    PipelineClient,
    TierClient,
    Operator(usize),
    Mover,
    Archive,
    Backup,
    Restart(usize),
    Resume(usize),
    Rejoin(usize),
    Chaos,
    BitRot,
    Wall,
}

/// What a seed has drawn for its cluster.
#[derive(Clone, Copy)]
struct Shape {
    plan: Plan,
    members: u64,
    data_groups: u32,
    /// The queue's clients begin only when it has data groups.
    awaits_data: bool,
    allowed_tasks: AllowedTasks,
    zones: Zones,
}

pub struct Simulation {
    plan: Plan,
    now: Nanos,
    rng: Rng,
    events: EventQueue<Ev>,
    net: Net,
    nodes: Vec<Node>,
    formed: Vec<FormedMember>,
    chaos: Chaos,
    bit_rot: BitRot,
    sync_mean: Nanos,
    clients: Clients,
    cache: CacheClients,
    chain: ChainClient,
    /// By member.
    servers: BTreeMap<usize, CacheThread>,
    server_calls: BTreeMap<RequestId, ServerCall>,
    rounds: Rounds,
    redis: RedisClients,
    listeners: Listeners,
    signals: Signals,
    filler: Filler,
    scripts: ScriptClients,
    /// Set if this seed spreads cache slots over the groups.
    spanning: Option<SpanningClients>,
    queue: QueueClients,
    cleanup: CleanupClients,
    tier: TierClients,
    shares: ShareClients,
    delays: DelayClients,
    clocks: ClockChecker,
    open: BTreeMap<RequestId, (u64, Open)>,
    /// Pending join requests, with their node and disk.
    joins: BTreeMap<RequestId, (usize, NodeId)>,
    operators: Vec<Operator>,
    allowed_tasks: AllowedTasks,
    moves: Moves,
    archiver: Option<Archiver>,
    backups: Option<Backups>,
    zones: Zones,
    /// Pending operator calls, with their operator and member.
    tasks: BTreeMap<RequestId, (usize, usize)>,
    next_request: u64,
    /// Each member's watch history, across restarts.
    orders: Vec<Vec<Revision>>,
    digests: BTreeMap<Position, u64>,
    /// The same for the data groups.
    other_digests: BTreeMap<(GroupId, Position), u64>,
    /// Set once this seed has planted one.
    divergence: Option<Divergence>,
    /// Probes in flight, and the groups that responded to one in this phase.
    probes: BTreeMap<RequestId, GroupId>,
    probed: BTreeSet<GroupId>,
    service_checks: ServiceChecks,
    histories: Histories,
    pub trace: Trace,
    /// Set if the run is drawn.
    pub recorder: Option<Recorder>,
    counters: Counters,
    steps: u64,
    boots: u64,
    quiet: bool,
    /// The clients' pauses are this many times as long as under faults.
    slowdown: u64,
    /// Puts that were acknowledged to the clients of the key-value store.
    puts: u64,
    /// The clients have stopped, except those of share groups, delay topics and the tiered topic.
    stopped: bool,
    /// The cluster has started from a cut of another world, so the history of its revisions is gone.
    is_restored: bool,
    /// When the phase of the liveness check began.
    phase_at: Nanos,
}

impl Simulation {
    /// Draws the cluster and the faults of a seed.
    pub fn draw(seed: u64, plan: Plan) -> Self {
        let mut rng = Rng::new(seed);
        let workload = plan.workload;
        let restores = workload.restores();
        let only_slots = workload.has_only_slots();
        let is_placed = is_placed(seed, &plan);
        let count = match seed % 10 {
            _ if only_slots => [4, 4, 4, 5, 5, 6][rng.below(6) as usize],
            0 => 1,
            2..8 if is_placed => 4 + seed % 2,
            5 => 5,
            _ => 3,
        };
        let mut care = rng.fork("care");
        // With one group, every index is a cut.
        let data_groups = if is_placed || restores || seed % 4 != 1 { care.range(1, 3) as u32 } else { 0 };
        let swarm = if only_slots {
            slots::draw_swarm(&mut rng)
        } else {
            Swarm::draw(&mut rng, &FAULTS, Nanos::from_millis(500))
        };
        let changes = care.below(3) > 0 || is_placed || (data_groups > 0 && count > 3);
        let allowed_tasks = AllowedTasks { changes, removes: changes && care.below(3) > 0 };
        let awaits_data = data_groups > 0 && care.below(4) > 0;
        // The other seeds count on a majority of all members being a majority of the voters.
        let zones = if changes { Zones::draw(&mut care) } else { Zones::default() };
        let archiver = Archiver::new(&rng, workload == Workload::Restore).filter(|_| !only_slots);
        let backups = workload.takes_backups().then(|| Backups::new(&rng, workload));
        let shape = Shape { plan, members: count, data_groups, awaits_data, allowed_tasks, zones };
        let mut world = Self::new(seed, rng, shape, swarm, Nanos::ZERO..Nanos::from_secs(2));
        world.archiver = archiver;
        world.backups = backups;
        world.limit_bandwidth();
        for (n, node) in world.nodes.iter_mut().enumerate() {
            zones.configure(n, node);
            node.archive = if world.archiver.is_some() { ArchiveMode::BestEffort } else { ArchiveMode::Off };
        }
        if let Some(archiver) = &mut world.archiver {
            archiver.cuts_by_log_time = workload == Workload::CutByLogTime;
        }
        world.clients.has_only_orders = restores;
        world.queue.transactional.is_unstamped = workload == Workload::Unstamped;
        world
    }

    /// Runs the seed that it was drawn from. The error describes a violation, and what the seed has drawn.
    pub fn play(&mut self, seed: u64) -> Result<SeedRun, String> {
        let members = self.formed.len();
        let steps = self.plan.steps;
        let about = format!(
            "{members} members, {} data groups, {}, {:?}, {:?}",
            self.moves.total,
            self.chaos.swarm(),
            self.allowed_tasks,
            self.zones
        );
        let result = if self.plan.workload.has_only_slots() {
            self.live_with_slots(steps, seed.is_multiple_of(4))
        } else {
            // Five members take more steps for the same time, and a move takes seconds.
            self.live(if is_placed(seed, &self.plan) { 3 * steps } else { steps })
        };
        result.map_err(|message| format!("{message}\n{about}"))?;
        if members == 1 {
            self.counters.hit("one member");
        }
        let counters = std::mem::take(&mut self.counters);
        Ok(SeedRun { steps: self.steps, faults: self.chaos.drawn(), hash: self.trace.hash(), counters })
    }

    pub const fn now(&self) -> Nanos {
        self.now
    }

    /// Creates a simulation whose members have not started. It begins at the start of `calm`, and its faults at the
    /// end.
    fn new(seed: u64, mut rng: Rng, shape: Shape, swarm: Swarm, calm: Range<Nanos>) -> Self {
        let Shape { plan, members, data_groups, awaits_data, allowed_tasks, zones } = shape;
        let Range { start: now, end: faults_from } = calm;
        let formed: Vec<FormedMember> = (1..=members)
            .map(|n| FormedMember { name: format!("m{n}"), disk: NodeId(n * 17), peer_addr: format!("m{n}:2380") })
            .collect();
        let ids: Vec<NodeId> = formed.iter().map(|member| member.disk).collect();
        let only_slots = plan.workload.has_only_slots();
        let moves_slots = data_groups > 0 && (only_slots || rng.fork("slots").below(3) > 0);
        let spanning = moves_slots.then(|| SpanningClients::new(&rng, only_slots));
        let last_group = GroupId(FIRST_DATA_GROUP.0 + data_groups.saturating_sub(1));
        let pinned = if awaits_data { last_group } else { FIRST_GROUP };
        // Any link failure may look like a crash, so partitions and lost frames cause false hints.
        let trusts_clocks = rng.fork("clocks").below(3) > 0;
        let crash_hints = [Ppm::NEVER, Ppm(500_000), Ppm::ALWAYS][rng.fork("hints").below(3) as usize];
        Self {
            plan,
            now,
            operators: (0..OPERATORS).map(|_| Operator::default()).collect(),
            allowed_tasks,
            moves: Moves::new(data_groups),
            archiver: None,
            backups: None,
            zones,
            tasks: BTreeMap::new(),
            net: Net::new(NetConfig { crash_hints, ..swarm.session_net() }, &rng),
            nodes: formed
                .iter()
                .map(|member| Node { trusts_clocks, ..Node::new(member.disk, member.name.clone(), &mut rng) })
                .collect(),
            // A sync takes 200 µs, or up to 50 ms where slow disks are on.
            sync_mean: Nanos(200_000 + u64::from(swarm.strength(FaultClass::SlowDisk).0) * 50),
            chaos: Chaos::new(swarm, &ids, faults_from, &rng),
            bit_rot: BitRot::new(&rng, !allowed_tasks.removes),
            clients: Clients::new(&rng),
            // These clients ignore slots, which works only in a group that has never had any.
            cache: CacheClients::new(
                seed,
                &rng,
                if moves_slots || data_groups == 0 { FIRST_GROUP } else { last_group },
            ),
            chain: ChainClient::default(),
            spanning,
            servers: BTreeMap::new(),
            server_calls: BTreeMap::new(),
            rounds: Rounds::default(),
            redis: RedisClients::default(),
            listeners: Listeners::default(),
            signals: Signals::new(&rng),
            filler: Filler::default(),
            scripts: ScriptClients::new(&rng),
            queue: QueueClients::new(&rng, awaits_data),
            cleanup: CleanupClients::new(&rng, pinned),
            tier: TierClients::new(&rng, pinned),
            shares: ShareClients::new(&rng),
            delays: DelayClients::new(&rng),
            clocks: ClockChecker::default(),
            orders: vec![Vec::new(); ids.len()],
            formed,
            rng,
            events: EventQueue::new(),
            open: BTreeMap::new(),
            joins: BTreeMap::new(),
            next_request: 0,
            digests: BTreeMap::new(),
            other_digests: BTreeMap::new(),
            divergence: None,
            probes: BTreeMap::new(),
            probed: BTreeSet::new(),
            service_checks: ServiceChecks::default(),
            histories: Histories::default(),
            trace: Trace::new(),
            recorder: None,
            counters: Counters::new(),
            steps: 0,
            boots: seed << 20,
            quiet: false,
            slowdown: 1,
            puts: 0,
            stopped: false,
            is_restored: false,
            phase_at: now,
        }
    }

    fn live(&mut self, steps_max: u64) -> Result<(), String> {
        for n in 0..self.nodes.len() {
            self.start(n)?;
        }
        let restores = self.plan.workload.restores();
        for client in 0..if restores { 2 } else { CLIENTS } {
            self.events.push(Nanos::from_millis(client * 10), Ev::Client(client));
        }
        if self.allowed_tasks.changes {
            for o in 0..OPERATORS {
                self.events.push(Nanos::from_millis(1_500 + o as u64), Ev::Operator(o));
            }
        }
        if self.moves.total > 0 {
            self.events.push(Nanos::ZERO, Ev::Mover);
        }
        if !restores {
            for event in [
                Ev::CacheClient,
                Ev::RedisClient,
                Ev::Listener,
                Ev::Signals,
                Ev::ScriptClient,
                Ev::PipelineClient,
                Ev::TierClient,
                Ev::BitRot,
            ] {
                self.events.push(Nanos::ZERO, event);
            }
        }
        for event in [Ev::QueueClient, Ev::SpanningClient, Ev::Archive, Ev::Backup] {
            self.events.push(Nanos::ZERO, event);
        }
        self.events.push(Nanos::from_secs(1), Ev::Wall);
        self.plan_chaos();
        while self.steps < steps_max {
            self.turn()?;
        }
        self.net.set_config(NetConfig { bytes_per_s: None, ..self.net.config().clone() });
        if restores {
            return self.judge_restore();
        }
        self.liveness()?;
        self.expect("all corruption is repaired", Nanos::from_secs(30), |w| Ok(w.bit_rot.is_repaired()))?;
        self.judge_cuts()?;
        self.judge_replay()?;
        self.judge_queue()?;
        self.scripts.judge(&mut self.counters)?;
        self.judge()
    }

    fn turn(&mut self) -> Result<(), String> {
        let Some((at, event)) = self.events.pop() else { return Err("the event queue is empty".into()) };
        self.now = at;
        match event {
            Ev::Net(delivery) => self.deliver(delivery)?,
            Ev::Timer { n, life } => {
                // A timer that an earlier one has replaced must end here, or it would schedule its own successor.
                if self.nodes[n].life == life && self.nodes[n].timer_at == Some(at) {
                    self.nodes[n].timer_at = None;
                    self.on_timer(n)?;
                }
            }
            Ev::Turn { n, life } => {
                if self.nodes[n].life == life {
                    self.nodes[n].turn_planned = false;
                    self.poke(n)?;
                }
            }
            Ev::Synced { n, life } => self.on_synced(n, life)?,
            Ev::Write { n, life } => {
                if self.nodes[n].life == life {
                    self.write(n)?;
                }
            }
            Ev::Job { n, life } => {
                if self.nodes[n].life == life {
                    // A snapshot may not fit on a disk that has space for flushes.
                    let is_snapshot = matches!(self.nodes[n].jobs.front(), Some(Job::Snapshot(..)));
                    let is_too_large = is_snapshot && !self.quiet && self.rng.below(12) == 0;
                    let node = &self.nodes[n];
                    let has_room = !is_too_large && !node.stores_full && (!node.full || self.rng.below(2) == 0);
                    let mut request = self.nodes[n].do_job(has_room);
                    // A member with little memory frees its old state, and continues serving while it reads the new
                    // one.
                    if let Some(Request::Snapshot { group, state: Some(_), .. }) = request
                        && is_snapshot
                        && self.rng.coin()
                        && let Some(installed) = request.replace(Request::Unload(group))
                    {
                        self.nodes[n].jobs.push_front(Job::Load(installed));
                    }
                    self.nodes[n].files.seen.drain(..).for_each(|event| self.counters.hit(event));
                    if let Some(request) = request {
                        match &request {
                            Request::Snapshot { group: GroupId(1..), state: Some(_), .. } => {
                                self.nodes[n].inputs.0 = Some(self.nodes[n].inputs.1);
                                self.counters.hit(OF_MOVES[2]);
                            }
                            Request::Snapshot { state: Some(_), .. } => self.counters.hit("snapshot installed"),
                            Request::FlushRejected(flush) if flush.file == StoreFile::First => {
                                self.counters.hit("flush rejected")
                            }
                            Request::FlushRejected(_) => self.counters.hit("flush of the data groups rejected"),
                            _ => {}
                        }
                        let failed = matches!(
                            request,
                            Request::Snapshot { event: SnapshotEvent::Failed { .. }, group: FIRST_GROUP, .. }
                        );
                        self.input(n, MachineInput::Request(request))?;
                        if failed && self.nodes[n].stores_full {
                            self.input(n, MachineInput::Request(Request::SnapshotRejected(true)))?;
                        }
                    }
                    self.plan_job(n);
                }
            }
            Ev::Input { n, life, input } => {
                if self.nodes[n].life == life {
                    self.input(n, input)?;
                }
            }
            Ev::Client(client) => self.ask(client)?,
            Ev::CacheClient => self.ask_cache()?,
            Ev::RedisClient => self.ask_redis(),
            Ev::Listener => self.ask_listeners(),
            Ev::Signals => self.ask_signals()?,
            Ev::ScriptClient => self.ask_scripts(),
            Ev::SpanningClient => self.ask_spanning()?,
            Ev::Coordinator(token) => self.step_coordinator(token)?,
            Ev::Server(n) => self.run_server(n)?,
            Ev::Round(number) => self.run_round(number)?,
            Ev::QueueClient => self.ask_queue()?,
            Ev::PipelineClient => self.ask_pipeline()?,
            Ev::TierClient => self.ask_tier()?,
            Ev::Operator(o) => self.operate(o)?,
            Ev::Archive => self.run_archiver(),
            Ev::Backup => self.run_backups(),
            Ev::Mover => self.move_groups()?,
            Ev::Restart(n) => self.start(n)?,
            Ev::Resume(n) => self.resume(n)?,
            Ev::Rejoin(n) => self.rejoin(n)?,
            Ev::Chaos => {
                while let Some(fault) = self.chaos.next(self.now) {
                    self.carry_out(fault)?;
                }
                self.plan_chaos();
            }
            Ev::BitRot => {
                self.bit_rot.step(self.now, &self.nodes, self.quiet, &mut self.counters);
                self.events.push(self.now.after(BitRot::STEP), Ev::BitRot);
            }
            Ev::Wall => {
                self.review_state_files();
                self.check_digest_status()?;
                self.repair_divergence()?;
                for n in 0..self.nodes.len() {
                    let ms = u64::try_from(self.nodes[n].clock.wall_ms_at(self.now)).unwrap_or(0);
                    let at = self.nodes[n].local(self.now);
                    self.input(n, MachineInput::Request(Request::WallClock { ms, at }))?;
                    self.clocks.observe(self.now, &self.nodes, n, false)?;
                }
                (0..self.nodes.len()).try_for_each(|n| self.find_space(n))?;
                self.probe_groups()?;
                self.events.push(self.now.after(Nanos::from_secs(1)), Ev::Wall);
            }
        }
        Ok(())
    }
}

/// Most of these seeds have more members than a data group has replicas.
fn is_placed(seed: u64, plan: &Plan) -> bool {
    let workload = plan.workload;
    plan.is_placed || seed % 4 == 3 || (workload.restores() && seed % 4 == 1) || workload.has_only_slots()
}
