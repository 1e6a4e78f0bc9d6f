//! The audit log: its contents, access control, and what happens when it cannot be written.

use std::io::Write as _;
use std::net::TcpStream;

use serde_json::Value;
use triune_kv::pb::etcdserverpb::alarm_request::AlarmAction;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{AlarmRequest, AlarmType, DeleteRangeRequest};
use triune_mq::AUDIT_TOPIC;
use triune_mq::wire::{ErrorCode, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic};

use crate::admin_api::{etcd_call_as, try_etcd_call_as};
use crate::harness::{Cluster, Server, triune, until};
use crate::kafka::client::{Client, batch, produce};
use crate::records::{command, find, json, secured_member};
use crate::redis::{Redis, one_member};
use crate::{channel, put, runtime};

const ROOT: &str = "--user=root:hunter2";

/// Waits for an entry with these fields, and returns it. `line` is the command that lists the entries.
pub fn entry(cluster: &Cluster, at: usize, line: &str, fields: &[(&str, &str)]) -> Value {
    until(&format!("an entry has {fields:?}"), || find(&json(cluster, at, line)["entries"], fields))
}

#[test]
fn changes_on_each_port_survive_the_member_that_served_them() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    let mut redis = Redis::connect(&cluster.redis_addrs()[0]);
    let brokers = format!("--brokers={}", cluster.kafka_addrs()[0]);
    command(&cluster, 0, &format!("topic create orders {brokers}")).unwrap();
    command(&cluster, 0, &format!("topic delete orders {brokers}")).unwrap();
    command(&cluster, 0, "cluster-name shop").unwrap();
    command(&cluster, 0, &format!("export redis {}", cluster.dir().join("all.rdb").display())).unwrap();
    redis.call(r#"CLIENT SETNAME cleaner;SELECT 3;FLUSHDB;EVAL "return redis.call('flushall')" 0"#);
    runtime().block_on(async {
        let channel = channel(&cluster.endpoints()[0]);
        let keys = (0..100).map(|number| format!("many/{number}")).chain(["few/1".to_owned()]);
        let channel = &channel;
        futures_util::future::join_all(keys.map(|key| async move { put(channel, &key, b"").await.unwrap() })).await;
        for (key, range_end) in [("few/", "few0"), ("many/", "many0")] {
            let request = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
            KvClient::new(channel.clone()).delete_range(request).await.unwrap();
        }
    });

    let expected = [
        ["kafka", "CreateTopics", "orders"],
        ["kafka", "DeleteTopics", "orders"],
        ["admin", "POST", r#"/api/cluster-name {"name":"shop"}"#],
        ["redis", "function|dump", "export"],
        ["redis", "flushdb", "database 3"],
        ["redis", "flushall", "in a script"],
        ["etcd", "DeleteRange", "many/"],
    ];
    let await_all = |cluster: &Cluster, at| {
        for [port, operation, target] in expected {
            let fields = [("port", port), ("operation", operation), ("target", target), ("outcome", "ok")];
            assert_eq!(entry(cluster, at, "audit", &fields)["host"], "127.0.0.1");
        }
    };
    await_all(&cluster, 0);
    for [_, operation, _] in expected {
        cluster.await_log(0, &format!(r#""operation":"{operation}""#));
    }
    cluster.kill(0);
    await_all(&cluster, 1);
    assert_eq!(json(&cluster, 1, "audit")["entries"].as_array().unwrap().len(), expected.len());
    let table = command(&cluster, 1, "audit ORDERS --kind=deletion --limit=1").unwrap();
    assert!(table.contains("DeleteTopics") && table.lines().count() == 2, "{table}");
}

#[test]
fn only_an_auditor_reads_the_topic_which_names_users_but_no_password() {
    let cluster = secured_member(&[]);
    let etcd = &cluster.endpoints()[0];
    let all_topics = r#"{"permType": 2, "key": "LnRyaXVuZS9tcS8=", "range_end": "LnRyaXVuZS9tcTA="}"#;
    let grant = format!(r#"{{"name": "topics", "perm": {all_topics}}}"#);
    for (path, body) in [
        ("user/add", r#"{"name": "anna", "password": "hunter2"}"#),
        ("role/add", r#"{"name": "topics"}"#),
        ("role/grant", grant.as_str()),
        ("user/grant", r#"{"user": "anna", "role": "topics"}"#),
        ("user/add", r#"{"name": "ida", "password": "hunter2"}"#),
        ("role/add", r#"{"name": "auditor"}"#),
        ("user/grant", r#"{"user": "ida", "role": "auditor"}"#),
    ] {
        etcd_call_as(etcd, &format!("auth/{path}"), "root:hunter2", body);
    }
    let run = |line: &str, user: &str| command(&cluster, 0, &format!("{line} --user={user}:hunter2"));
    run("topic create orders", "anna").unwrap();
    run("topic delete orders", "anna").unwrap();
    run("user list", "anna").unwrap_err();
    run("audit", "anna").unwrap_err();
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    redis.call("AUTH ida wrong;AUTH hunter2 ida;AUTH root hunter2;ACL SETUSER ben on >hunter2 +get ~ben*");
    redis.call("ACL SETUSER cy >correct hunter2;CONFIG SET maxmemory correct hunter2 1 timeout hunter2");
    assert!(redis.call("AUTH ben hunter2;GET secret").contains("NOPERM"));

    for [operation, user, outcome, target] in [
        ["DeleteTopics", "anna", "ok", "orders"],
        ["UserGrantRole", "root", "ok", "role auditor, user ida"],
        ["RoleGrantPermission", "root", "ok", "role topics, readwrite .triune/mq/ to .triune/mq0"],
        ["acl|setuser", "root", "ok", "ben on +get ~ben*"],
        ["acl|setuser", "root", "failed", "cy"],
        ["config|set", "root", "failed", "maxmemory"],
        ["config|set", "root", "failed", "timeout"],
        ["GET", "anna", "denied", "/api/audit"],
        ["get", "ben", "denied", "secret"],
    ] {
        let fields = [("operation", operation), ("user", user), ("outcome", outcome), ("target", target)];
        entry(&cluster, 0, &format!("audit --limit=99 {ROOT}"), &fields);
    }
    entry(&cluster, 0, &format!("audit {ROOT}"), &[("operation", "UserList"), ("user", "anna")]);
    entry(&cluster, 0, &format!("audit {ROOT}"), &[("operation", "login"), ("target", "ida")]);

    let consume = format!("consume {AUDIT_TOPIC}");
    let entries = run(&consume, "ida").unwrap();
    assert!(
        entries.contains("DeleteTopics") && entries.contains("secret") && !entries.contains("hunter2"),
        "{entries}"
    );
    assert!(run(&consume, "anna").is_err(), "the permission for all topics does not include this one");
    entry(&cluster, 0, &format!("audit {ROOT}"), &[("user", "anna"), ("target", AUDIT_TOPIC)]);
    assert!(run(&format!("topic delete {AUDIT_TOPIC}"), "root").unwrap_err().contains("read-only"));
    assert!(run(&format!("topic create {AUDIT_TOPIC}"), "root").is_err());
}

#[test]
fn a_flood_of_rejections_is_counted_in_few_entries() {
    let cluster = secured_member(&[]);
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    redis.call("AUTH root hunter2;ACL SETUSER ben on >hunter2 +get ~ben*;AUTH ben hunter2");
    redis.call(&Vec::from_iter((0..3000).map(|number| format!("GET secret{number}"))).join(";"));

    let rejections = until("all rejections are counted", || {
        let rejections = json(&cluster, 0, &format!("audit --kind=denial --limit=9999 {ROOT}"))["entries"].clone();
        let count: u64 = rejections.as_array()?.iter().filter_map(|entry| entry["count"].as_u64()).sum();
        (count == 3000).then_some(rejections)
    });
    assert!(rejections.as_array().unwrap().len() < 300 && find(&rejections, &[("operation", "dropped")]).is_some());
}

#[test]
fn a_repair_does_not_wait_for_its_entry_and_a_client_cannot_avoid_one() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    let mut kafka = Client::connect(&cluster.kafka_addrs()[0]);
    kafka.create("orders");
    assert_eq!(kafka.produce(&produce(AUDIT_TOPIC, batch("forged"))), Err(ErrorCode::INVALID_TOPIC_EXCEPTION));
    assert!(redis.call(&format!("MQ.PRODUCE {AUDIT_TOPIC} key forged")).starts_with('-'));
    let alarm = |action: AlarmAction| {
        let request = AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
        let call = async { MaintenanceClient::new(channel(&cluster.endpoints()[0])).alarm(request).await };
        runtime().block_on(call).unwrap();
    };

    // The alarm rejects all new data, and so the entries.
    alarm(AlarmAction::Activate);
    command(&cluster, 0, "topic delete orders").unwrap();
    assert_eq!(find(&json(&cluster, 0, "audit")["entries"], &[("operation", "DeleteTopics")]), None);
    alarm(AlarmAction::Deactivate);
    entry(&cluster, 0, "audit", &[("operation", "DeleteTopics"), ("target", "orders")]);

    // A socket that is closed with an unread reply is reset.
    assert_eq!(redis.call("CLIENT PAUSE 60000 WRITE"), "+OK");
    for (line, operation) in [("FLUSHALL", "flushall"), ("TXN.EXEC 1 FLUSHDB", "flushdb")] {
        let mut hasty = TcpStream::connect(&addr).unwrap();
        hasty.write_all(format!("PING\r\n{line}\r\n").as_bytes()).unwrap();
        hasty.peek(&mut [0]).unwrap();
        drop(hasty);
        entry(&cluster, 0, "audit", &[("operation", operation), ("outcome", "unanswered")]);
    }
}

#[test]
fn a_user_without_permissions_makes_only_rejections_which_an_orderly_stop_writes() {
    let mut cluster = secured_member(&[]);
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    until("the cache serves", || redis.call("AUTH root hunter2;SET a 1").ends_with("+OK +OK").then_some(()));
    redis.call("ACL SETUSER ben on >hunter2 +@all -set ~ben*;AUTH ben hunter2");
    let etcd = cluster.endpoints()[0].clone();
    try_etcd_call_as(&etcd, "maintenance/alarm", "ben:hunter2", r#"{"action": 1, "alarm": 99}"#);
    // The key is `.triune/mq/t/;secret=hunter2/k`.
    try_etcd_call_as(&etcd, "kv/put", "ben:hunter2", r#"{"key": "LnRyaXVuZS9tcS90LztzZWNyZXQ9aHVudGVyMi9r"}"#);
    assert!(redis.call("TXN.EXEC 3 SET ben 1").contains("NOPERM"));
    assert!(redis.call(r#"EVAL "return redis.call('set', 'ben', 1)" 0"#).contains("can't run"));
    let mut kafka = Client::connect(&cluster.kafka_addrs()[0]);
    kafka.send(&produce("orders", batch("value")));
    assert!(kafka.is_closed());

    cluster.terminate(0);
    until("the member stops", || cluster.exited(0));
    cluster.launch(0);
    cluster.await_ready(0);
    let entries = json(&cluster, 0, &format!("audit --limit=99 {ROOT}"))["entries"].clone();
    for operation in ["Put", "txn.exec", "eval", "Produce"] {
        assert!(find(&entries, &[("operation", operation), ("kind", "denial")]).is_some(), "{operation}: {entries}");
    }
    assert_eq!(find(&entries, &[("operation", "Alarm")]), None);
    assert!(!entries.to_string().contains("hunter2"), "{entries}");
}

#[test]
fn an_entry_has_the_new_value_and_an_offset_reset_has_an_entry() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    let mut kafka = Client::connect(&cluster.kafka_addrs()[0]);
    kafka.create("orders");
    kafka.produce(&produce("orders", batch("paid"))).unwrap();
    // This is a consumer that assigns its own partitions, and then rewinds.
    for committed_offset in [0, 2, 3, 1] {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "orders".into(), partitions }];
        kafka.call(&OffsetCommitRequest { group_id: "flink".into(), topics, ..Default::default() });
    }
    let long_name = "t".repeat(200);
    for line in [
        "consumer-group reset billing orders --to latest",
        "topic alter orders --set retention.ms=1 --reset cleanup.policy",
        "topic alter orders --partitions 7",
        &format!("topic create {long_name} --set retention.ms=2"),
    ] {
        command(&cluster, 0, line).unwrap();
    }
    redis.call(
        "CONFIG SET maxmemory 400mb timeout 900;ACL LOG RESET;CLIENT NO-WORK-LIMIT ON;SCRIPT FLUSH;SLOWLOG RESET",
    );

    for [operation, target] in [
        ["OffsetCommit", "group billing, topic orders: 0=1"],
        ["OffsetCommit", "group flink, topic orders: 0=1"],
        ["IncrementalAlterConfigs", "orders: cleanup.policy=(default), retention.ms=1"],
        ["CreatePartitions", "orders: partitions=7"],
        ["CreateTopics", &format!("{}...: retention.ms=2", &long_name[..80])],
        ["config|set", "maxmemory 400mb"],
        ["config|set", "timeout 900"],
        ["acl|log", "RESET"],
        ["client|no-work-limit", "ON"],
    ] {
        entry(&cluster, 0, "audit", &[("operation", operation), ("target", target), ("outcome", "ok")]);
    }
    for operation in ["script|flush", "slowlog|reset"] {
        entry(&cluster, 0, "audit", &[("operation", operation)]);
    }
    assert_eq!(json(&cluster, 0, "audit flink")["entries"].as_array().unwrap().len(), 2);
}

#[test]
fn a_flood_of_changes_evicts_no_entry_of_another_user() {
    let cluster = secured_member(&[]);
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    redis.call("AUTH root hunter2;ACL SETUSER ben on >hunter2 +client;AUTH ben hunter2");
    // Each of these characters takes six bytes in an entry, so 6,000 entries exceed 4 MiB.
    let filler = r"\x01".repeat(120);
    for hundred in 0..60 {
        redis.call(&Vec::from_iter((0..100).map(|n| format!(r#"CLIENT PAUSE "{hundred}-{n}{filler}""#))).join(";"));
    }
    redis.call("CLIENT PAUSE last");
    entry(&cluster, 0, &format!("audit --timeout=60s {ROOT}"), &[("target", "last")]);

    let table = command(&cluster, 0, &format!("audit setuser --timeout=60s {ROOT}")).unwrap();
    assert!(table.contains("ben on +client"), "{table}");
    assert!(table.contains("were evicted"), "{table}");

    // A consumer reads across the gap.
    let records = command(&cluster, 0, &format!("consume {AUDIT_TOPIC} --json {ROOT}")).unwrap();
    let offset = |line: &str| serde_json::from_str::<Value>(line).unwrap()["offset"].as_u64().unwrap();
    assert_eq!(records.lines().next().map(offset), Some(0));
    assert_eq!(records.lines().last().map(offset), Some(6_001));
    assert!(records.lines().count() < 6_000);
}

#[test]
fn a_restore_and_a_recovery_have_one_entry_each() {
    let (mut old, _) = one_member(&[]);
    old.await_ready(0);
    let file = old.dir().join("backup");
    triune(&[&"backup", &file, &"--endpoints", &old.endpoints()[0]]).unwrap();
    let mut cluster = Cluster::restore(&file, 1, &[]);
    let restore = entry(&cluster, 0, "audit", &[("operation", "restore")]);
    assert!(restore["target"].as_str().unwrap().starts_with("sha256 "), "{restore}");

    cluster.kill(0);
    triune(&[&"recover", &"--force-new-cluster", &"--data-dir", &cluster.data(0)]).unwrap();
    cluster.start_by(0, &[]);
    cluster.launch(0);
    cluster.await_ready(0);
    entry(&cluster, 0, "audit", &[("operation", "recover"), ("target", "m0")]);

    cluster.kill(0);
    cluster.launch(0);
    cluster.await_ready(0);
    // An entry for this start would precede that of the change.
    command(&cluster, 0, "cluster-name shop").unwrap();
    entry(&cluster, 0, "audit", &[("operation", "POST")]);
    for line in ["audit restore", "audit recover"] {
        assert_eq!(json(&cluster, 0, line)["entries"].as_array().unwrap().len(), 1, "{line}");
    }
}
