//! The Redis ports on real processes: reported cases, bad input, limits, and changes of leader.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use triune_cache::DATABASES;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{AlarmRequest, MoveLeaderRequest, StatusRequest};

use crate::harness::{Cluster, Server, TIMEOUT, until};
use crate::{channel, runtime};

pub struct Redis(BufReader<TcpStream>);

impl Redis {
    /// Waits until the member serves the cache.
    pub fn connect(addr: &str) -> Self {
        until("the cache serves", || Self::open(addr).and_then(|mut redis| redis.serves().then_some(redis)))
    }

    pub fn open(addr: &str) -> Option<Self> {
        let stream = TcpStream::connect(addr).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Some(Self(BufReader::new(stream)))
    }

    fn serves(&mut self) -> bool {
        self.call("DBSIZE").starts_with(':')
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        let _seen_by_the_next_read = self.0.get_mut().write_all(bytes.as_ref());
    }

    /// Sends inline commands, separated by `;`, in one packet, and returns their replies.
    pub fn call(&mut self, commands: &str) -> String {
        self.send(format!("{commands};").replace(';', "\r\n"));
        commands.split(';').map(|_| self.reply()).collect::<Vec<_>>().join(" ")
    }

    /// Returns one reply with spaces for line ends, or `CLOSED`.
    pub fn reply(&mut self) -> String {
        let mut line = String::new();
        match self.0.read_line(&mut line) {
            Ok(1..) => {}
            Err(error) if error.kind() != std::io::ErrorKind::ConnectionReset => panic!("no reply: {error}"),
            _ => return "CLOSED".into(),
        }
        let mut parts = vec![line.trim_end().to_owned()];
        match (&line[..1], line[1..].trim_end().parse::<usize>()) {
            ("$" | "=", Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                parts.push(String::from_utf8_lossy(&bytes[..length]).into_owned());
            }
            ("*" | ">" | "~", Ok(count)) => parts.extend((0..count).map(|_| self.reply())),
            ("%", Ok(count)) => parts.extend((0..2 * count).map(|_| self.reply())),
            _ => {}
        }
        parts.join(" ")
    }

    pub fn await_blocked(&mut self, count: usize) {
        let line = format!("blocked_clients:{count}");
        until(&line, || self.call("INFO clients").contains(&line).then_some(()));
    }
}

/// A single member has no elections, however busy the machine is.
pub fn one_member(flags: &[&'static str]) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    for flag in flags {
        cluster.flag(flag);
    }
    cluster.start_by(0, &[]);
    cluster.launch(0);
    let addr = cluster.redis_addrs().swap_remove(0);
    (cluster, addr)
}

pub fn leader(cluster: &Cluster) -> usize {
    let is_leader = |addr: &String| Redis::connect(addr).call("INFO replication").contains("triune_leader:1");
    until("there is a leader", || cluster.redis_addrs().iter().position(is_leader))
}

fn set(addr: &str, value: &str) {
    until("a write succeeds", || (Redis::connect(addr).call(&format!("SET k {value}")) == "+OK").then_some(()));
}

#[test]
fn cases_that_broke_other_servers_get_the_replies_of_redis() {
    let (_cluster, addr) = one_member(&[]);
    let aborted = "+OK -ERR wrong number of arguments for 'set' command +QUEUED \
                   -EXECABORT Transaction discarded because of previous errors. $-1";
    let cases = [
        (2, "ZMPOP 1 none MIN;GET none", "*-1 $-1"),
        (3, "ZMPOP 1 none MIN;GET none", "_ _"),
        (2, "SADD foo bar;SRANDMEMBER foo;SRANDMEMBER foo 1", ":1 $3 bar *1 $3 bar"),
        (2, "HSET foo bar mike;HGETALL foo", ":1 *2 $3 bar $4 mike"),
        (3, "HSET foo bar mike;HGETALL foo", ":1 %1 $3 bar $4 mike"),
        (2, "SUBSCRIBE ch;PING;PING x", "*3 $9 subscribe $2 ch :1 *2 $4 pong $0  *2 $4 pong $1 x"),
        (3, "SUBSCRIBE ch;PING;PING x;GET none", ">3 $9 subscribe $2 ch :1 +PONG $1 x _"),
        (2, "MULTI;SET a;SET b 1;EXEC;GET b", aborted),
        (2, "HMSET k d \"\" t a,b;HGET k d", "+OK $0 "),
        (2, "XADD s 1 f v;XREAD BLOCK 1 STREAMS s $", "$3 1-0 *-1"),
        (2, "BLPOP none 0.001", "*-1"),
        (3, "BZPOPMIN none 0.001", "_"),
        (2, "WATCH a;INCR a;MULTI;INCR a;EXEC", "+OK :1 +OK +QUEUED *-1"),
        (2, "WATCH a;MULTI;PUBLISH none x;INCR a;EXEC", "+OK +OK +QUEUED +QUEUED *2 :0 :1"),
        (2, "MULTI;INCR a;FLUSHALL;INCR a;EXEC", "+OK +QUEUED +QUEUED +QUEUED *3 :1 +OK :1"),
    ];
    for (protocol, commands, replies) in cases {
        let mut redis = Redis::connect(&addr);
        redis.call(&format!("HELLO {protocol};FLUSHALL"));
        assert_eq!(redis.call(commands), replies, "{commands}");
    }
}

