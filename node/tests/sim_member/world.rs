//! The world of one seed: members, network, disks, clocks, faults, clients, and what must hold.
//!
//! 1. Members at one position hold one state.
//! 2. Every answered operation is explained by WGL (per key) and by the order the watches gave (everything).
//! 3. The watches of all members, resumed over restarts, give one order, without gap.
//! 4. When the faults end, every member answers, and all come to one state.
//! 5. On every member, each voter of the applied configuration is a disk in the member table.
//! 6. After the faults end, all operator tasks finish, the table matches the configuration, and removed members know
//!    it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_consensus::{Machine, MachineEffect, MachineInput, Position, Role};
use triune_node::member::api::{Call, Fatal, Output, Refusal, Reply, Request, RequestId, StoreFile};
use triune_node::member::stores::kv::WatchRequest;
use triune_node::member::stores::system::{FormedMember, MemberRecord};
use triune_node::member::stores::{self, Event, kv};
use triune_node::member::{Member, Part};
use triune_sim::checker::order::{self, MemberOrder, Revision};
use triune_sim::checker::wgl::{Limits, check_by_key};
use triune_sim::{
    Chaos, Counters, Delivery, DiskOp, EventQueue, Fault, FaultClass, Net, NetEvent, Rng, SeedRun, Swarm, Trace,
};
use triune_storage::{IoSeq, ReadError, StreamId as Stream, WalError};
use triune_transport::{GroupId, Nanos, NodeId};
use triune_txn::mvcc;

use crate::cache::CacheClients;
use crate::cleanup::CleanupClients;
use crate::clients::{Clients, Histories, Judge, Kind, Open, disarm, event_of};
use crate::damage::Damage;
use crate::node::{Job, Node, protocols};
use crate::operator::{self, AllowedTasks, ClusterView, Operator, RestartStep, Task, TaskResult};
use crate::queue::QueueClients;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 38] = [
    "order committed",
    "snapshot of another group",
    "entry half applied",
    "range in chunks",
    "leader of another group",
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
    "wall jump",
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
];

/// Additional events for protocols whose idle groups sleep (only Raft).
pub const OF_SLEEP: [&str; 2] = ["group fell asleep", "group woken"];

/// What some thousand seeds together must have seen as well.
pub const RARELY: [&str; 5] =
    ["snapshot lost in a crash", "outcome unknown", "timed out", "flush refused", "flush of the other groups refused"];

const FAULTS: [FaultClass; 14] = [
    FaultClass::Loss,
    FaultClass::Partition,
    FaultClass::Clog,
    FaultClass::Kill,
    FaultClass::PowerLoss,
    FaultClass::PowerLossOfAll,
    FaultClass::Pause,
    FaultClass::SlowDisk,
    FaultClass::SyncError,
    FaultClass::WriteError,
    FaultClass::NoSpace,
    FaultClass::Drift,
    FaultClass::WallJump,
    FaultClass::LostDisk,
];

const CLIENTS: u64 = 6;
const OPERATORS: usize = 2;
/// How often an operator looks.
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
    QueueClient,
    Operator(usize),
    Restart(usize),
    Resume(usize),
    Rejoin(usize),
    Chaos,
    Damage,
    Wall,
}

struct World {
    now: Nanos,
    rng: Rng,
    events: EventQueue<Ev>,
    net: Net,
    nodes: Vec<Node>,
    formed: Vec<FormedMember>,
    chaos: Chaos,
    damage: Damage,
    sync_mean: Nanos,
    clients: Clients,
    cache: CacheClients,
    queue: QueueClients,
    cleanup: CleanupClients,
    open: BTreeMap<RequestId, (u64, Open)>,
    /// Pending join requests, with their node and disk.
    joins: BTreeMap<RequestId, (usize, NodeId)>,
    operators: Vec<Operator>,
    allowed_tasks: AllowedTasks,
    /// Pending operator calls, with their operator and member.
    tasks: BTreeMap<RequestId, (usize, usize)>,
    next_request: u64,
    /// Each member's watch history, across restarts.
    orders: Vec<Vec<Revision>>,
    digests: BTreeMap<Position, u64>,
    /// The same for groups other than 0.
    other_digests: BTreeMap<(GroupId, Position), u64>,
    groups: u32,
    /// Probes on their way, and the groups that answered one in this phase.
    probes: BTreeMap<RequestId, GroupId>,
    probed: BTreeSet<GroupId>,
    histories: Histories,
    trace: Trace,
    counters: Counters,
    steps: u64,
    boots: u64,
    quiet: bool,
    no_space_seen: bool,
    /// The clients have stopped.
    stopped: bool,
    /// When the phase of the liveness check began.
    phase_at: Nanos,
}

pub fn run(seed: u64, steps_max: u64) -> Result<SeedRun, String> {
    let mut rng = Rng::new(seed);
    let count = match seed % 10 {
        0 => 1,
        5 => 5,
        _ => 3,
    };
    let formed: Vec<FormedMember> = (1..=count)
        .map(|n| FormedMember { name: format!("m{n}"), disk: NodeId(n * 17), peer_addr: format!("m{n}:2380") })
        .collect();
    let ids: Vec<NodeId> = formed.iter().map(|member| member.disk).collect();
    let groups = u32::try_from(rng.range(1, 4)).unwrap_or(1);
    let swarm = Swarm::draw(&mut rng, &FAULTS, Nanos::from_millis(500));
    let mut care = rng.fork("care");
    let changes = care.below(3) > 0;
    let allowed_tasks = AllowedTasks { changes, removes: changes && care.below(3) > 0 };
    let groups = std::env::var("TRIUNE_SIM_GROUPS").map_or(groups, |text| text.parse().expect("a number"));
    let about = format!("{count} members, {groups} groups, {}, {swarm}, {allowed_tasks:?}", protocols());
    let mut world = World {
        now: Nanos::ZERO,
        operators: (0..OPERATORS).map(|_| Operator::default()).collect(),
        allowed_tasks,
        tasks: BTreeMap::new(),
        net: Net::new(swarm.net_config(true), &rng),
        nodes: formed.iter().map(|member| Node::new(member.disk, member.name.clone(), groups, &mut rng)).collect(),
        // A sync takes 200 µs, or up to 50 ms where slow disks are on.
        sync_mean: Nanos(200_000 + u64::from(swarm.strength(FaultClass::SlowDisk).0) * 50),
        chaos: Chaos::new(swarm, &ids, Nanos::from_secs(2), &rng),
        damage: Damage::new(&rng, !allowed_tasks.removes),
        clients: Clients::new(&rng),
        cache: CacheClients::new(&rng, groups),
        queue: QueueClients::new(&rng),
        cleanup: CleanupClients::new(&rng, GroupId(groups - 1)),
        orders: vec![Vec::new(); ids.len()],
        formed,
        rng,
        events: EventQueue::new(),
        open: BTreeMap::new(),
        joins: BTreeMap::new(),
        next_request: 0,
        digests: BTreeMap::new(),
        other_digests: BTreeMap::new(),
        groups,
        probes: BTreeMap::new(),
        probed: BTreeSet::new(),
        histories: Histories::default(),
        trace: Trace::with_lines(if std::env::var("TRIUNE_SIM_TRACE").is_ok() { 20_000 } else { 0 }),
        counters: Counters::new(),
        steps: 0,
        boots: seed << 20,
        quiet: false,
        no_space_seen: false,
        stopped: false,
        phase_at: Nanos::ZERO,
    };
    let result = world.live(steps_max);
    result.map_err(|message| {
        let lines: Vec<&str> = world.trace.lines().collect();
        format!("{message}\n{about}\n{}", lines.join("\n"))
    })?;
    if count == 1 {
        world.counters.hit("one member");
    }
    Ok(SeedRun { steps: world.steps, faults: world.chaos.drawn(), hash: world.trace.hash(), counters: world.counters })
}

