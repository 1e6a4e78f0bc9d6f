//! The test cluster. Elections, leases and the log are modelled here; the consensus crate tests the real ones.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use triune_cache::Mode;
use triune_cache::internal::partition::{Ownership, Step, StepResult};
use triune_cache::testing::server::{
    Client, Clock, ConnectionId, DurableRequest, DurableResult, Effect, Flow, Input, Lease, Member, Reading, Server,
    Settings,
};
use triune_transport::{GroupId, Nanos, NodeId};

use crate::log::{Event, Log};

pub(crate) const FIRST_GROUP: GroupId = GroupId(0);

/// Calls [`Server::check_invariants`] after some of the steps, because it visits every connection.
#[derive(Default)]
pub(crate) struct Auditor(u64);

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) now: Nanos,
    pub(crate) epoch: u64,
    leader: usize,
    pub(crate) log: Log,
    /// Whether the test serves the requests to the log itself. They then stay in `effects`.
    pub(crate) holds_log: bool,
    /// Whether a leader's reads of its own term wait in `effects`, as they do without a quorum.
    pub(crate) holds_confirmations: bool,
    /// Sender, receiver and frame.
    pub(crate) frames: VecDeque<(usize, usize, Bytes)>,
    /// Effects other than frames and wake-ups.
    pub(crate) effects: Vec<(usize, Effect)>,
}

pub(crate) struct Node {
    pub(crate) server: Server,
    pub(crate) clock: TestClock,
    pub(crate) isolated: bool,
    pub(crate) lease_requests: usize,
    /// What the log has produced for this member, which has not applied it yet.
    unapplied: VecDeque<Input>,
    auditor: Auditor,
}

#[derive(Default)]
pub(crate) struct TestClock {
    now: Nanos,
    pub(crate) lease: Cell<Option<Lease>>,
    /// The lease ends after this many further reads. 0 means never.
    pub(crate) reads_left: Cell<u32>,
}

pub(crate) type Conn = (usize, ConnectionId);

impl Clock for TestClock {
    fn read(&self) -> Reading {
        let reads_left = self.reads_left.replace(self.reads_left.get().saturating_sub(1));
        let lease = if reads_left == 1 { self.lease.take() } else { self.lease.get() };
        let mut reading = Reading { now: self.now, unix_ms: self.now.as_millis(), ..Reading::default() };
        reading.leases.set(GroupId(0), lease);
        reading
    }
}

impl Auditor {
    pub(crate) fn after_step(&mut self, server: &Server) {
        self.0 += 1;
        if self.0.is_multiple_of(16) {
            server.check_invariants();
        }
    }
}

impl Node {
    pub(crate) fn start(index: usize, now: Nanos) -> Self {
        Self::start_with(index, now, Settings::default())
    }

    pub(crate) fn start_with(index: usize, now: Nanos, settings: Settings) -> Self {
        let clock = TestClock { now, ..TestClock::default() };
        let mut server = Server::new(Settings { node: id(index), seed: now.0 + index as u64, ..settings }, &clock);
        let member = |index| Member {
            node: id(index),
            cluster_addr: Some(("host".into(), 7000 + index as u16)),
            standalone_addr: Some(("host".into(), 6379 + index as u16)),
        };
        server.step(&clock, Input::Members((0..3).map(member).collect()));
        server.step(&clock, Input::Responsive((0..3).filter(|other| *other != index).map(id).collect()));
        let ownership = Ownership { leader_number: 1, ..Ownership::default() };
        server.step(&clock, Input::Ownership(FIRST_GROUP, Box::new(ownership)));
        Self {
            server,
            clock,
            isolated: false,
            lease_requests: 0,
            unapplied: VecDeque::new(),
            auditor: Auditor::default(),
        }
    }
}

impl Cluster {
    /// Member 0 leads.
    pub(crate) fn new() -> Self {
        Self::with(&Settings::default())
    }

