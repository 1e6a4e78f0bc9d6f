//! What administrative tools act on: the replicas in Metadata, the lag of the quorum, and `__consumer_offsets`.

use bytes::Bytes;
use triune_mq::testing::wire::*;
use triune_mq::wire::*;
use triune_mq::{Batch, OFFSETS_TOPIC, RawRecord};

use super::client::{Client, batch, fetch, produce};
use super::settings::alter;
use super::{connect, start, start_with_data_group};
use crate::harness::{Cluster, triune, until};
use crate::redis::Redis;

/// The ListOffsets timestamp that selects the newest record.
const MAX_TIMESTAMP: i64 = -3;
const OK: ErrorCode = ErrorCode::NONE;
const BAD_ASSIGNMENT: ErrorCode = ErrorCode::INVALID_REPLICA_ASSIGNMENT;

#[test]
fn a_topic_keeps_the_replicas_that_were_requested_while_members_stop_and_join() {
    let (mut cluster, leader) = start();
    let client = &mut connect(&cluster, leader);
    for (name, factor) in [("one", 1), ("two", 2), ("three", 3)] {
        let created = create(client, name, factor, &[]);
        assert_eq!((created.error_code, created.replication_factor), (OK, factor));
    }
    assert_eq!(create(client, "seven", 7, &[]).error_code, ErrorCode::INVALID_REPLICATION_FACTOR);
    assert_eq!(create(client, "one", 7, &[]).error_code, ErrorCode::TOPIC_ALREADY_EXISTS);
    assert_eq!(client.produce(&produce("one", batch("kept"))), Ok(0));
    until("all are in sync", || (counts(client, "three") == [3, 3, 0]).then_some(()));
    assignments_come_back_in_metadata(client);
    until("no follower lags", || (lags(client) == [0; 3]).then_some(()));

    // The member that is listed for `one` stops. The topic has had three copies all along.
    let other = (leader + 1) % 3;
    let client = &mut connect(&cluster, other);
    cluster.kill(leader);
    until("a replica is offline", || (counts(client, "three") == [3, 2, 1]).then_some(()));
    assert_eq!(["one", "two", "t"].map(|name| counts(client, name)), [[1, 1, 0], [2, 1, 1], [3, 2, 1]]);
    until("the records are served", || client.fetch("one", 0, 0).ok().filter(|values| *values == ["kept"]));
    client.create("later");
    assert_eq!(counts(client, "later")[0], 3);
    until("only the stopped member lags", || (lags(client).iter().filter(|lag| **lag > 0).count() == 1).then_some(()));

    cluster.launch(leader);
    until("it is in sync again", || (counts(client, "three") == [3, 3, 0]).then_some(()));
    add_member(&mut cluster);
    until("the new member is a broker", || (client.metadata("t", false).brokers.len() == 4).then_some(()));
    assert_eq!(["one", "two", "three", "t"].map(|name| counts(client, name)[0]), [1, 2, 3, 3]);
}

#[test]
fn a_cluster_that_shrinks_keeps_the_factor_of_its_topics_and_enforces_min_insync_replicas() {
    let (cluster, leader) = start();
    let client = &mut connect(&cluster, leader);
    until("all are in sync", || (counts(client, "t") == [3, 3, 0]).then_some(()));
    assert_eq!(alter(client, (RESOURCE_TOPIC, "t"), "min.insync.replicas=2"), OK);
    let to_all = produce("t", batch("v"));
    assert_eq!(client.produce(&to_all), Ok(0));
    let mut redis = Redis::connect(&cluster.redis_addrs()[leader]);
    until("a transaction creates a topic", || (!redis.call("MQ.PRODUCE made k v").starts_with('-')).then_some(()));

    let endpoint = &cluster.endpoints()[leader];
    for other in [1, 2] {
        let name = format!("m{}", (leader + other) % 3);
        let remove = || triune(&[&"member", &"remove", &name, &"--timeout=60s", &"--endpoints", endpoint]);
        until("the member is removed", || remove().ok());
    }
    until("acks=all is rejected", || (client.produce(&to_all) == Err(ErrorCode::NOT_ENOUGH_REPLICAS)).then_some(()));
    let to_leader = ProduceRequest { acks: 1, ..to_all };
    until("acks=1 is accepted", || client.produce(&to_leader).ok());
    assert_eq!(["t", "made"].map(|name| counts(client, name)), [[3, 1, 2]; 2]);
}

