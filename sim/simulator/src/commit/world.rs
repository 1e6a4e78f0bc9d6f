//! The deterministic simulation of one protocol: nodes with their own logs, resources and clocks, a network, and ten
//! concurrent clients whose transactions overlap. The seed determines the faults, and `audit` checks the invariants
//! after every step.
//!
//! A seed draws its cluster (the placement of roles), limits, timeouts, options and fault mix, runs to its number of
//! steps, then the faults end, and within bounded time every transaction must finish.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use triune_sim::{
    Arrival, Chaos, Clock, Counters, Delivery, DiskOp, EventQueue, Fault, Net, NetEvent, Ppm, Rng, SeedRun, Swarm,
    Trace,
};
use triune_transport::{Channel, Nanos, NodeId};
use triune_txn::commit::{
    Branch, CommitError, Config, Effect, Effects, Event, Frame, Gate, Input, Outcome, Phase, Protocol, Redo, Request,
    ResourceOp, ResourceResponse, Role, TxnId, Vote,
};

use super::Options;
use super::audit::Audit;
use super::kinds::{self, Layout, Traits};
use super::log::{Log, Synced};
use super::recorder::Recorder;
use super::store::{self, Ended, KEYS, Make, Store, Work};
use crate::labels::{CommitLabel, Label as _};
use crate::search::print;
use crate::world::name_of;

/// Transactions in progress at a time.
const CONCURRENT: usize = 10;

/// A message between machines.
#[derive(Clone, Debug)]
struct Envelope<M> {
    /// Its number among all messages of the run.
    number: u64,
    from: Role,
    to: Role,
    msg: M,
}

#[derive(Clone, Debug)]
enum SimEvent<M> {
    Net(Delivery<Envelope<M>>),
    Arrived(Arrival<Envelope<M>>),
    Timer(usize, u32),
    Sync(usize, u32, u32),
    Local(usize, u32, Role, Input<M>),
    Done(usize, u32, ResourceOp),
    Start(usize),
    Clients,
    Ask(TxnId),
    Operator,
}

struct Host<P: Protocol> {
    machine: P,
    gate: Gate<P::Msg>,
}

struct Member<P: Protocol> {
    id: NodeId,
    config: Arc<Config>,
    roles: Vec<Role>,
    /// One for each role; none while it is down.
    hosts: Vec<Host<P>>,
    log: Log,
    store: Option<Store>,
    clock: Clock,
    /// Increases with each crash, which cancels older events.
    life: u32,
    paused: bool,
    deferred: Vec<SimEvent<P::Msg>>,
    timer_at: Option<Nanos>,
    sync_at: Option<Nanos>,
    syncs: u32,
    /// Operations at the resource, and those behind them.
    busy: BTreeMap<Option<TxnId>, VecDeque<(ResourceOp, bool)>>,
    /// Its resource has completed a `Prepare`, and the participant has not received the vote yet.
    unheard: BTreeSet<TxnId>,
    boot: u64,
    next_seq: u64,
}

impl<P: Protocol> Member<P> {
    const fn is_up(&self) -> bool {
        !self.hosts.is_empty()
    }

    fn host(&mut self, role: Role) -> Option<&mut Host<P>> {
        self.hosts.iter_mut().find(|host| host.machine.role() == role)
    }
}

/// A client's request, until it completes or is abandoned.
#[derive(Clone, Debug)]
struct ClientRequest {
    request: Request,
    /// Whether the client has the outcome. Later retries only check that it does not change.
    answered: bool,
}

pub struct Simulation<P: Protocol> {
    now: Nanos,
    rng: Rng,
    queue: EventQueue<SimEvent<P::Msg>>,
    net: Net,
    members: Vec<Member<P>>,
    index: [usize; 64],
    layout: Layout,
    traits: Traits,
    audit: Audit,
    chaos: Chaos,
    counters: Counters,
    trace: Trace,
    /// Whether each event is printed.
    pub is_traced: bool,
    /// Set if the run is drawn.
    pub recorder: Option<Recorder>,
    /// The number of messages that machines have sent to other nodes.
    messages: u64,
    steps: u64,
    asked: BTreeMap<TxnId, ClientRequest>,
    /// The number of those that have no outcome yet.
    open: usize,
    /// The id whose request in progress is a forged one.
    forged: Option<TxnId>,
    sync_mean: Nanos,
    think_mean: Nanos,
    op_mean: Nanos,
    is_over: bool,
    /// Transactions that were prepared when their participant restarted.
    in_doubt: BTreeMap<(TxnId, NodeId), ()>,
    out: Effects<P::Msg>,
    released: Vec<Effect<P::Msg>>,
    deliveries: Vec<Delivery<Envelope<P::Msg>>>,
}

