//! The protocol of KIP-848: its rules one by one, then under seeded faults.

use std::collections::BTreeSet;

use triune_sim::Rng;

use super::*;

/// Like the standard clients, it sends only what has changed, and everything after a failure.
#[derive(Clone, Debug, Default)]
pub(super) struct Client {
    id: String,
    pub(super) instance_id: Option<String>,
    pub(super) epoch: i32,
    assigned: BTreeSet<i32>,
    /// What the application is reading.
    pub(super) owned: BTreeSet<i32>,
    reported: Option<BTreeSet<i32>>,
}

impl Client {
    pub(super) fn new(id: &str) -> Self {
        Self { id: id.into(), ..Self::default() }
    }

    fn request(&self) -> ConsumerGroupHeartbeatRequest {
        let owned = self.owned.iter().map(|index| AssignedTopic { topic_id: 1, partitions: vec![*index] });
        ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: self.id.clone(),
            member_epoch: self.epoch,
            instance_id: self.instance_id.clone(),
            rebalance_timeout_ms: if self.reported.is_none() { REBALANCE_MS as i32 } else { -1 },
            subscribed_topic_names: self.reported.is_none().then(|| vec!["t".into()]),
            topic_partitions: (self.reported.as_ref() != Some(&self.owned)).then(|| owned.collect()),
            ..Default::default()
        }
    }

    /// Returns the number of assigned partitions.
    pub(super) fn beat(&mut self, broker: &mut Broker) -> Result<usize, ErrorCode> {
        let response = send(broker, self.request())?;
        (self.epoch, self.reported) = (response.member_epoch, Some(self.owned.clone()));
        if let Some(assignment) = response.assignment {
            self.assigned = assignment.topic_partitions.into_iter().flat_map(|topic| topic.partitions).collect();
            self.owned.extend(&self.assigned);
        }
        Ok(self.assigned.len())
    }

    pub(super) fn release(&mut self) {
        self.owned.clone_from(&self.assigned);
    }
}

