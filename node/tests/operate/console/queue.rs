//! The pages of a topic and of a consumer group, and the search for records.

use std::fs;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use triune_mq::wire::{ErrorCode, JoinGroupRequest, SyncGroupRequest, SyncGroupRequestAssignment};
use triune_mq::{Batch, RawRecord};

use super::{ESCAPED, MARKUP, add_user, column, link, page, page_of, stat, status};
use crate::harness::{Cluster, triune, until};
use crate::kafka::client::{Client, batch, produce, record};
use crate::kafka::transactions::Producer;
use crate::records::{command, secured_member};
use crate::redis::{Redis, one_member};

/// Starts a member with the topic `t`, which has three partitions.
fn member_with_topic() -> (Cluster, Client) {
    let (mut cluster, _) = one_member(&[]);
    cluster.await_ready(0);
    command(&cluster, 0, "topic create t --partitions=3").unwrap();
    let kafka = Client::connect(&cluster.kafka_addrs()[0]);
    (cluster, kafka)
}

fn append(kafka: &mut Client, partition: i32, records: &[RawRecord]) {
    let mut request = produce("t", Batch::build(records, None).bytes().clone());
    request.topic_data[0].partition_data[0].index = partition;
    kafka.produce(&request).unwrap();
}

/// Follows a search to its end. Returns the matches of each step, as `partition@offset`.
fn steps(cluster: &Cluster, query: &str) -> Vec<Vec<String>> {
    let mut next = Some(format!("?name=t&{query}"));
    let mut steps = Vec::new();
    while let Some(query) = next {
        let page = page(cluster, &format!("/search{query}"));
        let places = column(&page, "Partition").into_iter().zip(column(&page, "Offset"));
        steps.push(places.map(|(partition, offset)| format!("{partition}@{offset}")).collect());
        next = link(&page, "Continue");
        assert_eq!(next.is_none(), page.contains("The search is complete."), "{page}");
    }
    steps
}