/// Building.
impl<P: Protocol<Msg: CommitLabel>> Simulation<P> {
    /// Draws the cluster and the faults of a seed.
    pub fn draw(seed: u64, options: &Options) -> Self {
        let root = Rng::new(seed).fork(&name_of(&options.kind));
        let mut rng = root.fork("world");
        let traits = options.kind.traits(&mut rng);
        let layout = Layout::draw(options.kind, &mut rng);
        let gap_mean = *rng.pick(&[5, 20, 100, 400]).unwrap();
        let swarm = Swarm::draw(&mut rng, traits.classes, Nanos::from_millis(gap_mean));
        let (net, chaos) = (kinds::network(&traits, &swarm, &mut rng), layout.nodes());
        let is_real = traits.disks_fail && rng.below(16) == 0;
        let mut sim = Self {
            now: Nanos::from_millis(1),
            queue: EventQueue::new(),
            net: Net::new(net, &root),
            members: Vec::new(),
            index: [usize::MAX; 64],
            audit: Audit::default(),
            sync_mean: swarm.sync_mean(),
            chaos: Chaos::new(swarm, &chaos, Nanos::ZERO, &root),
            counters: Counters::new(),
            trace: Trace::new(),
            is_traced: false,
            recorder: None,
            messages: 0,
            steps: 0,
            asked: BTreeMap::new(),
            open: 0,
            forged: None,
            think_mean: Nanos::from_micros(*rng.pick(&[50, 500, 5_000]).unwrap()),
            op_mean: Nanos::from_micros(*rng.pick(&[0, 0, 200]).unwrap()),
            is_over: false,
            in_doubt: BTreeMap::new(),
            out: Effects::default(),
            released: Vec::new(),
            deliveries: Vec::new(),
            traits,
            layout,
            rng,
        };
        let base = sim.draw_config(options);
        let nodes = sim.layout.nodes();
        for id in nodes {
            let roles = sim.layout.roles_of(id);
            // A commit that a flush has made durable cannot be resolved otherwise manually, if a crash lets one try.
            let make = if sim.rng.coin() && !sim.traits.heuristics { Make::Volatile } else { Make::Durable };
            let disk = root.fork(&format!("disk of {}", id.0));
            let mut config = Config { node: id, ..base.clone() };
            kinds::draw_options(options.kind, &mut config, &mut sim.rng);
            let skew = sim.rng.span(Nanos::ZERO, Nanos::from_secs(1_000));
            sim.index[id.0 as usize] = sim.members.len();
            sim.members.push(Member {
                id,
                config: Arc::new(config),
                store: roles.contains(&Role::Participant).then(|| Store::new(make)),
                roles,
                hosts: Vec::new(),
                log: if is_real { Log::real(&disk) } else { Log::model() },
                clock: Clock::new(skew, 0),
                life: 0,
                paused: false,
                deferred: Vec::new(),
                timer_at: None,
                sync_at: None,
                syncs: 0,
                busy: BTreeMap::new(),
                unheard: BTreeSet::new(),
                boot: 0,
                next_seq: 1,
            });
        }
        if is_real {
            sim.counters.hit("seeds on the real log");
        }
        sim
    }

    /// Runs `steps` under faults, and then until every transaction has ended. Most violations panic.
    pub fn play(&mut self, steps: u64) -> Result<SeedRun, String> {
        for ix in 0..self.members.len() {
            self.start(ix);
        }
        self.queue.push(self.now, SimEvent::Clients);
        if self.traits.heuristics {
            self.queue.push(self.now, SimEvent::Operator);
        }
        self.run_until(|sim| sim.steps >= steps);
        self.finish()?;
        Ok(self.summary())
    }

    pub const fn now(&self) -> Nanos {
        self.now
    }

    fn draw_config(&mut self, options: &Options) -> Config {
        let mut config = Config::new(NodeId(1));
        let (rng, layout) = (&mut self.rng, &self.layout);
        config.paxos.acceptors.clone_from(&layout.acceptors);
        config.paxos.leaders.clone_from(&layout.leaders);
        config.paxos.reserve = *rng.pick(&[1, 4, 64]).unwrap();
        config.limits.remembered_max = *rng.pick(&[1, 8, 64]).unwrap();
        let is_tight = rng.below(3) == 0;
        config.limits.transactions_max = if is_tight { 3 } else { 10_000 };
        config.checkpoint_records = *rng.pick(&[8, 64, 4_096]).unwrap();
        if rng.below(4) == 0 {
            (config.limits.request_bytes_max, config.limits.redo_bytes_max) = (64, 96);
        }
        if self.traits.is_hasty {
            let millis = |rng: &mut Rng, choices: &[u64]| Nanos::from_millis(*rng.pick(choices).unwrap());
            config.resend = millis(rng, &[5, 20, 200]);
            config.inquire = millis(rng, &[10, 50, 500]);
            config.resource_timeout = millis(rng, &[10, 100, 5_000]);
            config.vote_attempts = *rng.pick(&[1, 3, 10]).unwrap();
        } else {
            // A site counts as dead after 600 ms of silence. No message or sync takes a tenth of that.
            config.vote_attempts = *rng.pick(&[3, 10]).unwrap();
        }
        options.kind.fix(&mut config);
        #[cfg(feature = "mutants")]
        {
            config.mutant = options.mutant;
        }
        config.validate().unwrap();
        config
    }
}

