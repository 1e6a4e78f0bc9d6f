//! Settings, leader epochs and descriptions of the cluster. The expected codes are those of Apache Kafka 4.4.

use std::time::{SystemTime, UNIX_EPOCH};

use triune_mq::testing::wire::*;
use triune_mq::wire::*;
use triune_mq::{Batch, Compression, RawRecord};

use super::admin::subscribe;
use super::client::{Client, batch, fetch, produce, record};
use super::connect;
use crate::harness::until;

const OK: ErrorCode = ErrorCode::NONE;
const BAD_CONFIG: ErrorCode = ErrorCode::INVALID_CONFIG;
const BAD_REQUEST: ErrorCode = ErrorCode::INVALID_REQUEST;
const ALL_BROKERS: Resource = (RESOURCE_BROKER, "");

pub(super) type Resource = (i8, &'static str);

#[test]
fn settings_are_set_described_and_applied() {
    let (mut cluster, leader) = super::start_with_data_group();
    let client = &mut connect(&cluster, (leader + 1) % 3);
    new_topics_take_kafkas_settings(client);
    changes_follow_kafkas_rules(client);
    a_change_applies_to_the_next_batch(client);
    timestamps_are_limited(client);
    a_consumer_group_has_its_own_interval(client);
    a_transaction_may_last_an_hour(client);
    every_partition_is_in_epoch_0(client);
    tools_see_the_quorum_and_the_disk(client);
    brokers_have_settings(client);

    cluster.kill_all();
    (0..3).for_each(|member| cluster.launch(member));
    let client = &mut connect(&cluster, leader);
    client.create("restarted");
    assert_eq!(describe(client, (RESOURCE_TOPIC, "restarted"), "retention.ms"), Ok(("5000".into(), 3)));
    assert_eq!(describe(client, (RESOURCE_BROKER, "1"), "num.io.threads"), Ok(("3".into(), 2)));
}

pub(super) fn create(client: &mut Client, name: &str, settings: &str) -> ErrorCode {
    let pairs = settings.split_whitespace().filter_map(|setting| setting.split_once('='));
    let configs = pairs.map(|(name, value)| CreatableTopicConfig { name: name.into(), value: Some(value.into()) });
    let (name, configs) = (name.into(), configs.collect());
    let topic = CreatableTopic { name, num_partitions: 1, replication_factor: -1, configs, ..Default::default() };
    client.call(&CreateTopicsRequest { topics: vec![topic], ..Default::default() }).topics[0].error_code
}

/// An edit is `name=value`, `name+value`, `name/value` to subtract, `name!` to set null, or `name` to delete.
pub(super) fn alter(client: &mut Client, (resource_type, name): Resource, edits: &str) -> ErrorCode {
    let configs = edits.split_whitespace().map(|edit| {
        let (name, rest) = edit.split_at(edit.find(['=', '+', '/', '!']).unwrap_or(edit.len()));
        let (config_operation, value) = match rest.split_at_checked(1) {
            Some(("=", value)) => (AlterableConfig::SET, Some(value)),
            Some(("+", value)) => (AlterableConfig::APPEND, Some(value)),
            Some(("/", value)) => (AlterableConfig::SUBTRACT, Some(value)),
            Some(_) => (AlterableConfig::SET, None),
            None => (AlterableConfig::DELETE, None),
        };
        AlterableConfig { name: name.into(), config_operation, value: value.map(Into::into) }
    });
    let resource =
        IncrementalAlterConfigsResource { resource_type, resource_name: name.into(), configs: configs.collect() };
    client.call(&IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }).responses[0]
        .error_code
}

/// Returns the value and its source.
fn describe(client: &mut Client, (resource_type, name): Resource, key: &str) -> Result<(String, i8), ErrorCode> {
    let configuration_keys = Some(vec![key.into()]);
    let resources = vec![DescribeConfigsResource { resource_type, resource_name: name.into(), configuration_keys }];
    let mut result = client.call(&DescribeConfigsRequest { resources, ..Default::default() }).results.remove(0);
    result.error_code.into_result()?;
    let config = result.configs.pop().ok_or(BAD_CONFIG)?;
    Ok((config.value.unwrap_or_default(), config.config_source))
}

