//! Redis clients of the memory class and the durable class, and the checker of what they saw.
//!
//! A write appends a unique token to a string and reads it back, in a transaction or a pipeline. A read is a plain
//! `GET`, which a member may serve from its near cache. The memory class may lose the string, and its first token
//! identifies which generation of it a client has seen. The checker requires:
//!
//! 1. Of two values of one generation, one begins with the other. No token appears twice in it, and no rejected one at
//!    all. A write whose owner is lost with its values runs again, so it may appear in two generations. It may even be
//!    the first in both, if another call saw it before it was answered.
//! 2. Every call sees what any call had seen before it began, or a later generation. So no former owner replies.
//! 3. The durable class has only one generation.
//! 4. When the faults end, both classes take writes.
//! 5. A series is a pipeline of transactions and single commands that append letters to a durable key of its own. The
//!    key then has the letters that were not rejected, once each and in order.
//!
//! The keys have the hash tags of the `spanning` clients, whose moves take them from group to group.

use std::collections::{BTreeMap, BTreeSet};

use triune_cache::testing::server::ConnectionId;
use triune_sim::{Counters, Rng};
use triune_transport::{GroupId, Nanos};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 9] = [
    "Redis write in memory",
    "Redis write through the log",
    "Redis series in order",
    "Redis command forwarded",
    "Redis request shared",
    "Redis command rejected",
    "Redis outcome unknown",
    "memory class lost",
    "memory class handed over",
];

/// A member and a connection of its server.
pub type Socket = (usize, ConnectionId);

#[derive(Default)]
pub struct RedisClients {
    idle: Vec<Socket>,
    open: BTreeMap<Socket, Call>,
    last_token: u64,
    /// The durable class, then the memory class.
    keys: [History; 2],
}

struct Call {
    in_memory: bool,
    token: Option<u64>,
    /// The letters of a series. Empty for any other call.
    letters: String,
    sent_at: Nanos,
    /// What the key's history had when the call began.
    lengths_min: BTreeMap<u64, usize>,
    received: String,
}

#[derive(Clone, Default)]
struct History {
    /// By first token, plus [`RERUN`] for each earlier one that began with it. A missing key is a generation of its own each time that it is seen.
    generations: BTreeMap<u64, Generation>,
    rejected: BTreeSet<u64>,
    /// The member that leads, and since when no other has.
    leader: (usize, Nanos),
    /// When the last acknowledged write was sent.
    written_at: Nanos,
    /// The last election in any group.
    elected_at: Nanos,
}

const RERUN: u64 = 1 << 32;

#[derive(Clone)]
struct Generation {
    tokens: Vec<u64>,
    /// When the call was sent that saw it before its first write was answered.
    overtaken_at: Option<Nanos>,
    first_answered_at: Nanos,
    last_sent_at: Nanos,
}

impl RedisClients {
    pub const CALLS_MAX: usize = 3;

    pub fn calls(&self) -> usize {
        self.open.len()
    }

    pub fn leader_elected(&mut self, group: GroupId, member: usize, now: Nanos) {
        for key in &mut self.keys {
            key.elected_at = now;
            if group.0 == 0 && key.leader.0 != member {
                key.leader = (member, now);
            }
        }
    }

    pub fn have_written_since(&self, time: Nanos) -> bool {
        self.keys.iter().all(|key| key.written_at > time)
    }

    /// Takes a connection that has no call.
    pub fn take_idle(&mut self, rng: &mut Rng) -> Option<Socket> {
        Some(self.idle.swap_remove(rng.index(self.idle.len())?))
    }

    /// Returns the bytes to send. The `PING` marks the end of the replies.
    ///
    /// A call `in_burst` is durable and has no transaction, so that it can share a request with the others.
    pub fn call(&mut self, socket: Socket, in_burst: bool, now: Nanos, rng: &mut Rng) -> String {
        self.last_token += 1;
        let (in_memory, token) = (!in_burst && rng.below(4) > 0, rng.coin().then_some(self.last_token));
        let generations = &self.keys[usize::from(in_memory)].generations;
        let lengths_min = generations.iter().map(|(first, it)| (*first, it.tokens.len())).collect();
        let count = if rng.below(8) > 0 { 0 } else { *rng.pick(&[2, 3, 5, 8, 140]).unwrap() };
        let letters: String = ('a'..='z').cycle().take(count).collect();
        let series = (count > 0).then(|| series(self.last_token, &letters, rng));
        self.open
            .insert(socket, Call { in_memory, token, letters, sent_at: now, lengths_min, received: String::new() });
        if let Some(series) = series {
            return series;
        }
        let (db, key) = if in_memory { (1, "{c}tokens") } else { (9, "{b}tokens") };
        let get = format!("GET {key}\r\n");
        let [begin, end] = if in_burst { ["", ""] } else { ["MULTI\r\n", "EXEC\r\n"] };
        let commands = token.map_or(get.clone(), |it| format!("{begin}APPEND {key} {it},\r\n{get}{end}"));
        format!("SELECT {db}\r\n{commands}PING\r\n")
    }

