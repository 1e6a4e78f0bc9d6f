//! Slots on real processes: `triune slots`, SIGTERM, and changes of membership.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use triune_kv::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, request_op};

use crate::harness::{Cluster, Server, output, triune, until};
use crate::monitoring::metric;
use crate::redis::{Redis, leader, one_member};
use crate::{channel, get, runtime};

pub fn run(cluster: &Cluster, member: usize, line: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_triune"));
    output(command.args(line.split(' ')).args(["--timeout", "30s", "--endpoints", &cluster.endpoints()[member]]))
}

fn call(cluster: &Cluster, member: usize, commands: &str) -> String {
    Redis::connect(&cluster.redis_addrs()[member]).call(commands)
}

fn stop(cluster: &mut Cluster, member: usize) {
    cluster.terminate(member);
    assert!(until("the member exits", || cluster.exited(member)).success());
}

#[test]
fn keys_move_between_groups_and_survive_a_restart() {
    let (mut cluster, _) = one_member(&[]);
    assert_eq!(call(&cluster, 0, "SET a 1;SET b 2;SELECT 8;SET a 3"), "+OK +OK +OK +OK");
    assert!(run(&cluster, 0, "slots list").unwrap().contains("0-16383  16384  0"));
    cluster.add_data_groups(3);
    run(&cluster, 0, "slots spread --database 0").unwrap();
    let list = run(&cluster, 0, "slots list").unwrap();
    assert!(list.contains("10922-16383  5462   2002"), "{list}");
    assert!(call(&cluster, 0, "RENAME a b").starts_with("-CROSSSLOT"));
    assert!(run(&cluster, 0, "slots move 7 --to 3").unwrap_err().contains("there is no group 3"));
    assert!(triune(&[&"slots", &"move", &"9-8", &"--to", &"0"]).unwrap_err().contains("a range such as"));
    run(&cluster, 0, "slots move {a} --to 2000").unwrap();
    assert!(run(&cluster, 0, "slots list").unwrap().contains("15495-15495  1      2000   m0"));
    assert_eq!(call(&cluster, 0, "MSETNX a 0 b 0"), ":0");
    run(&cluster, 0, "slots spread").unwrap();
    let script = "EVAL \"return redis.call('incr', KEYS[1])\" 1 {c}n";
    for (group, replies) in [(2002, ":1 +OK :1"), (0, ":2 +OK :2")] {
        run(&cluster, 0, &format!("slots move {{c}} --to {group}")).unwrap();
        assert_eq!(call(&cluster, 0, &format!("{script};SELECT 8;{script}")), replies);
    }

    stop(&mut cluster, 0);
    cluster.launch(0);
    assert_eq!(call(&cluster, 0, "GET a;GET b"), "$1 1 $1 2");
    cluster.kill(0);
    cluster.launch(0);
    assert_eq!(call(&cluster, 0, "DBSIZE"), ":3");
    assert_eq!(Redis::connect(&cluster.redis_cluster_addrs()[0]).call("GET a"), "$1 1");
    assert_eq!(call(&cluster, 0, "SELECT 8;GET a"), "+OK $1 3");
}