fn new_topics_take_kafkas_settings(client: &mut Client) {
    let cases = [
        ("compression.type=zstd compression.zstd.level=3 max.message.bytes=4194304", OK),
        ("segment.index.bytes=10485760 index.interval.bytes=4096 remote.log.copy.disable=false", OK),
        ("leader.replication.throttled.replicas= segment.jitter.ms=1000 unclean.leader.election.enable=true", OK),
        ("message.timestamp.before.max.ms=86400000 retention.bytes=-2 preallocate=False", OK),
        ("retention.ms=x retention.ms=1", OK),
        ("compression.type=GZIP", BAD_CONFIG),
        ("compression.gzip.level=0", BAD_CONFIG),
        ("min.compaction.lag.ms=2 max.compaction.lag.ms=1", BAD_CONFIG),
        // Kafka accepts these two.
        ("remote.storage.enable=true", BAD_CONFIG),
        ("max.message.bytes=33554433", BAD_CONFIG),
    ];
    for (number, (settings, code)) in cases.into_iter().enumerate() {
        assert_eq!(create(client, &format!("new{number}"), settings), code, "{settings}");
    }
    assert_eq!(create(client, "t", "retention.ms=x"), ErrorCode::TOPIC_ALREADY_EXISTS);
}

fn changes_follow_kafkas_rules(client: &mut Client) {
    let (topic, group) = ((RESOURCE_TOPIC, "t"), (RESOURCE_GROUP, "g"));
    for (resource, edits, code) in [
        (topic, "retention.bytes=007 segment.index.bytes no.such.setting cleanup.policy/zzz", OK),
        (topic, "retention.bytes=8 no.such.setting=1", BAD_CONFIG),
        (topic, "retention.ms!", BAD_REQUEST),
        (topic, "retention.ms+1", BAD_CONFIG),
        (topic, "max.compaction.lag.ms=1", OK),
        (topic, "min.compaction.lag.ms=2", BAD_CONFIG),
        (group, "consumer.session.timeout.ms=60000 streams.num.standby.replicas=1 no.such.setting", OK),
        (group, "consumer.session.timeout.ms=60001", BAD_CONFIG),
        (group, "share.auto.offset.reset=EARLIEST", BAD_CONFIG),
    ] {
        assert_eq!(alter(client, resource, edits), code, "{edits}");
    }
    assert_eq!(describe(client, topic, "retention.bytes"), Ok(("7".into(), 1)));
    assert_eq!(describe(client, group, "streams.num.standby.replicas"), Ok(("1".into(), 8)));
    for resource in [(RESOURCE_BROKER, "77"), (RESOURCE_BROKER, "x"), (RESOURCE_GROUP, "")] {
        assert_eq!(describe(client, resource, "any"), Err(BAD_REQUEST), "{resource:?}");
    }
}

fn a_change_applies_to_the_next_batch(client: &mut Client) {
    let (topic, large) = ((RESOURCE_TOPIC, "packed"), produce("packed", batch(vec![7; 2_000_000])));
    assert_eq!(create(client, "packed", "retention.ms=-1"), OK);
    assert_eq!(client.produce(&large), Err(ErrorCode::MESSAGE_TOO_LARGE));
    let codecs = [("producer", Compression::None), ("lz4", Compression::Lz4), ("zstd", Compression::Zstd)];
    for (offset, (name, codec)) in (0..).zip(codecs) {
        assert_eq!(alter(client, topic, &format!("max.message.bytes=4194304 compression.type={name}")), OK);
        assert_eq!(client.produce(&large), Ok(offset));
        let mut fetched = client.call(&fetch("packed", offset, 10_000)).responses[0].partitions.remove(0).records.0;
        let stored = Batch::split(fetched.remove(0)).next().unwrap();
        assert_eq!(stored.compression(), codec);
        assert!(stored.records().unwrap()[0].value == Some(vec![7; 2_000_000].into()));
    }
}

fn timestamps_are_limited(client: &mut Client) {
    assert_eq!(create(client, "timed", "message.timestamp.before.max.ms=86400000"), OK);
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
    for (hours, code) in [(0, OK), (-23, OK), (2, ErrorCode::INVALID_TIMESTAMP), (-25, ErrorCode::INVALID_TIMESTAMP)] {
        let records = [0, hours, 0].map(|hours| RawRecord { timestamp_ms: now_ms + hours * 3_600_000, ..record("x") });
        let sent = Batch::build(&records, None).compress(Compression::Gzip).unwrap();
        let response = client.call(&produce("timed", sent.bytes().clone())).responses[0].partition_responses.remove(0);
        assert_eq!(response.error_code, code, "{hours} hours");
        assert!(response.record_errors.iter().map(|error| error.batch_index).eq((code != OK).then_some(1)));
    }
}

fn a_consumer_group_has_its_own_interval(client: &mut Client) {
    assert_eq!(alter(client, (RESOURCE_GROUP, "mine"), "consumer.heartbeat.interval.ms=7000"), OK);
    assert_eq!(client.call(&subscribe("t")).heartbeat_interval_ms, 7_000);
}

