//! Requests that a member reads or forwards after their client has moved to another member, and aborts that come too
//! early.

use std::io::Write as _;

use triune_kv::pb::etcdserverpb::PutRequest;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_mq::testing::wire::*;
use triune_mq::wire::*;
use triune_mq::{Batch, CommittedFilter, Sequence};

use super::admin::set_quota;
use super::client::{Client, batch, produce, record};
use super::settings::{alter, create};
use super::transactions::read_committed;
use super::{connect, set_nospace_alarm};
use crate::harness::{Cluster, Server, until, until_async};
use crate::redis::Redis;

/// A producer with version 1 of the protocol, like librdkafka. Its epoch stays the same from one transaction to the next.
struct Producer(Sequence);

impl Producer {
    fn new(client: &mut Client) -> Self {
        let init = || Some(client.call(&Self::init())).filter(|response| response.error_code == ErrorCode::NONE);
        let InitProducerIdResponse { producer_id, producer_epoch: epoch, .. } = until("an id is issued", init);
        Self(Sequence { producer_id, epoch, first: 0 })
    }

    fn init() -> InitProducerIdRequest {
        InitProducerIdRequest {
            transactional_id: Some("p".into()),
            transaction_timeout_ms: 600_000,
            ..Default::default()
        }
    }

    fn add(&self, client: &mut Client) -> ErrorCode {
        let (producer_id, producer_epoch) = (self.0.producer_id, self.0.epoch);
        let topics = vec![TopicPartitions { name: "t".into(), partitions: vec![0] }];
        let request = AddPartitionsToTxnRequest { transactional_id: "p".into(), producer_id, producer_epoch, topics };
        client.call(&request).topics[0].partitions[0].error_code
    }

    fn batch(&self, value: &'static str) -> ProduceRequest {
        let batch = Batch::build_transactional(&[record(value)], self.0).bytes().clone();
        ProduceRequest { transactional_id: Some("p".into()), ..produce("t", batch) }
    }

    fn send(&mut self, client: &mut Client, value: &'static str) {
        succeed(|| call(client, &self.batch(value)).responses[0].partition_responses[0].error_code);
        self.0.first += 1;
    }

    fn end(&self, committed: bool) -> EndTxnRequest {
        let (producer_id, producer_epoch) = (self.0.producer_id, self.0.epoch);
        EndTxnRequest { transactional_id: "p".into(), producer_id, producer_epoch, committed }
    }
}

/// The newest version that does not imply version 2 of transactions.
fn version<A: Api>() -> i16 {
    match A::KEY {
        ApiKey::Produce => 11,
        ApiKey::EndTxn => 4,
        key => key.version_by_name(),
    }
}

fn send<A: Api>(client: &mut Client, request: &A) {
    let mut writer = Writer::default();
    writer.request(version::<A>(), 0, "test", request);
    client.0.write_all(&writer.to_bytes()).unwrap();
}

fn receive<A: Api>(client: &mut Client) -> A::Response {
    decode_response::<A>(client.receive_frame(), version::<A>()).unwrap().1
}

fn call<A: Api>(client: &mut Client, request: &A) -> A::Response {
    send(client, request);
    receive::<A>(client)
}

/// Retries a request as long as a client would.
fn succeed(mut request: impl FnMut() -> ErrorCode) {
    use ErrorCode as Code;
    let retried = [Code::NOT_COORDINATOR, Code::NOT_LEADER_OR_FOLLOWER, Code::NOT_CONTROLLER, Code::REQUEST_TIMED_OUT];
    assert_eq!(until("the request ends", || Some(request()).filter(|it| !retried.contains(it))), Code::NONE);
}

fn greeted(cluster: &Cluster, member: usize) -> Client {
    let mut client = connect(cluster, member);
    client.call(&ApiVersionsRequest::default());
    client
}

fn commit(committed_offset: i64) -> OffsetCommitRequest {
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions }];
    OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() }
}

fn committed_values(client: &mut Client) -> Vec<bytes::Bytes> {
    let fetched = read_committed(client);
    let aborted = fetched.aborted_transactions.unwrap_or_default();
    let mut filter = CommittedFilter::new(aborted.iter().map(|it| (it.producer_id, it.first_offset)));
    let batches = fetched.records.0.into_iter().flat_map(Batch::split).filter(|batch| filter.accepts(batch));
    batches.flat_map(|batch| batch.records().unwrap()).map(|record| record.value.unwrap()).collect()
}

