//! A scripted simulation of one protocol: its machines, their logs and the messages in flight. A test explicitly
//! delivers, syncs, drops, crashes and advances time, or leaves that to [`Simulation::run`] or to a seed.
//!
//! Each step checks the machine's invariants and atomicity: all resources and clients see the same outcome.

#![allow(dead_code, reason = "each test file uses its part")]
#![allow(clippy::indexing_slicing, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{
    Address, Branch, CommitError, Config, Effect, Effects, Event, Frame, Gate, Input, IoSeq, LogWrite, Outcome, Phase,
    Protocol, Recovered, Request, ResourceOp, ResourceResponse, Role, TxnId, Vote,
};

/// A message in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Envelope<M> {
    pub(crate) from: Address,
    pub(crate) to: Address,
    pub(crate) msg: M,
}

/// One machine, its log, and what happens at its node.
struct Site<P: Protocol> {
    config: Arc<Config>,
    machine: Option<P>,
    gate: Gate<P::Msg>,
    /// What survives a crash.
    durable: Vec<Bytes>,
    last_seq: IoSeq,
    boot: u64,
    /// Writes that are not durable yet.
    writes: Vec<LogWrite>,
    answers: Vec<ResourceResponse>,
    vote: Vote,
    forced: usize,
}

/// All sites and the network between them.
pub(crate) struct Simulation<P: Protocol> {
    pub(crate) now: Nanos,
    sites: BTreeMap<Address, Site<P>>,
    pub(crate) wire: Vec<Envelope<P::Msg>>,
    /// The number of messages sent.
    pub(crate) sent: usize,
    /// The outcome that each resource applied.
    pub(crate) ends: BTreeMap<(TxnId, NodeId), BTreeSet<Outcome>>,
    pub(crate) replies: BTreeMap<TxnId, Vec<Result<Outcome, CommitError>>>,
    pub(crate) events: Vec<Event>,
    /// One line per step, for debugging.
    pub(crate) trace: Vec<String>,
    /// The blocked directions.
    pub(crate) cuts: BTreeSet<(NodeId, NodeId)>,
    /// The sites that have ever crashed.
    pub(crate) crashed: BTreeSet<Address>,
    /// Whether a mixed outcome is an error.
    pub(crate) is_atomic: bool,
    /// Resources do not complete a flush; the test does.
    pub(crate) holds_flushes: bool,
    pub(crate) steps: usize,
}

pub(crate) fn node(n: u64) -> NodeId {
    NodeId(n)
}

/// The coordinator's node in every test; participants are 1, 2, 3 …, acceptors 21, 22 …, leaders 31, 32 ….
pub(crate) const COORDINATOR: NodeId = NodeId(10);

pub(crate) fn c() -> Address {
    Address::coordinator(COORDINATOR)
}

pub(crate) fn p(n: u64) -> Address {
    Address::participant(NodeId(n))
}

pub(crate) fn a(n: u64) -> Address {
    Address::acceptor(NodeId(20 + n))
}

pub(crate) fn l(n: u64) -> Address {
    Address::leader(NodeId(30 + n))
}

pub(crate) fn txn(seq: u64) -> TxnId {
    TxnId::new(COORDINATOR, 1, seq)
}

pub(crate) fn request(txn: TxnId, participants: u64) -> Request {
    let branch = |n| Branch { node: NodeId(n), body: Bytes::from(format!("work of {n}")) };
    Request { txn, branches: (1..=participants).map(branch).collect() }
}

impl<P: Protocol> Simulation<P> {
    pub(crate) fn new(addresses: impl IntoIterator<Item = Address>, config: impl Fn(NodeId) -> Config) -> Self {
        let mut sim = Self {
            now: Nanos(1),
            sites: BTreeMap::new(),
            wire: Vec::new(),
            sent: 0,
            ends: BTreeMap::new(),
            replies: BTreeMap::new(),
            events: Vec::new(),
            trace: Vec::new(),
            cuts: BTreeSet::new(),
            crashed: BTreeSet::new(),
            is_atomic: true,
            holds_flushes: false,
            steps: 0,
        };
        for address in addresses {
            let site = Site {
                config: Arc::new(config(address.node)),
                machine: None,
                gate: Gate::default(),
                durable: Vec::new(),
                last_seq: IoSeq::NONE,
                boot: 0,
                writes: Vec::new(),
                answers: Vec::new(),
                vote: Vote::Yes,
                forced: 0,
            };
            sim.sites.insert(address, site);
            sim.start(address);
        }
        sim.sync_all();
        sim.forget_counts();
        sim
    }

