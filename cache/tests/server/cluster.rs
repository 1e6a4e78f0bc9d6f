//! The test cluster. Elections and leases are modelled here; the consensus crate tests the real ones.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use triune_cache::Mode;
use triune_cache::partition::{Ownership, Step, StepResult};
use triune_cache::testing::server::{
    Client, Clock, ConnectionId, DurableRequest, DurableResult, Effect, Flow, Input, Lease, Member, Reading, Server,
    Settings,
};
use triune_transport::{GroupId, Nanos, NodeId};

pub(crate) const FIRST_GROUP: GroupId = GroupId(0);

/// Calls [`Server::check_invariants`] after some of the steps, because it visits every key.
#[derive(Default)]
pub(crate) struct Auditor(u64);

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) now: Nanos,
    pub(crate) epoch: u64,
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
    auditor: Auditor,
}

#[derive(Default)]
pub(crate) struct TestClock {
    now: Nanos,
    pub(crate) lease: Cell<Option<Lease>>,
    /// Makes the lease expire in the middle of the next step.
    pub(crate) revoke_after_read: Cell<bool>,
}

pub(crate) type Conn = (usize, ConnectionId);

impl Clock for TestClock {
    fn read(&self) -> Reading {
        let lease = if self.revoke_after_read.take() { self.lease.take() } else { self.lease.get() };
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
        let mut node = Self::start_without_log(index, now, settings);
        let ownership = Ownership { owner_number: 1, ..Ownership::default() };
        node.server.step(&node.clock, Input::Ownership(FIRST_GROUP, Box::new(ownership)));
        node
    }

    /// Starts a member that has not applied the registration of the first owner yet.
    pub(crate) fn start_without_log(index: usize, now: Nanos, settings: Settings) -> Self {
        let clock = TestClock { now, ..TestClock::default() };
        let mut server = Server::new(Settings { node: id(index), seed: now.0 + index as u64, ..settings }, &clock);
        let member = |index| Member {
            node: id(index),
            cluster_addr: Some(("host".into(), 7000 + index as u16)),
            standalone_addr: Some(("host".into(), 6379 + index as u16)),
        };
        server.step(&clock, Input::Members((0..3).map(member).collect()));
        Self { server, clock, isolated: false, lease_requests: 0, auditor: Auditor::default() }
    }
}

impl Cluster {
    /// Member 0 is the owner.
    pub(crate) fn new() -> Self {
        let now = Nanos::from_secs(1000);
        let nodes = (0..3).map(|index| Node::start(index, now)).collect();
        let mut cluster = Self { nodes, now, epoch: 0, frames: VecDeque::new(), effects: Vec::new() };
        cluster.elect(0);
        cluster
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

    pub(crate) fn deliver(&mut self) {
        while let Some((from, to, frame)) = self.frames.pop_front() {
            self.step(to, Input::Frame(id(from), frame));
        }
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now = self.now.after(Nanos::from_millis(10));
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
                Effect::Wake(_) => {}
                // The tests grant and revoke the leases themselves.
                Effect::Lease(_) => self.nodes[index].lease_requests += 1,
                // Every owner counts as the first, so it starts empty. `slots/` tests how owners inherit values.
                Effect::Durable(call, _, DurableRequest::InTerm(_, request))
                    if matches!(*request, DurableRequest::Step(Step::RegisterOwner(_))) =>
                {
                    self.step(index, Input::Durable(call, DurableResult::Step(StepResult::OwnerNumber(1))));
                }
                effect => self.effects.push((index, effect)),
            }
        }
    }
}

pub(crate) fn id(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}
