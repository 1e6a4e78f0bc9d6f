//! The messages that a linearizable read waits for, at a follower and under the leader's lease.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(feature = "check")]

use triune_consensus::invariants::Subject;
use triune_consensus::world::Notification;
use triune_consensus::{ConfigChange, Configuration, Index, Input, LEASE_RENEWED_FOR, ReadId, ReadMode};
use triune_transport::{Nanos, NodeId};

use crate::pump::Pump;

/// An idle cluster with one write, its leader, and its followers.
fn cluster<S: Subject>(size: u64, mode: ReadMode) -> (Pump<S>, NodeId, Vec<NodeId>) {
    let mut pump = Pump::<S>::with(size, |cfg| cfg.read = mode);
    let leader = pump.elect();
    pump.put(leader, 0, 1);
    pump.pass(Nanos::from_millis(250));
    let followers = pump.nodes.keys().copied().filter(|id| *id != leader).collect();
    (pump, leader, followers)
}

/// The index at which the read has been confirmed, if it has.
fn confirmed<S: Subject>(pump: &Pump<S>, read: ReadId) -> Option<Index> {
    pump.notifications.iter().find_map(|(_, notification)| match notification {
        Notification::Read(id, Ok(index)) if *id == read => Some(*index),
        _ => None,
    })
}

/// Delivers the messages in flight again and again, and returns after how many such hops the read is confirmed.
fn hops<S: Subject>(pump: &mut Pump<S>, read: ReadId) -> usize {
    let mut hops = 0;
    while confirmed(pump, read).is_none() {
        assert!(!pump.net.is_empty(), "the read waits for nothing");
        pump.settle_only(|_| true);
        hops += 1;
    }
    pump.settle();
    hops
}

fn lease_read<S: Subject>(pump: &mut Pump<S>, node: NodeId) -> ReadId {
    let id = ReadId(pump.next_id());
    pump.step(node, Input::LeaseRead(id));
    id
}

fn a_followers_read_takes_one_round_trip_among_three_voters<S: Subject>() {
    let (mut pump, leader, followers) = cluster::<S>(3, ReadMode::ReadIndex);
    let read = pump.read(followers[0]);
    assert_eq!(hops(&mut pump, read), 2);
    assert_eq!(confirmed(&pump, read), Some(pump.view(leader).commit));
}

fn a_followers_read_needs_one_other_response_among_five_voters<S: Subject>() {
    let (mut pump, leader, followers) = cluster::<S>(5, ReadMode::ReadIndex);
    let read = pump.read(followers[0]);
    pump.settle_only(|_| true);
    let own_read = pump.read(leader);

    // The leader and the requester are no quorum, even if the requester responds to the round too.
    pump.settle_until(|flying| ![leader, followers[0]].contains(&flying.to));
    assert_eq!(confirmed(&pump, read), None);
    pump.settle_until(|flying| ![leader, followers[0], followers[1]].contains(&flying.to));
    assert!(confirmed(&pump, read).is_some() && confirmed(&pump, own_read).is_some());
    pump.settle();

    // Here the requester's heartbeat is lost, so only its request can count.
    let read = pump.read(followers[0]);
    pump.settle_only(|_| true);
    pump.net.retain(|flying| flying.to == followers[1]);
    assert_eq!(hops(&mut pump, read), 3);
}

fn a_learners_request_counts_for_nothing<S: Subject>() {
    let (mut pump, leader, followers) = cluster::<S>(3, ReadMode::ReadIndex);
    pump.add(4, None, |_| {});
    pump.change(leader, ConfigChange::AddLearner(NodeId(4)));
    pump.pass(Nanos::from_secs(3));
    followers.into_iter().for_each(|follower| pump.isolate(follower));
    let read = pump.read(NodeId(4));
    pump.settle();
    assert_eq!(confirmed(&pump, read), None);
}

