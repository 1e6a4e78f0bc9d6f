//! A small cluster as a value to be searched: production replicas behind their gates, disks with a written and a
//! durable part, a network, and what the observer remembers. [`Explored`] supplies everything protocol-specific.
//!
//! - **Network.** Without sessions: a set of messages, each deliverable forever: loss is a message not delivered, a
//!   copy one delivered twice, and any order is possible. With sessions: queues; a session may break with all that is
//!   in flight in it, and a single message may be rejected by the transport, which shows only where a later one
//!   arrives. A message is dropped once it can change nothing any more: a response in an epoch older than what the
//!   receiver's disk knows.
//! - **Disk.** A write completes immediately, or the disk hangs before it ([`Step::hangs`]): then no write completes
//!   until the crash, which keeps any number of those that wait and loses the others. A write that is late but
//!   completes before the crash is not searched: only what waits for it is late (the sends it gates, the leader's own
//!   vote and share of a commit), and the network can be as late with these or with what caused the write. The replica
//!   starts again from its disk immediately (to be down is to be sent nothing); what of its messages was to arrive
//!   arrived before the crash, or not. Applying and reading entries back are done immediately.
//! - **Time.** Each member has its own, and it advances only by three actions: `Timeout` lets the longest election
//!   timeout pass and fires it, `Heartbeat` fires a leader's timer after 600 ms (so that what it sent looks stalled),
//!   `Quiet` after all contacts have expired. A vote asked of a member that just heard from a leader comes soon or
//!   late. With [`Clock::Shared`], `Advance` moves all clocks instead, and `Timer` fires what is due.
//! - **Symmetry.** States that differ only in a permutation of the members are merged, unless node ids affect
//!   behaviour.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use triune_consensus::invariants::{Observer, State};
use triune_consensus::{
    AdminId, AdminOp, Config, ConfigChange, Configuration, Effect, Effects, Entry, Epoch, Index, Input, IoSeq,
    Position, Proposal, ProposalId, ReadId, Role, StateHash,
};
use triune_sim::Counters;
use triune_sim::explore;
use triune_transport::{Channel, GroupId, Lane, LinkSession, Nanos, NodeId};

use crate::explored::{Category, Explored};
use crate::fold;
use crate::member::{LONG, Member, Members};
use crate::network::{InFlight, Net};
use crate::scope::{Budget, Clock, Scope};

/// Shorter than the minimum election timeout, and longer than a leader's retransmission timeout.
const BEAT: Nanos = Nanos::from_millis(600);
/// The step of a shared clock. A lease of 250 ms outlasts one step, and expires during the second.
const ADVANCE: Nanos = Nanos::from_millis(150);
/// The heartbeat intervals in which [`Cluster::leased`] elects its leader. The last one begins an election round of
/// Paxos, so that the fewest rounds fall into the search.
const WARM_UP_HEARTBEATS: usize = 31;

/// An event, and whether the member's disk hangs during it.
pub struct Step<M> {
    action: Action<M>,
    /// After this many more writes, until the crash.
    hangs: Option<u8>,
}

impl<M> From<Action<M>> for Step<M> {
    fn from(action: Action<M>) -> Self {
        Self { action, hangs: None }
    }
}

impl<M: fmt::Debug> fmt::Debug for Step<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.action.fmt(f)?;
        self.hangs.map_or(Ok(()), |writes| write!(f, " (its disk hangs after {writes} writes)"))
    }
}

/// Something that may happen.
pub enum Action<M> {
    /// The election timeout of a member.
    Timeout(NodeId),
    /// A leader's timer, after recent contact with its followers.
    Heartbeat(NodeId),
    /// A leader's timer after a long silence.
    Quiet(NodeId),
    /// The shared clock advances.
    Advance,
    /// A timer that is due by the shared clock.
    Timer(NodeId),
    /// A follower gets a false crash hint about its leader.
    Hint(NodeId),
    /// The oldest write of a slow disk completes.
    Durable(NodeId),
    Propose(NodeId),
    Read(NodeId),
    Change(NodeId, usize),
    /// A member loses power, and with it all but this many of the writes that wait; it starts again.
    Crash(NodeId, usize),
    /// The session of the frames from the second to the first ends, and the next begins.
    Break(NodeId, NodeId),
    /// A message arrives. `late` means long after the receiver's last contact. `rejected` is the number of earlier
    /// messages in its queue that the transport dropped without ending the session.
    Deliver {
        flying: Rc<InFlight<M>>,
        late: bool,
        rejected: u8,
    },
}