/// The connection stays open, so the member cannot know that its client has abandoned the request.
#[test]
fn an_abort_that_waited_at_a_paused_coordinator_does_not_end_the_next_transaction() {
    let (cluster, _) = super::start_with_data_group();
    let find = FindCoordinatorRequest { key_type: 1, coordinator_keys: vec!["p".into()], ..Default::default() };
    let port = connect(&cluster, 0).call(&find).coordinators[0].port;
    let paused = cluster.kafka_addrs().iter().position(|addr| addr.ends_with(&format!(":{port}"))).unwrap();
    let mut abort = greeted(&cluster, paused);
    let mut producer = Producer::new(&mut abort);
    succeed(|| producer.add(&mut abort));
    producer.send(&mut abort, "aborted");

    cluster.pause(paused);
    send(&mut abort, &producer.end(false));
    let client = &mut greeted(&cluster, (paused + 1) % 3);
    succeed(|| call(client, &producer.end(false)).error_code);
    succeed(|| producer.add(client));
    producer.send(client, "debit");
    cluster.resume(paused);
    let late = receive::<EndTxnRequest>(&mut abort).error_code;
    producer.send(client, "credit");
    succeed(|| call(client, &producer.end(true)).error_code);
    client.metadata("t", false);
    until("the commit is read", || committed_values(client).ends_with(&["credit".into()]).then_some(()));
    assert_eq!(committed_values(client), ["debit", "credit"]);
    assert_eq!(late, ErrorCode::NOT_COORDINATOR);
}

#[test]
fn offsets_batches_and_deletions_that_waited_at_a_paused_leader_are_rejected() {
    let (cluster, paused) = super::start();
    connect(&cluster, paused).create("old");
    let [mut batches, mut offsets, mut admin, mut init] = [(); 4].map(|()| greeted(&cluster, paused));
    let mut producer = Producer::new(&mut batches);
    succeed(|| producer.add(&mut batches));
    let delete = DeleteTopicsRequest { topics: Vec::new(), topic_names: vec!["old".into()], timeout_ms: 0 };

    cluster.pause(paused);
    send(&mut batches, &producer.batch("aborted"));
    send(&mut offsets, &commit(1));
    send(&mut admin, &delete);
    let other_id = InitProducerIdRequest { transactional_id: Some("q".into()), ..Producer::init() };
    send(&mut init, &other_id);
    let client = &mut greeted(&cluster, (paused + 1) % 3);
    succeed(|| call(client, &producer.end(false)).error_code);
    succeed(|| producer.add(client));
    succeed(|| client.call(&commit(2)).topics[0].partitions[0].error_code);
    succeed(|| client.call(&delete).responses[0].error_code);
    client.create("old");
    succeed(|| client.call(&other_id).error_code);
    cluster.resume(paused);
    _ = [&mut batches, &mut offsets, &mut admin].map(Client::receive_frame);
    assert_eq!(receive::<InitProducerIdRequest>(&mut init).error_code, ErrorCode::NOT_COORDINATOR);

    producer.send(client, "committed");
    succeed(|| call(client, &producer.end(true)).error_code);
    assert_eq!(committed_values(client), ["committed"]);
    let found = client.call(&OffsetFetchRequest { group_id: "g".into(), topics: None, ..Default::default() });
    assert_eq!(found.topics[0].partitions[0].committed_offset, 2);
    assert_eq!(client.metadata("old", false).topics[0].error_code, ErrorCode::NONE);
}

