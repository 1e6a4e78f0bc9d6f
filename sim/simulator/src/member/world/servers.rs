//! Runs the cache's Redis server on each member, as the cache's thread does: a little after the member, and never while
//! the process is paused.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow::{Break, Continue};

use triune_cache::testing::hosting::{self, DurableCall, SERVICE};
use triune_cache::testing::server::{
    Client, Clock, ConnectionId, DurableRequest, Effect, Flow, Input, Lease, Reading, Server, Settings, TxnCall,
};
use triune_consensus::{MachineEffect, MachineInput};
use triune_member::api::{Call, Header, Output, Reply, Request, RequestError, RequestId, WaitPolicy};
use triune_transport::{GroupId, Nanos};

use super::slots::{CLOSED_IN_DOUBT, SlotView, drop_receipt};
use super::{Ev, Simulation, Workload};
use crate::member::redis::{RedisClients, Socket};
use crate::member::spanning::SpanningClients;

/// One member's server, and what waits for it.
pub(super) struct CacheThread {
    server: Server,
    inbox: VecDeque<Message>,
    runs_at: Option<Nanos>,
    /// The coordinators' calls to data groups, by the server's number for them.
    forwarded: BTreeMap<u64, RequestId>,
    pub(super) slots: SlotView,
}

enum Message {
    Input(Box<Input>),
    Bytes(ConnectionId, String),
    Call(RequestId, Box<Call>, Option<Nanos>),
    Cancel(Vec<RequestId>),
}

/// A durable request that a member works on: the member, the server's number for it, and its state.
pub(super) type ServerCall = (usize, u64, DurableCall);

pub(super) struct Now(pub(super) Reading);

impl Clock for Now {
    fn read(&self) -> Reading {
        self.0.clone()
    }
}

impl Simulation {
    pub(super) fn start_server(&mut self, n: usize) {
        let settings = Settings {
            node: self.nodes[n].id,
            seed: self.rng.below(u64::MAX),
            keyspace_events: if self.signals.has_notifications { "K$" } else { "" }.parse().unwrap(),
            // No client expects `BUSY`, which a pause of the process in the middle of a script would cause.
            busy_reply_threshold_ms: 0,
            ..Settings::default()
        };
        let server = Server::new(settings, &self.reading(n));
        let (inbox, forwarded, slots) = Default::default();
        self.servers.insert(n, CacheThread { server, inbox, runs_at: None, forwarded, slots });
    }

    pub(super) fn stop_server(&mut self, n: usize) {
        self.servers.remove(&n);
        self.stop_rounds(n);
        self.server_calls.retain(|_, (member, ..)| *member != n);
        self.redis.closed(|(member, _)| *member == n, &mut self.counters);
        self.listeners.closed(|(member, _)| *member == n, &mut self.counters);
        self.scripts.closed(|(member, _)| *member == n, &mut self.counters);
        self.signals.closed(|(member, _)| *member == n);
        self.filler.closed(|(member, _)| *member == n);
        self.spanning.iter_mut().for_each(|clients| clients.member_stopped(n));
    }

    /// Intercepts the frames of other servers, and returns whether `input` was one.
    pub(super) fn divert(&mut self, n: usize, input: &MachineInput<Request>) -> bool {
        match input {
            MachineInput::Frame { from, channel, frame, .. } => {
                SERVICE.body(*channel, frame).map(|body| self.tell_server(n, Input::Frame(*from, body))).is_some()
            }
            MachineInput::Link { peer, lane, up: false, .. } if *lane == SERVICE.channel.lane() => {
                self.tell_server(n, Input::PeerDown(*peer));
                false
            }
            _ => false,
        }
    }

