//! Redis clients that share one string, and the checker of what they saw.
//!
//! A write appends a unique token to the string and reads it back, in a transaction or a pipeline. A read is a plain
//! `GET`. The checker requires:
//!
//! 1. Of two values, one begins with the other. No token appears twice in a value, and no rejected one at all.
//! 2. Every call sees what any call had seen before it began. So no former leader replies.
//! 3. When the faults end, a write succeeds.
//! 4. A series is a pipeline of transactions and single commands that append letters to a key of its own. The key then
//!    has the letters that were not rejected, once each and in order.
//! 5. A forwarded write gets its reply, whichever other member fails. A library would repeat it after a closed connection.
//!
//! The keys have a hash tag of the `spanning` clients, whose moves take them from group to group. Some series use a
//! database that is not sharded.

use std::collections::{BTreeMap, BTreeSet};

use triune_cache::testing::server::ConnectionId;
use triune_sim::{Counters, Rng};
use triune_transport::Nanos;

use crate::member::spanning::{SHARDED_DB, database_of};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 6] = [
    "Redis write",
    "Redis series in order",
    "Redis command forwarded",
    "Redis request shared",
    "Redis command rejected",
    "Redis outcome unknown",
];

/// A member waits for 10 s to learn the outcome of a forwarded write, by a clock that may be fast.
const DOUBT_MIN: Nanos = Nanos::from_secs(7);

/// A member and a connection of its server.
pub type Socket = (usize, ConnectionId);

#[derive(Default)]
pub struct RedisClients {
    idle: Vec<Socket>,
    open: BTreeMap<Socket, Call>,
    last_token: u64,
    history: History,
}

struct Call {
    token: Option<u64>,
    /// The letters of a series. Empty for any other call.
    letters: String,
    sent_at: Nanos,
    /// The number of tokens that were known when the call began.
    length_min: usize,
    received: String,
}

#[derive(Default)]
struct History {
    /// The longest value that any call has seen.
    tokens: Vec<u64>,
    rejected: BTreeSet<u64>,
    /// When the last acknowledged write was sent.
    written_at: Nanos,
}

impl RedisClients {
    pub const CALLS_MAX: usize = 3;

    pub fn calls(&self) -> usize {
        self.open.len()
    }

    pub fn have_written_since(&self, time: Nanos) -> bool {
        self.history.written_at > time
    }

    /// Takes a connection that has no call.
    pub fn take_idle(&mut self, rng: &mut Rng) -> Option<Socket> {
        Some(self.idle.swap_remove(rng.index(self.idle.len())?))
    }

    /// Returns the bytes to send. The `PING` marks the end of the replies.
    ///
    /// A call `in_burst` has no transaction, so that it can share a request with the others.
    pub fn call(&mut self, socket: Socket, in_burst: bool, now: Nanos, rng: &mut Rng) -> String {
        self.last_token += 1;
        let token = rng.coin().then_some(self.last_token);
        let length_min = self.history.tokens.len();
        let count = if rng.below(8) > 0 { 0 } else { *rng.pick(&[2, 3, 5, 8, 140]).unwrap() };
        let letters: String = ('a'..='z').cycle().take(count).collect();
        let series = (count > 0).then(|| series(self.last_token, &letters, rng));
        self.open.insert(socket, Call { token, letters, sent_at: now, length_min, received: String::new() });
        if let Some(series) = series {
            return series;
        }
        let key = "{b}tokens";
        let get = format!("GET {key}\r\n");
        let [begin, end] = if in_burst { ["", ""] } else { ["MULTI\r\n", "EXEC\r\n"] };
        let commands = token.map_or(get.clone(), |it| format!("{begin}APPEND {key} {it},\r\n{get}{end}"));
        format!("SELECT {SHARDED_DB}\r\n{commands}PING\r\n")
    }

    pub fn receive(&mut self, socket: Socket, bytes: &[u8], counters: &mut Counters) -> Result<(), String> {
        let Some(call) = self.open.get_mut(&socket) else { return Ok(()) };
        call.received += str::from_utf8(bytes).unwrap();
        if !call.received.ends_with("+PONG\r\n") {
            return Ok(());
        }
        let call = self.open.remove(&socket).unwrap();
        self.idle.push(socket);
        let history = &mut self.history;
        let lines = Vec::from_iter(call.received.lines());
        let checked = match lines[..] {
            _ if !call.letters.is_empty() => check_series(&call.letters, &lines, counters),
            // Only the read after the write was rejected.
            ["+OK", length, error, _] if length.starts_with(':') && error.starts_with('-') => Ok(()),
            ["+OK", error, .., _] | ["+OK", .., error, _] if error.starts_with('-') => {
                counters.hit("Redis command rejected");
                history.rejected.extend(call.token);
                history.check_rejected()
            }
            ["+OK", "$-1", _] => history.saw(&call, Vec::new(), counters),
            ["+OK", .., value, _] if value.ends_with(',') => {
                // Other writes may come between the two commands of a pipeline.
                let written = lines[1].strip_prefix(':').and_then(|length| value.get(..length.parse().ok()?));
                let value = written.unwrap_or(value);
                let tokens: Vec<u64> = value.split_terminator(',').map(|token| token.parse().unwrap()).collect();
                history.saw(&call, tokens, counters)
            }
            _ => Err("unexpected replies".into()),
        };
        checked.map_err(|what| format!("Redis: {what}: sent at {:?}, answered with {lines:?}", call.sent_at))
    }

