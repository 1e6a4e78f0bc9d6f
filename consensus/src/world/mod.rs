//! A seeded cluster simulation. Networks, disks, clocks and processes fail while clients write, read, transfer
//! leadership and change membership. Invariants are checked after every step.
//!
//! The seed selects the cluster (1, 2, 3 or 5 voters and two spares), its limits and the fault mix. After the planned
//! steps the faults stop, and the cluster must elect, commit and converge. The client history must be linearizable. Any
//! [`Subject`] can run here.
//!
//! | file | is |
//! |--|--|
//! | `setup` | the random settings of a run |
//! | `mod` | the loop of events |
//! | `node`, `registers` | one member: replica, gate, disk, state machine |
//! | `step` | one step of one replica, and the checks of its outputs |
//! | `clients` | the workload, and the check of its history |
//! | `faults` | crashes, pauses, partitions, drift |
//! | `quiescence` | node heartbeats for quiescent groups |
//! | `liveness` | the end of a run: progress without faults |
//! | `partitions` | recovery time under partial partitions |
//! | `trace` | what an onlooker sees of a run, and its text |
//!
//! 1. A run is a function of its seed and its [`Plan`]: equal ones give equal traces, on any machine.
//! 2. Links behave like the transport: frames of one session and channel arrive once and in order, and a loss ends the
//!    session. Protocols that need no sessions are also tested without them.
//! 3. Any panic is a failure, of either the protocol or the simulator.

mod clients;
mod faults;
mod liveness;
mod node;
mod partitions;
mod quiescence;
mod registers;
mod setup;
mod step;
mod trace;

use std::collections::BTreeMap;

use triune_sim::checker::Operation;
use triune_sim::checker::register::{RegisterOp, RegisterRet};
use triune_sim::{
    Arrival, Chaos, Clock, Counters, Delivery, EventQueue, FaultClass, Net, NetEvent, Ppm, Rng, SeedRun, Trace,
};
use triune_transport::{Lane, Nanos, NodeId};

pub use node::{Node, Notification, Output};
pub use partitions::{Outage, Shape, outage};
use registers::KEYS;
pub use registers::{Registers, put, value_of};
use setup::Setup;
pub use trace::{Observation, TraceEvent};

use crate::heartbeat::HeartbeatBatcher;
use crate::invariants::{Cluster, Image, Observer, Subject};
use crate::{Config, Configuration, Index, Input, Position, QuorumSystem, ReadId, SnapshotEvent};

/// Longer than an election, so that a leader can be replaced, and elected again, while its snapshot is serialized.
const SLOW_SNAPSHOT_MAX: Nanos = Nanos::from_secs(5);

/// Events that must occur over many seeds, in every protocol.
const SOMETIMES: [&str; 25] = [
    "true crash hints",
    "false crash hints",
    "crashes faked under a lease",
    "leases requested",
    "settings differ",
    "leader changes",
    "truncations",
    "snapshot installs",
    "slow snapshots",
    "learners added",
    "promotions",
    "removals",
    "removals of the leader",
    "replacements",
    "crashes with unsynced writes",
    "power losses",
    "restarts",
    "pauses",
    "partitions",
    "writes acknowledged",
    "reads served by followers",
    "transfers",
    "networks with sessions",
    "frames rejected by a full queue",
    "runs with only a quorum",
];

/// Further events that must occur in protocols whose idle groups quiesce.
const SOMETIMES_QUIESCENT: [&str; 9] = [
    "members restarted in a quiescent group",
    "leaders that crashed while quiescent",
    "woken by a change of members",
    "leaders that quiesced",
    "followers that quiesced",
    "woken by silence",
    "woken by a return",
    "woken by a proposal",
    "woken by a read",
];

/// The fault classes that the simulation can inject.
pub const FAULTS: [FaultClass; 12] = [
    FaultClass::Loss,
    FaultClass::Duplication,
    FaultClass::Reordering,
    FaultClass::Partition,
    FaultClass::Clog,
    FaultClass::Kill,
    FaultClass::PowerLoss,
    FaultClass::PowerLossOfAll,
    FaultClass::Pause,
    FaultClass::SlowDisk,
    FaultClass::BitFlip,
    FaultClass::Drift,
];

