//! Pairs of Redis clients at random members: one listens at a key, and the other then writes it.
//!
//! Each pair has a key of its own, so no other write hides a signal that was lost. Most keys move with the hash tags of the
//! `spanning` clients. Once the write is acknowledged, and unless the listener gets an error or is disconnected:
//!
//! 1. A blocked pop gets the element.
//! 2. A tracking client gets an invalidation.
//! 3. A subscriber gets the keyspace notification.
//! 4. A fill token from before the write is rejected.

use triune_sim::Rng;
use triune_transport::Nanos;

use super::{Ev, Simulation};
use crate::member::redis::Socket;
use crate::member::spanning::{SHARDED_DB, TAGS, database_of};

/// Events that must occur over many seeds.
pub const OF_SIGNALS: [&str; 5] = [
    "pop woken without a replica",
    "invalidation without a replica",
    "notification without a replica",
    "fill stored without a replica",
    "fill rejected without a replica",
];

pub(super) struct Signals {
    /// Whether the servers publish keyspace notifications.
    pub(super) has_notifications: bool,
    rng: Rng,
    last_key: u64,
    pairs: Vec<Pair>,
}

/// In the order of [`OF_SIGNALS`].
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Pop,
    Tracking,
    Notification,
    /// The other client only reads, so the token stays valid.
    Fill,
    StaleFill,
}

#[derive(Debug)]
struct Pair {
    kind: Kind,
    db: u8,
    key: String,
    /// Whether the listener's member had no replica of the key's group when it began.
    is_remote: bool,
    listener: Connection,
    writer: Option<Connection>,
    is_written: bool,
}

#[derive(Debug)]
struct Connection {
    /// `None` once it is closed.
    socket: Option<Socket>,
    received: String,
}

impl Signals {
    pub(super) fn new(rng: &Rng) -> Self {
        let mut rng = rng.fork("signals");
        Self { has_notifications: rng.coin(), rng, last_key: 0, pairs: Vec::new() }
    }

    pub(super) fn receive(&mut self, socket: Socket, bytes: &[u8]) {
        if let Some(connection) = self.connections().find(|connection| connection.socket == Some(socket)) {
            connection.received += str::from_utf8(bytes).unwrap();
        }
    }

    pub(super) fn closed(&mut self, is_closed: impl Fn(&Socket) -> bool) {
        for connection in self.connections() {
            connection.socket.take_if(|socket| is_closed(socket));
        }
    }

    fn connections(&mut self) -> impl Iterator<Item = &mut Connection> {
        self.pairs.iter_mut().flat_map(|pair| [&mut pair.listener].into_iter().chain(&mut pair.writer))
    }
}

impl Pair {
    fn listener_request(kind: Kind, db: u8, key: &str) -> String {
        match kind {
            Kind::Pop => format!("BLPOP {key} 0"),
            Kind::Tracking => format!("HELLO 3\r\nCLIENT TRACKING ON\r\nTYPE {key}"),
            Kind::Notification => format!("SUBSCRIBE __keyspace@{db}__:{key}"),
            Kind::Fill | Kind::StaleFill => format!("FILL.GET {key} 60000 0"),
        }
    }

    fn writer_request(&self) -> String {
        let key = &self.key;
        match self.kind {
            Kind::Pop => format!("RPUSH {key} element"),
            Kind::Tracking | Kind::Notification => format!("SET {key} value"),
            Kind::Fill => format!("EXISTS {key}"),
            Kind::StaleFill => format!("DEL {key}"),
        }
    }

    /// Returns what the listener has received since it began to listen, or `None` before that.
    fn signals(&self) -> Option<&str> {
        let received = &self.listener.received;
        match self.kind {
            Kind::Pop => Some(received),
            Kind::Tracking => Some(received.split_once("+none\r\n")?.1),
            Kind::Notification => Some(received.split_once(":1\r\n")?.1),
            Kind::Fill | Kind::StaleFill => Some(received.split_once(&format!("{}\r\n", self.fill_token()?))?.1),
        }
    }

    fn fill_token(&self) -> Option<&str> {
        self.listener.received.strip_prefix("+OK\r\n*2\r\n$-1\r\n")?.lines().nth(1)
    }

