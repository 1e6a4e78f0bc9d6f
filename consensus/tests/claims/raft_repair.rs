//! Repair of a corrupt log from the leader. Until it completes, the replica neither acknowledges nor votes.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(feature = "raft", feature = "check"))]

use crate::common;
use crate::pump;

use common::Notification;
use triune_consensus::invariants::Subject as _;
use triune_consensus::raft::{Raft, RaftMsg};
use triune_consensus::{Config, ConfigChange, Epoch, Index, Input, Position, Protocol, RecoverError, Role};
use triune_transport::{LinkSession, Nanos, NodeId};

type Pump = pump::Pump<Raft>;

/// Three members led by 1, with this many writes after the barrier, applied by all and checkpointed by none.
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
fn a_hole_is_filled_by_the_leader() {
    for (first, last) in [(4, 4), (1, 1), (2, 9), (11, 11), (5, 11)] {
        let mut pump = written(10, |_| {});
        corrupt_entries(&mut pump, 2, first, last);
        pump.restart(NodeId(2));
        assert_eq!(repairing(&pump, 2), Some(Index(11)), "the repair covers everything after the hole");
        assert_repaired(&mut pump, 2);
    }
}

#[test]
fn a_repair_arrives_in_batches_and_resumes_after_a_crash() {
    let small = |cfg: &mut Config| (cfg.append_bytes_max, cfg.cache_bytes_max) = (200, 0);
    let mut pump = written(20, small);
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.restart(NodeId(2));
    pump.pass(Nanos::from_millis(10));
    pump.slow.insert(NodeId(2));
    for _ in 0..200 {
        if pump.nodes[&NodeId(2)].pending.len() > 2 || pump.net.is_empty() {
            pump.pass(Nanos::from_millis(20));
        }
        pump.settle();
    }
    pump.crash(NodeId(2), 1);
    pump.slow.clear();
    let image = &pump.nodes[&NodeId(2)].image;
    assert!(image.last().index < Index(21) && image.recovered(None, None).holes.is_empty(), "{:?}", image.last());
    pump.restart(NodeId(2));
    assert_eq!(repairing(&pump, 2), Some(Index(21)), "the repair target outlives the hole");
    assert_repaired(&mut pump, 2);
}

/// The partly repaired log ends in a configuration whose quorums all need this replica.
#[test]
fn a_repair_continues_under_any_intermediate_configuration() {
    let small = |cfg: &mut Config| (cfg.append_bytes_max, cfg.cache_bytes_max) = (200, 0);
    let mut pump = written(3, small);
    let three = NodeId(3);
    for change in [ConfigChange::Remove(three), ConfigChange::AddLearner(three), ConfigChange::Promote(three)] {
        pump.change(NodeId(1), change);
        for value in 4..=13 {
            pump.put(NodeId(1), 0, value);
            pump.settle();
        }
        pump.pass(Nanos::from_millis(300));
    }
    assert_eq!(pump.view(NodeId(1)).config.voters.len(), 3);
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.restart(NodeId(2));
    pump.pass(Nanos::from_millis(10));
    pump.slow.insert(NodeId(2));
    for _ in 0..200 {
        if pump.nodes[&NodeId(2)].pending.len() > 5 || pump.net.is_empty() {
            pump.pass(Nanos::from_millis(20));
        }
        pump.settle();
    }
    pump.crash(NodeId(2), 4);
    pump.slow.clear();
    pump.restart(NodeId(2));
    assert!(repairing(&pump, 2).is_some(), "the test stopped it halfway");
    assert_eq!(pump.view(NodeId(2)).config.voters.len(), 2);
    assert_repaired(&mut pump, 2);
}

/// G12: a replica that lost acknowledged entries neither votes nor campaigns.
#[test]
fn a_replica_under_repair_neither_votes_nor_campaigns() {
    let mut pump = written(5, |_| {});
    pump.isolate(NodeId(3));
    pump.put(NodeId(1), 0, 7);
    pump.settle();
    corrupt_entries(&mut pump, 2, 7, 7);
    pump.crash(NodeId(1), 0);
    pump.cut.clear();
    pump.restart(NodeId(2));
    pump.pass(Nanos::from_secs(20));
    assert_eq!(pump.leader(), None, "3 lacks what 1 and 2 acknowledged");
    assert_eq!((repairing(&pump, 2), pump.role(NodeId(2))), (Some(Index(7)), Role::Follower));
    pump.restart(NodeId(1));
    pump.elect();
    assert_repaired(&mut pump, 2);
    assert_eq!(pump.nodes[&NodeId(3)].machine.values[0], 7);
}

#[test]
fn appends_are_not_confirmed_meanwhile() {
    let mut pump = written(5, |_| {});
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.restart(NodeId(2));
    pump.cut.extend([(NodeId(2), NodeId(1))]);
    pump.isolate(NodeId(3));
    pump.put(NodeId(1), 0, 7);
    pump.settle();
    let view = pump.view(NodeId(1));
    assert!(view.commit < view.last.index);
    assert!(!pump.net.iter().any(|flying| matches!(flying.msg, RaftMsg::AppendReply { .. })));
}