/// The parameters of one run.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Inputs given to replicas before the faults end.
    pub steps: u64,
    /// The faults that a seed may draw, of [`FAULTS`]. `None`: all.
    pub faults: Option<Vec<FaultClass>>,
    /// Disables eager batching, crash hints and lease requests. All draws stay the same, so a seed that was found
    /// without these gets the same faults and requests. Default false.
    pub is_pinned: bool,
    /// The bug that every replica runs with.
    #[cfg(feature = "mutants")]
    pub mutant: Option<crate::Mutant>,
}

impl Plan {
    /// A default plan with the given number of steps.
    pub fn of(steps: u64) -> Self {
        Self { steps, ..Self::default() }
    }
}

/// Everything that must have happened over many seeds of `S`.
pub fn sometimes<S: Subject>() -> Vec<&'static str> {
    let mut events = SOMETIMES.to_vec();
    if S::QUIESCES {
        events.extend(SOMETIMES_QUIESCENT);
    }
    if !S::NEEDS_SESSIONS {
        events.push("networks without sessions");
    }
    events.extend(S::SOMETIMES);
    events
}

/// Runs one seed.
///
/// # Errors
/// Describes a failed final check. A violation during the run panics; [`triune_sim::Plan`] handles both.
pub fn run<S: Subject>(seed: u64, plan: &Plan) -> Result<SeedRun, String> {
    Simulation::<S>::new(seed, plan).play(plan)
}

/// Runs one seed and reports each event as it happens, as a line of text.
///
/// # Errors
/// As [`run`].
pub fn watch<S: Subject>(
    seed: u64,
    plan: &Plan,
    mut sink: impl FnMut(TraceEvent) + 'static,
) -> Result<SeedRun, String> {
    observe::<S>(seed, plan, move |at, observation| trace::describe(at, &observation, &mut sink))
}

