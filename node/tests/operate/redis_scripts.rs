//! Scripts and functions on real processes: contention, endless scripts, failover and restart.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use triune_kv::pb::etcdserverpb::PutRequest;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;

use crate::harness::{Cluster, Server, until};
use crate::redis::{Redis, leader, one_member};
use crate::slots::run;
use crate::{channel, runtime};

#[test]
fn a_slow_script_commits_although_other_clients_keep_writing_its_key() {
    let (_cluster, addr) = one_member(&[]);
    let script = "local n = redis.call('get', 'k') for _ = 1, 1e6 do end return redis.call('set', 'k', n + 1000000)";
    let (mut redis, is_done) = (Redis::connect(&addr), AtomicBool::new(false));
    redis.call("SET k 0");
    let increments: usize = thread::scope(|scope| {
        let write = || {
            let mut redis = Redis::connect(&addr);
            (0..100_000)
                .take_while(|_| !is_done.load(Ordering::Relaxed))
                .filter(|_| redis.call("INCR k").contains(':'))
                .count()
        };
        let writers = [scope.spawn(write), scope.spawn(write)];
        until("the writers have begun", || (redis.call("GET k") != "$1 0").then_some(()));
        let replies = [(); 3].map(|()| redis.call(&format!("EVAL \"{script}\" 0")));
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(replies, ["+OK"; 3]);
        writers.map(|writer| writer.join().unwrap()).iter().sum()
    });
    assert_eq!(redis.call("GET k"), format!("$7 {}", 3_000_000 + increments));
}

#[test]
fn a_key_expires_while_scripts_run_without_a_break() {
    const SCRIPTS_MAX: usize = 5_000;
    let (_cluster, addr) = one_member(&["--notify-keyspace-events=Ex"]);
    let [mut redis, mut subscriber] = [(); 2].map(|()| Redis::connect(&addr));
    subscriber.call("SUBSCRIBE __keyevent@0__:expired");
    // A round that only reads ends without a log entry.
    for command in ["exists", "incr"] {
        let script = format!("EVAL \"for _ = 1, 2e5 do end return redis.call('{command}', 'n')\" 0");
        let is_done = AtomicBool::new(false);
        let run_scripts = || {
            let mut redis = Redis::connect(&addr);
            let replies =
                (0..SCRIPTS_MAX).take_while(|_| !is_done.load(Ordering::Relaxed)).map(|_| redis.call(&script));
            replies.inspect(|reply| assert!(reply.starts_with(':'), "{reply}")).count()
        };
        let counts = thread::scope(|scope| {
            let clients = [(); 3].map(|()| scope.spawn(run_scripts));
            // No command follows this one, because a request that waits for the keyspace would interrupt the scripts.
            assert_eq!(redis.call("SET k v PX 300"), "+OK");
            let event = subscriber.reply();
            is_done.store(true, Ordering::Relaxed);
            assert!(event.ends_with(":expired $1 k"), "{event}");
            clients.map(|client| client.join().unwrap())
        });
        assert!(counts.iter().all(|count| *count < SCRIPTS_MAX), "the key expired only after the scripts: {command}");
    }
}

#[test]
fn the_request_limit_of_etcd_does_not_bound_the_keys_of_a_script_or_a_watch() {
    let (_cluster, addr) = one_member(&["--etcd-request-size-max=1KiB"]);
    let mut redis = Redis::connect(&addr);
    for keys in [100, 30_000] {
        let reads = format!("for i = 1, {keys} do redis.call('exists', string.format('%050d', i)) end");
        assert_eq!(redis.call(&format!("EVAL \"{reads} return redis.call('set', 'n', 1)\" 0")), "+OK");
    }
    assert_eq!(redis.call(&format!("WATCH {};MULTI;INCR n;EXEC", "k".repeat(2_000))), "+OK +OK +QUEUED *1 :2");
}

#[test]
fn a_script_below_the_size_limit_commits_and_one_above_it_is_logged() {
    let (cluster, addr) = one_member(&["--cache-request-size-max=2MiB"]);
    let mut redis = Redis::connect(&addr);
    let loaded = redis.call("SCRIPT LOAD \"return redis.call('append', 'k', ('x'):rep(1024):rep(ARGV[1]))\"");
    let sha = loaded.strip_prefix("$40 ").unwrap();
    redis.call("CONFIG SET slowlog-log-slower-than 1");
    assert_eq!(redis.call(&format!("EVALSHA {sha} 0 2047")), ":2096128");
    assert!(redis.call("SLOWLOG GET 1").contains(sha));

    assert!(redis.call(&format!("EVALSHA {sha} 0 2048")).starts_with("-LIMIT request is too large"));
    assert_eq!(redis.call("STRLEN k"), ":2096128");
    cluster.await_log(0, sha);
    cluster.await_log(0, "raise --cache-request-size-max");
}