#[test]
fn a_dry_run_prints_the_plan_and_a_spread_can_be_repeated_and_undone() {
    let (cluster, _) = one_member(&[]);
    assert_eq!(call(&cluster, 0, "SET a 1;SET b 2"), "+OK +OK");
    assert_eq!(run(&cluster, 0, "slots gather").unwrap().trim_end(), "The slots are already in place.");
    let plan = run(&cluster, 0, "slots spread --database 0 --dry-run").unwrap();
    for part in [
        "database 0 is in group 0 on 1 member, and will be in 3 groups on 1 member",
        "This adds 3 data groups",
        "the failure of 0 members now, and of 0 afterwards",
        "three log rounds",
        "CROSSSLOT",
        "has seen no request that would fail",
        "m0      2     2",
        "Nothing was changed.",
    ] {
        assert!(plan.contains(part), "{part}: {plan}");
    }
    assert!(!run(&cluster, 0, "group list").unwrap().contains("2000"));
    assert!(!run(&cluster, 0, "slots list").unwrap().contains("2000"));

    assert!(run(&cluster, 0, "slots spread --database 0 --no-wait").unwrap().contains("The slots are moving"));
    run(&cluster, 0, "slots spread").unwrap();
    let list = run(&cluster, 0, "slots list").unwrap();
    assert_eq!(list.lines().count(), 2 + 3, "{list}");
    assert_eq!(run(&cluster, 0, "slots spread").unwrap().trim_end(), "The slots are already in place.");
    assert!(run(&cluster, 0, "slots gather --dry-run").unwrap().contains("will be in group 0"));
    assert_eq!(run(&cluster, 0, "slots list").unwrap(), list);

    assert!(run(&cluster, 0, "slots gather").unwrap().contains("The slots have moved."));
    assert_eq!(call(&cluster, 0, "MGET a b"), "*2 $1 1 $1 2");
}

#[test]
fn a_spread_that_would_break_requests_of_any_member_needs_force() {
    let cluster = Cluster::start(Server::Triune { disk: "real" });
    let first = leader(&cluster);
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let script = |key: &str| format!("EVAL \"return redis.call('get', '{key}')\" 1 {{a}}1");
    for member in 0..3 {
        let harmless = "SET a 1;MGET a b;SUNION {a}1 {a}2;WATCH a b;UNWATCH;DBSIZE;MULTI;MSET a 1 b 2;EXEC";
        assert!(!call(&cluster, member, &format!("{harmless};{}", script("{a}2"))).contains("-ERR"));
    }
    call(&cluster, first, &format!("SELECT 1;SUNION a b;MULTI;DBSIZE;EXEC;SWAPDB 1 2;MOVE a 2;{}", script("b")));
    call(&cluster, first, "BRPOP x y 0.01");
    call(&cluster, second, "MULTI;DBSIZE;EXEC;SELECT 1;MOVE x 0");
    call(&cluster, third, &script("b"));

    for (member, expected) in [(first, 1.0), (second, 2.0), (third, 1.0)] {
        let endpoint = &cluster.endpoints()[member];
        let counted = || runtime().block_on(metric(endpoint, "triune_redis_cross_slot_requests_total"));
        until("the requests are counted", || (counted() >= Some(expected)).then_some(()));
    }
    let examples = "brpop, dbsize, move, scripts with undeclared keys.";
    let plan = run(&cluster, second, "slots spread --database 0 --dry-run").unwrap();
    assert!(plan.contains("seen 4 requests that would fail") && plan.contains(examples), "{plan}");
    assert!(plan.contains("the failure of 1 member now, and of 1 afterwards"), "{plan}");
    assert!(plan.contains("With 3 members, spreading gains nothing") && plan.contains("half of the rate"), "{plan}");

    let rejection = run(&cluster, third, "slots spread --database 0").unwrap_err();
    assert!(rejection.contains(examples) && rejection.contains("--force"), "{rejection}");
    assert!(!run(&cluster, 0, "group list").unwrap().contains("2000"));
    cluster.add_data_groups(1);
    assert!(run(&cluster, third, "slots move 7 --to 2000 --database 0").unwrap_err().contains("--force"));
    run(&cluster, third, "slots spread --database 0 --force").unwrap();
    run(&cluster, third, "slots spread --database 0").unwrap();
}