impl<M> Clone for Action<M> {
    fn clone(&self) -> Self {
        match self {
            Self::Timeout(node) => Self::Timeout(*node),
            Self::Heartbeat(node) => Self::Heartbeat(*node),
            Self::Quiet(node) => Self::Quiet(*node),
            Self::Advance => Self::Advance,
            Self::Timer(node) => Self::Timer(*node),
            Self::Hint(node) => Self::Hint(*node),
            Self::Durable(node) => Self::Durable(*node),
            Self::Propose(node) => Self::Propose(*node),
            Self::Read(node) => Self::Read(*node),
            Self::Change(node, change) => Self::Change(*node, *change),
            Self::Crash(node, kept) => Self::Crash(*node, *kept),
            Self::Break(to, from) => Self::Break(*to, *from),
            Self::Deliver { flying, late, rejected } => {
                Self::Deliver { flying: Rc::clone(flying), late: *late, rejected: *rejected }
            }
        }
    }
}

impl<M: fmt::Debug> fmt::Debug for Action<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timeout(node) => write!(f, "timeout of {node:?}"),
            Self::Heartbeat(node) => write!(f, "timer of leader {node:?}"),
            Self::Quiet(node) => write!(f, "timer of leader {node:?} after a long silence"),
            Self::Advance => write!(f, "all clocks advance"),
            Self::Timer(node) => write!(f, "timer of {node:?}"),
            Self::Hint(node) => write!(f, "crash hint at {node:?}"),
            Self::Durable(node) => write!(f, "write of {node:?} completes"),
            Self::Propose(node) => write!(f, "proposal at {node:?}"),
            Self::Read(node) => write!(f, "read at {node:?}"),
            Self::Change(node, change) => write!(f, "change {change} asked of {node:?}"),
            Self::Crash(node, kept) => write!(f, "crash of {node:?}, {kept} writes survive"),
            Self::Break(to, from) => write!(f, "the link {from:?} → {to:?} breaks"),
            Self::Deliver { flying, late, rejected } => {
                let late = if *late { " (late)" } else { "" };
                let rejected = if *rejected > 0 { format!(" (behind {rejected} rejected)") } else { String::new() };
                write!(f, "{:?} → {:?}{late}{rejected}: {:?}", flying.from, flying.to, flying.msg)
            }
        }
    }
}

impl<M> Action<M> {
    /// The member it happens to, or `None` if it happens to all.
    fn target(&self) -> Option<NodeId> {
        match self {
            Self::Timeout(node)
            | Self::Heartbeat(node)
            | Self::Quiet(node)
            | Self::Timer(node)
            | Self::Hint(node)
            | Self::Durable(node)
            | Self::Propose(node)
            | Self::Read(node)
            | Self::Change(node, _)
            | Self::Crash(node, _)
            | Self::Break(node, _) => Some(*node),
            Self::Deliver { flying, .. } => Some(flying.to),
            Self::Advance => None,
        }
    }
}

/// What never changes in a search.
pub struct Frame<S: Explored> {
    pub scope: Scope,
    pub nodes: Vec<NodeId>,
    pub orders: Vec<Vec<NodeId>>,
    formed: Configuration,
    known: RefCell<Known<S>>,
}

/// Interns the members and observers that many states share. They are looked up by fingerprint, never iterated.
struct Known<S: Explored> {
    members: HashMap<(NodeId, u128), Rc<Member<S>>>,
    observers: HashMap<u128, Rc<Observer<S>>>,
}

impl<S: Explored> Frame<S> {
    pub fn config(&self, node: NodeId, boot: u64) -> Config {
        let cfg = Config { read: self.scope.read, ..Config::new(GroupId(0), node, boot) };
        #[cfg(feature = "mutants")]
        let cfg = Config { mutant: self.scope.mutant, ..cfg };
        cfg
    }

