//! Repair of a corrupt log. Until it completes, the replica neither promises nor acknowledges.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(feature = "paxos", feature = "world"))]

use crate::pump;

use triune_consensus::invariants::Subject as _;
use triune_consensus::paxos::{AcceptOutcome, Paxos, PaxosMsg};
use triune_consensus::world::Notification;
use triune_consensus::{
    AdminError, ConfigChange, Configuration, Epoch, Index, Input, Protocol as _, QuorumError, QuorumSystem,
    RecoverError, Role, SnapshotDescriptor, SnapshotMeta, View,
};
use triune_transport::{LinkSession, Nanos, NodeId};

type Pump = pump::Pump<Paxos>;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

pub(crate) fn inject(pump: &mut Pump, from: NodeId, to: NodeId, msg: PaxosMsg) {
    pump.step(to, Input::Message { from, link: LinkSession(1), msg });
}

/// Makes `id` the leader, as in a leadership transfer.
pub(crate) fn lead(pump: &mut Pump, id: NodeId) {
    let other = pump.nodes.keys().copied().find(|other| *other != id).unwrap();
    let ballot = pump.view(id).epoch;
    inject(pump, other, id, PaxosMsg::Lead { ballot });
    pump.settle();
    assert_eq!(pump.role(id), Role::Leader, "{}", pump.nodes[&id].up().summary());
}

/// Three members led by A, with ten writes, applied by all and checkpointed by none.
fn written(tune: impl Fn(&mut triune_consensus::Config)) -> Pump {
    let mut pump = Pump::with(3, tune);
    pump.pass(Nanos::from_millis(400));
    lead(&mut pump, A);
    for value in 1..=10 {
        pump.put(A, 0, value);
        pump.settle();
    }
    pump.pass(Nanos::from_millis(300));
    assert_eq!(pump.view(C).commit, Index(10));
    pump
}

/// Crashes the member and corrupts these entries.
fn corrupt_entries(pump: &mut Pump, id: NodeId, first: u64, last: u64) {
    pump.crash(id, 0);
    pump.nodes.get_mut(&id).unwrap().image.corrupt_entries(Index(first), Index(last));
}

fn repairing(pump: &Pump, id: NodeId) -> Option<Index> {
    pump.view(id).detail.repairing
}

/// Asserts that the member's state and durable log equal the leader's.
pub(crate) fn assert_repaired(pump: &mut Pump, id: NodeId) {
    pump.pass(Nanos::from_secs(2));
    let leader = pump.leader().unwrap();
    let node = &pump.nodes[&id];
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
    for (first, last) in [(4, 4), (1, 1), (2, 9), (10, 10), (5, 10)] {
        let mut pump = written(|_| {});
        corrupt_entries(&mut pump, B, first, last);
        pump.restart(B);
        assert_eq!(repairing(&pump, B), Some(Index(10)), "the repair covers everything after the hole");
        assert_repaired(&mut pump, B);
    }
}

#[test]
fn a_repair_arrives_in_batches_and_resumes_after_a_crash() {
    let mut pump = written(|cfg| (cfg.append_bytes_max, cfg.cache_bytes_max) = (1, 0));
    corrupt_entries(&mut pump, B, 3, 3);
    pump.restart(B);
    pump.slow.insert(B);
    pump.pass(Nanos::from_millis(200));
    // One batch becomes durable, and the next ones do not.
    let seq = pump.nodes.get_mut(&B).unwrap().sync(usize::MAX).unwrap();
    pump.step(B, Input::Persisted(seq));
    pump.settle();
    pump.crash(B, 0);
    pump.slow.clear();
    let image = &pump.nodes[&B].image;
    assert!(image.last().index < Index(10) && image.recovered(None, None).holes.is_empty(), "{:?}", image.last());
    pump.restart(B);
    assert_eq!(repairing(&pump, B), Some(Index(10)), "the repair target outlives the hole");
    assert_repaired(&mut pump, B);
}

/// G12: a replica that lost acknowledged entries neither votes nor campaigns.
#[test]
fn a_replica_under_repair_neither_promises_nor_campaigns() {
    let mut pump = written(|_| {});
    pump.isolate(C);
    pump.put(A, 0, 77);
    pump.settle();
    corrupt_entries(&mut pump, B, 11, 11);
    pump.crash(A, 0);
    pump.cut.clear();
    pump.restart(B);
    pump.pass(Nanos::from_secs(20));
    assert_eq!(pump.leader(), None, "C lacks what A and B accepted");
    assert_eq!((repairing(&pump, B), pump.role(B)), (Some(Index(11)), Role::Follower));
    pump.restart(A);
    pump.elect();
    assert_repaired(&mut pump, B);
    assert_eq!(pump.nodes[&C].machine.values[0], 77);
}

