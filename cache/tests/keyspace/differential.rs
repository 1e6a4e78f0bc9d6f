//! Sends the same random commands to a keyspace and to `redis-server` 7.0, and compares the replies byte for byte.
//!
//! [`Pair::leeway`] lists the exceptions, where Redis' own reply depends on its hash seed, on chance or on its clock.
//! `TRIUNE_CACHE_SEEDS` sets the length of the run.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::process::{self, Child, Stdio};
use std::time::UNIX_EPOCH;

use triune_cache::{Command, Flags, Protocol};

use crate::grammar::Grammar;
use crate::{Client, request, seeds, slices};

#[test]
#[ignore = "needs redis-server 7.0"]
fn random_commands_get_the_replies_of_redis() {
    let mut pair = Pair { ours: Client::new(0), redis: Redis::start("replies"), succeeded: BTreeSet::new() };
    let failures: Vec<_> = seeds(40).filter_map(|seed| pair.run(seed).err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for command in Command::all().filter(|command| command.is_data()) {
        assert!(pair.succeeded.contains(command.name), "{} never succeeded", command.name);
    }
}

#[test]
#[ignore = "needs redis-server 7.0"]
fn the_command_table_equals_that_of_redis() {
    let mut redis = Redis::start("table");
    let list = |names: Vec<&str>| names.iter().fold(format!("*{}", names.len()), |list, name| list + " +" + name);
    for command in Command::rows().filter(|command| command.name != "client|setinfo") {
        let ((first, last, step), flags) = (command.key_range(), list(command.flags.names().collect()));
        let ours = format!(":{} {flags} :{first} :{last} :{step} {}", command.arity, list(command.categories()));
        let theirs = redis.call(&["COMMAND", "INFO", command.name])[3..].join(" ");
        assert!(theirs.starts_with(&ours), "{}:\n{ours}\n{theirs}", command.name);
    }
}

struct Pair {
    ours: Client,
    redis: Redis,
    succeeded: BTreeSet<&'static str>,
}

enum Leeway {
    None,
    Order,
    /// Only types and counts must be equal.
    Choice,
    Clock(u64),
}

impl Pair {
    fn run(&mut self, seed: u64) -> Result<(), String> {
        let (protocol, version) = [(Protocol::Resp2, "2"), (Protocol::Resp3, "3")][seed as usize % 2];
        self.ours = Client { db: 8, protocol, in_multi: true, ..Client::new(seed) };
        for setup in [["HELLO", version], ["SELECT", "8"], ["FLUSHALL", "SYNC"]] {
            self.redis.call(&setup);
        }
        let mut grammar = Grammar::new(seed);
        (0..2_000).try_for_each(|step| {
            let words = grammar.command();
            self.compare(&words).map_err(|what| format!("seed {seed}, step {step}: {:.200}: {what}", words.join(" ")))
        })
    }

    fn compare(&mut self, words: &[String]) -> Result<(), String> {
        let command = Command::resolve(&slices(words)).ok();
        let Some(leeway) = self.leeway(command.map_or("", |command| command.name), words) else { return Ok(()) };
        self.ours.now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let reply = self.ours.call(words);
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

    /// Returns `None` for a command whose reply cannot be compared at all.
    fn leeway(&mut self, name: &str, words: &[String]) -> Option<Leeway> {
        let has = |word: &str| words.iter().any(|other| other == word);
        let mut is_hashed =
            || matches!(strings(&self.redis.call(&["OBJECT", "ENCODING", &words[1]]))[..], ["hashtable" | "skiplist"]);
        Some(match name {
            "scan" | "hscan" | "sscan" | "zscan" if !has("COUNT") => return None,
            "sort" if (has("nosort") || has("junk")) && is_hashed() => return None,
            // The grammar keeps these commands to suitable values through their keys.
            _ if has("junk") && (name.ends_with("float") || name.contains("lex") || has("BYLEX")) => return None,
            "keys" | "scan" | "sunion" | "sinter" | "sdiff" => Leeway::Order,
            "hgetall" | "hkeys" | "hvals" | "hscan" | "smembers" | "sscan" | "zscan" if is_hashed() => Leeway::Order,
            "randomkey" | "spop" | "srandmember" | "hrandfield" | "zrandmember" => Leeway::Choice,
            "ttl" | "expiretime" => Leeway::Clock(60),
            "pttl" | "pexpiretime" => Leeway::Clock(60_000),
            _ => Leeway::None,
        })
    }
}

impl Leeway {
    fn allows(&self, ours: &[String], theirs: &[String]) -> bool {
        if ours == theirs {
            return true;
        }
        let positive = |reply: &[String]| reply[0].strip_prefix(':')?.parse::<u64>().ok();
        match (self, positive(ours), positive(theirs)) {
            (Self::Clock(tolerance), Some(ours), Some(theirs)) => ours.abs_diff(theirs) <= *tolerance,
            _ => self.normalize(ours) == self.normalize(theirs),
        }
    }

    fn normalize<'a>(&self, reply: &'a [String]) -> Vec<&'a str> {
        let normal = |item: &'a String| match item.as_str() {
            _ if matches!(self, Self::Choice) && item.starts_with(['"', ',']) => &item[..1],
            // How Redis prints these scores depends on the history of the sorted set.
            _ if matches!(self, Self::Order)
                && item[1..].parse().is_ok_and(|n: f64| (1e17..5e18).contains(&n.abs())) =>
            {
                "large"
            }
            "\"-0" => "\"0",
            ",-0" => ",0",
            item => item,
        };
        let mut items: Vec<_> = reply.iter().map(normal).collect();
        if matches!(self, Self::Order) {
            items.sort_unstable();
        }
        items
    }
}

pub(crate) struct Redis {
    server: Child,
    socket: BufReader<UnixStream>,
}

impl Redis {
    pub(crate) fn start(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("triune-redis-{name}-{}", process::id()));
        let mut command = process::Command::new("redis-server");
        command.args(["--port", "0", "--save", "", "--unixsocket"]).arg(&path).env("LC_ALL", "C");
        let mut server = command.stdout(Stdio::piped()).spawn().expect("redis-server is in PATH");
        let mut log = BufReader::new(server.stdout.take().unwrap()).lines();
        assert!(log.any(|line| line.unwrap().contains("to accept connections")), "redis-server did not start");
        let socket = BufReader::new(UnixStream::connect(&path).unwrap());
        std::fs::remove_file(path).unwrap();
        Self { server, socket }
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

impl Drop for Redis {
    fn drop(&mut self) {
        self.server.kill().unwrap();
        self.server.wait().unwrap();
    }
}

/// Returns the lines of one reply. A bulk string, whose length is verified, becomes one item that begins with `"`.
pub(crate) fn read_reply(input: &mut impl BufRead) -> Vec<String> {
    let mut read_line = || {
        let mut line = String::new();
        input.read_line(&mut line).unwrap();
        line.strip_suffix("\r\n").expect("the reply is complete").to_owned()
    };
    let (mut items, mut expected) = (Vec::new(), 1);
    while items.len() < expected {
        let mut item = read_line();
        match (&item[..1], item[1..].parse::<usize>()) {
            ("*" | "~", Ok(len)) => expected += len,
            ("%", Ok(len)) => expected += 2 * len,
            ("$", Ok(len)) => {
                item = format!("\"{}", read_line());
                assert_eq!(item.len(), len + 1);
            }
            _ => {}
        }
        items.push(item);
    }
    items
}

fn strings(reply: &[String]) -> Vec<&str> {
    reply.iter().filter_map(|item| item.strip_prefix('"')).collect()
}