#[test]
fn blocked_pops_are_served_in_order_and_not_after_a_disconnect() {
    let (_cluster, addr) = one_member(&[]);
    let [mut pusher, mut gone, mut first, mut second] = [&addr; 4].map(|addr| Redis::connect(addr));
    for (index, waiter) in [&mut gone, &mut first, &mut second].into_iter().enumerate() {
        waiter.send("BLPOP q 0\r\n");
        pusher.await_blocked(index + 1);
    }
    drop(gone);
    pusher.await_blocked(2);
    assert_eq!(pusher.call("RPUSH q a b"), ":2");
    assert_eq!([first.reply(), second.reply()], ["*2 $1 q $1 a", "*2 $1 q $1 b"]);
}

#[test]
fn a_blocked_move_touches_a_watched_key_only_when_it_is_served() {
    let (_cluster, addr) = one_member(&[]);
    let [mut mover, mut watcher] = [&addr; 2].map(|addr| Redis::connect(addr));
    mover.send("BRPOPLPUSH from to 0\r\n");
    watcher.await_blocked(1);
    assert_eq!(watcher.call("WATCH to;MULTI;EXISTS k;EXEC"), "+OK +OK +QUEUED *1 :0");

    assert_eq!(watcher.call("WATCH to;LPUSH from a"), "+OK :1");
    assert_eq!(mover.reply(), "$1 a");
    assert_eq!(watcher.call("MULTI;EXISTS k;EXEC"), "+OK +QUEUED *-1");
}

#[test]
fn bad_input_gets_the_error_of_redis_and_affects_no_other_client() {
    let (cluster, addr) = one_member(&[]);
    let mut good = Redis::connect(&addr);
    good.call("SETRANGE big 999999 x");
    for addr in [&addr, &cluster.redis_cluster_addrs()[0]] {
        // These stay open: two announce a large request and send little of it, and one never reads its 100 GB of
        // replies.
        let _stalled = ["*2147483647\r\n", "*1\r\n$536870912\r\nx", &"GET big\r\n".repeat(100_000)].map(|input| {
            let mut redis = Redis::connect(addr);
            redis.send(input);
            redis
        });
        for (input, error) in [
            ("*2147483648\r\n", "invalid multibulk length"),
            ("*1\r\n$536870913\r\n", "invalid bulk length"),
            ("*1\r\n*1\r\n*1\r\n", "expected '$', got '*'"),
            ("GET \"a\r\n", "unbalanced quotes in request"),
            (&"x".repeat(65_537), "too big inline request"),
        ] {
            let mut bad = Redis::connect(addr);
            bad.send(format!("GET none\r\n{input}"));
            let error = format!("-ERR Protocol error: {error}");
            assert_eq!([bad.reply(), bad.reply(), bad.reply()], ["$-1", &error, "CLOSED"]);
        }
        let mut bad = Redis::connect(addr);
        assert!(bad.call("\x01\x7f\u{ff}").starts_with("-ERR unknown command"));
        assert_eq!(bad.call("PING"), "+PONG");
        assert_eq!(bad.call("POST / HTTP/1.1;DEL big"), "CLOSED CLOSED");
        assert_eq!(good.call("STRLEN big"), ":1000000");
    }
    good.send("SELECT 8\r\nINCR a\r\n*2\r\n$4\r\nINCR\r\n$1");
    assert_eq!([good.reply(), good.reply()], ["+OK", ":1"]);
    good.0.get_ref().shutdown(Shutdown::Write).unwrap();
    assert_eq!(good.reply(), "CLOSED");
}