/// The request of a follower that has moved on reaches a leader that still believes in its old epoch.
fn a_deposed_leader_confirms_no_request_of_a_later_epoch<S: Subject>() {
    let (mut pump, deposed, followers) = cluster::<S>(3, ReadMode::ReadIndex);
    let paused = pump.nodes.remove(&deposed).unwrap();
    pump.pass(Nanos::from_secs(5));
    let leader = pump.elect();
    let follower = followers.into_iter().find(|id| *id != leader).unwrap();
    pump.nodes.insert(deposed, paused);

    pump.read(follower);
    let mut request = pump.net.pop_front().unwrap();
    request.to = deposed;
    pump.deliver(request);
    // A response would go to the follower alone.
    assert!(pump.net.iter().any(|flying| flying.to == leader), "the deposed leader has begun no round");
}

fn lease_reads_need_no_message_while_they_continue<S: Subject>() {
    let (mut pump, leader, followers) = cluster::<S>(3, ReadMode::LeaseOnRequest);
    let read = lease_read(&mut pump, leader);
    assert_eq!(hops(&mut pump, read), 2, "an idle leader has no lease");
    for _ in 0..10 {
        pump.pass(Nanos(LEASE_RENEWED_FOR.0 / 2));
        let read = lease_read(&mut pump, leader);
        assert_eq!((confirmed(&pump, read), pump.net.len()), (Some(pump.view(leader).commit), 0));
    }

    let read = pump.read(leader);
    assert_eq!(hops(&mut pump, read), 2, "other reads do not use the lease");
    let read = lease_read(&mut pump, followers[0]);
    assert_eq!(hops(&mut pump, read), 2);
    pump.pass(Nanos(LEASE_RENEWED_FOR.0 * 2));
    assert!(pump.view(leader).lease.is_none_or(|until| until <= pump.now), "an election would wait for nothing");
}

fn an_isolated_leader_confirms_no_read_after_its_lease<S: Subject>() {
    let (mut pump, leader, _) = cluster::<S>(3, ReadMode::LeaseOnRequest);
    let read = lease_read(&mut pump, leader);
    hops(&mut pump, read);
    pump.isolate(leader);
    pump.pass(Nanos::from_millis(84));
    let read = lease_read(&mut pump, leader);
    pump.pass(Nanos::from_secs(3));
    assert_eq!(confirmed(&pump, read), None);
}

fn read_index_mode_never_uses_a_lease<S: Subject>() {
    let (mut pump, leader, _) = cluster::<S>(3, ReadMode::ReadIndex);
    pump.step(leader, Input::Lease);
    pump.settle();
    assert!(pump.view(leader).lease.is_some_and(|until| until > pump.now));
    let read = lease_read(&mut pump, leader);
    assert_eq!(hops(&mut pump, read), 2);
}

/// Its disk may have lost a promise too, so its request must not count.
fn a_follower_that_has_lost_entries_requests_no_read_index<S: Subject>() {
    let (mut pump, _, followers) = cluster::<S>(3, ReadMode::ReadIndex);
    let lost = followers[0];
    pump.add(lost.0, Some(Configuration::of((1..=3).map(NodeId))), |cfg| cfg.boot = 7);
    let waiting = pump.read(lost);
    // This also requires that no deadline stays in the past.
    pump.pass(Nanos::from_secs(1));
    assert!(pump.notifications.iter().any(|(_, notification)| matches!(notification, Notification::LogLost)));

    let later = pump.read(lost);
    assert!(pump.net.is_empty());
    pump.pass(Nanos::from_secs(3));
    assert_eq!([waiting, later].map(|read| confirmed(&pump, read)), [None, None]);
}

for_each_protocol!(
    a_follower_that_has_lost_entries_requests_no_read_index,
    a_followers_read_takes_one_round_trip_among_three_voters,
    a_followers_read_needs_one_other_response_among_five_voters,
    a_learners_request_counts_for_nothing,
    a_deposed_leader_confirms_no_request_of_a_later_epoch,
    lease_reads_need_no_message_while_they_continue,
    an_isolated_leader_confirms_no_read_after_its_lease,
    read_index_mode_never_uses_a_lease
);