#[test]
fn accepts_are_not_confirmed_meanwhile() {
    let mut pump = written(|_| {});
    corrupt_entries(&mut pump, B, 3, 3);
    pump.restart(B);
    pump.isolate(C);
    pump.cut.insert((B, A));
    pump.put(A, 0, 77);
    pump.settle_until(|flying| flying.from == B && flying.to == A);
    let view = pump.view(A);
    assert!(view.commit < view.last.index);
    let confirms = |msg: &PaxosMsg| matches!(msg, PaxosMsg::Accepted { outcome: AcceptOutcome::Matched(_), .. });
    assert!(!pump.net.iter().any(|flying| confirms(&flying.msg)));
}

/// The leader also restores undecided entries that only this replica had acknowledged. Otherwise neither could proceed.
#[test]
fn a_repair_restores_undecided_entries_that_only_the_leader_has() {
    let mut pump = written(|_| {});
    pump.isolate(C);
    pump.slow.insert(A);
    for value in 11..=14 {
        pump.put(A, 0, value);
    }
    pump.settle();
    assert_eq!((pump.view(A).commit, pump.view(B).last.index), (Index(10), Index(14)), "A's own accept is not durable");
    corrupt_entries(&mut pump, B, 9, 14);
    pump.restart(B);
    pump.pass(Nanos::from_millis(500));
    assert_eq!((pump.view(A).commit, pump.view(B).last.index), (Index(10), Index(14)));
    assert_eq!(repairing(&pump, B), None);
    pump.slow.clear();
    assert_repaired(&mut pump, B);
    assert_eq!(pump.nodes[&B].machine.values[0], 14);
}

/// Corruption below the applied index needs no repair.
#[test]
fn corruption_below_the_applied_index_needs_no_repair() {
    let mut pump = written(|_| {});
    pump.checkpoint(B);
    corrupt_entries(&mut pump, B, 3, 8);
    pump.isolate(B);
    pump.restart(B);
    assert_eq!(repairing(&pump, B), None);
    assert_eq!(pump.view(B).base.index, Index(10));
    pump.cut.clear();
    pump.put(A, 0, 11);
    pump.pass(Nanos::from_secs(2));
    assert_eq!(pump.nodes[&B].machine.values[0], 11);
    assert!(pump.nodes[&B].image.corrupt.is_empty(), "a start without the state would find the hole");
}

/// Entries written after a harmless hole survive the next start.
#[test]
fn a_hole_at_what_is_applied_costs_nothing_later() {
    let mut pump = written(|_| {});
    pump.checkpoint(B);
    corrupt_entries(&mut pump, B, 10, 10);
    pump.restart(B);
    pump.put(A, 0, 11);
    pump.pass(Nanos::from_millis(300));
    assert_eq!((pump.view(B).last.index, repairing(&pump, B)), (Index(11), None));
    pump.crash(B, 0);
    pump.restart(B);
    assert_eq!((pump.view(B).last.index, repairing(&pump, B)), (Index(11), None));
}

#[test]
fn a_log_that_does_not_reach_back_is_replaced_by_a_snapshot() {
    let mut pump = written(|cfg| cfg.keep_bytes = 0);
    corrupt_entries(&mut pump, B, 3, 3);
    pump.checkpoint(A);
    pump.restart(B);
    pump.put(A, 0, 12);
    assert_repaired(&mut pump, B);
    assert!(
        pump.notifications
            .iter()
            .any(|(id, notification)| *id == B && matches!(notification, Notification::Installed(_)))
    );
}

#[test]
fn a_repair_gets_a_newer_snapshot_if_the_log_is_compacted_beyond_the_first() {
    let mut pump = written(|cfg| cfg.keep_bytes = 0);
    pump.checkpoint(A);
    let base = pump.view(A).base.index;
    pump.put(A, 0, 77);
    pump.settle_until(|flying| flying.to == A);
    pump.net.retain(|flying| flying.from == C);
    corrupt_entries(&mut pump, B, 3, 3);
    pump.restart(B);
    pump.now = pump.now.after(Nanos::from_millis(100));
    pump.step(A, Input::Timeout);
    pump.settle_until(|flying| flying.from == C);
    assert_eq!((pump.view(B).last.index, repairing(&pump, B)), (base, Some(base.next())));
    pump.settle();
    pump.nodes.get_mut(&A).unwrap().force_compact();
    pump.finish_all_io(A);
    assert_eq!(pump.view(A).base.index, base.next());
    assert_repaired(&mut pump, B);
}