#[test]
fn a_limit_rejects_the_excess_and_keeps_the_connection() {
    let (_cluster, addr) =
        one_member(&["--maxmemory=1000000", "--redis-connections-max=1", "--cache-request-size-max=2MiB"]);
    let mut redis = Redis::connect(&addr);
    assert_eq!(Redis::open(&addr).unwrap().reply(), "-ERR max number of clients reached");
    redis.call("SETRANGE a 600000 x;SETRANGE b 600000 x");
    assert!(redis.call("SET c 1").starts_with("-OOM"));
    assert!(redis.call("MULTI;SET c 1;EXEC").contains("-EXECABORT Transaction discarded because of: OOM"));
    assert_eq!(redis.call("DEL a;SET c 1"), ":1 +OK");
    assert_eq!(redis.call("CONFIG SET maxmemory 1gb"), "+OK");
    let value = "x".repeat(2 << 20);
    redis.send(format!("*3\r\n$3\r\nSET\r\n$1\r\nc\r\n${}\r\n{value}\r\n", value.len()));
    assert!(redis.reply().starts_with("-LIMIT request is too large"));
    assert_eq!(redis.call("GET c"), "$1 1");
}

#[test]
fn info_has_the_fields_that_monitoring_tools_read() {
    let (_cluster, addr) = one_member(&["--redis-connections-max=1"]);
    let mut redis = Redis::connect(&addr);
    let mut field = |name: &str| {
        let info = redis.call("INFO");
        let value = info.split_whitespace().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_else(|| panic!("{name} is missing in {info}")).to_owned()
    };
    let others = "used_memory_peak used_memory_peak_human total_net_input_bytes total_net_output_bytes \
                  mem_fragmentation_ratio pubsub_channels rdb_last_save_time instantaneous_ops_per_sec";
    others.split(' ').for_each(|name| drop(field(name)));
    let kib = field("total_system_memory").parse::<u64>().unwrap() / 1024;
    assert!(std::fs::read_to_string("/proc/meminfo").unwrap().lines().next().unwrap().ends_with(&format!(" {kib} kB")));
    assert_eq!(Redis::open(&addr).unwrap().reply(), "-ERR max number of clients reached");
    let began = Instant::now();
    while field("rejected_connections") == "0" {
        assert!(began.elapsed() < TIMEOUT, "the rejected connection is not counted");
    }
}

#[test]
fn the_metrics_count_what_clients_did() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    redis.call("SET a 1;SET b 1 PX 1;GET a;GET a;GET none;AUTH nobody x");
    Redis::connect(&addr).call("*x");
    let expected = [
        "redis_clients 1",
        "redis_denied_total 1",
        "redis_forwarded_total 0",
        "redis_closed_total{reason=\"protocol_error\"} 1",
        "cache_keys 1",
        "cache_used_bytes 60",
        "cache_hits_total 2",
        "cache_misses_total 1",
        "cache_expired_total 1",
        "cache_evicted_total 0",
    ];
    let runtime = runtime();
    let await_line = |line: &str| {
        let page = || runtime.block_on(crate::maintenance::http_get(&cluster.endpoints()[0], "/metrics"));
        until(line, || page().contains(&format!("\ntriune_{line}\n")).then_some(()));
    };
    expected.into_iter().for_each(await_line);
    let stats = redis.call("INFO stats");
    let total = |name| stats.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok()).unwrap();
    await_line(&format!("redis_connections_total {}", total("total_connections_received:")));
    await_line(&format!("redis_commands_total {}", total("total_commands_processed:") + 1));
}