    pub fn formed(&self, node: NodeId) -> Option<Configuration> {
        (node.0 <= self.scope.voters).then(|| self.formed.clone())
    }

    /// Whether the time of the last contact matters in this scope.
    fn ticks(&self) -> bool {
        self.scope.budget.beats > 0
    }
}

/// A reader that waits, and what was applied anywhere when it came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reader {
    id: ReadId,
    at: NodeId,
    began_at: Index,
}

/// The cluster.
#[derive(Clone)]
pub struct Cluster<S: Explored> {
    pub frame: Rc<Frame<S>>,
    pub members: Members<S>,
    net: Rc<Net<S::Msg>>,
    observer: Rc<Observer<S>>,
    left: Budget,
    /// Bit n: change n was asked.
    asked: u32,
    readers: Vec<Reader>,
    /// The epoch of the first leader, if the search ends with the election of its successor.
    leased_epoch: Option<Epoch>,
}

impl<S: Explored> Cluster<S> {
    /// The cluster before anything happened: all are connected.
    pub fn new(scope: Scope) -> Self {
        let nodes = scope.nodes();
        let formed = Configuration::of((1..=scope.voters).map(NodeId));
        let orders = if S::RANKED { vec![scope.nodes()] } else { scope.orders() };
        let left = scope.budget;
        let known = RefCell::new(Known { members: HashMap::new(), observers: HashMap::new() });
        let frame = Rc::new(Frame { scope, nodes, orders, formed, known });
        let members = frame.nodes.iter().map(|node| Rc::new(Member::new(&frame, *node))).collect();
        let mut cluster = Self {
            frame,
            members: Members(members),
            net: Rc::default(),
            observer: Rc::default(),
            left,
            asked: 0,
            readers: Vec::new(),
            leased_epoch: None,
        };
        let mut seen = Counters::new();
        for to in cluster.frame.nodes.clone().into_iter().filter(|_| S::NEEDS_SESSIONS) {
            cluster.others(to).into_iter().for_each(|from| cluster.connect(to, from, false, &mut seen));
            cluster.settle(to, None, &mut seen);
        }
        cluster
    }

    /// The cluster with this leader, everything committed and applied everywhere, and nothing in flight.
    pub fn led_by(scope: Scope, leader: NodeId) -> Self {
        let mut cluster = Self::new(scope);
        let budget = std::mem::replace(&mut cluster.left, Budget { elections: 1, ..Budget::default() });
        let mut seen = Counters::new();
        explore::World::apply(&mut cluster, &Action::Timeout(leader).into(), &mut seen);
        cluster.deliver_all(&mut seen);
        let state = cluster.members.at(leader).replica.state();
        let voters = cluster.members.0.iter().take(cluster.frame.scope.voters as usize);
        let settled = voters.into_iter().all(|member| member.applied == state.last.index);
        assert!(settled && state.role == Role::Leader, "{}", explore::World::show(&cluster));
        cluster.left = budget;
        cluster.frame.nodes.clone().into_iter().for_each(|node| cluster.refresh(node));
        cluster
    }

    /// The cluster with a leader that has just renewed its lease, and nothing in flight. Its timers have run as in
    /// production, so the scope needs pre-votes and heartbeats.
    pub fn leased(scope: Scope) -> Self {
        let mut cluster = Self::new(scope);
        let frame = Rc::clone(&cluster.frame);
        let heartbeat = frame.config(NodeId(1), 1).heartbeat;
        let mut seen = Counters::new();
        for _ in 0..WARM_UP_HEARTBEATS {
            cluster.advance(heartbeat);
            for &node in &frame.nodes {
                cluster.step(node, Input::Timeout, &mut seen);
                cluster.settle(node, None, &mut seen);
                cluster.deliver_all(&mut seen);
            }
        }
        cluster.leased_epoch = cluster.oldest_lease();
        assert!(cluster.leased_epoch.is_some(), "no leader has a lease: {}", explore::World::show(&cluster));
        cluster
    }

