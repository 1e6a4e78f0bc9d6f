//! Clients that request too much or do not read, and the metrics that show it.

use std::io::{Read as _, Write as _};

use triune_mq::wire::*;
use triune_mq::{Batch, Sequence};

use super::client::{Client, batch, fetch, produce, record, values};
use crate::harness::{Cluster, Server, until};

struct Member {
    cluster: Cluster,
    at: usize,
}

impl Member {
    fn connect(&self) -> Client {
        super::connect(&self.cluster, self.at)
    }

    fn metric(&self, name: &str) -> usize {
        self.find_metric(name).expect(name)
    }

    fn page(&self) -> String {
        let (mut http, mut page) = (Client::connect(&self.cluster.endpoints()[self.at]).0, String::new());
        http.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        http.read_to_string(&mut page).unwrap();
        page
    }

    fn find_metric(&self, name: &str) -> Option<usize> {
        let page = self.page();
        page.lines().find_map(|line| line.strip_prefix(&format!("triune_{name} "))?.trim_end_matches(".0").parse().ok())
    }
}

#[test]
fn one_client_cannot_exhaust_or_block_the_port() {
    // The port's share of this holds 16 responses of 16 MB.
    let (cluster, _) = crate::redis::one_member(&["--limit-override=node.response_bytes_max=330MiB"]);
    let member = &Member { cluster, at: 0 };
    let client = &mut member.connect();
    client.create("t");
    metrics_follow_the_traffic(member, client);
    a_large_fetch_does_not_stay_in_memory(client);
    one_request_deletes_more_topics_than_one_entry_may(client);
    unread_responses_are_bounded_and_block_nobody(member, client);
    a_consumer_that_does_not_read_holds_one_response(member, client);
}

fn metrics_follow_the_traffic(member: &Member, client: &mut Client) {
    let wide =
        CreatableTopic { name: "wide".into(), num_partitions: 5_000, replication_factor: -1, ..Default::default() };
    client.call(&CreateTopicsRequest { topics: vec![wide], ..Default::default() });
    let producer_id = client.call(&InitProducerIdRequest::default()).producer_id;
    let batch = Batch::build(&vec![record(vec![0; 50_000]); 3], Some(Sequence { producer_id, epoch: 0, first: 0 }));
    client.produce(&produce("t", batch.bytes().clone())).unwrap();
    (0..2).for_each(|_| drop(client.fetch("t", 0, 0)));
    member.connect().0.write_all(b"garbage").unwrap();
    for (name, expected) in [
        ("mq_topics", 2),
        ("mq_partitions", 5_001),
        ("mq_producer_states", 1),
        ("mq_records_total", 3),
        ("mq_stored_bytes", batch.bytes().len()),
        ("mq_unwritten_bytes", 0),
        ("kafka_bad_requests_total", 1),
        ("kafka_connections", 1),
    ] {
        until(&format!("{name} is {expected}"), || (member.metric(name) == expected).then_some(()));
    }
    let traffic = ["kafka_received_bytes_total", "kafka_sent_bytes_total"].map(|name| member.metric(name));
    assert_eq!(traffic.map(|bytes| bytes / batch.bytes().len()), [1, 2]);
}

fn a_large_fetch_does_not_stay_in_memory(client: &mut Client) {
    let mut request = fetch("wide", 0, 300_000);
    let twice = (0..10_000).map(|n| FetchPartition { partition: n / 2, ..Default::default() });
    request.topics[0].partitions = twice.collect();
    assert_eq!(client.call(&request).responses[0].partitions.len(), 5_000);
}

fn one_request_deletes_more_topics_than_one_entry_may(client: &mut Client) {
    let topic_names = (0..1_000).map(|n| format!("t{n}")).chain(["wide".into()]).collect();
    let responses = client.call(&DeleteTopicsRequest { topics: Vec::new(), topic_names, timeout_ms: 0 }).responses;
    let deleted = responses.iter().filter(|response| response.error_code == ErrorCode::NONE);
    assert_eq!(deleted.map(|response| response.name.as_deref()).collect::<Vec<_>>(), [Some("wide")]);
}

fn unread_responses_are_bounded_and_block_nobody(member: &Member, client: &mut Client) {
    client.create("large");
    let megabyte = produce("large", batch(vec![0; 1_000_000]));
    (0..16).for_each(|offset| assert_eq!(client.produce(&megabyte), Ok(offset)));
    let mut request = fetch("large", 0, 0);
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    let stalled = [(); 16].map(|()| {
        let mut client = member.connect();
        client.send(&request);
        client.0.peek(&mut [0]).unwrap();
        client
    });
    let mut count = || values(client.call(&request)).unwrap().len();
    assert_eq!((count(), member.metric("kafka_shortened_fetches_total")), (1, 1));
    drop(stalled);
    until("responses are large again", || (count() == 16).then_some(()));
}

fn a_consumer_that_does_not_read_holds_one_response(member: &Member, client: &mut Client) {
    let (runtime, endpoint) = (crate::runtime(), &member.cluster.endpoints()[member.at]);
    let resident_mib = || {
        runtime.block_on(crate::monitoring::metric(endpoint, "process_resident_memory_bytes")).unwrap() as usize >> 20
    };
    let (before_mib, mut request) = (resident_mib(), fetch("large", 15, 0));
    request.topics[0].partitions[0].partition_max_bytes = 1 << 20;
    let answered = || member.metric("kafka_request_duration_seconds_count{api=\"Fetch\"}");
    let answered_before = answered();
    let _stalled = [(); 32].map(|()| {
        let mut client = member.connect();
        (0..100).for_each(|_| client.send(&request));
        client.0.peek(&mut [0]).unwrap();
        client
    });
    // The connections are served round-robin, so the others have had the chance to run all their requests.
    (0..100).for_each(|_| assert_eq!(values(client.call(&request)).unwrap().len(), 1));
    // The sockets' buffers hold a few responses each. Responses from memory share their bytes, so count them too.
    assert!(answered() - answered_before < 100 + 32 * 50, "requests are served although nobody reads");
    let grown_mib = resident_mib().saturating_sub(before_mib);
    assert!(grown_mib < 4 * 32, "3,200 unread responses of 1 MB take {grown_mib} MiB");
}