    /// Resets the counters.
    pub(crate) fn forget_counts(&mut self) {
        self.sent = 0;
        self.sites.values_mut().for_each(|site| site.forced = 0);
    }

    pub(crate) fn forced(&self) -> usize {
        self.sites.values().map(|site| site.forced).sum()
    }

    pub(crate) fn forced_at(&self, at: Address) -> usize {
        self.sites[&at].forced
    }

    pub(crate) fn votes(&mut self, at: Address, vote: Vote) {
        self.site(at).vote = vote;
    }

    /// Records in the log at `at`.
    pub(crate) fn records(&self, at: Address) -> usize {
        self.sites[&at].durable.len()
    }

    pub(crate) fn machine(&self, at: Address) -> &P {
        self.sites[&at].machine.as_ref().expect("it is up")
    }

    pub(crate) fn is_up(&self, at: Address) -> bool {
        self.sites[&at].machine.is_some()
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.sites.keys().copied().collect()
    }

    /// How `txn` ends at `at`, as its machine shows.
    pub(crate) fn outcome(&self, at: Address, txn: TxnId) -> Option<Outcome> {
        self.machine(at).view().txn(txn).and_then(|view| view.outcome)
    }

    /// The outcome that the resource of `n` applied.
    pub(crate) fn told(&self, n: u64, txn: TxnId) -> Option<Outcome> {
        let told = self.ends.get(&(txn, NodeId(n)))?;
        assert_eq!(told.len(), 1, "the resource of {n} received both outcomes");
        told.first().copied()
    }

    pub(crate) fn input(&mut self, at: Address, input: Input<P::Msg>) {
        if !self.is_up(at) {
            return;
        }
        self.trace_line(at, &input);
        let (now, mut out) = (self.now, Effects::default());
        let Some(machine) = self.site(at).machine.as_mut() else { return };
        machine.step(now, input, &mut out);
        machine.check_invariants();
        self.steps += 1;
        self.execute(at, out);
        self.check();
    }

    /// Submits a commit request.
    pub(crate) fn commit(&mut self, request: Request) {
        let at = Address::coordinator(request.txn.coordinator);
        self.input(at, Input::Commit(request));
    }

    /// Delivers the first matching message; returns whether there was one.
    pub(crate) fn deliver_one(&mut self, fits: impl Fn(&Envelope<P::Msg>) -> bool) -> bool {
        match self.wire.iter().position(fits) {
            Some(index) => {
                let letter = self.wire.remove(index);
                self.arrive(letter);
                true
            }
            None => false,
        }
    }

    /// Delivers all messages that are now in flight between the two sites, in order.
    pub(crate) fn deliver(&mut self, from: Address, to: Address) {
        let letters: Vec<_> = self.take(|letter| letter.from == from && letter.to == to);
        assert!(!letters.is_empty(), "nothing on the way from {from:?} to {to:?}: {:#?}", self.wire);
        letters.into_iter().for_each(|letter| self.arrive(letter));
    }

    pub(crate) fn arrive(&mut self, letter: Envelope<P::Msg>) {
        if self.cuts.contains(&(letter.from.node, letter.to.node)) {
            return;
        }
        // Every message passes through the codec.
        let frame = Frame { from: letter.from, to: letter.to.role, msg: letter.msg };
        let read = Frame::decode::<P>(letter.from.node, frame.encode::<P>()).expect("its own bytes");
        assert_eq!(read, frame);
        self.input(letter.to, Input::Message { from: letter.from, msg: read.msg });
    }

    /// Removes the matching messages from the network.
    pub(crate) fn take(&mut self, fits: impl Fn(&Envelope<P::Msg>) -> bool) -> Vec<Envelope<P::Msg>> {
        let (taken, left) = std::mem::take(&mut self.wire).into_iter().partition(fits);
        self.wire = left;
        taken
    }

