//! Repair of a corrupt history from the leader. Until it completes, the replica promises epochs but its history does
//! not count.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(feature = "zab", feature = "check"))]

use crate::common;
use crate::pump;

use common::Notification;
use triune_consensus::invariants::Subject as _;
use triune_consensus::zab::{Zab, ZabMsg};
use triune_consensus::{Config, ConfigChange, Epoch, Index, Input, Protocol, QuorumSystem, RecoverError, Role};
use triune_transport::{Nanos, NodeId};

type Pump = pump::Pump<Zab>;

/// Three members led by 1, with this many writes, applied by all and checkpointed by none.
fn written(writes: u64, tune: impl Fn(&mut Config)) -> Pump {
    let mut pump = Pump::with(3, tune);
    let leader = pump.elect_this(1);
    for value in 1..=writes {
        pump.put(leader, 0, value);
        pump.settle();
    }
    pump.pass(Nanos::from_millis(300));
    pump
}

/// Crashes the member and corrupts these entries.
fn corrupt_entries(pump: &mut Pump, id: u64, first: u64, last: u64) {
    pump.crash(NodeId(id), 0);
    pump.nodes.get_mut(&NodeId(id)).unwrap().image.corrupt_entries(Index(first), Index(last));
}

fn repairing(pump: &Pump, id: u64) -> Option<Index> {
    pump.view(NodeId(id)).detail.repairing
}

/// Asserts that the member's state and durable log equal the leader's.
fn assert_repaired(pump: &mut Pump, id: u64) {
    pump.pass(Nanos::from_secs(2));
    let leader = pump.leader().unwrap();
    let node = &pump.nodes[&NodeId(id)];
    assert_eq!(repairing(pump, id), None, "{}", node.up().summary());
    assert_eq!(node.machine, pump.nodes[&leader].machine);
    assert_eq!(node.image.last(), pump.view(leader).last);
    assert!(node.image.recovered(None, None).holes.is_empty());
    assert!(
        !pump.notifications.iter().any(|(_, notification)| matches!(notification, Notification::LogLost)),
        "wrongly reported a lost disk"
    );
}

#[test]
fn a_hole_is_filled_by_the_leader_of_the_same_epoch() {
    for (first, last) in [(4, 4), (1, 1), (2, 9), (10, 10), (5, 10)] {
        let mut pump = written(10, |_| {});
        corrupt_entries(&mut pump, 2, first, last);
        pump.restart(NodeId(2));
        assert_eq!(repairing(&pump, 2), Some(Index(10)), "the repair covers everything after the hole");
        assert_repaired(&mut pump, 2);
        assert_eq!(pump.view(NodeId(1)).epoch, Epoch(1), "the repair needed no election");
    }
}

#[test]
fn a_hole_is_filled_by_the_leader_of_a_later_epoch() {
    let mut pump = written(10, |_| {});
    corrupt_entries(&mut pump, 1, 3, 5);
    pump.elect();
    pump.restart(NodeId(1));
    assert_repaired(&mut pump, 1);
}

#[test]
fn a_repair_arrives_in_batches_and_resumes_after_a_crash() {
    let small = |cfg: &mut Config| (cfg.append_bytes_max, cfg.cache_bytes_max) = (1, 0);
    let mut pump = written(20, small);
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.restart(NodeId(2));
    pump.slow.insert(NodeId(2));
    pump.pass(Nanos::from_millis(200));
    assert!(pump.nodes[&NodeId(2)].pending.len() > 2);
    pump.crash(NodeId(2), 1);
    pump.slow.clear();
    let image = &pump.nodes[&NodeId(2)].image;
    assert!(image.last().index < Index(20) && image.recovered(None, None).holes.is_empty(), "{:?}", image.last());
    pump.restart(NodeId(2));
    assert_eq!(repairing(&pump, 2), Some(Index(20)), "the repair target outlives the hole");
    assert_repaired(&mut pump, 2);
}

