//! The state space of one transaction: its machines, their logs, and every message ever sent.
//!
//! Site states are immutable, and a site's steps depend only on its own state. Each distinct site state is therefore
//! interned, and its steps are memoized. A global state is just a few ids, so the search consists mostly of lookups.
//!
//! 1. **Network.** A message stays deliverable forever, which models loss, delay and duplication.
//!    ([`Network::Reliable`]: it is delivered once, or dies with its receiver.) A message that its receiver always
//!    ignores is not kept; [`GlobalState::check_ignored`] verifies this.
//! 2. **Writes.** A step's writes are durable with it, or the site is doomed: from the first write that is lost on
//!    nothing more becomes durable, until the site crashes. This chooses in advance every crash between a write and its
//!    completion: what does not wait for a lost write is still sent, and other sites may act between.
//! 3. **Crashes.** With messages that wait forever, a site that is down is one that is not scheduled, and coming back
//!    is one action: crash, then recovery from the log. Staying down permanently is judged where progress is: see 6. A
//!    doomed site skips steps that no other site can observe.
//! 4. **Eager steps.** Where messages wait forever, an extra message removes no behaviour: whatever can happen without
//!    it still can. So a step that only sends (a response or a retransmission), or only adds to a count of responses
//!    ([`Scope::adds_up`], [`Scope::is_inquiry`]), is taken together with the step before it.
//! 5. **Symmetry.** Participants that vote alike are interchangeable: a state is identified by its smallest hash under
//!    all renamings of participants.
//! 6. **Progress** is judged for every choice of sites that may be down permanently, their messages lost, wherever the
//!    others have delivered each other all that is deliverable: a run without further failures must decide, or must
//!    not, as the scope says. A state with a message still to deliver has a successor that is judged.
//! 7. A resource responds immediately; how it votes is drawn by the root. Each site has a clock of its own, which a
//!    timeout moves to its deadline: any order of timeouts is possible.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use triune_sim::Counters;
use triune_sim::explore;
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{
    Address, Branch, Config, Digest, Effect, Effects, Gate, Input, IoSeq, LogWrite, Outcome, Phase, Protocol,
    Recovered, Request, ResourceOp, ResourceResponse, Role, TxnId, Vote, Wire,
};

/// The coordinator's node.
pub const COORDINATOR: NodeId = NodeId(10);
/// The transaction.
pub const TXN: TxnId = TxnId::new(COORDINATOR, 1, 1);

/// The node of participant `n`, from 1: a number that is found again in the bytes of messages and records, where
/// renaming looks for it.
pub const fn participant(n: u8) -> NodeId {
    NodeId(u64::from_le_bytes([n, FILL, FILL, FILL, FILL, FILL, FILL, FILL]))
}

/// The delivery model, and when a timeout may fire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// Deliverable forever, once sent; perhaps never delivered. Timeouts at any time.
    Forever,
    /// Each message is delivered once if its receiver is alive. A site times out only on a crashed peer with no message
    /// in flight: a perfect failure detector. A restarted site retransmits under the same condition.
    Reliable,
}

/// What is searched.
pub struct Scope<P: Protocol> {
    pub sites: Vec<(Address, Arc<Config>)>,
    /// The roots: how each participant votes.
    pub votes: Vec<Vec<Vote>>,
    pub crashes: u8,
    /// How many of the crashes are followed by recovery.
    pub recoveries: u8,
    pub network: Network,
    /// Whether renaming participants changes nothing.
    pub is_symmetric: bool,
    /// Names the recovery attempt or ballot that a message belongs to, but for the first.
    pub attempt_of: fn(&P::Msg, Address) -> Option<u64>,
    /// How many of them there may be.
    pub attempts: u32,
    /// Whether a message can affect its receiver in any state.
    pub is_relevant: fn(&P::Msg, Role) -> bool,
    /// Whether receiving such a message without responding only adds to a count, and disables no behaviour.
    pub adds_up: fn(&P::Msg) -> bool,
    /// Whether a timeout that sends only such messages disables no behaviour.
    pub is_inquiry: fn(&P::Msg) -> bool,
    /// The required result of a run without further failures.
    pub progress: fn(&[Info]) -> Progress,
    /// Whether eager steps are disabled. There are then more states, and equal fingerprints imply equal successors.
    pub is_plain: bool,
}

/// The required result of a run without further failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Every live, prepared participant learns the outcome.
    MustDecide,
    /// Some live, prepared participant never learns the outcome.
    MustBlock,
    /// Progress is not checked.
    Any,
}

/// What the search knows of one site without its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Info {
    pub address: Address,
    pub is_alive: bool,
    pub has_crashed: bool,
    /// Prepared, without an outcome.
    pub is_in_doubt: bool,
    /// Has not voted, and does not know the outcome.
    pub has_yet_to_vote: bool,
    pub knows: Option<Outcome>,
}

/// How many of `role` are alive.
pub fn alive(infos: &[Info], role: Role) -> usize {
    infos.iter().filter(|info| info.is_alive && info.address.role == role).count()
}

/// The participants that are alive.
pub fn live_participants(infos: &[Info]) -> impl Iterator<Item = &Info> {
    infos.iter().filter(|info| info.is_alive && info.address.role == Role::Participant)
}

/// A message that has been sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Envelope<M> {
    from: Address,
    to: Address,
    msg: M,
}

/// An interned message with its metadata.
struct Posted<M> {
    letter: Envelope<M>,
    /// The indexes of its sender and its receiver.
    from: usize,
    to: usize,
    /// Its index among the messages to that receiver.
    number: usize,
    /// The bit of the attempt it belongs to.
    attempt: u64,
    names: [u128; RENAMINGS],
}

/// One site: a value.
#[derive(Clone)]
struct Site<P: Protocol> {
    machine: Option<P>,
    gate: Gate<P::Msg>,
    pending: Vec<LogWrite>,
    durable: Vec<Bytes>,
    last_seq: IoSeq,
    boot: u64,
    now: Nanos,
    vote: Vote,
    has_crashed: bool,
    /// Nothing becomes durable any more, until it crashes.
    is_doomed: bool,
    /// Every outcome that its resource has applied or its client has received: bit 0 abort, bit 1 commit.
    ever: u8,
}

