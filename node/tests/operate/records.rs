//! Request statistics, as `triune slow`, `triune top` and the metrics show them.

use std::ffi::OsStr;
use std::io::Write as _;

use serde_json::Value;

use crate::degraded::DELAY_FILE;
use crate::harness::{Cluster, Server, triune, until};
use crate::kafka::client::{Client, batch, produce};
use crate::monitoring::metric;
use crate::redis::{Redis, one_member};
use crate::{channel, put, runtime};

/// Runs a command at a member, and returns what it prints.
pub fn command(cluster: &Cluster, at: usize, line: &str) -> Result<String, String> {
    let endpoints = format!("--endpoints={}", cluster.endpoints()[at]);
    let words = Vec::from_iter(line.split(' ').chain([endpoints.as_str()]));
    triune(&Vec::from_iter(words.iter().map(|word| word as &dyn AsRef<OsStr>)))
}

pub fn json(cluster: &Cluster, at: usize, line: &str) -> Value {
    serde_json::from_str(&command(cluster, at, &format!("{line} --json")).unwrap()).unwrap()
}

/// Returns the first element of an array that has these fields.
pub fn find(array: &Value, fields: &[(&str, &str)]) -> Option<Value> {
    array.as_array().unwrap().iter().find(|row| fields.iter().all(|(field, text)| row[field] == *text)).cloned()
}