#[test]
fn a_search_finds_records_in_all_partitions_by_key_text_and_time() {
    let (cluster, mut kafka) = member_with_topic();
    for partition in 0..3 {
        let order = |second: i64| RawRecord {
            timestamp_ms: second * 1_000 + 500,
            key: Some(format!("order-{partition}{second}").into()),
            headers: vec![(MARKUP.into(), Some(format!("trace-{second}").into()))],
            ..record(format!(r#"{{"note":"{MARKUP}","item":"sku{partition}{second}"}}"#))
        };
        append(&mut kafka, partition, &[order(0), order(1), order(2)]);
        // This record is late.
        append(&mut kafka, partition, &[order(9), order(1)]);
    }

    let found = |query| steps(&cluster, query).concat().join(" ");
    assert_eq!(found("key=order-22"), "2@2");
    assert_eq!(found("key=order-2"), "");
    assert_eq!(found("text=order-10"), "1@0");
    assert_eq!(found("text=sku11"), "1@1 1@4");
    assert_eq!(found("text=trace-9"), "0@3 1@3 2@3");
    assert_eq!(found("from=1970-01-01T00:00:01&until=1970-01-01T00:00:01"), "0@1 0@4 1@1 1@4 2@1 2@4");
    assert_eq!(found("from=1970-01-01T00:00:02&text=sku0"), "0@2 0@3");
    assert_eq!(found("from=1970-01-01T00:01"), "");
    assert_eq!(status(&page(&cluster, "/search?name=t&from=yesterday")), "400");
    let formatted = format!("<pre>{{\n  &quot;note&quot;: &quot;{ESCAPED}&quot;,\n");
    assert!(page(&cluster, "/search?name=t&key=order-22").contains(&formatted));
}

#[test]
fn a_value_is_found_as_it_is_shown_and_a_long_key_or_header_opens_whole() {
    let (cluster, mut kafka) = member_with_topic();
    let [key, header] = ["k", "h"].map(|letter| letter.repeat(5_000));
    append(&mut kafka, 0, &[RawRecord { key: Some(key.clone().into()), ..record(r"a \xdeadbeef") }]);
    append(&mut kafka, 1, &[RawRecord { headers: vec![("name".into(), Some(header.clone().into()))], ..record("b") }]);
    assert_eq!(steps(&cluster, "text=%5Cxdeadbeef").concat(), ["0@0"]);
    for (partition, expected) in [key, header].iter().enumerate() {
        let query = link(&page(&cluster, &format!("/topic?name=t&partition={partition}")), "Open").unwrap();
        assert!(page(&cluster, &format!("/value{query}")).ends_with(&format!("\r\n\r\n{expected}")));
    }
}

#[test]
fn each_step_of_a_search_is_bounded_and_the_next_misses_nothing() {
    let (cluster, mut kafka) = member_with_topic();
    let keyed = |key: &'static str, value: Bytes| RawRecord { key: Some(key.into()), ..record(value) };
    append(&mut kafka, 0, &vec![keyed("many", Bytes::new()); 120]);
    append(&mut kafka, 1, &[keyed("rare", Bytes::new())]);
    // This is more than the 16 MiB of a step.
    for _ in 0..20 {
        append(&mut kafka, 1, &[keyed("large", vec![b'x'; 1_000_000].into())]);
    }
    append(&mut kafka, 2, &[keyed("rare", Bytes::new())]);

    let many = steps(&cluster, "key=many");
    assert!(many.iter().all(|matches| matches.len() <= 50), "{many:?}");
    assert_eq!(many.concat(), Vec::from_iter((0..120).map(|offset| format!("0@{offset}"))));
    let rare = steps(&cluster, "key=rare");
    assert!(rare.iter().all(|matches| matches.len() <= 1), "one step has read all of partition 1: {rare:?}");
    assert_eq!(rare.concat(), ["1@0", "2@0"]);
}

#[test]
fn a_search_does_not_claim_to_be_complete_if_it_could_not_read() {
    let (cluster, mut kafka) = member_with_topic();
    Producer::new(&cluster.kafka_addrs()[0], "p", 600_000).send("open").unwrap();
    append(&mut kafka, 0, &[record("behind")]);
    let blocked = page(&cluster, "/search?name=t&text=behind");
    assert!(blocked.contains("Open transactions hide") && !blocked.contains("is complete"), "{blocked}");
    assert!(page(&cluster, "/search?name=__triune_audit").contains("is a view"));
}

#[test]
fn a_topic_has_its_size_rate_and_consumers_and_a_consumer_group_its_assignments() {
    let (cluster, mut kafka) = member_with_topic();
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    append(
        &mut kafka,
        1,
        &[RawRecord { timestamp_ms: now_ms - 5 * 3_600_000 - 60_000, ..record(vec![b'x'; 20 << 10]) }],
    );
    command(&cluster, 0, "consumer-group reset g t --to=earliest").unwrap();
    let join = JoinGroupRequest { protocol_type: "consumer".into(), ..kafka.new_member(60_000) };
    let joined = kafka.call(&join);
    // Version 0, the partitions 0, 1 and 7 of `t`, and no user data.
    let assignment = b"\0\0\0\0\0\x01\0\x01t\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\0\x07\0\0\0\0"[..].into();
    let sync = SyncGroupRequest {
        group_id: "g".into(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        assignments: vec![SyncGroupRequestAssignment { member_id: joined.member_id, assignment }],
        ..Default::default()
    };
    assert_eq!(kafka.call(&sync).error_code, ErrorCode::NONE);

    let group = page(&cluster, "/consumer-group?id=g");
    assert_eq!([stat(&group, "State"), stat(&group, "Lag")], ["Stable", "1"]);
    assert_eq!(stat(&group, "Age of the lag"), "5 h");
    assert_eq!(column(&group, "Age"), ["5 h", "", ""]);
    assert_eq!(column(&group, "Assigned partitions"), ["t 0-1, 7"]);
    assert_eq!(column(&group, "Consumer"), ["test", "test", ""]);
    let topic = page(&cluster, "/topic?name=t");
    assert_eq!(column(&topic, "Size"), ["0 B", "20 KiB", "0 B"]);
    assert_eq!(column(&topic, "Consumer group"), ["g"]);
    assert!(topic.contains("cleanup.policy=delete"));
    until("the rate shows", || {
        kafka.produce(&produce("t", batch("more"))).unwrap();
        stat(&page(&cluster, "/topic-activity?name=t"), "Records per second").parse().ok().filter(|it: &f64| *it > 0.0)
    });
}

#[test]
fn a_topic_opens_with_the_newest_records_of_all_partitions() {
    let (cluster, mut kafka) = member_with_topic();
    let numbered = |number: i64| RawRecord { timestamp_ms: number * 1_000, ..record(number.to_string()) };
    for partition in 0..3 {
        append(&mut kafka, partition, &Vec::from_iter((i64::from(partition)..90).step_by(3).map(numbered)));
    }
    let topic = page(&cluster, "/topic?name=t");
    assert_eq!(column(&topic, "Value"), Vec::from_iter((70..90).rev().map(|number| number.to_string())));
    assert!(!topic.contains("may be missing"), "{topic}");

    for _ in 0..3 {
        append(&mut kafka, 1, &[record(vec![b'x'; 900_000])]);
    }
    assert!(page(&cluster, "/topic?name=t").contains("may be missing"));
}

#[test]
fn pages_and_counts_leave_out_the_gap_of_a_restore() {
    let (mut cluster, mut kafka) = member_with_topic();
    let numbered = |numbers: std::ops::Range<i32>| Vec::from_iter(numbers.map(|number| record(number.to_string())));
    append(&mut kafka, 0, &numbered(0..30));
    let file = cluster.dir().join("backup");
    command(&cluster, 0, &format!("backup {}", file.display())).unwrap();
    cluster.kill(0);
    fs::remove_dir_all(cluster.data(0)).unwrap();
    triune(&[&"restore", &file, &"--data-dir", &cluster.data(0)]).unwrap();
    cluster.launch(0);
    cluster.await_ready(0);
    append(&mut Client::connect(&cluster.kafka_addrs()[0]), 0, &numbered(30..35));

    let texts = |numbers: std::ops::Range<i32>| Vec::from_iter(numbers.map(|number| number.to_string()));
    let merged = column(&page(&cluster, "/topic?name=t"), "Value");
    assert_eq!(Vec::from_iter(merged.into_iter().rev()), texts(15..35));
    let newest = page(&cluster, "/topic?name=t&partition=0");
    assert_eq!(column(&newest, "Retained offsets"), ["35", "0", "0"]);
    assert_eq!(column(&newest, "Value"), texts(15..35));
    let earlier = page(&cluster, &format!("/topic{}", link(&newest, "Earlier").unwrap()));
    assert_eq!((column(&earlier, "Value"), link(&earlier, "Earlier")), (texts(0..15), None));
    assert_eq!(steps(&cluster, "text=3").concat().len(), 8);
}

#[test]
fn records_need_the_permission_to_read_and_members_the_permission_to_describe() {
    let cluster = secured_member(&[]);
    add_user(&cluster, "anna", &[".triune/mq/t", ".triune/group/g"]);
    add_user(&cluster, "monitor", &[]);
    add_user(&cluster, "nobody", &[]);
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    assert!(redis.call("AUTH root hunter2;MULTI;MQ.PRODUCE t 1 socks;EXEC").contains("*1"));
    command(&cluster, 0, "consumer-group reset g t --to=earliest --user=root:hunter2").unwrap();

    let statuses = |path| ["anna", "monitor", "nobody"].map(|user| status(&page_of(&cluster, user, path)).to_owned());
    assert_eq!(statuses("/search?name=t"), ["200", "403", "403"]);
    assert_eq!(statuses("/search?name=missing"), ["403"; 3]);
    assert_eq!(statuses("/topic?name=t"), ["200", "200", "403"]);
    assert_eq!(statuses("/topic-activity?name=t"), ["200", "200", "404"]);
    assert_eq!(statuses("/consumer-group?id=g"), ["200", "200", "404"]);
    for (user, is_allowed) in [("anna", true), ("monitor", false)] {
        assert_eq!(page_of(&cluster, user, "/topic?name=t").contains("socks"), is_allowed);
        assert_eq!(page_of(&cluster, user, "/consumer-group?id=g").contains("No active members"), is_allowed);
    }
}