/// An interned site state with its metadata.
struct Known<P: Protocol> {
    site: Rc<Site<P>>,
    info: Info,
    waits_for: Vec<Address>,
    is_armed: bool,
    names: [u128; RENAMINGS],
    /// Steps computed, by [`slot`].
    steps: Vec<u32>,
}

/// What a site may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Timeout,
    /// The client submits or retries its request. Coordinators only.
    Ask,
    /// Crash and, where messages wait forever, recovery.
    Crash,
    Recover,
    Deliver(u16),
}

/// The result of a step.
#[derive(Clone)]
struct Stepped {
    site: u32,
    sent: Rc<[u16]>,
    attempts: u64,
    writes: u8,
    adds: Adds,
}

/// Whether a step preserves all possible behaviours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Adds {
    /// The step may disable a behaviour.
    No,
    /// The step disables nothing, and is taken eagerly.
    Always,
    /// The step disables nothing, and matters only for the messages that it sends.
    Messages,
}

/// What all states of a search share.
struct Shared<P: Protocol> {
    scope: Scope<P>,
    renamings: Vec<BTreeMap<NodeId, NodeId>>,
    sites: RefCell<Vec<Known<P>>>,
    site_ids: RefCell<HashMap<(usize, u128), u32>>,
    letters: RefCell<Vec<Posted<P::Msg>>>,
    letter_ids: RefCell<HashMap<Envelope<P::Msg>, u16>>,
    numbers: RefCell<Vec<usize>>,
    /// Messages that are always ignored.
    ignored: RefCell<HashMap<Envelope<P::Msg>, usize>>,
    attempts: RefCell<Vec<u64>>,
    steps: RefCell<Vec<Stepped>>,
    /// Whether a run without failures from here decides.
    verdicts: RefCell<HashMap<u128, bool>>,
    seen: RefCell<BTreeMap<&'static str, u64>>,
    fair_steps: Cell<u64>,
    broken: RefCell<String>,
    /// Each site, down permanently.
    dead: RefCell<Vec<u32>>,
}

/// The global state, as the ids of interned site states and messages.
pub struct GlobalState<P: Protocol> {
    shared: Rc<Shared<P>>,
    sites: [u32; SITES_MAX],
    /// Sent (network forever), or in flight (reliable).
    letters: [u64; LETTER_WORDS],
    /// Attempts begun, a bit each.
    attempts: u64,
    crashes: u8,
    recoveries: u8,
    ever: u8,
    is_broken: bool,
    /// The state's hash under each renaming, updated incrementally.
    names: [u128; RENAMINGS],
}

impl<P: Protocol> Clone for GlobalState<P> {
    fn clone(&self) -> Self {
        Self { shared: Rc::clone(&self.shared), ..*self }
    }
}

/// One transition.
pub struct Action<P: Protocol> {
    shared: Rc<Shared<P>>,
    at: usize,
    step: Step,
    /// 0: its writes are durable; n: the first n − 1 of them are, and the site is doomed.
    doom: u8,
    stepped: u32,
    is_broken: bool,
}

impl<P: Protocol> fmt::Debug for Action<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_broken {
            return write!(f, "no further failures");
        }
        let at = self.shared.scope.sites[self.at].0;
        let text = match self.step {
            Step::Deliver(letter) => {
                let letters = self.shared.letters.borrow();
                let Envelope { from, msg, .. } = &letters[usize::from(letter)].letter;
                format!("{from:?} ─▶ {at:?}: {msg:?}")
            }
            step => format!("{at:?}: {step:?}"),
        };
        write!(f, "{}", readable(text))?;
        if self.doom > 0 {
            write!(f, " (durable writes: {}; it will crash)", self.doom - 1)?;
        }
        Ok(())
    }
}

/// The roots of a search: nothing has happened yet, and participants are about to vote in each of the ways given.
pub fn roots<P: Protocol>(scope: Scope<P>) -> Vec<GlobalState<P>> {
    let mut participants: Vec<NodeId> =
        scope.sites.iter().map(|(address, _)| *address).filter(is_participant).map(|a| a.node).collect();
    participants.sort_unstable();
    let renamings = if scope.is_symmetric { permutations(&participants) } else { vec![BTreeMap::new()] };
    assert!(scope.sites.len() <= SITES_MAX && renamings.len() <= RENAMINGS, "the model has no room for so many sites");
    let votes = scope.votes.clone();
    let numbers = vec![0; scope.sites.len()];
    let shared = Rc::new(Shared {
        scope,
        renamings,
        sites: RefCell::default(),
        site_ids: RefCell::default(),
        letters: RefCell::default(),
        letter_ids: RefCell::default(),
        numbers: RefCell::new(numbers),
        ignored: RefCell::default(),
        attempts: RefCell::default(),
        steps: RefCell::default(),
        verdicts: RefCell::default(),
        seen: RefCell::default(),
        fair_steps: Cell::new(0),
        broken: RefCell::default(),
        dead: RefCell::default(),
    });
    let dead = |at| shared.intern(at, Site { has_crashed: true, ..blank(Vote::Yes) });
    let dead = (0..shared.scope.sites.len()).map(dead).collect();
    *shared.dead.borrow_mut() = dead;
    votes.iter().map(|votes| GlobalState::root(&shared, votes)).collect()
}

fn is_participant(address: &Address) -> bool {
    address.role == Role::Participant
}

fn permutations(nodes: &[NodeId]) -> Vec<BTreeMap<NodeId, NodeId>> {
    let mut all = vec![Vec::new()];
    for node in nodes {
        let insert = |order: &Vec<NodeId>| {
            let order = order.clone();
            (0..=order.len()).map(move |at| {
                let mut longer = order.clone();
                longer.insert(at, *node);
                longer
            })
        };
        all = all.iter().flat_map(insert).collect();
    }
    all.into_iter().map(|order| nodes.iter().copied().zip(order).collect()).collect()
}

