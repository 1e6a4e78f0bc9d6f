//! Edge cases and bad input. To check the expected responses against Apache Kafka, set `KAFKA_REFERENCE` to the address
//! of a new broker.

use std::io::Write as _;
use std::time::Instant;

use triune_mq::testing::wire::*;
use triune_mq::wire::*;
use triune_mq::{Batch, RawRecord, Sequence};

use super::client::{Client, batch, fetch, frame, produce, record, values};
use crate::harness::until;

#[test]
fn edge_cases_and_bad_input_get_kafkas_responses() {
    let (cluster, leader) = super::start();
    let addr = &std::env::var("KAFKA_REFERENCE").unwrap_or_else(|_| cluster.kafka_addrs().remove((leader + 1) % 3));
    let client = &mut Client::connect(addr);
    for topic in ["log", "pipeline", "once", "zstd"] {
        client.create(topic);
        until("the partition is served", || client.fetch(topic, 0, 0).ok());
    }
    let mut stalled = Client::connect(addr);
    stalled.0.write_all(&frame(0, &produce("log", batch("half")))[..30]).unwrap();

    undecodable_requests_close_their_connection(addr);
    a_newer_client_learns_the_versions(client);
    bad_batches_store_nothing(client);
    reads_at_and_beyond_the_end(client, addr);
    pipelined_requests_keep_their_order(client);
    a_repeated_batch_is_stored_once(client);
    topics_are_validated(client);
    each_version_has_its_meaning(client);
    topics_with_rules_for_timestamps(client);
}

fn each_version_has_its_meaning(client: &mut Client) {
    let plain = batch("x");
    let (header, records) = plain.split_at(61);
    let mut zstd = [header, b"\x28\xb5\x2f\xfd\0\x58", &[(records.len() << 3 | 1) as u8, 0, 0], records].concat();
    (zstd[11], zstd[22]) = (zstd.len() as u8 - 12, 4);
    let crc = crc32c::crc32c(&zstd[21..]);
    zstd[17..21].copy_from_slice(&crc.to_be_bytes());
    let request = produce("zstd", zstd.into());
    let codes =
        [6, 7].map(|version| client.call_in_version(version, &request).responses[0].partition_responses[0].error_code);
    assert_eq!(codes, [ErrorCode::UNSUPPORTED_COMPRESSION_TYPE, ErrorCode::NONE]);

    let request = MetadataRequest { include_cluster_authorized_operations: true, ..Default::default() };
    assert!(client.call_in_version(8, &request).cluster_authorized_operations > 0);

    // A group of its own, so that the SyncGroup has ample time, and the join waits for no earlier member.
    let join = JoinGroupRequest {
        group_id: "static".into(),
        member_id: String::new(),
        group_instance_id: Some("i".into()),
        rebalance_timeout_ms: 60_000,
        ..new_member(client)
    };
    let JoinGroupResponse { generation_id, member_id, .. } = client.call(&join);
    client.call(&SyncGroupRequest { group_id: "static".into(), generation_id, member_id, ..Default::default() });
    let restarts = [8, 9].map(|version| client.call_in_version(version, &join));
    assert_eq!(restarts.map(|it| (it.leader == it.member_id, it.skip_assignment)), [(false, false), (true, true)]);
}

fn new_member(client: &mut Client) -> JoinGroupRequest {
    let find = FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() };
    until("the group has a coordinator", || client.call(&find).coordinators[0].error_code.into_result().ok());
    let offsets = OffsetFetchRequest { group_id: "g".into(), ..Default::default() };
    until("the coordinator is ready", || client.call(&offsets).error_code.into_result().ok());
    client.new_member(100)
}

fn topics_with_rules_for_timestamps(client: &mut Client) {
    for (name, value) in [("message.timestamp.type", "LogAppendTime"), ("message.timestamp.after.max.ms", "1000")] {
        let configs = vec![CreatableTopicConfig { name: name.into(), value: Some(value.into()) }];
        let topic = CreatableTopic {
            name: value.into(),
            num_partitions: 1,
            replication_factor: -1,
            configs,
            ..Default::default()
        };
        client.call(&CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..Default::default() });
        until("the partition is served", || client.fetch(value, 0, 0).ok());
    }
    let producer_id = client.call(&InitProducerIdRequest::default()).producer_id;
    let records = [record("a"), RawRecord { timestamp_ms: 1 << 50, ..record("b") }, record("c")];
    let batch = Batch::build(&records, Some(Sequence { producer_id, epoch: 0, first: 0 }));
    let [first, repeated, rejected] = ["LogAppendTime", "LogAppendTime", "1000"].map(|topic| {
        client.call(&produce(topic, batch.bytes().clone())).responses.remove(0).partition_responses.remove(0)
    });
    assert!(first.log_append_time_ms > 0 && repeated == first, "{first:?} {repeated:?}");
    assert_eq!(rejected.error_code, ErrorCode::INVALID_TIMESTAMP);
    assert!(rejected.record_errors.iter().map(|error| error.batch_index).eq([1]));
}