impl World {
    fn live(&mut self, steps_max: u64) -> Result<(), String> {
        for n in 0..self.nodes.len() {
            self.start(n)?;
        }
        for client in 0..CLIENTS {
            self.events.push(Nanos::from_millis(client * 10), Ev::Client(client));
        }
        if self.allowed_tasks.changes {
            for o in 0..OPERATORS {
                self.events.push(Nanos::from_millis(1_500 + o as u64), Ev::Operator(o));
            }
        }
        self.events.push(Nanos::ZERO, Ev::CacheClient);
        self.events.push(Nanos::ZERO, Ev::QueueClient);
        self.events.push(Nanos::from_secs(1), Ev::Wall);
        self.events.push(Nanos::ZERO, Ev::Damage);
        self.plan_chaos();
        while self.steps < steps_max {
            self.turn()?;
        }
        self.liveness()?;
        self.expect("all damage is repaired", Nanos::from_secs(30), |w| Ok(w.damage.is_repaired()))?;
        self.judge_queue()?;
        self.judge()
    }

    /// After the faults, pending tasks must finish. Then a quorum alone must serve, and finally all members must serve
    /// and converge.
    fn liveness(&mut self) -> Result<(), String> {
        if self.allowed_tasks.changes {
            // Which voters are a quorum is only known once nothing changes any more.
            self.set_members();
            for fault in self.chaos.finish(None) {
                self.carry_out(fault)?;
            }
            self.quiet = true;
            // Start any member whose earlier start failed.
            for n in 0..self.nodes.len() {
                self.start(n)?;
            }
            self.expect("every errand ends", Nanos::from_secs(60), |w| {
                Ok(w.operators.iter().all(|operator| operator.task.is_none()))
            })?;
            self.expect("the configuration is what the table says", Nanos::from_secs(60), |w| Ok(w.agrees()))?;
            self.expect("removed members know of their removal", Nanos::from_secs(30), |w| Ok(w.removed_know()))?;
            self.set_members();
        }
        let voters = self.voters();
        let quorum = if self.allowed_tasks.changes { voters.len() } else { self.nodes.len() } / 2 + 1;
        let core = if self.allowed_tasks.changes {
            let mut voters = voters;
            self.rng.shuffle(&mut voters);
            // The faults know each by the id it was drawn for.
            let drawn_as = |id: NodeId| self.nodes.iter().find(|node| node.id == id).map_or(id, |node| node.drawn_as);
            voters.into_iter().take(quorum).map(drawn_as).collect()
        } else {
            self.chaos.draw_core(quorum)
        };
        for fault in self.chaos.finish(Some(&core)) {
            self.carry_out(fault)?;
        }
        self.quiet = true;
        let is_core = |n: &usize| core.iter().any(|id| self.nodes[*n].is(*id));
        let core: Vec<usize> = (0..self.nodes.len()).filter(is_core).collect();
        self.expect("a quorum serves", Nanos::from_secs(20), |w| w.each_answers(&core))?;
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for id in ids {
            for fault in [Fault::Drain(id), Fault::Resume(id), Fault::Start(id)] {
                self.carry_out(fault)?;
            }
        }
        self.carry_out(Fault::Heal)?;
        let all: Vec<usize> = (0..self.nodes.len()).filter(|n| !self.nodes[*n].gone).collect();
        self.expect("every member serves", Nanos::from_secs(20), |w| w.each_answers(&all))?;
        self.probed.clear();
        self.expect("every group commits", Nanos::from_secs(20), |w| Ok(w.probed.len() == w.groups as usize))?;
        self.stopped = true;
        self.expect("every call is answered", Nanos::from_secs(20), |w| {
            Ok(w.open.is_empty() && w.cache.is_idle() && w.queue.is_idle() && w.cleanup.is_idle())
        })?;
        // Leases that still run would go on changing revisions: let them end first.
        self.expect("all come to one state", Nanos::from_secs(60), |w| {
            let at = |n: usize| w.nodes[n].member.as_ref().map(|m| (m.position(), m.store().leases().len()));
            let told = |n: usize| w.orders[n].last().map_or(1, |r| r.revision);
            let first = all[0];
            let revision = w.nodes[first].member.as_ref().map_or(0, |m| m.store().revision());
            let groups = |n: usize| w.nodes[n].member.iter().flat_map(Member::groups).collect::<Vec<_>>();
            let same = all.iter().all(|n| at(*n) == at(first) && groups(*n) == groups(first) && told(*n) == revision);
            Ok(same && at(first).is_some_and(|(_, l)| l == 0))
        })
    }

    /// The table of the member that has applied most.
    fn newest(&self) -> Option<&Member> {
        self.nodes.iter().filter_map(|node| node.member.as_ref()).max_by_key(|member| member.position())
    }

    fn voters(&self) -> Vec<NodeId> {
        self.newest().map(|m| m.configuration().voters.iter().copied().collect()).unwrap_or_default()
    }

    /// Whether nothing is left to be moved: each process that was started is in its place.
    fn agrees(&self) -> bool {
        let Some(member) = self.newest() else { return false };
        let config = member.configuration();
        let whole = |r: &MemberRecord| {
            let node = r.node();
            let placed = if r.learner { config.learners.contains(&node) } else { config.voters.contains(&node) };
            (placed && !r.promote && r.joining_disk == 0) || !r.is_started()
        };
        let known = |node: &NodeId| member.members().any(|r| r.node() == *node);
        let started = self.nodes.iter().filter(|node| !node.gone && !node.blank);
        // A leader that was removed is the first to know; the others must, too, or they still count it as a voter.
        let gone = |node: &Node| node.gone && config.contains(node.id);
        !config.is_joint()
            && !self.nodes.iter().any(gone)
            && member.members().all(whole)
            && config.members().iter().all(known)
            && started.clone().all(|node| node.member.as_ref().is_some_and(|m| m.position() == member.position()))
            && self.nodes.iter().all(|node| node.gone || !node.blank)
    }

    fn removed_know(&self) -> bool {
        let Some(member) = self.newest() else { return false };
        self.nodes.iter().all(|node| node.gone || member.members().any(|r| r.node() == node.id))
    }

