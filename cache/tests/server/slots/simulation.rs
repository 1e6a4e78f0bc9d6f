//! Three members with three groups. The servers and the replicas are real; logs, elections and leases are a model.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use bytes::Bytes;
use triune_cache::Mode;
use triune_cache::internal::partition::{Layout, SlotMap, Span, Step, StepResult};
use triune_cache::internal::txn::{Txn, TxnId};
use triune_cache::internal::{End, Replies};
use triune_cache::testing::server::{
    self, Client, Clock, CommitRequest, DurableRequest, DurableResult, Effect, Flow, Input, Lease, Reading, Round,
    ScriptHost, Server, ServerCommand, Settings,
};
use triune_cache::testing::{Durable, Loader, ReplyPolicy, Stamp};
use triune_sim::Rng;
use triune_transport::{GroupId, Nanos};

use crate::cluster::{Auditor, Conn, id};
use crate::commits::echo;

pub(super) struct Simulation {
    pub(super) rng: Rng,
    pub(super) now: Nanos,
    pub(super) members: Vec<Member>,
    pub(super) groups: [Group; 3],
    pub(super) isolated: Option<usize>,
    pub(super) is_lossy: bool,
    /// All frames from the first member to the second are lost.
    pub(super) broken_link: Option<(usize, usize)>,
    /// No time passes and no round of scripts runs, while logs and frames continue.
    pub(super) is_frozen: bool,
    /// Whether each applied transaction was executed.
    pub(super) txns: BTreeMap<TxnId, bool>,
    frames: Vec<(usize, usize, Bytes)>,
    settings: Settings,
    /// Each has been answered with the names of its commands.
    pub(super) commits: Vec<CommitRequest>,
    auditor: Auditor,
}

pub(super) struct Member {
    server: Server,
    clock: FixedClock,
    boot: u64,
    replicas: [Replica; 3],
    /// They run in the next step.
    rounds: VecDeque<Box<Round>>,
}

struct FixedClock(Reading);

#[derive(Default)]
struct Replica {
    durable: Durable,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    applied: usize,
    epoch: u64,
}

#[derive(Default)]
pub(super) struct Group {
    pub(super) leader: Option<usize>,
    pub(super) epoch: u64,
    heartbeat_at: Nanos,
    is_handing_over: bool,
    /// The leadership stays where it is after the next handover.
    pub(super) loses_transfer: bool,
    successor: Option<usize>,
    /// They commit in any order, even after their member has crashed.
    proposals: Vec<Entry>,
    log: Vec<(Entry, Stamp)>,
}

enum Entry {
    Begin(u64),
    Request { boot: u64, call: u64, request: DurableRequest },
    Txn { id: TxnId, txn: Txn },
}

impl Clock for FixedClock {
    fn read(&self) -> Reading {
        self.0.clone()
    }
}

impl Clock for Member {
    fn read(&self) -> Reading {
        self.clock.read()
    }
}

impl ScriptHost for Member {
    fn durable(&mut self, group: GroupId, request: DurableRequest) -> DurableResult {
        match request {
            DurableRequest::AcquireLoan(_) => {
                DurableResult::Loan(self.replicas[group.0 as usize].durable.lend(1, None))
            }
            DurableRequest::ReleaseLoan(_) => DurableResult::Unknown,
            _ => unreachable!("no function runs here"),
        }
    }

    fn run_on_server(&mut self, command: ServerCommand) -> Vec<u8> {
        self.server.run_script_command(command)
    }

    fn log(&mut self, _: u8, _: &str) {}
}

impl Simulation {
    /// Returns when the slots of the cluster port's database have spread. Member *n* leads group *n*.
    pub(super) fn new(seed: u64, settings: Settings) -> Self {
        let goal = SlotMap::default().with_database(settings.cluster_database).spread(&[0, 1, 2].map(GroupId));
        let mut sim = Self::start(seed, settings);
        let request = DurableRequest::Step(Step::SetGoal(goal));
        sim.groups[0].proposals.push(Entry::Request { boot: 0, call: 0, request });
        sim.until(|sim| sim.layout().map.sole_group().is_none() && sim.is_settled());
        sim
    }