#[test]
fn only_the_first_spread_needs_force_while_a_member_does_not_respond() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    cluster.add_data_groups(3);
    let survivor = leader(&cluster);
    let silent = (survivor + 1) % 3;
    cluster.kill(silent);

    let rejection = run(&cluster, survivor, "slots spread --database 0").unwrap_err();
    assert!(rejection.contains(&format!("m{silent} did not respond")) && rejection.contains("--force"), "{rejection}");
    run(&cluster, survivor, "slots spread --database 0 --dry-run").unwrap();
    run(&cluster, survivor, "slots spread --database 0 --groups 2 --force --no-wait").unwrap();
    run(&cluster, survivor, "slots spread --database 0").unwrap();
}

#[test]
fn the_first_spread_names_the_database_of_the_cluster_port_and_a_member_with_another_is_reported() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    cluster.env(0, "TRIUNE_REDIS_CLUSTER_DATABASE", "8");
    cluster.launch(0);
    cluster.add_data_groups(2);
    assert_eq!(call(&cluster, 0, "MSET a 0 b 0 c 0;SELECT 8;MSET a 8 b 8"), "+OK +OK +OK");
    for (line, reason) in [
        ("slots spread", "--redis-cluster-database, which is 8"),
        ("slots move 7 --to 2000", "name the database"),
        ("slots spread --database 16", "name the database"),
        ("slots spread --database 0 --force", "that is 8 on m0"),
    ] {
        let rejection = run(&cluster, 0, line).unwrap_err();
        assert!(rejection.contains(reason), "{line}: {rejection}");
    }
    run(&cluster, 0, "slots spread --database 8").unwrap();
    assert!(run(&cluster, 0, "slots list").unwrap().contains("the slots of database 8"));
    assert!(run(&cluster, 0, "slots spread --database 0").unwrap_err().contains("database 8 is sharded"));
    assert!(call(&cluster, 0, "SELECT 8;SUNION a b").contains("-CROSSSLOT"));
    let has_problem = |cluster: &Cluster| {
        let (Ok(status) | Err(status)) = run(cluster, 0, "status");
        status.contains("differs from the sharded database, which is 8")
    };
    assert!(!has_problem(&cluster));

    cluster.kill(0);
    cluster.reset_env(0);
    cluster.launch(0);
    assert_eq!(call(&cluster, 0, "SELECT 8;MGET a b"), "+OK *2 $1 8 $1 8");
    let replies = Redis::connect(&cluster.redis_cluster_addrs()[0]).call("GET a;MULTI;SELECT 0;GET a;EXEC");
    assert_eq!(replies, "$1 8 +OK +QUEUED +QUEUED *2 +OK $1 8");
    until("the setting is reported", || has_problem(&cluster).then_some(()));

    // After a gather, the other database can be sharded.
    run(&cluster, 0, "slots gather").unwrap();
    until("the problem ends", || (!has_problem(&cluster)).then_some(()));
    run(&cluster, 0, "slots spread --database 0").unwrap();
    assert_eq!(call(&cluster, 0, "MGET a b;DBSIZE;SELECT 8;RENAME a b;DBSIZE"), "*2 $1 0 $1 0 :3 +OK +OK :1");
}

#[test]
fn independent_keys_of_several_groups_need_no_multi_and_another_database_needs_no_votes() {
    let (cluster, addr) = one_member(&[]);
    cluster.divide_slots_among_three_groups();
    let [mut redis, mut tracker] = [(); 2].map(|()| Redis::connect(&addr));
    let votes = || runtime().block_on(metric(&cluster.endpoints()[0], "triune_cache_votes_total"));
    let order = "SELECT 1;MULTI;KV.PUT row v;DEL a b c;LPUSH a job;EXEC;SELECT 0";
    assert!(redis.call(order).ends_with(" :0 :1 +OK"));
    assert_eq!(redis.call("MGET a b c;EXISTS a b c"), "*3 $-1 $-1 $-1 :0");
    assert_eq!(votes(), Some(0.0));

    assert_eq!(redis.call("MSET a 1 b 2 c 3 a 4;MGET c none a b"), "+OK *4 $1 3 $-1 $1 4 $1 2");
    assert_eq!(redis.call("MSET a 1 b"), "-ERR wrong number of arguments for 'mset' command");
    tracker.call("HELLO 3");
    assert_eq!(tracker.call("CLIENT TRACKING ON;MGET {a}none c"), "+OK *2 _ $1 3");
    assert_eq!(redis.call("EXISTS a a b none;DEL a b none;UNLINK a c;DBSIZE"), ":3 :2 :1 :0");
    assert_eq!(tracker.reply(), ">2 $10 invalidate *1 $1 c");
    assert!(votes() > Some(0.0));
    assert_eq!(redis.call("SELECT 1;LLEN a"), "+OK :1");
}