    pub fn receive(&mut self, socket: Socket, bytes: &[u8], now: Nanos, counters: &mut Counters) -> Result<(), String> {
        let Some(call) = self.open.get_mut(&socket) else { return Ok(()) };
        call.received += str::from_utf8(bytes).unwrap();
        if !call.received.ends_with("+PONG\r\n") {
            return Ok(());
        }
        let call = self.open.remove(&socket).unwrap();
        self.idle.push(socket);
        self.last_token += 1;
        let (history, lines) = (&mut self.keys[usize::from(call.in_memory)], Vec::from_iter(call.received.lines()));
        let checked = match lines[..] {
            _ if !call.letters.is_empty() => check_series(&call.letters, &lines, counters),
            // Only the read after the write was rejected.
            ["+OK", length, error, _] if length.starts_with(':') && error.starts_with('-') => Ok(()),
            ["+OK", error, .., _] | ["+OK", .., error, _] if error.starts_with('-') => {
                counters.hit("Redis command rejected");
                history.rejected.extend(call.token);
                history.check_rejected()
            }
            ["+OK", "$-1", _] => history.saw(&call, self.last_token, Vec::new(), now, counters),
            ["+OK", .., value, _] if value.ends_with(',') => {
                // Other writes may come between the two commands of a pipeline.
                let written = lines[1].strip_prefix(':').and_then(|length| value.get(..length.parse().ok()?));
                let value = written.unwrap_or(value);
                let tokens: Vec<u64> = value.split_terminator(',').map(|token| token.parse().unwrap()).collect();
                history.saw_value(&call, &tokens, now, counters)
            }
            _ => Err("unexpected replies".into()),
        };
        checked.map_err(|what| format!("Redis: {what}: sent at {:?}, answered with {lines:?}", call.sent_at))
    }

    /// These connections are gone, and the outcome of their calls is unknown.
    pub fn closed(&mut self, is_closed: impl Fn(&Socket) -> bool, counters: &mut Counters) {
        self.idle.retain(|socket| !is_closed(socket));
        self.open.extract_if(.., |socket, _| is_closed(socket)).for_each(|_| counters.hit("Redis outcome unknown"));
    }
}

/// Returns the bytes of a series. A long one has no transactions, so that it travels as a plain pipeline.
fn series(number: u64, letters: &str, rng: &mut Rng) -> String {
    let mut bytes = String::from("SELECT 9\r\n");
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
    /// Accepts the value if it fits any generation that its first token can have begun.
    fn saw_value(&mut self, call: &Call, tokens: &[u64], now: Nanos, counters: &mut Counters) -> Result<(), String> {
        let mut id = tokens[0];
        while call.in_memory && self.may_have_run_again(id) {
            if self.clone().saw(call, id, tokens.to_vec(), now, &mut Counters::new()).is_ok() {
                break;
            }
            id += RERUN;
        }
        self.saw(call, id, tokens.to_vec(), now, counters)
    }

    fn may_have_run_again(&self, id: u64) -> bool {
        self.generations.get(&id).and_then(|it| it.overtaken_at).is_some_and(|at| at < self.elected_at)
    }

    fn saw(
        &mut self,
        call: &Call,
        first: u64,
        tokens: Vec<u64>,
        now: Nanos,
        counters: &mut Counters,
    ) -> Result<(), String> {
        if call.token.is_some() {
            counters.hit(SOMETIMES[usize::from(!call.in_memory)]);
            self.written_at = self.written_at.max(call.sent_at);
        }
        if call.token.is_some_and(|token| tokens.last() != Some(&token)) {
            return Err("a transaction does not see its own write".into());
        }
        if call.lengths_min.get(&first).is_some_and(|length| tokens.len() < *length) {
            return Err("a stale value".into());
        }
        if call.lengths_min.iter().any(|(other, length)| *other != first && *length > 0) {
            if !call.in_memory {
                return Err("the durable class has lost its value".into());
            }
            counters.hit("memory class lost");
        }
        let overtaken_at = (call.token != tokens.first().copied()).then_some(call.sent_at);
        let blank = Generation { tokens: Vec::new(), overtaken_at, first_answered_at: now, last_sent_at: call.sent_at };
        let own = self.generations.entry(first).or_insert(blank);
        if call.in_memory && own.first_answered_at < self.leader.1 && self.leader.1 < call.sent_at {
            counters.hit("memory class handed over");
        }
        own.last_sent_at = own.last_sent_at.max(call.sent_at);
        if !own.tokens.iter().zip(&tokens).all(|(known, token)| known == token) {
            return Err(format!("the value differs from {:?}", own.tokens));
        }
        if tokens.len() > own.tokens.len() {
            own.tokens = tokens;
        }
        let own = &self.generations[&first];
        let precedes = |a: &Generation, b: &Generation| a.first_answered_at < b.last_sent_at;
        if let Some((other, _)) =
            self.generations.iter().find(|(id, other)| **id != first && precedes(own, other) && precedes(other, own))
        {
            return Err(format!("generation {first} is seen both before and after generation {other}"));
        }
        self.check_rejected()
    }

    fn check_rejected(&self) -> Result<(), String> {
        let twice = self.generations.values().find_map(|generation| {
            let mut seen = self.rejected.clone();
            generation.tokens.iter().find(|token| !seen.insert(**token))
        });
        twice.map_or(Ok(()), |token| Err(format!("token {token} was appended twice, or although it was rejected")))
    }
}
