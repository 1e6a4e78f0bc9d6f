//! Clients that wait for changes, and the checks that they miss nothing silently.
//!
//! 1. A subscriber gets each message that was sent after its confirmation and was acknowledged, or is disconnected.
//! 2. It gets no later message of the same group first.
//! 3. A planned change of leader, or the move of a data group, disconnects no subscriber and no other client.
//! 4. A member that is partitioned, or whose disk hangs, terminates subscriptions, client-side caches, blocking
//!    commands and watches that require a leader.

use std::collections::{BTreeMap, BTreeSet};

use triune_kv::internal::store::{self as kv, StreamId, WatchRequest};
use triune_member::api::{Call, RequestId};
use triune_member::system::MemberRecord;
use triune_sim::{Counters, Fault, NetConfig, Ppm, Topology};
use triune_transport::Nanos;

use super::slots::CLOSED_IN_DOUBT;
use super::{Ev, Simulation};
use crate::member::redis::Socket;
use crate::member::spanning::{TAGS, database_of};

/// Events that must occur over many seeds.
pub const OF_LISTENERS: [&str; 4] =
    ["message delivered", "subscriber disconnected", "subscribers kept in a transfer", "listeners sent away"];

/// The watch stream that requires a leader.
pub(super) const LEADER_STREAM: StreamId = StreamId(u64::MAX);

#[derive(Default)]
pub(super) struct Listeners {
    /// A message's payload is its index here.
    messages: Vec<Message>,
    connections: BTreeMap<Socket, Connection>,
    disconnects: u64,
    pub(super) transfer: Option<RequestId>,
    pub(super) has_watch_ended: bool,
}

struct Message {
    sent_at: Nanos,
    acknowledged_at: Option<Nanos>,
    is_in_first_group: bool,
}

#[derive(Debug)]
struct Connection {
    role: Role,
    unread: String,
}

#[derive(Debug)]
enum Role {
    Publisher(usize),
    /// `missing` has the messages since the confirmation that have not arrived.
    Subscriber {
        is_confirmed: bool,
        missing: BTreeSet<usize>,
    },
    /// Only collects its output.
    Other,
}

