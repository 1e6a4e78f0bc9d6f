//! Elections, commits and reads with Raft's quorum systems, one claim per test.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(feature = "raft", feature = "check"))]

use crate::common;
use crate::pump;

use bytes::Bytes;
use common::Notification;
use triune_consensus::raft::Raft;
use triune_consensus::{
    AdminError, AdminOp, ConfigChange, Configuration, EntryKind, Protocol, QuorumError, QuorumSystem, ReadError,
    RecoverError, Recovered, Role, Zone,
};
use triune_transport::{Nanos, NodeId};

type Pump = pump::Pump<Raft>;

/// Members 1 to `size`, with this quorum system.
fn counted(size: u64, system: QuorumSystem) -> Pump {
    let config = common::voters(1..=size).with_quorums(system);
    let mut pump = Pump::new(0);
    (1..=size).for_each(|id| pump.add(id, Some(config.clone()), |_| {}));
    pump
}

fn committing(commit: u32) -> QuorumSystem {
    QuorumSystem { commit, ..QuorumSystem::default() }
}

/// Two zones: 1 to 3, and 4 and 5.
fn zoned() -> QuorumSystem {
    let zone = |id| (NodeId(id), Zone(u16::from(id > 3)));
    QuorumSystem { commit_zones: 2, zones: (1..=5).map(zone).collect(), ..QuorumSystem::default() }
}

fn isolate(pump: &mut Pump, ids: impl IntoIterator<Item = u64>) {
    ids.into_iter().for_each(|id| pump.isolate(NodeId(id)));
}

/// Whether a write at the leader is committed with those it reaches.
fn commits(pump: &mut Pump, leader: NodeId) -> bool {
    pump.put(leader, 0, 7);
    pump.settle();
    let view = pump.view(leader);
    view.commit == view.last.index
}

fn change(pump: &mut Pump, leader: NodeId, change: ConfigChange) -> Option<Result<(), AdminError>> {
    let id = pump.admin(leader, AdminOp::Change { change, context: Bytes::new() });
    pump.settle();
    pump.notifications.iter().find_map(|(_, notification)| match notification {
        Notification::Admin(of, outcome) if *of == id => Some(outcome.clone()),
        _ => None,
    })
}

/// Flexible Paxos, 1: a small commit quorum, and the election quorum that intersects it.
#[test]
fn two_of_five_commit_and_four_of_five_elect() {
    let mut pump = counted(5, committing(2));
    let leader = pump.elect_this(1);
    isolate(&mut pump, [3, 4, 5]);
    assert!(commits(&mut pump, leader), "1 and 2");
    pump.pass(Nanos::from_secs(5));
    assert_eq!(pump.leader(), Some(leader), "it can commit by those it hears, so it stays");
    pump.crash(leader, 0);
    pump.crash(NodeId(2), 0);
    pump.cut.clear();
    pump.pass(Nanos::from_secs(10));
    assert_eq!(pump.leader(), None, "three of five may lack what two committed");
    pump.restart(NodeId(2));
    let leader = pump.elect();
    pump.pass(Nanos::from_millis(500));
    assert_eq!(pump.nodes[&leader].machine.values[0], 7, "2 held it, and sends it to any candidate");
}

/// Reads and leases need a set that intersects every election quorum, as a commit quorum does.
#[test]
fn a_read_round_is_answered_by_a_commit_quorum() {
    let mut pump = counted(5, committing(2));
    let leader = pump.elect_this(1);
    isolate(&mut pump, [3, 4, 5]);
    pump.read(leader);
    pump.settle();
    assert!(pump.notifications.iter().any(|(_, notification)| matches!(notification, Notification::Read(_, Ok(_)))));
    isolate(&mut pump, [2]);
    let before = pump.notifications.len();
    pump.read(leader);
    pump.settle();
    assert!(
        !pump.notifications[before..].iter().any(|(_, notification)| matches!(notification, Notification::Read(..))),
        "alone it knows nothing"
    );
}

/// Gifford 1979: the sum of the weights decides.
#[test]
fn quorums_count_weights_instead_of_voters() {
    let system = QuorumSystem { weights: [(NodeId(1), 3)].into(), ..QuorumSystem::default() };
    let mut pump = counted(3, system);
    let leader = pump.elect_this(1);
    isolate(&mut pump, [1]);
    assert!(commits(&mut pump, leader), "3 of 5");
    pump.pass(Nanos::from_secs(5));
    assert_eq!(pump.leader(), Some(leader), "2 and 3 weigh 2 of 5");
    pump.crash(leader, 0);
    pump.pass(Nanos::from_secs(10));
    assert_eq!(pump.leader(), None);
}