    /// Consumes the outputs that concern only the server, and returns any other output.
    pub(super) fn observe(&mut self, n: usize, output: Output) -> Option<Output> {
        self.count_during_round(n, &output);
        match output {
            Output::Reply { id, result, .. } if self.rounds.waits_for(id) => self.round_answered(n, id, result),
            Output::Reply { id, result, .. } if self.server_calls.contains_key(&id) => {
                self.durable_answered(id, result)
            }
            Output::Reply { id, header, result, .. } if self.spanning.as_ref().is_some_and(|it| it.waits_for(id)) => {
                self.coordinator_answered(id, result.map(|reply| (header, reply)))
            }
            Output::Reply { id, result, .. } if self.backups.as_ref().is_some_and(|it| it.waits_for(id)) => {
                self.backup_answered(id, result)
            }
            Output::Reply { id, .. } if self.listeners.transfer == Some(id) => self.listeners.transfer = None,
            Output::Lease { .. } => {
                self.tell_server(n, Input::Wake);
                return Some(output);
            }
            output => {
                let (input, rest) = hosting::input_of(output);
                input.into_iter().for_each(|input| self.tell_server(n, input));
                return rest;
            }
        }
        None
    }

    pub(super) fn ask_redis(&mut self) {
        if self.stopped {
            return;
        }
        self.plan_client(20, Ev::RedisClient);
        if self.redis.calls() == RedisClients::CALLS_MAX {
            return;
        }
        let mut socket = self.redis.take_idle(&mut self.rng);
        if let Some((n, id)) = socket.take_if(|_| self.rng.below(4) == 0) {
            self.tell_server(n, Input::Closed(id));
        }
        let Some((n, id)) = socket.or_else(|| {
            let n = *self.rng.pick(&Vec::from_iter(self.servers.keys().copied()))?;
            Some((n, self.servers.get_mut(&n)?.server.connect(Client::default())))
        }) else {
            return;
        };
        let in_burst = self.rng.below(6) == 0;
        let others = if in_burst { RedisClients::CALLS_MAX - self.redis.calls() - 1 } else { 0 };
        let server = &mut self.servers.get_mut(&n).expect("the member has a connection").server;
        for id in Vec::from_iter((0..others).map(|_| server.connect(Client::default())).chain([id])) {
            let bytes = self.redis.call((n, id), in_burst, self.now, &mut self.rng);
            self.post(n, Message::Bytes(id, bytes));
        }
    }

    pub(super) fn send_on_new_connection(&mut self, n: usize, request: fn(&mut SpanningClients, Socket) -> String) {
        let (Some(thread), Some(clients)) = (self.servers.get_mut(&n), &mut self.spanning) else { return };
        let id = thread.server.connect(Client::default());
        let bytes = request(clients, (n, id));
        self.post(n, Message::Bytes(id, bytes));
    }

    /// Opens a connection to a member that is running.
    pub(super) fn connect(&mut self, n: usize) -> Socket {
        (n, self.servers.get_mut(&n).expect("it runs").server.connect(Client::default()))
    }

    pub(super) fn send(&mut self, (n, id): Socket, bytes: String) {
        self.post(n, Message::Bytes(id, bytes));
    }

    pub(super) fn close_connection(&mut self, (n, id): Socket) {
        self.redis.closed(|socket| *socket == (n, id), &mut self.counters);
        self.listeners.closed(|socket| *socket == (n, id), &mut self.counters);
        self.scripts.closed(|socket| *socket == (n, id), &mut self.counters);
        self.signals.closed(|socket| *socket == (n, id));
        self.filler.closed(|socket| *socket == (n, id));
        self.spanning.iter_mut().for_each(|clients| clients.closed((n, id)));
        self.tell_server(n, Input::Closed(id));
    }