impl<P: Protocol> GlobalState<P> {
    fn root(shared: &Rc<Shared<P>>, votes: &[Vote]) -> Self {
        let mut sim = Self {
            shared: Rc::clone(shared),
            sites: [0; SITES_MAX],
            letters: [0; LETTER_WORDS],
            attempts: 0,
            crashes: shared.scope.crashes,
            recoveries: shared.scope.recoveries,
            ever: 0,
            is_broken: false,
            names: [0; RENAMINGS],
        };
        let mut votes = votes.iter();
        let mut first = Vec::new();
        for at in 0..shared.scope.sites.len() {
            let is_participant = is_participant(&shared.scope.sites[at].0);
            let vote = if is_participant { *votes.next().expect("a vote for each") } else { Vote::Yes };
            let mut run = Run::new(shared, at, blank(vote));
            run.recover();
            let stepped = run.end(0);
            sim.sites[at] = stepped.site;
            sim.rename(stepped.site, false);
            first.extend(stepped.sent.iter().copied());
        }
        sim.send(&first);
        sim.take_eager_steps(u16::MAX, [0; LETTER_WORDS]);
        sim
    }

    /// Adds a site to the state's hashes, or removes it.
    fn rename(&mut self, site: u32, goes: bool) {
        let sites = self.shared.sites.borrow();
        for (name, part) in self.names.iter_mut().zip(&sites[site as usize].names) {
            *name = if goes { name.wrapping_sub(*part) } else { name.wrapping_add(*part) };
        }
    }

    fn replace(&mut self, at: usize, site: u32) {
        self.rename(self.sites[at], true);
        self.rename(site, false);
        self.sites[at] = site;
        let sites = self.shared.sites.borrow();
        let Known { site, info, .. } = &sites[site as usize];
        self.ever |= site.ever;
        if !site.is_doomed {
            self.ever |= info.knows.map_or(0, bit);
        }
    }

    fn has(&self, letter: u16) -> bool {
        self.letters[usize::from(letter / 64)] & 1 << (letter % 64) != 0
    }

    fn post(&mut self, letter: u16, goes: bool) {
        if self.has(letter) != goes {
            return;
        }
        self.letters[usize::from(letter / 64)] ^= 1 << (letter % 64);
        let letters = self.shared.letters.borrow();
        let posted = &letters[usize::from(letter)];
        self.attempts |= posted.attempt;
        for (name, part) in self.names.iter_mut().zip(&posted.names) {
            *name = if goes { name.wrapping_sub(*part) } else { name.wrapping_add(*part) };
        }
    }

    fn send(&mut self, sent: &[u16]) {
        for letter in sent {
            let is_lost = self.is_reliable() && {
                let to = self.shared.letters.borrow()[usize::from(*letter)].to;
                !self.info(to).is_alive
            };
            if !is_lost {
                self.post(*letter, false);
            }
        }
    }

    fn is_reliable(&self) -> bool {
        self.shared.scope.network == Network::Reliable
    }

    fn count(&self) -> usize {
        self.shared.scope.sites.len()
    }

    fn info(&self, at: usize) -> Info {
        self.shared.sites.borrow()[self.sites[at] as usize].info
    }

    fn infos(&self) -> Vec<Info> {
        (0..self.count()).map(|at| self.info(at)).collect()
    }

    fn is_doomed(&self, at: usize) -> bool {
        self.shared.sites.borrow()[self.sites[at] as usize].site.is_doomed
    }

    fn on_the_way(&self) -> impl Iterator<Item = u16> + use<P> {
        self.letters.into_iter().zip(0_u16..).flat_map(|(mut word, n)| {
            std::iter::from_fn(move || {
                (word != 0).then(|| {
                    let bit = word.trailing_zeros();
                    word &= word - 1;
                    n * 64 + bit as u16
                })
            })
        })
    }

    /// What a site does, computed once.
    fn step(&self, at: usize, step: Step, doom: u8) -> u32 {
        let shared = &self.shared;
        let site = self.sites[at] as usize;
        let slot = slot(step, doom, |letter| shared.letters.borrow()[usize::from(letter)].number);
        if let Some(known) = shared.sites.borrow()[site].steps.get(slot).filter(|known| **known != UNKNOWN) {
            return *known;
        }
        let value = Rc::clone(&shared.sites.borrow()[site].site);
        let stepped = shared.compute(at, (*value).clone(), step, doom);
        let mut all = shared.steps.borrow_mut();
        all.push(stepped);
        let id = (all.len() - 1) as u32;
        let steps = &mut shared.sites.borrow_mut()[site].steps;
        if steps.len() <= slot {
            steps.resize(slot + 1, UNKNOWN);
        }
        steps[slot] = id;
        id
    }

    /// Whether the step changes anything.
    fn changes(&self, at: usize, step: Step, stepped: &Stepped) -> bool {
        stepped.site != self.sites[at]
            || (self.is_reliable() && matches!(step, Step::Deliver(_)))
            || stepped.sent.iter().any(|letter| !self.has(*letter))
    }

    fn is_in_scope(&self, stepped: &Stepped) -> bool {
        (self.attempts | stepped.attempts).count_ones() <= self.shared.scope.attempts
    }

    fn carry_out(&mut self, at: usize, step: Step, doom: u8, stepped: u32) {
        let shared = Rc::clone(&self.shared);
        let stepped = shared.steps.borrow()[stepped as usize].clone();
        if let Step::Deliver(letter) = step
            && self.is_reliable()
        {
            self.post(letter, true);
        }
        let was_doomed = self.is_doomed(at);
        self.crashes -= u8::from(step == Step::Crash && !was_doomed) + u8::from(doom > 0);
        let comes_back = step == Step::Recover || (step == Step::Crash && !self.is_reliable());
        self.recoveries -= u8::from(comes_back);
        self.replace(at, stepped.site);
        if step == Step::Crash && self.is_reliable() {
            for letter in self.on_the_way() {
                let to = self.shared.letters.borrow()[usize::from(letter)].to;
                if to == at {
                    self.post(letter, true);
                }
            }
        }
        self.send(&stepped.sent);
    }