fn assignments_come_back_in_metadata(client: &mut Client) {
    let invalid: [&[&[i32]]; 4] = [&[&[1, 1]], &[&[9]], &[&[]], &[&[1], &[1, 2]]];
    for lists in invalid {
        assert_eq!(create(client, "chosen", -1, lists).error_code, BAD_ASSIGNMENT, "{lists:?}");
    }
    assert_eq!(create(client, "chosen", -1, &[&[3, 1], &[2, 3]]).error_code, OK);
    assert_eq!(replicas(client, "chosen"), [[3, 1], [2, 3]]);
    assert_eq!(grow(client, 3, Some(vec![1])), BAD_ASSIGNMENT);
    assert_eq!(grow(client, 3, Some(vec![1, 2])), OK);
    assert_eq!(replicas(client, "chosen"), [[3, 1], [2, 3], [1, 2]]);

    let wanted = [(0, Some(vec![2])), (1, Some(vec![9])), (2, None), (3, Some(vec![1]))];
    let codes = [OK, BAD_ASSIGNMENT, ErrorCode::NO_REASSIGNMENT_IN_PROGRESS, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION];
    assert_eq!(reassign(client, &wanted, true), codes);
    let rest = [(1, Some(vec![3])), (2, Some(vec![1]))];
    assert_eq!(reassign(client, &rest, false), [ErrorCode::INVALID_REPLICATION_FACTOR; 2]);
    assert_eq!(reassign(client, &rest, true), [OK; 2]);
    assert_eq!(grow(client, 4, None), OK);
    let listed = replicas(client, "chosen");
    assert_eq!(listed[..3], [[2], [3], [1]]);
    assert_eq!(listed[3].len(), 1, "an added partition gets the new factor");
}

fn create(client: &mut Client, name: &str, replication_factor: i16, lists: &[&[i32]]) -> CreatableTopicResult {
    let assign = |(partition_index, ids): (i32, &&[i32])| CreatableReplicaAssignment {
        partition_index,
        broker_ids: ids.to_vec(),
    };
    let assignments = (0..).zip(lists).map(assign).collect();
    let topic =
        CreatableTopic { name: name.into(), num_partitions: -1, replication_factor, assignments, configs: vec![] };
    client.call(&CreateTopicsRequest { topics: vec![topic], ..Default::default() }).topics.remove(0)
}

fn grow(client: &mut Client, count: i32, brokers: Option<Vec<i32>>) -> ErrorCode {
    let assignments = brokers.map(|broker_ids| vec![CreatePartitionsAssignment { broker_ids }]);
    let topics = vec![CreatePartitionsTopic { name: "chosen".into(), count, assignments }];
    client.call(&CreatePartitionsRequest { topics, ..Default::default() }).results[0].error_code
}

fn reassign(
    client: &mut Client,
    wanted: &[(i32, Option<Vec<i32>>)],
    allow_replication_factor_change: bool,
) -> Vec<ErrorCode> {
    let partitions =
        wanted.iter().cloned().map(|(partition_index, replicas)| ReassignablePartition { partition_index, replicas });
    let topics = vec![ReassignableTopic { name: "chosen".into(), partitions: partitions.collect() }];
    let request = AlterPartitionReassignmentsRequest { timeout_ms: 0, allow_replication_factor_change, topics };
    client.call(&request).responses[0].partitions.iter().map(|partition| partition.error_code).collect()
}

fn replicas(client: &mut Client, topic: &str) -> Vec<Vec<i32>> {
    client.metadata(topic, false).topics.remove(0).partitions.into_iter().map(|it| it.replica_nodes).collect()
}

/// Counts the replicas of partition 0: all, those in sync, and those that are offline.
pub fn counts(client: &mut Client, topic: &str) -> [usize; 3] {
    let partition = until("the topic is known", || client.metadata(topic, false).topics[0].partitions.first().cloned());
    assert!(partition.isr_nodes.contains(&partition.leader_id), "{partition:?}");
    [partition.replica_nodes.len(), partition.isr_nodes.len(), partition.offline_replicas.len()]
}

/// Returns the lag of each voter, as `kafka-metadata-quorum.sh` computes it.
fn lags(client: &mut Client) -> Vec<i64> {
    let topics =
        vec![QuorumRequestTopic { topic_name: "__cluster_metadata".into(), partitions: vec![Default::default()] }];
    let request = DescribeQuorumRequest { topics };
    let quorum = until("there is a leader", || client.call(&request).topics.pop()).partitions.remove(0);
    quorum.current_voters.iter().map(|voter| quorum.high_watermark - voter.log_end_offset).collect()
}