#[test]
fn the_nospace_alarm_rejects_only_what_adds_data() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    redis.call("SET a 1");
    runtime().block_on(async {
        let activate_nospace = AlarmRequest { action: 1, member_id: 1, alarm: 1 };
        MaintenanceClient::new(channel(&cluster.endpoints()[0])).alarm(activate_nospace).await.unwrap();
    });
    assert!(redis.call("SET a 2").starts_with("-MISCONF"));
    assert!(redis.call("GET a;DEL b;SET a 2").starts_with("$1 1 :0 -MISCONF"));
    assert_eq!(redis.call("GET a;DEL a"), "$1 1 :1");
}

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn a_paused_leader_never_returns_its_old_value_in_any_protocol() {
    for protocol in ["raft", "paxos", "zab"] {
        let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--protocol", protocol]);
        let addrs = cluster.redis_addrs();
        let old = leader(&cluster);
        set(&addrs[old], "old");
        let mut reader = Redis::connect(&addrs[old]);
        cluster.pause(old);
        set(&addrs[(old + 1) % 3], "new");
        reader.send("GET k\r\n");
        cluster.resume(old);
        assert_ne!(reader.reply(), "$3 old", "{protocol}");
        set(&addrs[old], "forwarded");
    }
}

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn the_cache_serves_again_after_a_failed_leadership_transfer() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    let endpoints = cluster.endpoints();
    let leader = leader(&cluster);
    let target = (leader + 1) % 3;
    set(&cluster.redis_addrs()[leader], "kept");
    runtime().block_on(async {
        let client = |member: usize| MaintenanceClient::new(channel(&endpoints[member]));
        let status = client(target).status(StatusRequest::default()).await.unwrap().into_inner();
        cluster.kill(target);
        client(leader)
            .move_leader(MoveLeaderRequest { target_id: status.header.unwrap().member_id })
            .await
            .unwrap_err();
    });
    assert_eq!(Redis::connect(&cluster.redis_addrs()[leader]).call("GET k"), "$4 kept");
}

#[test]
#[ignore = "a busy machine can cause an election; the gate runs it"]
fn a_command_that_runs_for_seconds_causes_no_election() {
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--cache-work-max=1000000000"]);
    let mut redis = Redis::connect(&cluster.redis_addrs()[leader(&cluster)]);
    // One `SORT` of this list costs more than a turn's budget, so the member moves it to another thread. A shorter
    // one would run within a turn, which takes 20 ms when optimised, but can outlast the election timeout when not.
    for _ in 0..12 {
        redis.call(&format!("RPUSH words{}", " word".repeat(5_000)));
    }
    // It must write. The followers skip a read, and a leader that is the only one to stall transfers its leadership.
    let sort = "SORT words ALPHA LIMIT 0 7 STORE out;";
    let term = || {
        let status =
            async { MaintenanceClient::new(channel(&cluster.endpoints()[0])).status(StatusRequest::default()).await };
        runtime().block_on(status).unwrap().into_inner().raft_term
    };
    let first_term = term();
    let mut count = 1;
    let mut took = Duration::ZERO;
    while took < Duration::from_millis(2500) {
        let started = Instant::now();
        let replies = redis.call(&format!("MULTI;{}EXEC", sort.repeat(count)));
        assert!(replies.ends_with(":7"), "after {:?}: {replies}", started.elapsed());
        took = started.elapsed();
        count += count / 2 + 1;
    }
    assert_eq!(term(), first_term);
}

