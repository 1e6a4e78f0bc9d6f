//! Redis clients that use the same keys from Lua scripts and with plain commands. `model` checks what they saw.
//!
//! They call any member, alone or in pipelines and transactions, and sometimes disconnect. Some scripts pause between
//! two writes. In some seeds a few pause for longer than an election takes, and `SCRIPT KILL` may end them.
//!
//! All keys have one hash tag. If the seed has `spanning` clients, their moves take these keys from group to group, unless
//! it has drawn a database that is not sharded.

mod model;

use std::collections::{BTreeMap, VecDeque};

use triune_cache::internal::encode_request;
use triune_sim::{Counters, Rng};
use triune_transport::Nanos;

use self::model::{Action, History, VIEW, score};
use crate::member::redis::Socket;
use crate::member::spanning::database_of;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 6] = [
    "script wrote",
    "script wrote nothing",
    "script failed after a write",
    "script in doubt",
    "script in doubt took effect",
    "plain write beside scripts",
];

/// Rare events that must occur over thousands of seeds.
pub const RARELY: [&str; 2] = ["script rejected", "script killed"];

pub struct ScriptClients {
    pub rng: Rng,
    /// Long scripts block the other writes of their group. So only some seeds have them, and only during the faults.
    pub has_long_scripts: bool,
    db: u8,
    connections: BTreeMap<Socket, Connection>,
    history: History,
    /// When to send `SCRIPT KILL`.
    kill_at: Option<Nanos>,
    /// When the last script was sent whose write was acknowledged.
    pub written_at: Nanos,
    /// The log of `model`, as it was read after all other calls had ended.
    final_log: Option<Vec<u64>>,
}

#[derive(Default)]
struct Connection {
    /// The request that each outstanding reply belongs to.
    awaited: VecDeque<Awaited>,
    received: String,
}

#[derive(Clone, Copy, Debug)]
enum Awaited {
    Select,
    /// `MULTI`, a queued command, or `SCRIPT KILL`.
    Ignored,
    /// The call with this token, as a single command.
    Command(u64),
    /// The call with this token, as a transaction.
    Exec(u64),
    /// The same, with the whole log as its first reply.
    FinalRead(u64),
}

/// A reply in RESP2.
#[derive(Debug)]
enum Reply {
    /// A status, an integer or a string. Nil is empty.
    Text(String),
    Error(String),
    Array(Vec<Self>),
}

impl ScriptClients {
    pub fn new(rng: &Rng) -> Self {
        let mut rng = rng.fork("scripts");
        Self {
            has_long_scripts: rng.below(3) == 0,
            db: database_of(rng.next_u64()),
            rng,
            connections: BTreeMap::new(),
            history: History::default(),
            kill_at: None,
            written_at: Nanos::ZERO,
            final_log: None,
        }
    }

    pub fn wants_connection(&self) -> bool {
        self.connections.len() < CONNECTIONS
    }

    /// Adds a connection, and returns the bytes to send.
    pub fn connected(&mut self, socket: Socket) -> String {
        self.connections.entry(socket).or_default().awaited.push_back(Awaited::Select);
        format!("SELECT {}\r\n", self.db)
    }

    /// Occasionally returns a connection to close, whether or not it has a call.
    pub fn hang_up(&mut self) -> Option<Socket> {
        let socket = *self.rng.pick(&Vec::from_iter(self.connections.keys().copied()))?;
        (self.rng.below(10) == 0).then_some(socket)
    }

    /// Lets up to three idle connections call concurrently, so that their scripts can share a round. Returns what they
    /// send.
    pub fn call(&mut self, now: Nanos) -> Vec<(Socket, String)> {
        let mut idle = self.idle();
        idle.truncate(self.rng.range(1, 3) as usize);
        let mut requests = Vec::new();
        for socket in idle {
            if self.kill_at.take_if(|at| *at <= now).is_some() {
                self.await_reply(socket, Awaited::Ignored);
                requests.push((socket, "SCRIPT KILL\r\n".into()));
                continue;
            }
            let calls = if self.rng.below(6) == 0 { 2 } else { 1 };
            requests.push((socket, (0..calls).map(|_| self.draw(socket, now)).collect()));
        }
        requests
    }

    /// Returns the read of the final log, once all other calls have ended.
    pub fn read_last(&mut self, now: Nanos) -> Option<(Socket, String)> {
        let idle = self.idle();
        let socket = *idle.first().filter(|_| idle.len() == self.connections.len())?;
        let token = self.history.begin(Action::Read, false, 0..VIEW.len(), now);
        let commands = Vec::from_iter(["LRANGE {a}log 0 -1"].into_iter().chain(VIEW).map(inline));
        Some((socket, self.transaction(socket, &commands, Awaited::FinalRead(token))))
    }