#[test]
fn a_migration_gets_a_newer_snapshot_if_the_log_is_compacted_beyond_the_first() {
    let mut pump = written(|cfg| cfg.keep_bytes = 0);
    pump.cut.extend([(A, C), (C, A)]);
    pump.put(A, 0, 11);
    pump.pass(Nanos::from_secs(2));
    pump.checkpoint(B);
    let request = |flying: &pump::InFlight<PaxosMsg>| matches!(flying.msg, PaxosMsg::Missing { .. });
    let after = pump.view(C).last;
    inject(&mut pump, C, B, PaxosMsg::Missing { after });
    pump.settle_until(request);
    pump.put(A, 0, 12);
    pump.settle_until(request);
    pump.nodes.get_mut(&B).unwrap().force_compact();
    pump.finish_all_io(B);
    assert_eq!((pump.view(C).commit, pump.view(B).base.index), (Index(11), Index(12)));
    pump.pass(Nanos::from_secs(3));
    assert_eq!(pump.view(C).commit, Index(12));
    assert!(pump.nodes[&B].outgoing.is_empty());
}

/// A repair does not wait for uncommitted entries that a later leader is missing.
#[test]
fn a_repair_skips_entries_that_a_higher_ballot_lacks() {
    let mut pump = written(|_| {});
    pump.isolate(A);
    for value in 20..=30 {
        pump.put(A, 0, value);
    }
    pump.settle();
    corrupt_entries(&mut pump, A, 3, 3);
    pump.restart(A);
    assert_eq!(repairing(&pump, A), Some(Index(21)));
    pump.elect();
    pump.cut.clear();
    assert_repaired(&mut pump, A);
    assert_eq!(pump.view(A).last.index, Index(10));
}

/// Phase 1 with a promise from before the corruption: the log it named is gone, and the candidate takes another
/// quorum's best.
#[test]
fn a_candidate_does_without_a_log_that_was_corrupted_since_it_was_promised() {
    let mut pump = written(|_| {});
    pump.isolate(C);
    pump.put(A, 0, 77);
    pump.settle();
    pump.cut.clear();
    let ballot = pump.view(C).epoch;
    inject(&mut pump, A, C, PaxosMsg::Lead { ballot });
    let takes_over = |msg: &PaxosMsg| matches!(msg, PaxosMsg::Pull { .. });
    pump.cut.extend([(C, A), (A, C)]);
    pump.settle_until(|flying| takes_over(&flying.msg));
    assert_eq!(pump.role(C), Role::Candidate, "B's log is the best of the two");
    corrupt_entries(&mut pump, B, 5, 5);
    pump.restart(B);
    pump.cut.clear();
    pump.settle();
    assert_eq!(pump.role(C), Role::Candidate, "B's promise does not count any more");
    pump.elect();
    for id in [A, B, C] {
        assert_repaired(&mut pump, id);
    }
    assert_eq!(pump.nodes[&C].machine.values[0], 77);
}

/// A replica alone knew that a stop-sign was decided, campaigned in the next configuration and lost that entry. Its
/// ballot must not block the others.
#[test]
fn a_candidate_that_lost_its_configuration_does_not_block_elections() {
    let mut pump = written(|_| {});
    pump.change(A, ConfigChange::AddLearner(NodeId(4)));
    let tells = |msg: &PaxosMsg| match msg {
        PaxosMsg::BeatRequest { .. } | PaxosMsg::BeatReply { .. } => false,
        PaxosMsg::Accept(accept) => accept.decided > Index(10),
        _ => true,
    };
    for _ in 0..40 {
        pump.settle_until(|flying| flying.from == A && tells(&flying.msg));
        pump.now = pump.now.after(Nanos::from_millis(50));
        [A, B, C].into_iter().for_each(|id| pump.step(id, Input::Timeout));
    }
    assert_eq!((pump.role(A), pump.view(A).commit, pump.view(B).commit), (Role::Candidate, Index(11), Index(10)));
    pump.net.clear();
    corrupt_entries(&mut pump, A, 11, 11);
    pump.restart(A);
    assert_eq!((pump.view(A).commit, repairing(&pump, A)), (Index(10), Some(Index(11))));
    pump.elect();
    assert_repaired(&mut pump, A);
    assert_eq!(pump.view(A).commit, Index(11));
}