/// Time.
impl<P: Protocol<Msg: CommitLabel>> Simulation<P> {
    fn run_until(&mut self, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let next_fault = self.chaos.next_at();
            match self.queue.peek_at() {
                Some(at) if next_fault.is_none_or(|fault_at| at < fault_at) => {
                    let (at, happening) = self.queue.pop().unwrap();
                    self.now = self.now.max(at);
                    self.on(happening);
                }
                _ => {
                    self.now = self.now.max(next_fault.unwrap());
                    while let Some(fault) = self.chaos.next(self.now) {
                        self.on_fault(&fault);
                    }
                }
            }
        }
    }

    fn on(&mut self, happening: SimEvent<P::Msg>) {
        match happening {
            SimEvent::Net(delivery) => {
                let arrival = self.net.arrive(self.now, delivery, &mut self.deliveries);
                self.schedule();
                if let Some(arrival) = arrival {
                    self.on(SimEvent::Arrived(arrival));
                }
            }
            SimEvent::Arrived(arrival) => {
                let NetEvent::Frame { frame, .. } = &arrival.event else { return };
                let (ix, to) = (self.index[arrival.to.0 as usize], frame.to);
                if self.members[ix].paused {
                    return self.members[ix].deferred.push(SimEvent::Arrived(arrival));
                }
                let NetEvent::Frame { frame: Envelope { number, from, msg, .. }, .. } = arrival.event else { return };
                if let Some(recorder) = &mut self.recorder {
                    recorder.arrived(self.now, number);
                }
                let from = triune_txn::commit::Address { node: arrival.from, role: from };
                let msg = self.through_the_codec(from, to, msg);
                self.step(ix, to, Input::Message { from, msg });
            }
            SimEvent::Timer(ix, life) if self.takes(ix, life, &happening) => self.on_timer(ix),
            SimEvent::Sync(ix, life, number) if self.takes(ix, life, &happening) => {
                if self.members[ix].syncs == number {
                    self.on_sync(ix);
                }
            }
            SimEvent::Local(ix, life, _, _) if self.takes(ix, life, &happening) => {
                let SimEvent::Local(_, _, role, input) = happening else { return };
                if let Input::Resource(ResourceResponse::Prepared { txn, .. }) = &input {
                    self.members[ix].unheard.remove(txn);
                }
                self.step(ix, role, input);
            }
            SimEvent::Done(ix, life, _) if self.takes(ix, life, &happening) => {
                let SimEvent::Done(_, _, op) = happening else { return };
                self.on_done(ix, op);
            }
            SimEvent::Start(ix) => self.start(ix),
            SimEvent::Clients => self.on_clients(),
            SimEvent::Ask(txn) => self.ask(txn),
            SimEvent::Operator => self.on_operator(),
            SimEvent::Timer(..) | SimEvent::Sync(..) | SimEvent::Local(..) | SimEvent::Done(..) => {}
        }
    }

    /// Whether the event is handled now. A paused process gets it when it resumes.
    fn takes(&mut self, ix: usize, life: u32, happening: &SimEvent<P::Msg>) -> bool {
        let member = &mut self.members[ix];
        if member.life != life || !member.is_up() {
            return false;
        }
        if member.paused {
            member.deferred.push(happening.clone());
        }
        !member.paused
    }

    fn schedule(&mut self) {
        for delivery in self.deliveries.drain(..) {
            self.queue.push(delivery.at, SimEvent::Net(delivery));
        }
    }

    /// Occasionally passes a message through the codec.
    fn through_the_codec(&self, from: triune_txn::commit::Address, to: Role, msg: P::Msg) -> P::Msg {
        if !self.steps.is_multiple_of(64) {
            return msg;
        }
        let frame = Frame { from, to, msg: msg.clone() };
        let read = Frame::decode::<P>(from.node, frame.encode::<P>()).expect("its own bytes");
        assert_eq!(read.msg, msg, "a message survives its bytes");
        read.msg
    }

    fn on_timer(&mut self, ix: usize) {
        self.members[ix].timer_at = None;
        let local = self.members[ix].clock.now_at(self.now);
        let is_due = |host: &Host<P>| host.machine.next_deadline().is_some_and(|at| at <= local);
        let due: Vec<Role> =
            self.members[ix].hosts.iter().filter(|host| is_due(host)).map(|host| host.machine.role()).collect();
        due.into_iter().for_each(|role| self.step(ix, role, Input::Timeout));
        self.arm(ix);
    }

    fn arm(&mut self, ix: usize) {
        let member = &mut self.members[ix];
        let Some(deadline) = member.hosts.iter().filter_map(|host| host.machine.next_deadline()).min() else { return };
        let at = member.clock.true_time_of(deadline).max(self.now);
        if member.timer_at.is_none_or(|armed| at < armed) {
            member.timer_at = Some(at);
            self.queue.push(at, SimEvent::Timer(ix, member.life));
        }
    }
}

/// Machines.
impl<P: Protocol<Msg: CommitLabel>> Simulation<P> {
    fn step(&mut self, ix: usize, role: Role, input: Input<P::Msg>) {
        let member = &mut self.members[ix];
        let now = member.clock.now_at(self.now);
        if self.is_traced {
            print(format!("{:?} {:?} {role:?} {input:?}", self.now, member.id));
        }
        let id = member.id;
        let kind = kind_of(&input);
        let Some(host) = member.host(role) else { return };
        let mut out = std::mem::take(&mut self.out);
        if let Some(recorder) = &mut self.recorder {
            recorder.input(self.now, id, &input, host.machine.view());
        }
        host.machine.step(now, input, &mut out);
        if let Some(recorder) = &mut self.recorder {
            recorder.stepped(self.now, id, &host.machine.view(), &out);
        }
        host.machine.check_invariants();
        self.steps += 1;
        let mut released = std::mem::take(&mut self.released);
        let first = released.len();
        host.gate.admit(&mut out, &mut released);
        self.trace.event(self.now, member.id, kind, &(role as u8, released.len() - first));
        self.out = out;
        self.perform_from(ix, role, released, first);
        self.arm(ix);
    }

    /// Executes the effects from `first` on. Any effects that they cause use the rest of the buffer.
    fn perform_from(&mut self, ix: usize, role: Role, mut released: Vec<Effect<P::Msg>>, first: usize) {
        let effects: Vec<Effect<P::Msg>> = released.drain(first..).collect();
        self.released = released;
        effects.into_iter().for_each(|effect| self.perform(ix, role, effect));
    }