fn a_transaction_may_last_an_hour(client: &mut Client) {
    let codes = [3_600_000, 3_600_001, -1].map(|transaction_timeout_ms| {
        let transactional_id = Some("sink".into());
        client
            .call(&InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() })
            .error_code
    });
    assert_eq!(codes, [OK, ErrorCode::INVALID_TRANSACTION_TIMEOUT, ErrorCode::INVALID_TRANSACTION_TIMEOUT]);
}

fn every_partition_is_in_epoch_0(client: &mut Client) {
    let (unknown, fenced) = (ErrorCode::UNKNOWN_LEADER_EPOCH, ErrorCode::FENCED_LEADER_EPOCH);
    for (current_leader_epoch, expected) in [(-1, [OK; 3]), (0, [OK; 3]), (5, [unknown; 3]), (-2, [OK, fenced, fenced])]
    {
        let mut read = fetch("t", 0, 0);
        read.topics[0].partitions[0].current_leader_epoch = current_leader_epoch;
        let partitions = vec![ListOffsetsPartition { current_leader_epoch, timestamp: -1, partition_index: 0 }];
        let list = ListOffsetsRequest {
            topics: vec![ListOffsetsTopic { name: "t".into(), partitions }],
            ..Default::default()
        };
        let partitions = vec![OffsetForLeaderPartition { current_leader_epoch, ..Default::default() }];
        let topics = vec![OffsetForLeaderTopic { topic: "t".into(), partitions }];
        let codes = [
            client.call(&read).responses[0].partitions[0].error_code,
            client.call(&list).topics[0].partitions[0].error_code,
            client.call(&OffsetForLeaderEpochRequest { replica_id: -1, topics }).topics[0].partitions[0].error_code,
        ];
        assert_eq!(codes, expected, "epoch {current_leader_epoch}");
    }
}

fn tools_see_the_quorum_and_the_disk(client: &mut Client) {
    let topics =
        vec![QuorumRequestTopic { topic_name: "__cluster_metadata".into(), partitions: vec![Default::default()] }];
    let request = DescribeQuorumRequest { topics };
    let quorum = until("there is a leader", || client.call(&request).topics.pop()).partitions.remove(0);
    assert!(quorum.high_watermark > 0 && quorum.current_voters.len() == 3);
    assert!(quorum.current_voters.iter().any(|voter| voter.replica_id == quorum.leader_id));
    let dir = client.call(&DescribeLogDirsRequest::default()).results.remove(0);
    assert!(0 < dir.usable_bytes && dir.usable_bytes < dir.total_bytes);
    assert_eq!(client.call(&AclFilter::default()).error_code, ErrorCode::SECURITY_DISABLED);
}

fn brokers_have_settings(client: &mut Client) {
    let (one, other) = ((RESOURCE_BROKER, "1"), (RESOURCE_BROKER, "2"));
    for (resource, edits, code) in [
        (ALL_BROKERS, "log.retention.ms=5000 log.cleanup.policy+compact num.io.threads=2 no.such.setting", OK),
        (one, "num.io.threads=3", OK),
        (ALL_BROKERS, "log.retention.ms=x", BAD_REQUEST),
        (ALL_BROKERS, "num.partitions=2", BAD_REQUEST),
        // Kafka accepts these two.
        (one, "log.retention.ms=1", BAD_REQUEST),
        (one, "ssl.keystore.location=elsewhere", BAD_REQUEST),
    ] {
        assert_eq!(alter(client, resource, edits), code, "{edits}");
    }
    client.create("newer");
    assert_eq!(create(client, "delayed", "triune.delay.target=t"), OK);
    for (resource, key, value, source) in [
        (other, "num.io.threads", "2", 3),
        (one, "transaction.max.timeout.ms", "3600000", 4),
        (ALL_BROKERS, "log.cleanup.policy", "compact,delete", 3),
        ((RESOURCE_TOPIC, "newer"), "retention.ms", "5000", 3),
        ((RESOURCE_TOPIC, "delayed"), "retention.ms", "-1", 5),
        // In Kafka, the new default would apply to this older topic too.
        ((RESOURCE_TOPIC, "timed"), "cleanup.policy", "delete", 5),
    ] {
        assert_eq!(describe(client, resource, key), Ok((value.into(), source)), "{resource:?}");
    }
    assert_eq!(client.produce(&produce("newer", batch("keyless"))), Err(ErrorCode::INVALID_RECORD));
}