/// Java's admin client (4.4) picks a broker for each change of a quota, and does not retry one after `NOT_CONTROLLER`.
#[test]
fn an_administrators_next_change_is_not_late_at_another_member() {
    let (cluster, _) = super::start_with_data_group();
    let mut clients = [0, 1, 2].map(|member| greeted(&cluster, member));
    // A member is behind only for a moment, so it takes many changes to hit that window.
    let mut change_at_each = |what: &str, change: fn(&mut Client, usize) -> ErrorCode| {
        for round in 0..30 {
            assert_eq!(change(&mut clients[round % 3], round), ErrorCode::NONE, "{what}, round {round}");
        }
    };
    change_at_each("a quota", |client, _| set_quota(client, "producer_byte_rate", 1.0));
    change_at_each("a topic's settings", |client, _| alter(client, (RESOURCE_TOPIC, "t"), "retention.ms=5000"));
    change_at_each("the brokers' settings", |client, _| alter(client, (RESOURCE_BROKER, ""), "num.io.threads=3"));
    change_at_each("a group's settings", |client, _| {
        alter(client, (RESOURCE_GROUP, "g"), "share.auto.offset.reset=earliest")
    });
    change_at_each("a topic's existence", |client, round| {
        let delete = DeleteTopicsRequest { topics: Vec::new(), topic_names: vec!["t".into()], timeout_ms: 0 };
        if round % 2 == 0 { client.call(&delete).responses[0].error_code } else { create(client, "t", "") }
    });
}

/// Nothing in these writes identifies their client, so the member must notice that it has disconnected.
#[test]
fn the_writes_of_clients_that_left_a_paused_member_are_dropped_in_all_protocols() {
    let (cluster, leader) = super::start_with(Server::Triune { disk: "real" }, &[]);
    let (runtime, endpoints) = (crate::runtime(), cluster.endpoints());
    let redis = |member: usize| Redis::connect(&cluster.redis_addrs()[member]);
    for (round, paused) in [(0, (leader + 1) % 3), (1, leader)] {
        let other = (leader + 2) % 3;
        let [stale, fresh] =
            [paused, other].map(|member| runtime.block_on(async { crate::channel(&endpoints[member]) }));
        runtime.block_on(crate::serving(&stale));
        let mut kafka = greeted(&cluster, paused);
        let mut cache = redis(paused);

        cluster.pause(paused);
        kafka.send(&produce("t", batch("old")));
        cache.send("SET k old\r\n");
        drop((kafka, cache));
        // This client cancels its call, but keeps the connection. The Redis port only notices stalls of a second.
        let put = PutRequest { key: "k".into(), value: "old".into(), ..Default::default() };
        runtime.block_on(async {
            let wait_max = std::time::Duration::from_millis(1200);
            tokio::time::timeout(wait_max, KvClient::new(stale.clone()).put(put)).await.unwrap_err();
            until_async("the put succeeds", || async { crate::put(&fresh, "k", b"new").await.ok() }).await;
        });
        until("the key is set", || (redis(other).call("SET k new") == "+OK").then_some(()));
        cluster.resume(paused);

        // Each of these follows the old write through the same member.
        runtime.block_on(until_async("it serves", || async { crate::put(&stale, "after", b"").await.ok() }));
        let mut cache = redis(paused);
        assert_eq!(cache.call("SET after 1;GET k"), "+OK $3 new");
        assert_eq!(runtime.block_on(crate::get(&stale, "k", false)).unwrap().unwrap(), b"new");
        assert_eq!(connect(&cluster, paused).produce(&produce("t", batch("new"))), Ok(round));
    }
}

#[test]
fn a_producer_aborts_and_continues_after_a_full_disk() {
    let (cluster, leader) = super::start();
    let (client, endpoint) = (&mut greeted(&cluster, leader), &cluster.endpoints()[leader]);
    let mut producer = Producer::new(client);
    for value in ["first", "second"] {
        set_nospace_alarm(endpoint, true);
        assert_eq!(producer.add(client), ErrorCode::KAFKA_STORAGE_ERROR);
        succeed(|| call(client, &producer.end(false)).error_code);
        set_nospace_alarm(endpoint, false);
        succeed(|| producer.add(client));
        producer.send(client, value);
        succeed(|| call(client, &producer.end(true)).error_code);
    }
    assert_eq!(call(client, &producer.end(false)).error_code, ErrorCode::INVALID_TXN_STATE, "it has committed");
    assert_eq!(committed_values(client), ["first", "second"]);
}