    fn perform(&mut self, ix: usize, role: Role, effect: Effect<P::Msg>) {
        match effect {
            Effect::Persist(write) => {
                let wait = match (write.force, write.may_wait) {
                    (true, false) => Nanos::ZERO,
                    (true, true) => Nanos::from_millis(2),
                    (false, _) => Nanos::from_millis(20),
                };
                self.members[ix].log.pending.push_back((role, write));
                self.arm_sync(ix, wait);
            }
            Effect::Send { txn, to, msg, .. } => self.send(ix, role, txn, to, msg),
            Effect::Resource { op, .. } => self.on_resource_op(ix, op),
            Effect::Reply { txn, result, .. } => self.on_reply(txn, result),
            Effect::Resolved { result, .. } => {
                self.counters.hit(if result.is_ok() { "resolved manually" } else { "resolution rejected" });
            }
            Effect::Event(event) => self.on_event(ix, role, event),
            effect => panic!("unknown effect: {effect:?}"),
        }
    }

    fn send(&mut self, ix: usize, role: Role, txn: TxnId, to: triune_txn::commit::Address, msg: P::Msg) {
        let member = &self.members[ix];
        if to.node == member.id {
            let from = triune_txn::commit::Address { node: member.id, role };
            let at = self.now.after(Nanos::from_micros(10));
            return self.queue.push(at, SimEvent::Local(ix, member.life, to.role, Input::Message { from, msg }));
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.sent(self.now, self.messages, txn, (member.id, to.node), msg.label());
        }
        let letter = Envelope { number: self.messages, from: role, to: to.role, msg };
        self.messages += 1;
        // A full queue or a broken link drops the message. Every protocol retransmits.
        let _ = self.net.send(self.now, member.id, to.node, Channel::Log, letter, &mut self.deliveries);
        self.schedule();
    }

    fn arm_sync(&mut self, ix: usize, wait: Nanos) {
        let takes = self.rng.exponential(self.sync_mean).min(self.traits.sync_max);
        let at = self.now.after(wait).after(takes);
        let member = &mut self.members[ix];
        if member.sync_at.is_none_or(|armed| at < armed) {
            member.sync_at = Some(at);
            member.syncs += 1;
            self.queue.push(at, SimEvent::Sync(ix, member.life, member.syncs));
        }
    }

    fn on_sync(&mut self, ix: usize) {
        let member = &mut self.members[ix];
        member.sync_at = None;
        if member.log.pending.is_empty() {
            return;
        }
        // One sync covers what was written when it began; sometimes more was written since.
        let all = member.log.pending.len();
        let count = if self.rng.chance(Ppm::percent(80)) { all } else { self.rng.range(1, all as u64) as usize };
        match member.log.sync(count, &mut self.rng) {
            Synced::Done(upto) => {
                for (role, seq) in upto {
                    if let Some(recorder) = &mut self.recorder {
                        recorder.synced(self.now, self.members[ix].id, role, seq);
                    }
                    let Some(host) = self.members[ix].host(role) else { return };
                    let mut released = Vec::new();
                    host.gate.persisted(seq, &mut released);
                    // The machine may be notified before or after the waiting effects are released.
                    if self.rng.coin() {
                        self.step(ix, role, Input::Persisted(seq));
                        released.into_iter().for_each(|effect| self.perform(ix, role, effect));
                    } else {
                        released.into_iter().for_each(|effect| self.perform(ix, role, effect));
                        self.step(ix, role, Input::Persisted(seq));
                    }
                }
                if !self.members[ix].log.pending.is_empty() {
                    self.arm_sync(ix, Nanos::ZERO);
                }
            }
            Synced::Full => {
                self.counters.hit("writes to a full disk");
                self.arm_sync(ix, Nanos::from_millis(250));
            }
            Synced::Failed => {
                self.counters.hit("failed syncs");
                for role in self.members[ix].roles.clone() {
                    self.step(ix, role, Input::IoFailed);
                }
                self.crash(ix, false);
                let back = self.rng.exponential(Nanos::from_millis(300));
                self.queue.push(self.now.after(back), SimEvent::Start(ix));
            }
        }
    }
}

/// Crash and recovery.
impl<P: Protocol<Msg: CommitLabel>> Simulation<P> {
    fn crash(&mut self, ix: usize, power: bool) {
        let member = &mut self.members[ix];
        if !member.is_up() {
            return;
        }
        if self.is_traced {
            print(format!("{:?} {:?} crashes", self.now, member.id));
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.crashed(self.now, member.id);
        }
        let lost = member.log.crash(power, &mut self.rng);
        if lost > 0 {
            self.counters.hit("crashes that lose writes");
        }
        member.hosts.clear();
        member.life += 1;
        (member.timer_at, member.sync_at, member.paused) = (None, None, false);
        member.deferred.clear();
        member.busy.clear();
        member.unheard.clear();
        if let Some(store) = &mut member.store {
            store.crash();
        }
        let id = member.id;
        self.net.crash(self.now, id, &mut self.deliveries);
        self.schedule();
    }