    /// Delivers all messages and their replies, oldest first.
    fn deliver_all(&mut self, seen: &mut Counters) {
        while let Some(flying) = Rc::make_mut(&mut self.net).pop() {
            explore::World::apply(self, &Action::Deliver { flying, late: false, rejected: 0 }.into(), seen);
        }
    }

    /// Advances all clocks.
    fn advance(&mut self, time: Nanos) {
        let frame = Rc::clone(&self.frame);
        for &node in &frame.nodes {
            self.members.at_mut(node).pass(time);
            self.refresh(node);
        }
    }

    /// The lowest epoch whose leader has an unexpired lease.
    fn oldest_lease(&self) -> Option<Epoch> {
        let holders = self.members.0.iter().filter(|member| member.replica.lease().is_some_and(|end| member.now < end));
        holders.map(|member| member.replica.state().epoch).min()
    }

    fn has_leader_after(&self, epoch: Epoch) -> bool {
        let mut states = self.members.0.iter().map(|member| member.replica.state());
        states.any(|state| state.role == Role::Leader && state.epoch > epoch)
    }

    fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.frame.nodes.iter().copied().filter(|other| *other != node).collect()
    }

    /// Steps a member, executes its effects and reports them to the observer.
    fn step(&mut self, node: NodeId, input: Input<S::Msg>, seen: &mut Counters) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut effects = Effects::default();
            let mut released = Vec::new();
            let before = self.members.at(node).replica.state();
            let member = self.members.at_mut(node);
            if let Input::Persisted(seq) = input {
                member.gate.persisted(seq, &mut released);
            }
            member.replica.step(member.now, input, &mut effects);
            member.replica.check_invariants();
            member.gate.admit(&mut effects, &mut released);
            for effect in &released {
                if let Effect::Persist(batch) = effect {
                    Rc::make_mut(&mut self.observer).written(node, &self.members.at(node).replica, batch);
                    seen.add("truncations", u64::from(batch.truncate_from.is_some()));
                }
            }
            Rc::make_mut(&mut self.observer).stepped(node, &self.members);
            let after = self.members.at(node).replica.state();
            seen.add("elections won", u64::from(after.role == Role::Leader && before.role != Role::Leader));
            seen.add("commits", u64::from(after.commit > before.commit));
            released.into_iter().for_each(|effect| self.execute(node, effect, &mut inputs, seen));
        }
    }

    fn execute(
        &mut self,
        node: NodeId,
        effect: Effect<S::Msg>,
        local: &mut VecDeque<Input<S::Msg>>,
        seen: &mut Counters,
    ) {
        match effect {
            Effect::Persist(batch) => self.members.at_mut(node).pending.push_back(batch),
            Effect::Send { to, channel, msg, .. } => {
                Rc::make_mut(&mut self.observer).sent(node, to, &msg, &self.members);
                self.send(node, to, channel, msg);
            }
            Effect::Apply { entries, .. } => {
                for entry in &entries {
                    self.apply_entry(node, entry);
                }
                local.push_back(Input::Applied { upto: self.members.at(node).applied });
            }
            Effect::Fetch { req, first, last, bytes_max } => {
                let entries = self.members.at(node).image.read(first, last, bytes_max);
                seen.hit("entries read back");
                local.push_back(Input::Entries { req, entries });
            }
            Effect::Read { id, outcome } => {
                let reader = self.readers.iter().position(|reader| reader.id == id).expect("answers a read once");
                let Reader { at, began_at, .. } = self.readers.swap_remove(reader);
                if let Ok(index) = outcome {
                    self.observer.read(at, began_at, index);
                    seen.hit("reads");
                }
            }
            Effect::Admin { id, outcome } => {
                let promotes = matches!(self.frame.scope.changes[id.0 as usize], ConfigChange::Promote(_));
                seen.add("changes completed", u64::from(outcome.is_ok()));
                seen.add("promotions", u64::from(outcome.is_ok() && promotes));
            }
            Effect::Reply { .. } | Effect::Role(_) => {}
            Effect::LogLost => panic!("G3: {node:?} wrongly reports a lost disk"),
            Effect::Snapshot(_) | Effect::Release { .. } | _ => unreachable!("nothing is compacted in this simulation"),
        }
    }

    fn apply_entry(&mut self, node: NodeId, entry: &Entry) {
        Rc::make_mut(&mut self.observer).applied(node, entry);
        let member = self.members.at_mut(node);
        assert_eq!(entry.position.index, member.applied.next(), "G1: {node:?} applies out of order");
        member.applied = entry.position.index;
    }

    fn send(&mut self, from: NodeId, to: NodeId, channel: Channel, msg: S::Msg) {
        let scope = &self.frame.scope;
        let lost = match S::category(&msg) {
            Category::PreVote => !scope.pre_votes,
            Category::Heartbeat => !scope.heartbeats,
            Category::Rejection => !scope.rejections,
            Category::Pull => !scope.pulls,
            Category::Other => false,
        };
        if lost || self.members.find(to).is_none_or(|member| member.ignores(&msg, self.frame.ticks())) {
            return;
        }
        let flying = InFlight::new(from, to, channel, msg, &self.frame.orders);
        let net = Rc::make_mut(&mut self.net);
        if S::NEEDS_SESSIONS { net.put(flying) } else { net.put_loose(flying, scope.window) }
    }

    /// The session of the frames from `from` ends, with all that is in flight in it, and the next begins. `to` is
    /// notified of the end if it knew of the session.
    fn connect(&mut self, to: NodeId, from: NodeId, knew: bool, seen: &mut Counters) {
        let on_link = |flying: &InFlight<S::Msg>| (flying.from, flying.to) == (from, to);
        Rc::make_mut(&mut self.net).retain(|flying| !on_link(flying) || flying.channel.lane() == Lane::Bulk);
        let ended = self.members.at(to).sessions.get(&from).copied();
        if let Some(session) = ended.filter(|_| knew) {
            self.step(to, Input::Link { peer: from, session, up: false }, seen);
        }
        let session = LinkSession(ended.map_or(0, |ended| ended.0) + 1);
        self.members.at_mut(to).sessions.insert(from, session);
        self.step(to, Input::Link { peer: from, session, up: true }, seen);
    }

    fn session(&self, to: NodeId, from: NodeId) -> LinkSession {
        self.members.at(to).sessions.get(&from).copied().unwrap_or(LinkSession(1))
    }

    /// The oldest write of a member becomes durable and is reported.
    fn complete(&mut self, node: NodeId, seen: &mut Counters) {
        let seq = self.write(node).expect("a write waits");
        self.step(node, Input::Persisted(seq), seen);
    }

    fn write(&mut self, node: NodeId) -> Option<IoSeq> {
        let member = self.members.at_mut(node);
        let batch = member.pending.pop_front()?;
        let seq = batch.seq;
        member.image.write(batch);
        Rc::make_mut(&mut self.observer).durable(node, &member.image);
        Some(seq)
    }

    fn crash(&mut self, node: NodeId, kept: usize, seen: &mut Counters) {
        for _ in 0..kept {
            self.write(node);
        }
        let frame = Rc::clone(&self.frame);
        let member = self.members.at_mut(node);
        seen.add("crashes that lost writes", u64::from(!member.pending.is_empty()));
        member.pending.clear();
        member.boot += 1;
        member.start(&frame);
        Rc::make_mut(&mut self.observer).restarted(node, &member.replica);
        self.readers.retain(|reader| reader.at != node);
        if !S::NEEDS_SESSIONS {
            return;
        }
        for peer in self.others(node) {
            self.connect(node, peer, false, seen);
            self.connect(peer, node, true, seen);
            self.settle(peer, None, seen);
        }
    }

    fn propose(&mut self, node: NodeId, seen: &mut Counters) {
        let number = self.left.proposals;
        self.left.proposals -= 1;
        let (id, head) = (ProposalId(number.into()), Bytes::copy_from_slice(&[number]));
        self.step(node, Input::Propose(vec![Proposal { id, head, sections: Vec::new() }]), seen);
    }

    fn read(&mut self, node: NodeId, seen: &mut Counters) {
        let id = ReadId(self.left.reads.into());
        self.left.reads -= 1;
        self.readers.push(Reader { id, at: node, began_at: self.observer.applied_max() });
        self.step(node, Input::Read(vec![id]), seen);
    }

    fn fire_timer(&mut self, node: NodeId, seen: &mut Counters) {
        if self.members.at(node).replica.state().role == Role::Leader {
            self.left.beats -= 1;
        } else {
            self.left.elections -= 1;
        }
        self.step(node, Input::Timeout, seen);
    }

    fn hint(&mut self, node: NodeId, seen: &mut Counters) {
        self.left.hints -= 1;
        seen.add("crash hints under a lease", u64::from(self.oldest_lease().is_some()));
        let leader = self.members.at(node).replica.state().leader.expect("only a follower gets a hint");
        self.step(node, Input::CrashHint(leader), seen);
    }

    fn change(&mut self, node: NodeId, number: usize, seen: &mut Counters) {
        self.left.changes -= 1;
        self.asked |= 1 << number;
        let change = self.frame.scope.changes[number].clone();
        let op = AdminOp::Change { change, context: Bytes::new() };
        self.step(node, Input::Admin { id: AdminId(number as u64), op }, seen);
    }

    /// The fingerprint under one naming.
    fn print(&self, n: usize, order: &[NodeId]) -> u128 {
        let mut hash = StateHash::new(Some(order));
        self.observer.hash_into(&mut hash);
        for Reader { id, at, began_at } in &self.readers {
            hash.number(id.0);
            hash.node(*at);
            hash.number(began_at.0);
        }
        hash.number(self.asked.into());
        let members = order.iter().map(|node| self.members.at(*node).fingerprints[n]);
        let net = self.net.print(n, S::NEEDS_SESSIONS || self.frame.scope.window < usize::MAX);
        fold([hash.finish(), explore::fingerprint_of(&self.left), net].into_iter().chain(members))
    }

    /// All peers grant a member's pre-vote.
    fn grant_pre_votes(&mut self, node: NodeId, seen: &mut Counters) {
        for from in self.others(node).into_iter().chain([node]) {
            if let Some(input) = self.members.at(node).replica.campaign_input(from) {
                let input = match input {
                    Input::Message { from, link: _, msg } => {
                        Input::Message { from, link: self.session(node, from), msg }
                    }
                    other => other,
                };
                self.step(node, input, seen);
            }
        }
    }

    /// What may happen next.
    fn open(&self, out: &mut Vec<Action<S::Msg>>) {
        if self.leased_epoch.is_some_and(|epoch| self.has_leader_after(epoch)) {
            // The other scopes search what a new leader does.
            return;
        }
        if self.left.advances > 0 {
            out.push(Action::Advance);
        }
        for &node in &self.frame.nodes {
            self.open_at(node, out);
        }
        let scope = &self.frame.scope;
        for flying in self.net.next(S::NEEDS_SESSIONS) {
            let recent = scope.pre_votes && scope.clock == Clock::PerMember && self.members.at(flying.to).recent;
            out.push(Action::Deliver { flying: Rc::clone(flying), late: false, rejected: 0 });
            if recent && S::is_vote_request(&flying.msg) {
                out.push(Action::Deliver { flying: Rc::clone(flying), late: true, rejected: 0 });
            }
        }
        if S::NEEDS_SESSIONS {
            let behind = self.net.behind(self.left.drops);
            out.extend(behind.map(|(rejected, flying)| Action::Deliver {
                flying: Rc::clone(flying),
                late: false,
                rejected,
            }));
        }
    }

    fn open_at(&self, node: NodeId, out: &mut Vec<Action<S::Msg>>) {
        let member = self.members.at(node);
        let state = member.replica.state();
        let leads = state.role == Role::Leader;
        if leads && self.left.proposals > 0 {
            out.push(Action::Propose(node));
        }
        if leads && self.left.changes > 0 {
            let open = (0..self.frame.scope.changes.len()).filter(|change| self.asked >> change & 1 == 0);
            out.extend(open.map(|change| Action::Change(node, change)));
        }
        let timers_left = if leads { self.left.beats } else { self.left.elections };
        if timers_left > 0 {
            match self.frame.scope.clock {
                Clock::PerMember if leads => out.extend([Action::Heartbeat(node), Action::Quiet(node)]),
                Clock::PerMember if !member.replica.configuration().1.voters.is_empty() => {
                    out.push(Action::Timeout(node))
                }
                Clock::Shared if member.replica.next_deadline().is_some_and(|at| at <= member.now) => {
                    out.push(Action::Timer(node))
                }
                _ => {}
            }
        }
        if !leads && self.left.hints > 0 && state.leader.is_some() {
            out.push(Action::Hint(node));
        }
        if self.left.reads > 0 && (leads || state.leader.is_some()) {
            out.push(Action::Read(node));
        }
        if self.frame.scope.slow && member.is_hung() {
            out.push(Action::Durable(node));
        }
        if self.may_crash(node) {
            out.extend((0..=member.pending.len()).map(|kept| Action::Crash(node, kept)));
        }
        if self.left.breaks > 0 {
            // Ending an empty session only resets its receiver.
            out.extend(member.sessions.keys().map(|from| Action::Break(node, *from)));
        }
    }

    /// What follows immediately.
    fn settle(&mut self, node: NodeId, hangs: Option<u8>, seen: &mut Counters) {
        for writes in 0.. {
            if hangs == Some(writes) || !self.members.at(node).is_hung() {
                break;
            }
            assert!(writes < S::WRITES_MAX, "more consecutive writes than a disk is searched to hang between");
            self.complete(node, seen);
        }
        if !self.frame.scope.pre_votes && self.members.at(node).replica.state().role != Role::Leader {
            self.members.at_mut(node).pass(LONG);
        }
        // Drop obsolete responses.
        let ticks = self.frame.ticks();
        let member = self.members.at(node);
        let is_obsolete = |flying: &InFlight<S::Msg>| flying.to == node && member.ignores(&flying.msg, ticks);
        if self.net.any(is_obsolete) {
            Rc::make_mut(&mut self.net).retain(|flying| !is_obsolete(flying));
        }
        self.refresh(node);
    }

    fn may_crash(&self, node: NodeId) -> bool {
        self.left.crashes > 0 && self.frame.scope.crashing == Some(node)
    }

    fn refresh(&mut self, node: NodeId) {
        let (frame, net) = (Rc::clone(&self.frame), Rc::clone(&self.net));
        self.members.at_mut(node).refresh(&frame, &net);
        if !frame.scope.shares {
            return;
        }
        let member = &mut self.members.0[usize::try_from(node.0).unwrap() - 1];
        let mut known = frame.known.borrow_mut();
        *member = Rc::clone(known.members.entry((node, member.fingerprints[0])).or_insert_with(|| Rc::clone(member)));
        let print = self.watched();
        self.observer = Rc::clone(known.observers.entry(print).or_insert_with(|| Rc::clone(&self.observer)));
    }

    /// Fingerprints the observer's state, including its view of the members.
    fn watched(&self) -> u128 {
        let mut hash = StateHash::new(None);
        self.observer.hash_whole(&mut hash);
        for member in &self.members.0 {
            let State { role, epoch, leader, last, commit, applied, base, config_index } = member.replica.state();
            let Position { epoch: last_epoch, index } = last;
            let leader = leader.map_or(0, |node| node.0);
            let words =
                [role as u64, epoch.0, leader, last_epoch.0, index.0, commit.0, applied.0, base.0, config_index.0];
            words.into_iter().for_each(|word| hash.number(word));
        }
        hash.finish()
    }

    fn deliver(&mut self, flying: &Rc<InFlight<S::Msg>>, late: bool, rejected: u8, seen: &mut Counters) {
        self.left.drops -= rejected;
        seen.add("messages rejected", rejected.into());
        let (from, to) = (flying.from, flying.to);
        if S::NEEDS_SESSIONS || !self.frame.scope.copies {
            Rc::make_mut(&mut self.net).take(flying, rejected);
        }
        let link = self.session(to, from);
        let member = self.members.at_mut(to);
        if late {
            member.pass(LONG);
        }
        member.recent |= S::is_from_leader(&flying.msg);
        let before = member.replica.state().last;
        self.step(to, Input::Message { from, link, msg: flying.msg.clone() }, seen);
        if let Some(name) = S::tally(&flying.msg).filter(|_| self.members.at(to).replica.state().last != before) {
            seen.hit(name);
        }
        let asks = self.members.at(to).replica.state().role == Role::PreCandidate;
        if asks && !self.frame.scope.pre_votes {
            // The target of a transfer also runs a pre-vote.
            self.grant_pre_votes(to, seen);
        }
    }
}