    pub(super) fn run_server(&mut self, n: usize) -> Result<(), String> {
        let (now, clock) = (self.now, self.reading(n));
        let Some(thread) = self.servers.get_mut(&n).filter(|thread| thread.runs_at == Some(now)) else { return Ok(()) };
        thread.runs_at = None;
        if self.nodes[n].paused {
            self.plan_server(n, now.after(Nanos::from_millis(20)));
            return Ok(());
        }
        let (server, mut woken, mut effects) = (&mut thread.server, BTreeSet::new(), Vec::new());
        let before = server.counters();
        for message in thread.inbox.drain(..) {
            match message {
                Message::Input(input) => {
                    thread.slots.observe_input(now, &input, &mut self.counters);
                    server.step(&clock, *input);
                }
                Message::Call(id, call, timeout) => {
                    let (group, call) = TxnCall::new(*call);
                    thread.forwarded.insert(server.call(&clock, group, call, timeout), id);
                }
                Message::Cancel(ids) => {
                    for (number, _) in thread.forwarded.iter().filter(|(_, id)| ids.contains(id)) {
                        server.cancel_call(*number);
                    }
                }
                Message::Bytes(id, bytes) => {
                    server.receive(&clock, id, bytes.as_bytes());
                    woken.insert(id);
                }
            }
        }
        if server.next_deadline() <= clock.0.now {
            server.step(&clock, Input::Wake);
        }
        server.take_effects(&mut effects);
        server.check_invariants();
        let after = server.counters();
        self.counters.add("Redis command forwarded", after.forwarded - before.forwarded);
        self.counters.add(CLOSED_IN_DOUBT, after.unknown_outcomes - before.unknown_outcomes);
        for effect in &effects {
            thread.slots.observe_effect(now, effect, &server.routing().layout, &mut self.counters);
        }
        let deadline = self.nodes[n].clock.true_time_of(server.next_deadline());
        self.plan_server(n, deadline.max(now.after(Nanos::from_micros(1))));
        for effect in effects {
            match effect {
                Effect::Wake(id) => _ = woken.insert(id),
                effect => self.serve(n, effect)?,
            }
        }
        woken.into_iter().try_for_each(|id| self.write_to_client(n, id))
    }