    /// Whether it cannot continue. A `FILL.GET` that was retried after an election may wait for its own first token.
    fn has_failed(&self) -> bool {
        let has_failed = |connection: &Connection| {
            connection.socket.is_none() || connection.received.lines().any(|line| line.starts_with('-'))
        };
        let is_token_taken =
            matches!(self.kind, Kind::Fill | Kind::StaleFill) && self.listener.received.contains("*-1");
        has_failed(&self.listener)
            || is_token_taken
            || (!self.is_written && self.writer.as_ref().is_some_and(has_failed))
    }
}

impl Simulation {
    /// After the other clients have stopped, the pairs that have begun continue.
    pub(super) fn ask_signals(&mut self) -> Result<(), String> {
        if self.stopped && self.signals.pairs.is_empty() {
            return Ok(());
        }
        self.plan_client(20, Ev::Signals);
        for mut pair in std::mem::take(&mut self.signals.pairs) {
            if pair.has_failed() || self.advance_pair(&mut pair)? {
                for socket in [pair.listener].into_iter().chain(pair.writer).filter_map(|it| it.socket) {
                    self.close_connection(socket);
                }
            } else {
                self.signals.pairs.push(pair);
            }
        }
        if !self.stopped && self.signals.pairs.len() < PAIRS_MAX {
            self.begin_pair();
        }
        Ok(())
    }

    pub(super) fn await_signals(&mut self) -> Result<(), String> {
        self.expect("every listener gets its signal", Nanos::from_secs(30), |w| Ok(w.signals.pairs.is_empty()))
            .map_err(|error| format!("{error}\n{:?}", self.signals.pairs))
    }

    fn begin_pair(&mut self) {
        let Signals { has_notifications, rng, last_key, .. } = &mut self.signals;
        let kinds = [Kind::Pop, Kind::Pop, Kind::Tracking, Kind::Notification, Kind::Fill, Kind::StaleFill];
        let Some(&kind) = rng.pick(&kinds).filter(|kind| **kind != Kind::Notification || *has_notifications) else {
            return;
        };
        *last_key += 1;
        let key = format!("{{{}}}signal{last_key}", rng.pick(&TAGS).unwrap());
        let db = database_of(*last_key);
        let Some((n, listener)) = self.open_anywhere(db, &Pair::listener_request(kind, db, &key)) else { return };
        let is_remote = db == SHARDED_DB && !self.nodes[n].hosts(self.servers[&n].slots.group_of(&key));
        self.signals.pairs.push(Pair { kind, db, key, is_remote, listener, writer: None, is_written: false });
    }

    /// Takes the pair's next step if it can. Returns whether it has ended.
    fn advance_pair(&mut self, pair: &mut Pair) -> Result<bool, String> {
        let Some(signals) = pair.signals() else { return Ok(false) };
        let Some(writer) = &pair.writer else {
            pair.writer = self.open_anywhere(pair.db, &pair.writer_request()).map(|(_, writer)| writer);
            return Ok(false);
        };
        if !pair.is_written {
            pair.is_written = writer.received.lines().count() == 2;
            if let (true, Some(token), Some(socket)) = (pair.is_written, pair.fill_token(), pair.listener.socket) {
                self.send(socket, format!("FILL.SET {} {token} value\r\n", pair.key));
            }
            return Ok(false);
        }

        let is_expected = match (pair.kind, signals) {
            (Kind::Pop, text) => text.ends_with("element\r\n"),
            (Kind::Tracking, text) => text.contains("invalidate"),
            (Kind::Notification, text) => text.ends_with("set\r\n"),
            (Kind::Fill, ":1\r\n") | (Kind::StaleFill, ":0\r\n") => true,
            // The token may have expired in a jump of the clocks.
            (Kind::Fill, ":0\r\n") => return Ok(true),
            (_, "") => false,
            _ => return Err(format!("signals: unexpected reply to a fill: {pair:?}")),
        };
        self.counters.add(OF_SIGNALS[pair.kind as usize], (is_expected && pair.is_remote).into());
        Ok(is_expected)
    }

    /// Sends a request on a new connection to a random member, and returns both.
    fn open_anywhere(&mut self, db: u8, request: &str) -> Option<(usize, Connection)> {
        let n = *self.signals.rng.pick(&Vec::from_iter(self.servers.keys().copied()))?;
        let socket = self.connect(n);
        self.send(socket, format!("SELECT {db}\r\n{request}\r\n"));
        Some((n, Connection { socket: Some(socket), received: String::new() }))
    }
}

const PAIRS_MAX: usize = 2;