    fn start(&mut self, ix: usize) {
        let member = &mut self.members[ix];
        if member.is_up() {
            return;
        }
        let (id, roles, now) = (member.id, member.roles.clone(), member.clock.now_at(self.now));
        let found = member.log.open(&roles);
        member.boot = found.first().map_or(0, |found| found.boot);
        member.next_seq = 1;
        if member.boot > 1 {
            self.counters.hit("restarts");
        }
        if self.is_traced {
            print(format!("{:?} {id:?} starts, boot {}", self.now, member.boot));
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.started(self.now, id, &roles);
        }
        self.chaos.repaired(id);
        self.net.start(self.now, id, &mut self.deliveries);
        self.schedule();
        let mut wanted = Vec::new();
        for (role, found) in roles.into_iter().zip(found) {
            let (mut out, mut gate) = (Effects::default(), Gate::new(found.last_seq));
            let machine = P::recover(role, Arc::clone(&self.members[ix].config), now, found, &mut out);
            let machine =
                machine.unwrap_or_else(|error| panic!("violation: {id:?} {role:?} cannot read its log: {error}"));
            machine.check_invariants();
            let mut released = Vec::new();
            gate.admit(&mut out, &mut released);
            self.members[ix].hosts.push(Host { machine, gate });
            wanted.push((role, released));
        }
        // The resource first restores its branches, sequentially.
        let mut answers = Vec::new();
        for (role, effects) in wanted {
            for effect in effects {
                match effect {
                    Effect::Resource { op, .. } => answers.push(self.carry_out(ix, op, true)),
                    effect => self.perform(ix, role, effect),
                }
            }
        }
        if let Some(store) = &self.members[ix].store {
            self.audit.check(id, store);
            for txn in store.list_prepared() {
                self.in_doubt.insert((txn, id), ());
                self.counters.hit("in doubt after a restart");
            }
            answers.push(ResourceResponse::Listed { txns: store.holds() });
        }
        answers.into_iter().for_each(|answer| self.step(ix, Role::Participant, Input::Resource(answer)));
        self.arm(ix);
    }

    fn on_fault(&mut self, fault: &Fault) {
        self.trace.event(self.now, NodeId(0), "fault", fault);
        if self.is_traced {
            print(format!("{:?} {fault:?}", self.now));
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.fault(self.now, fault);
        }
        match fault {
            Fault::Kill(id) => self.crash(self.index[id.0 as usize], false),
            Fault::PowerLoss(id) => {
                self.counters.hit("power losses");
                self.crash(self.index[id.0 as usize], true);
            }
            Fault::Start(id) => self.start(self.index[id.0 as usize]),
            Fault::Pause(id) => {
                let member = &mut self.members[self.index[id.0 as usize]];
                if member.is_up() {
                    member.paused = true;
                    self.counters.hit("pauses");
                }
            }
            Fault::Resume(id) => self.resume(self.index[id.0 as usize]),
            Fault::Partition(topology) => {
                self.net.apply(self.now, topology, &mut self.deliveries);
                self.counters.hit("partitions");
            }
            Fault::Heal => self.net.heal(self.now, &mut self.deliveries),
            Fault::Clog { from, to, until } => self.net.clog(*from, *to, *until),
            Fault::Drift(id, ppm) => {
                let ix = self.index[id.0 as usize];
                self.members[ix].clock.set_drift(self.now, *ppm);
                self.members[ix].timer_at = None;
                self.arm(ix);
            }
            Fault::FailSync(id) => self.members[self.index[id.0 as usize]].log.fails = Some(DiskOp::Sync),
            Fault::FailWrite(id) => self.members[self.index[id.0 as usize]].log.fails = Some(DiskOp::Write),
            Fault::Fill(id) => self.members[self.index[id.0 as usize]].log.is_full = true,
            Fault::FreeSpace(id) => self.members[self.index[id.0 as usize]].log.is_full = false,
            fault => panic!("a fault that is not on: {fault:?}"),
        }
        self.schedule();
    }

    fn resume(&mut self, ix: usize) {
        let member = &mut self.members[ix];
        member.paused = false;
        let deferred = std::mem::take(&mut member.deferred);
        let spread = deferred.len() as u64 * 50;
        for (n, happening) in (0..).zip(deferred) {
            // Deliver the queued events in order, interleaved with overdue timers.
            let delay = match happening {
                SimEvent::Timer(..) => Nanos::from_micros(self.rng.range(0, spread)),
                _ => Nanos::from_micros(n * 50),
            };
            self.queue.push(self.now.after(delay), happening);
        }
    }
}

/// Resources.
impl<P: Protocol<Msg: CommitLabel>> Simulation<P> {
    /// One operation on a transaction at a time.
    fn on_resource_op(&mut self, ix: usize, op: ResourceOp) {
        let txn = op.txn();
        // An abort before the yes vote is not final: the branch may be prepared again after a crash.
        let is_abort = matches!(op, ResourceOp::Finish { outcome: Outcome::Abort, .. });
        let is_unknown = txn.is_some_and(|txn| self.members[ix].unheard.contains(&txn));
        let is_cancel = is_abort && (is_unknown || self.members[ix].busy.contains_key(&txn));
        if let Some(behind) = self.members[ix].busy.get_mut(&txn) {
            if !behind.iter().any(|(waiting, _)| *waiting == op) {
                behind.push_back((op, is_cancel));
            }
            return;
        }
        let takes = self.op_time(&op);
        if takes == Nanos::ZERO {
            let answer = self.carry_out_as(ix, op, false, is_cancel);
            if let ResourceResponse::Prepared { txn, .. } = &answer {
                self.members[ix].unheard.insert(*txn);
            }
            let life = self.members[ix].life;
            self.queue.push(self.now, SimEvent::Local(ix, life, Role::Participant, Input::Resource(answer)));
            return;
        }
        let life = self.members[ix].life;
        self.members[ix].busy.insert(txn, VecDeque::new());
        self.queue.push(self.now.after(takes), SimEvent::Done(ix, life, op));
    }