    /// Like [`Self::new`], but all slots stay in group 0.
    pub(super) fn start(seed: u64, settings: Settings) -> Self {
        let mut sim = Self {
            rng: Rng::new(seed),
            now: Nanos::from_secs(1000),
            members: Vec::new(),
            groups: Default::default(),
            isolated: None,
            is_lossy: false,
            broken_link: None,
            is_frozen: false,
            txns: BTreeMap::new(),
            frames: Vec::new(),
            commits: Vec::new(),
            auditor: Auditor::default(),
            settings,
        };
        for index in 0..3 {
            let member = sim.boot(index, Default::default());
            sim.members.push(member);
            sim.elect(index, index);
        }
        sim.until(|sim| sim.leads(0));
        sim
    }

    #[track_caller]
    pub(super) fn until(&mut self, mut is_done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..5000 {
            if is_done(self) {
                return;
            }
            self.step();
        }
        panic!("stuck at {:?}", self.layout());
    }

    /// The newest on any replica.
    pub(super) fn layout(&self) -> &Layout {
        let replicas = self.members.iter().flat_map(|member| &member.replicas);
        replicas.map(|replica| &replica.durable.ownership().layout).max_by_key(|layout| layout.version).unwrap()
    }

    /// The number of writes of clients in all logs.
    pub(super) fn write_count(&self) -> usize {
        let entries = self.groups.iter().flat_map(|group| &group.log);
        entries.filter(|(entry, _)| matches!(entry, Entry::Request { request, .. } if is_write(request))).count()
    }

    /// The memory of the keys on a member's replica, with the hidden ones.
    pub(super) fn used_bytes(&self, index: usize, group: usize) -> u64 {
        self.members[index].replicas[group].durable.stats().used_bytes
    }

    /// Whether all replicas of the group have the slot.
    pub(super) fn has_slot(&self, group: usize, slot: u16) -> bool {
        let mut layouts = self.members.iter().map(|member| &member.replicas[group].durable.ownership().layout);
        layouts.all(|layout| layout.map.group_of(slot) == GroupId(group as u32))
    }

    pub(super) fn is_settled(&self) -> bool {
        let is_assign =
            |entry: &Entry| matches!(entry, Entry::Request { request: DurableRequest::Step(Step::Assign(_)), .. });
        let first = &self.groups[0];
        let mut replicas = self.members.iter().map(|member| &member.replicas[0]);
        replicas.all(|Replica { durable, applied, .. }| {
            let mut unapplied = first.log[*applied..].iter().map(|(entry, _)| entry).chain(&first.proposals);
            let ownership = durable.ownership();
            ownership.layout.moving.is_none() && ownership.layout.map == ownership.goal && !unapplied.any(is_assign)
        })
    }

    pub(super) fn assign(&mut self, slots: std::ops::RangeInclusive<u16>, group: u32) {
        let request = DurableRequest::Step(Step::Assign(Span::new(slots, GroupId(group))));
        self.groups[0].proposals.push(Entry::Request { boot: 0, call: 0, request });
    }

    /// Proposes a transaction in group 0.
    pub(super) fn propose(&mut self, id: TxnId, txn: Txn) {
        self.groups[0].proposals.push(Entry::Txn { id, txn });
    }

    pub(super) fn hand_over(&mut self, group: usize) {
        self.hand_over_to(group, &[1, 2]);
    }

    /// Begins a new term under the same leader, as a reconfiguration of Multi-Paxos does.
    pub(super) fn renew_term(&mut self, group: usize) {
        self.hand_over_to(group, &[0]);
    }

    /// The candidates are counted from the leader.
    fn hand_over_to(&mut self, group: usize, candidates: &[usize]) {
        let Group { leader: Some(leader), epoch, is_handing_over: false, .. } = self.groups[group] else { return };
        self.groups[group].is_handing_over = true;
        let candidates = candidates.iter().map(|offset| id((leader + offset) % 3)).collect();
        self.input(leader, Input::HandOver(GroupId(group as u32), epoch, candidates));
    }

    /// The member loses all but its rows.
    pub(super) fn restart(&mut self, index: usize) {
        let replicas = mem::take(&mut self.members[index].replicas).map(|mut replica| {
            let mut loader = Loader::default();
            replica.flush();
            replica.rows.iter().for_each(|(key, value)| loader.add(key, value).unwrap());
            Replica { durable: loader.finish().unwrap(), epoch: 0, ..replica }
        });
        self.members[index] = self.boot(index, replicas);
        self.frames.retain(|(from, ..)| *from != index);
        for group in &mut self.groups {
            group.leader.take_if(|leader| *leader == index);
            group.successor.take_if(|successor| *successor == index);
        }
    }

