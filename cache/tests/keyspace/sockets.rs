//! The differential fuzzer: sends the same random pipelines, cut at random bytes, to a cluster and to `redis-server`.
//!
//! It compares replies and keyspace notifications. From time to time the servers exchange all values through `DUMP`
//! and `RESTORE`. The seed selects the protocol, the database and the member. `tests/clients/redis/test_fuzz.py` runs it,
//! and sets `FUZZ_SHARDED` if database 0 is in a data group.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use triune_cache::internal::{Command, Flags};
use triune_sim::Rng;

use crate::differential::{Leeway, Redis, read_reply, strings};
use crate::grammar::Grammar;
use crate::{request, slices};

#[test]
#[ignore = "needs the cluster of tests/clients/redis/test_fuzz.py"]
fn random_pipelines_over_sockets() {
    let setting = |name| std::env::var(name).expect(name).parse::<u64>().unwrap();
    let ports = std::env::var("FUZZ_PORTS").expect("FUZZ_PORTS");
    let ports: Vec<u16> = ports.split(',').map(|port| port.parse().unwrap()).collect();
    let redis = Redis::start("sockets");
    let end = Instant::now() + Duration::from_secs(setting("FUZZ_SECONDS"));
    let mut compared = 0;
    let mut failures = Vec::new();
    for seed in setting("SEED").. {
        let port = ports[seed as usize % ports.len()];
        let connect = || {
            let ours = TcpStream::connect(("127.0.0.1", port)).unwrap();
            ours.set_nodelay(true).unwrap();
            ours.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            [Box::new(ours) as Box<dyn Stream>, Box::new(redis.connect())].map(|stream| Socket(BufReader::new(stream)))
        };
        let mut run =
            Run { clients: connect(), subscribers: connect(), grammar: Grammar::new(seed), rng: Rng::new(!seed) };
        match run.all(seed) {
            Ok(count) => compared += count,
            Err(difference) => failures.push(format!("seed {seed}: {difference}")),
        }
        if Instant::now() > end || failures.len() == 10 {
            break;
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{compared} replies without an unlisted difference");
}

/// In each pair, ours is first.
struct Run {
    clients: [Socket; 2],
    subscribers: [Socket; 2],
    grammar: Grammar,
    rng: Rng,
}

type Step = (Vec<String>, Leeway);

impl Run {
    fn all(&mut self, seed: u64) -> Result<usize, String> {
        let db = if seed % 4 < 2 { 0 } else { 8 };
        // A key cannot leave the sharded database, and a script or a transaction cannot flush all databases.
        let is_sharded = std::env::var_os("FUZZ_SHARDED").is_some();
        let other = if is_sharded && db == 0 { db } else { db + 1 };
        self.grammar.define("db", &format!("{db} | {other} | {db} | {other} | 16 | -1"));
        if is_sharded {
            self.grammar.define("databases", "FLUSHDB <mode>? | NOSUCH <value>* | OBJECT <name> | MEMORY USAGE none");
        }
        let setup = format!("HELLO {};SELECT {db};FLUSHALL;CONFIG SET notify-keyspace-events EAn", 2 + seed % 2);
        for (client, subscriber) in self.clients.iter_mut().zip(&mut self.subscribers) {
            setup.split(';').for_each(|line| drop(client.call(&exact(line).0)));
            subscriber.call(&["PSUBSCRIBE", "__key*"]);
        }
        self.clients[1].call(&["CONFIG", "SET", "sanitize-dump-payload", "yes"]);
        let mut compared = 0;
        for round in 1..=100 {
            let steps = self.draw_pipeline();
            self.compare(&steps)?;
            compared += steps.len();
            if round % 30 == 0 {
                self.exchange_values()?;
            }
        }
        Ok(compared)
    }

    fn draw_pipeline(&mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        for _ in 0..=self.rng.below(60) {
            let words = if self.rng.below(20) == 0 { self.grammar.draw("session") } else { self.grammar.command() };
            let command = Command::resolve(&slices(&words)).ok();
            let name = command.map_or("", |command| command.name);
            let Some(leeway) = Leeway::of(name, &words, || true) else { continue };
            let blocks = command.is_some_and(|command| command.flags.contains(Flags::BLOCKING));
            let is_exact = matches!(leeway, Leeway::None | Leeway::Scores);
            match self.rng.below(20) {
                _ if name == "spop" => return steps.into_iter().chain([(words, leeway)]).collect(),
                // Works around `findings/redis-sort-fails-after-range-error.sh`.
                _ if name.starts_with("sort") => steps.extend([exact("SSCAN none 0"), (words, leeway)]),
                0 if is_exact && !blocks && command.is_some_and(|command| command.key_range().0 > 0) => {
                    let script = ["EVAL", "return redis.pcall(unpack(ARGV))", "0"].map(String::from);
                    steps.push(([&script, &*words].concat(), leeway));
                }
                draw if blocks || draw == 1 && is_exact => {
                    // The command's own reply is part of that of `EXEC`.
                    steps.extend([exact("MULTI"), (words, Leeway::None), (vec!["EXEC".into()], leeway)]);
                }
                _ => steps.push((words, leeway)),
            }
        }
        steps
    }

    fn compare(&mut self, steps: &[Step]) -> Result<(), String> {
        let bytes: Vec<_> = steps.iter().flat_map(|(words, _)| request(words)).collect();
        let mut rest = &*bytes;
        while !rest.is_empty() {
            let longest = 4 << self.rng.below(11);
            let piece = rest.split_off(..=self.rng.index(rest.len().min(longest)).unwrap()).unwrap();
            self.clients.iter_mut().for_each(|client| client.0.get_mut().write_all(piece).unwrap());
        }
        let mut shown = Vec::new();
        let mut popped = None;
        for (words, leeway) in steps {
            let [ours, theirs] = self.clients.each_mut().map(|client| without_activity(read_reply(&mut client.0)));
            shown.push(format!("{:.100}", words.join(" ")));
            if !leeway.allows(&ours, &theirs) {
                return Err(difference(&shown[shown.len().saturating_sub(2)..].join("; "), &ours, &theirs));
            }
            popped = words.get(1).filter(|_| words[0] == "SPOP").map(|key| (key, ours, theirs));
        }
        let [mut ours, mut theirs] = self.events();
        let has =
            |wanted: &str| steps.iter().flat_map(|(words, _)| words).any(|word| word.eq_ignore_ascii_case(wanted));
        // See `findings/redis-failed-bitfield-creates-unlogged-key.sh`.
        if has("BITFIELD") && has("FAIL") {
            [&mut ours, &mut theirs].into_iter().for_each(|events| events.retain(|event| !event.contains(":setbit ")));
        }
        if has("SMOVE") {
            ours.sort();
            theirs.sort();
        }
        if ours != theirs {
            return Err(difference(&format!("the events of {}", shown.join("; ")), &ours, &theirs));
        }
        if let Some((key, ours, theirs)) = popped {
            // Redis adopts our choice.
            self.clients[1].call(&[vec!["SADD", key], strings(&theirs)].concat());
            self.clients[1].call(&[vec!["SREM", key], strings(&ours)].concat());
            self.events();
        }
        Ok(())
    }

    fn events(&mut self) -> [Vec<String>; 2] {
        self.clients.iter_mut().for_each(|client| drop(client.call(&["SET", "end", ""])));
        self.subscribers.each_mut().map(|subscriber| {
            let events = std::iter::repeat_with(|| strings(&read_reply(&mut subscriber.0))[2..].join(" "));
            events.take_while(|event| !event.ends_with(":set end")).collect()
        })
    }

    /// A wrong payload shows in the replies that follow.
    fn exchange_values(&mut self) -> Result<(), String> {
        for key in strings(&self.clients[1].call(&["KEYS", "*"])) {
            let deadline = self.clients[1].call(&["PEXPIRETIME", key])[0][1..].replace("-1", "0");
            let payloads = self.clients.each_mut().map(|client| client.call(&["DUMP", key]));
            for (client, payload) in self.clients.iter_mut().rev().zip(payloads) {
                let payload: Vec<_> = payload[0].chars().skip(1).map(|byte| byte as u8).collect();
                let reply =
                    client.call(&[b"RESTORE", key.as_bytes(), deadline.as_bytes(), &payload, b"ABSTTL", b"REPLACE"]);
                if reply != ["+OK"] {
                    return Err(format!("RESTORE {key}: {reply:?} for {:.400}", payload.escape_ascii().to_string()));
                }
            }
        }
        Ok(())
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

struct Socket(BufReader<Box<dyn Stream>>);

impl Socket {
    fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Vec<String> {
        self.0.get_mut().write_all(&request(words)).unwrap();
        read_reply(&mut self.0)
    }
}

/// `DUMP` writes streams for Redis 7.0, which does not know when a consumer was last active.
fn without_activity(mut reply: Vec<String>) -> Vec<String> {
    for at in 1..reply.len() {
        if matches!(&*reply[at - 1], "\"inactive" | "\"active-time") {
            reply[at] = ":0".into();
        }
    }
    reply
}

fn exact(line: &str) -> Step {
    (line.split(' ').map(String::from).collect(), Leeway::None)
}

fn difference(what: &str, ours: &[String], theirs: &[String]) -> String {
    let at = ours.iter().zip(theirs).take_while(|(ours, theirs)| ours == theirs).count().saturating_sub(1);
    format!("{what}, from item {at}\n  ours:  {:.200}\n  Redis: {:.200}", ours[at..].join(" "), theirs[at..].join(" "))
}