/// G12: a replica that lost acknowledged entries does not campaign, or support a candidate that may lack them.
#[test]
fn a_history_under_repair_does_not_count_and_cannot_lead() {
    let mut pump = written(5, |_| {});
    pump.isolate(NodeId(3));
    pump.put(NodeId(1), 0, 7);
    pump.settle();
    corrupt_entries(&mut pump, 2, 6, 6);
    pump.crash(NodeId(1), 0);
    pump.cut.clear();
    pump.restart(NodeId(2));
    pump.pass(Nanos::from_secs(20));
    assert_eq!(pump.leader(), None, "3 lacks what 1 and 2 acknowledged");
    assert_eq!((repairing(&pump, 2), pump.role(NodeId(2))), (Some(Index(6)), Role::Follower));
    pump.restart(NodeId(1));
    pump.elect();
    assert_repaired(&mut pump, 2);
    assert_eq!(pump.nodes[&NodeId(3)].machine.values[0], 7);
}

/// With two voters, each holds all committed entries. The intact one needs only the other's promise.
#[test]
fn its_promise_counts_if_the_others_intersect_every_commit_quorum() {
    let mut pump = Pump::new(2);
    pump.elect_this(1);
    (1..=5).for_each(|value| {
        pump.put(NodeId(1), 0, value);
        pump.settle();
    });
    pump.crash(NodeId(1), 0);
    corrupt_entries(&mut pump, 2, 2, 3);
    pump.restart(NodeId(1));
    pump.restart(NodeId(2));
    assert_eq!(pump.elect(), NodeId(1));
    assert_repaired(&mut pump, 2);
    assert_eq!(pump.nodes[&NodeId(2)].machine.values[0], 5);
}

/// The leader of this very epoch counted it before. From its ACK-E on it does not, until the history is taken again.
#[test]
fn it_counts_for_no_commit_meanwhile() {
    let mut pump = written(5, |_| {});
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.restart(NodeId(2));
    pump.isolate(NodeId(3));
    let is_held = |flying: &pump::InFlight<ZabMsg>| matches!(flying.msg, ZabMsg::NewLeader { .. });
    pump.now = pump.nodes[&NodeId(1)].up().next_deadline().unwrap();
    pump.step(NodeId(1), Input::Timeout);
    pump.settle_until(is_held);
    assert!(pump.net.iter().any(is_held), "all that was lost was sent");
    pump.put(NodeId(1), 0, 7);
    pump.settle_until(is_held);
    assert_eq!((pump.view(NodeId(1)).commit, pump.view(NodeId(1)).last.index), (Index(5), Index(6)));
    assert_repaired(&mut pump, 2);
    assert_eq!(pump.view(NodeId(1)).commit, Index(6));
}

/// Corruption below the applied index needs no repair.
#[test]
fn corruption_below_the_applied_index_needs_no_repair() {
    let mut pump = written(10, |_| {});
    pump.nodes.get_mut(&NodeId(2)).unwrap().checkpoint();
    pump.settle();
    corrupt_entries(&mut pump, 2, 3, 8);
    pump.isolate(NodeId(2));
    pump.restart(NodeId(2));
    assert_eq!(repairing(&pump, 2), None);
    assert_eq!(pump.view(NodeId(2)).base.index, Index(10));
    pump.cut.clear();
    pump.put(NodeId(1), 0, 11);
    pump.pass(Nanos::from_secs(2));
    assert_eq!(pump.nodes[&NodeId(2)].machine.values[0], 11);
    assert!(pump.nodes[&NodeId(2)].image.corrupt.is_empty(), "a start without the state would find the hole");
}

#[test]
fn a_history_that_does_not_reach_back_is_replaced_by_a_snapshot() {
    let mut pump = written(10, |cfg| cfg.keep_bytes = 0);
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.nodes.get_mut(&NodeId(1)).unwrap().checkpoint();
    pump.settle();
    pump.restart(NodeId(2));
    pump.put(NodeId(1), 0, 12);
    assert_repaired(&mut pump, 2);
    assert!(
        pump.notifications
            .iter()
            .any(|(id, notification)| *id == NodeId(2) && matches!(notification, Notification::Installed(_)))
    );
}

