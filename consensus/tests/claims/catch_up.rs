//! A follower that was away catches up although the leader keeps writing and compacting.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(any(feature = "raft", feature = "paxos", feature = "zab"), feature = "check"))]

use triune_consensus::Input;
use triune_consensus::invariants::Subject;
use triune_consensus::world::Notification;
use triune_transport::{LinkSession, Nanos, NodeId};

use crate::pump::Pump;

/// Messages to the follower take one round each, and the leader writes and compacts in every round. If `reconnects`, its
/// link to the follower lasts for less time than a snapshot takes.
fn one_snapshot_is_enough<S: Subject>(reconnects: bool) {
    let mut pump = Pump::<S>::with(3, |cfg| {
        (cfg.keep_entries, cfg.chunk_bytes_max, cfg.append_bytes_max, cfg.inflight_msgs_max) = (8, 1, 1, 2);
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