    /// Requires equal rows on all replicas.
    pub(super) fn compare_replicas(&mut self) {
        self.until(|sim| {
            sim.members
                .iter()
                .all(|member| (0..3).all(|group| member.replicas[group].applied == sim.groups[group].log.len()))
        });
        self.members.iter_mut().flat_map(|member| &mut member.replicas).for_each(Replica::flush);
        for member in &self.members {
            assert!((0..3).all(|group| member.replicas[group].rows == self.members[0].replicas[group].rows));
        }
    }

    pub(super) fn connect(&mut self, index: usize, mode: Mode) -> Conn {
        (index, self.members[index].server.connect(Client { mode, ..Client::default() }))
    }

    pub(super) fn send(&mut self, conn: Conn, command: &str) {
        self.drive(conn.0, |server, clock| server.receive(clock, conn.1, format!("{command}\r\n").as_bytes()));
    }

    /// Returns the output with spaces for line ends, or `CLOSED`.
    pub(super) fn output(&mut self, conn: Conn) -> String {
        let mut bytes = Vec::new();
        let flow = self.members[conn.0].server.take_output(conn.1, &mut bytes);
        if flow == Flow::Resume {
            self.drive(conn.0, |server, clock| server.receive(clock, conn.1, &[]));
        }
        match flow {
            Flow::Finish | Flow::Abort => "CLOSED".into(),
            _ => String::from_utf8_lossy(&bytes).replace("\r\n", " ").trim_end().into(),
        }
    }

    #[track_caller]
    pub(super) fn reply(&mut self, conn: Conn) -> String {
        let mut reply = String::new();
        self.until(|sim| {
            reply = sim.output(conn);
            !reply.is_empty()
        });
        reply
    }

    /// Sends commands, separated by `;`, one at a time. Returns the last reply.
    pub(super) fn call(&mut self, conn: Conn, commands: &str) -> String {
        commands.split(';').fold(String::new(), |_, command| {
            self.send(conn, command);
            self.reply(conn)
        })
    }

    /// Whether the member serves as the leader of group 0.
    pub(super) fn leads(&mut self, index: usize) -> bool {
        let conn = self.connect(index, Mode::Standalone);
        self.send(conn, "PUBSUB NUMPAT");
        let reply = self.output(conn);
        self.input(index, Input::Closed(conn.1));
        !reply.is_empty()
    }

    pub(super) fn input(&mut self, index: usize, input: Input) {
        self.drive(index, |server, clock| server.step(clock, input));
    }

    pub(super) fn step(&mut self) {
        if !self.is_frozen {
            self.now = self.now.after(Nanos::from_millis(10));
        }
        for group in 0..3 {
            self.step_group(group);
            (0..3).for_each(|index| self.step_replica(index, group));
        }
        for (from, to, frame) in mem::take(&mut self.frames) {
            // 0 loses the frame, 1 delays it and 2 duplicates it.
            let fate = if self.is_lossy { self.rng.below(60) } else { 3 };
            if matches!(fate, 1 | 2) {
                self.frames.push((from, to, frame.clone()));
            }
            if fate >= 2 && self.broken_link != Some((from, to)) && self.is_reachable(from) && self.is_reachable(to) {
                self.input(to, Input::Frame(id(from), frame));
            }
        }
        for index in 0..3 {
            if !self.is_frozen
                && let Some(round) = self.members[index].rounds.pop_front()
            {
                let input = round.run(&mut self.members[index]);
                self.members[index].replicas.iter_mut().for_each(|replica| replica.durable.reclaim());
                self.input(index, input);
            }
            if self.members[index].server.next_deadline() <= self.now {
                self.input(index, Input::Wake);
            }
        }
    }

    fn is_reachable(&self, index: usize) -> bool {
        self.isolated != Some(index)
    }

    /// The members' clocks differ by up to 400 ms.
    fn unix_ms(&self, index: usize) -> u64 {
        self.now.as_millis() + 200 * index as u64
    }

    fn boot(&mut self, index: usize, replicas: [Replica; 3]) -> Member {
        let clock = FixedClock(Reading { now: self.now, ..Reading::default() });
        let boot = self.rng.below(u64::MAX);
        let mut server = Server::new(Settings { node: id(index), seed: boot, ..self.settings.clone() }, &clock);
        let member = |index| server::Member {
            node: id(index),
            cluster_addr: Some(("host".into(), 7000 + index as u16)),
            standalone_addr: None,
        };
        server.step(&clock, Input::Members((0..3).map(member).collect()));
        server.step(&clock, Input::Responsive((0..3).filter(|other| *other != index).map(id).collect()));
        for (group, replica) in (0..).zip(&replicas) {
            server.step(&clock, Input::Ownership(GroupId(group), Box::new(replica.durable.ownership().clone())));
        }
        Member { server, clock, boot, replicas, rounds: VecDeque::new() }
    }