    fn op_time(&mut self, op: &ResourceOp) -> Nanos {
        let hangs = self.traits.resources_fail && !self.is_over && matches!(op, ResourceOp::Prepare { .. });
        if hangs && self.rng.chance(Ppm(2_000)) {
            self.counters.hit("resources that hang");
            return Nanos::from_secs(6);
        }
        if self.op_mean == Nanos::ZERO { Nanos::ZERO } else { self.rng.exponential(self.op_mean) }
    }

    fn on_done(&mut self, ix: usize, op: ResourceOp) {
        let txn = op.txn();
        let answer = self.carry_out(ix, op, false);
        self.step(ix, Role::Participant, Input::Resource(answer));
        let behind = self.members[ix].busy.remove(&txn).unwrap_or_default();
        for (op, is_cancel) in behind {
            let answer = self.carry_out_as(ix, op, false, is_cancel);
            self.step(ix, Role::Participant, Input::Resource(answer));
        }
    }

    fn carry_out(&mut self, ix: usize, op: ResourceOp, is_recovery: bool) -> ResourceResponse {
        self.carry_out_as(ix, op, is_recovery, false)
    }

    fn carry_out_as(&mut self, ix: usize, op: ResourceOp, is_recovery: bool, is_cancel: bool) -> ResourceResponse {
        let fails = self.traits.resources_fail && !self.is_over && self.rng.chance(Ppm(1_000));
        let Member { id, store, .. } = &mut self.members[ix];
        let (id, store) = (*id, store.as_mut().expect("a participant has one"));
        if self.is_traced {
            print(format!("{:?} {id:?} resource {op:?} fails: {fails}", self.now));
        }
        match op {
            ResourceOp::Prepare { txn, .. } if fails => {
                ResourceResponse::Prepared { txn, vote: Vote::No, redo: Redo::new() }
            }
            ResourceOp::Prepare { txn, body } => {
                let (vote, redo) = store.prepare(txn, &store::decode(&body));
                if vote == Vote::ReadOnly {
                    self.counters.hit("read-only votes");
                }
                if vote == Vote::No {
                    self.counters.hit("votes against");
                }
                ResourceResponse::Prepared { txn, vote, redo }
            }
            ResourceOp::Recover { txn, redo } => {
                ResourceResponse::Recovered { txn, is_restored: store.recover(txn, &redo) }
            }
            ResourceOp::Finish { txn, .. } if fails && !is_recovery => {
                ResourceResponse::Finished { txn, is_done: false }
            }
            ResourceOp::Finish { txn, outcome } => {
                let ended = match outcome {
                    Outcome::Commit => store.commit(txn),
                    Outcome::Abort => store.abort(txn),
                };
                if let (Some(recorder), Ended::Done) = (&mut self.recorder, &ended) {
                    recorder.applied(self.now, id, txn, outcome);
                }
                match (ended, outcome) {
                    (Ended::Done, _) if !is_cancel => {
                        self.audit.ended(txn, id, outcome);
                        if self.in_doubt.remove(&(txn, id)).is_some() && !is_recovery {
                            self.counters.hit("recovered");
                        }
                    }
                    (Ended::Nothing, Outcome::Commit) => self.audit.ended_unheld(txn, id),
                    (Ended::Orphan, Outcome::Commit) => panic!("violation: {txn:?} commits at {id:?} unpromised"),
                    _ => {}
                }
                if !is_recovery {
                    self.audit.check(id, self.members[ix].store.as_ref().expect("a participant has one"));
                }
                ResourceResponse::Finished { txn, is_done: true }
            }
            ResourceOp::Flush => {
                if !fails {
                    store.flush();
                    self.counters.hit("flushes");
                }
                ResourceResponse::Flushed { is_done: !fails }
            }
            op => panic!("unknown operation: {op:?}"),
        }
    }
}

/// Clients and operators.
impl<P: Protocol<Msg: CommitLabel>> Simulation<P> {
    /// Keeps ten transactions in progress; sometimes retries a completed one, or forges one.
    fn on_clients(&mut self) {
        if self.is_over {
            return;
        }
        if self.open < CONCURRENT {
            self.begin();
        } else if self.rng.chance(Ppm::percent(10)) {
            let answered: Vec<TxnId> =
                self.asked.iter().filter(|(_, asked)| asked.answered).map(|(txn, _)| *txn).collect();
            if let Some(txn) = self.rng.pick(&answered).copied() {
                self.ask(txn);
            }
        }
        let gap = self.rng.exponential(self.think_mean);
        self.queue.push(self.now.after(gap), SimEvent::Clients);
    }

    fn begin(&mut self) {
        let Some(node) = self.rng.pick(&self.layout.coordinators).copied() else { return };
        let member = &mut self.members[self.index[node.0 as usize]];
        if !member.is_up() || member.paused {
            return;
        }
        let txn = TxnId::new(node, member.boot, member.next_seq);
        member.next_seq += 1;
        let mut nodes = self.layout.participants.clone();
        self.rng.shuffle(&mut nodes);
        nodes.truncate(self.rng.range(self.traits.participants_min, nodes.len() as u64) as usize);
        let branches: Vec<(NodeId, Work)> = nodes.into_iter().map(|node| (node, self.draw_work())).collect();
        let body = |(node, work): &(NodeId, Work)| Branch { node: *node, body: store::encode(work) };
        let request = Request { txn, branches: branches.iter().map(body).collect() };
        self.audit.begun(txn, branches);
        self.asked.insert(txn, ClientRequest { request, answered: false });
        self.open += 1;
        self.ask(txn);
    }