    /// Everything written at `at` is durable.
    pub(crate) fn sync(&mut self, at: Address) {
        let site = self.site(at);
        let writes = std::mem::take(&mut site.writes);
        let Some(last) = writes.last().map(|write| write.seq) else { return };
        for write in writes {
            if write.replaces {
                site.durable.clear();
            }
            site.durable.extend(write.records);
        }
        site.last_seq = last;
        let mut released = Vec::new();
        site.gate.persisted(last, &mut released);
        released.into_iter().for_each(|effect| self.perform(at, effect));
        self.input(at, Input::Persisted(last));
    }

    pub(crate) fn sync_all(&mut self) {
        for at in self.addresses() {
            self.sync(at);
        }
    }

    /// Completes the first pending call of the resource at `at`.
    pub(crate) fn answer(&mut self, at: Address) -> bool {
        if self.site(at).answers.is_empty() {
            return false;
        }
        let answer = self.site(at).answers.remove(0);
        self.input(at, Input::Resource(answer));
        true
    }

    /// Runs all steps that need no timeout, each machine's writes first.
    pub(crate) fn run(&mut self) {
        for _ in 0..100_000 {
            self.sync_all();
            let answered = self.addresses().into_iter().any(|at| self.answer(at));
            if !answered && !self.deliver_one(|_| true) && self.sites.values().all(|site| site.writes.is_empty()) {
                return;
            }
        }
        panic!("it never ends");
    }

    /// Time passes until the next timer at `at`.
    pub(crate) fn tick(&mut self, at: Address) {
        let deadline = self.machine(at).next_deadline();
        let deadline = deadline.unwrap_or_else(|| panic!("{at:?} has no timer"));
        self.now = self.now.max(deadline);
        self.input(at, Input::Timeout);
    }

    /// Time passes until the next timer anywhere; returns whether there is one.
    pub(crate) fn tick_next(&mut self) -> bool {
        let deadline = |site: &Site<P>| site.machine.as_ref().and_then(Protocol::next_deadline);
        let next = self.sites.iter().filter_map(|(at, site)| deadline(site).map(|time| (time, *at))).min();
        match next {
            Some((_, at)) => {
                self.tick(at);
                true
            }
            None => false,
        }
    }

    /// Crashes the machine, losing its unsynced writes.
    pub(crate) fn crash(&mut self, at: Address) {
        self.trace.push(format!("{at:?} crashes"));
        self.crashed.insert(at);
        let site = self.site(at);
        site.machine = None;
        site.writes.clear();
        site.answers.clear();
        site.gate = Gate::new(site.last_seq);
    }

    /// Restarts the machine from its log.
    pub(crate) fn start(&mut self, at: Address) {
        let now = self.now;
        let site = self.site(at);
        assert!(site.machine.is_none(), "{at:?} is up");
        site.boot += 1;
        site.gate = Gate::new(site.last_seq);
        let from = Recovered { records: site.durable.clone(), last_seq: site.last_seq, boot: site.boot };
        let mut out = Effects::default();
        let machine = P::recover(at.role, Arc::clone(&site.config), now, from, &mut out);
        let machine = machine.expect("its own log");
        machine.check_invariants();
        site.machine = Some(machine);
        self.trace.push(format!("{at:?} starts"));
        self.execute(at, out);
    }

    /// Partitions the two sides in both directions.
    pub(crate) fn cut(&mut self, left: &[NodeId], right: &[NodeId]) {
        for l in left {
            for r in right {
                self.cuts.insert((*l, *r));
                self.cuts.insert((*r, *l));
            }
        }
    }

    /// Whether any client or resource saw conflicting outcomes.
    pub(crate) fn mixed(&self) -> Option<TxnId> {
        let mut seen: BTreeMap<TxnId, BTreeSet<Outcome>> = BTreeMap::new();
        for ((txn, _), told) in &self.ends {
            seen.entry(*txn).or_default().extend(told);
        }
        for (txn, replies) in &self.replies {
            seen.entry(*txn).or_default().extend(replies.iter().filter_map(|reply| reply.clone().ok()));
        }
        seen.into_iter().find(|(_, outcomes)| outcomes.len() > 1).map(|(txn, _)| txn)
    }

    fn check(&self) {
        if self.is_atomic
            && let Some(txn) = self.mixed()
        {
            panic!("mixed outcome of {txn:?}\n{}", self.trace.join("\n"));
        }
    }

    fn site(&mut self, at: Address) -> &mut Site<P> {
        self.sites.get_mut(&at).expect("it exists")
    }