/// A follower that sends a snapshot shows a candidate that its configuration has ended.
#[test]
fn a_candidate_of_an_ended_configuration_campaigns_in_the_next() {
    let mut pump = written(|_| {});
    pump.cut.insert((B, A));
    pump.change(A, ConfigChange::AddLearner(NodeId(4)));
    pump.settle_until(|flying| flying.from == C);
    assert_eq!((pump.view(C).last.index, pump.view(C).commit), (Index(11), Index(10)));
    let ballot = pump.view(C).epoch;
    inject(&mut pump, A, C, PaxosMsg::Lead { ballot });
    assert_eq!(pump.role(C), Role::Candidate);
    let View { last: position, config, .. } = pump.view(C);
    let descriptor = SnapshotDescriptor { position, config, config_index: position.index };
    let meta = Box::new(SnapshotMeta { descriptor, ..SnapshotMeta::default() });
    pump.now = pump.now.after(Nanos::from_secs(5)); // No leader was heard of late.
    inject(&mut pump, B, C, PaxosMsg::Offer { ballot: Epoch::ZERO, meta });
    assert_eq!((pump.role(C), pump.view(C).commit), (Role::Follower, Index(11)));
    pump.cut.clear();
    pump.elect();
    assert_repaired(&mut pump, C);
}

/// It was a quorum by itself, so the lost entries may be decided but unknown to all others.
#[test]
fn a_replica_that_lost_entries_it_decided_alone_does_not_start() {
    let mut pump = written(|_| {});
    let heavy = QuorumSystem { weights: [(A, 3)].into(), ..QuorumSystem::default() };
    pump.change(A, ConfigChange::Quorums(Box::new(heavy)));
    pump.settle();
    pump.elect();
    lead(&mut pump, A);
    let last = pump.view(A).last.index;
    pump.isolate(A);
    pump.put(A, 0, 77);
    pump.settle();
    pump.change(A, ConfigChange::Quorums(Box::default()));
    pump.settle();
    assert_eq!((pump.view(A).commit, pump.view(B).commit), (Index(last.0 + 2), last), "A decided it alone");
    corrupt_entries(&mut pump, A, last.0 + 1, last.0 + 1);
    let (now, node) = (pump.now, pump.nodes.get_mut(&A).unwrap());
    let faulty = RecoverError::Faulty { first: Index(last.0 + 1), last: Index(last.0 + 2) };
    assert_eq!(node.restart(now, 9_999), Err(faulty));
}

/// An accept of a ballot that was accepted already says nothing of where the log ends.
#[test]
fn a_late_accept_repairs_nothing() {
    let mut pump = written(|_| {});
    corrupt_entries(&mut pump, B, 3, 3);
    pump.restart(B);
    pump.cut.extend([(B, A), (A, B)]);
    let ballot = pump.view(A).epoch;
    let prev = pump.nodes[&B].image.entry(Index(2)).unwrap().position;
    let accept = triune_consensus::paxos::Accept {
        ballot,
        synced: Index::ZERO,
        prev,
        decided: Index(2),
        matched: Index(2),
        probe: true,
        entries: Vec::new(),
    };
    inject(&mut pump, A, B, PaxosMsg::Accept(accept));
    pump.settle();
    assert_eq!(repairing(&pump, B), Some(Index(10)));
}

/// B leads a new ballot and decides entry 11. C gets that entry from A by log migration. Returns B's `AcceptSync` for
/// C, which ends at entry 10 and has not been delivered.
fn migrated() -> (Pump, PaxosMsg) {
    let mut pump = written(|_| {});
    let delayed = |flying: &pump::InFlight<PaxosMsg>| flying.to == C && matches!(flying.msg, PaxosMsg::Accept(_));
    let ballot = pump.view(B).epoch;
    inject(&mut pump, A, B, PaxosMsg::Lead { ballot });
    pump.settle_until(delayed);
    pump.put(B, 0, 77);
    pump.settle_until(delayed);
    let sync = pump.net.pop_front().unwrap().msg;
    pump.net.clear();
    let after = pump.view(C).last;
    inject(&mut pump, C, A, PaxosMsg::Missing { after });
    pump.settle();
    assert_eq!((pump.view(C).commit, pump.view(C).detail.accepted), (Index(11), ballot));
    (pump, sync)
}

/// C responds to `msg` by acknowledging entry 11, and receives nothing more.
fn acknowledge(pump: &mut Pump, msg: PaxosMsg) {
    inject(pump, B, C, msg);
    pump.settle_until(|flying| flying.to == C);
    pump.net.clear();
    assert!(pump.view(B).detail.peers.iter().any(|peer| (peer.node, peer.matched) == (C, Index(11))));
}