#[test]
fn what_long_commands_did_survives_a_restart() {
    let (mut cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    redis.call(&format!("RPUSH a{}", format!(" {}", "x".repeat(600)).repeat(100)));
    let commands = format!("SORT a BY none STORE b{};COPY b c;DEL b;RPUSH c y;LPOS c y", " GET #".repeat(40));
    assert_eq!(redis.call(&commands), ":4000 :1 :1 :4001 :4000");
    cluster.terminate(0);
    until("the member has stopped", || cluster.exited(0));
    cluster.launch(0);
    assert_eq!(Redis::connect(&addr).call("EXISTS b;LPOS c y"), ":0 :4000");
}

#[test]
fn what_job_queues_use_works_and_survives_a_crash() {
    let (mut cluster, addr) = one_member(&["--notify-keyspace-events=El"]);
    // The slots stay in group 0, so the keys need no hash tags.
    cluster.add_data_groups(1);
    let [mut redis, mut worker, mut subscriber, mut tracking] = [&addr; 4].map(|addr| Redis::connect(addr));
    subscriber.call("SUBSCRIBE __keyevent@0__:rpush");
    tracking.call("HELLO 3;CLIENT TRACKING ON;GET lock");
    worker.send("BLMOVE jobs active LEFT RIGHT 0\r\n");
    redis.await_blocked(1);
    let script = "EVAL \"redis.call('set', 'lock', 'x') return redis.call('rpush', 'jobs', 'a')\" 0";
    assert_eq!(redis.call(script), ":1");
    assert_eq!(worker.reply(), "$1 a");
    assert!(subscriber.reply().ends_with("jobs"));
    assert_eq!(tracking.reply(), ">2 $10 invalidate *1 $4 lock");
    assert!(redis.call("WATCH a b;MULTI;MSET a 1 b 2;XADD events 1 f v;EXEC").ends_with("*2 +OK $3 1-0"));
    assert_eq!(
        redis.call("FUNCTION LOAD \"#!lua name=l\\nredis.register_function('f', function() return 1 end)\""),
        "$1 l"
    );

    cluster.kill(0);
    cluster.launch(0);
    assert_eq!(Redis::connect(&addr).call("SET lock y NX;LLEN active;XLEN events;DBSIZE"), "$-1 :1 :1 :5");
    assert_eq!(Redis::connect(&cluster.redis_cluster_addrs()[0]).call("GET a;FLUSHALL;FCALL f 0"), "$1 1 +OK :1");
}

#[test]
fn a_long_write_is_rejected_and_a_long_read_lets_writes_through() {
    let (_cluster, addr) = one_member(&[]);
    let [mut redis, mut other] = [(); 2].map(|()| Redis::connect(&addr));
    redis.call("SETRANGE text 1999 x");
    (0..4).for_each(|_| drop(redis.call(&format!("RPUSH words{}", " word".repeat(5_000)))));
    let rejected = redis.call(&format!("MULTI;SET first 1;{}EXEC", "SORT words ALPHA STORE out;".repeat(1_500)));
    assert!(rejected.ends_with("raise --cache-work-max"));
    assert_eq!(redis.call("EXISTS first out"), ":0");
    // A script pays only for the part of a large key that it touches.
    assert!(redis.call("SETRANGE big 7999999 x;RPUSH l big big big;SORT l BY nosort GET * STORE long").ends_with(":3"));
    assert_eq!(redis.call("EVAL \"return redis.call('rpush', 'long', 'x')\" 0;DEL long"), ":4 :1");
    assert!(redis.call("MULTI;LCS text text LEN;LCS text text LEN;EXEC").ends_with("*2 :2000 :2000"));

    // This takes minutes. The writes that follow it in the log still complete.
    redis.call(&format!("SETRANGE text 4999 x;MULTI{}", ";LCS text text LEN".repeat(2_000)));
    redis.send("EXEC\r\n");
    (1..=50).for_each(|count| assert_eq!(other.call("INCR count"), format!(":{count}")));
}

#[test]
fn a_policy_that_is_set_at_a_follower_makes_the_leader_evict() {
    let cluster = Cluster::start(Server::Triune { disk: "real" });
    let mut redis = Redis::connect(&cluster.redis_addrs()[(leader(&cluster) + 1) % 3]);
    assert_eq!(redis.call("CONFIG SET maxmemory 4mb maxmemory-policy allkeys-lru"), "+OK");
    for key in 0..10 {
        until("the write is accepted", || {
            (redis.call(&format!("SETRANGE {key} 999999 x")) == ":1000000").then_some(())
        });
    }
    until("keys are evicted", || (redis.call("DBSIZE") == ":4").then_some(()));
}

#[test]
fn reads_at_a_follower_protect_a_key_from_eviction() {
    let cluster =
        Cluster::start_with(Server::Triune { disk: "real" }, &["--maxmemory=4MiB", "--maxmemory-policy=allkeys-lfu"]);
    let addrs = cluster.redis_addrs();
    let [mut at_leader, mut at_follower] = [0, 1].map(|offset| Redis::connect(&addrs[(leader(&cluster) + offset) % 3]));
    assert_eq!(at_leader.call("SET hot 1;SET logged 1;SET cold 1"), "+OK +OK +OK");
    // The second read goes through the log with its transaction, but still runs on the follower only.
    for (key, commands) in [("hot", "GET hot"), ("logged", "MULTI;GET logged;INCR n;EXEC")] {
        until("the leader has counted the reads", || {
            at_follower.call(&[commands; 50].join(";"));
            (at_leader.call(&format!("OBJECT FREQ {key}"))[1..].parse::<u8>().unwrap() >= 5).then_some(())
        });
    }

    for key in 0..100 {
        assert_eq!(at_leader.call(&format!("SETRANGE {key} 99999 x")), ":100000");
    }
    until("the unused key is evicted", || (at_leader.call("EXISTS cold") == ":0").then_some(()));
    assert_eq!(at_follower.call("EXISTS hot logged"), ":2");
}

#[test]
fn a_group_that_gets_its_first_slots_uses_the_limit_that_was_set_before() {
    let flags = ["--maxmemory=2MiB", "--maxmemory-policy=allkeys-lru"];
    let cluster = Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 1, &flags);
    let mut redis = Redis::connect(&cluster.redis_addrs()[0]);
    assert_eq!(redis.call("CONFIG SET maxmemory 64mb"), "+OK");
    for key in 0..60 {
        assert_eq!(redis.call(&format!("SETRANGE {key} 99999 x")), ":100000");
    }
    cluster.move_slots("0-16383", 2000);
    assert_eq!(redis.call("DBSIZE"), ":60");
}

