//! Groups with members of both protocols.

use std::collections::BTreeSet;

use triune_sim::Rng;

use super::consumer::Client;
use super::*;
use crate::consumer_group::interruption::REJOIN_MS;
use crate::consumer_group::migration::{ClassicAssignment, ClassicSubscription};

#[derive(Debug, Default)]
struct Classic {
    id: String,
    generation: i32,
    owned: Vec<i32>,
    is_cooperative: bool,
}

impl Classic {
    fn join(&self) -> Join {
        let subscription =
            ClassicSubscription { topics: vec!["t".into()], owned: of_t(&self.owned), ..Default::default() };
        let mut join = join(&self.id);
        join.request.protocols[0].metadata = to_versioned(1, &subscription);
        join
    }

    /// Joins and syncs if its heartbeat requires that. As a group leader, it takes eight partitions.
    fn poll(&mut self, broker: &mut Broker) -> usize {
        let code = broker.heartbeat(&self.id, self.generation);
        if code != ErrorCode::NONE {
            assert!(self.id.is_empty() || code == ErrorCode::REBALANCE_IN_PROGRESS, "{code}");
            self.owned.retain(|_| self.is_cooperative);
            let response = joined(broker.apply(Op::Join(self.join())));
            (self.id, self.generation) = (response.member_id, response.generation_id);
            let Op::Sync(mut request) = sync(&self.id, self.generation, &[(&self.id, 0)]) else { panic!("not a sync") };
            let all = ClassicAssignment { assigned: of_t(&Vec::from_iter(0..8)), ..Default::default() };
            request.assignments[0].assignment = to_versioned(0, &all);
            let ConsumerGroupReply::Synced(synced) = broker.apply(Op::Sync(request)) else { panic!("no assignment") };
            let own: ClassicAssignment = from_versioned(&synced.assignment).unwrap();
            self.owned = own.assigned.into_iter().flat_map(|topic| topic.partitions).collect();
        }
        self.owned.len()
    }
}

fn of_t(partitions: &[i32]) -> Vec<TopicPartitions> {
    vec![TopicPartitions { name: "t".into(), partitions: partitions.into() }]
}

fn mixed() -> (Broker, Classic, Client) {
    let (mut broker, mut old, mut new) =
        (Broker::new(), Classic { is_cooperative: true, ..Classic::default() }, Client::new("new"));
    assert_eq!((old.poll(&mut broker), new.beat(&mut broker)), (8, Ok(0)));
    (broker, old, new)
}

#[test]
fn a_running_group_changes_its_protocol_in_both_directions() {
    let (ref mut broker, mut old, mut new) = mixed();
    assert_eq!((old.poll(broker), new.beat(broker), broker.commit(&old.id, 1, 0, 3)), (4, Ok(0), ErrorCode::NONE));
    assert_eq!(
        (old.poll(broker), new.beat(broker), broker.commit(&old.id, 1, 0, 4)),
        (4, Ok(4), ErrorCode::ILLEGAL_GENERATION)
    );
    new.epoch = -1;
    new.beat(broker).unwrap();
    broker.fail_over(0);
    assert_eq!((old.poll(broker), broker.offset(0), broker.coordinator.groups["g"].members.len()), (8, 3, 1));
}

/// Names the protocol that JoinGroup gave, as version 5 does.
fn sync_after(broker: &mut Broker, response: &JoinGroupResponse) -> ConsumerGroupReply {
    let id = &response.member_id;
    let Op::Sync(mut request) = sync(id, response.generation_id, &[(id, 7)]) else { panic!("not a sync") };
    (request.protocol_type, request.protocol_name) = (response.protocol_type.clone(), response.protocol_name.clone());
    broker.apply(Op::Sync(request))
}

#[test]
fn the_last_static_consumer_returns_to_the_classic_protocol_as_the_leader() {
    for has_left in [true, false] {
        let (broker, mut new) = (&mut Broker::new(), Client::new("new"));
        new.instance_id = Some("host-1".into());
        new.beat(broker).unwrap();
        if has_left {
            new.epoch = -2;
            new.beat(broker).unwrap();
        }
        let response = joined(broker.apply(Op::Join(as_instance(Classic::default().join()))));
        assert_eq!((&response.leader, response.members.len()), (&response.member_id, 1));
        assert!(
            matches!(sync_after(broker, &response), ConsumerGroupReply::Synced(synced) if synced.assignment == [7][..])
        );
        assert_eq!(broker.stage().1, Phase::Stable);
        broker.fail_over(0);
    }
}

