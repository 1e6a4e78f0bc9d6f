//! Topic settings, retention, compaction, the quota and consumer lag in real processes.

use std::io::{Read as _, Write as _};

use triune_mq::Batch;
use triune_mq::testing::wire::*;
use triune_mq::wire::*;

use super::client::{Client, batch, produce, record};
use super::storage::segment_bytes;
use super::{command, connect};
use crate::harness::{Cluster, Server, until};

#[test]
fn topics_are_trimmed_compacted_and_monitored() {
    let flags = ["--mq-cleanup-interval", "50ms", "--mq-quota", "1MiB"];
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &flags);
    connect(&cluster, 0).create("t");
    trim_compact_and_monitor(&cluster);
}

#[test]
fn a_topic_keeps_the_default_retention_that_it_was_created_with() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    cluster.flag("--mq-cleanup-interval=50ms");
    cluster.launch(0);
    connect(&cluster, 0).create("earlier");
    cluster.kill(0);
    cluster.flag("--mq-retention=7d");
    cluster.launch(0);
    let mut client = connect(&cluster, 0);
    client.create("implicit");
    let triune = |arguments: &str| command(&cluster, arguments, "").unwrap();
    triune("topic create explicit");
    triune("topic create delayed --set triune.delay.target=explicit");
    triune("topic create dead --set errors.deadletterqueue.group.enable=true");
    let channel = || crate::channel(&cluster.endpoints()[0]);
    crate::runtime().block_on(async { crate::put(&channel(), ".triune/mq/published//k", b"v").await.unwrap() });
    triune("topic alter explicit --set retention.ms=1");
    triune("topic alter explicit --reset retention.ms");

    for topic in ["earlier", "dead", "explicit", "implicit"] {
        assert_eq!(client.produce(&produce(topic, batch("from 1970"))), Ok(0));
    }
    for topic in ["explicit", "implicit", "published"] {
        assert!(triune(&format!("topic settings {topic}")).contains(" retention.ms 604800000"), "{topic}");
    }
    for topic in ["earlier", "dead", "delayed"] {
        assert!(triune(&format!("topic settings {topic}")).contains(" retention.ms -1"), "{topic}");
    }
    triune("topic alter explicit --set retention.ms=1");
    until("the record expires", || client.fetch("explicit", 0, 0).err());
    // The cleaner has run, and counts a record's age from its arrival.
    for topic in ["earlier", "implicit"] {
        assert_eq!(client.fetch(topic, 0, 0).unwrap(), ["from 1970"]);
    }
}

/// Needs an empty topic `t`.
pub(super) fn trim_compact_and_monitor(cluster: &Cluster) {
    retention_frees_the_quota_and_the_disk(cluster);
    settings_change_as_a_whole_or_not_at_all(cluster);
    compaction_removes_old_values_and_tombstones(cluster);
    a_groups_lag_is_shown_and_reset(cluster);
}

pub(super) fn delete_records(client: &mut Client, offset: i64) -> (ErrorCode, i64) {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
    let topics = vec![DeleteRecordsTopic { name: "t".into(), partitions }];
    let result = &client.call(&DeleteRecordsRequest { topics, timeout_ms: 0 }).topics[0].partitions[0];
    (result.error_code, result.low_watermark)
}

fn retention_frees_the_quota_and_the_disk(cluster: &Cluster) {
    let (mut client, large) = (connect(cluster, 0), produce("t", batch(vec![7; 600_000])));
    assert_eq!([client.produce(&large), client.produce(&large)], [Ok(0), Ok(1)]);
    until("all have flushed", || (0..3).all(|member| segment_bytes(cluster, member) > 1 << 20).then_some(()));
    assert_eq!(client.produce(&large), Err(ErrorCode::KAFKA_STORAGE_ERROR));
    assert_eq!(delete_records(&mut client, 3), (ErrorCode::OFFSET_OUT_OF_RANGE, -1));
    assert_eq!(delete_records(&mut client, 1), (ErrorCode::NONE, 1));
    assert_eq!(client.fetch("t", 0, 0), Err(ErrorCode::OFFSET_OUT_OF_RANGE));
    until("there is space, without an alarm to disarm", || command(cluster, "produce t", "young").ok());

    command(cluster, "topic alter t --set retention.ms=3600000 --set retention.bytes=1", "").unwrap();
    until("the files shrink", || (0..3).all(|member| segment_bytes(cluster, member) < 100).then_some(()));
    (0..3).for_each(|member| assert_eq!(connect(cluster, member).fetch("t", 2, 0).unwrap(), ["young"]));
    command(cluster, "topic alter t --reset retention.bytes", "").unwrap();

    let topics = vec![OffsetForLeaderTopic { topic: "t".into(), partitions: vec![Default::default()] }];
    let end = &client.call(&OffsetForLeaderEpochRequest { replica_id: -1, topics }).topics[0].partitions[0];
    assert_eq!((end.leader_epoch, end.end_offset), (0, 3));
}