    pub fn has_read_last(&self) -> bool {
        self.final_log.is_some()
    }

    pub fn receive(&mut self, socket: Socket, bytes: &[u8], counters: &mut Counters) -> Result<(), String> {
        let Some(connection) = self.connections.get_mut(&socket) else { return Ok(()) };
        connection.received += str::from_utf8(bytes).unwrap();
        let mut answers = Vec::new();
        while let Some((reply, rest)) = Reply::parse(&connection.received) {
            connection.received = rest.into();
            let awaited = connection.awaited.pop_front().ok_or_else(|| format!("scripts: a surplus {reply:?}"))?;
            answers.push((awaited, reply));
        }
        answers.into_iter().try_for_each(|(awaited, reply)| self.answered(awaited, &reply, counters))
    }

    /// These connections are gone, and the outcome of their calls is unknown.
    pub fn closed(&mut self, is_closed: impl Fn(&Socket) -> bool, counters: &mut Counters) {
        let closed = self.connections.extract_if(.., |socket, _| is_closed(socket));
        for awaited in closed.flat_map(|(_, connection)| connection.awaited) {
            if let Awaited::Command(token) | Awaited::Exec(token) = awaited {
                counters.add("script in doubt", self.history.call(token).is_script.into());
            }
        }
    }

    pub fn judge(&self, counters: &mut Counters) -> Result<(), String> {
        let log = self.final_log.as_ref().expect("the simulation has waited for it");
        self.history.judge(log, counters).map_err(|what| format!("scripts: {what}"))
    }

    /// The connections without a call, in random order.
    fn idle(&mut self) -> Vec<Socket> {
        let idle = self.connections.iter().filter(|(_, connection)| connection.awaited.is_empty());
        let mut idle = Vec::from_iter(idle.map(|(socket, _)| *socket));
        self.rng.shuffle(&mut idle);
        idle
    }

    /// Begins a random call, and returns the bytes to send.
    fn draw(&mut self, socket: Socket, now: Nanos) -> String {
        match self.rng.below(10) {
            0..5 => self.draw_script(socket, now),
            5..7 => self.draw_transaction(socket, now),
            7 => {
                // The reply is the length of the log, as from the first command of the view.
                let token = self.history.begin(Action::Append, false, 0..1, now);
                self.await_reply(socket, Awaited::Command(token));
                format!("RPUSH {{a}}log {token}\r\n")
            }
            _ => {
                let shown = self.rng.index(VIEW.len()).unwrap();
                let token = self.history.begin(Action::Read, false, shown..shown + 1, now);
                self.await_reply(socket, Awaited::Command(token));
                inline(VIEW[shown])
            }
        }
    }

    fn draw_script(&mut self, socket: Socket, now: Nanos) -> String {
        use Action::{AddIfRoom, Clear, Fail, Lock, Read, Take};
        let action =
            *self.rng.pick(&[AddIfRoom, AddIfRoom, AddIfRoom, Take, Take, Take, Clear, Lock, Fail, Read]).unwrap();
        let token = self.history.begin(action, true, if action == Fail { 0..0 } else { 0..VIEW.len() }, now);
        let pause_ms = match self.rng.below(20) {
            0 if self.has_long_scripts => self.rng.range(100, 1_500),
            0..3 => self.rng.range(1, 40),
            _ => 0,
        };
        if pause_ms > KILLABLE_AFTER_MS && self.rng.below(3) > 0 {
            self.kill_at = Some(now.after(Nanos::from_millis(KILLABLE_AFTER_MS)));
        }
        let operands = format!("1 {{a}}log {action:?} {token} {} {pause_ms}", score(token));
        let args = Vec::from_iter(["EVAL", SCRIPT].into_iter().chain(operands.split(' ')).map(str::as_bytes));
        let mut request = Vec::new();
        encode_request(&args, &mut request);
        let request = String::from_utf8(request).unwrap();
        if self.rng.below(6) == 0 {
            return self.transaction(socket, &[request], Awaited::Exec(token));
        }
        self.await_reply(socket, Awaited::Command(token));
        request
    }

    fn draw_transaction(&mut self, socket: Socket, now: Nanos) -> String {
        let action = *self.rng.pick(&[Action::Add, Action::Add, Action::Unlock, Action::Read]).unwrap();
        let token = self.history.begin(action, false, 0..VIEW.len(), now);
        let record = format!("RPUSH {{a}}log {token}");
        let score = score(token);
        let writes = match action {
            Action::Add => vec![
                record,
                format!("INCRBY {{a}}sum {token}"),
                format!("ZADD {{a}}due {score} {token}"),
                format!("HSET {{a}}jobs {token} {score}"),
            ],
            Action::Unlock => vec![record, "DEL {a}lock".into()],
            _ => Vec::new(),
        };
        let commands = Vec::from_iter(writes.iter().map(String::as_str).chain(VIEW).map(inline));
        self.transaction(socket, &commands, Awaited::Exec(token))
    }

