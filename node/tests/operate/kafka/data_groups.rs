//! Five members with five data groups, seen from a member that hosts only some of them.
//! `tests/faults/test_placement.py` moves groups.

use std::io::{Read as _, Write as _};

use triune_mq::DELIVER_AT_HEADER;
use triune_mq::testing::wire::*;
use triune_mq::wire::*;

use super::client::{Client, batch, fetch, produce};
use super::transactions::Producer;
use super::{bit_rot, command, connect, share, storage};
use crate::harness::{Cluster, Server, triune, until};

const ELSEWHERE: ErrorCode = ErrorCode::NOT_LEADER_OR_FOLLOWER;

#[test]
fn a_member_serves_its_data_groups_and_points_to_the_others() {
    let cluster = &mut start();
    // Partition P of `wide` is in group 2000 + P.
    let placed = replicas(cluster, "wide");
    let away = placed.iter().position(|members| !members.contains(&0)).unwrap();
    let here = placed.iter().position(|members| members.contains(&0)).unwrap();
    assert!(placed.iter().all(|members| members.len() == 3), "{placed:?}");
    let create = |arguments: &str| command(cluster, &format!("topic create {arguments}"), "");
    create(&format!("t --set triune.group={}", 2000 + away)).unwrap();
    assert!(create("none --set triune.group=2005").unwrap_err().contains("existing data group"));
    assert!(create("safe --set min.insync.replicas=3").unwrap_err().contains("at most 2"));
    let topic = CreatableTopic { name: "four".into(), num_partitions: 1, replication_factor: 4, ..Default::default() };
    let rejected = connect(cluster, 0).call(&CreateTopicsRequest { topics: vec![topic], ..Default::default() });
    assert_eq!(rejected.topics[0].error_code, ErrorCode::INVALID_REPLICATION_FACTOR, "a data group has three copies");

    requests_for_another_members_partition_are_rejected(cluster);
    the_command_line_finds_each_partition(cluster, away);
    a_fetch_treats_each_group_alone(cluster, here, away, &placed);
    offsets_and_records_are_shown_everywhere(cluster, placed[away][0]);
    corruption_is_repaired_from_a_voter(cluster, placed[away][0]);
    a_group_without_a_quorum_stops_only_its_partitions(cluster, away, &placed);
}

