//! A follower that was away catches up although the leader keeps writing and compacting.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(any(feature = "raft", feature = "paxos", feature = "zab"), feature = "check"))]

use triune_consensus::invariants::Subject;
use triune_consensus::world::{Notification, put};
use triune_consensus::{Input, Proposal, ProposalId};
use triune_transport::{LinkSession, Nanos, NodeId};

use crate::pump::Pump;

/// Messages to the follower take one round each, and the leader writes and compacts in every round. If `reconnects`,
/// its link to the follower lasts for less time than a snapshot takes.
fn one_snapshot_is_enough<S: Subject>(reconnects: bool) {
    let mut pump = Pump::<S>::with(3, |cfg| {
        (cfg.keep_bytes, cfg.chunk_bytes_max, cfg.append_bytes_max, cfg.inflight_msgs_max) = (800, 1, 1, 2);
    });
    let leader = pump.elect();
    let follower = NodeId(leader.0 % 3 + 1);
    pump.isolate(follower);
    for round in 0..400 {
        if round == 40 {
            pump.cut.clear();
        }
        let is_installed = pump.notifications.iter().any(|(_, it)| matches!(it, Notification::Installed(_)));
        if reconnects && round > 40 && round % 8 == 0 && !is_installed {
            assert!(round < 390, "the snapshot begins again with each new link");
            pump.step(leader, Input::Link { peer: follower, session: LinkSession(1), up: true });
        }
        pump.put(leader, round % 4, round);
        pump.now = pump.now.after(Nanos::from_millis(10));
        pump.step(leader, Input::Timeout);
        pump.settle_only(|flying| flying.to == follower);
        pump.settle_until(|flying| flying.to == follower);
        pump.checkpoint(leader);
    }
    pump.pass(Nanos::from_secs(1));
    let installs = pump.notifications.iter().filter(|(_, it)| matches!(it, Notification::Installed(_)));
    assert_eq!(installs.count(), 1);
    assert_eq!(pump.nodes[&follower].machine.values, pump.nodes[&leader].machine.values);
}

#[test]
#[cfg(feature = "raft")]
fn one_snapshot_is_enough_in_raft() {
    [false, true].into_iter().for_each(one_snapshot_is_enough::<triune_consensus::raft::Raft>);
}

#[test]
#[cfg(feature = "paxos")]
fn one_snapshot_is_enough_in_paxos() {
    [false, true].into_iter().for_each(one_snapshot_is_enough::<triune_consensus::paxos::Paxos>);
}

#[test]
#[cfg(feature = "zab")]
fn one_snapshot_is_enough_in_zab() {
    [false, true].into_iter().for_each(one_snapshot_is_enough::<triune_consensus::zab::Zab>);
}

/// The number of missed entries does not matter, only their size.
fn a_follower_that_has_missed_many_small_entries_needs_no_snapshot<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let leader = pump.elect();
    let follower = pump.nodes.keys().copied().find(|id| *id != leader).unwrap();
    pump.crash(follower, 0);
    for _ in 0..12 {
        let proposal = |id| Proposal { id: ProposalId(id), head: put(0, id), sections: Vec::new() };
        let proposals = (0..1_000).map(|_| proposal(pump.next_id())).collect();
        pump.step(leader, Input::Propose(proposals));
        pump.settle();
    }
    pump.checkpoint(leader);

    pump.restart(follower);
    pump.step(leader, Input::Link { peer: follower, session: LinkSession(1), up: true });
    pump.pass(Nanos::from_secs(1));
    assert!(!pump.notifications.iter().any(|(_, it)| matches!(it, Notification::Installed(_))));
    assert_eq!(pump.nodes[&follower].machine.values, pump.nodes[&leader].machine.values);
}

for_each_protocol!(a_follower_that_has_missed_many_small_entries_needs_no_snapshot);

/// The new leader has never heard from the old one, and has compacted the start of its log.
fn a_former_leader_needs_no_snapshot<S: Subject>() {
    let mut pump = Pump::<S>::with(3, |cfg| cfg.keep_bytes = 800);
    let former = pump.elect();
    for value in 0..40 {
        pump.put(former, 0, value);
        pump.settle();
    }
    pump.crash(former, 0);
    let leader = pump.elect();
    pump.put(leader, 1, 1);
    pump.settle();
    pump.checkpoint(leader);

    pump.restart(former);
    pump.step(leader, Input::Link { peer: former, session: LinkSession(1), up: true });
    pump.settle();
    pump.pass(Nanos::from_secs(5));
    assert!(!pump.notifications.iter().any(|(_, it)| matches!(it, Notification::Installed(_))));
    assert_eq!(pump.nodes[&former].machine.values, pump.nodes[&leader].machine.values);
}

#[test]
#[cfg(feature = "raft")]
fn a_former_leader_needs_no_snapshot_in_raft() {
    a_former_leader_needs_no_snapshot::<triune_consensus::raft::Raft>();
}

#[test]
#[cfg(feature = "paxos")]
fn a_former_leader_needs_no_snapshot_in_paxos() {
    a_former_leader_needs_no_snapshot::<triune_consensus::paxos::Paxos>();
}

#[test]
#[cfg(feature = "zab")]
fn a_former_leader_needs_no_snapshot_in_zab() {
    a_former_leader_needs_no_snapshot::<triune_consensus::zab::Zab>();
}