    pub(crate) fn with(settings: &Settings) -> Self {
        let now = Nanos::from_secs(1000);
        let mut cluster = Self {
            nodes: (0..3).map(|index| Node::start_with(index, now, settings.clone())).collect(),
            now,
            epoch: 0,
            leader: 0,
            log: Log::default(),
            holds_log: false,
            holds_confirmations: false,
            frames: VecDeque::new(),
            effects: Vec::new(),
        };
        cluster.elect(0);
        cluster
    }

    /// Leaves the requests to the log to the test.
    pub(crate) fn holding_log(self) -> Self {
        Self { holds_log: true, ..self }
    }

    /// Starts a term with an endless lease. Isolated members do not learn of it.
    pub(crate) fn elect(&mut self, leader: usize) {
        self.nodes.iter().for_each(|node| node.clock.lease.set(None));
        self.begin_term(leader);
        self.grant_lease(leader, Nanos::MAX);
        for index in 0..3 {
            if !self.nodes[index].isolated {
                self.step(index, Input::Leader(FIRST_GROUP, Some(id(leader)), self.epoch));
            }
        }
        self.deliver();
    }

    pub(crate) fn begin_term(&mut self, leader: usize) {
        self.epoch += 1;
        self.leader = leader;
        self.step(leader, Input::Leader(FIRST_GROUP, Some(id(leader)), self.epoch));
        self.step(leader, Input::Begin(FIRST_GROUP, self.epoch));
    }

    pub(crate) fn grant_lease(&mut self, index: usize, until: Nanos) {
        self.nodes[index].clock.lease.set(Some(Lease { epoch: self.epoch, until }));
        self.step(index, Input::Wake);
    }

    pub(crate) fn step(&mut self, index: usize, input: Input) {
        self.drive(index, |server, clock| server.step(clock, input));
    }

    pub(crate) fn wake_if_due(&mut self, index: usize) {
        if self.nodes[index].server.next_deadline() <= self.now {
            self.step(index, Input::Wake);
        }
    }

    /// Delivers frames and serves the log until nothing is left to do.
    pub(crate) fn deliver(&mut self) {
        loop {
            while let Some((from, to, frame)) = self.frames.pop_front() {
                self.step(to, Input::Frame(id(from), frame));
            }
            let mut has_progress = false;
            for index in 0..3 {
                if !self.nodes[index].isolated {
                    has_progress |= !self.holds_log && self.has_leader() && self.serve_next(index);
                    has_progress |= self.apply(index);
                }
            }
            if !has_progress {
                return;
            }
        }
    }

    /// Runs the member's oldest request on the log. Returns false if it has none.
    pub(crate) fn serve_next(&mut self, index: usize) -> bool {
        let is_request =
            |(member, effect): &mut (usize, Effect)| *member == index && matches!(effect, Effect::Durable(..));
        let Some((_, Effect::Durable(call, _, request))) = self.effects.extract_if(.., is_request).next() else {
            return false;
        };
        let result = self.log.serve(request, self.now);
        self.replicate_log();
        self.nodes[index].unapplied.push_back(Input::Durable(call, result));
        true
    }

    /// Passes the new events of the log to the members. They take effect with [`Self::apply`].
    pub(crate) fn replicate_log(&mut self) {
        let events = std::mem::take(&mut self.log.events);
        self.replicate(&events);
    }

    pub(crate) fn replicate(&mut self, events: &[Event]) {
        for node in &mut self.nodes {
            node.unapplied.extend(events.iter().cloned().map(Input::from));
        }
    }

    /// Lets the member catch up with the log. Returns false if it was not behind.
    pub(crate) fn apply(&mut self, index: usize) -> bool {
        let was_behind = !self.nodes[index].unapplied.is_empty();
        while let Some(input) = self.nodes[index].unapplied.pop_front() {
            self.step(index, input);
        }
        was_behind
    }