impl Listeners {
    /// Returns whether the client is done with the connection.
    pub(super) fn receive(
        &mut self,
        socket: Socket,
        bytes: &[u8],
        now: Nanos,
        counters: &mut Counters,
    ) -> Result<bool, String> {
        let Some(Connection { role, unread }) = self.connections.get_mut(&socket) else { return Ok(false) };
        *unread += str::from_utf8(bytes).unwrap();
        match role {
            Role::Publisher(number) if unread.ends_with("+PONG\r\n") => {
                self.messages[*number].acknowledged_at = unread.starts_with("+OK\r\n:").then_some(now);
                self.connections.remove(&socket);
                return Ok(true);
            }
            Role::Subscriber { is_confirmed, missing } => {
                *is_confirmed |= unread.contains("subscribe");
                for number in std::mem::take(unread).lines().filter_map(|line| line.parse::<usize>().ok()) {
                    counters.hit("message delivered");
                    missing.remove(&number);
                    if let Some(earlier) =
                        missing.iter().find(|it| self.messages[**it].precedes(&self.messages[number]))
                    {
                        return Err(format!(
                            "subscriber {socket:?} gets message {number} at {now:?}, but has missed {earlier}"
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(false)
    }

    pub(super) fn closed(&mut self, is_closed: impl Fn(&Socket) -> bool, counters: &mut Counters) {
        for (_, connection) in self.connections.extract_if(.., |socket, _| is_closed(socket)) {
            self.disconnects += 1;
            counters.add("subscriber disconnected", matches!(connection.role, Role::Subscriber { .. }).into());
        }
    }

    /// A connection that still waits for a message sent before `time`: for its reply, or for the acknowledged message.
    fn waiting(&self, time: Nanos) -> Option<(&Socket, &Connection)> {
        let is_due = |message: &Message| message.sent_at < time && message.acknowledged_at.is_some();
        self.connections.iter().find(|(_, connection)| match &connection.role {
            Role::Publisher(number) => self.messages[*number].sent_at < time,
            Role::Subscriber { is_confirmed, missing } => {
                !is_confirmed || missing.iter().any(|it| is_due(&self.messages[*it]))
            }
            Role::Other => false,
        })
    }

    fn has_subscriber_at(&self, n: usize) -> bool {
        self.connections.iter().any(|(socket, it)| socket.0 == n && matches!(it.role, Role::Subscriber { .. }))
    }

    /// Whether the connection has received `text`, or is closed.
    fn is_notified(&self, socket: Socket, text: &str) -> bool {
        self.connections.get(&socket).is_none_or(|connection| connection.unread.contains(text))
    }
}

impl Message {
    fn precedes(&self, other: &Self) -> bool {
        self.is_in_first_group && other.is_in_first_group && self.acknowledged_at.is_some_and(|at| at < other.sent_at)
    }
}

impl Simulation {
    /// Subscribes at a random member, or publishes there if it has a subscriber.
    pub(super) fn ask_listeners(&mut self) {
        if self.stopped {
            return;
        }
        self.plan_client(40, Ev::Listener);
        let members = Vec::from_iter(self.servers.keys().copied());
        let Some(&n) = self.rng.pick(&members) else { return };
        if !self.listeners.has_subscriber_at(n) {
            self.subscribe(n);
        } else if self.listeners.connections.len() < members.len() + PUBLISHERS_MAX {
            self.publish(n);
        }
    }

    /// Checks invariants 3 and 4, without other faults. `all` are the members that run.
    pub(super) fn check_listeners(&mut self, all: &[usize]) -> Result<(), String> {
        let sync_mean = std::mem::replace(&mut self.sync_mean, Nanos::from_micros(200));
        let network = self.net.config().clone();
        self.net.set_config(NetConfig { loss: Ppm::NEVER, ..network.clone() });
        self.expect("every lost disk is replaced", Nanos::from_secs(60), |w| Ok(w.hosts_all_voters(all)))?;
        self.let_pass(super::degraded::CALM_FOR)?;
        self.await_all_services(all)?;
        self.transfer_with_subscribers(all)?;
        self.move_with_subscribers(all)?;
        self.await_balance()?;
        self.interrupt_one_member(all)?;
        self.net.set_config(network);
        self.sync_mean = sync_mean;
        Ok(())
    }

    pub(super) fn await_messages(&mut self) -> Result<(), String> {
        let has_delivered = |w: &mut Self| Ok(w.listeners.waiting(w.phase_at).is_none());
        self.expect("every message arrives", Nanos::from_secs(30), has_delivered)
            .map_err(|error| format!("{error}\nwaiting: {:?}", self.listeners.waiting(self.phase_at)))
    }

    fn transfer_with_subscribers(&mut self, all: &[usize]) -> Result<(), String> {
        for n in all {
            self.subscribe(*n);
        }
        self.await_messages()?;
        let Some(leader) = all.iter().copied().find(|n| self.groups_led_by(*n).contains(&0)) else { return Ok(()) };
        let table = Vec::from_iter(self.newest().expect("a member leads").members());
        let successor = table.iter().find(|it| !it.learner && it.node() != self.nodes[leader].id);
        let successor = successor.expect("there are three voters").member_id;

        let disconnects = self.listeners.disconnects;
        self.listeners.transfer = Some(self.call_member(leader, Call::MoveLeader(successor)));
        for n in all.iter().cycle().take(12) {
            self.publish(*n);
            self.let_pass(Nanos::from_millis(2))?;
        }
        self.expect("the transfer ends", Nanos::from_secs(30), |w| Ok(w.listeners.transfer.is_none()))?;
        self.publish(leader);
        self.let_pass(Nanos::from_millis(2))?;
        self.await_messages()?;
        if self.listeners.disconnects > disconnects {
            return Err("a planned change of leader has disconnected a client".into());
        }
        self.counters.add("subscribers kept in a transfer", (!self.groups_led_by(leader).contains(&0)).into());
        Ok(())
    }

    /// Moves a data group with slots away from its leader, while all clients run. The cluster must be at rest.
    pub(super) fn move_with_subscribers(&mut self, all: &[usize]) -> Result<(), String> {
        let group = self.servers[&all[0]].slots.group_of(self.rng.pick(&TAGS).unwrap());
        let row = self.newest().and_then(|member| member.placement().rows.get(&group));
        let Some(voters) = row.filter(|row| !row.is_moving()).map(|row| Vec::from_iter(row.voters())) else {
            return Ok(());
        };
        let leads = |world: &Self, n: usize| world.groups_led_by(n).contains(&group.0);
        let Some(leader) = all.iter().copied().find(|n| leads(self, *n)) else { return Ok(()) };
        // The leader stays a voter only if no other member can take its place.
        let hosts = self.newest().expect("it has the row").members().filter(|it| !it.stays_learner && it.is_started());
        let mut target = Vec::from_iter(hosts.map(MemberRecord::node));
        target.sort_by_key(|disk| (*disk == self.nodes[leader].id, !voters.contains(disk)));
        target.truncate(voters.len());

        let slowdown = std::mem::replace(&mut self.slowdown, 1);
        for n in all {
            self.subscribe(*n);
        }
        self.await_messages()?;
        let disconnects = |world: &Self| world.listeners.disconnects + world.counters.of(CLOSED_IN_DOUBT);
        let before = disconnects(self);
        self.call_member(leader, Call::MoveGroup { group, target });
        // The planner may undo the move before it has replaced the leader.
        let end = self.now.after(Nanos::from_secs(5));
        while leads(self, leader) && self.now < end {
            self.turn()?;
        }
        self.counters.add("clients kept in the move of a group", (!leads(self, leader)).into());
        self.let_pass(Nanos::from_millis(500))?;
        self.await_messages()?;
        self.slowdown = slowdown;
        if disconnects(self) > before {
            return Err(format!("the move of group {group} has disconnected a client"));
        }
        Ok(())
    }

    fn interrupt_one_member(&mut self, all: &[usize]) -> Result<(), String> {
        let n = *self.rng.pick(all).expect("members run");
        let subscriber = self.subscribe(n);
        let blocked = self.open_listener(n, Role::Other, "BLPOP none 0\r\n".into());
        let tracker =
            self.open_listener(n, Role::Other, "HELLO 3\r\nCLIENT TRACKING ON\r\nGET none\r\nPING\r\n".into());
        self.tell_member(n, kv::watch(LEADER_STREAM, WatchRequest::Open { require_leader: true }));
        self.expect("a tracking client reads", Nanos::from_secs(20), |w| {
            Ok(w.listeners.is_notified(tracker, "+PONG"))
        })?;

        let node = self.nodes[n].id;
        let until = self.now.after(TOLD_WITHIN);
        let fault = if self.rng.coin() {
            Fault::DelayDisk { node, delay: Nanos::MAX, until }
        } else {
            Fault::Partition(Topology::Isolate(node))
        };
        let cause = format!("{fault:?}");
        self.carry_out(fault)?;
        self.let_pass(TOLD_WITHIN)?;
        let outcomes = [
            ("a watch", self.listeners.has_watch_ended),
            ("a subscriber", !self.listeners.connections.contains_key(&subscriber)),
            ("a tracking client", self.listeners.is_notified(tracker, "invalidate\r\n_")),
            ("a blocking pop", self.listeners.is_notified(blocked, "-LOADING")),
        ];
        if let Some((client, _)) = outcomes.iter().find(|(_, is_notified)| !is_notified) {
            return Err(format!("{client} still waits after {cause}"));
        }
        self.counters.hit("listeners sent away");
        for socket in [blocked, tracker] {
            self.close_connection(socket);
        }
        self.carry_out(Fault::Heal)?;
        self.expect("the member follows again", Nanos::from_secs(30), |w| w.each_answers(all))
    }

    fn subscribe(&mut self, n: usize) -> Socket {
        let role = Role::Subscriber { is_confirmed: false, missing: BTreeSet::new() };
        self.open_listener(n, role, "SUBSCRIBE news\r\n".into())
    }

    /// Publishes directly, or from a script.
    fn publish(&mut self, n: usize) {
        let number = self.listeners.messages.len();
        let is_script = self.rng.coin();
        let command = if is_script { SCRIPT } else { "PUBLISH news" };
        let is_in_first_group = !is_script || self.spanning.is_none();
        self.listeners.messages.push(Message { sent_at: self.now, acknowledged_at: None, is_in_first_group });
        for connection in self.listeners.connections.values_mut() {
            if let Role::Subscriber { is_confirmed: true, missing } = &mut connection.role {
                missing.insert(number);
            }
        }
        let db = database_of(number as u64);
        self.open_listener(n, Role::Publisher(number), format!("SELECT {db}\r\n{command} {number}\r\nPING\r\n"));
    }

    fn open_listener(&mut self, n: usize, role: Role, request: String) -> Socket {
        let socket = self.connect(n);
        self.listeners.connections.insert(socket, Connection { role, unread: String::new() });
        self.send(socket, request);
        socket
    }
}

const SCRIPT: &str =
    "EVAL \"redis.call('PUBLISH', 'news', ARGV[1]) return redis.call('INCR', KEYS[1])\" 1 {c}published";
const PUBLISHERS_MAX: usize = 8;
/// The documented 3 s, and the time in which an idle group wakes up.
const TOLD_WITHIN: Nanos = Nanos::from_millis(4_500);
