//! The Kafka port of three processes: elections, a lagging member, a full disk, and the command line.

mod admin;
mod bit_rot;
mod catch_up;
mod cleanup;
pub mod client;
mod corruption;
mod data_groups;
mod delays;
mod deleted;
mod known_bugs;
mod large;
mod late;
mod limits;
mod protocol;
mod security;
mod settings;
mod share;
mod spread;
mod storage;
mod tiered;
mod tools;
pub mod transactions;

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use triune_kv::pb::etcdserverpb::AlarmRequest;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_mq::wire::*;

use self::client::{Client, batch, fetch, produce, values};
use crate::harness::{Cluster, Server, until};

/// Returns a cluster with the topic `t`, and its leader.
fn start() -> (Cluster, usize) {
    start_with(Server::Triune { disk: "real" }, &[])
}

fn start_with(server: Server, flags: &[&'static str]) -> (Cluster, usize) {
    with_topic(Cluster::start_with(server, flags))
}

/// Like [`start`], with the topic in a data group. The leader is that of group 0.
fn start_with_data_group() -> (Cluster, usize) {
    with_topic(Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 1, &[]))
}

fn with_topic(cluster: Cluster) -> (Cluster, usize) {
    let leader = until("all members name one leader", || {
        let named = [0, 1, 2].map(|member| named_leader(&cluster, member));
        (named == [named[0]; 3]).then_some(named[0])
    });
    connect(&cluster, leader).create("t");
    (cluster, leader)
}

/// Returns a single member with the topic `t`, for requests that keep an unoptimised member busy for long. With idle
/// peers it would count as degraded, and redirect its clients.
fn start_single_member() -> Cluster {
    let (cluster, _) = crate::redis::one_member(&[]);
    connect(&cluster, 0).create("t");
    cluster
}

fn set_nospace_alarm(endpoint: &str, is_active: bool) {
    let request = AlarmRequest { action: if is_active { 1 } else { 2 }, member_id: 1, alarm: 1 };
    crate::runtime().block_on(async { MaintenanceClient::new(crate::channel(endpoint)).alarm(request).await.unwrap() });
}

fn connect(cluster: &Cluster, member: usize) -> Client {
    Client::connect(&cluster.kafka_addrs()[member])
}