fn undecodable_requests_close_their_connection(addr: &str) {
    let unacknowledged = frame(0, &ProduceRequest { acks: 0, ..produce("missing", batch("x")) });
    let cases: [(&str, &[u8]); 7] = [
        ("another protocol", b"GET / HTTP/1.1\r\n\r\n"),
        ("a negative size", b"\xff\xff\xff\xff"),
        ("half a header", b"\0\0\0\x02\0\x03"),
        ("an unknown API", b"\0\0\0\x0a\x10\0\0\0\0\0\0\0\0\0"),
        ("an unknown version", b"\0\0\0\x0a\0\x03\0\x63\0\0\0\0\0\0"),
        ("a huge count", b"\0\0\0\x0e\0\x03\0\x01\0\0\0\0\0\0\x7f\xff\xff\xff"),
        ("a failure with acks=0", &unacknowledged),
    ];
    for (what, bytes) in cases {
        let mut client = Client::connect(addr);
        client.0.write_all(bytes).unwrap();
        assert!(client.is_closed(), "{what}");
    }
}

fn a_newer_client_learns_the_versions(client: &mut Client) {
    client.0.write_all(b"\0\0\0\x0b\0\x12\0\x63\0\0\0\x07\0\0\0").unwrap();
    let (id, response) = decode_response::<ApiVersionsRequest>(client.receive_frame(), 0).unwrap();
    assert_eq!((id, response.error_code), (7, ErrorCode::UNSUPPORTED_VERSION));
    let request = ApiVersionsRequest {
        client_software_name: "test".into(),
        client_software_version: "1".into(),
        ..Default::default()
    };
    let lowest: Vec<_> = client.call(&request).api_keys.iter().map(|api| (api.api_key, api.min_version)).collect();
    assert_eq!(lowest[..4], [(0, 0), (1, 4), (2, 1), (3, 0)]);
}

fn bad_batches_store_nothing(client: &mut Client) {
    let mut corrupt = batch("value").to_vec();
    *corrupt.iter_mut().nth_back(2).unwrap() ^= 1;
    for (request, code) in [
        (produce("missing", batch("x")), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (produce("log", corrupt.into()), ErrorCode::CORRUPT_MESSAGE),
        (produce("log", batch(vec![0; 3 << 20])), ErrorCode::MESSAGE_TOO_LARGE),
        (produce("log", batch("x").repeat(2).into()), ErrorCode::INVALID_RECORD),
        (produce("log", [&7_i64.to_be_bytes(), &batch("x")[8..]].concat().into()), ErrorCode::INVALID_RECORD),
        (ProduceRequest { acks: 2, ..produce("log", batch("x")) }, ErrorCode::INVALID_REQUIRED_ACKS),
    ] {
        assert_eq!(client.produce(&request), Err(code));
    }
    assert_eq!(client.produce(&produce("log", batch("first"))), Ok(0));
}

fn reads_at_and_beyond_the_end(client: &mut Client, addr: &str) {
    for (timestamp, expected) in [(1000, (0, 1000)), (1001, (-1, -1)), (-1, (1, -1)), (-2, (0, -1)), (-3, (0, 1000))] {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: "log".into(), partitions }];
        let response = client.call(&ListOffsetsRequest { timeout_ms: 0, replica_id: -1, isolation_level: 0, topics });
        let found = &response.topics[0].partitions[0];
        assert_eq!((found.error_code, (found.offset, found.timestamp)), (ErrorCode::NONE, expected), "{timestamp}");
    }
    let topics = vec![ListOffsetsTopic { name: "log".into(), partitions: vec![Default::default(); 2] }];
    let repeated = client.call(&ListOffsetsRequest { timeout_ms: 0, replica_id: -1, isolation_level: 0, topics });
    assert_eq!(repeated.topics[0].partitions[1].error_code, ErrorCode::INVALID_REQUEST);

    let mut polling = Client::connect(addr);
    polling.metadata("log", false);
    polling.send(&fetch("log", 1, 300_000));
    let began = Instant::now();
    assert_eq!(client.fetch("log", 1, 100), Ok(vec![]));
    assert!(began.elapsed().as_millis() >= 90);
    assert_eq!(client.fetch("log", 2, 100), Err(ErrorCode::OFFSET_OUT_OF_RANGE));
    assert_eq!(client.fetch("missing", 0, 100), Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
    client.produce(&produce("log", batch("second"))).unwrap();
    assert_eq!(values(polling.receive::<FetchRequest>().1).unwrap(), ["second"]);
}