    /// Takes all eager steps that the sites in `changed` have enabled. None was enabled in the state `before`.
    fn take_eager_steps(&mut self, mut changed: u16, mut before: [u64; LETTER_WORDS]) {
        while changed != 0 && !self.shared.scope.is_plain {
            let now = self.letters;
            let mut next = 0;
            for at in (0..self.count()).filter(|at| changed & 1 << at != 0) {
                if !self.is_reliable() && self.may_time_out(at) && self.answer(at, Step::Timeout) {
                    next |= 1 << at;
                }
            }
            for letter in self.on_the_way() {
                let at = self.shared.letters.borrow()[usize::from(letter)].to;
                let is_new = before[usize::from(letter / 64)] & 1 << (letter % 64) == 0;
                if (is_new || (changed | next) & 1 << at != 0) && self.answer(at, Step::Deliver(letter)) {
                    next |= 1 << at;
                }
            }
            (changed, before) = (next, now);
        }
    }

    fn answer(&mut self, at: usize, step: Step) -> bool {
        if !self.info(at).is_alive {
            return false; // it could not read its log: see `check`
        }
        let id = self.step(at, step, 0);
        let is_answer = {
            let steps = self.shared.steps.borrow();
            let stepped = &steps[id as usize];
            let is_worth_it = match stepped.adds {
                Adds::No => false,
                Adds::Always => self.changes(at, step, stepped),
                Adds::Messages => stepped.sent.iter().any(|letter| !self.has(*letter)),
            };
            is_worth_it && stepped.attempts & !self.attempts == 0
        };
        if is_answer {
            self.carry_out(at, step, 0, id);
        }
        is_answer
    }

    fn may_time_out(&self, at: usize) -> bool {
        let sites = self.shared.sites.borrow();
        let known = &sites[self.sites[at] as usize];
        if !self.is_reliable() || !known.is_armed {
            return known.is_armed;
        }
        let has_crashed = |address: &Address| {
            let place = self.shared.scope.sites.iter().position(|(site, _)| site == address);
            place.is_some_and(|place| sites[self.sites[place] as usize].info.has_crashed)
        };
        // A restarted site only repeats its inquiry.
        let is_back = known.info.has_crashed;
        self.letters == [0; LETTER_WORDS] && (is_back || known.waits_for.iter().any(has_crashed))
    }

    /// The canonical fingerprint: the smallest hash, combined with the remaining state.
    fn name(&self) -> u128 {
        let least = self.names[..self.shared.renamings.len()].iter().min().copied().unwrap_or_default();
        let rest = [self.crashes, self.recoveries, self.ever, u8::from(self.is_broken)].map(u32::from);
        let rest = rest.into_iter().fold(0_u32, |all, one| all << 8 | one);
        least.wrapping_mul(PRIME).wrapping_add(u128::from(rest)).wrapping_mul(PRIME)
    }

    fn hit(&self, what: &'static str) {
        *self.shared.seen.borrow_mut().entry(what).or_default() += 1;
    }