    /// Checks rule 5 for a connection that its server closes. `excused_at` is the last time at which that member had a
    /// reason to give up on a write early.
    pub fn check_close(&self, socket: Socket, now: Nanos, excused_at: Nanos) -> Result<(), String> {
        let writes = |call: &&Call| call.token.is_some() || !call.letters.is_empty();
        let Some(Call { sent_at, .. }) = self.open.get(&socket).filter(writes) else { return Ok(()) };
        if excused_at < *sent_at && now.since(*sent_at) < DOUBT_MIN {
            return Err(format!("Redis: a forwarded write has lost its connection: sent at {sent_at:?} on {socket:?}"));
        }
        Ok(())
    }

    /// These connections are gone, and the outcome of their calls is unknown.
    pub fn closed(&mut self, is_closed: impl Fn(&Socket) -> bool, counters: &mut Counters) {
        self.idle.retain(|socket| !is_closed(socket));
        self.open.extract_if(.., |socket, _| is_closed(socket)).for_each(|_| counters.hit("Redis outcome unknown"));
    }
}

/// Returns the bytes of a series. A long one has no transactions, so that it travels as a plain pipeline.
fn series(number: u64, letters: &str, rng: &mut Rng) -> String {
    let mut bytes = format!("SELECT {}\r\n", database_of(number));
    for letter in letters.chars() {
        let is_transaction = letters.len() < 100 && rng.below(4) > 0;
        let [begin, end] = if is_transaction { ["MULTI\r\n", "EXEC\r\n"] } else { ["", ""] };
        bytes.extend([begin, &format!("APPEND {{b}}series{number} {letter}\r\n"), end]);
    }
    bytes + &format!("GETDEL {{b}}series{number}\r\nPING\r\n")
}

fn check_series(letters: &str, lines: &[&str], counters: &mut Counters) -> Result<(), String> {
    // What remains is a length or an error for each letter, and then the value, `$-1` or an error.
    let is_result = |line: &&str| *line == "$-1" || !line.starts_with(['+', '*', '$']);
    let results: Vec<_> = lines.iter().copied().filter(is_result).collect();
    let Some((value, lengths)) = results.split_last().filter(|(_, lengths)| lengths.len() == letters.len()) else {
        return Err("a series has the wrong number of replies".into());
    };

    let mut expected = String::new();
    for (letter, length) in letters.chars().zip(lengths).filter(|(_, length)| !length.starts_with('-')) {
        expected.push(letter);
        if *length != format!(":{}", expected.len()) {
            return Err("a command of a series has run twice, too early, or although it was rejected".into());
        }
    }
    if !value.starts_with('-') && value.trim_start_matches("$-1") != expected {
        return Err(format!("a series has not left {expected}"));
    }
    counters.hit("Redis series in order");
    Ok(())
}

impl History {
    fn saw(&mut self, call: &Call, tokens: Vec<u64>, counters: &mut Counters) -> Result<(), String> {
        if call.token.is_some() {
            counters.hit("Redis write");
            self.written_at = self.written_at.max(call.sent_at);
        }
        if call.token.is_some_and(|token| tokens.last() != Some(&token)) {
            return Err("a transaction does not see its own write".into());
        }
        if tokens.len() < call.length_min {
            return Err("a stale value".into());
        }
        if !self.tokens.iter().zip(&tokens).all(|(known, token)| known == token) {
            return Err(format!("the value differs from {:?}", self.tokens));
        }
        if tokens.len() > self.tokens.len() {
            self.tokens = tokens;
        }
        self.check_rejected()
    }

    fn check_rejected(&self) -> Result<(), String> {
        let mut seen = self.rejected.clone();
        let twice = self.tokens.iter().find(|token| !seen.insert(**token));
        twice.map_or(Ok(()), |token| Err(format!("token {token} was appended twice, or although it was rejected")))
    }
}