    pub(super) fn elect(&mut self, group: usize, leader: usize) {
        let state = &mut self.groups[group];
        (state.leader, state.epoch, state.heartbeat_at, state.is_handing_over) =
            (Some(leader), state.epoch + 2, self.now, false);
        state.proposals.retain(|entry| {
            !matches!(entry, Entry::Txn { .. } | Entry::Request { request: DurableRequest::InTerm(..), .. })
        });
        self.commit(group, Entry::Begin(self.groups[group].epoch));
        self.announce(leader, group);
    }

    /// Ends the leader's term and lease immediately, and elects any member.
    pub(super) fn depose(&mut self, group: usize) {
        for member in &mut self.members {
            member.clock.0.leases.set(GroupId(group as u32), None);
        }
        self.groups[group].successor = None;
        let leader = self.rng.index(3).unwrap();
        self.elect(group, leader);
    }

    fn commit(&mut self, group: usize, entry: Entry) {
        let Group { log, leader, .. } = &self.groups[group];
        let now_ms = log.last().map_or(0, |(_, stamp)| stamp.now_ms).max(self.unix_ms(leader.unwrap()));
        self.groups[group].log.push((entry, Stamp { now_ms, seed: self.rng.below(u64::MAX) }));
    }

    fn announce(&mut self, index: usize, group: usize) {
        let Group { leader, epoch, .. } = self.groups[group];
        if mem::replace(&mut self.members[index].replicas[group].epoch, epoch) != epoch {
            self.input(index, Input::Leader(GroupId(group as u32), leader.map(id), epoch));
        }
    }

    fn step_group(&mut self, group: usize) {
        let Group { leader, epoch, heartbeat_at, .. } = &self.groups[group];
        let candidate = self.rng.index(3).unwrap();
        if let Some(leader) = leader.filter(|leader| self.is_reachable(*leader)) {
            let lease = Lease { epoch: *epoch, until: self.now.after(LEASE) };
            self.members[leader].clock.0.leases.set(GroupId(group as u32), Some(lease));
            self.groups[group].heartbeat_at = self.now;
            for entry in mem::take(&mut self.groups[group].proposals) {
                if self.rng.coin() { self.commit(group, entry) } else { self.groups[group].proposals.push(entry) }
            }
        } else if self.now.since(*heartbeat_at) >= LEASE && self.is_reachable(candidate) {
            self.elect(group, candidate);
        } else if let Some(successor) = self.groups[group].successor.take().filter(|index| self.is_reachable(*index)) {
            self.elect(group, successor);
        }
    }

    fn step_replica(&mut self, index: usize, group: usize) {
        if !self.is_reachable(index) || self.rng.below(3) == 0 {
            return;
        }
        self.announce(index, group);
        while self.members[index].replicas[group].applied < self.groups[group].log.len() {
            self.apply(index, group).into_iter().for_each(|input| self.input(index, input));
        }
        if self.rng.below(20) == 0 {
            self.members[index].replicas[group].flush();
        }
    }

    fn apply(&mut self, index: usize, group: usize) -> Vec<Input> {
        let Member { boot: own, replicas, .. } = &mut self.members[index];
        let Replica { durable, applied, .. } = &mut replicas[group];
        let id = GroupId(group as u32);
        let (entry, stamp) = &self.groups[group].log[*applied];
        let before = durable.ownership().clone();
        *applied += 1;
        let result = match entry {
            Entry::Begin(epoch) => Some(Input::Begin(id, *epoch)),
            Entry::Request { boot, call, request } => {
                Some(Input::Durable(*call, execute(durable, request, *stamp, boot == own))).filter(|_| boot == own)
            }
            Entry::Txn { id, txn } => {
                self.txns.insert(*id, durable.commit(txn, true, *stamp).is_ok());
                None
            }
        };
        let ownership =
            (*durable.ownership() != before).then(|| Input::Ownership(id, Box::new(durable.ownership().clone())));
        let ready = Some(durable.take_ready())
            .filter(|keys| *keys != Some(Vec::new()))
            .map(|keys| Input::DurableReady(id, keys));
        let changes = durable.take_changes(None).map(|keys| Input::DurableChanges(id, keys));
        let count = (group > 0).then(|| Input::ChangeCount(id, durable.change_count()));
        [ownership, changes, count, ready, result].into_iter().flatten().collect()
    }