fn pipelined_requests_keep_their_order(client: &mut Client) {
    let acks = |n: i32| 1 - (n % 3) as i16;
    let request = |n: i32| frame(n, &ProduceRequest { acks: acks(n), ..produce("pipeline", batch(n.to_string())) });
    let frames: Vec<_> = (0..300).map(request).chain([frame(300, &fetch("pipeline", 0, 0))]).collect();
    client.0.write_all(&frames.concat()).unwrap();
    for n in (0..300).filter(|n| acks(*n) != 0) {
        let (id, response) = client.receive::<ProduceRequest>();
        assert_eq!((id, response.responses[0].partition_responses[0].base_offset), (n, n.into()));
    }
    assert!(values(client.receive::<FetchRequest>().1).unwrap().into_iter().eq((0..300).map(|n| n.to_string())));
}

fn a_repeated_batch_is_stored_once(client: &mut Client) {
    let init = || Some(client.call(&InitProducerIdRequest::default())).filter(|id| id.error_code == ErrorCode::NONE);
    let InitProducerIdResponse { producer_id, producer_epoch: epoch, .. } = until("an id is issued", init);
    assert!(producer_id >= 0 && epoch == 0);
    for (first, expected) in [(0, Ok(0)), (0, Ok(0)), (1, Ok(1))] {
        let batch = Batch::build(&[record("x")], Some(Sequence { producer_id, epoch, first }));
        assert_eq!(client.produce(&produce("once", batch.bytes().clone())), expected);
    }
}

/// Kafka responds with `OUT_OF_ORDER_SEQUENCE_NUMBER` at once, after which librdkafka starts a new epoch.
#[test]
fn a_batch_behind_a_gap_is_retried_in_its_epoch_until_the_gap_proves_permanent() {
    let (cluster, leader) = super::start();
    let client = &mut Client::connect(&cluster.kafka_addrs().remove(leader));
    client.create("gaps");
    until("the partition is served", || client.fetch("gaps", 0, 0).ok());
    let init = || Some(client.call(&InitProducerIdRequest::default())).filter(|id| id.error_code == ErrorCode::NONE);
    let InitProducerIdResponse { producer_id, producer_epoch: epoch, .. } = until("an id is issued", init);
    let mut send = |first| {
        let batch = Batch::build(&[record("x")], Some(Sequence { producer_id, epoch, first }));
        client.produce(&produce("gaps", batch.bytes().clone()))
    };
    let retry = Err(ErrorCode::NOT_LEADER_OR_FOLLOWER);

    assert_eq!([1, 0, 1].map(&mut send), [retry, Ok(0), Ok(1)]);
    for _ in 0..3 {
        assert_eq!([3; 5].map(&mut send), [retry; 5]);
        assert_eq!(send(1), Ok(1), "an earlier batch starts the count again");
    }
    assert_eq!([3, 4, 3, 4, 3, 4, 3, 4, 3, 4].map(&mut send), [retry; 10]);
    assert_eq!(send(3), Err(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER));
    assert_eq!([2, 3, 4].map(&mut send), [Ok(2), Ok(3), Ok(4)]);
}

fn topics_are_validated(client: &mut Client) {
    let new = CreatableTopic { name: "new".into(), num_partitions: 1, replication_factor: -1, ..Default::default() };
    let configs = vec![CreatableTopicConfig { name: "no.such.setting".into(), value: Some("1".into()) }];
    for (topic, code) in [
        (CreatableTopic { name: "log".into(), ..new.clone() }, ErrorCode::TOPIC_ALREADY_EXISTS),
        (CreatableTopic { name: "a/b".into(), ..new.clone() }, ErrorCode::INVALID_TOPIC_EXCEPTION),
        (CreatableTopic { num_partitions: 0, ..new.clone() }, ErrorCode::INVALID_PARTITIONS),
        (CreatableTopic { replication_factor: 0, ..new.clone() }, ErrorCode::INVALID_REPLICATION_FACTOR),
        (CreatableTopic { configs, ..new.clone() }, ErrorCode::INVALID_CONFIG),
        (new, ErrorCode::NONE),
    ] {
        let validate_only = code == ErrorCode::NONE;
        let request = CreateTopicsRequest { topics: vec![topic], validate_only, ..Default::default() };
        assert_eq!(client.call(&request).topics[0].error_code, code);
    }
    assert_eq!(client.metadata("new", false).topics[0].error_code, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!(client.metadata("a/b", true).topics[0].error_code, ErrorCode::INVALID_TOPIC_EXCEPTION);

    let mut settings = |configuration_keys| -> Vec<String> {
        let resource = DescribeConfigsResource { resource_type: 2, resource_name: "log".into(), configuration_keys };
        let response = client.call(&DescribeConfigsRequest { resources: vec![resource], ..Default::default() });
        response.results[0].configs.iter().map(|config| config.name.clone()).collect()
    };
    assert_eq!(settings(Some(vec!["cleanup.policy".into()])), ["cleanup.policy"]);
    assert!(settings(None).contains(&"retention.ms".into()));
}