    /// What happened in the search, and how often.
    pub fn seen(&self) -> BTreeMap<&'static str, u64> {
        self.shared.seen.borrow().clone()
    }

    /// Different sites, steps computed, messages, steps of runs without failures.
    pub fn stats(&self) -> (usize, usize, usize, u64) {
        let shared = &*self.shared;
        let letters = shared.letters.borrow().len();
        (shared.sites.borrow().len(), shared.steps.borrow().len(), letters, shared.fair_steps.get())
    }

    /// Panics if a supposedly ignored message affects any visited state.
    pub fn check_ignored(&self) {
        let ignored: Vec<_> = self.shared.ignored.borrow().clone().into_iter().collect();
        let count = self.shared.sites.borrow().len();
        for (letter, to) in ignored {
            for id in 0..count {
                let (site, info) = {
                    let sites = self.shared.sites.borrow();
                    (Rc::clone(&sites[id].site), sites[id].info)
                };
                if info.address != letter.to || !info.is_alive {
                    continue;
                }
                let mut run = Run::new(&self.shared, to, (*site).clone());
                run.input(Input::Message { from: letter.from, msg: letter.msg.clone() });
                let stepped = run.end(0);
                assert_eq!((stepped.site, stepped.sent.len()), (id as u32, 0), "heeded after all: {letter:?}");
            }
        }
    }

    /// The possible deliveries, and for each receiver a bitmap of senders with pending messages.
    fn deliveries(&self, out: &mut Vec<Action<P>>) -> [u16; SITES_MAX] {
        let mut delivering = [0; SITES_MAX];
        for letter in self.on_the_way() {
            let (from, at) = {
                let letters = self.shared.letters.borrow();
                (letters[usize::from(letter)].from, letters[usize::from(letter)].to)
            };
            if self.info(at).is_alive && self.offer(at, Step::Deliver(letter), out) {
                delivering[at] |= 1 << from;
            }
        }
        delivering
    }

    /// Appends a step, if it changes anything and is in the scope, and its crashes in the middle.
    fn offer(&self, at: usize, step: Step, out: &mut Vec<Action<P>>) -> bool {
        let id = self.step(at, step, 0);
        let was_doomed = self.is_doomed(at);
        let (is_offered, writes) = {
            let steps = self.shared.steps.borrow();
            let stepped = &steps[id as usize];
            let is_pointless = !self.shared.scope.is_plain && stepped.adds == Adds::Messages;
            let is_unseen = was_doomed && step != Step::Crash && stepped.writes > 0 && !self.is_seen(stepped);
            (
                self.changes(at, step, stepped) && self.is_in_scope(stepped) && !is_pointless && !is_unseen,
                stepped.writes,
            )
        };
        let price = u8::from(step == Step::Crash && !was_doomed);
        if is_offered && price <= self.crashes {
            out.push(self.action(at, step, 0, id));
        }
        // A doomed site loses all its writes until it recovers.
        if (!was_doomed || step == Step::Crash) && price < self.crashes {
            for doom in 1..=writes {
                let id = self.step(at, step, doom);
                let is_offered = {
                    let steps = self.shared.steps.borrow();
                    let stepped = &steps[id as usize];
                    self.is_in_scope(stepped) && self.changes(at, step, stepped)
                };
                if is_offered {
                    out.push(self.action(at, step, doom, id));
                }
            }
        }
        is_offered
    }

    /// Whether another site can observe the step.
    fn is_seen(&self, stepped: &Stepped) -> bool {
        let ever = self.shared.sites.borrow()[stepped.site as usize].site.ever;
        ever & !self.ever != 0 || stepped.sent.iter().any(|letter| !self.has(*letter))
    }

    fn action(&self, at: usize, step: Step, doom: u8, stepped: u32) -> Action<P> {
        Action { shared: Rc::clone(&self.shared), at, step, doom, stepped, is_broken: false }
    }

    /// Checks progress in states where all deliverable messages have been delivered.
    fn check_progress(&self, delivering: &[u16; SITES_MAX]) -> Result<(), String> {
        let doomed = (0..self.count()).filter(|at| self.is_doomed(*at)).fold(0_u16, |mask, at| mask | 1 << at);
        if self.is_reliable() {
            let is_quiet = self.letters == [0; LETTER_WORDS] && doomed == 0;
            return if is_quiet { self.clone().check_fair_run() } else { Ok(()) };
        }
        let budget = u32::from(self.crashes);
        for more in 0..1_u16 << self.count() {
            let dead = more | doomed;
            // Each set once, and no more crashes than are left.
            if more & doomed != 0 || more.count_ones() > budget {
                continue;
            }
            let is_quiet = |at: usize| dead & 1 << at != 0 || delivering[at] & !dead == 0;
            if !(0..self.count()).all(is_quiet) {
                continue;
            }
            let mut sim = self.clone();
            sim.kill(dead);
            sim.check_fair_run()?;
        }
        Ok(())
    }

    /// Stops these sites permanently, and drops their state and messages.
    fn kill(&mut self, dead: u16) {
        for at in (0..self.count()).filter(|at| dead & 1 << at != 0) {
            let site = self.shared.dead.borrow()[at];
            self.replace(at, site);
        }
        for letter in self.on_the_way() {
            let from = self.shared.letters.borrow()[usize::from(letter)].from;
            if dead & 1 << from != 0 {
                self.post(letter, true);
            }
        }
    }

    fn check_fair_run(self) -> Result<(), String> {
        let judgement = (self.shared.scope.progress)(&self.infos());
        if judgement == Progress::Any {
            return Ok(());
        }
        let start = self.line();
        let shared = Rc::clone(&self.shared);
        let (decides, end) = self.fair_run();
        let hit = |what| *shared.seen.borrow_mut().entry(what).or_default() += 1;
        match (judgement, decides) {
            (Progress::MustDecide, true) => hit("decides without further failures"),
            (Progress::MustBlock, false) => hit("blocked"),
            (Progress::MustDecide, false) => {
                return Err(format!("no failure any more, and no decision: {start} ⇒ {end}"));
            }
            (_, _) => return Err(format!("decided where it was said to block: {start} ⇒ {end}")),
        }
        Ok(())
    }

    /// Whether every live, prepared participant learns the outcome if no more failures occur.
    fn fair_run(mut self) -> (bool, String) {
        let shared = Rc::clone(&self.shared);
        let (mut way, mut rounds, mut turn) = (Vec::new(), 0, 0);
        let decides = loop {
            let name = self.name();
            if let Some(known) = shared.verdicts.borrow().get(&name) {
                break *known;
            }
            way.push(name);
            if !self.infos().iter().any(|info| info.is_alive && info.is_in_doubt) {
                break true;
            }
            shared.fair_steps.set(shared.fair_steps.get() + 1);
            if let Some((at, step, id)) = self.first_delivery() {
                self.carry_out(at, step, 0, id);
                continue;
            }
            // Sites take turns, and idle ones are skipped.
            let all = (turn..self.count()).chain(0..turn);
            let next = all.filter(|at| self.info(*at).is_alive && self.may_time_out(*at)).find_map(|at| {
                let id = self.step(at, Step::Timeout, 0);
                let changes = self.changes(at, Step::Timeout, &shared.steps.borrow()[id as usize]);
                changes.then_some((at, id))
            });
            rounds += 1;
            match next {
                Some((at, id)) if rounds < FAIR_ROUNDS_MAX => {
                    turn = at + 1;
                    self.carry_out(at, Step::Timeout, 0, id);
                }
                _ => break false,
            }
        };
        // A run without a decision proves something only about its first state, because the order of turns may matter.
        way.truncate(if decides { way.len() } else { 1 });
        shared.verdicts.borrow_mut().extend(way.into_iter().map(|name| (name, decides)));
        (decides, self.line())
    }

    fn first_delivery(&self) -> Option<(usize, Step, u32)> {
        self.on_the_way().find_map(|letter| {
            let at = self.shared.letters.borrow()[usize::from(letter)].to;
            let step = Step::Deliver(letter);
            let id = self.info(at).is_alive.then(|| self.step(at, step, 0))?;
            let changes = self.changes(at, step, &self.shared.steps.borrow()[id as usize]);
            changes.then_some((at, step, id))
        })
    }

    fn line(&self) -> String {
        let sites = self.infos();
        let site = |info: &Info| {
            let how = match (info.is_alive, info.knows, info.is_in_doubt) {
                (false, ..) => "down",
                (_, Some(Outcome::Commit), _) => "commit",
                (_, Some(Outcome::Abort), _) => "abort",
                (_, None, true) => "in doubt",
                (_, None, false) => "–",
            };
            format!("{:?} {how}", info.address)
        };
        readable(sites.iter().map(site).collect::<Vec<_>>().join(", "))
    }
}

