//! Sends the same random commands to a keyspace and to `redis-server` 8.8, and compares the replies byte for byte.
//!
//! [`Leeway::of`] lists the exceptions, where Redis' own reply depends on its hash seed, on chance, on its clock or on
//! its layout in memory. `SEEDS` sets the minimum length of the run.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::process::{self, Child, Stdio};
use std::time::UNIX_EPOCH;

use triune_cache::internal::{Batch, Command, Flags, Protocol};
use triune_cache::testing::{ReplyPolicy, Stamp};

use crate::durable::Replica;
use crate::grammar::Grammar;
use crate::{Client, request, seeds, slices};

#[test]
#[ignore = "needs redis-server 8.8"]
fn random_commands_get_the_replies_of_redis() {
    let mut pair =
        Pair { ours: Client::new(0), replica: None, redis: Redis::start("replies"), succeeded: BTreeSet::new() };
    let seeds = seeds(40);
    let mut further_seeds = seeds.end..seeds.end + 400;
    let failures: Vec<_> = seeds.filter_map(|seed| pair.run(seed).err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    // A few commands, such as `SWAPDB`, seldom get valid arguments, so a short run can miss them.
    let is_compared = |name: &str| {
        !name.starts_with("object")
            && !name.ends_with("help")
            && !name.starts_with("fill.")
            && !matches!(name, "dump" | "restore" | "delifeq" | "invalidate")
    };
    for command in Command::rows().filter(|row| row.is_data() && is_compared(row.name)) {
        while !pair.succeeded.contains(command.name) {
            let seed = further_seeds.next().unwrap_or_else(|| panic!("{} never succeeded", command.name));
            pair.run(seed).unwrap_or_else(|failure| panic!("{failure}"));
        }
    }
}

#[test]
#[ignore = "needs redis-server 8.8"]
fn the_command_table_equals_that_of_redis() {
    let mut redis = Redis::start("table");
    let list = |names: Vec<&str>| names.iter().fold(format!("*{}", names.len()), |list, name| list + " +" + name);
    let differs = |name: &str| {
        matches!(name, "client|setinfo" | "role" | "delifeq" | "wait" | "waitaof" | "lastsave")
            || matches!(name, "client|no-work-limit" | "invalidate")
            // Redis rejects them when its memory is full.
            || matches!(name, "subscribe" | "psubscribe" | "ssubscribe")
            || name.starts_with("fill.")
            || name.starts_with("sentinel")
            || ["kv.", "mq.", "txn.", "source."].iter().any(|family| name.starts_with(family))
    };
    let mut failures = String::new();
    for command in Command::rows().filter(|command| !differs(command.name)) {
        let (first, last, step) = command.key_range();
        let flags = list(command.flags.names().collect());
        let ours = format!(":{} {flags} :{first} :{last} :{step} {}", command.arity, list(command.categories()));
        let theirs = redis.call(&["COMMAND", "INFO", command.name])[3..].join(" ");
        if !theirs.starts_with(&ours) {
            failures += &format!("{}:\n{ours}\n{theirs:.200}\n", command.name);
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

#[test]
#[ignore = "needs redis-server 8.8"]
fn a_hyperloglog_moves_to_redis_and_back_as_a_string() {
    let mut ours = Client::new(1);
    let mut redis = Redis::start("hll");
    let set =
        |reply: Vec<String>| [b"SET".to_vec(), b"k".to_vec(), reply[0].chars().skip(1).map(|c| c as u8).collect()];
    for round in 0..10 {
        let add =
            |side| ["PFADD".into(), "k".into()].into_iter().chain((0..20 << round).map(move |n| format!("{side}{n}")));
        ours.call(&add("a").collect::<Vec<_>>());
        redis.call(&set(read_reply(&mut &*ours.call(&["GET", "k"]))));
        assert_eq!(redis.call(&["PFCOUNT", "k"]), [ours.run("PFCOUNT k")]);
        redis.call(&add("b").collect::<Vec<_>>());
        assert_eq!(redis.call(&add("a").collect::<Vec<_>>()), [":0"]);
        let count = redis.call(&["PFCOUNT", "k"]);
        ours.call(&set(redis.call(&["GET", "k"])));
        assert_eq!(count, [ours.run("PFCOUNT k")]);
    }
}

#[test]
#[ignore = "needs redis-server 8.8"]
fn values_move_to_redis_and_back_through_dump_and_restore() {
    let mut ours = Client::new(1);
    let mut redis = Redis::start("dump");
    let mut grammar = Grammar::new(1);
    ours.now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    // Only a listpack keeps the order of a hash.
    redis.call(&["CONFIG", "SET", "sanitize-dump-payload", "yes", "hash-max-listpack-value", "10000"]);
    for _ in seeds(40) {
        (0..300).for_each(|_| drop(ours.call(&grammar.command())));
        for key in strings(&read_reply(&mut &*ours.call(&["KEYS", "*"]))) {
            let before = contents(&mut |words| read_reply(&mut &*ours.call(words)), key);
            assert_eq!(redis.call(&restore(&read_reply(&mut &*ours.call(&["DUMP", key])))), ["+OK"], "{key}");
            assert_eq!(ours.call(&restore(&redis.call(&["DUMP", "copy"]))), b"+OK\r\n", "{key}");
            assert!(contents(&mut |words| read_reply(&mut &*ours.call(words)), "copy") == before, "{key} has changed");
        }
    }
}

#[test]
#[ignore = "needs redis-server 8.8 and valkey-server 9.1"]
fn the_payloads_of_redis_and_valkey_are_restored() {
    for product in ["redis", "valkey"] {
        let mut ours = Client::new(1);
        let mut theirs = Redis::start_program(product, &installed(product));
        theirs.call(&["CONFIG", "SET", "set-max-listpack-entries", "128"]);
        let mut types = BTreeSet::new();
        for mut grammar in seeds(40).map(Grammar::new) {
            (0..300).for_each(|_| drop(theirs.call_in_multi(&grammar.command())));
            ours.now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
            for key in strings(&theirs.call(&["KEYS", "*"])) {
                let request = restore(&theirs.call(&["DUMP", key]));
                types.insert(request[3][0]);
                assert_eq!(ours.call(&request), b"+OK\r\n", "{product}: {key}");
                let restored = contents(&mut |words| read_reply(&mut &*ours.call(words)), "copy");
                let original = contents(&mut |words| theirs.call(words), key);
                assert!(Leeway::Scores.allows(&restored, &original), "{product}: {restored:?} is not {original:?}");
            }
        }
        let new_types: &[u8] = if product == "redis" { &[20, 24, 25, 27] } else { &[20, 21, 22] };
        assert!(new_types.iter().all(|tag| types.contains(tag)), "{product} has only sent the types {types:?}");
    }
}

#[test]
#[ignore = "needs redis-server 8.8"]
fn a_restored_stream_keeps_the_entries_that_no_consumer_holds() {
    let mut ours = Client::new(1);
    let mut redis = Redis::start("nack");
    let setup = "XADD s IDMP p i * a 1; XADD s * b 2; XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >";
    let replies: Vec<_> = setup.split("; ").map(|line| redis.call(&Vec::from_iter(line.split(' ')))).collect();
    let first = strings(&replies[0])[0];
    assert_eq!(redis.call(&["XNACK", "s", "g", "FAIL", "IDS", "1", first]), [":1"]);
    assert_eq!(ours.call(&restore(&redis.call(&["DUMP", "s"]))), b"+OK\r\n");
    assert!(ours.run("XAUTOCLAIM copy g d 1 0 JUSTID").ends_with(&format!("*1 $15 {first} *0")));
}

/// Entries of one size, either tiny or large, make Redis' nodes end where our estimate does.
#[test]
#[ignore = "needs redis-server 8.8"]
fn a_tilde_keeps_as_many_entries_as_redis_if_they_have_one_size() {
    let mut ours = Client::new(1);
    let mut redis = Redis::start("tilde");
    for (value_bytes, limit) in [(1, "0"), (1_000, "0"), (1_000, "4"), (3_000, "0"), (3_000, "1"), (100_000, "0")] {
        let key = format!("stream-{value_bytes}-{limit}");
        let value = "v".repeat(value_bytes);
        let add = ["XADD", &key, "MAXLEN", "~", "10", "LIMIT", limit, "*", "f", &value];
        for step in 0..250 {
            ours.call(&add);
            redis.call(&add);
            assert_eq!(redis.call(&["XLEN", &key]), [ours.run(&format!("XLEN {key}"))], "{key}, step {step}");
        }
    }
}

/// Turns the reply of `DUMP` into a request that restores the key `copy`.
fn restore(reply: &[String]) -> [Vec<u8>; 5] {
    let payload = reply[0].chars().skip(1).map(|byte| byte as u8).collect();
    ["RESTORE".into(), "copy".into(), "0".into(), payload, "REPLACE".into()]
}

/// Reads a value in a form that does not depend on its encoding or on the time.
fn contents(call: &mut dyn FnMut(&[&str]) -> Vec<String>, key: &str) -> Vec<String> {
    let sorted = |reply: Vec<String>| BTreeSet::from_iter(strings(&reply).into_iter().map(str::to_owned));
    match &*call(&["TYPE", key])[0] {
        "+string" => call(&["GET", key]),
        "+list" => call(&["LRANGE", key, "0", "-1"]),
        "+zset" => call(&["ZRANGE", key, "0", "-1", "WITHSCORES"]),
        "+set" => sorted(call(&["SMEMBERS", key])).iter().map(|member| format!("+{member}")).collect(),
        "+hash" => Vec::from_iter(sorted(call(&["HKEYS", key])).iter().flat_map(|name| {
            [vec![format!("+{name}")], call(&["HGET", key, name]), call(&["HPEXPIRETIME", key, "FIELDS", "1", name])]
                .concat()
        })),
        _ => {
            let mut reply = call(&["XRANGE", key, "-", "+"]);
            for group in call(&["XINFO", "GROUPS", key]).split(|item| item == "\"name").skip(1) {
                // The lag is derived.
                reply.extend_from_slice(&group[..9]);
                reply.extend(call(&["XPENDING", key, &group[0][1..]]));
            }
            reply
        }
    }
}

/// They describe `XADD ... IDMP` and `XNACK`.
const NOT_IN_XINFO: [&str; 7] = [
    "\"idmp-duration",
    "\"idmp-maxsize",
    "\"pids-tracked",
    "\"iids-tracked",
    "\"iids-added",
    "\"iids-duplicates",
    "\"nacked-count",
];

struct Pair {
    ours: Client,
    /// Replaces the plain keyspace for half of the seeds.
    replica: Option<Replica>,
    redis: Redis,
    succeeded: BTreeSet<&'static str>,
}

pub(crate) enum Leeway {
    None,
    /// The last of 17 digits may differ, if both mean the same number.
    Scores,
    Order,
    /// Only types and counts must be equal.
    Choice,
    Clock(u64),
    /// Like `Clock`, for the times among the other numbers of a stream.
    Times,
    /// A number of bytes in memory, which each server counts in its own way. A nil or an error must be equal.
    Size,
}

impl Pair {
    fn run(&mut self, seed: u64) -> Result<(), String> {
        let (protocol, version) = [(Protocol::Resp2, "2"), (Protocol::Resp3, "3")][seed as usize % 2];
        self.ours = Client { db: 8, protocol, in_multi: true, ..Client::new(seed) };
        for setup in [["HELLO", version], ["SELECT", "8"], ["FLUSHALL", "SYNC"]] {
            self.redis.call(&setup);
        }
        self.replica = (seed % 4 >= 2).then(Replica::default);
        let mut grammar = Grammar::new(seed);
        (0..3_000).try_for_each(|step| {
            self.replica.iter_mut().filter(|_| step % 200 == 0).for_each(Replica::restart);
            let words = grammar.command();
            self.compare(&words).map_err(|what| format!("seed {seed}, step {step}: {:.200}: {what}", words.join(" ")))
        })
    }

    fn compare(&mut self, words: &[String]) -> Result<(), String> {
        let command = Command::resolve(&slices(words)).ok();
        let is_hashed = || {
            matches!(
                strings(&self.redis.call(&["OBJECT", "ENCODING", &words[1]]))[..],
                ["hashtable" | "skiplist" | "listpackex"]
            )
        };
        let Some(leeway) = Leeway::of(command.map_or("", |command| command.name), words, is_hashed) else {
            return Ok(());
        };
        self.ours.now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let reply = self.call_ours(words);
        let mut unread = reply.as_slice();
        let ours = read_reply(&mut unread);
        if words[0].starts_with("SORT") {
            // Works around `findings/redis-sort-fails-after-range-error.sh`.
            self.redis.call(&["SSCAN", "none", "0"]);
        }
        let blocks = command.is_some_and(|command| command.flags.contains(Flags::BLOCKING));
        let theirs = if blocks { self.redis.call_in_multi(words) } else { self.redis.call(words) };
        if !unread.is_empty() || !leeway.allows(&ours, &theirs) {
            return Err(format!("\n  ours:  {:.200}\n  Redis: {:.200}", ours.join(" "), theirs.join(" ")));
        }
        let Some(command) = command.filter(|_| reply[0] != b'-') else { return Ok(()) };
        self.succeeded.insert(command.name);
        if command.name == "spop" {
            // Redis adopts our choice.
            self.redis.call(&[vec!["SADD", &words[1]], strings(&theirs)].concat());
            self.redis.call(&[vec!["SREM", &words[1]], strings(&ours)].concat());
        }
        if command.flags.contains(Flags::MOVABLEKEYS) {
            let keys = self.redis.call(&[&["COMMAND".into(), "GETKEYS".into()], words].concat());
            assert!(command.keys(&slices(words)).eq(slices(&strings(&keys))), "{words:?} has the keys {keys:?}");
        }
        Ok(())
    }

    fn call_ours(&mut self, words: &[String]) -> Vec<u8> {
        let Some(replica) = &mut self.replica else { return self.ours.call(words) };
        let resp3 = self.ours.protocol == Protocol::Resp3;
        let stamp = Stamp { now_ms: self.ours.now_ms, seed: 1 };
        let batch = Batch {
            db: 8,
            resp3,
            multi: true,
            commands: request(words).into(),
            revision: Batch::REVISION,
            ..Batch::default()
        };
        replica.state.apply(&batch, stamp, ReplyPolicy::Collect).bytes
    }
}

impl Leeway {
    /// Returns `None` for a command whose reply cannot be compared at all.
    pub(crate) fn of(name: &str, words: &[String], mut is_hashed: impl FnMut() -> bool) -> Option<Self> {
        let has = |word: &str| words.iter().any(|other| other == word);
        // Geohashes and counters must stay in their own keys.
        let args = slices(words);
        let has_stray_key = Command::resolve(&args).is_ok_and(|command| command.keys(&args).any(|key| key == b"junk"));
        Some(match name {
            "scan" | "hscan" | "sscan" | "zscan" if !has("COUNT") => return None,
            "sort" if (has("nosort") || has("junk")) && is_hashed() => return None,
            // The grammar keeps these commands to suitable values through their keys.
            _ if has("junk") && (name.ends_with("float") || name.contains("lex") || has("BYLEX")) => return None,
            // Redis saturates this value to the maximum.
            "bitfield" if has("SAT") && has("-9223372036854775808") => return None,
            // See `findings/redis-lset-truncates-its-index.sh`.
            "lset" if has("-9223372036854775808") || has("9223372036854775807") => return None,
            // Redis 8.8 sends two replies: the old value, and then the error about the digest.
            "set" if has("GET") && words.windows(2).any(|it| it[0].starts_with("IFD") && it[1].len() != 16) => {
                return None;
            }
            // Where Redis' nodes end depends on a stream's whole history. The tests named `a_tilde_…` cover these commands.
            "xadd" | "xtrim" if may_trim_a_part(words) => return None,
            "keys" | "scan" | "sunion" | "sinter" | "sdiff" => Self::Order,
            "hgetall" | "hkeys" | "hvals" | "hscan" | "smembers" | "sscan" | "zscan" if is_hashed() => Self::Order,
            "randomkey" | "spop" | "srandmember" | "hrandfield" | "zrandmember" => Self::Choice,
            _ if (name.starts_with("geo") || name.starts_with("pf")) && has_stray_key => return None,
            _ if name.starts_with("geo") && has("ANY") => Self::Choice,
            _ if name.starts_with("geor") || name == "geosearch" => {
                if has("ASC") || has("DESC") || has("COUNT") {
                    Self::Scores
                } else {
                    Self::Order
                }
            }
            "xpending" | "xinfo|consumers" | "xinfo|stream" => Self::Times,
            "memory|usage" => Self::Size,
            "ttl" | "expiretime" | "httl" | "hexpiretime" => Self::Clock(60),
            "pttl" | "pexpiretime" | "hpttl" | "hpexpiretime" => Self::Clock(60_000),
            _ if name.starts_with('z') || name.starts_with("bz") || name == "geopos" => Self::Scores,
            _ => Self::None,
        })
    }

    pub(crate) fn allows(&self, ours: &[String], theirs: &[String]) -> bool {
        if ours == theirs {
            return true;
        }
        if let (Self::Times, Some(at)) = (self, theirs.iter().position(|item| NOT_IN_XINFO.contains(&&**item))) {
            let leaves =
                |reply: &[String]| Vec::from_iter(reply.iter().filter(|it| !it.starts_with(['*', '%'])).cloned());
            return self.allows(&leaves(ours), &leaves(&[&theirs[..at], &theirs[at + 2..]].concat()));
        }
        let positive = |reply: &[String]| reply[0].strip_prefix(':')?.parse::<u64>().ok();
        match (self, positive(ours), positive(theirs)) {
            (Self::Size, ours, theirs) => ours.is_some() && theirs.is_some(),
            (Self::Clock(tolerance), Some(ours), Some(theirs)) => ours.abs_diff(theirs) <= *tolerance,
            (Self::Clock(_), ..) if ours.len() == theirs.len() && ours.len() > 1 => {
                ours.chunks(1).zip(theirs.chunks(1)).all(|(ours, theirs)| self.allows(ours, theirs))
            }
            (Self::Times, ..) if ours.len() == theirs.len() => (0..ours.len()).all(|at| {
                let label = &ours[at.saturating_sub(1)];
                // In a pending entry, the time precedes the number of deliveries.
                let is_time = matches!(&**label, "\"idle" | "\"inactive" | "\"seen-time" | "\"active-time")
                    || ours.get(at + 1).is_some_and(|next| next.starts_with(':'));
                label.starts_with("\"radix-tree")
                    || Self::Clock(if is_time { 60_000 } else { 0 }).allows(&ours[at..=at], &theirs[at..=at])
            }),
            _ => self.normalize(ours) == self.normalize(theirs),
        }
    }

    fn normalize(&self, reply: &[String]) -> Vec<String> {
        let normal = |item: &String| match (item.split_at(1), item[1..].parse::<f64>()) {
            ((kind @ ("\"" | ","), _), _) if matches!(self, Self::Choice) => kind.to_owned(),
            ((kind @ ("\"" | ","), "-0"), _) => format!("{kind}0"),
            // Redis does not always find the fewest digits, and its `ZSCAN` does not try.
            ((kind @ ("\"" | ","), digits), Ok(number))
                if (digits.len() > 16 || digits.contains(['.', 'e'])) && matches!(self, Self::Scores | Self::Order) =>
            {
                format!("{kind}{number:e}")
            }
            _ => item.clone(),
        };
        let mut items: Vec<_> = reply.iter().map(normal).collect();
        if matches!(self, Self::Order) {
            items.sort_unstable();
        }
        items
    }
}

/// Whether the command has `~` with a length that can leave some entries and remove others. No stream of a run reaches 3,000.
fn may_trim_a_part(words: &[String]) -> bool {
    words.windows(2).any(|pair| pair[0] == "~" && pair[1].parse().is_ok_and(|len: u32| (1..3_000).contains(&len)))
}

pub(crate) struct Redis {
    server: Child,
    path: std::path::PathBuf,
    socket: BufReader<UnixStream>,
}

impl Redis {
    pub(crate) fn start(name: &str) -> Self {
        Self::start_program(name, &installed("redis"))
    }

    fn start_program(name: &str, program: &str) -> Self {
        let path = std::env::temp_dir().join(format!("triune-redis-{name}-{}", process::id()));
        let mut command = process::Command::new(program);
        // Only a set of integers has an order here.
        command.args(["--set-max-listpack-entries", "0"]);
        command.args(["--port", "0", "--save", "", "--unixsocket"]).arg(&path).env("LC_ALL", "C");
        let mut server = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(server.stdout.take().unwrap()).lines();
        assert!(log.any(|line| line.unwrap().contains("to accept connections")), "redis-server did not start");
        let socket = BufReader::new(UnixStream::connect(&path).unwrap());
        Self { server, socket, path }
    }

    pub(crate) fn connect(&self) -> UnixStream {
        UnixStream::connect(&self.path).unwrap()
    }

    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Vec<String> {
        self.socket.get_mut().write_all(&request(words)).unwrap();
        read_reply(&mut self.socket)
    }

    fn call_in_multi(&mut self, words: &[String]) -> Vec<String> {
        self.call(&["MULTI"]);
        self.call(words);
        self.call(&["EXEC"]).split_off(1)
    }
}

/// Returns the path of the server of `redis` or `valkey`.
fn installed(product: &str) -> String {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/install");
    let output = process::Command::new(script).arg(product).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{product} could not be installed");
    format!("{}/{product}-server", String::from_utf8(output.stdout).unwrap().trim())
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.server.kill().unwrap();
        self.server.wait().unwrap();
        std::fs::remove_file(&self.path).unwrap();
    }
}

/// Returns the lines of one reply. A bulk string, whose length is verified, becomes one item that begins with `"`
/// and has a character for each byte.
pub(crate) fn read_reply(input: &mut impl BufRead) -> Vec<String> {
    let mut items = Vec::new();
    let mut expected = 1;
    while items.len() < expected {
        let mut line = String::new();
        input.read_line(&mut line).unwrap();
        let mut item = line.strip_suffix("\r\n").expect("the reply is complete").to_owned();
        match (&item[..1], item[1..].parse::<usize>()) {
            ("*" | "~", Ok(len)) => expected += len,
            ("%", Ok(len)) => expected += 2 * len,
            ("$", Ok(len)) => {
                let mut bytes = vec![0; len + 2];
                input.read_exact(&mut bytes).unwrap();
                let bytes = bytes.strip_suffix(b"\r\n").expect("the length is right");
                item = b"\"".iter().chain(bytes).copied().map(char::from).collect();
            }
            _ => {}
        }
        items.push(item);
    }
    items
}

pub(crate) fn strings(reply: &[String]) -> Vec<&str> {
    reply.iter().filter_map(|item| item.strip_prefix('"')).collect()
}
