//! Share groups on the wire, with the partition, the dead-letter topic and the share group in three replicated groups.

use std::ops::RangeInclusive;

use triune_mq::testing::wire::*;
use triune_mq::wire::*;

use super::client::{Client, batch, fetch, produce};
use super::data_groups::page;
use super::{command, connect, set_nospace_alarm};
use crate::harness::{Cluster, Server, until};

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;

/// A member of the group `own` that fetches partition 0 of one topic.
pub(super) struct Consumer {
    client: Client,
    id: String,
    topic_id: u128,
    epoch: i32,
}

impl Consumer {
    pub(super) fn join(mut client: Client, id: &str, topic: &str) -> Self {
        let assignment = until("the member has joined", || client.call(&heartbeat("own", id, 0, topic)).assignment);
        Self { client, id: id.into(), topic_id: assignment.topic_partitions[0].topic_id, epoch: 0 }
    }

    pub(super) fn fetch(&mut self, max_records: i32, max_wait_ms: i32) -> Result<Vec<(i64, i16)>, ErrorCode> {
        let mut response = self.client.call(&ShareFetchRequest {
            group_id: Some("own".into()),
            member_id: Some(self.id.clone()),
            share_session_epoch: self.epoch,
            max_wait_ms,
            max_records,
            share_acquire_mode: 1,
            topics: self.topics(Vec::new()),
            ..Default::default()
        });
        response.error_code.into_result()?;
        self.epoch += 1;
        let partition = response.responses[0].partitions.remove(0);
        partition.error_code.into_result()?;
        assert_eq!(partition.records.0.is_empty(), partition.acquired_records.is_empty());
        let each = |it: &AcquiredRecords| (it.first_offset..=it.last_offset).zip(std::iter::repeat(it.delivery_count));
        Ok(partition.acquired_records.iter().flat_map(each).collect())
    }

    pub(super) fn next(&mut self, max_records: i32) -> Vec<(i64, i16)> {
        until("records arrive", || self.fetch(max_records, 1_000).ok().filter(|records| !records.is_empty()))
    }

    fn acknowledge(&mut self, offsets: RangeInclusive<i64>, types: &[i8]) -> ErrorCode {
        let (first_offset, last_offset) = offsets.into_inner();
        let batch = AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types.into() };
        let response = self.client.call(&ShareAcknowledgeRequest {
            group_id: Some("own".into()),
            member_id: Some(self.id.clone()),
            share_session_epoch: self.epoch,
            is_renew_ack: false,
            topics: self.topics(vec![batch]),
        });
        self.epoch += i32::from(response.error_code == ErrorCode::NONE);
        response.responses.first().map_or(response.error_code, |topic| topic.partitions[0].error_code)
    }

    fn topics(&self, acknowledgement_batches: Vec<AcknowledgementBatch>) -> Vec<ShareTopic> {
        let partitions = vec![SharePartition { partition_index: 0, acknowledgement_batches }];
        vec![ShareTopic { topic_id: self.topic_id, partitions }]
    }
}

pub(super) fn heartbeat(group: &str, id: &str, member_epoch: i32, topic: &str) -> ShareGroupHeartbeatRequest {
    let (group_id, subscribed_topic_names) = (group.into(), Some(vec![topic.into()]));
    ShareGroupHeartbeatRequest { group_id, member_id: id.into(), member_epoch, rack_id: None, subscribed_topic_names }
}

pub(super) fn configure(client: &mut Client, group: &str, name: &str, value: &str) -> ErrorCode {
    let configs = vec![AlterableConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
    let resource =
        IncrementalAlterConfigsResource { resource_type: RESOURCE_GROUP, resource_name: group.into(), configs };
    client.call(&IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }).responses[0]
        .error_code
}