#[test]
fn a_late_sync_does_not_end_the_repair_of_an_acknowledged_entry() {
    let (mut pump, sync) = migrated();
    acknowledge(&mut pump, sync.clone());
    corrupt_entries(&mut pump, C, 11, 11);
    pump.restart(C);
    inject(&mut pump, B, C, sync);
    assert_eq!(repairing(&pump, C), Some(Index(11)));
    assert_repaired(&mut pump, C);
}

#[test]
fn a_late_sync_does_not_truncate_an_acknowledged_entry_after_a_restart() {
    let (mut pump, sync) = migrated();
    acknowledge(&mut pump, sync.clone());
    pump.crash(C, 0);
    pump.restart(C);
    inject(&mut pump, B, C, sync);
    assert_eq!(pump.view(C).last.index, Index(11));
    assert_repaired(&mut pump, C);
}

#[test]
fn an_entry_acknowledged_by_declining_a_snapshot_is_repaired() {
    let (mut pump, sync) = migrated();
    let View { last: position, config, epoch: ballot, .. } = pump.view(B);
    let descriptor = SnapshotDescriptor { position, config, config_index: Index::ZERO };
    let meta = Box::new(SnapshotMeta { descriptor, ..SnapshotMeta::default() });
    acknowledge(&mut pump, PaxosMsg::Offer { ballot, meta });
    corrupt_entries(&mut pump, C, 11, 11);
    pump.restart(C);
    inject(&mut pump, B, C, sync);
    assert_eq!(repairing(&pump, C), Some(Index(11)));
    assert_repaired(&mut pump, C);
}

#[test]
fn a_replica_without_a_repair_source_does_not_start() {
    let mut pump = Pump::new(1);
    let leader = pump.elect();
    for value in 1..=3 {
        pump.put(leader, 0, value);
        pump.settle();
    }
    corrupt_entries(&mut pump, A, 2, 2);
    let (now, node) = (pump.now, pump.nodes.get_mut(&leader).unwrap());
    assert_eq!(node.restart(now, 9_999), Err(RecoverError::Faulty { first: Index(2), last: Index(3) }));
}

/// Two of five logs are corrupt at different indexes.
#[test]
fn any_minority_is_repaired() {
    for seed in 0..40_u64 {
        let mut pump = Pump::new(5);
        let leader = pump.elect();
        for value in 1..=12 {
            pump.put(leader, 0, value);
            pump.settle();
        }
        let last = pump.view(leader).last.index.0;
        let ids: Vec<NodeId> = pump.nodes.keys().copied().collect();
        ids.iter().for_each(|id| pump.crash(*id, 0));
        for victim in [seed % 5 + 1, (seed / 5 + seed % 5 + 1) % 5 + 1] {
            let first = seed * 7 % last + 1;
            let image = &mut pump.nodes.get_mut(&NodeId(victim)).unwrap().image;
            image.corrupt_entries(Index(first), Index((first + seed % 3).min(last)));
        }
        ids.iter().for_each(|id| pump.restart(*id));
        pump.elect();
        pump.pass(Nanos::from_secs(4));
        for node in pump.nodes.values() {
            assert_eq!(node.machine.values[0], 12, "seed {seed}");
            assert_eq!(node.up().view().detail.repairing, None);
        }
    }
}

/// Witnesses are rejected, because one could have the best log without its payload.
#[test]
fn a_witness_is_rejected() {
    let system = QuorumSystem { witnesses: [C].into(), ..QuorumSystem::default() };
    let config = Configuration::of([A, B, C]).with_quorums(system.clone());
    let mut pump = written(|_| {});
    let node = pump.nodes.get_mut(&C).unwrap();
    node.crash(0);
    node.formed = Some(config);
    assert_eq!(node.restart(pump.now, 9_999), Err(RecoverError::Quorums(QuorumError::Witnesses)));
    let stranger = QuorumSystem { witnesses: [NodeId(4)].into(), ..QuorumSystem::default() };
    pump.add(4, None, |_| {});
    pump.change(A, ConfigChange::AddLearner(NodeId(4)));
    pump.settle();
    let asked = pump.change(A, ConfigChange::Quorums(Box::new(stranger)));
    pump.settle();
    assert!(
        pump.notifications.contains(&(A, Notification::Admin(asked, Err(AdminError::Quorums(QuorumError::Witnesses)))))
    );
}