#[test]
fn a_change_of_protocol_between_join_and_sync_is_not_fatal() {
    let (ref mut broker, old, mut new) = mixed();
    let response = joined(broker.apply(Op::Join(Classic { owned: Vec::new(), ..old }.join())));
    new.epoch = -1;
    new.beat(broker).unwrap();
    assert_eq!(sync_after(broker, &response), ConsumerGroupReply::Code(ErrorCode::REBALANCE_IN_PROGRESS));

    let (broker, mut leader) = (&mut Broker::new(), Classic::default());
    leader.poll(broker);
    let mut prefers_sticky = Classic::default().join();
    let offers = &mut prefers_sticky.request.protocols;
    offers.insert(0, JoinGroupRequestProtocol { name: "sticky".into(), ..offers[0].clone() });
    let waiting = broker.apply(Op::Join(prefers_sticky));
    leader.poll(broker);
    let response = joined(broker.resume(waiting));
    Client::new("new").beat(broker).unwrap();
    assert!(
        matches!(sync_after(broker, &response), ConsumerGroupReply::Synced(it) if it.protocol_name == response.protocol_name)
    );
}

#[test]
fn a_classic_member_that_does_not_join_again_is_removed() {
    let (ref mut broker, old, mut new) = mixed();
    for _ in 0..(REBALANCE_MS + SESSION_MS) / 1_000 {
        assert_eq!((broker.heartbeat(&old.id, 1), new.beat(broker)), (ErrorCode::REBALANCE_IN_PROGRESS, Ok(0)));
        broker.pass(1_000);
    }
    assert_eq!(new.beat(broker), Ok(8));
}

#[test]
fn an_offset_is_deleted_only_while_nobody_subscribes_to_its_topic() {
    let (broker, mut old) = (&mut Broker::new(), Classic::default());
    let delete = Op::DeleteOffsets(OffsetDeleteRequest { group_id: "g".into(), topics: of_t(&[0]) });
    assert_eq!(broker.apply(delete.clone()), ConsumerGroupReply::Code(ErrorCode::GROUP_ID_NOT_FOUND));
    old.poll(broker);
    broker.commit(&old.id, 1, 0, 3);
    for (code, offset) in [(ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC, 3), (ErrorCode::NONE, -1)] {
        let expected = ConsumerGroupReply::Committed(TopicPartitions::results(&of_t(&[0]), |_, _| code));
        assert_eq!((broker.apply(delete.clone()), broker.offset(0)), (expected, offset));
        broker.apply(leave(&old.id));
    }
    broker.fail_over(0);
}

#[test]
fn no_partition_of_a_mixed_group_has_two_readers() {
    for seed in 0..20 {
        let (mut rng, (ref mut broker, first, mut new)) = (Rng::new(seed), mixed());
        let (mut classic, mut read) = ([first, Classic::default(), Classic::default()], BTreeSet::new());
        for step in 0..400 {
            let old = &mut classic[rng.below(3) as usize];
            match rng.below(if step < 300 { 15 } else { 12 }) {
                0..7 => _ = old.poll(broker),
                7..10 => _ = new.beat(broker).unwrap(),
                10..12 => new.release(),
                12 => broker.fail_over(100_000),
                13 => broker.topic.partitions += 1,
                _ => {
                    broker.apply(leave(&old.id));
                    *old = Classic { is_cooperative: rng.below(2) == 0, ..Classic::default() };
                }
            }
            read.clear();
            assert!(
                classic.iter().flat_map(|old| &old.owned).chain(&new.owned).all(|index| read.insert(*index)),
                "seed {seed}"
            );
        }
        assert_eq!(read.len(), broker.topic.partitions as usize, "seed {seed}");
    }
}

#[test]
fn an_interruption_lasts_until_the_members_have_had_time_to_return() {
    let is_interrupted = |broker: &Broker| {
        let reply = broker.coordinator.read(Query::InterruptedTopics("g".into()));
        reply == ConsumerGroupReply::InterruptedTopics(vec!["t".into()])
    };
    let mut broker = Broker::with_member(Classic::default().join()).0;
    assert!(!is_interrupted(&broker));
    // The second rewind finds the group without members.
    for _ in 0..2 {
        broker.coordinator.record_interruptions();
        broker.coordinator.rewind(&|position| position + 1_000, 0);
    }
    broker.fail_over(10 * REJOIN_MS);
    // Any operation removes a group whose retention has passed.
    broker.apply(Op::Delete("other".into()));

    for (wait_ms, expected) in [(0, true), (REJOIN_MS - 1, true), (1, false)] {
        broker.fail_over(wait_ms);
        broker.apply(Op::Join(Classic::default().join()));
        assert_eq!(is_interrupted(&broker), expected, "after {wait_ms} ms");
    }
    broker.fail_over(0);
}