    fn drive(&mut self, index: usize, work: impl FnOnce(&mut Server, &FixedClock)) {
        let unix_ms = self.unix_ms(index);
        let boot = self.members[index].boot;
        let mut effects = Vec::new();
        let Member { server, clock, .. } = &mut self.members[index];
        (clock.0.now, clock.0.unix_ms) = (self.now, unix_ms);
        work(server, clock);
        self.auditor.after_step(server);
        if server.has_effects() {
            server.take_effects(&mut effects);
        }
        for effect in effects {
            match effect {
                Effect::Send(to, frame) => self.frames.push((index, to.0 as usize - 1, frame)),
                // A forwarded request commits in its term or not at all.
                Effect::Durable(call, group, DurableRequest::InTerm(epoch, _))
                    if epoch != self.groups[group.0 as usize].epoch =>
                {
                    self.input(index, Input::Durable(call, DurableResult::NotRun))
                }
                // As with `--consensus-read cache-lease`. `failover.rs` tests a read that takes time.
                Effect::Durable(call, _, DurableRequest::Confirm) => {
                    self.input(index, Input::Durable(call, DurableResult::Step(StepResult::Done)))
                }
                Effect::Durable(call, group, request) => {
                    self.groups[group.0 as usize].proposals.push(Entry::Request { boot, call, request })
                }
                Effect::Commit(call, request) => {
                    self.input(index, Input::Durable(call, echo(&request)));
                    self.commits.push(request);
                }
                Effect::Scripts(round) => self.members[index].rounds.push_back(round),
                Effect::Resign(group) => self.hand_over(group.0 as usize),
                Effect::HandedOver(GroupId(group), epoch, to) if epoch == self.groups[group as usize].epoch => {
                    let state = &mut self.groups[group as usize];
                    state.is_handing_over = false;
                    if let Some(to) = to.filter(|_| !mem::take(&mut state.loses_transfer)) {
                        self.members[index].clock.0.leases.set(GroupId(group), None);
                        (state.leader, state.successor) = (None, Some(to.0 as usize - 1));
                    }
                }
                _ => {}
            }
        }
    }
}

impl Group {
    pub(super) fn has_proposals(&self) -> bool {
        !self.proposals.is_empty()
    }
}

impl Replica {
    fn flush(&mut self) {
        self.durable.take_rows(|key, value| match value {
            Some(value) => _ = self.rows.insert(key.into(), value.into()),
            None => _ = self.rows.remove(&*key),
        });
    }
}

fn is_write(request: &DurableRequest) -> bool {
    match request {
        DurableRequest::InTerm(_, request) => is_write(request),
        request => matches!(request, DurableRequest::Write(_)),
    }
}

fn execute(durable: &mut Durable, request: &DurableRequest, stamp: Stamp, is_own: bool) -> DurableResult {
    let moved = DurableResult::Replies(Replies { end: End::TryAgain, ..Replies::default() });
    match request {
        DurableRequest::Write(batch) | DurableRequest::Read(batch) | DurableRequest::TryRead(batch) => {
            DurableResult::Replies(durable.apply(batch, stamp, ReplyPolicy::collect_if(is_own)))
        }
        DurableRequest::Versions(db, keys) => durable.versions(*db, keys).map_or(moved, DurableResult::Versions),
        DurableRequest::Stats => DurableResult::Stats(Box::new(durable.keyspace().stats())),
        DurableRequest::Step(step) => {
            DurableResult::Step(durable.step(step.clone(), stamp, ReplyPolicy::collect_if(is_own)))
        }
        DurableRequest::InTerm(_, request) => execute(durable, request, stamp, is_own),
        DurableRequest::Txn(_) => unreachable!("no coordinator runs here"),
        DurableRequest::AcquireLoan(_) | DurableRequest::Catalog { .. } => {
            unreachable!("only a round asks for this")
        }
        DurableRequest::CatchUp | DurableRequest::Confirm | DurableRequest::ReleaseLoan(_) => {
            DurableResult::Step(StepResult::Done)
        }
    }
}

const LEASE: Nanos = Nanos::from_millis(300);
