//! Topic ids, patterns, quotas and administrative calls, at a member that does not lead.

use std::time::{Duration, Instant};

use triune_mq::testing::wire::*;
use triune_mq::wire::*;
use triune_mq::{Batch, Compression, RawRecord};

use super::client::{Client, batch, fetch, produce, record, values};
use super::{command, connect};
use crate::harness::{Cluster, until};

#[test]
fn current_clients_and_tools_are_served() {
    let (cluster, leader) = super::start();
    let client = &mut connect(&cluster, (leader + 1) % 3);
    the_id_of_a_deleted_topic_does_not_reach_its_successor(client);
    a_pattern_follows_new_topics(client);
    a_compacted_topic_names_the_keyless_records(&cluster, client);
    partitions_are_described_in_pages(client);
    a_quota_delays_a_client_that_ignores_it(&cluster, leader);

    let rejected = command(&cluster, "topic alter t --set min.insync.replicas=3", "").unwrap_err();
    assert!(rejected.contains("at most 2"), "{rejected}");
    let resources = vec![
        DescribeConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name: "t".into(),
            configuration_keys: None
        };
        9
    ];
    assert_eq!(client.call(&DescribeConfigsRequest { resources, ..Default::default() }).results.len(), 1);
    let stranger = ApiVersionsRequest { cluster_id: Some("other".into()), node_id: 1, ..Default::default() };
    assert_eq!(client.call(&stranger).error_code, ErrorCode::REBOOTSTRAP_REQUIRED);
    let java = ApiVersionsRequest { client_software_name: "apache-kafka-java".into(), ..stranger };
    assert_eq!(client.call(&java).error_code, ErrorCode::BROKER_NOT_AVAILABLE);
}

/// Produces, fetches, commits, reads the offset and deletes the topic.
pub fn use_by_id(client: &mut Client, topic_id: u128) -> [ErrorCode; 5] {
    let (mut write, mut read) = (produce("", batch("x")), fetch("", 0, 0));
    (write.topic_data[0].topic_id, read.topics[0].topic_id) = (topic_id, topic_id);
    let (written, fetched) =
        (client.call_newest(&write).responses.remove(0), client.call_newest(&read).responses.remove(0));
    let topics =
        vec![OffsetCommitRequestTopic { topic_id, partitions: vec![Default::default()], ..Default::default() }];
    let committed = client
        .call_newest(&OffsetCommitRequest { group_id: "mine".into(), topics, ..Default::default() })
        .topics
        .remove(0);
    let topics = Some(vec![OffsetFetchRequestTopic { topic_id, partition_indexes: vec![0], ..Default::default() }]);
    let groups = vec![OffsetFetchRequestGroup { group_id: "mine".into(), topics, ..Default::default() }];
    let stored = client.call_newest(&OffsetFetchRequest { groups, ..Default::default() }).groups[0].topics.remove(0);
    let topics = vec![DeleteTopicState { name: None, topic_id }];
    let deleted = client.call_newest(&DeleteTopicsRequest { topics, ..Default::default() }).responses.remove(0);
    assert_eq!(
        [written.topic_id, fetched.topic_id, committed.topic_id, stored.topic_id, deleted.topic_id],
        [topic_id; 5]
    );
    assert_eq!(deleted.name.is_some(), deleted.error_code == ErrorCode::NONE);
    [
        written.partition_responses[0].error_code,
        fetched.partitions[0].error_code,
        committed.partitions[0].error_code,
        stored.partitions[0].error_code,
        deleted.error_code,
    ]
}

fn the_id_of_a_deleted_topic_does_not_reach_its_successor(client: &mut Client) {
    let id = client.metadata("t", false).topics[0].topic_id;
    assert_eq!(use_by_id(client, id), [ErrorCode::NONE; 5]);
    client.create("t");
    assert_eq!((use_by_id(client, id), client.fetch("t", 0, 0)), ([ErrorCode::UNKNOWN_TOPIC_ID; 5], Ok(vec![])));
}

pub fn subscribe(pattern: &str) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: "mine".into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_regex: Some(pattern.into()),
        topic_partitions: Some(vec![]),
        ..Default::default()
    }
}

