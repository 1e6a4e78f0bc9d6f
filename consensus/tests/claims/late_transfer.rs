//! A leadership transfer lifts only the promises made to the leader that requested it, however late its message is.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(feature = "check")]

use triune_consensus::invariants::Subject;
use triune_consensus::world::Notification;
use triune_consensus::{AdminOp, ReadMode, Role};
use triune_transport::{Nanos, NodeId};

use crate::pump::Pump;

/// The target of a transfer is paused, at each step of it, until a later leader holds a lease. Then the rest arrives.
fn a_late_transfer_respects_the_lease_of_a_later_leader<S: Subject>() {
    // Ballots of one round are ordered by node, so try both orders.
    for ((target, next), hops) in [(0, 1), (1, 0)].into_iter().flat_map(|order| (0..4).map(move |hops| (order, hops))) {
        let mut pump = Pump::<S>::with(3, |cfg| cfg.read = ReadMode::Lease);
        let first = pump.elect();
        pump.pass(Nanos::from_millis(500));
        let others: Vec<NodeId> = pump.nodes.keys().copied().filter(|id| *id != first).collect();
        let (target, next) = (others[target], others[next]);

        pump.admin(first, AdminOp::Transfer { to: Some(target) });
        for _ in 0..hops {
            pump.settle_only(|_| true);
            pump.finish_all_io(target);
        }
        let late = std::mem::take(&mut pump.net);
        let paused = pump.nodes.remove(&target).unwrap();
        pump.pass(Nanos::from_secs(3));
        let leader = pump.elect();
        pump.admin(leader, AdminOp::Transfer { to: Some(next) });
        pump.settle();
        pump.pass(Nanos::from_millis(500));

        pump.isolate(next);
        pump.nodes.insert(target, paused);
        pump.cut.extend([(next, target), (target, next)]);
        pump.net = late;
        pump.notifications.clear();
        pump.settle();
        let lease_left = pump.view(next).lease.unwrap().since(pump.now);
        assert!(lease_left > Nanos::from_millis(100), "the lease outlasts a heartbeat, which repeats requests");
        pump.pass(lease_left);
        // The roles at the end would not show a leader that has stepped down again because its timers were overdue.
        let is_elected = |it: &Notification| matches!(it, Notification::Role(change) if change.role == Role::Leader);
        let elected = pump.notifications.iter().find(|(_, notification)| is_elected(notification));
        assert!(elected.is_none(), "after {hops} hops: {elected:?}, although the lease lasts");

        pump.cut.clear();
        pump.pass(Nanos::from_secs(5));
        assert!(pump.leader().is_some());
    }
}

/// The target receives the request, and its links then fail. It deposes the leader whenever they return.
fn a_transfer_to_a_member_with_bad_links_stops_proposals_for_one_minimum_timeout<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let first = pump.elect();
    pump.pass(Nanos::from_millis(500));
    let target = pump.nodes.keys().copied().find(|id| *id != first).unwrap();
    pump.admin(first, AdminOp::Transfer { to: Some(target) });
    pump.settle_only(|_| true);
    pump.net.clear();
    pump.isolate(target);

    pump.pass(Nanos::from_millis(1_000));
    pump.put(first, 0, 7);
    pump.settle();
    assert_eq!(pump.nodes[&first].machine.values[0], 7);
}

#[cfg(feature = "raft")]
#[test]
fn raft_resumes_after_a_transfer_to_a_member_with_bad_links() {
    a_transfer_to_a_member_with_bad_links_stops_proposals_for_one_minimum_timeout::<triune_consensus::raft::Raft>();
}

#[cfg(feature = "paxos")]
#[test]
fn paxos_resumes_after_a_transfer_to_a_member_with_bad_links() {
    a_transfer_to_a_member_with_bad_links_stops_proposals_for_one_minimum_timeout::<triune_consensus::paxos::Paxos>();
}

#[cfg(feature = "zab")]
#[test]
fn zab_resumes_after_a_transfer_to_a_member_with_bad_links() {
    a_transfer_to_a_member_with_bad_links_stops_proposals_for_one_minimum_timeout::<triune_consensus::zab::Zab>();
}

/// A read makes the leader send a heartbeat just behind its request to take over.
#[cfg(feature = "zab")]
#[test]
fn a_ping_behind_the_request_does_not_end_a_transfer_in_zab() {
    let mut pump = Pump::<triune_consensus::zab::Zab>::new(3);
    let first = pump.elect();
    pump.pass(Nanos::from_millis(500));
    let target = pump.nodes.keys().copied().find(|id| *id != first).unwrap();
    pump.admin(first, AdminOp::Transfer { to: Some(target) });
    pump.read(first);
    pump.settle();
    assert_eq!(pump.leader(), Some(target));
}

#[cfg(feature = "raft")]
#[test]
fn raft_respects_the_lease_of_a_later_leader() {
    a_late_transfer_respects_the_lease_of_a_later_leader::<triune_consensus::raft::Raft>();
}

#[cfg(feature = "paxos")]
#[test]
fn paxos_respects_the_lease_of_a_later_leader() {
    a_late_transfer_respects_the_lease_of_a_later_leader::<triune_consensus::paxos::Paxos>();
}

#[cfg(feature = "zab")]
#[test]
fn zab_respects_the_lease_of_a_later_leader() {
    a_late_transfer_respects_the_lease_of_a_later_leader::<triune_consensus::zab::Zab>();
}