#[test]
fn locks_and_dead_letters_survive_the_death_of_the_partitions_leader() {
    // The coordinator, the partition and the dead letters are in three different groups.
    let cluster = &mut Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 2, &[]);
    let admin = &mut connect(cluster, 0);
    command(cluster, "topic create t --set triune.group=2000", "").unwrap();
    let settings = "--set triune.group=2001 --set errors.deadletterqueue.group.enable=true";
    command(cluster, &format!("topic create dead {settings}"), "").unwrap();
    for (name, value) in [
        ("share.auto.offset.reset", "earliest"),
        ("share.delivery.count.limit", "2"),
        ("share.record.lock.duration.ms", "600000"),
        ("errors.deadletterqueue.topic.name", "dead"),
        ("errors.deadletterqueue.copy.record.enable", "true"),
    ] {
        until(name, || configure(admin, "own", name, value).into_result().ok());
    }
    assert_eq!(configure(admin, "own", "share.delivery.count.limit", "0"), ErrorCode::INVALID_CONFIG);
    (0..5).for_each(|offset| assert_eq!(admin.produce(&produce("t", batch(offset.to_string()))), Ok(offset)));
    let metadata = admin.metadata("t", false);
    let leader = metadata.brokers.iter().find(|it| it.node_id == metadata.topics[0].partitions[0].leader_id).unwrap();
    let victim = cluster.kafka_addrs().iter().position(|addr| addr.ends_with(&format!(":{}", leader.port))).unwrap();
    let mut dying = Consumer::join(connect(cluster, victim), "a", "t");
    assert_eq!(dying.next(3), [(0, 1), (1, 1), (2, 1)]);

    cluster.kill(victim);
    let [mut a, mut b] =
        [(1, "a"), (2, "b")].map(|(n, id)| Consumer::join(connect(cluster, (victim + n) % 3), id, "t"));
    let admin = &mut connect(cluster, (victim + 1) % 3);
    until("the coordinator serves", || admin.call(&ListGroupsRequest::default()).error_code.into_result().ok());
    assert_eq!(b.next(9), [(3, 1), (4, 1)]);
    assert_eq!(b.acknowledge(0..=0, &[ACCEPT]), ErrorCode::INVALID_RECORD_STATE);
    a.epoch = dying.epoch;
    assert_eq!(a.fetch(1, 0), Err(ErrorCode::SHARE_SESSION_NOT_FOUND));
    a.epoch = 0;
    assert_eq!((a.fetch(9, 0), a.acknowledge(0..=2, &[ACCEPT, REJECT, RELEASE])), (Ok(vec![]), ErrorCode::NONE));
    assert_eq!((b.next(9), b.acknowledge(2..=2, &[RELEASE])), (vec![(2, 2)], ErrorCode::NONE));
    // Its locks are released when its connection closes.
    drop(b);
    assert_eq!((a.next(9), a.acknowledge(3..=4, &[ACCEPT])), (vec![(3, 2), (4, 2)], ErrorCode::NONE));
    let dead = until("both letters arrive", || admin.fetch("dead", 0, 100).ok().filter(|all| all.len() > 1));
    assert_eq!(dead, ["1", "2"]);
    offsets_are_reset_and_deleted(admin, &mut a);
}

#[test]
fn a_full_disk_holds_back_only_the_records_that_fail() {
    let (cluster, leader) = &super::start();
    let (admin, endpoint) = (&mut connect(cluster, *leader), &cluster.endpoints()[*leader]);
    command(cluster, "topic create dead --set errors.deadletterqueue.group.enable=true", "").unwrap();
    for (name, value) in [
        ("share.auto.offset.reset", "earliest"),
        ("share.record.lock.duration.ms", "600000"),
        ("errors.deadletterqueue.topic.name", "dead"),
    ] {
        assert_eq!(configure(admin, "own", name, value), ErrorCode::NONE);
    }
    (0..3).for_each(|offset| assert_eq!(admin.produce(&produce("t", batch(offset.to_string()))), Ok(offset)));
    set_nospace_alarm(endpoint, true);
    let mut consumer = Consumer::join(connect(cluster, *leader), "a", "t");
    assert_eq!(consumer.next(3), [(0, 1), (1, 1), (2, 1)]);
    assert_eq!(consumer.acknowledge(0..=0, &[ACCEPT]), ErrorCode::NONE);
    assert_eq!(consumer.acknowledge(1..=2, &[REJECT, ACCEPT]), ErrorCode::KAFKA_STORAGE_ERROR);
    let mut letters = || admin.call(&fetch("dead", 0, 0)).responses[0].partitions[0].high_watermark;
    assert_eq!(letters(), 0);

    set_nospace_alarm(endpoint, false);
    assert_eq!(consumer.acknowledge(2..=2, &[ACCEPT]), ErrorCode::INVALID_RECORD_STATE);
    assert_eq!(consumer.acknowledge(1..=1, &[REJECT]), ErrorCode::NONE);
    assert_eq!(letters(), 1);
}