#[test]
fn a_commit_waits_for_every_zone_asked_for_and_a_read_does_not() {
    let mut pump = counted(5, zoned());
    let leader = pump.elect_this(1);
    isolate(&mut pump, [4, 5]);
    assert!(!commits(&mut pump, leader), "three of five, all in one zone");
    pump.read(leader);
    pump.settle();
    assert!(pump.notifications.iter().any(|(_, notification)| matches!(notification, Notification::Read(_, Ok(_)))));
    pump.cut.retain(|(a, b)| *a == NodeId(5) || *b == NodeId(5));
    pump.pass(Nanos::from_millis(600));
    let view = pump.view(leader);
    assert_eq!(view.commit, view.last.index, "4 is in the other zone");
}

/// A leader without a commit quorum steps down.
#[test]
fn a_leader_cut_off_from_a_zone_steps_down_and_one_that_is_not_leads() {
    let mut pump = counted(5, zoned());
    let leader = pump.elect_this(1);
    for id in [4, 5] {
        pump.cut.extend([(leader, NodeId(id)), (NodeId(id), leader)]);
    }
    pump.pass(Nanos::from_secs(2));
    assert_ne!(pump.role(leader), Role::Leader);
    for _ in 0..100 {
        pump.pass(Nanos::from_millis(500));
        let Some(leader) = pump.leader() else { continue };
        if commits(&mut pump, leader) {
            return;
        }
    }
    panic!("no replica that reaches both zones leads");
}

/// Pâris 1986: a witness counts for quorums and rejects candidates that lack its entries. It never leads.
#[test]
fn a_witness_acknowledges_votes_and_never_campaigns() {
    let mut pump = counted(3, QuorumSystem { witnesses: [NodeId(3)].into(), ..QuorumSystem::default() });
    let leader = pump.elect_this(1);
    isolate(&mut pump, [2]);
    assert!(commits(&mut pump, leader), "1 and the witness");
    pump.crash(leader, 0);
    pump.cut.clear();
    pump.pass(Nanos::from_secs(10));
    assert_eq!(pump.leader(), None, "2 lacks what the witness acknowledged, and the witness has nothing to lead with");
    let roles = |id| pump.notifications.iter().filter(move |(node, _)| *node == NodeId(id));
    let campaigned = |notification: &Notification| matches!(notification, Notification::Role(change) if change.role == Role::PreCandidate);
    assert!(!roles(3).any(|(_, notification)| campaigned(notification)));
    assert!(roles(2).any(|(_, notification)| campaigned(notification)));
    pump.restart(leader);
    let elected = pump.elect();
    pump.pass(Nanos::from_millis(500));
    assert_ne!(elected, NodeId(3));
    assert_eq!(pump.nodes[&elected].machine.values[0], 7);
}

/// A witness acknowledges only positions. Only full replicas store heads and payloads.
#[test]
fn a_witness_holds_no_payload_and_serves_no_read() {
    let mut pump = counted(3, QuorumSystem { witnesses: [NodeId(3)].into(), ..QuorumSystem::default() });
    let leader = pump.elect_this(1);
    assert!(commits(&mut pump, leader));
    pump.pass(Nanos::from_millis(300));
    let kinds = |pump: &Pump, id| {
        let entries = pump.nodes[&NodeId(id)].image.entries.iter();
        entries.map(|entry| (entry.kind, entry.head.is_empty())).collect::<Vec<_>>()
    };
    assert_eq!(kinds(&pump, 2), [(EntryKind::Barrier as u8, true), (EntryKind::Command as u8, false)]);
    assert_eq!(kinds(&pump, 3), [(EntryKind::Barrier as u8, true), (EntryKind::Withheld as u8, true)]);
    assert_eq!(pump.nodes[&NodeId(3)].machine.values[0], 0);
    let read = pump.read(NodeId(3));
    pump.settle();
    assert!(pump.notifications.contains(&(NodeId(3), Notification::Read(read, Err(ReadError::Witness)))));
}

#[test]
fn leadership_is_not_transferred_to_a_witness() {
    let mut pump = counted(3, QuorumSystem { witnesses: [NodeId(3)].into(), ..QuorumSystem::default() });
    let leader = pump.elect_this(1);
    pump.put(leader, 0, 1);
    pump.settle();
    let id = pump.admin(leader, AdminOp::Transfer { to: Some(NodeId(3)) });
    let rejected = Notification::Admin(id, Err(AdminError::Invalid("a witness cannot lead")));
    assert!(pump.notifications.iter().any(|(_, notification)| *notification == rejected), "{:?}", pump.notifications);
    pump.admin(leader, AdminOp::Transfer { to: None });
    pump.settle();
    assert_eq!(pump.leader(), Some(NodeId(2)));
}