/// The first write truncates the entries after a hole. Otherwise a later start would treat them as intact and miss
/// their configurations.
#[test]
fn the_first_write_truncates_the_corrupt_suffix() {
    let mut pump = written(10, |_| {});
    corrupt_entries(&mut pump, 2, 5, 5);
    pump.restart(NodeId(2));
    let ask = RaftMsg::Vote { term: Epoch(9), last: Position::new(8, 90), transfer: true };
    pump.step(NodeId(2), Input::Message { from: NodeId(3), link: LinkSession(1), msg: ask });
    pump.finish_all_io(NodeId(2));
    assert_eq!(pump.nodes[&NodeId(2)].image.last().index, Index(4));
    pump.crash(NodeId(2), 0);
    pump.restart(NodeId(2));
    assert_eq!(repairing(&pump, 2), Some(Index(11)));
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
    assert_eq!(pump.view(NodeId(2)).base.index, Index(11));
    pump.cut.clear();
    pump.put(NodeId(1), 0, 11);
    pump.pass(Nanos::from_secs(2));
    assert_eq!(pump.nodes[&NodeId(2)].machine.values[0], 11);
    assert!(pump.nodes[&NodeId(2)].image.corrupt.is_empty(), "a start without the state would find the hole");
}

/// Entries written after a harmless hole survive the next start.
#[test]
fn a_hole_at_what_is_applied_costs_nothing_later() {
    let mut pump = written(10, |_| {});
    pump.nodes.get_mut(&NodeId(2)).unwrap().checkpoint();
    pump.settle();
    corrupt_entries(&mut pump, 2, 11, 11);
    pump.restart(NodeId(2));
    pump.put(NodeId(1), 0, 11);
    pump.pass(Nanos::from_millis(300));
    assert_eq!((pump.view(NodeId(2)).last.index, repairing(&pump, 2)), (Index(12), None));
    pump.crash(NodeId(2), 0);
    pump.restart(NodeId(2));
    assert_eq!((pump.view(NodeId(2)).last.index, repairing(&pump, 2)), (Index(12), None));
}

#[test]
fn a_log_that_does_not_reach_back_is_replaced_by_a_snapshot() {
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

#[test]
fn a_repair_gets_a_newer_snapshot_if_the_log_is_compacted_beyond_the_first() {
    let [leader, corrupt, other] = [1, 2, 3].map(NodeId);
    let mut pump = written(10, |cfg| cfg.keep_bytes = 0);
    pump.checkpoint(leader);
    let base = pump.view(leader).base.index;
    pump.put(leader, 0, 77);
    pump.settle_until(|flying| flying.to == leader);
    pump.net.retain(|flying| flying.from == other);
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.restart(corrupt);
    pump.now = pump.now.after(Nanos::from_millis(100));
    pump.step(leader, Input::Timeout);
    pump.settle_until(|flying| flying.from == other);
    assert_eq!((pump.view(corrupt).last.index, repairing(&pump, 2)), (base, Some(base.next())));
    pump.settle();
    pump.nodes.get_mut(&leader).unwrap().force_compact();
    pump.finish_all_io(leader);
    assert_eq!(pump.view(leader).base.index, base.next());
    assert_repaired(&mut pump, 2);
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
    assert_eq!(repairing(&pump, 1), Some(Index(15)));
    pump.elect();
    pump.cut.clear();
    assert_repaired(&mut pump, 1);
}

/// A response to an earlier boot may say that the leader's log ended sooner.
#[test]
fn an_unsolicited_answer_repairs_nothing() {
    let mut pump = written(5, |_| {});
    corrupt_entries(&mut pump, 2, 3, 3);
    pump.restart(NodeId(2));
    pump.cut.extend([(NodeId(2), NodeId(1))]);
    pump.pass(Nanos::from_millis(200));
    let prev = Position::new(1, 2);
    let stale = RaftMsg::Suffix { term: Epoch(1), last: prev, ctx: 1, prev, entries: Vec::new() };
    pump.step(NodeId(2), Input::Message { from: NodeId(1), link: LinkSession(1), msg: stale });
    assert_eq!(repairing(&pump, 2), Some(Index(6)));
}

#[test]
fn a_replica_without_a_repair_source_does_not_start() {
    let mut pump = Pump::new(1);
    let leader = pump.elect_this(1);
    pump.put(leader, 0, 1);
    pump.settle();
    corrupt_entries(&mut pump, 1, 2, 2);
    let (now, node) = (pump.now, pump.nodes.get_mut(&leader).unwrap());
    let rejected = node.restart(now, 9_999);
    assert_eq!(rejected, Err(RecoverError::Faulty { first: Index(2), last: Index(2) }));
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