    fn serve(&mut self, n: usize, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::Send(to, body) => {
                let (channel, frame) = (SERVICE.channel, SERVICE.frame(&body).into());
                return self.execute(n, vec![MachineEffect::Send { to, channel, frame }]);
            }
            Effect::Durable(number, group, mut request) => {
                if self.plan.workload == Workload::SlotsWithoutReceipts {
                    drop_receipt(&mut request);
                }
                if self.servers[&n].server.callers_of(number).count() > 1 {
                    self.counters.hit("Redis request shared");
                }
                let (durable, call) = self.durable_call(n, group, request);
                let id = self.call_member_with(n, call, durable.wait);
                self.server_calls.insert(id, (n, number, durable));
            }
            Effect::Routing => self.tell_member(n, hosting::routing(self.servers[&n].server.routing())),
            Effect::Eviction(group) => self.tell_member(n, hosting::eviction(group, &self.servers[&n].server)),
            Effect::Used(group, uses) => {
                self.counters.hit("Redis reads reported");
                self.tell_member(n, hosting::used(group, uses));
            }
            Effect::Answer(number, result) => {
                let id = self.servers.get_mut(&n).and_then(|thread| thread.forwarded.remove(&number));
                let response = hosting::txn_response(result).map(|reply| (Header::default(), reply));
                self.coordinator_answered(id.expect("a call has one answer"), response);
            }
            Effect::Lease(group) => self.tell_member(n, Request::Lease(group)),
            Effect::Cancel(number) => {
                let cancelled = self.server_calls.extract_if(.., |_, call| (call.0, call.1) == (n, number)).next();
                cancelled.into_iter().for_each(|(id, _)| self.tell_member(n, Request::Cancel(id)));
            }
            Effect::Scripts(round) => self.begin_round(n, round),
            Effect::Prepared(id, txn) => self.tell_member(n, hosting::prepared(id, txn)),
            Effect::HandedOver(group, epoch, to) => {
                self.tell_member(n, Request::HandedOver { group, epoch, to });
            }
            Effect::Resign(group) => self.tell_member(n, Request::Resign(group)),
            other => return Err(format!("no client asks for {other:?}")),
        }
        Ok(())
    }

    fn write_to_client(&mut self, n: usize, id: ConnectionId) -> Result<(), String> {
        let (Some(thread), mut bytes) = (self.servers.get_mut(&n), Vec::new()) else { return Ok(()) };
        let flow = thread.server.take_output(id, &mut bytes);
        thread.server.output_sent(id);
        let excused_at = thread.slots.excused_at;
        self.redis.receive((n, id), &bytes, &mut self.counters)?;
        if matches!(flow, Flow::Finish | Flow::Abort) {
            self.redis.check_close((n, id), self.now, excused_at)?;
        }
        self.scripts.receive((n, id), &bytes, &mut self.counters)?;
        self.signals.receive((n, id), &bytes);
        self.filler.receive((n, id), &bytes);
        let is_answered = self.spanning.as_mut().map(|clients| clients.receive((n, id), &bytes, &mut self.counters));
        let is_done = self.listeners.receive((n, id), &bytes, self.now, &mut self.counters)?;
        match if is_answered.transpose()? == Some(true) || is_done { Flow::Finish } else { flow } {
            Flow::Open | Flow::Pause => {}
            Flow::Resume => self.post(n, Message::Bytes(id, String::new())),
            Flow::Finish | Flow::Abort => self.close_connection((n, id)),
        }
        Ok(())
    }

    pub(super) fn durable_call(&self, n: usize, group: GroupId, request: DurableRequest) -> (DurableCall, Call) {
        DurableCall::new(group, request, self.reading(n).0.unix_ms, self.nodes[n].cluster_clock.is_some())
    }

    fn durable_answered(&mut self, id: RequestId, result: Result<Reply, RequestError>) {
        let (n, number, durable) = self.server_calls.remove(&id).expect("the caller checked");
        match durable.answered(result) {
            Break(result) => {
                let result = self.tamper_with_result(n, number, result);
                self.tell_server(n, Input::Durable(number, result));
            }
            Continue(call) => {
                let id = self.call_member_with(n, call, durable.wait);
                self.server_calls.insert(id, (n, number, durable));
            }
        }
    }

    pub(super) fn call_member(&mut self, n: usize, call: Call) -> RequestId {
        self.call_member_with(n, call, WaitPolicy::default())
    }

    pub(super) fn call_member_with(&mut self, n: usize, call: Call, wait: WaitPolicy) -> RequestId {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.tell_member(n, Request::Call { id, wait, call });
        id
    }

    /// Gives a coordinator's call for a data group to the server, which has the link to the group's leader.
    pub(super) fn forward_call(&mut self, n: usize, id: RequestId, call: Call, timeout: Option<Nanos>) {
        self.post(n, Message::Call(id, Box::new(call), timeout));
    }

    pub(super) fn cancel_forwarded_calls(&mut self, n: usize, ids: Vec<RequestId>) {
        self.post(n, Message::Cancel(ids));
    }

    /// The delay is fixed, because the member takes its requests in order.
    pub(super) fn tell_member(&mut self, n: usize, request: Request) {
        let (life, input) = (self.nodes[n].life, MachineInput::Request(request));
        self.events.push(self.now.after(Nanos::from_micros(20)), Ev::Input { n, life, input });
    }

    pub(super) fn tell_server(&mut self, n: usize, input: Input) {
        self.post(n, Message::Input(Box::new(input)));
    }

    fn post(&mut self, n: usize, message: Message) {
        let Some(thread) = self.servers.get_mut(&n) else { return };
        thread.inbox.push_back(message);
        let at = self.now.after(Nanos::from_micros(self.rng.range(1, 300)));
        self.plan_server(n, at);
    }

    fn plan_server(&mut self, n: usize, at: Nanos) {
        if let Some(thread) = self.servers.get_mut(&n).filter(|thread| thread.runs_at.is_none_or(|old| at < old)) {
            thread.runs_at = Some(at);
            self.events.push(at, Ev::Server(n));
        }
    }

    /// A member that does not know the cluster's time must not serve as a leader.
    pub(super) fn reading(&self, n: usize) -> Now {
        let node = &self.nodes[n];
        let mut reading = Reading { now: node.local(self.now), ..Reading::default() };
        let Some(time) = node.time(self.now) else {
            return Now(Reading { unix_ms: u64::try_from(node.clock.wall_ms_at(self.now)).unwrap_or(0), ..reading });
        };
        for (group, lease) in &node.leases {
            reading.leases.set(*group, lease.map(|(epoch, until)| Lease { epoch, until }));
        }
        Now(Reading { unix_ms: time.log_ms, wall_offset_ms: time.wall_offset_ms, ..reading })
    }
}