impl<P: Protocol> explore::World for GlobalState<P> {
    type Action = Action<P>;

    fn actions(&self, out: &mut Vec<Action<P>>) {
        if self.is_broken {
            return;
        }
        let delivering = self.deliveries(out);
        if let Err(message) = self.check_progress(&delivering) {
            *self.shared.broken.borrow_mut() = message;
            out.clear();
            out.push(Action { is_broken: true, ..self.action(0, Step::Timeout, 0, 0) });
            return;
        }
        for at in 0..self.count() {
            let info = self.info(at);
            if !info.is_alive {
                if self.recoveries > 0 {
                    self.offer(at, Step::Recover, out);
                }
                continue;
            }
            if self.may_time_out(at) {
                self.offer(at, Step::Timeout, out);
            }
            if info.address.role == Role::Coordinator {
                self.offer(at, Step::Ask, out);
            }
            if (self.crashes > 0 || self.is_doomed(at)) && (self.recoveries > 0 || self.is_reliable()) {
                self.offer(at, Step::Crash, out);
            }
        }
    }

    fn apply(&mut self, action: &Action<P>, _: &mut Counters) {
        if action.is_broken {
            self.is_broken = true;
            return;
        }
        let (before, letters) = (self.ever, self.letters);
        self.carry_out(action.at, action.step, action.doom, action.stepped);
        self.take_eager_steps(1 << action.at, letters);
        match action.step {
            Step::Crash if self.is_reliable() => self.hit("crash"),
            Step::Crash => self.hit("crash and recovery"),
            Step::Recover => self.hit("recovery"),
            Step::Timeout => self.hit("timeout"),
            Step::Ask | Step::Deliver(_) => {}
        }
        if action.doom > 0 {
            self.hit("write lost");
        }
        if self.ever & !before & 1 != 0 {
            self.hit("abort");
        }
        if self.ever & !before & 2 != 0 {
            self.hit("commit");
        }
    }

    fn fingerprint(&self) -> u128 {
        self.name()
    }

    fn check(&self) -> Result<(), String> {
        if self.is_broken {
            return Err(self.shared.broken.borrow().clone());
        }
        if self.ever & UNREADABLE != 0 {
            return Err("a machine cannot read its own log".to_owned());
        }
        if self.ever == 3 {
            return Err("mixed: committed here, aborted there".to_owned());
        }
        let sites = self.shared.sites.borrow();
        let votes_no = |site: &u32| sites[*site as usize].site.vote == Vote::No;
        if self.ever == 2 && self.sites[..self.count()].iter().any(votes_no) {
            return Err("committed despite a no vote".to_owned());
        }
        Ok(())
    }

    fn show(&self) -> String {
        self.line()
    }
}

impl<P: Protocol> Shared<P> {
    fn compute(self: &Rc<Self>, at: usize, site: Site<P>, step: Step, doom: u8) -> Stepped {
        let before = self.intern(at, site.clone());
        let mut run = Run::new(self, at, site);
        match step {
            Step::Deliver(letter) => {
                let Envelope { from, msg, .. } = self.letters.borrow()[usize::from(letter)].letter.clone();
                run.input(Input::Message { from, msg });
            }
            Step::Timeout => {
                let due = run.site.machine.as_ref().and_then(|machine| machine.next_deadline());
                run.site.now = run.site.now.max(due.expect("only an armed timer fires"));
                run.input(Input::Timeout);
            }
            Step::Ask => {
                let nodes = self.scope.sites.iter().map(|(address, _)| *address).filter(is_participant);
                let branches = nodes.map(|address| Branch { node: address.node, body: Bytes::new() }).collect();
                run.input(Input::Commit(Request { txn: TXN, branches }));
            }
            Step::Crash => {
                run.crash();
                if self.scope.network == Network::Forever {
                    run.recover();
                }
            }
            Step::Recover => run.recover(),
        }
        let mut stepped = run.end(doom);
        stepped.adds = self.adds(before, step, &stepped);
        stepped
    }

    fn adds(&self, before: u32, step: Step, stepped: &Stepped) -> Adds {
        let letters = self.letters.borrow();
        let sent = || stepped.sent.iter().map(|letter| &letters[usize::from(*letter)].letter.msg);
        let only_sends = stepped.site == before;
        let is_reliable = self.scope.network == Network::Reliable;
        match step {
            _ if stepped.writes > 0 => Adds::No,
            // No timeout precedes its delivery, and a crash forgets it, so its timing is irrelevant.
            Step::Deliver(letter) if is_reliable => {
                let adds_up = (self.scope.adds_up)(&letters[usize::from(letter)].letter.msg);
                if adds_up && stepped.sent.is_empty() && !only_sends { Adds::Always } else { Adds::No }
            }
            Step::Timeout if is_reliable => Adds::No,
            Step::Deliver(_) | Step::Timeout if only_sends => Adds::Always,
            Step::Deliver(letter) if stepped.sent.is_empty() => {
                let adds_up = (self.scope.adds_up)(&letters[usize::from(letter)].letter.msg);
                // A leader may also learn the participants from it, which is more than adding to a count.
                let is_ignorant = || {
                    let sites = self.sites.borrow();
                    let Known { site, info, .. } = &sites[before as usize];
                    info.address.role == Role::Leader && format!("{:?}", site.machine).contains("participants: []")
                };
                if adds_up && !is_ignorant() { Adds::Always } else { Adds::No }
            }
            Step::Timeout if !stepped.sent.is_empty() && sent().all(self.scope.is_inquiry) => Adds::Messages,
            _ => Adds::No,
        }
    }