fn settings_change_as_a_whole_or_not_at_all(cluster: &Cluster) {
    let triune = |arguments| command(cluster, arguments, "");
    let replace = |validate_only| {
        let configs = vec![CreatableTopicConfig { name: "max.message.bytes".into(), value: Some("100".into()) }];
        let resources =
            vec![AlterConfigsResource { resource_type: RESOURCE_TOPIC, resource_name: "t".into(), configs }];
        connect(cluster, 1).call(&AlterConfigsRequest { resources, validate_only }).responses[0].error_code
    };
    assert!(triune("topic alter t --reset retention.ms --set segment.ms=0").unwrap_err().contains("of at least 1"));
    assert_eq!(replace(true), ErrorCode::NONE);
    assert!(triune("topic settings t").unwrap().contains("retention.ms 3600000"));
    assert_eq!(replace(false), ErrorCode::NONE);
    assert!(triune("topic settings t").unwrap().contains("retention.ms -1"));
    assert_eq!(connect(cluster, 2).produce(&produce("t", batch(vec![7; 100]))), Err(ErrorCode::MESSAGE_TOO_LARGE));
    triune("topic alter t --partitions 2").unwrap();
    assert!(triune("topic alter t --partitions 2").unwrap_err().contains("only be increased"));
    command(cluster, "produce t --partition 1", "a\nb").unwrap();
}

fn compaction_removes_old_values_and_tombstones(cluster: &Cluster) {
    let eager = "--set segment.ms=1 --set min.cleanable.dirty.ratio=0 --set delete.retention.ms=0";
    command(cluster, &format!("topic create table --set cleanup.policy=compact {eager}"), "").unwrap();
    command(cluster, "produce table --key-separator =", "a=1\nb=2\na=3\nc=4").unwrap();
    let tombstone = Batch::build(&[triune_mq::RawRecord { key: Some("c".into()), value: None, ..record("") }], None);
    let mut client = connect(cluster, 0);
    assert_eq!(client.produce(&produce("table", batch("no key"))), Err(ErrorCode::INVALID_RECORD));
    assert!(command(cluster, "produce table", "no key").unwrap_err().contains("key"));
    client.produce(&produce("table", tombstone.bytes().clone())).unwrap();
    command(cluster, "produce table --key-separator =", "d=5").unwrap();
    let consume = || command(cluster, "consume table --key-separator =", "").unwrap();
    until("only the last values remain", || (consume() == "b=2 a=3 d=5").then_some(()));
}

fn a_groups_lag_is_shown_and_reset(cluster: &Cluster) {
    let triune = |arguments| command(cluster, &format!("consumer-group {arguments}"), "");
    assert!(triune("reset g t --to @1 --dry-run").unwrap().ends_with(" 0 2 1 0"));
    assert!(triune("describe g").unwrap_err().contains("does not exist"));
    triune("reset g t --to latest").unwrap();
    triune("reset g t --to -1 --partition 1").unwrap();
    assert!(triune("describe g").unwrap().ends_with(" t 0 3 3 0 t 1 1 2 1"));
    for addr in cluster.kafka_addrs() {
        assert_eq!(
            command(cluster, &format!("consumer-group list -b {addr}"), "").unwrap(),
            "GROUP STATE TYPE g Empty consumer"
        );
    }
    triune("reset a\"b t --to earliest").unwrap();
    until("one member exports the lag", || {
        let mut pages = String::new();
        for endpoint in cluster.endpoints() {
            let mut http = Client::connect(&endpoint).0;
            http.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
            http.read_to_string(&mut pages).unwrap();
        }
        let lines = [
            r#"kafka_consumergroup_lag{consumergroup="g",partition="1",topic="t"} 1"#,
            r#"kafka_consumergroup_lag_sum{consumergroup="a\"b",topic="t"} 3"#,
            r#"kafka_consumergroup_current_offset{consumergroup="g",partition="0",topic="t"} 3"#,
            r#"kafka_consumergroup_current_offset_sum{consumergroup="g",topic="t"} 4"#,
            r#"kafka_consumergroup_members{consumergroup="g"} 0"#,
            r#"kafka_topic_partitions{topic="t"} 2"#,
            r#"kafka_topic_partition_current_offset{partition="1",topic="t"} 2"#,
            r#"kafka_topic_partition_oldest_offset{partition="0",topic="t"} 2"#,
        ];
        lines.iter().all(|line| pages.lines().filter(|found| found == line).count() == 1).then_some(())
    });
    let mut client = connect(cluster, 0);
    let join = client.new_member(600_000);
    client.call(&join);
    assert!(triune("reset g t --to 0").unwrap_err().contains("stop its consumers"));
    triune("reset g t --to 0 --dry-run").unwrap();
}