/// A learner that becomes a witness keeps what it had: only what follows the configuration is withheld.
#[test]
fn a_witness_is_made_of_a_learner() {
    let mut pump = Pump::new(3);
    pump.add(4, None, |_| {});
    let leader = pump.elect_this(1);
    assert!(commits(&mut pump, leader));
    assert_eq!(change(&mut pump, leader, ConfigChange::AddLearner(NodeId(4))), Some(Ok(())));
    let system = QuorumSystem { witnesses: [NodeId(4)].into(), ..QuorumSystem::default() };
    assert_eq!(change(&mut pump, leader, ConfigChange::Quorums(Box::new(system))), Some(Ok(())));
    pump.pass(Nanos::from_millis(500));
    assert_eq!(change(&mut pump, leader, ConfigChange::Promote(NodeId(4))), Some(Ok(())));
    assert!(commits(&mut pump, leader));
    pump.pass(Nanos::from_millis(300));
    let entries = &pump.nodes[&NodeId(4)].image.entries;
    let of_kind = |kind: EntryKind| entries.iter().filter(|entry| entry.kind == kind as u8).count();
    assert_eq!((of_kind(EntryKind::Command), of_kind(EntryKind::Withheld)), (1, 1));
    let fixed = change(&mut pump, leader, ConfigChange::Quorums(Box::default()));
    assert_eq!(fixed, Some(Err(AdminError::Quorums(QuorumError::WitnessFixed { node: NodeId(4) }))));
}

#[test]
fn witnesses_alone_commit_nothing() {
    let mut pump = counted(3, QuorumSystem { witnesses: [NodeId(2), NodeId(3)].into(), ..QuorumSystem::default() });
    pump.add(4, None, |_| {});
    let leader = pump.elect_this(1);
    assert_eq!(change(&mut pump, leader, ConfigChange::AddLearner(NodeId(4))), Some(Ok(())));
    pump.pass(Nanos::from_millis(500));
    let rejected = change(&mut pump, leader, ConfigChange::Remove(leader));
    assert_eq!(rejected, Some(Err(AdminError::Quorums(QuorumError::NoPayload))), "no replica could lead");
    assert_eq!(change(&mut pump, leader, ConfigChange::Promote(NodeId(4))), Some(Ok(())));
    pump.isolate(NodeId(4));
    pump.pass(Nanos::from_millis(1_500));
    assert_eq!(change(&mut pump, leader, ConfigChange::Remove(leader)), Some(Err(AdminError::NoQuorum)));
}

#[test]
fn a_quorum_system_changes_through_the_log_in_one_joint_step() {
    let mut pump = Pump::new(5);
    let leader = pump.elect_this(1);
    let system = committing(2);
    pump.slow.extend([NodeId(3), NodeId(4), NodeId(5)]);
    assert_eq!(change(&mut pump, leader, ConfigChange::Quorums(Box::new(system.clone()))), None);
    let view = pump.view(leader);
    assert!(view.config.is_joint() && view.commit < view.last.index, "1 and 2 are no majority of the old half");
    pump.slow.clear();
    pump.pass(Nanos::from_secs(1));
    let expected = common::voters(1..=5).with_quorums(system);
    assert!(pump.nodes.keys().all(|id| pump.view(*id).config == expected));
    isolate(&mut pump, [3, 4, 5]);
    assert!(commits(&mut pump, leader));
}

#[test]
fn a_system_that_cannot_decide_is_rejected() {
    let mut pump = Pump::new(5);
    let leader = pump.elect_this(1);
    let apart = QuorumSystem { election: 3, commit: 2, ..QuorumSystem::default() };
    let error = QuorumError::DisjointPhases { election: 3, commit: 2, total: 5 };
    let rejected = change(&mut pump, leader, ConfigChange::Quorums(Box::new(apart.clone())));
    assert_eq!(rejected, Some(Err(AdminError::Quorums(error.clone()))));
    let formed = Some(common::voters(1..=5).with_quorums(apart));
    let from = Recovered { formed, ..Recovered::default() };
    let rejected = Raft::recover(common::config(1, 1), Nanos::ZERO, from);
    assert_eq!(rejected.unwrap_err(), RecoverError::Quorums(error));
}

/// Quorums sized for five do not intersect among six: the system changes first, then the voters.
#[test]
fn voters_can_change_only_while_quorums_intersect() {
    let mut pump = counted(5, QuorumSystem { election: 4, ..committing(2) });
    pump.add(6, None, |_| {});
    let leader = pump.elect_this(1);
    assert_eq!(change(&mut pump, leader, ConfigChange::AddLearner(NodeId(6))), Some(Ok(())));
    pump.pass(Nanos::from_millis(500));
    let rejected = change(&mut pump, leader, ConfigChange::Promote(NodeId(6)));
    assert!(matches!(rejected, Some(Err(AdminError::Quorums(QuorumError::DisjointPhases { .. })))));
    let five = QuorumSystem { election: 5, ..committing(2) };
    assert_eq!(change(&mut pump, leader, ConfigChange::Quorums(Box::new(five.clone()))), Some(Ok(())));
    assert_eq!(change(&mut pump, leader, ConfigChange::Promote(NodeId(6))), Some(Ok(())));
    let expected: Configuration = common::voters(1..=6).with_quorums(five);
    assert_eq!(pump.view(leader).config, expected, "joint on the way, and left");
}