    fn has_leader(&self) -> bool {
        !self.nodes[self.leader].isolated
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now = self.now.after(Nanos::from_millis(10));
            if !self.holds_log && self.has_leader() {
                self.log.expire(self.now);
                self.replicate_log();
            }
            (0..3).for_each(|index| self.wake_if_due(index));
            self.deliver();
        }
    }

    pub(crate) fn connect(&mut self, index: usize) -> Conn {
        self.connect_as(index, Mode::Standalone)
    }

    pub(crate) fn connect_as(&mut self, index: usize, mode: Mode) -> Conn {
        (index, self.nodes[index].server.connect(Client { mode, ..Client::default() }))
    }

    pub(crate) fn send_bytes(&mut self, conn: Conn, bytes: &[u8]) {
        self.drive(conn.0, |server, clock| server.receive(clock, conn.1, bytes));
    }

    /// Sends inline commands, separated by `;`, in one packet.
    pub(crate) fn send(&mut self, conn: Conn, commands: &str) {
        self.send_bytes(conn, format!("{commands};").replace(';', "\r\n").as_bytes());
    }

    /// Returns the output with spaces for line ends, followed by `PAUSED` or `CLOSED` if the server stops reading.
    pub(crate) fn output(&mut self, conn: Conn) -> String {
        let mut bytes = Vec::new();
        match self.nodes[conn.0].server.take_output(conn.1, &mut bytes) {
            Flow::Open => {}
            Flow::Pause => bytes.extend(b"PAUSED"),
            Flow::Resume => self.send_bytes(conn, b""),
            Flow::Finish => bytes.extend(b"CLOSED"),
            Flow::Abort => bytes = b"CLOSED".to_vec(),
        }
        String::from_utf8_lossy(&bytes).replace("\r\n", " ").trim_end().to_owned()
    }

    #[track_caller]
    pub(crate) fn expect(&mut self, conn: Conn, output: &str) {
        self.deliver();
        assert_eq!(self.output(conn), output);
    }

    #[track_caller]
    pub(crate) fn check(&mut self, conn: Conn, commands: &str, output: &str) {
        self.send(conn, commands);
        self.expect(conn, output);
    }

    fn drive(&mut self, index: usize, work: impl FnOnce(&mut Server, &TestClock)) {
        let Node { server, clock, auditor, .. } = &mut self.nodes[index];
        clock.now = self.now;
        work(server, clock);
        auditor.after_step(server);
        let mut effects = Vec::new();
        if server.has_effects() {
            server.take_effects(&mut effects);
        }
        for effect in effects {
            match effect {
                Effect::Send(to, frame) => {
                    let to = to.0 as usize - 1;
                    if !self.nodes[index].isolated && !self.nodes[to].isolated {
                        self.frames.push_back((index, to, frame));
                    }
                }
                Effect::Wake(_) | Effect::Eviction(_) | Effect::Used(..) | Effect::Routing => {}
                Effect::Cancel(call) if !self.holds_log => self.effects.retain(|(member, effect)| {
                    *member != index || !matches!(effect, Effect::Durable(waiting, ..) if *waiting == call)
                }),
                // The tests grant and revoke the leases themselves.
                Effect::Lease(_) => self.nodes[index].lease_requests += 1,
                Effect::Durable(call, _, DurableRequest::Confirm) if !self.holds_confirmations => {
                    self.step(index, Input::Durable(call, DurableResult::Step(StepResult::Done)));
                }
                // Every leader counts as the first. `slots/` tests how one leader follows another.
                Effect::Durable(call, _, DurableRequest::InTerm(_, request))
                    if matches!(*request, DurableRequest::Step(Step::RegisterLeader(_))) =>
                {
                    self.step(index, Input::Durable(call, DurableResult::Step(StepResult::LeaderNumber(1))));
                }
                effect => self.effects.push((index, effect)),
            }
        }
    }
}

/// Returns a cluster and a connection to each member.
pub(crate) fn start() -> (Cluster, [Conn; 3]) {
    let mut cluster = Cluster::new();
    let conns = [0, 1, 2].map(|member| cluster.connect(member));
    (cluster, conns)
}

pub(crate) fn id(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}