    fn execute(&mut self, at: Address, mut out: Effects<P::Msg>) {
        let mut released = Vec::new();
        self.site(at).gate.admit(&mut out, &mut released);
        released.into_iter().for_each(|effect| self.perform(at, effect));
    }

    fn perform(&mut self, at: Address, effect: Effect<P::Msg>) {
        match effect {
            Effect::Persist(write) => {
                let site = self.site(at);
                site.forced += usize::from(write.force);
                site.writes.push(write);
            }
            Effect::Send { to, msg, .. } => {
                self.sent += 1;
                if self.sites.contains_key(&to) {
                    self.wire.push(Envelope { from: at, to, msg });
                }
            }
            Effect::Resource { op, .. } => self.ask(at, op),
            Effect::Reply { txn, result, .. } => {
                self.trace.push(format!("{at:?} answers the client: {result:?}"));
                self.replies.entry(txn).or_default().push(result);
            }
            Effect::Event(event) => {
                self.trace.push(format!("{at:?} {event:?}"));
                self.events.push(event);
            }
            _ => {}
        }
    }

    fn ask(&mut self, at: Address, op: ResourceOp) {
        let vote = self.site(at).vote;
        let answer = match op {
            ResourceOp::Prepare { txn, .. } => {
                let redo = if vote == Vote::Yes { Bytes::from_static(b"redo") } else { Bytes::new() };
                ResourceResponse::Prepared { txn, vote, redo }
            }
            ResourceOp::Recover { txn, .. } => ResourceResponse::Recovered { txn, is_restored: true },
            ResourceOp::Finish { txn, outcome } => {
                self.trace.push(format!("{at:?} resource: {outcome:?}"));
                self.ends.entry((txn, at.node)).or_default().insert(outcome);
                ResourceResponse::Finished { txn, is_done: true }
            }
            ResourceOp::Flush if self.holds_flushes => return,
            ResourceOp::Flush => ResourceResponse::Flushed { is_done: true },
            op => panic!("unknown operation {op:?}"),
        };
        self.site(at).answers.push(answer);
    }

    fn trace_line(&mut self, at: Address, input: &Input<P::Msg>) {
        let line = match input {
            Input::Message { from, msg } => format!("{at:?} ◀ {from:?} {msg:?}"),
            Input::Persisted(_) | Input::Resource(_) => return,
            Input::Timeout => format!("{at:?} ⏰"),
            input => format!("{at:?} {input:?}"),
        };
        self.trace.push(line);
        if self.trace.len() > 20_000 {
            self.trace.drain(..10_000);
        }
    }
}

/// The faults that a seed may inject.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Faults {
    pub(crate) crashes: bool,
    pub(crate) loss: bool,
    pub(crate) early_timeouts: bool,
}

/// The coordinator announces a second outcome before the first is in its log, then crashes. It must recover both, so
/// its mark must not have let the others forget the first. `is_last` selects the message that makes it decide.
pub(crate) fn an_outcome_survives_until_the_mark_passes<P: Protocol>(
    sim: &mut Simulation<P>,
    is_last: impl Fn(&P::Msg, TxnId) -> bool,
) {
    let (first, second) = (txn(1), txn(2));
    sim.commit(request(first, 1));
    sim.commit(request(second, 1));
    run_but(sim, None, |msg| is_last(msg, first) || is_last(msg, second));
    // From here on the coordinator's disk is slow.
    for _ in 0..5 {
        run_but(sim, Some(c()), |msg| is_last(msg, second));
        sim.tick(c());
    }
    assert_eq!(sim.machine(c()).view().txn(first).map(|view| view.phase), Some(Phase::Finished));
    run_but(sim, Some(c()), |_| false);
    assert_eq!(sim.told(1, second), Some(Outcome::Commit));
    sim.crash(c());
    sim.start(c());
    heal(sim, &[1, 2].into());
    for txn in [first, second] {
        sim.replies.remove(&txn);
        sim.commit(request(txn, 1));
        heal(sim, &BTreeSet::new());
        assert_eq!(sim.replies.get(&txn), Some(&vec![Ok(Outcome::Commit)]), "{txn:?}");
    }
}

