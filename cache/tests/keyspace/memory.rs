//! Byte accounting, `maxmemory` and eviction.

use triune_cache::Policy;
use triune_cache::internal::Batch;
use triune_cache::testing::{Durable, ReplyPolicy, Stamp};

use crate::durable::{STAMP, batch};
use crate::grammar::Grammar;
use crate::{readable, request, seeds};

/// A leader's replica, which evicts after every entry.
struct Limited {
    state: Durable,
    stamp: Stamp,
    policy: Policy,
    bytes_max: u64,
}

impl Limited {
    fn new(bytes_max: u64, policy: &str) -> Self {
        Self { state: Durable::default(), stamp: STAMP, policy: policy.parse().unwrap(), bytes_max }
    }

    /// Runs each command as an entry of its own.
    fn run(&mut self, commands: &str) -> String {
        Vec::from_iter(commands.split("; ").map(|command| self.apply(batch(command)))).join(" ")
    }

    fn apply(&mut self, batch: Batch) -> String {
        let replies = self.state.apply(&Batch { bytes_max: self.bytes_max, ..batch }, self.stamp, ReplyPolicy::Collect);
        self.evict();
        readable(&replies.bytes)
    }

    fn evict(&mut self) {
        while self.state.needs_eviction(self.policy, self.bytes_max) {
            let eviction = self.state.plan_eviction(self.policy, self.bytes_max);
            self.state.evict(&eviction, self.stamp);
        }
    }
}

#[test]
fn without_eviction_writes_fail_until_something_is_deleted() {
    let mut cache = Limited::new(100, "noeviction");
    let oom = "-OOM command not allowed when used memory > 'maxmemory'.";
    assert_eq!(cache.run("MSET a 1 b 2; SET c 3; GET a; DEL a; SET c 3"), format!("+OK {oom} $1 1 :1 +OK"));
}

#[test]
fn volatile_policies_evict_only_keys_with_an_expiry() {
    for (policy, survivor) in [("volatile-lru", "soon"), ("volatile-ttl", "late")] {
        let mut cache = Limited::new(250, policy);
        cache.run("SETEX a 1 1; PERSIST a; SETEX late 9 1; SETEX soon 5 1; SET b 1; SET b 2");
        assert_eq!(cache.run(&format!("DBSIZE; EXISTS a b {survivor}")), ":3 :3", "{policy}");
        assert!(cache.run("MSET c 1 d 1 e 1; SET f 1").starts_with("+OK -OOM"), "{policy}");
        assert_eq!(cache.run("DBSIZE; EXISTS a b c d e"), ":5 :5", "{policy}");
    }
}

#[test]
fn keys_that_are_used_once_do_not_displace_keys_in_use() {
    let mut cache = Limited::new(12_000, "allkeys-lru");
    let read_all = format!("MGET{}", String::from_iter((0..50).map(|n| format!(" hot{n}"))));
    (0..50).for_each(|n| drop(cache.run(&format!("SET hot{n} 1"))));
    for n in 0..1_000 {
        cache.run(&read_all);
        assert_eq!(cache.run(&format!("SET cold{n} 1")), "+OK");
    }
    assert!(cache.run("KEYS hot*").starts_with("*50 "));
    assert!(cache.state.stats().evicted > 800);
}

/// Writes keys that nothing uses again, until the cache has turned over twice. A tick of the access time passes
/// every 20 keys.
fn flood(cache: &mut Limited, mut after_write: impl FnMut(&mut Limited)) {
    for n in 0..400 {
        cache.stamp.now_ms += 400;
        assert_eq!(cache.run(&format!("SET cold{n} 1 EX 9999")), "+OK");
        after_write(cache);
    }
}

#[test]
fn lfu_keeps_a_key_that_was_read_often_and_lru_one_that_was_read_lately() {
    for (order, expected) in [("lfu", ":1 :0"), ("lru", ":0 :1")] {
        for scope in ["allkeys", "volatile"] {
            let mut cache = Limited::new(12_000, &format!("{scope}-{order}"));
            cache.run("SET often 1 EX 9999; SET lately 1 EX 9999");
            (0..400).for_each(|_| drop(cache.run("GET often")));
            let mut writes = 0;
            flood(&mut cache, |cache| {
                writes += 1;
                // Rarely enough that the key's count has gone back to 0 each time.
                if order == "lru" && writes % 60 == 0 {
                    cache.run("GET lately");
                }
            });
            assert_eq!(cache.run("EXISTS often; EXISTS lately"), expected, "{scope}-{order}");
        }
    }
}

#[test]
fn under_lfu_a_key_that_is_no_longer_read_goes_in_the_end() {
    let mut cache = Limited::new(12_000, "allkeys-lfu");
    cache.run("SET often 1");
    (0..400).for_each(|_| drop(cache.run("GET often")));
    cache.stamp.now_ms += 3_600_000;
    flood(&mut cache, |_| {});
    assert_eq!(cache.run("EXISTS often"), ":0");
}

#[test]
fn a_key_keeps_its_frequency_when_its_collection_is_replaced() {
    let mut cache = Limited::new(0, "allkeys-lfu");
    cache.run(&format!("SADD source a; SADD set b; RPUSH list{}", " x".repeat(2_000)));
    (0..400).for_each(|_| drop(cache.run("SCARD set; LLEN list")));
    cache.run("SUNIONSTORE set source; LTRIM list 0 0");
    for key in ["set", "list"] {
        assert!(cache.run(&format!("OBJECT FREQ {key}"))[1..].parse::<u8>().unwrap() >= 5, "{key}");
    }
}

#[test]
fn random_policies_evict_old_and_new_keys() {
    for policy in ["allkeys-random", "volatile-random"] {
        let mut cache = Limited::new(12_000, policy);
        flood(&mut cache, |_| {});
        let mut exists = |n: u32| cache.run(&format!("EXISTS cold{n}")) == ":1";
        assert!((0..150).any(&mut exists) && !(350..400).all(&mut exists), "{policy}");
    }
}

#[test]
fn after_any_commands_eviction_restores_the_limit_and_frees_every_byte() {
    for seed in seeds(3) {
        let mut cache = Limited { stamp: Stamp { seed, ..STAMP }, ..Limited::new(4_000, "noeviction") };
        let mut grammar = Grammar::new(seed);
        for policy in ["allkeys-lru", "volatile-lru", "volatile-ttl", "noeviction", "allkeys-lfu"] {
            cache.policy = policy.parse().unwrap();
            for _ in 0..500 {
                cache.stamp.now_ms += 10_000_000;
                cache.apply(Batch { commands: request(&grammar.command()).into(), ..batch("") });
                let stats = cache.state.stats();
                let no_victim = policy.starts_with("volatile") && stats.databases.iter().all(|db| db.expires == 0);
                assert!(stats.used_bytes <= 4_000 || no_victim || policy == "noeviction", "seed {seed}, {policy}");
            }
            cache.state.keyspace().check_invariants();
        }
        cache.bytes_max = 1;
        cache.evict();
        // Fill tokens and marks are not evicted, and expire instead.
        cache.state.expire(Stamp { now_ms: cache.stamp.now_ms + 10_000_000, seed }, usize::MAX);
        assert_eq!((cache.state.stats().used_bytes, cache.state.keyspace().next_expiry()), (0, None), "seed {seed}");
    }
}