    fn intern(&self, at: usize, site: Site<P>) -> u32 {
        let address = self.scope.sites[at].0;
        let own = site.name(address, &BTreeMap::new());
        if let Some(id) = self.site_ids.borrow().get(&(at, own)) {
            return *id;
        }
        let mut names = [0; RENAMINGS];
        for (name, renaming) in names.iter_mut().zip(&self.renamings) {
            *name = site.name(address, renaming);
        }
        let view = site.machine.as_ref().map(|machine| machine.view());
        let txn = view.as_ref().and_then(|view| view.txn(TXN));
        let knows = txn.and_then(|txn| txn.outcome);
        let is_participant = is_participant(&address);
        let info = Info {
            address,
            is_alive: site.machine.is_some(),
            has_crashed: site.has_crashed,
            is_in_doubt: knows.is_none() && is_participant && txn.is_some_and(|txn| txn.phase.is_in_doubt()),
            has_yet_to_vote: site.machine.is_some()
                && knows.is_none()
                && is_participant
                && txn.is_none_or(|txn| txn.phase == Phase::Working),
            knows,
        };
        let waits_for = txn.map(|txn| txn.waits_for.clone()).unwrap_or_default();
        let is_armed = site.machine.as_ref().is_some_and(|machine| machine.next_deadline().is_some());
        let mut sites = self.sites.borrow_mut();
        sites.push(Known { site: Rc::new(site), info, waits_for, is_armed, names, steps: Vec::new() });
        let id = (sites.len() - 1) as u32;
        self.site_ids.borrow_mut().insert((at, own), id);
        id
    }
}

/// A site that has never been up.
fn blank<P: Protocol>(vote: Vote) -> Site<P> {
    Site {
        machine: None,
        gate: Gate::default(),
        pending: Vec::new(),
        durable: Vec::new(),
        last_seq: IoSeq::NONE,
        boot: 0,
        now: Nanos(1),
        vote,
        has_crashed: false,
        is_doomed: false,
        ever: 0,
    }
}

impl<P: Protocol> Site<P> {
    /// The numbers of writes are left out: machines compare them only with each other, and say in their digests how.
    fn name(&self, address: Address, renaming: &BTreeMap<NodeId, NodeId>) -> u128 {
        let mut to = Digest::with_names(renaming);
        to.address(address);
        to.bool(self.machine.is_some());
        if let Some(machine) = &self.machine {
            machine.digest(&mut to);
        }
        let mut bytes = |bytes: &[u8]| to.bytes(&renamed(bytes, renaming));
        self.durable.iter().for_each(|record| bytes(record));
        // A lost write blocks its gate queue permanently, so only the set of blocked queues matters.
        let shut: BTreeSet<Option<Address>> = self.gate.waiting().map(receiver).collect();
        to.unordered(shut, |to, receiver| match receiver {
            Some(address) => to.address(address),
            None => to.u64(1),
        });
        // The boot number matters only to roles that put it in ids or ballots.
        to.u64(if address.role == Role::Participant || address.role == Role::Acceptor { 0 } else { self.boot });
        to.u64(self.vote as u64);
        to.u64(u64::from(self.ever));
        to.bool(self.has_crashed);
        to.bool(self.is_doomed);
        to.finish()
    }
}

/// Another machine; the resource and the client show in what happened.
const fn receiver<M>(effect: &Effect<M>) -> Option<Address> {
    match effect {
        Effect::Send { to, .. } => Some(*to),
        _ => None,
    }
}

/// The bytes with participants renamed; lists of them are sets, and sorted again.
fn renamed(bytes: &[u8], renaming: &BTreeMap<NodeId, NodeId>) -> Vec<u8> {
    let node_at = |at: usize| {
        let word: [u8; 8] = bytes.get(at..at + 8)?.try_into().ok()?;
        renaming.get(&NodeId(u64::from_le_bytes(word))).copied()
    };
    let (mut out, mut at) = (Vec::with_capacity(bytes.len()), 0);
    while at < bytes.len() {
        let mut run: Vec<NodeId> = std::iter::successors(Some(at), |at| Some(at + 8)).map_while(node_at).collect();
        if run.is_empty() {
            out.push(bytes[at]);
            at += 1;
        }
        at += 8 * run.len();
        run.sort_unstable();
        run.iter().for_each(|node| out.extend(node.0.to_le_bytes()));
    }
    out
}

/// Participants by their numbers.
fn readable(mut text: String) -> String {
    for n in 1..=9 {
        let node = participant(n).0;
        text = text.replace(&format!("{node:x}"), &n.to_string()).replace(&node.to_string(), &n.to_string());
    }
    text
}

/// Where a step is remembered.
fn slot(step: Step, doom: u8, number: impl Fn(u16) -> usize) -> usize {
    let place = match step {
        Step::Timeout => 0,
        Step::Ask => 1,
        Step::Crash => 2,
        Step::Recover => 3,
        Step::Deliver(letter) => 4 + number(letter),
    };
    assert!(doom < DOOMS, "a step with more writes than the model has room for");
    place * usize::from(DOOMS) + usize::from(doom)
}

/// One step of one site in progress.
struct Run<'a, P: Protocol> {
    shared: &'a Rc<Shared<P>>,
    at: usize,
    address: Address,
    site: Site<P>,
    sent: Vec<u16>,
}

impl<'a, P: Protocol> Run<'a, P> {
    fn new(shared: &'a Rc<Shared<P>>, at: usize, site: Site<P>) -> Self {
        let address = shared.scope.sites[at].0;
        Self { shared, at, address, site, sent: Vec::new() }
    }

    fn input(&mut self, input: Input<P::Msg>) {
        let mut effects = Effects::default();
        let now = self.site.now;
        self.site.machine.as_mut().expect("only a running site gets input").step(now, input, &mut effects);
        self.carry_out(effects);
    }

    fn carry_out(&mut self, mut effects: Effects<P::Msg>) {
        let mut released = Vec::new();
        self.site.gate.admit(&mut effects, &mut released);
        self.release(released);
        if let Some(machine) = &self.site.machine {
            machine.check_invariants();
        }
    }

    fn release(&mut self, released: Vec<Effect<P::Msg>>) {
        for effect in released {
            match effect {
                Effect::Persist(write) => self.site.pending.push(write),
                Effect::Send { to, msg, .. } => self.send(to, msg),
                Effect::Resource { op, .. } => {
                    let answer = self.answer(&op);
                    self.input(Input::Resource(answer));
                }
                Effect::Reply { result: Ok(outcome), .. } => self.site.ever |= bit(outcome),
                Effect::Reply { .. } | Effect::Resolved { .. } | Effect::Event(_) => {}
                _ => unreachable!("an effect the model does not know"),
            }
        }
    }