/// Like [`Simulation::run`], but messages that match `held` stay in flight, and the disk at `slow` is not synced.
pub(crate) fn run_but<P: Protocol>(sim: &mut Simulation<P>, slow: Option<Address>, held: impl Fn(&P::Msg) -> bool) {
    loop {
        let sites = sim.addresses();
        sites.iter().filter(|at| Some(**at) != slow).for_each(|at| sim.sync(*at));
        let answered = sites.into_iter().any(|at| sim.answer(at));
        if !answered && !sim.deliver_one(|letter| !held(&letter.msg)) {
            return;
        }
    }
}

/// A small generator: xorshift, enough for choices.
pub(crate) struct Choices(u64);

impl Choices {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % n
    }

    pub(crate) fn percent(&mut self, n: usize) -> bool {
        self.below(100) < n
    }
}

/// Injects faults for `steps`, then requires all sites to learn all outcomes in bounded time. Returns the outcomes.
pub(crate) fn chaos<P: Protocol>(
    sim: &mut Simulation<P>,
    seed: u64,
    steps: usize,
    transactions: u64,
    participants: u64,
    faults: Faults,
) -> Vec<Option<Outcome>> {
    let mut choices = Choices::new(seed);
    let coordinator = c();
    for at in sim.addresses().into_iter().filter(|at| at.role == Role::Participant) {
        if choices.percent(10) {
            sim.votes(at, if choices.percent(70) { Vote::No } else { Vote::ReadOnly });
        }
    }
    let mut begun = BTreeSet::new();
    for _ in 0..steps {
        let addresses = sim.addresses();
        let at = addresses[choices.below(addresses.len())];
        match choices.below(100) {
            0..50 if !sim.wire.is_empty() => {
                // Mostly in order; sometimes any, sometimes twice, sometimes never.
                let index = if choices.percent(60) { 0 } else { choices.below(sim.wire.len()) };
                let letter = sim.wire.remove(index);
                if faults.loss && choices.percent(5) {
                    continue;
                }
                if choices.percent(5) {
                    sim.wire.push(letter.clone());
                }
                sim.arrive(letter);
            }
            0..70 => sim.sync(at),
            70..85 => {
                sim.answer(at);
            }
            85..92 => {
                if begun.len() < transactions as usize || choices.percent(20) {
                    let seq = 1 + choices.below(transactions as usize) as u64;
                    begun.insert(seq);
                    if sim.is_up(coordinator) {
                        sim.commit(request(txn(seq), participants));
                    }
                }
            }
            92..96 => {
                if faults.early_timeouts {
                    sim.tick_next();
                } else if sim.wire.is_empty() {
                    sim.run();
                    sim.tick_next();
                }
            }
            96..98 if faults.crashes => {
                if sim.is_up(at) {
                    sim.crash(at);
                }
            }
            _ => {
                if !sim.is_up(at) {
                    sim.start(at);
                }
            }
        }
    }
    heal(sim, &begun)
}

/// Restarts all sites and stops message loss. Every site must learn the outcomes.
pub(crate) fn heal<P: Protocol>(sim: &mut Simulation<P>, begun: &BTreeSet<u64>) -> Vec<Option<Outcome>> {
    sim.cuts.clear();
    for at in sim.addresses() {
        if !sim.is_up(at) {
            sim.start(at);
        }
    }
    for _ in 0..2_000 {
        sim.run();
        let in_doubt = |at: &Address| {
            let view = sim.machine(*at).view();
            view.txns.iter().any(|txn| txn.outcome.is_none())
        };
        let watched = [Role::Participant, Role::Coordinator];
        let open = sim.addresses().into_iter().filter(|at| watched.contains(&at.role)).find(in_doubt);
        if open.is_none() {
            return begun.iter().map(|seq| sim.outcome(c(), txn(*seq))).collect();
        }
        if !sim.tick_next() {
            break;
        }
    }
    panic!("a participant is still in doubt\n{}", sim.trace.join("\n"));
}

/// The first seed in which the bug shows: `run` panics. `None` if it survives all of them.
#[cfg(feature = "mutants")]
pub(crate) fn killed_by(seeds: u64, run: impl Fn(u64) + std::panic::RefUnwindSafe) -> Option<u64> {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let found = (1..=seeds).find(|seed| std::panic::catch_unwind(|| run(*seed)).is_err());
    std::panic::set_hook(hook);
    found
}