    fn draw_work(&mut self) -> Work {
        if self.rng.chance(Ppm::percent(15)) {
            return Work::new();
        }
        let first = self.rng.below(KEYS as u64) as u8;
        let mut delta = || self.rng.range(0, 12) as i8 - 5;
        let (a, b) = (delta(), delta());
        if self.rng.coin() { vec![(first, a)] } else { vec![(first, a), ((first + 1) % KEYS as u8, b)] }
    }

    /// Submits the request to its coordinator, and retries until there is a response.
    fn ask(&mut self, txn: TxnId) {
        let Some(ClientRequest { request, answered }) = self.asked.get(&txn).cloned() else { return };
        let ix = self.index[txn.coordinator.0 as usize];
        if self.members[ix].is_up() && !self.members[ix].paused {
            if answered {
                self.counters.hit("ids asked about again");
            }
            // Sometimes reuse the id for different work. A restarted coordinator may not detect this.
            let is_known = txn.incarnation == self.members[ix].boot;
            if answered && is_known && self.rng.chance(Ppm::percent(10)) {
                let mut forged = request.clone();
                forged.branches[0].body = store::encode(&vec![(0, 99)]);
                self.forged = Some(txn);
                self.step(ix, Role::Coordinator, Input::Commit(forged));
                self.forged = None;
            } else {
                self.step(ix, Role::Coordinator, Input::Commit(request));
            }
        }
        if !answered && self.asked.get(&txn).is_some_and(|asked| !asked.answered) {
            if !self.is_over && self.rng.chance(Ppm::percent(2)) {
                self.counters.hit("clients that give up");
                self.asked.remove(&txn);
                self.open -= 1;
                return;
            }
            let pause = self.rng.span(Nanos::from_millis(5), Nanos::from_millis(600));
            self.queue.push(self.now.after(pause), SimEvent::Ask(txn));
        }
    }

    fn on_reply(&mut self, txn: TxnId, result: Result<Outcome, CommitError>) {
        if self.is_traced {
            print(format!("{:?} client of {txn:?}: {result:?}", self.now));
        }
        let known = self.asked.get(&txn).map(|asked| asked.answered);
        match result {
            Ok(outcome) => {
                if let Some(recorder) = &mut self.recorder {
                    recorder.replied(self.now, txn, outcome);
                }
                let is_first = self.audit.told(txn, outcome);
                if is_first {
                    self.counters.hit(if outcome == Outcome::Commit { "commits" } else { "aborts" });
                    self.count_shape(txn, outcome);
                } else {
                    self.counters.hit("duplicate ids answered");
                }
                self.answered(txn);
            }
            // It may have begun and have been forgotten: the client cannot know.
            Err(CommitError::Forgotten) => {
                self.counters.hit("forgotten");
                self.answered(txn);
            }
            Err(CommitError::Conflict) => {
                assert_eq!(self.forged, Some(txn), "violation: {txn:?} conflicts with itself");
                self.counters.hit("forged ids rejected");
            }
            Err(CommitError::Busy { .. }) => self.counters.hit("busy"),
            Err(CommitError::Stopped) => self.counters.hit("stopped"),
            Err(error) => panic!("violation: {txn:?} is rejected: {error}, known: {known:?}"),
        }
    }

    fn answered(&mut self, txn: TxnId) {
        if let Some(asked) = self.asked.get_mut(&txn)
            && !std::mem::replace(&mut asked.answered, true)
        {
            self.open -= 1;
            // Only a few completed requests are kept for retries.
            if self.rng.chance(Ppm::percent(80)) {
                self.asked.remove(&txn);
            }
        }
    }

    fn count_shape(&mut self, txn: TxnId, outcome: Outcome) {
        let Some(ClientRequest { request, .. }) = self.asked.get(&txn) else { return };
        let shortcuts = &self.members[self.index[txn.coordinator.0 as usize]].config.two_phase;
        let count = request.branches.len();
        if self.traits.is_two_phase && outcome == Outcome::Commit {
            if shortcuts.last_agent && count > 1 {
                self.counters.hit("last agents that commit");
            }
            if shortcuts.one_phase && count == 1 {
                self.counters.hit("one-phase commits");
            }
        }
    }

    fn on_event(&mut self, ix: usize, role: Role, event: Event) {
        if self.is_traced {
            print(format!("{:?} {:?} {role:?} {event:?}", self.now, self.members[ix].id));
        }
        let id = self.members[ix].id;
        match event {
            Event::InDoubt { txn } => {
                self.counters.hit("in doubt");
                if !self.members[self.index[txn.coordinator.0 as usize]].is_up() {
                    self.counters.hit("blocked while the coordinator is down");
                }
            }
            Event::Heuristic { txn, outcome, .. } if role == Role::Participant => {
                assert!(self.traits.heuristics, "violation: an unexpected heuristic decision");
                self.counters.hit("heuristics");
                self.audit.heuristic(txn, id, outcome);
            }
            Event::Damage { txn, node, decided, .. } => {
                assert!(self.traits.heuristics, "violation: {txn:?} is damaged, says {id:?} {role:?} of {node:?}");
                self.counters.hit("damage reported");
                self.audit.damage(txn, node, decided, role == Role::Coordinator);
            }
            // A stale copy may look like misbehaviour; resources fail because they are made to.
            Event::Misbehaved { .. } => self.counters.hit("messages that make no sense"),
            Event::Resource { .. } => self.counters.hit("complaints about a resource"),
            _ => {}
        }
    }