#[test]
fn a_spread_that_would_not_fit_is_rejected_before_it_starts() {
    let (cluster, _) = one_member(&["--memory-budget=512MiB", "--maxmemory=0"]);
    cluster.add_data_groups(1);
    // The member would hold all these keys twice, which is more than five eighths of its budget.
    for key in 0..40 {
        assert_eq!(call(&cluster, 0, &format!("SETRANGE {key} {} x", 4 << 20)), ":4194305");
    }
    let rejection = until("the member reports its keys", || {
        run(&cluster, 0, "slots spread --database 0 --groups 1 --dry-run").err()
    });
    assert!(rejection.contains("the keys would not fit on m0") && rejection.contains("--memory-budget"), "{rejection}");
    for line in ["slots spread --database 0 --groups 1", "slots move 0-16383 --to 2000 --database 0"] {
        assert!(run(&cluster, 0, line).unwrap_err().contains("would not fit"));
    }
    assert!(!run(&cluster, 0, "slots list").unwrap().contains("2000"));
    run(&cluster, 0, "slots move 0-99 --to 2000 --database 0").unwrap();
}

#[test]
fn a_transaction_across_stores_is_rejected_while_another_group_fills_the_member() {
    let (cluster, _) = one_member(&["--maxmemory", "3000000"]);
    cluster.divide_slots_among_three_groups();
    assert_eq!(call(&cluster, 0, "SET b 1;SET c 1;SETRANGE a 3000000 x"), "+OK +OK :3000001");
    let put = || {
        let put = PutRequest { key: ".triune/cache/0/{c}1".into(), ..PutRequest::default() };
        runtime().block_on(async { KvClient::new(channel(&cluster.endpoints()[0])).put(put).await })
    };
    assert!(until("the member is full", || put().err()).message().contains("OOM"));
    let script = "EVAL \"return redis.call('set', KEYS[1], 1)\" 1 c";
    for write in ["SET b 1", "SET c 1", script] {
        assert!(call(&cluster, 0, write).starts_with("-OOM"), "{write}");
    }
    assert_eq!(call(&cluster, 0, "CONFIG SET maxmemory 9000000"), "+OK");
    until("the new limit applies", || put().ok());
}

/// Sets a row, a cache key in each of three groups, and one in another database, if the first of them has the `expected` value.
fn set_everywhere(cluster: &Cluster, member: usize, expected: Option<&str>, value: u32) -> Option<bool> {
    let keys = ["a", "b", "c"].map(|key| format!(".triune/cache/0/{key}"));
    let put = |key: String| {
        let put = PutRequest { key: key.into(), value: value.to_string().into(), ..PutRequest::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    };
    let compare = expected.map(|expected| Compare {
        key: keys[0].clone().into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(expected.to_owned().into())),
        ..Compare::default()
    });
    let success = keys.into_iter().chain(["row", ".triune/cache/1/a"].map(str::to_owned)).map(put).collect();
    let txn = TxnRequest { compare: Vec::from_iter(compare), success, failure: Vec::new() };
    let response = runtime().block_on(async { KvClient::new(channel(&cluster.endpoints()[member])).txn(txn).await });
    response.ok().map(|response| response.get_ref().succeeded)
}