    /// Asks each of `nodes` something until all have answered. State between calls lives in the counters.
    fn each_answers(&mut self, nodes: &[usize]) -> Result<bool, String> {
        Ok(nodes
            .iter()
            .all(|n| self.nodes[*n].member.as_ref().and_then(|m| m.view()).is_some_and(|view| view.leader.is_some()))
            && nodes.iter().all(|n| self.answers_since(*n)))
    }

    fn answers_since(&self, n: usize) -> bool {
        self.nodes[n].answered_at.is_some_and(|at| at >= self.phase_at)
    }

    fn expect(
        &mut self,
        what: &str,
        within: Nanos,
        mut done: impl FnMut(&mut Self) -> Result<bool, String>,
    ) -> Result<(), String> {
        let end = self.now.after(within);
        self.phase_at = self.now;
        while !done(self)? {
            if self.now > end {
                let views: Vec<String> = self.nodes.iter().map(Node::describe).collect();
                return Err(format!("not within {within:?}: {what}\n{}", views.join("\n")));
            }
            self.turn()?;
        }
        Ok(())
    }

    fn turn(&mut self) -> Result<(), String> {
        let Some((at, event)) = self.events.pop() else { return Err("the event queue is empty".into()) };
        self.now = at;
        match event {
            Ev::Net(delivery) => self.deliver(delivery)?,
            Ev::Timer { n, life } => {
                if self.nodes[n].life == life {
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
                    // A snapshot may not fit on a disk that has room for flushes.
                    let is_snapshot = matches!(self.nodes[n].jobs.front(), Some(Job::Snapshot(..)));
                    let is_too_large = is_snapshot && !self.quiet && self.rng.below(12) == 0;
                    let has_room = !is_too_large && (!self.nodes[n].full || self.rng.below(2) == 0);
                    let request = self.nodes[n].do_job(has_room);
                    self.nodes[n].files.seen.drain(..).for_each(|event| self.counters.hit(event));
                    if let Some(request) = request {
                        match &request {
                            Request::Snapshot { group: GroupId(1..), state: Some(_), .. } => {
                                self.counters.hit("snapshot of another group")
                            }
                            Request::Snapshot { state: Some(_), .. } => self.counters.hit("snapshot installed"),
                            Request::FlushRefused(flush) if flush.file == StoreFile::First => {
                                self.counters.hit("flush refused")
                            }
                            Request::FlushRefused(_) => self.counters.hit("flush of the other groups refused"),
                            _ => {}
                        }
                        self.input(n, MachineInput::Request(request))?;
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
            Ev::QueueClient => self.ask_queue()?,
            Ev::Operator(o) => self.operate(o)?,
            Ev::Restart(n) => self.start(n)?,
            Ev::Resume(n) => self.resume(n)?,
            Ev::Rejoin(n) => self.rejoin(n)?,
            Ev::Chaos => {
                while let Some(fault) = self.chaos.next(self.now) {
                    self.carry_out(fault)?;
                }
                self.plan_chaos();
            }
            Ev::Damage => {
                self.damage.step(self.now, &self.nodes, self.quiet, &mut self.counters);
                self.queue.expects_damage = self.damage.has_begun();
                self.events.push(self.now.after(Damage::STEP), Ev::Damage);
            }
            Ev::Wall => {
                for n in 0..self.nodes.len() {
                    let ms = u64::try_from(self.nodes[n].clock.wall_ms_at(self.now)).unwrap_or(0);
                    self.input(n, MachineInput::Request(Request::WallClock(ms)))?;
                }
                let one = GroupId(u32::try_from(self.rng.below(u64::from(self.groups))).unwrap_or(0));
                for group in (0..self.groups).map(GroupId) {
                    if !self.stopped && (self.quiet || group == one) {
                        self.probe(group)?;
                    }
                }
                self.events.push(self.now.after(Nanos::from_secs(1)), Ev::Wall);
            }
        }
        Ok(())
    }

    /// Asks any member whether a group commits.
    fn probe(&mut self, group: GroupId) -> Result<(), String> {
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let Some(n) = self.rng.pick(&alive).copied() else { return Ok(()) };
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.probes.insert(id, group);
        let call = Request::Call { id, within: None, needs_leader: false, call: Call::Probe { group: group.0 } };
        self.input(n, MachineInput::Request(call))
    }

    fn plan_chaos(&mut self) {
        if let Some(at) = self.chaos.next_at() {
            self.events.push(at.max(self.now), Ev::Chaos);
        }
    }

    // Processes.

    fn start(&mut self, n: usize) -> Result<(), String> {
        if self.nodes[n].member.is_some() || self.nodes[n].gone {
            return Ok(());
        }
        if self.nodes[n].blank {
            self.events.push(self.now.after(Nanos::from_millis(100)), Ev::Rejoin(n));
            return Ok(());
        }
        self.boots += 1;
        let (now, boot) = (self.now, self.boots);
        let formed = self.formed.clone();
        // A fault that was armed before may hit the start itself; in the quiet it hits once at most.
        let mut tries = if self.quiet { 4 } else { 1 };
        while let Err(error) = self.nodes[n].start(now, &formed, boot) {
            self.counters.hit("start failed");
            self.nodes[n].end(false);
            self.disk_dies(n, true);
            tries -= 1;
            if tries == 0 {
                // A member outside the healed quorum keeps its full disk. It must start once that is drained.
                let must_start = self.quiet && !self.nodes[n].full;
                return if must_start { Err(format!("{} cannot start: {error}", self.nodes[n].name)) } else { Ok(()) };
            }
        }
        if self.nodes[n].former.is_empty() {
            self.chaos.repaired(self.nodes[n].id);
        }
        let mut out = Vec::new();
        self.net.start(now, self.nodes[n].id, &mut out);
        self.deliveries(out);
        let stream = self.nodes[n].stream;
        let seen = self.orders[n].last().map_or(1, |r| r.revision);
        if seen > 1 {
            self.counters.hit("watch resumed");
        }
        let open = WatchRequest::Open { needs_leader: false };
        let wish = mvcc::WatchCreate { range_end: "\0".into(), start_revision: seen + 1, ..Default::default() };
        for event in [open, WatchRequest::Create(wish)] {
            self.input(n, MachineInput::Request(Request::watch(stream, event)))?;
        }
        Ok(())
    }

    /// A blank disk asks to join until a member accepts. It counts as repaired once it is in the table.
    fn rejoin(&mut self, n: usize) -> Result<(), String> {
        let (id, name) = (self.nodes[n].id, self.nodes[n].name.clone());
        if self.nodes[n].gone {
            return Ok(());
        }
        let tables = || self.nodes.iter().filter_map(|node| node.member.as_ref());
        let is_listed = |id: NodeId| tables().any(|m| m.members().any(|r| r.disk == id.0));
        // It starts only after it has received the acceptance.
        if is_listed(id) && !self.nodes[n].blank {
            // A disk not yet replaced goes on counting as damaged, under the id it was drawn for.
            self.nodes[n].drawn_as = id;
            let added = std::mem::take(&mut self.nodes[n].added);
            self.counters.hit(if added { "member let in" } else { "disk replaced" });
            self.set_members();
            return Ok(());
        }
        self.events.push(self.now.after(Nanos::from_millis(300)), Ev::Rejoin(n));
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let door = self.rng.pick(&alive).copied();
        if let (true, Some(door)) = (self.nodes[n].blank, door) {
            self.next_request += 1;
            let request = RequestId(self.next_request);
            self.joins.insert(request, (n, id));
            let peer_addr = self.nodes[n].addr.clone();
            let call = if self.nodes[n].added {
                Call::Join { name, disk: id, peer_addr }
            } else {
                Call::Replace { name, disk: id, peer_addr }
            };
            let call = Request::Call { id: request, within: None, needs_leader: false, call };
            self.input(door, MachineInput::Request(call))?;
        }
        Ok(())
    }

    /// Gives the fault injector all current and future members.
    fn set_members(&mut self) {
        let here = |node: &&Node| !(node.gone || node.added && node.blank);
        let ids: Vec<NodeId> = self.nodes.iter().filter(here).map(|node| node.drawn_as).collect();
        self.chaos.set_members(&ids);
    }

    /// Its member was removed: the process ends for good.
    fn retire(&mut self, n: usize) {
        self.stop(n, false);
        self.nodes[n].gone = true;
        self.set_members();
    }

    /// The process is gone: what its clients asked is in doubt.
    fn stop(&mut self, n: usize, power: bool) {
        if self.nodes[n].member.is_none() {
            return;
        }
        let commits = self.rng.coin();
        if self.nodes[n].job_under_way && !commits {
            self.counters.hit("flush lost in a crash");
        }
        self.nodes[n].end(commits);
        self.nodes[n].life += 1;
        self.disk_dies(n, power);
        let mut out = Vec::new();
        self.net.crash(self.now, self.nodes[n].id, &mut out);
        self.deliveries(out);
        self.cache.member_stopped(n);
        self.queue.member_stopped(n);
        self.cleanup.member_stopped(n);
        let gone: Vec<RequestId> = self.open.iter().filter(|(_, (_, o))| o.node == n).map(|(id, _)| *id).collect();
        for id in gone {
            if let Some((client, open)) = self.open.remove(&id) {
                self.histories.lost(client, open.at, open.asked);
                self.next_call(client);
            }
        }
        for (_, (o, _)) in self.tasks.extract_if(.., |_, (_, door)| *door == n).collect::<Vec<_>>() {
            self.operators[o].asked = false;
        }
    }

    fn disk_dies(&mut self, n: usize, power: bool) {
        if power {
            let mut rng = self.rng.fork("crash");
            self.rng.next_u64();
            self.nodes[n].disk.crash(&mut rng);
        } else {
            self.nodes[n].disk.kill();
        }
    }

    fn carry_out(&mut self, fault: Fault) -> Result<(), String> {
        self.trace.event(self.now, NodeId(0), "fault", &fault);
        let find = |w: &Self, id: NodeId| w.nodes.iter().position(|node| node.is(id)).expect("a member");
        let mut out = Vec::new();
        match fault {
            Fault::Kill(id) => {
                self.counters.hit("kill");
                let n = find(self, id);
                self.stop(n, false);
            }
            Fault::PowerLoss(id) => {
                self.counters.hit("power loss");
                let n = find(self, id);
                self.stop(n, true);
                if self.nodes.iter().all(|node| node.member.is_none()) {
                    self.counters.hit("power loss of all");
                }
            }
            // The current voters could not survive this loss.
            Fault::LoseDisk(id) if !self.may_lose(find(self, id)) => self.chaos.repaired(id),
            Fault::FailSync(id) if self.allowed_tasks.changes && self.voters().len() < 3 => self.chaos.repaired(id),
            Fault::LoseDisk(id) => {
                let n = find(self, id);
                self.stop(n, true);
                // The atlas counts the disk as damaged under the id it was drawn for, until it is replaced.
                let new = NodeId(1_000 + self.rng.below(1 << 30));
                let rng = self.rng.fork("lost");
                self.nodes[n].lose_disk(new, &rng);
            }
            Fault::Start(id) => {
                let n = find(self, id);
                self.start(n)?;
            }
            Fault::Pause(id) => {
                self.counters.hit("pause");
                let n = find(self, id);
                self.nodes[n].paused = self.nodes[n].member.is_some();
            }
            Fault::Resume(id) => {
                let n = find(self, id);
                self.resume(n)?;
            }
            Fault::Partition(topology) => {
                self.counters.hit("partition");
                self.net.apply(self.now, &topology, &mut out);
            }
            Fault::Heal => self.net.heal(self.now, &mut out),
            Fault::Clog { from, to, until } => self.net.clog(from, to, until),
            Fault::FailSync(id) => {
                let n = find(self, id);
                self.nodes[n].disk.fail_nth(DiskOp::Sync, 1);
            }
            Fault::FailWrite(id) => {
                let n = find(self, id);
                self.nodes[n].disk.fail_nth(DiskOp::Write, 1);
            }
            Fault::Fill(id) => {
                let n = find(self, id);
                let used = self.nodes[n].disk.used_bytes();
                self.nodes[n].disk.set_capacity(Some(used));
                self.nodes[n].full = true;
            }
            Fault::Drain(id) => {
                let n = find(self, id);
                self.nodes[n].disk.set_capacity(None);
                self.nodes[n].full = false;
                self.start(n)?;
            }
            Fault::Drift(id, ppm) => {
                let n = find(self, id);
                let now = self.now;
                self.nodes[n].clock.set_drift(now, ppm);
                self.plan_timer(n);
            }
            Fault::JumpWall(id, ms) => {
                self.counters.hit("wall jump");
                let n = find(self, id);
                self.nodes[n].clock.jump_wall(ms);
            }
            other => return Err(format!("this world does not know {other:?}")),
        }
        self.deliveries(out);
        Ok(())
    }

    /// Whether the cluster survives the loss of this disk: nobody is removed in this seed, no other disk is missing, and
    /// the voters are at least three under every configuration any member knows of.
    fn may_lose(&self, n: usize) -> bool {
        if !self.allowed_tasks.changes {
            return true;
        }
        let views = || self.nodes.iter().filter_map(|node| node.member.as_ref()?.view());
        let whole = |node: &Node| !node.blank || node.added;
        let formed = |half: &BTreeSet<NodeId>| half.is_empty() || half.len() >= 3;
        !self.allowed_tasks.removes
            && !self.nodes[n].added
            && self.nodes.iter().all(whole)
            && self
                .nodes
                .iter()
                .all(|node| node.gone || node.blank || node.member.is_some() || node.id == self.nodes[n].id)
            && views().all(|view| view.config.voters.len() >= 3 && formed(&view.config.outgoing))
            && self.newest().is_some_and(|m| m.members().all(|r| r.joining_disk == 0 && (!r.learner || !r.promote)))
    }

    fn resume(&mut self, n: usize) -> Result<(), String> {
        if std::mem::take(&mut self.nodes[n].paused) {
            for input in std::mem::take(&mut self.nodes[n].held) {
                self.input(n, input)?;
            }
            self.on_timer(n)?;
            self.write(n)?;
            self.plan_job(n);
        }
        Ok(())
    }

    // Operators.

    fn operate(&mut self, o: usize) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        let look = self.now.after(Nanos(self.rng.range(LOOK_EVERY.0 / 2, LOOK_EVERY.0 * 2)));
        self.events.push(look, Ev::Operator(o));
        if self.operators[o].asked {
            return Ok(());
        }
        if self.operators[o].task.is_none() && !self.quiet && self.rng.below(3) == 0 {
            self.begin_task(o)?;
        }
        let Some(task) = self.operators[o].task.clone() else { return Ok(()) };
        if let Task::Restart { left, step } = task {
            return self.restart(o, left, step);
        }
        let running = self.running();
        let leader = running.iter().copied().find(|n| self.leads(*n));
        let door = match task {
            // Only the leader can.
            Task::Move { .. } => leader,
            _ => self.rng.pick(&running).copied(),
        };
        if let Task::Move { .. } = task
            && (self.operators[o].tries > 20 || self.quiet)
        {
            self.operators[o].task = None;
            return Ok(());
        }
        let (Some(door), Some(call)) = (door, task.call()) else { return Ok(()) };
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.tasks.insert(id, (o, door));
        self.operators[o].asked = true;
        self.operators[o].tries += 1;
        self.input(door, MachineInput::Request(Request::Call { id, within: None, needs_leader: false, call }))
    }

    fn begin_task(&mut self, o: usize) -> Result<(), String> {
        let running = self.running();
        let Some(member) = self.newest() else { return Ok(()) };
        let table: Vec<MemberRecord> = member.members().cloned().collect();
        let leader = running.iter().find(|n| self.leads(**n)).map(|n| self.nodes[*n].id);
        let restarting = self.operators.iter().any(|op| matches!(op.task, Some(Task::Restart { .. })));
        let adding = self.operators.iter().any(|op| matches!(op.task, Some(Task::Add { .. })));
        let sight = ClusterView { table: &table, leader, running, next_name: self.nodes.len() + 1 };
        let task = operator::draw(&mut self.rng, self.allowed_tasks, &sight);
        let task = task.filter(|task| match task {
            Task::Restart { left, .. } => !restarting && !left.is_empty(),
            // Their names are given by number.
            Task::Add { .. } => !adding,
            _ => true,
        });
        if let Some(Task::Move { member, paused: true }) = &task {
            let record = table.iter().find(|r| r.member_id == *member);
            let target = record.and_then(|r| self.nodes.iter().position(|node| node.id == r.node()));
            if let Some(n) = target.filter(|n| self.nodes[*n].member.is_some() && !self.nodes[*n].paused) {
                self.nodes[n].paused = true;
                self.events.push(self.now.after(self.rng.exponential(Nanos::from_secs(2))), Ev::Resume(n));
            }
        }
        self.operators[o] = Operator { task, asked: false, tries: 0 };
        Ok(())
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some() && !self.nodes[*n].paused).collect()
    }

    fn leads(&self, n: usize) -> bool {
        self.nodes[n].member.as_ref().and_then(Member::view).is_some_and(|view| view.role == Role::Leader)
    }

    fn task_answered(&mut self, o: usize, result: &Result<Reply, Refusal>) -> Result<(), String> {
        self.operators[o].asked = false;
        let Some(task) = self.operators[o].task.clone() else { return Ok(()) };
        self.trace.event(self.now, NodeId(0), "errand", &(&task, result.is_ok()));
        match task.judge(result) {
            TaskResult::Again => return Ok(()),
            TaskResult::Wrong => return Err(format!("{task:?} was answered {result:?}")),
            TaskResult::GivenUp => self.counters.hit("errand refused"),
            TaskResult::Done => {
                task.count(&mut self.counters);
                if let Task::Add { addr, name, .. } = task {
                    self.arrive(name, addr);
                }
            }
        }
        self.operators[o].task = None;
        Ok(())
    }

    /// The process of an added member is set up, somewhere, some time later.
    fn arrive(&mut self, name: String, addr: String) {
        let id = NodeId(1_000 + self.rng.below(1 << 30));
        let mut node = Node::new(id, name, self.groups, &mut self.rng);
        (node.blank, node.late, node.added, node.addr) = (true, true, true, addr);
        self.nodes.push(node);
        // Resume from another watch's position, which is not compacted yet.
        let longest = self.orders.iter().max_by_key(|order| order.len()).cloned().unwrap_or_default();
        self.orders.push(longest);
        let at = self.now.after(self.rng.exponential(Nanos::from_millis(500)));
        self.events.push(at, Ev::Rejoin(self.nodes.len() - 1));
    }

    fn restart(&mut self, o: usize, mut left: Vec<usize>, step: RestartStep) -> Result<(), String> {
        let step = match step {
            RestartStep::Begin => {
                left.retain(|n| !self.nodes[*n].gone);
                let Some(n) = left.pop() else {
                    Task::Restart { left, step }.count(&mut self.counters);
                    self.operators[o].task = None;
                    return Ok(());
                };
                self.input(n, MachineInput::Request(Request::Drain))?;
                RestartStep::Drains { n, until: self.now.after(Nanos::from_secs(3)) }
            }
            RestartStep::Drains { n, until } => {
                if self.nodes[n].drained || self.now >= until || self.nodes[n].member.is_none() {
                    self.stop(n, false);
                    self.start(n)?;
                    RestartStep::Returns { n, since: self.now }
                } else {
                    step
                }
            }
            RestartStep::Returns { n, since } => {
                let answers = self.nodes[n].answered_at.is_some_and(|at| at >= since);
                if answers || self.nodes[n].gone || self.nodes[n].blank { RestartStep::Begin } else { step }
            }
        };
        self.operators[o].task = Some(Task::Restart { left, step });
        Ok(())
    }

    // Machines.

    fn input(&mut self, n: usize, input: MachineInput<Request>) -> Result<(), String> {
        let node = &mut self.nodes[n];
        if node.paused {
            node.held.push(input);
            return Ok(());
        }
        let Some(member) = node.member.as_mut() else { return Ok(()) };
        self.steps += 1;
        self.trace.event(self.now, node.id, "input", &format_args_hash(&input));
        let mut out = Vec::new();
        member.push(node.clock.now_at(self.now), input, &mut out);
        self.execute(n, out)?;
        self.poke(n)
    }

    fn on_timer(&mut self, n: usize) -> Result<(), String> {
        let now = self.now;
        let node = &self.nodes[n];
        let due = node.member.as_ref().and_then(Machine::next_deadline).is_some_and(|at| at <= node.local(now));
        if due && !node.paused {
            return self.input(n, MachineInput::Timeout);
        }
        self.plan_timer(n);
        Ok(())
    }

    /// Runs the member's machines for a while, in random order.
    fn poke(&mut self, n: usize) -> Result<(), String> {
        let to_the_end = self.rng.below(3) > 0;
        let rounds = if to_the_end { u64::MAX } else { self.rng.range(1, 12) };
        let mut left = rounds;
        let mut dry = 0;
        let mut idled = 0;
        let now = self.nodes[n].local(self.now);
        while left > 0 && dry < 6 {
            left -= 1;
            let part = *self.rng.pick(&Part::ALL).expect("three");
            let idle = self.rng.below(8) == 0;
            if self.nodes[n].paused {
                break;
            }
            let Some(member) = self.nodes[n].member.as_mut() else { return Ok(()) };
            let mut out = Vec::new();
            if idle {
                member.idle_part(part, now, &mut out);
            } else if member.run_part(part, now, &mut out) {
                dry = 0;
            } else {
                dry += 1;
            }
            if to_the_end && dry == 6 && idled < 2 {
                for part in Part::ALL {
                    member.idle_part(part, now, &mut out);
                }
                idled += 1;
                dry = 0;
            }
            // Most rounds have no effect, and this is the hottest loop of a search.
            if !out.is_empty() {
                self.execute(n, out)?;
            }
        }
        self.check(n)?;
        if !to_the_end && !self.nodes[n].turn_planned {
            self.nodes[n].turn_planned = true;
            let at = self.now.after(Nanos::from_micros(self.rng.range(1, 800)));
            self.events.push(at, Ev::Turn { n, life: self.nodes[n].life });
        }
        self.plan_timer(n);
        Ok(())
    }

    fn check(&mut self, n: usize) -> Result<(), String> {
        let node = &mut self.nodes[n];
        let Some(member) = node.member.as_ref() else { return Ok(()) };
        for (group, position, digest) in member.groups().filter(|_| !member.is_mid_entry()) {
            if *self.other_digests.entry((group, position)).or_insert(digest) != digest {
                return Err(format!("{} differs in group {group} at {position:?}", node.name));
            }
        }
        let (was, now) = (node.asleep, member.sleeping());
        node.asleep = now;
        if was != now {
            self.counters.hit(if was < now { "group fell asleep" } else { "group woken" });
        }
        if member.is_mid_entry() {
            self.counters.hit("entry half applied");
            return Ok(());
        }
        let position = member.position();
        if position == node.last_position {
            return Ok(());
        }
        node.last_position = position;
        let config = member.configuration();
        let votes =
            |node: &NodeId| !config.is_voter(*node) || member.members().any(|r| r.peers().any(|(d, _)| d == *node));
        if member.members().count() > 0 && !config.members().iter().all(votes) {
            let table: Vec<_> = member.members().collect();
            return Err(format!("{}: a voter of {config:?} is out of the table at {position:?}: {table:?}", node.name));
        }
        let voting = member.members().filter(|r| !r.learner).count();
        if voting > std::mem::replace(&mut node.voting, voting) && node.voting_known {
            self.counters.hit("learner promoted");
        }
        node.voting_known = member.members().count() > 0;
        let digest = *self.digests.entry(position).or_insert_with(|| member.digest());
        if digest != member.digest() {
            return Err(format!("{} differs at {position:?}", node.name));
        }
        self.trace.absorb(u128::from(digest));
        Ok(())
    }

    fn plan_timer(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(deadline) = node.member.as_ref().and_then(Machine::next_deadline) else { return };
        let at = node.clock.true_time_of(deadline).max(self.now.after(Nanos::from_micros(1)));
        if node.timer_at.is_none_or(|planned| at < planned) && !node.paused {
            node.timer_at = Some(at);
            self.events.push(at, Ev::Timer { n, life: node.life });
        }
    }

    fn execute(&mut self, n: usize, effects: Vec<MachineEffect<Output>>) -> Result<(), String> {
        for effect in effects {
            if self.nodes[n].member.is_none() {
                return Ok(());
            }
            match effect {
                MachineEffect::Persist(batch) => {
                    self.trace.event(self.now, self.nodes[n].id, "persist", &batch.seq);
                    self.nodes[n].writes.push(batch);
                    if self.nodes[n].syncing.is_empty() {
                        let at = self.now.after(Nanos::from_micros(self.rng.range(1, 50)));
                        self.events.push(at, Ev::Write { n, life: self.nodes[n].life });
                    }
                }
                MachineEffect::Send { to, channel, frame } => {
                    if channel == triune_transport::Channel::Forward {
                        self.counters.hit("forwarded frame");
                    }
                    let mut out = Vec::new();
                    let from = self.nodes[n].id;
                    self.trace.event(self.now, from, "send", &(to, channel, frame.len()));
                    if self.net.send(self.now, from, to, channel, frame, &mut out).is_err() {
                        self.counters.hit("frame refused");
                        self.trace.event(self.now, from, "refused", &to);
                    }
                    self.deliveries(out);
                }
                MachineEffect::Fetch { group, req, first, last, bytes_max } => {
                    let reader = self.nodes[n].wal.as_ref().expect("it lives").reader();
                    let entries = match reader.read(Stream(group.0), first..=last, bytes_max) {
                        Ok(entries) => (!entries.is_empty()).then_some(entries),
                        Err(ReadError::Released { .. } | ReadError::Absent { .. }) => None,
                        Err(error) => return Err(format!("{}: {error}", self.nodes[n].name)),
                    };
                    let at = self.now.after(Nanos::from_micros(self.rng.range(10, 2_000)));
                    let input = MachineInput::Fetched { group, req, entries };
                    self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input });
                }
                MachineEffect::Release { group, upto } => {
                    self.nodes[n].wal.as_mut().expect("it lives").release(Stream(group.0), upto);
                }
                MachineEffect::Output(output) => self.output(n, output)?,
                _ => return Err("an effect this world does not know".into()),
            }
        }
        Ok(())
    }

    fn output(&mut self, n: usize, output: Output) -> Result<(), String> {
        match output {
            Output::Reply { id, result, .. } if self.joins.contains_key(&id) => {
                let (node, disk) = self.joins.remove(&id).expect("just seen");
                let unknown = matches!(result, Err(Refusal::NotAdded | Refusal::DiskIsGone | Refusal::MemberNotFound));
                if unknown && self.allowed_tasks.removes && self.nodes[node].id == disk {
                    self.counters.hit("removed before it was let in");
                    self.retire(node);
                    return Ok(());
                }
                if result.is_ok() && self.nodes[node].id == disk && self.nodes[node].blank {
                    self.nodes[node].blank = false;
                    self.events.push(self.now.after(Nanos::from_millis(5)), Ev::Restart(node));
                }
            }
            Output::Reply { id, result, .. } if self.tasks.contains_key(&id) => {
                let (o, _) = self.tasks.remove(&id).expect("just seen");
                self.task_answered(o, &result)?;
            }
            Output::Reply { id, result, .. } if self.cache.waits_for(id) => {
                self.cache.answered(id, result, &mut self.counters)?;
            }
            Output::Reply { id, result, .. } if self.cleanup.waits_for(id) => {
                self.cleanup.answered(id, result, &mut self.counters)?;
            }
            Output::Reply { id, result, .. } if self.queue.waits_for(id) => {
                self.queue.answered(id, result, &mut self.counters)?;
            }
            Output::Reply { id, result, .. } if self.probes.contains_key(&id) => {
                let group = self.probes.remove(&id).expect("just seen");
                if result.is_ok() {
                    self.counters.hit("group probed");
                    self.probed.insert(group);
                }
            }
            Output::Reply { id, result: Ok(Reply::Kv(kv::Answer::RangeChunk { kvs, rest })), .. } => {
                let Some((_, open)) = self.open.get_mut(&id) else { return Ok(()) };
                open.chunks.extend(kvs);
                self.counters.hit("range in chunks");
                let at = self.now.after(self.rng.exponential(Nanos::from_millis(5)));
                let call = Request::Call {
                    id,
                    within: None,
                    needs_leader: false,
                    call: Call::read(kv::Query::RangeRest(rest), false),
                };
                self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input: MachineInput::Request(call) });
            }
            Output::Reply { id, header, mut result } => {
                let Some((client, mut open)) = self.open.remove(&id) else { return Ok(()) };
                if let Ok(Reply::Kv(kv::Answer::Range(range))) = &mut result {
                    range.kvs.splice(..0, open.chunks.drain(..));
                }
                self.trace.event(self.now, self.nodes[n].id, "reply", &(id.0, header.revision, result.is_ok()));
                match &result {
                    Ok(_) if open.asked.kind == Kind::Kv => self.nodes[n].answered_at = Some(self.now),
                    Ok(_) => {}
                    Err(Refusal::TimedOut | Refusal::NeverProposed) => self.counters.hit("timed out"),
                    Err(Refusal::Unknown) => self.counters.hit("outcome unknown"),
                    Err(Refusal::NoSpace) => {
                        self.no_space_seen = true;
                        self.counters.hit("no space");
                    }
                    Err(_) => {}
                }
                let now = self.now;
                self.clients.answered(client, now, open, header.revision, result, &mut self.histories)?;
                self.next_call(client);
            }
            Output::Store { event: Event::Kv(kv::Event::Responses { stream, responses, bytes }), .. } => {
                if stream == self.nodes[n].stream {
                    self.watched(n, &responses)?;
                }
                let at = self.now.after(self.rng.exponential(Nanos::from_millis(2)));
                let event = WatchRequest::Taken { bytes };
                let input = MachineInput::Request(Request::watch(stream, event));
                self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input });
            }
            // It drains, or its member was removed.
            Output::Store { event: Event::Kv(kv::Event::End { refusal: Refusal::Stopped, .. }), .. }
                if self.allowed_tasks.changes => {}
            Output::Store { event: Event::Kv(kv::Event::End { refusal, .. }), .. } => {
                return Err(format!("a watch ended: {refusal}"));
            }
            Output::Store { group, event: Event::Cache(stores::cache::Event::Job(job)), .. } => {
                self.counters.hit("cache job");
                let at = self.now.after(self.rng.exponential(Nanos::from_millis(5)));
                let input = MachineInput::Request(Request::Resume { group, input: stores::Input::Cache(job.run()) });
                self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input });
            }
            Output::Flush(flush) => {
                self.nodes[n].jobs.push_back(Job::Flush(flush));
                self.plan_job(n);
            }
            Output::Snapshot { group, op } => {
                self.nodes[n].jobs.push_back(Job::Snapshot(group, op));
                self.plan_job(n);
            }
            Output::Role { group, role, epoch, .. } => {
                self.trace.event(self.now, self.nodes[n].id, "role", &(group, role, epoch));
                let leased = |node: &Node| {
                    node.member.is_some()
                        && node
                            .leases
                            .get(&group)
                            .copied()
                            .flatten()
                            .is_some_and(|(old, until)| old < epoch && node.local(self.now) < until)
                };
                if role == Role::Leader && self.nodes.iter().any(leased) {
                    return Err(format!("term {epoch} has a leader while an earlier lease lasts"));
                }
                if role == Role::Leader {
                    self.counters.hit(if group.0 == 0 { "leader" } else { "leader of another group" });
                }
            }
            Output::Fatal(Fatal::Removed) if self.allowed_tasks.removes => {
                self.counters.hit("removed member ended");
                self.retire(n);
            }
            Output::Lease { group, epoch, until } => {
                _ = self.nodes[n].leases.insert(group, until.map(|until| (epoch, until)))
            }
            Output::Drained => self.nodes[n].drained = true,
            Output::Fatal(fatal) => return Err(format!("{} ends: {fatal}", self.nodes[n].name)),
            Output::Members(_) | Output::Farewell { .. } | Output::Store { event: Event::Cache(_), .. } => {}
            _ => return Err("an output this world does not know".into()),
        }
        Ok(())
    }

    fn watched(&mut self, n: usize, responses: &[mvcc::WatchResponse]) -> Result<(), String> {
        for response in responses {
            if let Some(reason) = response.canceled {
                return Err(format!("{}: the watch was cancelled: {reason}", self.nodes[n].name));
            }
            for event in response.events.iter() {
                let revision = event.kv.mod_revision;
                let order = &mut self.orders[n];
                match order.last_mut() {
                    Some(last) if last.revision == revision => last.events.push(event_of(event)),
                    Some(last) if last.revision > revision => {
                        return Err(format!("{}: revision {revision} after {}", self.nodes[n].name, last.revision));
                    }
                    _ => order.push(Revision { revision, events: vec![event_of(event)] }),
                }
            }
        }
        Ok(())
    }

    // The disk and the store.

    fn write(&mut self, n: usize) -> Result<(), String> {
        let node = &mut self.nodes[n];
        if node.member.is_none() || node.paused || !node.syncing.is_empty() || node.writes.is_empty() {
            return Ok(());
        }
        let batches = std::mem::take(&mut node.writes);
        let wal = node.wal.as_mut().expect("it lives");
        let was_in_reserve = node.in_reserve;
        let result = match wal.append(&batches) {
            Err(WalError::NoSpace) => {
                node.in_reserve = true;
                wal.append_reserved(&batches)
            }
            other => {
                node.in_reserve = false;
                other
            }
        };
        match result {
            Ok(_) => {
                node.syncing = batches;
                let took = Nanos::from_micros(50).after(self.rng.exponential(self.sync_mean));
                self.events.push(self.now.after(took), Ev::Synced { n, life: self.nodes[n].life });
            }
            Err(WalError::NoSpace) => {
                node.writes = batches;
                let (at, life) = (self.now.after(Nanos::from_millis(100)), node.life);
                self.events.push(at, Ev::Write { n, life });
            }
            Err(_) => {
                self.counters.hit("failed write");
                return self.poisoned(n);
            }
        }
        match (was_in_reserve, self.nodes[n].in_reserve) {
            (false, true) => self.input(n, MachineInput::NoSpace),
            (true, false) => self.input(n, MachineInput::SpaceAgain),
            _ => Ok(()),
        }
    }

    fn on_synced(&mut self, n: usize, life: u64) -> Result<(), String> {
        let node = &mut self.nodes[n];
        if node.life != life {
            return Ok(());
        }
        if node.paused {
            let at = self.now.after(Nanos::from_millis(20));
            self.events.push(at, Ev::Synced { n, life });
            return Ok(());
        }
        let done = std::mem::take(&mut node.syncing);
        if node.wal.as_mut().expect("it lives").sync().is_err() {
            self.counters.hit("failed write");
            return self.poisoned(n);
        }
        let durable: BTreeMap<GroupId, IoSeq> = done.iter().map(|write| (GroupId(write.stream.0), write.seq)).collect();
        for (group, seq) in durable {
            self.input(n, MachineInput::Persisted { group, seq })?;
        }
        self.write(n)
    }

    /// A write failed: the process ends, and comes back by itself.
    fn poisoned(&mut self, n: usize) -> Result<(), String> {
        self.stop(n, false);
        self.events.push(self.now.after(Nanos::from_secs(1)), Ev::Restart(n));
        Ok(())
    }

    fn plan_job(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        if node.member.is_none() || node.paused || node.job_under_way || node.jobs.is_empty() {
            return;
        }
        node.job_under_way = true;
        let took = Nanos::from_micros(100).after(self.rng.exponential(Nanos::from_millis(15)));
        self.events.push(self.now.after(took), Ev::Job { n, life: self.nodes[n].life });
    }

    // The network.

    fn deliveries(&mut self, out: Vec<Delivery<Bytes>>) {
        for delivery in out {
            self.events.push(delivery.at, Ev::Net(delivery));
        }
    }

    fn deliver(&mut self, delivery: Delivery<Bytes>) -> Result<(), String> {
        let mut out = Vec::new();
        let arrival = self.net.arrive(self.now, delivery, &mut out);
        self.deliveries(out);
        let Some(arrival) = arrival else { return Ok(()) };
        // A disk that is gone hears nothing more.
        let Some(n) = self.nodes.iter().position(|node| node.id == arrival.to) else { return Ok(()) };
        let peer = arrival.from;
        let input = match arrival.event {
            NetEvent::Up { lane, session } => MachineInput::Link { peer, lane, session, up: true },
            NetEvent::Down { lane, session } => MachineInput::Link { peer, lane, session, up: false },
            NetEvent::Frame { channel, session, frame } => MachineInput::Frame { from: peer, session, channel, frame },
        };
        self.input(n, input)
    }

    // Clients.

    fn next_call(&mut self, client: u64) {
        let at = self.now.after(Nanos::from_micros(100)).after(self.rng.exponential(Nanos::from_millis(20)));
        self.events.push(at, Ev::Client(client));
    }

    fn ask(&mut self, client: u64) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let Some(n) = self.rng.pick(&alive).copied() else {
            self.next_call(client);
            return Ok(());
        };
        // What every member's watch has passed may be forgotten.
        let watching = self.orders.iter().zip(&self.nodes).filter(|(_, node)| !node.gone);
        let told =
            watching.map(|(order, _)| order).map(|order| order.last().map_or(1, |r| r.revision)).min().unwrap_or(1);
        let (call, asked) = if self.no_space_seen && self.nodes.iter().all(|node| !node.full) {
            self.no_space_seen = false;
            disarm()
        } else {
            self.clients.draw(told - 1)
        };
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let open = Open { at: self.now, node: n, asked, chunks: Vec::new() };
        self.open.insert(id, (client, open));
        self.input(n, MachineInput::Request(Request::Call { id, within: None, needs_leader: false, call }))
    }

    fn ask_cache(&mut self) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        self.events.push(self.now.after(self.rng.exponential(Nanos::from_millis(25))), Ev::CacheClient);
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let Some(&n) = self.rng.pick(&alive) else { return Ok(()) };
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let now_ms = u64::try_from(self.nodes[n].clock.wall_ms_at(self.now)).unwrap_or(0);
        let Some(call) = self.cache.call(id, n, now_ms) else { return Ok(()) };
        self.input(n, MachineInput::Request(Request::Call { id, within: None, needs_leader: false, call }))
    }

    fn ask_queue(&mut self) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        self.events.push(self.now.after(self.rng.exponential(Nanos::from_millis(9))), Ev::QueueClient);
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let next = if self.rng.coin() || !self.queue.is_ready() {
            self.queue.call(id, &alive)
        } else {
            self.cleanup.call(id, &alive)
        };
        let Some((n, call)) = next else { return Ok(()) };
        self.input(n, MachineInput::Request(Request::Call { id, within: None, needs_leader: false, call }))
    }

    fn judge_queue(&mut self) -> Result<(), String> {
        self.expect("all transactions end, and every member flushes", Nanos::from_secs(20), |w| {
            let (Some(newest), mut nodes) = (w.newest(), w.nodes.iter().filter(|node| !node.gone)) else {
                return Ok(false);
            };
            Ok(nodes.clone().all(|node| node.flushed() == Some(newest.position()) && node.has_flushed_others(newest))
                && nodes.all(|node| crate::transactions::have_ended(&node.stores())))
        })?;
        let stores = self.nodes.iter().filter(|node| !node.gone).map(Node::stores);
        self.cleanup.judge(stores.clone().filter_map(|mut all| all.pop()))?;
        self.queue.judge(stores)
    }

    fn judge(&mut self) -> Result<(), String> {
        let node = self.nodes.iter_mut().find(|node| node.member.is_some()).expect("the cluster serves");
        let (now, member) = (node.local(self.now), node.member.as_mut().expect("it runs"));
        self.counters.add("order committed", self.clients.orders.judge(member, now)?);
        let orders = self.nodes.iter().zip(&self.orders);
        let longest = self.orders.iter().max_by_key(|order| order.len()).expect("at least one member");
        // A removed member must have seen a prefix of the same order.
        if let Some((node, _)) = orders.clone().find(|(_, order)| !longest.starts_with(order)) {
            return Err(format!("{} saw another order", node.name));
        }
        let orders: Vec<MemberOrder> = orders
            .filter(|(node, _)| !node.gone)
            .map(|(node, revisions)| MemberOrder { member: node.name.clone(), revisions: revisions.clone() })
            .collect();
        let report = order::check(&self.histories.order, &orders, |_| true).map_err(|e| format!("order: {e}"))?;
        self.counters.add("acknowledged writes", report.writes as u64);
        self.counters.add("reads", report.reads as u64);
        self.counters.add("lease ended", report.leases_ended as u64);
        self.counters.add("unknown and carried out", report.took_effect.len() as u64);
        let report = check_by_key(&Judge::default(), &self.histories.single, |op| op.0.clone(), Limits::default())
            .map_err(|e| e.to_string())?;
        self.counters.add("operations judged by WGL", report.ops as u64);
        if report.passed() { Ok(()) } else { Err(format!("not linearizable: {:?}", report.failures.first())) }
    }
}

/// Traces only an input's kind and size.
fn format_args_hash(input: &MachineInput<Request>) -> (u8, usize) {
    match input {
        MachineInput::Frame { frame, .. } => (1, frame.len()),
        MachineInput::Link { up, .. } => (2, usize::from(*up)),
        MachineInput::Timeout => (3, 0),
        MachineInput::Persisted { seq, .. } => (4, usize::try_from(seq.0).unwrap_or(0)),
        MachineInput::Fetched { .. } => (5, 0),
        MachineInput::Request(_) => (6, 0),
        _ => (7, 0),
    }
}