/// Runs one seed and reports each event with its time, before the invariants are checked against it.
///
/// # Errors
/// As [`run`].
pub fn observe<S: Subject>(
    seed: u64,
    plan: &Plan,
    sink: impl FnMut(Nanos, Observation<'_, S::Msg>) + 'static,
) -> Result<SeedRun, String> {
    let mut sim = Simulation::<S>::new(seed, plan);
    sim.sink = Some(Box::new(sink));
    sim.play(plan)
}

/// A replica's message or a node heartbeat.
#[derive(Clone, Debug)]
enum Frame<M> {
    /// With its number among all messages of the run.
    Replica(u64, M),
    Heartbeat,
}

/// An entry of the event queue. The number in a member's own events is its [`Member::incarnation`].
#[derive(Clone, Debug)]
enum Event<M> {
    Net(Delivery<Frame<M>>),
    Arrived(Arrival<Frame<M>>),
    Timer(NodeId, u64),
    Sync(NodeId, u64),
    /// Delivers the next local input: a response of the member's own disk reader or state machine.
    Local(NodeId, u64),
    /// Delivers a slow snapshot, which the member's other local inputs have overtaken.
    Serialized(NodeId, u64, Box<SnapshotEvent>),
    Client,
}

/// A [`Node`] with its clock and its scheduled events.
struct Member<S: Subject> {
    node: Node<S>,
    /// Tracks the liveness of other nodes while the replica is quiescent and sends no heartbeats.
    beat: HeartbeatBatcher,
    quiescent: bool,
    clock: Clock,
    /// Counts the crashes. Events that were scheduled before the last one are ignored.
    incarnation: u64,
    /// When the earliest scheduled timer fires.
    timer_at: Option<Nanos>,
    /// Whether a sync is scheduled.
    syncing: bool,
    /// How many of the node's local inputs are scheduled.
    locals: usize,
    paused: bool,
    /// The events that arrived while the process was paused.
    deferred: Vec<Event<S::Msg>>,
    /// Confirmed reads that wait for the state machine.
    reads_awaiting_apply: Vec<(Index, PendingRead)>,
}

struct Members<S: Subject>(BTreeMap<NodeId, Member<S>>);

impl<S: Subject> Members<S> {
    fn at(&self, id: NodeId) -> &Member<S> {
        self.0.get(&id).expect("a member of this simulation")
    }

    fn at_mut(&mut self, id: NodeId) -> &mut Member<S> {
        self.0.get_mut(&id).expect("a member of this simulation")
    }

    fn ids(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }
}

impl<S: Subject> Cluster<S> for Members<S> {
    fn replica(&self, node: NodeId) -> Option<&S> {
        self.0.get(&node)?.node.replica.as_ref()
    }

    fn image(&self, node: NodeId) -> Option<&Image> {
        self.0.get(&node).map(|member| &member.node.image)
    }
}

/// A client's read.
#[derive(Clone, Copy, Debug)]
struct PendingRead {
    id: u64,
    key: u64,
    /// When the read began.
    call: Nanos,
    /// The highest index that any member had applied when the read began.
    began_at: Index,
}

type Call = Operation<(u64, RegisterOp<u64>), RegisterRet<u64>>;

/// The whole simulation: members, network, faults, clients and checkers. `counters` records which events occurred, so
/// that tests can require them over many seeds.
struct Simulation<S: Subject> {
    now: Nanos,
    rng: Rng,
    queue: EventQueue<Event<S::Msg>>,
    net: Net,
    members: Members<S>,
    observer: Observer<S>,
    model: S::Model,
    chaos: Chaos,
    counters: Counters,
    trace: Trace,
    /// The clients' calls by id, for the linearizability check.
    history: BTreeMap<u64, Call>,
    reads: BTreeMap<ReadId, (NodeId, PendingRead)>,
    /// The position and id of each accepted write that its member has not applied yet.
    accepted_writes: BTreeMap<(NodeId, Index), (Position, u64)>,
    /// The log index at which each write took effect, by its id.
    applied_at: BTreeMap<u64, Index>,
    /// The digest of the registers at an index, as first seen there.
    digests: BTreeMap<Index, u64>,
    /// The kinds of the pending changes.
    pending_changes: BTreeMap<u64, &'static str>,
    next_id: u64,
    /// The highest number of a write that was acknowledged.
    acked_max: u64,
    /// The last `Config::boot`. Each start of a member gets the next one.
    boots: u64,
    steps: u64,
    /// The mean gap between two client requests.
    client_mean: Nanos,
    /// The mean duration of a sync.
    sync_mean: Nanos,
    /// Whether a snapshot takes up to [`SLOW_SNAPSHOT_MAX`] to serialize.
    slow_snapshots: bool,
    /// Whether clients request leadership transfers.
    transfers: bool,
    /// Whether clients request leases.
    leases: bool,
    /// Whether each clog also makes the leader seem to have crashed.
    fakes_crashes: bool,
    /// Whether clients request membership changes.
    changes: bool,
    /// Whether idle groups quiesce.
    quiesces: bool,
    /// Whether members get different settings at each start.
    varies_settings: bool,
    /// Whether messages are encoded and decoded in transit.
    uses_codec: bool,
    /// Whether the clients have stopped.
    are_clients_stopped: bool,
    out: Output<S::Msg>,
    /// The number of messages that replicas have sent.
    messages: u64,
    sink: Option<Sink<S::Msg>>,
}

/// Receives the observations of a run.
type Sink<M> = Box<dyn FnMut(Nanos, Observation<'_, M>)>;

impl<S: Subject> Simulation<S> {
    fn new(seed: u64, plan: &Plan) -> Self {
        let mut rng = Rng::new(seed).fork("world");
        let setup = Setup::draw::<S>(&mut rng, plan);
        Self::build(seed, rng, &setup)
    }

    fn build(seed: u64, rng: Rng, setup: &Setup) -> Self {
        let root = Rng::new(seed);
        let size = setup.voters;
        let voters: Vec<NodeId> = (1..=size).map(NodeId).collect();
        let mut sim = Self {
            now: Nanos::from_millis(1),
            rng,
            queue: EventQueue::new(),
            net: Net::new(setup.net.clone(), &root),
            members: Members(BTreeMap::new()),
            observer: Observer::new(),
            model: S::Model::default(),
            chaos: Chaos::new(setup.swarm.clone(), &voters, Nanos::ZERO, &root),
            counters: Counters::new(),
            trace: Trace::new(),
            history: BTreeMap::new(),
            reads: BTreeMap::new(),
            accepted_writes: BTreeMap::new(),
            applied_at: BTreeMap::new(),
            digests: BTreeMap::new(),
            pending_changes: BTreeMap::new(),
            next_id: 0,
            acked_max: 0,
            boots: seed << 16,
            steps: 0,
            client_mean: setup.client_mean,
            sync_mean: setup.sync_mean,
            slow_snapshots: setup.slow_snapshots,
            transfers: setup.transfers,
            leases: setup.leases,
            fakes_crashes: setup.net.crash_hints == Ppm::ALWAYS,
            changes: setup.changes,
            quiesces: S::QUIESCES && setup.config.quiesce_after > 0,
            varies_settings: setup.varies_settings,
            uses_codec: setup.uses_codec,
            are_clients_stopped: false,
            out: Output::default(),
            messages: 0,
            sink: None,
        };
        sim.counters.hit(if setup.net.sessions { "networks with sessions" } else { "networks without sessions" });
        if setup.quorums != QuorumSystem::default() {
            sim.counters.hit("quorums other than majorities");
        }

        let config = Configuration::of(voters.iter().copied()).with_quorums(setup.quorums.clone());
        for id in (1..=size + setup.spares).map(NodeId) {
            // A spare starts outside the configuration, and joins only through a membership change.
            let formed = (id.0 <= size).then(|| config.clone());
            sim.add(id, formed, &setup.config);
        }
        sim.queue.push(sim.now, Event::Client);
        sim
    }

    fn play(mut self, plan: &Plan) -> Result<SeedRun, String> {
        self.run_until(|sim| sim.steps >= plan.steps);
        self.finish()?;
        self.run_with_bare_quorum()?;
        self.disturb_quiescent_group()?;
        self.check_history()?;
        let faults = self.chaos.drawn();
        Ok(SeedRun { steps: self.steps, faults, hash: self.trace.hash(), counters: self.counters })
    }

    fn add(&mut self, id: NodeId, formed: Option<Configuration>, base: &Config) {
        self.boots += 1;
        let mut cfg = Config { node: id, boot: self.boots, ..base.clone() };
        self.vary_settings(&mut cfg);
        let skew = self.rng.span(Nanos::ZERO, Nanos::from_secs(1_000));
        let clock = Clock::new(skew, 0);
        let beat = HeartbeatBatcher::new(cfg.heartbeat, cfg.election_min);
        let member = Member {
            node: Node::new(cfg, formed, clock.now_at(self.now)),
            beat,
            quiescent: false,
            clock,
            incarnation: 0,
            timer_at: None,
            syncing: false,
            locals: 0,
            paused: false,
            deferred: Vec::new(),
            reads_awaiting_apply: Vec::new(),
        };
        self.members.0.insert(id, member);
        let mut deliveries = Vec::new();
        self.net.start(self.now, id, &mut deliveries);
        self.schedule(deliveries);
        self.schedule_member(id);
    }

    /// Varies a member's settings, in runs where members differ.
    fn vary_settings(&mut self, cfg: &mut Config) {
        if self.varies_settings {
            setup::vary_settings(&mut self.rng, cfg);
            self.counters.hit("settings differ");
        }
    }

    fn run_until(&mut self, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let next_fault = self.chaos.next_at();
            match self.queue.peek_at() {
                Some(at) if next_fault.is_none_or(|fault_at| at < fault_at) => {
                    let (at, event) = self.queue.pop().expect("the queue was just peeked");
                    self.now = self.now.max(at);
                    self.on_event(event);
                }
                _ => {
                    self.now = self.now.max(next_fault.expect("an event or a fault is always scheduled"));
                    while let Some(fault) = self.chaos.next(self.now) {
                        self.on_fault(fault);
                    }
                }
            }
        }
    }

    fn report(&mut self, observation: Observation<'_, S::Msg>) {
        if let Some(sink) = &mut self.sink {
            sink(self.now, observation);
        }
    }

    fn schedule(&mut self, deliveries: Vec<Delivery<Frame<S::Msg>>>) {
        for delivery in deliveries {
            self.queue.push(delivery.at, Event::Net(delivery));
        }
    }

    fn on_event(&mut self, event: Event<S::Msg>) {
        match event {
            Event::Net(delivery) => {
                let mut deliveries = Vec::new();
                let arrival = self.net.arrive(self.now, delivery, &mut deliveries);
                self.schedule(deliveries);
                if let Some(arrival) = arrival {
                    self.on_event(Event::Arrived(arrival));
                }
            }
            Event::Arrived(arrival) => {
                if self.members.at(arrival.to).paused {
                    self.defer(arrival.to, Event::Arrived(arrival));
                } else {
                    self.on_arrival(arrival);
                }
            }
            Event::Timer(id, incarnation)
            | Event::Sync(id, incarnation)
            | Event::Local(id, incarnation)
            | Event::Serialized(id, incarnation, _) => {
                let member = self.members.at(id);
                if member.incarnation == incarnation && member.paused {
                    self.defer(id, event);
                } else if member.incarnation == incarnation {
                    self.on_own(id, &event);
                }
            }
            Event::Client => {
                self.on_client();
                let gap = self.rng.exponential(self.client_mean);
                // Clients pause occasionally, so that the group can quiesce.
                let rests = self.quiesces && self.rng.chance(Ppm(15_000));
                let rest = if rests { self.rng.span(Nanos::ZERO, Nanos::from_secs(6)) } else { Nanos::ZERO };
                self.queue.push(self.now.after(gap).after(rest), Event::Client);
            }
        }
    }

    /// Queues an input until the paused process resumes.
    fn defer(&mut self, id: NodeId, event: Event<S::Msg>) {
        self.members.at_mut(id).deferred.push(event);
    }

    fn on_arrival(&mut self, arrival: Arrival<Frame<S::Msg>>) {
        let Arrival { to, from, event } = arrival;
        let input = match event {
            NetEvent::Up { lane: Lane::Main, session } => Input::Link { peer: from, session, up: true },
            NetEvent::Down { lane: Lane::Main, session } => Input::Link { peer: from, session, up: false },
            // Replicas are notified of the main lane's sessions only.
            NetEvent::Up { .. } | NetEvent::Down { .. } => return,
            NetEvent::CrashHint => {
                let is_false = self.members.at(from).node.is_up();
                self.counters.hit(if is_false { "false crash hints" } else { "true crash hints" });
                Input::CrashHint(from)
            }
            NetEvent::Frame { session, frame, .. } => {
                self.heard(to, from);
                let Frame::Replica(message, msg) = frame else { return };
                self.report(Observation::Arrival { message });
                Input::Message { from, link: session, msg }
            }
        };
        self.step(to, input);
    }

    /// Handles an event of a member's own timer, disk or state machine.
    fn on_own(&mut self, id: NodeId, event: &Event<S::Msg>) {
        match event {
            Event::Timer(..) => {
                let member = self.members.at_mut(id);
                member.timer_at = None;
                let local = member.clock.now_at(self.now);
                let due = member.node.replica.as_ref().and_then(S::next_deadline);
                if due.is_some_and(|at| at <= local) {
                    self.step(id, Input::Timeout);
                }
                self.beat(id);
                self.schedule_member(id);
            }
            Event::Sync(..) => self.on_sync(id),
            Event::Serialized(_, _, taken) => self.step(id, Input::Snapshot(SnapshotEvent::clone(taken))),
            _ => self.on_local(id),
        }
    }

    fn on_local(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        member.locals -= 1;
        match member.node.local.pop_front() {
            Some(Input::Snapshot(taken @ SnapshotEvent::Taken(_))) if self.slow_snapshots => {
                self.counters.hit("slow snapshots");
                let delay = self.rng.span(Nanos::ZERO, SLOW_SNAPSHOT_MAX);
                self.queue.push(self.now.after(delay), Event::Serialized(id, member.incarnation, Box::new(taken)));
            }
            Some(input) => self.step(id, input),
            None => {}
        }
    }
}