/// Starts a cluster of one member whose user `root` has the password `hunter2`.
pub fn secured_member(flags: &[&'static str]) -> Cluster {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    let file = cluster.dir().join("password");
    std::fs::write(&file, "hunter2").unwrap();
    cluster.flag(format!("--root-password-file={}", file.display()).leak());
    flags.iter().for_each(|flag| cluster.flag(flag));
    cluster.start_by(0, &[]);
    cluster.launch(0);
    cluster.await_ready(0);
    cluster
}

fn write_to_each_port(cluster: &Cluster, at: usize, name: &str) {
    let etcd = || runtime().block_on(async { put(&channel(&cluster.endpoints()[at]), name, b"value").await.ok() });
    until("a put succeeds", etcd);
    let mut redis = Redis::connect(&cluster.redis_addrs()[at]);
    until("a SET succeeds", || (redis.call(&format!("SET {name} value")) == "+OK").then_some(()));
    let mut kafka = Client::connect(&cluster.kafka_addrs()[at]);
    until("a Produce succeeds", || {
        kafka.metadata(name, true);
        kafka.produce(&produce(name, batch("value"))).ok()
    });
}

/// Whether each port has a slow write of `name` that has spent at least `DELAY_MS` in the stage.
fn all_ports_blame(slow: &Value, name: &str, stage: &str) -> bool {
    ["Put", "set", "Produce"].into_iter().all(|operation| {
        find(&slow["requests"], &[("operation", operation), ("name", name), ("outcome", "ok")]).is_some_and(|request| {
            let us = |field: &str| request[format!("{field}_us")].as_u64().unwrap();
            let sum = us("waiting") + us("replicating") + us("syncing") + us("applying");
            assert!(sum.abs_diff(us("duration")) < 4, "{request}");
            us(stage) >= DELAY_MS * 1000 * 3 / 4
        })
    })
}

#[test]
fn slow_writes_show_whose_disk_they_waited_for_at_any_member() {
    let mut cluster = Cluster::start(Server::Triune { disk: "slow" });
    let delay_disk = |cluster: &Cluster, at, ms: u64| {
        std::fs::write(cluster.data(at).join(DELAY_FILE), ms.to_string()).unwrap();
    };
    write_to_each_port(&cluster, 0, "fast");

    // With two members left, each write needs both disks.
    cluster.kill(2);
    for (slow_member, name, stage) in [(0, "own-disk", "syncing"), (1, "other-disk", "replicating")] {
        delay_disk(&cluster, slow_member, DELAY_MS);
        delay_disk(&cluster, 1 - slow_member, 0);
        until(stage, || {
            write_to_each_port(&cluster, 0, name);
            all_ports_blame(&json(&cluster, 1, "slow --limit=999"), name, stage).then_some(())
        });
    }

    let slow = json(&cluster, 1, "slow --limit=999");
    assert_eq!(slow["unreachable"], serde_json::json!(["m2"]));
    assert!(find(&slow["requests"], &[("member", "m0"), ("name", "other-disk")]).is_some());
    assert!(command(&cluster, 1, "slow").unwrap().contains("other-disk (db 0)"));
    assert!(cluster.log_text(0).contains("slow request"));
}

#[test]
fn the_client_key_and_topic_with_the_most_load_come_first() {
    let cluster = Cluster::start(Server::Triune { disk: "real" });
    let mut busy = [0, 1].map(|at| Redis::connect(&cluster.redis_addrs()[at]));
    let mut kafka = Client::connect(&cluster.kafka_addrs()[1]);
    let pipeline = Vec::from_iter((0..200).map(|number| format!("GET cold:{number};GET hot"))).join(";");
    let top = until("the load shows", || {
        write_to_each_port(&cluster, 0, "quiet");
        kafka.metadata("large", true);
        kafka.produce(&produce("large", batch(vec![0; 100_000]))).ok()?;
        for redis in &mut busy {
            redis.call(&format!("CLIENT SETNAME crawler;{pipeline}"));
        }
        let top = json(&cluster, 2, "top");
        let is_complete = top["clients"][0]["members"] == serde_json::json!(["m0", "m1"])
            && top["keys"][0]["name"] == "hot"
            && find(&top["keys"], &[("port", "etcd"), ("name", "quiet")]).is_some()
            && top["topics"][1]["name"] == "quiet"
            && command(&cluster, 2, "top").unwrap().lines().nth(1)?.ends_with("crawler");
        is_complete.then_some(top)
    });
    assert_eq!(top["clients"][0]["client_name"], "crawler", "{top}");
    assert_eq!(top["topics"][0]["name"], "large", "{top}");
}

#[test]
fn records_have_users_and_outcomes_but_no_value_or_password() {
    let cluster = secured_member(&["--slow-request-threshold=0"]);
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    assert!(redis.call("GET key").starts_with("-NOAUTH"));
    assert!(redis.call("AUTH hunter2 root").starts_with("-WRONGPASS"));
    assert_eq!(redis.call("AUTH root hunter2"), "+OK");
    until("the cache serves", || (redis.call("SET key hunter2") == "+OK").then_some(()));
    redis.call("hunter2 hunter2;INCR key;ACL SETUSER anna on >hunter2;MULTI;KV.PUT row hunter2;EXEC");
    redis.call(r#"EVAL "for i = 1, 2000000 do end" 1 key"#);
    command(&cluster, 0, "topic create orders --user=root:hunter2").unwrap();
    command(&cluster, 0, "user list --user=root:hunter2").unwrap();
    command(&cluster, 0, "user list --user=anna:hunter2").unwrap_err();

    let slow = json(&cluster, 0, "slow --limit=999 --user=root:hunter2");
    for [operation, user, outcome] in
        [["set", "root", "ok"], ["incr", "root", "failed"], ["CreateTopics", "root", "ok"], ["UserList", "root", "ok"]]
    {
        let fields = [("operation", operation), ("user", user), ("outcome", outcome)];
        assert!(find(&slow["requests"], &fields).is_some(), "{fields:?} in {slow}");
    }
    let script = find(&slow["requests"], &[("operation", "eval")]).unwrap();
    assert!(script["applying_us"].as_u64().unwrap() >= 1_000, "the script's run time is missing: {script}");
    for operation in ["get", "auth", "UserList"] {
        assert!(find(&slow["requests"], &[("operation", operation), ("outcome", "denied")]).is_some(), "{slow}");
    }

    let top = json(&cluster, 0, "top --user=root:hunter2");
    let metrics = crate::admin_api::page_as(&cluster.admin_addrs()[0], "/metrics", "root:hunter2");
    assert!(metrics.contains(r#"triune_user_requests_total{port="redis",user="(anonymous)",outcome="denied"} 2"#));
    assert!(metrics.contains(r#"triune_user_bytes_total{port="kafka",user="root"}"#), "{metrics}");
    for text in [slow.to_string(), top.to_string(), metrics, cluster.log_text(0)] {
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[test]
fn commits_and_cache_hits_are_counted() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    redis.call("SET key 1;GET key;GET key;GET missing");
    assert!(redis.call("MULTI;KV.PUT row 1;MQ.PRODUCE orders 1 new;EXEC").contains("*2"));
    assert!(redis.call("MULTI;KV.CHECK row MOD 99;KV.PUT row 2;EXEC").ends_with("*-1"));
    assert!(redis.call("MULTI;MQ.PRODUCE orders 1 new PARTITION 99;EXEC").contains("-EXECABORT"));

    runtime().block_on(async {
        let endpoint = &cluster.endpoints()[0];
        put(&channel(endpoint), ".triune/mq/orders//1", b"paid").await.unwrap();
        for (series, expected) in [
            (r#"triune_commits_total{origin="redis",outcome="committed"}"#, 1.0),
            (r#"triune_commits_total{origin="redis",outcome="guard_failed"}"#, 1.0),
            (r#"triune_commits_total{origin="redis",outcome="rejected"}"#, 1.0),
            (r#"triune_commits_total{origin="etcd",outcome="committed"}"#, 1.0),
            (r#"triune_commit_duration_seconds_count{origin="redis"}"#, 3.0),
            ("triune_cache_hits_total", 2.0),
            ("triune_cache_misses_total", 1.0),
        ] {
            assert_eq!(metric(endpoint, series).await, Some(expected), "{series}");
        }
    });
}

/// Twice the threshold for slow requests.
const DELAY_MS: u64 = 200;

#[test]
fn a_slow_transaction_shows_its_first_key_in_any_store() {
    let (cluster, addr) = one_member(&["--slow-request-threshold=0"]);
    let mut redis = Redis::connect(&addr);
    for (commands, name) in [
        ("KV.PUT order/1 paid;SET order:1 paid;MQ.PRODUCE orders 1 paid", "order/1"),
        ("MQ.PRODUCE orders 2 paid;SET order:2 paid", "orders"),
        ("TXN.ONCE third 60000;SET order:3 paid", "order:3"),
    ] {
        redis.call(&format!("MULTI;{commands};EXEC"));
        until(name, || find(&json(&cluster, 0, "slow")["requests"], &[("operation", "exec"), ("name", name)]));
    }
}

#[test]
fn an_unsupported_kafka_version_is_logged_with_its_api() {
    let cluster = secured_member(&["--log-level=info"]);
    let mut kafka = Client::connect(&cluster.kafka_addrs()[0]);
    // The size, API 2 in version 0, a correlation ID and an empty client ID.
    kafka.0.write_all(&[0, 0, 0, 10, 0, 2, 0, 0, 0, 0, 0, 1, 0, 0]).unwrap();
    assert!(kafka.is_closed());
    cluster.await_log(0, "ListOffsets version 0 is not supported");
}
