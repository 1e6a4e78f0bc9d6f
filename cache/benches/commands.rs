//! The cost of a command from request bytes to reply bytes, without a socket.
//!
//! Each case cycles through a million random keys or members, so that most lookups miss the CPU caches.

use std::hint::black_box;

use criterion::Criterion;
use triune_cache::internal::{Command, Protocol, Writer, encode_request};
use triune_cache::testing::{Call, Keyspace, Parser};
use triune_sim::Rng;

const KEYS: u64 = 1_000_000;

struct Load {
    keyspace: Keyspace,
    parser: Parser,
    requests: Vec<u8>,
    offset: usize,
    reply: Vec<u8>,
}

impl Load {
    /// Runs `fill` for all keys, and prepares requests from `template`.
    fn new(fill: &str, template: &str) -> Self {
        let keyspace = Keyspace::new(1);
        let mut load =
            Self { keyspace, parser: Parser::default(), requests: requests(fill, |n| n), offset: 0, reply: Vec::new() };
        (0..KEYS).for_each(|_| load.step());
        let mut rng = Rng::new(1);
        Self { requests: requests(template, |_| rng.below(KEYS)), ..load }
    }

    fn step(&mut self) {
        let request = self.parser.parse(self.requests.split_at(self.offset).1).ok().flatten().expect("a whole request");
        let command = Command::resolve(&request).expect("a valid command");
        let call = Call { command, args: &request, db: 0, now_ms: 0, in_multi: false };
        self.keyspace.execute(call, &mut Writer::new(&mut self.reply, Protocol::Resp2));
        black_box(&mut self.reply).clear();
        self.offset = (self.offset + request.consumed) % self.requests.len();
    }
}

/// Replaces `#` with a number of 16 digits and `$` with a value of 64 bytes.
fn requests(template: &str, mut number: impl FnMut(u64) -> u64) -> Vec<u8> {
    let (template, mut bytes) = (template.replace('$', &"v".repeat(64)), Vec::new());
    for n in 0..KEYS {
        let text = template.replace('#', &format!("{:016}", number(n)));
        encode_request(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut bytes);
    }
    bytes
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    for (name, fill, template) in [
        ("get", "SET # $", "GET #"),
        ("set", "SET # $", "SET # $"),
        ("incr", "INCR #", "INCR #"),
        ("hset", "HSET h # $", "HSET h # $"),
        ("lmove", "RPUSH l $", "LMOVE l l LEFT RIGHT"),
        ("zincrby", "ZADD z # #", "ZINCRBY z 1000 #"),
    ] {
        let mut load = None;
        criterion.bench_function(name, |bencher| {
            let load = load.get_or_insert_with(|| Load::new(fill, template));
            bencher.iter(|| load.step());
        });
    }
    criterion.final_summary();
}