#[test]
fn an_old_failure_to_add_does_not_let_an_abort_succeed_after_a_commit() {
    let (cluster, leader) = super::start();
    let ([mut old, mut new], endpoint) = ([(); 2].map(|()| greeted(&cluster, leader)), &cluster.endpoints()[leader]);
    let mut producer = Producer::new(&mut old);
    set_nospace_alarm(endpoint, true);
    assert_ne!(producer.add(&mut old), ErrorCode::NONE);
    set_nospace_alarm(endpoint, false);
    succeed(|| producer.add(&mut new));
    producer.send(&mut new, "committed");
    succeed(|| call(&mut new, &producer.end(true)).error_code);
    old.metadata("t", false);
    let abort = || Some(call(&mut old, &producer.end(false)).error_code).filter(|it| *it != ErrorCode::NOT_COORDINATOR);
    assert_eq!(until("the abort ends", abort), ErrorCode::INVALID_TXN_STATE);
}

#[test]
fn a_commit_for_very_many_partitions_does_not_reject_the_requests_of_others() {
    let cluster = super::start_single_member();
    let client = &mut greeted(&cluster, 0);
    let producer = Producer::new(client);
    let mut wide = commit(1);
    let partition = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
    wide.topics[0].partitions = (0..66_000).map(partition).collect();
    let other = &mut greeted(&cluster, 0);
    succeed(|| other.call(&wide).topics[0].partitions[0].error_code);
    assert_eq!(producer.add(client), ErrorCode::NONE);
}

#[test]
fn librdkafka_is_told_to_retry_an_offset_fetch_that_a_member_cannot_serve() {
    let (cluster, leader) = super::start();
    let mut client = connect(&cluster, (leader + 1) % 3);
    client.call(&ApiVersionsRequest { client_software_name: "librdkafka".into(), ..Default::default() });
    cluster.pause(leader);
    cluster.pause((leader + 2) % 3);
    let request = OffsetFetchRequest { group_id: "g".into(), ..Default::default() };
    let fetch = || Some(client.call(&request).error_code).filter(|it| *it != ErrorCode::NONE);
    assert_eq!(until("the request fails", fetch), ErrorCode::COORDINATOR_LOAD_IN_PROGRESS);
    cluster.resume(leader);
    cluster.resume((leader + 2) % 3);
}

#[test]
fn librdkafka_finds_a_removed_broker_at_the_address_of_a_living_one() {
    let (cluster, leader) = super::start();
    let mut client = connect(&cluster, leader);
    let brokers = until("all are listed", || Some(client.metadata("t", false).brokers).filter(|it| it.len() == 3));
    let (removed, endpoint) = ((leader + 1) % 3, &cluster.endpoints()[leader]);
    let addr = |broker: &MetadataResponseBroker| format!("{}:{}", broker.host, broker.port);
    let id = brokers.iter().find(|it| addr(it) == cluster.kafka_addrs()[removed]).unwrap().node_id;
    crate::harness::triune(&[&"member", &"remove", &format!("m{removed}"), &"--endpoints", endpoint]).unwrap();
    assert_eq!(client.metadata("t", false).brokers.len(), 2);
    client.call(&ApiVersionsRequest { client_software_name: "librdkafka".into(), ..Default::default() });
    let listed = client.metadata("t", false).brokers.into_iter().find(|it| it.node_id == id).unwrap();
    assert_ne!(addr(&listed), cluster.kafka_addrs()[removed]);
    let brokers_only = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
    assert!(client.call(&brokers_only).brokers.iter().any(|it| it.node_id == id));

    // Releases before 2.10 would mistake the two brokers at that address for one.
    let (client_software_name, client_software_version) = ("librdkafka".into(), "2.9.0".into());
    client.call(&ApiVersionsRequest { client_software_name, client_software_version, ..Default::default() });
    assert_eq!(client.metadata("t", false).brokers.len(), 2);

    // The client must forget that broker before it leaves the list.
    let mut producer = super::transactions::Producer::new(&cluster.kafka_addrs()[leader], "p", 600_000);
    producer.client.call(&ApiVersionsRequest { client_software_name: "librdkafka".into(), ..Default::default() });
    assert_eq!(producer.commit_offset(-1, ""), ErrorCode::NOT_COORDINATOR);
    succeed(|| producer.commit_offset(-1, ""));
}
