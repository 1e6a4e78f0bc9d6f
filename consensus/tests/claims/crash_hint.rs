//! A crash hint ends the wait for a dead leader. A false one shortens no lease, and deposes no leader that a quorum
//! hears from.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(feature = "check")]

use triune_consensus::invariants::Subject;
use triune_consensus::{Input, LEASE_RENEWED_FOR, ReadMode};
use triune_transport::{Nanos, NodeId};

use crate::pump::Pump;

/// Elects a leader, and returns it with its followers in the order of their turns.
fn led<S: Subject>(pump: &mut Pump<S>) -> (NodeId, Vec<NodeId>) {
    let leader = pump.elect();
    pump.pass(Nanos::from_millis(530));
    (leader, pump.nodes.keys().copied().filter(|id| *id != leader).collect())
}

fn hint<S: Subject>(pump: &mut Pump<S>, leader: NodeId, followers: &[NodeId]) {
    for follower in followers {
        pump.step(*follower, Input::CrashHint(leader));
    }
}

/// Advances time until another replica than `old` leads, and returns the milliseconds that it took.
fn ms_until_replaced<S: Subject>(pump: &mut Pump<S>, old: NodeId) -> u64 {
    let is_replaced = |_: &u64| {
        pump.pass(Nanos::from_millis(1));
        pump.leader().is_some_and(|leader| leader != old)
    };
    (1..5_000).find(is_replaced).unwrap()
}

fn the_first_survivor_is_elected_immediately<S: Subject>() {
    for size in [3, 5] {
        let mut pump = Pump::<S>::new(size);
        let (leader, followers) = led(&mut pump);
        pump.crash(leader, 0);
        hint(&mut pump, leader, &followers);
        assert_eq!(ms_until_replaced(&mut pump, leader), 1);
        assert_eq!(pump.leader(), Some(followers[0]));
    }
}

fn a_rejected_turn_is_followed_by_others<S: Subject>() {
    for (early, late) in [(0, 1), (1, 0)] {
        let mut pump = Pump::<S>::new(3);
        let (leader, followers) = led(&mut pump);
        pump.crash(leader, 0);
        hint(&mut pump, leader, &[followers[early]]);
        pump.pass(Nanos::from_millis(130));
        assert_eq!(pump.leader(), None, "one follower still waits for its leader");
        hint(&mut pump, leader, &[followers[late]]);
        assert!(ms_until_replaced(&mut pump, leader) <= 20);
    }
}

fn turns_that_overlap_do_not_split_the_vote<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let (leader, followers) = led(&mut pump);
    pump.crash(leader, 0);
    hint(&mut pump, leader, &followers);
    pump.now = pump.now.after(Nanos::from_millis(20));
    for follower in followers {
        pump.step(follower, Input::Timeout);
    }
    pump.settle();
    assert!(pump.leader().is_some());
}

fn a_survivor_with_an_older_log_does_not_delay_the_election<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let (leader, followers) = led(&mut pump);
    pump.cut.insert((leader, followers[0]));
    pump.put(leader, 0, 1);
    pump.settle();
    pump.crash(leader, 0);
    hint(&mut pump, leader, &followers);
    assert_eq!(ms_until_replaced(&mut pump, leader), 1);
}

fn a_low_priority_yields_its_turn<S: Subject>() {
    let mut pump = Pump::<S>::with(3, |cfg| cfg.priority = if cfg.node == NodeId(1) { 0 } else { u8::MAX });
    let (leader, followers) = led(&mut pump);
    assert_eq!(followers[0], NodeId(1));
    pump.crash(leader, 0);
    hint(&mut pump, leader, &followers);
    assert_eq!(ms_until_replaced(&mut pump, leader), 20);
    assert_eq!(pump.leader(), Some(followers[1]));
}

fn a_false_hint_at_one_follower_causes_no_election<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let (leader, followers) = led(&mut pump);
    let epoch = pump.view(leader).epoch;
    pump.cut.insert((leader, followers[0]));
    hint(&mut pump, leader, &followers[..1]);
    pump.pass(Nanos::from_millis(700));
    pump.cut.clear();
    pump.pass(Nanos::from_secs(3));
    for node in pump.nodes.values() {
        let view = node.up().view();
        assert_eq!((view.leader, view.epoch), (Some(leader), epoch));
    }
}

fn a_hint_about_a_follower_changes_nothing<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let (leader, followers) = led(&mut pump);
    pump.isolate(leader);
    hint(&mut pump, followers[0], &followers[1..]);
    hint(&mut pump, followers[1], &followers[..1]);
    assert!(ms_until_replaced(&mut pump, leader) > 800);
}

fn false_hints_at_all_followers_wait_for_the_lease<S: Subject>() {
    for (read, lease_ms_max) in [(ReadMode::Lease, 250), (ReadMode::ReadIndex, 84)] {
        let mut pump = Pump::<S>::with(3, |cfg| cfg.read = read);
        let (leader, followers) = led(&mut pump);
        if read == ReadMode::ReadIndex {
            pump.step(leader, Input::Lease);
            pump.settle();
        }
        let until = pump.view(leader).lease.unwrap();
        assert!(until > pump.now, "{read:?}: there is a lease after one round");
        let hinted_at = pump.now;
        pump.isolate(leader);
        hint(&mut pump, leader, &followers);
        pump.pass(until.since(pump.now));
        assert_eq!(pump.leader(), Some(leader), "{read:?}: another leader, although the lease lasts");
        ms_until_replaced(&mut pump, leader);
        assert!(pump.now.since(hinted_at).as_millis() <= lease_ms_max + 1, "{read:?}");
    }
}

fn a_lease_is_renewed_only_while_it_is_needed<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let (leader, _) = led(&mut pump);
    let has_lease = |pump: &Pump<S>| pump.view(leader).lease.is_some_and(|until| pump.now < until);
    assert!(!has_lease(&pump));
    pump.step(leader, Input::Lease);
    pump.settle();
    for _ in 0..LEASE_RENEWED_FOR.as_millis() {
        assert!(has_lease(&pump));
        pump.pass(Nanos::from_millis(1));
    }
    pump.pass(Nanos::from_millis(100));
    assert!(!has_lease(&pump));
}

/// A lease of a fixed length would end before the response to its round arrives.
fn a_slow_link_gets_a_longer_lease<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let (leader, _) = led(&mut pump);
    pump.step(leader, Input::Lease);
    for has_lease in [false, true] {
        pump.now = pump.now.after(Nanos::from_millis(150));
        pump.settle();
        assert_eq!(pump.view(leader).lease.is_some_and(|until| pump.now < until), has_lease);
        pump.step(leader, Input::Timeout);
    }
}

for_each_protocol!(
    the_first_survivor_is_elected_immediately,
    a_rejected_turn_is_followed_by_others,
    turns_that_overlap_do_not_split_the_vote,
    a_survivor_with_an_older_log_does_not_delay_the_election,
    a_low_priority_yields_its_turn,
    a_false_hint_at_one_follower_causes_no_election,
    a_hint_about_a_follower_changes_nothing,
    false_hints_at_all_followers_wait_for_the_lease,
    a_lease_is_renewed_only_while_it_is_needed,
    a_slow_link_gets_a_longer_lease
);