    /// Returns the encoded `commands` between `MULTI` and `EXEC`.
    fn transaction(&mut self, socket: Socket, commands: &[String], exec: Awaited) -> String {
        for _ in 0..=commands.len() {
            self.await_reply(socket, Awaited::Ignored);
        }
        self.await_reply(socket, exec);
        format!("MULTI\r\n{}EXEC\r\n", commands.concat())
    }

    fn await_reply(&mut self, socket: Socket, awaited: Awaited) {
        self.connections.get_mut(&socket).expect("it is open").awaited.push_back(awaited);
    }

    fn answered(&mut self, awaited: Awaited, reply: &Reply, counters: &mut Counters) -> Result<(), String> {
        match (awaited, reply) {
            (Awaited::Ignored, _) | (Awaited::Select, Reply::Text(_)) => Ok(()),
            (Awaited::Command(token), _) | (Awaited::Exec(token) | Awaited::FinalRead(token), Reply::Error(_)) => {
                self.call_answered(token, std::slice::from_ref(reply), counters)
            }
            (Awaited::Exec(token), Reply::Array(replies)) => self.call_answered(token, replies, counters),
            (Awaited::FinalRead(token), Reply::Array(replies)) => {
                let log = replies[0].text();
                self.final_log = Some(log.split_whitespace().map(|token| token.parse().unwrap()).collect());
                self.call_answered(token, replies, counters)
            }
            _ => Err(format!("scripts: {awaited:?} got {reply:?}")),
        }
    }

    /// Handles the replies to the commands of one call, or its rejection.
    fn call_answered(&mut self, token: u64, replies: &[Reply], counters: &mut Counters) -> Result<(), String> {
        let call = self.history.call(token);
        let shown = match replies {
            [Reply::Error(error)] if call.action == Action::Fail && error.contains("WRONGTYPE") => {
                counters.hit("script failed after a write");
                &[][..]
            }
            // An error that comes from the script's code names it, and is not a rejection.
            [Reply::Error(error)] if error.contains("killed") || !error.contains("user_script") => {
                counters.add("script killed", error.contains("killed").into());
                counters.add("script rejected", call.is_script.into());
                self.history.reject(token);
                return Ok(());
            }
            [Reply::Array(view)] if call.is_script => &view[..],
            _ if !call.is_script => &replies[replies.len().saturating_sub(call.shows.len())..],
            _ => return Err(format!("scripts: call {token} got {replies:?}: {call:?}")),
        };
        let seen = Vec::from_iter(shown.iter().map(Reply::text));
        // The second reply of the view is the last token in the log.
        match (call.is_script, seen.get(1).map(|last| *last == token.to_string())) {
            (true, Some(true)) => {
                counters.hit("script wrote");
                self.written_at = self.written_at.max(call.sent_at);
            }
            (true, Some(false)) => counters.hit("script wrote nothing"),
            (false, Some(true)) => counters.hit("plain write beside scripts"),
            _ => {}
        }
        self.history.acknowledge(token, seen);
        Ok(())
    }
}

impl Reply {
    /// Returns the first reply and what follows it, or `None` if it is incomplete. No string may contain a line break.
    fn parse(input: &str) -> Option<(Self, &str)> {
        let (line, mut rest) = input.split_once("\r\n")?;
        match line.split_at(1) {
            ("$" | "*", "-1") => Some((Self::Text(String::new()), rest)),
            ("$", _) => rest.split_once("\r\n").map(|(text, rest)| (Self::Text(text.into()), rest)),
            ("*", count) => {
                let mut elements = Vec::new();
                for _ in 0..count.parse::<usize>().unwrap() {
                    let (element, after) = Self::parse(rest)?;
                    elements.push(element);
                    rest = after;
                }
                Some((Self::Array(elements), rest))
            }
            ("-", error) => Some((Self::Error(error.into()), rest)),
            (_, text) => Some((Self::Text(text.into()), rest)),
        }
    }

    /// The text, with spaces between elements.
    fn text(&self) -> String {
        match self {
            Self::Text(text) | Self::Error(text) => text.clone(),
            Self::Array(elements) => Vec::from_iter(elements.iter().map(Self::text)).join(" "),
        }
    }
}

/// Encodes a command whose arguments contain no spaces.
fn inline(command: &str) -> String {
    format!("{command}\r\n")
}

const SCRIPT: &str = include_str!("actions.lua");
const CONNECTIONS: usize = 6;
/// A little more than a round must have run before `SCRIPT KILL` can stop it.
const KILLABLE_AFTER_MS: u64 = 1_050;