/// Returns the row, after it has checked that the cache keys agree with it.
fn value_everywhere(cluster: &Cluster, member: usize) -> String {
    let cached = until("the keys are free", || {
        Some(call(cluster, member, "SELECT 1;GET a;SELECT 0;GET a;GET b;GET c"))
            .filter(|replies| !replies.contains("-LOADING"))
    });
    let row = runtime().block_on(async { get(&channel(&cluster.endpoints()[member]), "row", false).await });
    let row = String::from_utf8(row.unwrap().unwrap()).unwrap();
    assert_eq!(cached.replace("+OK ", ""), vec![format!("${} {row}", row.len()); 4].join(" "));
    row
}

#[test]
fn a_transaction_with_cache_keys_in_all_groups_is_whole_under_contention_and_in_a_backup() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    cluster.add_data_groups(3);
    cluster.spread_slots();
    until("a transaction commits", || set_everywhere(&cluster, 1, None, 1));
    assert!(!until("member 2 compares", || set_everywhere(&cluster, 2, Some("0"), 2)));
    assert_eq!(value_everywhere(&cluster, 0), "1");

    let (file, is_saved) = (cluster.dir().join("backup"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for member in 0..3 {
            let (cluster, is_saved) = (&cluster, &is_saved);
            scope.spawn(move || {
                let values = (member as u32 + 3..).step_by(3);
                for value in values.take_while(|value| *value < 30 || !is_saved.load(Ordering::Relaxed)) {
                    until("a transaction commits", || set_everywhere(cluster, member, None, value));
                }
            });
        }
        let saved = triune(&[&"backup", &file, &"--endpoints", &cluster.endpoints()[0]]);
        is_saved.store(true, Ordering::Relaxed);
        saved.unwrap();
    });
    value_everywhere(&cluster, 1);
    cluster.kill_all();
    value_everywhere(&Cluster::restore(&file, 1, &[]), 0);
}

#[test]
fn sigterm_stops_a_member_during_a_script() {
    let (mut cluster, addr) = one_member(&[]);
    let (mut looping, mut other) = (Redis::connect(&addr), Redis::connect(&addr));
    assert_eq!(other.call("SET k kept;CONFIG SET busy-reply-threshold 10"), "+OK +OK");
    looping.send("EVAL \"while true do end\" 0\r\n");
    until("the script is busy", || other.call("PING").starts_with("-BUSY").then_some(()));
    stop(&mut cluster, 0);
    cluster.launch(0);
    assert_eq!(call(&cluster, 0, "GET k"), "$4 kept");
}

#[test]
#[ignore = "a busy machine can cause an election; the gate runs it"]
fn keys_survive_restarts_and_the_removal_of_the_leader() {
    std::thread::scope(|scope| {
        for protocol in ["raft", "paxos", "zab"] {
            scope.spawn(move || restart_and_remove(protocol));
        }
    });
}

fn restart_and_remove(protocol: &'static str) {
    let mut cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--protocol", protocol]);
    let first = leader(&cluster);
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let mut sentinel = Redis::connect(&cluster.redis_addrs()[second]);
    sentinel.call("SET k kept;BLPOP none 0.2;SUBSCRIBE +switch-master");
    stop(&mut cluster, first);
    assert!(sentinel.reply().contains(&format!("triune {}", cluster.redis_addrs()[first].replace(':', " "))));
    assert_eq!(call(&cluster, third, "GET k"), "$4 kept");

    stop(&mut cluster, second);
    stop(&mut cluster, third);
    [third, first].into_iter().for_each(|member| cluster.launch(member));
    assert_eq!(call(&cluster, first, "GET k"), "$4 kept");
    cluster.launch(second);

    let leaving = leader(&cluster);
    crate::admin_api::once_voters_are_stable(|| run(&cluster, leaving, &format!("member remove m{leaving}"))).unwrap();
    assert_eq!(call(&cluster, (leaving + 1) % 3, "GET k"), "$4 kept");
}