/// Runs `triune`, and returns the words of its output or of its error.
pub fn command(cluster: &Cluster, arguments: &str, input: &str) -> Result<String, String> {
    let brokers = format!("--brokers=127.0.0.1:1,{}", cluster.kafka_addrs()[0]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_triune"));
    command.args(arguments.split(' ')).arg(&brokers);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let words = |bytes| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
    if output.status.success() { Ok(words(&output.stdout)) } else { Err(words(&output.stderr)) }
}

fn named_leader(cluster: &Cluster, member: usize) -> usize {
    let response = connect(cluster, member).call(&MetadataRequest::default());
    let leader = response.brokers.iter().find(|broker| broker.node_id == response.controller_id).unwrap();
    cluster.kafka_addrs().iter().position(|addr| *addr == format!("{}:{}", leader.host, leader.port)).unwrap()
}

#[test]
fn requests_and_a_rebalance_continue_through_the_leaders_death() {
    let (mut cluster, leader) = start();
    let survivor = (leader + 1) % 3;
    let (mut first, mut second) = (connect(&cluster, survivor), connect(&cluster, (leader + 2) % 3));
    let (first_join, second_join) = (first.new_member(600_000), second.new_member(0));
    let member = first.call(&first_join);
    second.send(&second_join);
    let rebalancing = || (first.heartbeat(&member) == ErrorCode::REBALANCE_IN_PROGRESS).then_some(());
    until("the rebalance has begun", rebalancing);

    cluster.kill(leader);
    assert_ne!(named_leader(&cluster, survivor), leader);
    assert_eq!(first.fetch("t", 0, 0), Ok(vec![]));
    assert_eq!(first.produce(&produce("t", batch("held"))), Ok(0));
    // The short timeout lets the new leader remove the members, because they never send SyncGroup.
    let member = first.call(&JoinGroupRequest { rebalance_timeout_ms: 100, ..first_join });
    assert_eq!((member.generation_id, member.members.len()), (2, 2));
    assert_eq!(second.receive::<JoinGroupRequest>().1.generation_id, 2);
    until("the member expires", || (first.heartbeat(&member) == ErrorCode::UNKNOWN_MEMBER_ID).then_some(()));
}

#[test]
fn a_lagging_member_does_not_report_a_valid_offset_as_out_of_range() {
    let (cluster, leader) = start();
    let lagging = (leader + 1) % 3;
    let mut client = connect(&cluster, lagging);
    client.create("t");
    cluster.pause(lagging);
    // This request is also too large for one log entry.
    let mut request = produce("t", batch(vec![7; 800_000]));
    request.topic_data = vec![request.topic_data[0].clone(); 3];
    let responses = connect(&cluster, leader).call(&request).responses;
    assert!(responses.iter().map(|topic| topic.partition_responses[0].base_offset).eq(0..3));

    client.send(&fetch("t", 2, 300_000));
    cluster.resume(lagging);
    assert_eq!(values(client.receive::<FetchRequest>().1).map(|values| values.len()), Ok(1));
}

#[test]
#[ignore = "seconds: .ci/long has it"]
fn a_member_that_is_cut_off_sends_its_clients_elsewhere() {
    let (mut cluster, alone) = start();
    let mut client = connect(&cluster, alone);
    let join = client.new_member(600_000);
    let member = client.call(&join);
    until("all brokers are listed", || (client.metadata("t", false).brokers.len() == 3).then_some(()));
    (1..3).for_each(|other| cluster.kill((alone + other) % 3));
    assert_eq!(client.heartbeat(&member), ErrorCode::NONE);
    assert_eq!(until("Fetch fails", || client.fetch("t", 0, 500).err()), ErrorCode::NOT_LEADER_OR_FOLLOWER);
    assert_eq!(client.heartbeat(&member), ErrorCode::NOT_COORDINATOR);
    until("another member is named", || (named_leader(&cluster, alone) != alone).then_some(()));
    cluster.launch((alone + 1) % 3);
    until("Fetch works again", || client.fetch("t", 0, 0).ok());
}

#[test]
fn the_nospace_alarm_stops_producers_but_not_consumers() {
    let (cluster, leader) = start();
    let mut client = connect(&cluster, leader);
    client.produce(&produce("t", batch("kept"))).unwrap();
    let endpoint = &cluster.endpoints()[leader];
    set_nospace_alarm(endpoint, true);
    assert_eq!(client.produce(&produce("t", batch("refused"))), Err(ErrorCode::KAFKA_STORAGE_ERROR));
    let before_v4 = client.call_in_version(3, &produce("t", batch("refused")));
    assert_eq!(before_v4.responses[0].partition_responses[0].error_code, ErrorCode::NOT_LEADER_OR_FOLLOWER);
    assert_eq!(client.fetch("t", 0, 0).unwrap(), ["kept"]);
    let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions: vec![Default::default()] }];
    let committed = client.call(&OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() });
    assert_eq!(committed.topics[0].partitions[0].error_code, ErrorCode::NONE);
    client.call(&DeleteTopicsRequest { topics: Vec::new(), topic_names: vec!["t".into()], timeout_ms: 0 });
    assert_eq!(client.call(&OffsetFetchRequest { group_id: "g".into(), ..Default::default() }).topics, []);

    let (mut http, mut page) = (Client::connect(endpoint).0, String::new());
    http.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    http.read_to_string(&mut page).unwrap();
    assert!(page.contains("triune_kafka_errors_total{error=\"KAFKA_STORAGE_ERROR\"} 2\n"), "{page}");
    assert!(page.contains("triune_kafka_request_duration_seconds_count{api=\"Produce\"} 3\n"), "{page}");
}

#[test]
fn the_command_line_creates_produces_and_consumes() {
    let (cluster, _) = start();
    let triune = |arguments, input| command(&cluster, arguments, input);
    triune("topic create orders --partitions 2", "").unwrap();
    assert!(triune("topic create orders", "").unwrap_err().contains("already exists"));
    assert_eq!(triune("topic list", "").unwrap(), "TOPIC PARTITIONS orders 2 t 1");
    triune("produce orders", "a\nb\nc\n").unwrap();
    triune("produce orders --partition 1 --key-separator =", "k=d\nk=e").unwrap();
    assert_eq!(triune("consume orders", "").unwrap(), "a c b d e");
    assert_eq!(triune("consume orders --partition 1 --offset -1 --key-separator :", "").unwrap(), "k:e");
    assert_eq!(triune("consume orders --follow --count 1", "").unwrap(), "a");
    assert!(triune("topic describe orders", "").unwrap().ends_with(" 0 0 3"));
    triune("topic delete orders", "").unwrap();
    assert!(triune("consume orders", "").unwrap_err().contains("does not exist"));
}