fn a_pattern_follows_new_topics(client: &mut Client) {
    assert_eq!(client.call(&subscribe("[")).error_code, ErrorCode::INVALID_REGULAR_EXPRESSION);
    assert_eq!(client.call(&subscribe("t.+")).assignment, Some(Assignment::default()));
    client.create("two");
    let next =
        client.call(&ConsumerGroupHeartbeatRequest { member_epoch: 1, subscribed_topic_regex: None, ..subscribe("") });
    let topic_id = client.metadata("two", false).topics[0].topic_id;
    assert_eq!(next.assignment.unwrap().topic_partitions, [AssignedTopic { topic_id, partitions: vec![0] }]);
}

fn a_compacted_topic_names_the_keyless_records(cluster: &Cluster, client: &mut Client) {
    command(cluster, "topic create table --partitions 3 --set cleanup.policy=compact --set min.insync.replicas=2", "")
        .unwrap();
    let records = [RawRecord { key: Some("k".into()), ..record("keyed") }, record("keyless")];
    let [valid, invalid] =
        [1, 2].map(|count| Batch::build(&records[..count], None).compress(Compression::Lz4).unwrap().bytes().clone());
    let rejected = client.call(&produce("table", invalid)).responses[0].partition_responses.remove(0);
    assert_eq!(rejected.error_code, ErrorCode::INVALID_RECORD);
    assert!(rejected.record_errors.iter().map(|error| error.batch_index).eq([1]));
    assert_eq!(client.produce(&produce("table", valid.clone())), Ok(0));
    assert_eq!(command(cluster, "consume table", "").unwrap(), "keyed");
    let topics = Some(vec![TopicPartitions { name: "table".into(), partitions: vec![0, 1] }]);
    let sizes = client.call(&DescribeLogDirsRequest { topics }).results[0].topics.remove(0).partitions;
    assert!(sizes.iter().map(|partition| partition.partition_size).eq([valid.len() as u64, 0]));
}

fn partitions_are_described_in_pages(client: &mut Client) {
    let mut cursor = None;
    for expected in ["__consumer_offsets0 t0", "table0 table1", "table2 two0"] {
        let page = client.call(&DescribeTopicPartitionsRequest { topics: vec![], response_partition_limit: 2, cursor });
        let names = page.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|it| format!("{}{}", topic.name.as_ref().unwrap(), it.partition_index))
        });
        assert_eq!(names.collect::<Vec<_>>().join(" "), expected);
        cursor = page.next_cursor;
    }
    assert_eq!(cursor, None);
}

pub fn set_quota(client: &mut Client, key: &str, rate: f64) -> ErrorCode {
    let entity = vec![QuotaEntity { entity_type: "client-id".into(), entity_name: Some("test".into()) }];
    let ops = vec![QuotaOp { key: key.into(), value_bits: rate.to_bits(), remove: rate == 0.0 }];
    client
        .call(&AlterClientQuotasRequest { entries: vec![QuotaAlteration { entity, ops }], validate_only: false })
        .entries[0]
        .error_code
}

fn a_quota_delays_a_client_that_ignores_it(cluster: &Cluster, leader: usize) {
    let (admin, client) = (&mut connect(cluster, leader), &mut connect(cluster, (leader + 1) % 3));
    assert_eq!(set_quota(admin, "producer_byte_rate", f64::NAN), ErrorCode::INVALID_REQUEST);
    assert_eq!(set_quota(admin, "producer_byte_rate", 1_000.0), ErrorCode::NONE);
    let request = produce("t", batch(vec![0; 1_500]));
    let began =
        until("the quota applies", || Some(Instant::now()).filter(|_| client.call(&request).throttle_time_ms >= 500));
    connect(cluster, (leader + 1) % 3).produce(&request).unwrap();
    assert!(began.elapsed() >= Duration::from_millis(500));

    assert_eq!(set_quota(client, "consumer_byte_rate", 1.0), ErrorCode::NONE);
    assert_eq!(client.call(&fetch("t", 0, 0)).throttle_time_ms, 299_000);
    client.send(&fetch("t", 0, 0));
    assert_eq!(set_quota(admin, "consumer_byte_rate", 0.0), ErrorCode::NONE);
    assert!(values(client.receive::<FetchRequest>().1).unwrap().len() > 1, "removing the quota ends the wait");
}