#[test]
fn the_commands_configure_describe_redrive_and_reset_a_share_group() {
    let (cluster, leader) = &super::start();
    let admin = &mut connect(cluster, *leader);
    let triune = |arguments: &str| command(cluster, arguments, "").unwrap();
    let failure = |arguments: &str| command(cluster, arguments, "").unwrap_err();
    triune(
        "consumer-group alter own --set share.auto.offset.reset=earliest --set share.record.lock.duration.ms=600000",
    );
    assert!(triune("consumer-group settings own").contains("share.auto.offset.reset earliest"));
    assert!(failure("consumer-group alter own --set share.delivery.count.limit=1").contains("from 2 to 25"));
    assert!(failure("consumer-group alter own --reset share.limit").contains("no setting share.limit"));
    assert!(failure("topic alter t --reset retention").contains("no setting retention"));
    let warned = triune("consumer-group alter other --set errors.deadletterqueue.topic.name=absent");
    assert!(warned.contains("failed records will wait"), "{warned}");
    triune("consumer-group alter other --reset errors.deadletterqueue.topic.name");
    (0..6).for_each(|offset| assert_eq!(admin.produce(&produce("t", batch(offset.to_string()))), Ok(offset)));
    let mut consumer = Consumer::join(connect(cluster, *leader), "a", "t");
    assert_eq!(consumer.next(5).len(), 5);

    // The first record is discarded, the second has a letter without a copy, and the third is still in progress.
    assert_eq!(consumer.acknowledge(0..=0, &[REJECT]), ErrorCode::NONE);
    triune("topic create dead --set errors.deadletterqueue.group.enable=true");
    triune("consumer-group alter own --set errors.deadletterqueue.topic.name=dead");
    assert_eq!(consumer.acknowledge(1..=1, &[REJECT]), ErrorCode::NONE);
    triune("consumer-group alter own --set errors.deadletterqueue.copy.record.enable=true");
    assert_eq!(consumer.acknowledge(3..=4, &[REJECT]), ErrorCode::NONE);
    assert_eq!(triune("consumer-group list"), "GROUP STATE TYPE own Stable share");
    let described = triune("consumer-group describe own");
    assert!(described.contains("START OFFSET NEXT OFFSET LAG t 0 2 6 2 MEMBER CLIENT HOST a "), "{described}");
    the_backlog_is_in_the_metrics_and_the_console(cluster);

    assert!(failure("topic redrive t").contains("not a dead-letter topic"));
    let redriven = triune("topic redrive dead");
    assert!(
        redriven.starts_with("dead letters sent again: 2; kept without a copy: 1 they wait in t.retry.own"),
        "{redriven}"
    );
    assert_eq!(triune("topic redrive dead"), "dead letters sent again: 0; kept without a copy: 1");
    assert_eq!(triune("consume t.retry.own"), "3 4");

    assert!(failure("consumer-group reset own t --to 1").contains("has active members"));
    assert_eq!(admin.call(&heartbeat("own", "a", -1, "t")).member_epoch, -1);
    triune("consumer-group reset own t --to 1");
    assert!(triune("consumer-group describe own").ends_with("t 0 1 6 5"));
}

fn the_backlog_is_in_the_metrics_and_the_console(cluster: &Cluster) {
    let series = [
        r#"kafka_consumergroup_lag_sum{consumergroup="own",topic="t"} 2"#,
        r#"kafka_consumergroup_current_offset{consumergroup="own",partition="0",topic="t"} 2"#,
        r#"kafka_consumergroup_members{consumergroup="own"} 1"#,
        r#"triune_mq_discarded_records_total{consumergroup="own",topic="t"} 1"#,
    ];
    let has_all = |text: String| series.iter().all(|line| text.lines().any(|found| found == *line));
    until("the leader exports the backlog", || (0..3).find(|member| has_all(page(cluster, *member, "/metrics"))));
    let shown = ["Type</dt><dd>share<", "Lag</dt><dd>2<", "Discarded records</dt><dd>1<", "State</dt><dd>Stable<"];
    until("the console shows the backlog", || {
        let text = page(cluster, 0, "/consumer-group?id=own");
        shown.iter().all(|part| text.contains(part)).then_some(())
    });
    cluster.await_log(0, "discarded records that failed");
    cluster.await_log(0, "moved records that failed");
}

fn offsets_are_reset_and_deleted(admin: &mut Client, consumer: &mut Consumer) {
    let offsets = |admin: &mut Client| {
        let groups = vec![ShareOffsetsOfGroup { group_id: "own".into(), topics: None }];
        let topics = admin.call(&DescribeShareGroupOffsetsRequest { groups }).groups.remove(0).topics;
        topics.first().map(|topic| (topic.partitions[0].start_offset, topic.partitions[0].lag))
    };
    let partitions = vec![ShareStart { partition_index: 0, start_offset: 4 }];
    let topics = vec![ShareStartsTopic { topic_name: "t".into(), partitions }];
    let reset = AlterShareGroupOffsetsRequest { group_id: "own".into(), topics };
    assert_eq!((admin.call(&reset).error_code, offsets(admin)), (ErrorCode::NON_EMPTY_GROUP, Some((5, 0))));
    let join = admin.call(&JoinGroupRequest { group_id: "own".into(), ..Default::default() });
    assert_eq!(join.error_code, ErrorCode::INCONSISTENT_GROUP_PROTOCOL);
    for id in ["a", "b"] {
        assert_eq!(admin.call(&heartbeat("own", id, -1, "t")).member_epoch, -1);
    }
    assert_eq!((admin.call(&reset).error_code, offsets(admin)), (ErrorCode::NONE, Some((4, 1))));
    assert_eq!(consumer.next(9), [(4, 1)]);
    let deleted = admin.call(&DeleteGroupsRequest { groups_names: vec!["own".into()] }).results[0].error_code;
    assert_eq!((deleted, offsets(admin)), (ErrorCode::NONE, None));
}
