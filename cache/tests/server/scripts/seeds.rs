//! Seeded runs of scripts. `SEED` is the first seed, and `SEEDS` their number.

#[path = "../../keyspace/grammar.rs"]
#[allow(dead_code, reason = "the tests of the keyspace use more of it")]
mod grammar;

use std::collections::BTreeMap;

use triune_cache::testing::server::{DurableResult, Effect, Input};
use triune_cache::testing::{Durable, ReplyPolicy};
use triune_sim::Rng;

use self::grammar::Grammar;
use super::Simulation;
use crate::cluster::Conn;

/// Appends a token in a way that goes wrong unless it is atomic, and stores what no two runs would compute alike.
const APPEND: &str = "local length = redis.call('llen', 'list') redis.log(0, '')
    redis.call('set', 'noise', tostring({}) .. math.random())
    redis.call('rpush', 'list', 'half') redis.call('lset', 'list', length, ARGV[1])
    return length + 1";

/// Runs commands, then describes all keys.
const RUN_AND_DESCRIBE: &str = "
    for _, command in ipairs(ARGV) do
        local words = {}
        for word in command:gmatch('(.-)\\1') do words[#words + 1] = word end
        redis.pcall(unpack(words))
    end
    local reads = {
        string = {'get'}, hash = {'hgetall'}, list = {'lrange', 0, -1}, set = {'smembers'},
        zset = {'zrange', 0, -1, 'withscores'}, stream = {'xrange', '-', '+'},
    }
    local all = {}
    for db = 8, 15 do
        redis.call('select', db)
        for _, key in ipairs(redis.call('keys', '*')) do
            local read = reads[redis.call('type', key).ok]
            all[#all + 1] = {db, key, redis.call('pexpiretime', key), redis.call(read[1], key, unpack(read, 2))}
        end
    end
    return all";

#[test]
#[ignore = "slow: .ci/run has it"]
fn a_replica_ends_up_with_exactly_what_the_script_saw() {
    for seed in crate::seeds(3) {
        let mut sim = Simulation::new();
        let mut grammar = Grammar::new(seed);
        let conn = sim.connect(0, 8);
        for _ in 0..30 {
            let commands: Vec<_> = (0..25).map(|_| grammar.command().join("\x01") + "\x01").collect();
            let args: Vec<_> =
                ["EVAL", RUN_AND_DESCRIBE, "0"].into_iter().chain(commands.iter().map(String::as_str)).collect();
            let seen = sim.call(conn, &args);
            assert!(seen.starts_with('*'), "seed {seed}: {seen}");
            assert_eq!(sim.eval(conn, RUN_AND_DESCRIBE), seen, "seed {seed}: {commands:?}");
            sim.cluster.advance(10);
        }
    }
}

/// Rounds and log entries complete in any order, leaders change, and commits end without a result.
#[test]
#[ignore = "slow: .ci/long has it"]
fn a_script_is_atomic_and_runs_once_under_contention_and_faults() {
    for seed in crate::seeds(8) {
        let mut sim = Simulation::new();
        let mut rng = Rng::new(seed);
        let mut clients: Vec<(Conn, Option<u64>)> = (0..6).map(|index| (sim.connect(index % 3, 9), None)).collect();
        let mut replies = BTreeMap::new();
        for step in 0..1000 {
            let has_faults = step < 800;
            for (conn, token) in &mut clients {
                if let reply @ [_, ..] = sim.cluster.output(*conn).as_bytes() {
                    replies.insert(token.take().unwrap(), String::from_utf8_lossy(reply).into_owned());
                    *conn = if reply == b"CLOSED" { sim.connect(conn.0, 9) } else { *conn };
                }
            }
            if let (true, (conn, token @ None)) = (has_faults, &mut clients[rng.index(6).unwrap()]) {
                let text = token.insert(step).to_string();
                let args: &[&str] =
                    if rng.below(8) == 0 { &["RPUSH", "list", &text] } else { &["EVAL", APPEND, "0", &text] };
                sim.send(*conn, args);
            }
            sim.take_step(&mut rng, has_faults);
        }
        assert!(clients.iter().all(|(_, token)| token.is_none()), "seed {seed}: a client is stuck");

        let list = sim.call(clients[0].0, &["LRANGE", "list", "0", "-1"]);
        let list: Vec<_> = list.split(' ').step_by(2).collect();
        assert!(list.len() > 100 && !list.contains(&"half"), "seed {seed}: {list:?}");
        for (token, reply) in replies {
            let token = token.to_string();
            let positions: Vec<_> = (0..list.len()).filter(|at| list[*at] == token).collect();
            let is_right = match positions[..] {
                [] => !reply.starts_with(':'),
                [at] => reply == "CLOSED" || reply == format!(":{at}"),
                _ => false,
            };
            assert!(is_right, "seed {seed}: {token} got {reply} and is at {positions:?}");
        }
        let mut follower = Durable::default();
        sim.log.entries.iter().for_each(|(batch, stamp)| drop(follower.apply(batch, *stamp, ReplyPolicy::Discard)));
        assert_eq!(follower.digest(), sim.log.replica.digest(), "seed {seed}");
    }
}

impl Simulation {
    fn take_step(&mut self, rng: &mut Rng, has_faults: bool) {
        let now = self.cluster.now;
        match (if has_faults { rng.below(40) } else { 40 }, rng.index(self.cluster.effects.len())) {
            (0, _) => self.cluster.elect(rng.index(3).unwrap()),
            // The request stays, so it takes effect later.
            (1, Some(index)) => {
                if let (member, Effect::Durable(call, ..)) = self.cluster.effects[index] {
                    self.cluster.step(member, Input::Durable(call, DurableResult::Unknown));
                }
            }
            (2, Some(index)) => self.carry_out(index, &mut |log| log.write("RPUSH list other", now)),
            (20.., Some(index)) => self.carry_out(index, &mut |_| ()),
            _ => {}
        }
        self.cluster.advance(10);
    }
}