#[test]
fn a_bad_partition_does_not_hold_back_the_others() {
    let (mut cluster, leader) = super::start();
    let mut client = super::connect(&cluster, leader);
    client.produce(&produce("t", batch("kept"))).unwrap();
    let mut request = fetch("t", 0, 0);
    request.topics.extend(fetch("missing", 0, 0).topics);
    let mut code_of_missing = || {
        let response = client.call(&request);
        assert_eq!(values(response.clone()).unwrap(), ["kept"]);
        response.responses[1].partitions[0].error_code
    };
    until("the error is confirmed", || (code_of_missing() == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION).then_some(()));
    (1..3).for_each(|other| cluster.kill((leader + other) % 3));
    until("no quorum confirms it", || (code_of_missing() == ErrorCode::NOT_LEADER_OR_FOLLOWER).then_some(()));
}

#[test]
fn producers_that_have_ended_never_lock_out_a_new_one() {
    let flags = [
        "--mq-partitions-max=1000",
        "--limit-override=mq.producer_states_max=100",
        "--limit-override=kafka.large_requests_bytes_max=3MiB",
    ];
    let (cluster, leader) = super::start_with(Server::Triune { disk: "real" }, &flags);
    let member = &Member { cluster, at: (leader + 1) % 3 };
    let client = &mut member.connect();
    let level = |name: &str, limit: &str| member.find_metric(&format!("limit_{name}{{limit=\"{limit}\"}}"));
    let flags_are_logged = || level("max", "mq.partitions_max").filter(|max| *max == 1_000);
    until("the limits are logged", flags_are_logged);
    client.create("crowded");
    let first_batch_of_a_new_producer = |client: &mut Client, topic| {
        let sequence =
            Sequence { producer_id: client.call(&InitProducerIdRequest::default()).producer_id, epoch: 0, first: 0 };
        produce(topic, Batch::build(&[record("x")], Some(sequence)).bytes().clone())
    };
    let early = first_batch_of_a_new_producer(client, "t");
    assert_eq!(client.produce(&early), Ok(0));
    for number in 0..110 {
        let request = first_batch_of_a_new_producer(client, "crowded");
        assert_eq!(client.produce(&request), Ok(number));
    }
    let late = first_batch_of_a_new_producer(client, "t");
    assert_eq!([client.produce(&late), client.produce(&late)], [Ok(1), Ok(1)]);
    until("the evictions are counted", || (member.metric("mq_evicted_producer_states_total") == 12).then_some(()));
    assert_eq!((member.metric("mq_producer_states"), level("used", "mq.producer_states_max")), (100, None));

    client.0.write_all(&[&(3_u32 << 20).to_be_bytes()[..], &vec![0; 5 << 19]].concat()).unwrap();
    until("the request counts", || (level("used", "kafka.large_requests_bytes_max")? == 3 << 20).then_some(()));
    assert_eq!(member.connect().produce(&late), Ok(1));
}

#[test]
fn abandoned_consumer_groups_cost_only_detail_in_the_metrics() {
    let member = &Member { cluster: super::start_single_member(), at: 0 };
    let client = &mut member.connect();
    // Each list, of partitions and of committed offsets, is longer than a page and than the limit on series.
    for name in ["a", "b", "c"] {
        let wide =
            CreatableTopic { name: name.into(), num_partitions: 10_000, replication_factor: -1, ..Default::default() };
        client.call(&CreateTopicsRequest { topics: vec![wide], ..Default::default() });
    }
    client.produce(&produce("t", batch("unread"))).unwrap();
    let mut commit = |group_id: &str, topic: &str, count| {
        let partitions =
            (0..count).map(|partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() });
        let topic = OffsetCommitRequestTopic { name: topic.into(), partitions: partitions.collect(), topic_id: 0 };
        let request = OffsetCommitRequest { group_id: group_id.into(), topics: vec![topic], ..Default::default() };
        assert_eq!(client.call(&request).topics[0].partitions[0].error_code, ErrorCode::NONE);
    };
    commit("abandoned-1", "a", 10_000);
    commit("abandoned-2", "c", 10_000);
    commit("payments", "t", 1);

    let page = until("the lag is exported", || Some(member.page()).filter(|page| page.contains("lag_truncated 0")));
    for line in [
        r#"kafka_consumergroup_lag_sum{consumergroup="payments",topic="t"} 1"#,
        r#"kafka_consumergroup_lag_sum{consumergroup="abandoned-2",topic="c"} 0"#,
        r#"kafka_consumergroup_members{consumergroup="payments"} 0"#,
        r#"kafka_topic_partitions{topic="t"} 1"#,
        "triune_mq_lag_omitted_partitions 10002",
    ] {
        assert!(page.lines().any(|found| found == line), "{line} is missing");
    }
    assert_eq!(page.lines().filter(|line| line.starts_with("kafka_consumergroup_lag{")).count(), 20_000);
}