    fn answer(&mut self, op: &ResourceOp) -> ResourceResponse {
        match op {
            ResourceOp::Prepare { txn, .. } => {
                ResourceResponse::Prepared { txn: *txn, vote: self.site.vote, redo: Bytes::new() }
            }
            ResourceOp::Recover { txn, .. } => ResourceResponse::Recovered { txn: *txn, is_restored: true },
            ResourceOp::Finish { txn, outcome } => {
                self.site.ever |= bit(*outcome);
                ResourceResponse::Finished { txn: *txn, is_done: true }
            }
            ResourceOp::Flush => ResourceResponse::Flushed { is_done: true },
            _ => unreachable!("an operation the model does not know"),
        }
    }

    fn send(&mut self, to: Address, msg: P::Msg) {
        let shared = &**self.shared;
        let Some(place) = shared.scope.sites.iter().position(|(address, _)| *address == to) else { return };
        let attempt = (shared.scope.attempt_of)(&msg, self.address);
        let is_relevant = (shared.scope.is_relevant)(&msg, to.role);
        let letter = Envelope { from: self.address, to, msg };
        if !is_relevant {
            shared.ignored.borrow_mut().insert(letter, place);
            return;
        }
        let mut ids = shared.letter_ids.borrow_mut();
        let id = *ids.entry(letter).or_insert_with_key(|letter| {
            let mut letters = shared.letters.borrow_mut();
            let mut names = [0; RENAMINGS];
            for (name, renaming) in names.iter_mut().zip(&shared.renamings) {
                let mut digest = Digest::with_names(renaming);
                digest.address(letter.from);
                digest.address(letter.to);
                digest.bytes(&renamed(&letter.msg.to_bytes(), renaming));
                *name = digest.finish();
            }
            let number = &mut shared.numbers.borrow_mut()[place];
            let attempt = attempt.map_or(0, |attempt| {
                let mut attempts = shared.attempts.borrow_mut();
                let bit = attempts.iter().position(|known| *known == attempt).unwrap_or_else(|| {
                    attempts.push(attempt);
                    attempts.len() - 1
                });
                assert!(bit < 64, "more attempts than the model has room for");
                1 << bit
            });
            letters.push(Posted { letter: letter.clone(), from: self.at, to: place, number: *number, attempt, names });
            *number += 1;
            assert!(letters.len() <= LETTER_WORDS * 64, "more different messages than the model has room for");
            (letters.len() - 1) as u16
        });
        self.sent.push(id);
    }

    fn sync_one(&mut self) {
        let write = self.site.pending.remove(0);
        if write.replaces {
            self.site.durable.clear();
        }
        self.site.durable.extend(write.records);
        self.site.last_seq = write.seq;
        let mut released = Vec::new();
        self.input(Input::Persisted(write.seq));
        self.site.gate.persisted(write.seq, &mut released);
        self.release(released);
    }

    fn crash(&mut self) {
        self.site.machine = None;
        self.site.pending.clear();
        self.site.gate = Gate::new(self.site.last_seq);
        self.site.has_crashed = true;
        self.site.is_doomed = false;
        self.site.now = Nanos(1);
    }

    fn recover(&mut self) {
        self.site.boot += 1;
        let from = Recovered { records: self.site.durable.clone(), last_seq: self.site.last_seq, boot: self.site.boot };
        let mut effects = Effects::default();
        let config = Arc::clone(&self.shared.scope.sites[self.at].1);
        let machine = P::recover(self.address.role, config, self.site.now, from, &mut effects);
        match machine {
            Ok(machine) => {
                self.site.machine = Some(machine);
                self.site.gate = Gate::new(self.site.last_seq);
                self.carry_out(effects);
            }
            Err(_) => self.site.ever |= UNREADABLE,
        }
    }

    /// With `doom` the first `doom` − 1 writes become durable, and no other; else all do, if the site is not doomed.
    fn end(mut self, doom: u8) -> Stepped {
        let (mut writes, durable_max) = (0, if doom > 0 { doom - 1 } else { u8::MAX });
        while !self.site.is_doomed && !self.site.pending.is_empty() && writes < durable_max {
            self.sync_one();
            writes += 1;
        }
        self.site.is_doomed |= doom > 0;
        let was_doomed = self.site.is_doomed && doom == 0;
        writes += if was_doomed { u8::try_from(self.site.pending.len()).unwrap() } else { 0 };
        self.site.pending.clear();
        let site = self.shared.intern(self.at, self.site);
        let mut sent = self.sent;
        sent.sort_unstable();
        sent.dedup();
        let letters = self.shared.letters.borrow();
        let attempts = sent.iter().fold(0, |all, letter| all | letters[usize::from(*letter)].attempt);
        Stepped { site, sent: sent.into(), attempts, writes, adds: Adds::No }
    }
}

const fn bit(outcome: Outcome) -> u8 {
    match outcome {
        Outcome::Abort => 1,
        Outcome::Commit => 2,
    }
}

/// A flag in [`Site::ever`], in addition to the outcomes.
const UNREADABLE: u8 = 4;
/// Seven of the eight bytes of a participant's node.
const FILL: u8 = 0x5a;
/// The maximum number of sites.
const SITES_MAX: usize = 9;
/// The size of the message bitmap, in 64-bit words.
const LETTER_WORDS: usize = 16;
/// Renamings of three participants.
const RENAMINGS: usize = 6;
/// Ways a step may end: durable, or doomed after so many writes.
const DOOMS: u8 = 6;
/// A step not computed yet.
const UNKNOWN: u32 = u32::MAX;
/// A run without failures that has not decided after this many timeouts never will.
const FAIR_ROUNDS_MAX: usize = 100;
/// Odd, so that multiplying loses nothing.
const PRIME: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