/// A repair does not wait for uncommitted entries that a later leader is missing.
#[test]
fn a_repair_skips_entries_that_the_leader_never_had() {
    let mut pump = written(3, |_| {});
    pump.isolate(NodeId(1));
    for value in 10..=20 {
        pump.put(NodeId(1), 0, value);
    }
    pump.settle();
    pump.net.clear();
    corrupt_entries(&mut pump, 1, 3, 3);
    pump.restart(NodeId(1));
    assert_eq!(repairing(&pump, 1), Some(Index(14)));
    pump.elect();
    pump.cut.clear();
    assert_repaired(&mut pump, 1);
}

/// The follower with the best history turns out to have lost part of it.
#[test]
fn a_history_corrupted_while_it_is_taken_is_done_without() {
    let mut pump = written(5, |_| {});
    pump.isolate(NodeId(1));
    let leader = pump.elect_this(2);
    pump.put(leader, 0, 7);
    pump.settle();
    let last = pump.view(leader).last.index.0;
    (1..=3).for_each(|id| pump.crash(NodeId(id), 0));
    pump.cut.clear();
    pump.net.clear();
    [1, 2].into_iter().for_each(|id| pump.restart(NodeId(id)));
    pump.now = pump.now.after(Nanos::from_secs(3));
    pump.step(NodeId(1), Input::Timeout);
    pump.settle_until(|flying| matches!(flying.msg, ZabMsg::History { .. }));
    assert!(!pump.net.is_empty(), "1 takes the history of 2");
    pump.net.clear();
    corrupt_entries(&mut pump, 2, last, last);
    [2, 3].into_iter().for_each(|id| pump.restart(NodeId(id)));
    pump.elect();
    assert_repaired(&mut pump, 2);
    assert_eq!(pump.nodes[&NodeId(2)].machine.values[0], 7);
}

#[test]
fn a_replica_without_a_repair_source_does_not_start() {
    let mut pump = Pump::new(1);
    let leader = pump.elect_this(1);
    (1..=2).for_each(|value| {
        pump.put(leader, 0, value);
        pump.settle();
    });
    corrupt_entries(&mut pump, 1, 2, 2);
    let (now, node) = (pump.now, pump.nodes.get_mut(&leader).unwrap());
    let rejected = node.restart(now, 9_999);
    assert_eq!(rejected, Err(RecoverError::Faulty { first: Index(2), last: Index(2) }));
}

#[test]
fn a_voter_that_was_a_quorum_in_the_lost_part_does_not_start() {
    let (mut pump, heavy) = (written(2, |_| {}), NodeId(1));
    for quorums in [QuorumSystem { weights: [(heavy, 3)].into(), ..QuorumSystem::default() }, QuorumSystem::default()] {
        pump.change(heavy, ConfigChange::Quorums(Box::new(quorums)));
        pump.settle();
        pump.put(heavy, 0, 7);
        pump.settle();
    }
    assert_eq!(pump.view(heavy).commit, Index(6));
    corrupt_entries(&mut pump, 1, 4, 4);
    let (now, node) = (pump.now, pump.nodes.get_mut(&heavy).unwrap());
    assert!(matches!(node.restart(now, 9_999), Err(RecoverError::Faulty { first: Index(4), .. })));
}

/// Two of five logs are corrupt at different indexes.
#[test]
fn any_minority_is_repaired() {
    for seed in 0..40_u64 {
        let mut pump = Pump::with(5, |cfg| cfg.boot += seed << 20);
        let leader = pump.elect_this(1);
        for value in 1..=12 {
            pump.put(leader, 0, value);
            pump.settle();
        }
        let last = pump.view(leader).last.index.0;
        let ids: Vec<NodeId> = pump.nodes.keys().copied().collect();
        for id in &ids {
            pump.crash(*id, 0);
        }
        for victim in [seed % 5 + 1, (seed / 5 + seed % 5 + 1) % 5 + 1] {
            let first = seed * 7 % last + 1;
            let image = &mut pump.nodes.get_mut(&NodeId(victim)).unwrap().image;
            image.corrupt_entries(Index(first), Index((first + seed % 3).min(last)));
        }
        for id in &ids {
            pump.restart(*id);
        }
        pump.elect();
        pump.pass(Nanos::from_secs(4));
        for node in pump.nodes.values() {
            assert_eq!(node.machine.values[0], 12, "seed {seed}");
            assert_eq!(node.up().view().detail.repairing, None);
        }
    }
}