fn start() -> Cluster {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 5);
    for member in 0..5 {
        cluster.env(member, "TRIUNE_ZONE", format!("z{member}"));
        cluster.launch(member);
    }
    let endpoint = cluster.endpoints().remove(0);
    let list = || triune(&[&"group", &"list", &"--json", &"--endpoints", &endpoint]).unwrap_or_default();
    let all_run = || connect(&cluster, 0).call(&MetadataRequest::default()).brokers.len() == 5;
    until("all members run", || all_run().then_some(()));
    triune(&[&"group", &"add", &"5", &"--endpoints", &endpoint]).unwrap();
    let probe = || command(&cluster, "topic create probe --set triune.group=2004", "");
    until("the queue has the groups", || probe().ok().or_else(|| command(&cluster, "consume probe", "").ok()));
    command(&cluster, "topic delete probe", "").unwrap();
    command(&cluster, "topic create wide --partitions 5", "").unwrap();
    until("nothing moves", || list().contains(r#""is_balanced":true"#).then_some(()));
    until("all are in sync", || replicas(&cluster, "wide").iter().all(|members| members.len() >= 3).then_some(()));
    cluster
}

/// Returns the members that member 0 names for each partition, with the leader first.
fn replicas(cluster: &Cluster, topic: &str) -> Vec<Vec<usize>> {
    let response = connect(cluster, 0).metadata(topic, false);
    let members = |it: &MetadataResponsePartition| {
        assert_eq!((it.error_code, it.leader_id), (ErrorCode::NONE, it.isr_nodes[0]));
        it.isr_nodes.iter().map(|id| member_of(&response, *id)).collect()
    };
    response.topics[0].partitions.iter().map(members).collect()
}

fn member_of(response: &MetadataResponse, broker_id: i32) -> usize {
    let broker = response.brokers.iter().find(|broker| broker.node_id == broker_id).unwrap();
    broker.rack.as_ref().unwrap()[1..].parse().unwrap()
}

fn requests_for_another_members_partition_are_rejected(cluster: &Cluster) {
    let mut client = connect(cluster, 0);
    assert_eq!(client.produce(&produce("t", batch("lost"))), Err(ELSEWHERE));
    assert_eq!(Producer::new(&cluster.kafka_addrs()[0], "p", 600_000).send("lost"), Err(ELSEWHERE));
    assert_eq!(client.fetch("t", 0, 300_000), Err(ELSEWHERE));
    let topics = vec![ListOffsetsTopic { name: "t".into(), partitions: vec![Default::default()] }];
    let listed = client.call(&ListOffsetsRequest { topics, ..Default::default() });
    assert_eq!(listed.topics[0].partitions[0].error_code, ELSEWHERE);
    let topics = vec![DeleteRecordsTopic { name: "t".into(), partitions: vec![Default::default()] }];
    let deleted = client.call(&DeleteRecordsRequest { topics, timeout_ms: 0 });
    assert_eq!(deleted.topics[0].partitions[0].error_code, ELSEWHERE);
    let topics = vec![TopicPartitions { name: "t".into(), partitions: vec![0] }];
    assert_eq!(client.call(&DescribeProducersRequest { topics }).topics[0].partitions[0].error_code, ELSEWHERE);
    let dirs = client.call(&DescribeLogDirsRequest { topics: None }).results.remove(0);
    assert!(dirs.topics.iter().map(|it| (it.name.as_str(), it.partitions.len())).eq([("t", 0), ("wide", 3)]));
    assert_eq!(share::configure(&mut client, "own", "share.auto.offset.reset", "earliest"), ErrorCode::NONE);
    assert_eq!(share::Consumer::join(client, "outside", "t").fetch(1, 300_000), Err(ELSEWHERE));
}

fn the_command_line_finds_each_partition(cluster: &Cluster, away: usize) {
    let triune = |arguments: &str, input| command(cluster, arguments, input).unwrap();
    triune("produce wide", "a\nb\nc\nd\ne\n");
    assert_eq!(triune("consume wide", ""), "a b c d e");
    triune(&format!("topic create later --set triune.delay.target=t --set triune.group={}", 2000 + away), "");
    triune("produce t", "first\n");
    triune(&format!("produce later -H {DELIVER_AT_HEADER}=1"), "second\n");
    assert_eq!(triune("consume t --follow --count 2", ""), "first second");
    triune("consumer-group reset g t --to earliest", "");
    assert!(triune("consumer-group describe g", "").ends_with("t 0 0 2 2"));
}

fn a_fetch_treats_each_group_alone(cluster: &Cluster, here: usize, away: usize, placed: &[Vec<usize>]) {
    let (mut client, mut request) = (connect(cluster, 0), fetch("wide", 0, 300_000));
    let brokers = client.metadata("wide", false);
    let mut ask = |partitions: [usize; 2], fetch_offset, rack_id| {
        let wanted =
            |it| FetchPartition { partition: it as i32, fetch_offset, ..request.topics[0].partitions[0].clone() };
        request.topics[0].partitions = partitions.map(wanted).into();
        client.call(&FetchRequest { rack_id, ..request.clone() }).responses.remove(0).partitions
    };
    // The local partition has nothing new, and must not delay the error.
    assert!(ask([here, away], 1, String::new()).iter().map(|it| it.error_code).eq([ErrorCode::NONE, ELSEWHERE]));
    assert!(ask([away, here], 0, String::new()).iter().map(|it| it.records.0.len()).eq([0, 1]));

    let hosted = || (0..5).filter(|it| placed[*it].contains(&0));
    let mut pairs = hosted().flat_map(|near| hosted().map(move |far| [near, far]));
    let only_in_first = |[near, far]: [usize; 2]| placed[near].iter().copied().find(|it| !placed[far].contains(it));
    let (pair, zone) = pairs.find_map(|pair| Some((pair, only_in_first(pair)?))).unwrap();
    let fetched = ask(pair, 0, format!("z{zone}"));
    assert_eq!((member_of(&brokers, fetched[0].preferred_read_replica), fetched[0].records.0.len()), (zone, 0));
    assert_eq!((fetched[1].preferred_read_replica, fetched[1].records.0.len()), (-1, 1));
}

fn offsets_and_records_are_shown_everywhere(cluster: &Cluster, voter: usize) {
    assert!(page(cluster, 0, "/topic?name=t").contains("<code>second</code>"));
    assert!(page(cluster, 0, "/consumer-group?id=g").contains("<dt>Lag</dt><dd>2</dd>"));
    assert!(page(cluster, 0, "/search?name=t&text=second&from=1970-01-01T00:00").contains("<code>second</code>"));
    assert!(!page(cluster, 0, "/topic?name=t").contains("<dt>Size</dt><dd>0 B"));
    let mut series = vec![r#"kafka_consumergroup_lag_sum{consumergroup="g",topic="t"} 2"#.to_owned()];
    series
        .extend((0..5).map(|it| format!(r#"kafka_topic_partition_current_offset{{partition="{it}",topic="wide"}} 1"#)));
    let has_all = |text: String| series.iter().all(|line| text.lines().any(|found| found == line));
    until("the leader exports the lag", || (0..5).find(|member| has_all(page(cluster, *member, "/metrics"))));

    let mut consumer = share::Consumer::join(connect(cluster, voter), "inside", "t");
    until("a record is locked", || consumer.fetch(1, 1_000).ok().filter(|records| records == &[(0, 1)]));
    let groups = vec![ShareOffsetsOfGroup { group_id: "own".into(), topics: None }];
    let found = connect(cluster, 0).call(&DescribeShareGroupOffsetsRequest { groups }).groups.remove(0);
    assert_eq!((found.topics[0].partitions[0].start_offset, found.topics[0].partitions[0].lag), (0, 2));
    until("a member without a replica shows the share group's lag and its age", || {
        let text = page(cluster, 0, "/consumer-group?id=own");
        (text.contains("<dt>Lag</dt><dd>2</dd>") && text.contains("<dt>Age of the lag</dt>")).then_some(())
    });
}

pub(super) fn page(cluster: &Cluster, member: usize, path: &str) -> String {
    let (mut stream, mut text) = (Client::connect(&cluster.admin_addrs()[member]).0, String::new());
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    stream.read_to_string(&mut text).unwrap();
    text
}

fn corruption_is_repaired_from_a_voter(cluster: &mut Cluster, voter: usize) {
    // Bytes in a segment file count only after the commit that follows them. A later flush shows that it has completed.
    for value in ["to be damaged", "flushed later"] {
        command(cluster, "produce t", value).unwrap();
        let has_it = |path| std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(value));
        until("the voter has flushed", || storage::segments(cluster, voter).into_iter().any(has_it).then_some(()));
    }
    cluster.kill(voter);
    bit_rot::flip_record(cluster, voter, "to be damaged", 1);
    cluster.launch(voter);
    until("the scrub has repaired it", || cluster.log_text(voter).contains("repaired corrupt").then_some(()));
    assert_eq!(storage::read(&mut connect(cluster, voter), "t", 4)[2], "to be damaged");
}

fn a_group_without_a_quorum_stops_only_its_partitions(cluster: &mut Cluster, away: usize, placed: &[Vec<usize>]) {
    // The survivor also has a group that keeps its quorum.
    let keeps_quorum = |survivor: usize, group: usize| {
        placed[group].contains(&survivor) && placed[group].iter().any(|member| !placed[away].contains(member))
    };
    let find = |survivor: &usize| Some((*survivor, (0..5).find(|group| keeps_quorum(*survivor, *group))?));
    let (survivor, healthy) = placed[away].iter().find_map(find).unwrap();
    // Like kafkajs, this client has a connection only for Fetches.
    let mut fetcher = connect(cluster, survivor);
    until("the survivor has the records", || fetcher.fetch("t", 3, 0).ok().filter(|it| !it.is_empty()));
    placed[away].iter().filter(|member| **member != survivor).for_each(|member| cluster.kill(*member));
    assert_eq!(until("it is told to look for its coordinator", || fetcher.fetch("t", 3, 0).err()), ELSEWHERE);
    until("it reads again", || fetcher.fetch("t", 3, 0).ok());

    let mut client = connect(cluster, survivor);
    client.call(&ApiVersionsRequest::default());
    assert_eq!(until("the group is given up", || client.fetch("t", 4, 100).err()), ELSEWHERE);
    assert_eq!(replicas(cluster, "t"), [[survivor]]);
    assert_eq!(client.metadata("t", false).topics[0].partitions[0].offline_replicas.len(), 2);
    assert_eq!(client.fetch("t", 3, 0).unwrap(), ["flushed later"]);
    assert_eq!(client.produce(&produce("t", batch("refused"))), Err(ELSEWHERE));

    until("group 0 serves", || command(cluster, "consumer-group list", "").ok());
    until("the other group serves", || command(cluster, &format!("consume wide --partition {healthy}"), "").ok());
    command(cluster, &format!("topic create new --set triune.group={}", 2000 + healthy), "").unwrap();
    assert_eq!(client.produce(&produce("new", batch("stored"))), Ok(0));
    assert_eq!(client.fetch("new", 1, 0), Ok(vec![]));
    assert!(page(cluster, 0, "/topic?name=t").contains("<code>first</code>"));

    // A transaction for the stopped group is rejected before its decision. Other transactions do not queue behind it.
    crate::runtime().block_on(async {
        let channel = crate::channel(&cluster.endpoints()[survivor]);
        let rejected = crate::put(&channel, ".triune/mq/t//k", b"refused").await.unwrap_err();
        assert_eq!(rejected.message(), "etcdserver: no leader");
        crate::put(&channel, ".triune/mq/new//k", b"published").await.unwrap();
    });
}