#[test]
#[ignore = "a busy machine can cause an election; the gate runs it"]
fn an_endless_script_stalls_no_other_store_and_functions_survive_failover_and_restart() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    let addrs = cluster.redis_addrs();
    let leader = leader(&cluster);
    let (mut looping, mut other) = (Redis::connect(&addrs[leader]), Redis::connect(&addrs[(leader + 1) % 3]));
    assert_eq!(other.call(&format!("FUNCTION LOAD \"{LIBRARY}\";FCALL f 0")), "$3 lib :1");

    looping.send("EVAL \"redis.call('incr', 'k') while true do end\" 0\r\n");
    until("the script is busy", || other.call("PING").starts_with("-BUSY").then_some(()));
    runtime().block_on(async {
        let put = PutRequest { key: "row".into(), ..PutRequest::default() };
        KvClient::new(channel(&cluster.endpoints()[leader])).put(put).await.unwrap();
    });
    assert_eq!(other.call("SCRIPT KILL"), "+OK");
    assert!(looping.reply().contains("killed by user"));
    assert_eq!(looping.call("FCALL f 0"), ":2", "the killed script has written nothing");

    cluster.kill(leader);
    assert_eq!(
        until("a new leader serves", || Some(other.call("FCALL f 0")).filter(|reply| !reply.starts_with('-'))),
        ":3"
    );
    cluster.kill_all();
    (0..3).for_each(|member| cluster.launch(member));
    assert_eq!(Redis::connect(&addrs[leader]).call("FCALL f 0"), ":4");
}

#[test]
#[ignore = "it waits for the timeout of a write; the gate runs it"]
fn a_write_that_a_script_has_held_for_long_runs_only_if_its_client_still_waits() {
    let (cluster, addr) = one_member(&[]);
    let [mut looping, mut early, mut late, mut other] = [(); 4].map(|()| Redis::connect(&addr));
    assert_eq!(other.call("CONFIG SET busy-reply-threshold 60000;SET k 0"), "+OK +OK");
    // A first attempt may not do this much work, so only the second reaches the loop.
    let work = "for _ = 1, 30000 do redis.call('incr', 'k') end";
    looping.send(format!("EVAL \"{work} redis.log(redis.LOG_WARNING, 'second attempt') while true do end\" 0\r\n"));
    cluster.await_log(0, "second attempt");

    early.send("INCRBY k 100\r\n");
    // A write is stale after 2 s, and times out after 7 s. So the later one is stale when the earlier one times out.
    thread::sleep(Duration::from_secs(4));
    late.send("INCR k\r\n");
    assert_eq!(other.call("KV.PUT row v"), ":2");
    assert_eq!(other.call("MQ.PRODUCE orders k v PARTITION 0"), "*2 :0 :0");
    assert_eq!(early.reply(), "CLOSED");

    assert_eq!(other.call("SCRIPT KILL"), "+OK");
    assert_eq!(late.reply(), ":1");
    assert_eq!(other.call("GET k"), "$1 1");
}

#[test]
fn functions_stay_in_their_group_and_lose_nothing_while_their_slot_moves() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    cluster.divide_slots_among_three_groups();
    redis.call(&format!("FUNCTION LOAD \"{LIBRARY}\""));
    for command in ["'get', 'b'", "'sort', 'k', 'by', '*', 'store', 'k'"] {
        let reply = redis.call(&format!("EVAL \"redis.call('dbsize') redis.call({command})\" 1 k"));
        assert!(reply.starts_with("-CROSSSLOT"), "{reply}");
    }
    let is_done = AtomicBool::new(false);
    let count = |db| {
        let (mut redis, call) = (Redis::connect(&addr), format!("SELECT {db};FCALL f 1 k"));
        let replies = (0..100_000).take_while(|_| !is_done.load(Ordering::Relaxed)).map(|_| redis.call(&call));
        replies
            .filter(|reply| !reply.contains("-LOADING"))
            .inspect(|reply| assert!(reply.contains(" :"), "{reply}"))
            .count()
    };
    let [a, b, c, d] = thread::scope(|scope| {
        let counters = [0, 0, 9, 9].map(|db| scope.spawn(move || count(db)));
        let moved = [2001, 0, 2000]
            .iter()
            .try_for_each(|group| run(&cluster, 0, &format!("slots move {{k}} --to {group}")).map(drop));
        is_done.store(true, Ordering::Relaxed);
        moved.unwrap();
        counters.map(|counter| counter.join().unwrap())
    });
    assert_eq!(redis.call("SELECT 0;INCRBY k 0;SELECT 9;INCRBY k 0"), format!("+OK :{} +OK :{}", a + b, c + d));
}

const LIBRARY: &str = "#!lua name=lib\\nredis.register_function('f', function() return redis.call('incr', 'k') end)";