fn add_member(cluster: &mut Cluster) {
    let at = cluster.reserve();
    let peers = cluster.peer_addrs();
    let endpoint = cluster.endpoints().remove(0);
    let name = format!("m{at}");
    until("the member is added", || {
        triune(&[&"member", &"add", &name, &"--peer-addr", &peers[at], &"--endpoints", &endpoint]).ok()
    });
    cluster.start_by(at, &[("--join", peers[0].clone())]);
    cluster.launch(at);
}

#[test]
fn the_offsets_topic_shows_the_commits_and_cannot_be_changed() {
    let (cluster, leader) = start_with_data_group();
    let client = &mut connect(&cluster, leader);
    let topic = client.metadata(OFFSETS_TOPIC, true).topics.remove(0);
    assert_eq!((topic.is_internal, topic.partitions.len()), (true, 1));
    let read_only = ErrorCode::INVALID_TOPIC_EXCEPTION;
    assert_eq!(client.produce(&produce(OFFSETS_TOPIC, batch("forged"))), Err(read_only));
    let delete = DeleteTopicsRequest { topic_names: vec![OFFSETS_TOPIC.into()], ..Default::default() };
    assert_eq!(client.call_in_version(5, &delete).responses[0].error_code, read_only);
    assert_eq!(create(client, OFFSETS_TOPIC, -1, &[]).error_code, ErrorCode::TOPIC_ALREADY_EXISTS);

    for committed_offset in [6, 7] {
        let committed_metadata = Some("m".into());
        let partitions =
            vec![OffsetCommitRequestPartition { committed_offset, committed_metadata, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions }];
        let committed = client.call(&OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() });
        assert_eq!(committed.topics[0].partitions[0].error_code, OK);
    }
    // Any member has the same records.
    let reader = &mut connect(&cluster, (leader + 1) % 3);
    assert_eq!([-1, -2, 0, i64::MAX].map(|time| offset_at(reader, time)), [2, 0, 1, -1]);
    let found = commits(reader, 0, 0).unwrap().remove(0).records().unwrap().remove(0);
    let key = Some(Bytes::from_static(b"\0\x01\0\x01g\0\x01t\0\0\0\0"));
    let value = [&b"\0\x03\0\0\0\0\0\0\0\x07\xff\xff\xff\xff\0\x01m"[..], &found.timestamp_ms.to_be_bytes()].concat();
    assert_eq!(found, RawRecord { offset: 1, key: key.clone(), value: Some(value.into()), ..found.clone() });
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    assert!((found.timestamp_ms - now_ms).abs() < 600_000, "it is the wall-clock time");
    let times = [found.timestamp_ms - 60_000, found.timestamp_ms + 60_000, MAX_TIMESTAMP];
    assert_eq!(times.map(|time| offset_at(reader, time)), [1, -1, 1]);
    assert_eq!(commits(reader, 0, 3), Err(ErrorCode::OFFSET_OUT_OF_RANGE));
    assert_eq!(commits(reader, 1, 0), Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));

    client.call(&DeleteGroupsRequest { groups_names: vec!["g".into()] });
    let deleted = until("the deletion is shown", || commits(reader, 0, 2).unwrap().pop()).records().unwrap();
    assert_eq!((deleted[0].offset, &deleted[0].key, &deleted[0].value), (2, &key, &None));
}

fn offset_at(client: &mut Client, timestamp: i64) -> i64 {
    find_commit(client, 0, timestamp).unwrap()
}

/// Sends ListOffsets for the offsets topic.
pub fn find_commit(client: &mut Client, partition_index: i32, timestamp: i64) -> Result<i64, ErrorCode> {
    let partitions = vec![ListOffsetsPartition { partition_index, timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: OFFSETS_TOPIC.into(), partitions }];
    let found = client.call(&ListOffsetsRequest { topics, ..Default::default() }).topics.remove(0).partitions.remove(0);
    found.error_code.into_result().map(|()| found.offset)
}

/// Fetches from the offsets topic.
pub fn commits(client: &mut Client, partition: i32, offset: i64) -> Result<Vec<Batch>, ErrorCode> {
    let mut request = fetch(OFFSETS_TOPIC, offset, 0);
    request.topics[0].partitions[0].partition = partition;
    let fetched = client.call(&request).responses.remove(0).partitions.remove(0);
    fetched.error_code.into_result()?;
    Ok(fetched.records.0.into_iter().flat_map(Batch::split).collect())
}