    /// Resolves in-doubt branches manually, and clears resolved ones.
    fn on_operator(&mut self) {
        if self.is_over {
            return;
        }
        let pause = self.rng.exponential(Nanos::from_millis(100));
        self.queue.push(self.now.after(pause), SimEvent::Operator);
        let Some(node) = self.rng.pick(&self.layout.participants).copied() else { return };
        let ix = self.index[node.0 as usize];
        if self.members[ix].paused {
            return;
        }
        let Some(host) = self.members[ix].host(Role::Participant) else { return };
        let view = host.machine.view();
        let in_doubt: Vec<TxnId> = view.txns.iter().filter(|t| t.phase.is_in_doubt()).map(|t| t.txn).collect();
        let settled: Vec<TxnId> =
            view.txns.iter().filter(|t| t.heuristic.is_some() && t.outcome.is_some()).map(|t| t.txn).collect();
        let outcome = if self.rng.coin() { Outcome::Commit } else { Outcome::Abort };
        if let Some(txn) = self.rng.pick(&in_doubt).copied() {
            self.step(ix, Role::Participant, Input::Resolve { txn, outcome, by: "an operator, by hand".into() });
        }
        if let Some(txn) = self.rng.pick(&settled).copied() {
            self.step(ix, Role::Participant, Input::Forget { txn });
        }
    }
}

/// The end.
impl<P: Protocol<Msg: CommitLabel>> Simulation<P> {
    /// Ends the faults; every transaction must end.
    fn finish(&mut self) -> Result<(), String> {
        self.is_over = true;
        for fault in self.chaos.finish(None) {
            self.on_fault(&fault);
        }
        for ix in 0..self.members.len() {
            self.members[ix].log.fails = None;
            self.start(ix);
        }
        self.net
            .set_config(triune_sim::NetConfig { sessions: self.net.config().sessions, ..kinds::calm(&self.traits) });
        self.sync_mean = Nanos::from_micros(200);
        for _ in 0..600 {
            let until = self.now.after(Nanos::from_millis(200));
            self.run_until(|sim| sim.queue.peek_at().is_none_or(|at| at > until));
            self.now = self.now.max(until);
            if self.has_ended() {
                let stores = self.members.iter().filter_map(|member| Some((member.id, member.store.as_ref()?)));
                let (txns, damaged, heard) = self.audit.finish(&stores.collect());
                self.counters.add("transactions", txns);
                self.counters.add("mixed by heuristics, and reported", damaged);
                self.counters.add("mixed by heuristics, and heard of by the coordinator", heard);
                return Ok(());
            }
        }
        Err(format!("liveness: not ended in 120 s without faults\n{}", self.states()))
    }

    fn has_ended(&self) -> bool {
        let is_over = |member: &Member<P>| {
            // Acceptors wait for nothing. The mark removes their entries.
            let asked = member.hosts.iter().filter(|host| host.machine.role() != Role::Acceptor);
            let machines = asked.map(|host| host.machine.view());
            let holds = member.store.as_ref().is_some_and(|store| store.list_prepared().next().is_some());
            !holds
                && member.busy.is_empty()
                && machines.flat_map(|view| view.txns).all(|txn| {
                    // After a heuristic decision, a participant keeps asking until it learns the outcome.
                    txn.phase == Phase::Finished && (txn.heuristic.is_none() || txn.outcome.is_some())
                })
        };
        self.open == 0 && self.members.iter().all(is_over)
    }

    fn summary(&mut self) -> SeedRun {
        for member in &self.members {
            member.hosts.iter().for_each(|host| self.trace.absorb(host.machine.fingerprint()));
            if let Some(store) = &member.store {
                store.values.iter().for_each(|value| self.trace.absorb(u128::from(value.cast_unsigned())));
            }
        }
        let stats = self.net.stats();
        self.counters.add("messages lost", stats.lost);
        self.counters.add("messages doubled", stats.duplicated);
        self.counters.add("messages overtaken", stats.reordered);
        let faults = self.chaos.drawn();
        SeedRun { steps: self.steps, faults, hash: self.trace.hash(), counters: std::mem::take(&mut self.counters) }
    }

    fn states(&self) -> String {
        let mut text = format!("open: {}\n", self.open);
        for member in &self.members {
            for host in &member.hosts {
                let view = host.machine.view();
                for txn in view.txns.iter().filter(|txn| txn.phase != Phase::Finished) {
                    text.push_str(&format!("{:?} {:?}: {txn:?}\n", member.id, host.machine.role()));
                }
            }
        }
        text
    }

    /// Adds to a violation when it occurred, and which faults the seed has drawn.
    pub fn explain(&self, violation: &str) -> String {
        format!("{violation}\n(at step {}, {:?}, {})", self.steps, self.now, self.chaos.swarm())
    }
}

const fn kind_of<M>(input: &Input<M>) -> &'static str {
    match input {
        Input::Message { .. } => "message",
        Input::Timeout => "timeout",
        Input::Persisted(_) => "persisted",
        Input::Commit(_) => "commit",
        Input::Resource(_) => "resource",
        Input::Resolve { .. } => "settle",
        Input::Forget { .. } => "forget",
        _ => "other",
    }
}
