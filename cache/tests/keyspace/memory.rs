//! Byte accounting, `maxmemory` and eviction.

use crate::grammar::Grammar;
use crate::{Client, seeds};

fn limited(bytes_max: u64, policy: &str) -> Client {
    let mut client = Client::new(1);
    client.keyspace.set_limit(bytes_max, policy.parse().unwrap());
    client
}

#[test]
fn without_eviction_writes_fail_until_something_is_deleted() {
    let mut client = limited(100, "noeviction");
    let oom = "-OOM command not allowed when used memory > 'maxmemory'.";
    assert_eq!(client.run("MSET a 1 b 2; SET c 3; GET a; DEL a; SET c 3"), format!("+OK {oom} $1 1 :1 +OK"));
}

#[test]
fn volatile_policies_evict_only_keys_with_an_expiry() {
    for (policy, survivor) in [("volatile-lru", "soon"), ("volatile-ttl", "late")] {
        let mut client = limited(250, policy);
        client.run("SETEX a 1 1; PERSIST a; SETEX late 9 1; SETEX soon 5 1; SET b 1; SET b 2");
        assert_eq!(client.run(&format!("DBSIZE; EXISTS a b {survivor}")), ":3 :3", "{policy}");
        assert!(client.run("MSET c 1 d 1 e 1; SET f 1").starts_with("+OK -OOM"), "{policy}");
        assert_eq!(client.run("DBSIZE; EXISTS a b c d e"), ":5 :5", "{policy}");
    }
}

#[test]
fn keys_that_are_used_once_do_not_displace_hot_keys() {
    let mut client = limited(12_000, "allkeys-lru");
    (0..100).for_each(|n| drop(client.run(&format!("SET hot{n} 1; GET hot{n}"))));
    (0..3_000).for_each(|n| assert_eq!(client.run(&format!("SET cold{n} 1")), "+OK"));
    assert!(client.run("KEYS hot*").starts_with("*100 "));
    assert!(client.keyspace.stats().evicted > 2_800);
}

#[test]
fn after_any_commands_eviction_restores_the_limit_and_frees_every_byte() {
    for seed in seeds(3) {
        let mut client = Client { db: 8, ..Client::new(seed) };
        let mut grammar = Grammar::new(seed);
        for policy in ["allkeys-lru", "volatile-lru", "volatile-ttl", "noeviction", "allkeys-lfu"] {
            client.keyspace.set_limit(4_000, policy.parse().unwrap());
            for _ in 0..500 {
                client.call(&grammar.command());
                client.now_ms += 10_000_000;
                let has_capacity = client.keyspace.perform_evictions();
                let stats = client.keyspace.stats();
                assert_eq!(has_capacity, stats.used_bytes <= 4_000, "seed {seed}");
                let no_victim = policy.starts_with("volatile") && stats.databases.iter().all(|db| db.expires == 0);
                assert!(has_capacity || no_victim || policy == "noeviction", "seed {seed}, {policy}");
            }
            client.keyspace.check_invariants();
        }
        client.keyspace.set_limit(1, "allkeys-lru".parse().unwrap());
        assert!(client.keyspace.perform_evictions());
        assert_eq!((client.keyspace.stats().used_bytes, client.keyspace.next_expiry()), (0, None), "seed {seed}");
    }
}