fn send(
    broker: &mut Broker,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse, ErrorCode> {
    match broker.apply(Op::Heartbeat(Heartbeat { request, matches: Matches::default(), ..Heartbeat::default() })) {
        ConsumerGroupReply::Heartbeat(response) => Ok(response),
        ConsumerGroupReply::Code(code) => Err(code),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_partition_moves_after_its_release_and_older_commits_are_fenced() {
    let (broker, [mut a, mut b]) = (&mut Broker::new(), ["a", "b"].map(Client::new));
    assert_eq!([a.beat(broker), b.beat(broker), a.beat(broker), b.beat(broker)], [8, 0, 4, 0].map(Ok));
    assert_eq!(broker.commit("a", 1, 0, 5), ErrorCode::NONE);
    let mut stale = a.clone();
    a.release();
    assert_eq!(
        [a.beat(broker), b.beat(broker), stale.beat(broker)],
        [Ok(4), Ok(4), Err(ErrorCode::FENCED_MEMBER_EPOCH)]
    );
    broker.topic.partitions = 10;
    assert_eq!((a.beat(broker), a.epoch), (Ok(5), 3));
    let (accepted, rejected) = (ErrorCode::NONE, ErrorCode::STALE_MEMBER_EPOCH);
    assert_eq!([1, 2, 3, 4].map(|epoch| broker.commit("a", epoch, 7, 5)), [rejected, accepted, accepted, rejected]);
    let fetch = |(id, member_epoch): (&str, i32)| {
        let groups = vec![OffsetFetchRequestGroup { member_id: Some(id.into()), member_epoch, ..Default::default() }];
        let request = OffsetFetchRequest { group_id: "g".into(), groups, ..Default::default() };
        if let ConsumerGroupReply::Code(code) = broker.coordinator.read(Query::Offsets(request)) {
            code
        } else {
            accepted
        }
    };
    let askers = [("a", 1), ("a", 3), ("x", 3), ("x", -1)];
    assert_eq!(askers.map(fetch), [rejected, accepted, ErrorCode::UNKNOWN_MEMBER_ID, accepted]);
}

#[test]
fn a_consumer_that_does_not_release_is_removed_after_its_rebalance_timeout() {
    let (broker, [mut stuck, mut b]) = (&mut Broker::new(), ["a", "b"].map(Client::new));
    assert_eq!([stuck.beat(broker), b.beat(broker)], [Ok(8), Ok(0)]);
    for ms in [REBALANCE_MS - 1, 1] {
        assert_eq!(stuck.beat(broker), Ok(4));
        broker.pass(ms);
    }
    assert_eq!([stuck.beat(broker), b.beat(broker)], [Err(ErrorCode::UNKNOWN_MEMBER_ID), Ok(8)]);
}

#[test]
fn a_stall_of_the_leader_does_not_count_against_a_release() {
    let broker = &mut Broker::new();
    let [mut a, mut b] = ["a", "b"].map(Client::new);
    assert_eq!([a.beat(broker), b.beat(broker), a.beat(broker)], [8, 0, 4].map(Ok));
    let stall = Nanos::from_millis(REBALANCE_MS);
    broker.now = broker.now.after(stall);
    broker.timers.extend(broker.now, stall);
    broker.pass(REBALANCE_MS - 1);
    assert_eq!(a.beat(broker), Ok(4));
    broker.pass(1);
    assert_eq!(a.beat(broker), Err(ErrorCode::UNKNOWN_MEMBER_ID));
}

#[test]
fn a_group_can_have_a_longer_session_also_after_an_election() {
    let broker = &mut Broker { session_ms: 60_000, ..Broker::new() };
    Client::new("a").beat(broker).unwrap();
    broker.fail_over(0);
    assert_eq!([50_000, 9_999, 1].map(|ms| broker.proposals_after(ms).len()), [0, 0, 1]);
}

#[test]
fn only_an_embedded_consumer_has_a_short_session() {
    let broker = &mut Broker::new();
    let request = Client::new("a").request();
    let join = Heartbeat { request, client_host: EMBEDDED_HOST.into(), ..Heartbeat::default() };
    let reply = broker.apply(Op::Heartbeat(join));
    assert!(matches!(reply, ConsumerGroupReply::Heartbeat(response) if response.heartbeat_interval_ms == 2_000));
    let mut stock = Client::new("b");
    assert_eq!(stock.beat(broker), Ok(0));
    broker.fail_over(60_000);
    assert!(broker.proposals_after(9_999).is_empty());
    broker.pass(1);
    assert_eq!(stock.beat(broker), Ok(8));
}

#[test]
fn a_static_consumer_restarts_without_a_rebalance() {
    let [mut old, mut new] = ["old", "new"].map(|id| Client { instance_id: Some("host".into()), ..Client::new(id) });
    let broker = &mut Broker::new();
    assert_eq!([old.beat(broker), new.beat(broker)], [Ok(8), Err(ErrorCode::UNRELEASED_INSTANCE_ID)]);
    Client { epoch: -2, ..old.clone() }.beat(broker).unwrap();
    broker.fail_over(0);
    assert_eq!((new.beat(broker), new.epoch, old.beat(broker)), (Ok(8), 1, Err(ErrorCode::FENCED_INSTANCE_ID)));
    broker.fail_over(0);
}

#[test]
fn an_empty_group_changes_its_protocol_and_keeps_its_offsets() {
    let ((mut broker, classic), mut client) = (Broker::with_member(join("")), Client::new("a"));
    broker.commit(&classic, 1, 0, 3);
    assert_eq!(client.beat(&mut broker), Err(ErrorCode::GROUP_ID_NOT_FOUND));
    broker.apply(leave(&classic));
    assert_eq!(client.beat(&mut broker), Ok(8));
    assert_eq!(broker.apply(Op::Join(join(""))), ConsumerGroupReply::Code(ErrorCode::INCONSISTENT_GROUP_PROTOCOL));
    assert_eq!(broker.apply(Op::Delete("g".into())), ConsumerGroupReply::Code(ErrorCode::NON_EMPTY_GROUP));
    broker.apply(leave("a"));
    assert_eq!((joined(broker.apply(Op::Join(join("")))).members.len(), broker.offset(0)), (1, 3));
    broker.fail_over(0);
}

#[test]
fn a_rejected_heartbeat_leaves_nothing_behind() {
    type Change = fn(&mut ConsumerGroupHeartbeatRequest);
    let cases: [(Change, _); 4] = [
        (|request| request.member_epoch = 1, ErrorCode::UNKNOWN_MEMBER_ID),
        (|request| request.member_id = "n".repeat(250), ErrorCode::INVALID_REQUEST),
        (|request| request.topic_partitions = None, ErrorCode::INVALID_REQUEST),
        (|request| request.server_assignor = Some("other".into()), ErrorCode::UNSUPPORTED_ASSIGNOR),
    ];
    for (change, code) in cases {
        let (mut broker, mut request) = (Broker::new(), Client::new("a").request());
        change(&mut request);
        assert_eq!((send(&mut broker, request), broker.coordinator), (Err(code), Coordinator::default()));
    }
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn no_partition_has_two_readers_and_no_running_consumer_is_fenced_under_faults() {
    for seed in 0..40 {
        println!("seed {seed}");
        let (mut rng, broker, mut clients) =
            (Rng::new(seed), &mut Broker::new(), ["a", "b", "c", "d"].map(Client::new));
        for step in 0..1_000 {
            let (client, faults) = (&mut clients[step % 4], step < 700);
            broker.pass(250);
            match if faults { rng.below(60) } else { 59 } {
                0 => broker.fail_over(rng.below(100_000)),
                1 => broker.topic.partitions += 1,
                2..5 => {
                    if rng.below(4) > 0 {
                        Client { epoch: -1, ..client.clone() }.beat(broker).ok();
                    }
                    *client = Client::new(&step.to_string());
                }
                // The response is lost.
                5..12 => {
                    client.clone().beat(broker).unwrap();
                    client.reported = None;
                }
                roll => {
                    if roll > 22 {
                        client.release();
                    }
                    client.beat(broker).unwrap();
                }
            }
            let mut read = BTreeSet::new();
            assert!(clients.iter().flat_map(|client| &client.owned).all(|index| read.insert(index)), "{clients:?}");
        }
        let stage = broker.stage();
        broker.fail_over(100_000);
        broker.pass(1_000);
        let (loads, total) = (clients.map(|mut client| client.beat(broker).unwrap()), broker.topic.partitions as usize);
        assert_eq!((loads.iter().sum(), broker.stage()), (total, stage));
        assert!(loads.iter().all(|load| load - total / 4 <= 1));
    }
}

#[test]
fn a_subscription_follows_the_matches_of_the_current_pattern() {
    let (broker, mut client) = (&mut Broker::new(), Client::new("a"));
    let mut beat = |subscribed: Option<&str>, pattern: &str, topic: &str| {
        let subscribed_topic_regex = subscribed.map(String::from);
        let request =
            ConsumerGroupHeartbeatRequest { subscribed_topic_names: None, subscribed_topic_regex, ..client.request() };
        let matches = Matches { pattern: pattern.into(), topics: vec![topic.into()] };
        broker.apply(Op::Heartbeat(Heartbeat { request, matches, ..Heartbeat::default() }));
        broker.fail_over(0);
        let consumer = &broker.coordinator.groups["g"].consumers["a"];
        client.epoch = consumer.epoch;
        consumer.assigned.len()
    };
    assert_eq!(
        [beat(Some("."), ".", "u"), beat(None, ".", "t"), beat(None, "old", "u"), beat(Some(""), ".", "t")],
        [0, 8, 8, 0]
    );
}
