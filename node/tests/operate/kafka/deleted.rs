//! Deleted data is removed from disk: the records of a group that has moved, and what each store has deleted.

use std::fs;

use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::{CompactionRequest, DeleteRangeRequest};

use super::cleanup::delete_records;
use super::client::{batch, produce};
use super::storage::{read, segment_bytes};
use super::{command, connect};
use crate::harness::{Cluster, Server, du, files, total, triune, until};

const REAL: Server = Server::Triune { disk: "real" };

/// Whether any file in the member's data directory contains `text`.
fn has_on_disk(cluster: &Cluster, member: usize, text: &str) -> bool {
    let mut grep = std::process::Command::new("grep");
    grep.args(["-rqsF", text]).arg(cluster.data(member)).status().unwrap().success()
}

#[test]
fn deleted_data_of_all_stores_leaves_a_quiet_disk() {
    let mut cluster = Cluster::prepare_sized(REAL, 1);
    cluster.flag("--consensus-log-retention=1s");
    cluster.flag("--storage-purge-interval=1s");
    cluster.flag("--storage-segment-size=1MiB");
    cluster.bootstrap();
    cluster.add_data_groups(1);
    cluster.move_slots("{placed}", 2000);
    let runtime = crate::runtime();
    let channel = runtime.block_on(async { crate::channel(&cluster.endpoints()[0]) });
    let mut redis = crate::redis::Redis::connect(&cluster.redis_addrs()[0]);
    let mut kafka = connect(&cluster, 0);

    // The values are large, so that keys have pages of their own, and records chunks.
    let value = |text: &str| text.repeat(10_000);
    kafka.create("t");
    for text in ["secret record", "public record", "public record"] {
        kafka.produce(&produce("t", batch(value(text)))).unwrap();
    }
    for text in ["secret", "public"] {
        runtime.block_on(crate::put(&channel, text, value(&format!("{text} key")).as_bytes())).unwrap();
        assert_eq!(redis.call(&format!("SET {text} {text}-entry")), "+OK");
        assert_eq!(redis.call(&format!("SET {{placed}}{text} {text}-placed")), "+OK");
    }
    for (file, text) in [("groups/0/state", "public-entry"), ("groups/shared", "public-placed")] {
        until("the state file has the values", || {
            String::from_utf8_lossy(&fs::read(cluster.data(0).join(file)).ok()?).find(text)
        });
    }
    until("the records are flushed", || (segment_bytes(&cluster, 0) > 390_000).then_some(()));

    delete_records(&mut kafka, 1);
    assert_eq!(redis.call("DEL secret;DEL {placed}secret"), ":1 :1");
    runtime.block_on(async {
        let mut kv = KvClient::new(channel.clone());
        let deleted = kv.delete_range(DeleteRangeRequest { key: "secret".into(), ..Default::default() }).await.unwrap();
        let revision = deleted.into_inner().header.unwrap().revision;
        kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    });
    for text in ["secret record", "secret key", "secret-entry", "secret-placed"] {
        until(&format!("no file has a {text}"), || (!has_on_disk(&cluster, 0, text)).then_some(()));
    }

    cluster.kill(0);
    for text in ["public record", "public key", "public-entry", "public-placed"] {
        assert!(has_on_disk(&cluster, 0, text), "{text}");
    }
    cluster.bootstrap();
    assert_eq!(connect(&cluster, 0).fetch("t", 1, 0).unwrap()[0], value("public record"));
}

#[test]
fn a_group_that_moves_takes_its_records_off_the_old_disk() {
    let mut cluster = Cluster::prepare_sized(REAL, 4);
    cluster.flag("--consensus-log-retention=1s");
    cluster.flag("--storage-segment-size=1MiB");
    cluster.bootstrap();
    let endpoint = cluster.endpoints().remove(0);
    cluster.add_data_groups(1);
    command(&cluster, "topic create t", "").unwrap();
    let hosts = |member: &usize| cluster.data(*member).join("mq/2000").exists();
    let voters =
        until("three members have the group", || Some(Vec::from_iter((0..4).filter(hosts))).filter(|it| it.len() == 3));
    let old = voters[0];
    let new = (0..4).find(|member| !voters.contains(member)).unwrap();

    let mut client = connect(&cluster, old);
    for _ in 0..RECORDS {
        until("it is produced", || client.produce(&produce("t", batch("moved away".repeat(50_000)))).ok());
    }
    until("the records are flushed", || (segment_bytes(&cluster, old) > RECORDS * 500_000).then_some(()));
    let before = du(&cluster.data(old));
    let to = format!("m{new},m{},m{}", voters[1], voters[2]);
    // Otherwise the planner could move the group back.
    triune(&[&"group", &"throttle", &"--pause", &"--endpoints", &endpoint]).unwrap();
    triune(&[&"group", &"move", &"2000", &"--to", &to, &"--endpoints", &endpoint]).unwrap();
    until("the old member has no record", || (!has_on_disk(&cluster, old, "moved away")).then_some(()));
    assert!(files(&cluster.data(old).join("mq")).is_empty());
    assert!(du(&cluster.data(old)) < before - (RECORDS * 500_000) as u64);
    let log_bytes = |page: String| total(&page, r#"triune_disk_used_bytes{part="log"}"#);
    until("it reports a short log", || cluster.metrics(old).and_then(log_bytes).filter(|bytes| *bytes < 5 << 20));
    assert_eq!(read(&mut connect(&cluster, new), "t", RECORDS).len(), RECORDS);
}

const RECORDS: usize = 16;