#[test]
fn a_lower_limit_evicts_without_a_further_write_and_raises_no_warning() {
    let (cluster, addr) = one_member(&["--maxmemory=16MiB", "--maxmemory-policy=allkeys-lru"]);
    let mut redis = Redis::connect(&addr);
    for key in 0..10 {
        assert_eq!(redis.call(&format!("SETRANGE {key} 999999 x")), ":1000000");
    }
    assert_eq!(redis.call("CONFIG SET maxmemory 4mb"), "+OK");
    until("keys are evicted", || (redis.call("DBSIZE") == ":4").then_some(()));

    let is_unused = || cluster.metrics(0).unwrap().contains("triune_limit_used{limit=\"cache.maxmemory\"} 0");
    until("keys that can be evicted do not count", || is_unused().then_some(()));
    assert_eq!(redis.call("CONFIG SET maxmemory-policy noeviction"), "+OK");
    until("they count", || (!is_unused()).then_some(()));
}

#[test]
fn info_and_config_are_the_same_in_every_database() {
    let (_cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    assert!(redis.call("CONFIG GET maxmemory-policy").ends_with(" noeviction"));
    assert_eq!(redis.call("CONFIG SET maxmemory-policy allkeys-lru"), "+OK");
    assert!(redis.call("CONFIG GET cache-request-size-max").ends_with(" 67108864"));
    for db in 0..DATABASES {
        let info = redis.call(&format!("SELECT {db};INFO"));
        assert!(info.contains("maxmemory_policy:allkeys-lru") && info.contains("aof_enabled:1"), "{info}");
        assert!(redis.call("CONFIG GET maxmemory-policy").ends_with(" allkeys-lru"), "database {db}");
        assert!(redis.call("CONFIG GET appendonly").ends_with(" yes"), "database {db}");
    }
}

#[test]
fn the_policy_decides_whether_a_full_cache_evicts_or_rejects() {
    for (flag, evicts) in [("--maxmemory-policy=allkeys-lru", true), ("--maxmemory-policy=noeviction", false)] {
        let (_cluster, addr) = one_member(&["--maxmemory=4MiB", flag]);
        let mut redis = Redis::connect(&addr);
        let info = redis.call("INFO memory");
        assert_eq!(info.contains("maxmemory_policy:allkeys-lru"), evicts, "{info}");
        let accepted = (0..10).filter(|key| redis.call(&format!("SETRANGE {key} 999999 x")) == ":1000000").count();
        assert_eq!(accepted, if evicts { 10 } else { 5 });
        until("keys are evicted", || (redis.call("DBSIZE") == if evicts { ":4" } else { ":5" }).then_some(()));
    }
}

#[test]
fn config_set_replaces_the_policy_of_the_command_line() {
    let (_cluster, addr) = one_member(&["--maxmemory=8MiB", "--maxmemory-policy=allkeys-lru"]);
    let mut redis = Redis::connect(&addr);
    let value = "x".repeat(50_000);
    let set = |redis: &mut Redis, key: u32| redis.call(&format!("SET {key} {value}"));
    assert!(redis.call("CONFIG GET maxmemory-policy").ends_with(" allkeys-lru"));
    // That is 25 MB.
    for key in 0..500 {
        assert_eq!(set(&mut redis, key), "+OK", "key {key}");
    }
    let keys_max = (8 << 20) / value.len();
    until("keys are evicted", || (redis.call("DBSIZE")[1..].parse::<usize>().unwrap() <= keys_max).then_some(()));

    assert_eq!(redis.call("CONFIG SET maxmemory-policy noeviction"), "+OK");
    assert!(redis.call("CONFIG GET maxmemory-policy").ends_with(" noeviction"));
    assert!((500..1_000).any(|key| set(&mut redis, key).starts_with("-OOM")));

    assert_eq!(redis.call("CONFIG SET maxmemory-policy allkeys-lru"), "+OK");
    until("a write evicts again", || (set(&mut redis, 1_000) == "+OK").then_some(()));
}