impl<S: Explored> explore::World for Cluster<S> {
    type Action = Step<S::Msg>;

    fn actions(&self, out: &mut Vec<Self::Action>) {
        let mut actions = Vec::new();
        self.open(&mut actions);
        for action in actions {
            let Some(node) = action.target() else {
                out.push(action.into());
                continue;
            };
            let held = self.members.at(node).is_hung() || self.frame.scope.slow && self.may_crash(node);
            let (quick, hangs) = match action {
                Action::Crash(..) => (true, 0..0),
                _ if held => (false, 0..1),
                _ if self.may_crash(node) => (true, 0..S::WRITES_MAX),
                _ => (true, 0..0),
            };
            if quick {
                out.push(action.clone().into());
            }
            out.extend(hangs.map(|writes| Step { action: action.clone(), hangs: Some(writes) }));
        }
    }

    fn apply(&mut self, step: &Self::Action, seen: &mut Counters) {
        let Step { action, hangs } = step;
        let rejected = action.target().map(|node| self.members.at(node).fingerprints.clone());
        match action {
            Action::Timeout(node) => {
                self.left.elections -= 1;
                self.members.at_mut(*node).pass(LONG);
                self.step(*node, Input::Timeout, seen);
                if !self.frame.scope.pre_votes {
                    self.grant_pre_votes(*node, seen);
                }
            }
            Action::Heartbeat(node) | Action::Quiet(node) => {
                self.left.beats -= 1;
                self.members.at_mut(*node).pass(if matches!(action, Action::Heartbeat(_)) { BEAT } else { LONG });
                self.step(*node, Input::Timeout, seen);
            }
            Action::Advance => {
                self.left.advances -= 1;
                self.advance(ADVANCE);
            }
            Action::Timer(node) => self.fire_timer(*node, seen),
            Action::Hint(node) => self.hint(*node, seen),
            Action::Durable(node) => self.complete(*node, seen),
            Action::Propose(node) => self.propose(*node, seen),
            Action::Read(node) => self.read(*node, seen),
            Action::Change(node, number) => self.change(*node, *number, seen),
            Action::Crash(node, kept) => {
                self.left.crashes -= 1;
                self.crash(*node, *kept, seen);
            }
            Action::Break(to, from) => {
                self.left.breaks -= 1;
                self.connect(*to, *from, true, seen);
            }
            Action::Deliver { flying, late, rejected } => self.deliver(flying, *late, *rejected, seen),
        }
        if let Some(node) = action.target() {
            self.settle(node, *hangs, seen);
        }
        if let Action::Change(node, number) = *action
            && rejected.is_some_and(|fingerprints| self.members.at(node).fingerprints == fingerprints)
        {
            // A rejected change does not count towards the limit.
            self.left.changes += 1;
            self.asked &= !(1 << number);
        }
    }

    fn fingerprint(&self) -> u128 {
        let fingerprints = self.frame.orders.iter().enumerate().map(|(n, order)| self.print(n, order));
        fingerprints.min().unwrap()
    }

    fn check(&self) -> Result<(), String> {
        self.observer.check_state(&self.frame.nodes, &self.members);
        if self.frame.scope.clock == Clock::Shared
            && let Some(epoch) = self.oldest_lease()
            && self.has_leader_after(epoch)
        {
            return Err(format!("a successor leads while the lease of epoch {} lasts", epoch.0));
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        // Messages are shared between a state and its successors, and so are the members that did not move.
        let own = if self.frame.scope.shares { 512 } else { 4_096 };
        own + self.net.len() * 16
    }

    fn show(&self) -> String {
        let of = |node: &NodeId| format!("{node:?} {}", self.members.at(*node).replica.summary());
        self.frame.nodes.iter().map(of).collect::<Vec<_>>().join(" | ")
    }
}
