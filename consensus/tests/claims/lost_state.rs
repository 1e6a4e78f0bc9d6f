//! A replica that has its log, but has lost its state, votes and does not lead until a snapshot has repaired it.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use triune_consensus::invariants::Subject;
use triune_consensus::world::Registers;
use triune_consensus::{ConfigChange, Index};
use triune_transport::{Channel, Nanos, NodeId};

use crate::pump::Pump;

/// Stops a cluster whose third replica has missed `missed` writes, and deletes the state of its leader. Returns that
/// replica, the intact one and the lagging one.
fn lose_state<S: Subject>(missed: u64) -> (Pump<S>, [NodeId; 3]) {
    let mut pump = Pump::<S>::with(3, |cfg| cfg.keep_bytes = 800);
    let corrupt = pump.elect();
    let [intact, lagging] = [0, 1].map(|n| NodeId((corrupt.0 + n) % 3 + 1));
    for value in 0..WRITES {
        if value == WRITES - missed {
            pump.crash(lagging, 0);
        }
        pump.put(corrupt, 0, value);
        pump.settle();
    }
    for id in [corrupt, intact] {
        pump.checkpoint(id);
        pump.crash(id, 0);
    }
    delete_state(&mut pump, corrupt);
    pump.restart(corrupt);
    assert!(pump.view(corrupt).applied < pump.view(corrupt).base.index);
    (pump, [corrupt, intact, lagging])
}

fn delete_state<S: Subject>(pump: &mut Pump<S>, id: NodeId) {
    let node = pump.nodes.get_mut(&id).unwrap();
    node.machine = Registers::default();
    node.durable_machine = Registers::default();
}

/// Runs the timers of `sender` for 10 s and delivers every frame except those of its snapshot.
fn hold_back_the_snapshot<S: Subject>(pump: &mut Pump<S>, sender: NodeId, each_tick: impl Fn(&mut Pump<S>)) {
    for _ in 0..100 {
        pump.now = pump.now.after(Nanos::from_millis(100));
        pump.step(sender, triune_consensus::Input::Timeout);
        each_tick(pump);
        pump.settle_until(|frame| frame.channel == Channel::Bulk);
    }
}

fn assert_has_all_writes<S: Subject>(pump: &Pump<S>, id: NodeId) {
    assert_eq!(pump.nodes[&id].machine.values[0], WRITES - 1, "{}", pump.nodes[&id].up().summary());
}

fn its_log_brings_a_lagging_replica_up_to_date<S: Subject>() {
    let (mut pump, [corrupt, _, lagging]) = lose_state::<S>(3);
    pump.restart(lagging);
    assert_eq!(pump.elect(), lagging);
    pump.pass(Nanos::from_secs(5));
    assert_has_all_writes(&pump, lagging);
    assert_has_all_writes(&pump, corrupt);
}

/// As above, but the replica knows that entries are committed which the lagging one lacks.
fn its_log_is_enough_if_its_commit_index_is_ahead<S: Subject>() {
    let (mut pump, [corrupt, intact, lagging]) = lose_state::<S>(3);
    pump.restart(intact);
    hold_back_the_snapshot(&mut pump, intact, |_| {});
    pump.crash(intact, 0);
    pump.net.clear();
    pump.restart(lagging);
    let [ahead, behind] = [corrupt, lagging].map(|id| pump.view(id));
    assert!(ahead.applied < ahead.base.index && behind.commit < ahead.base.index && behind.last.index < ahead.commit);

    assert_eq!(pump.elect(), lagging);
    pump.pass(Nanos::from_secs(5));
    assert_has_all_writes(&pump, lagging);
    assert_has_all_writes(&pump, corrupt);
}

fn the_group_waits_if_only_an_absent_replica_has_the_writes<S: Subject>() {
    let (mut pump, [corrupt, intact, lagging]) = lose_state::<S>(30);
    pump.restart(lagging);
    pump.pass(Nanos::from_secs(20));
    assert_eq!(pump.leader(), None);
    pump.restart(intact);
    pump.pass(Nanos::from_secs(20));
    assert_has_all_writes(&pump, lagging);
    assert_has_all_writes(&pump, corrupt);
}

fn it_acknowledges_during_the_transfer_and_keeps_those_entries<S: Subject>() {
    let (mut pump, [corrupt, intact, _]) = lose_state::<S>(3);
    pump.restart(intact);
    hold_back_the_snapshot(&mut pump, intact, |pump| {
        pump.put(intact, 0, pump.now.0);
    });
    let before = pump.view(corrupt);
    assert_eq!(pump.nodes[&intact].machine.values[0], pump.now.0);
    assert!(before.applied < before.base.index);

    pump.pass(Nanos::from_secs(5));
    assert_eq!(pump.view(corrupt).base, before.base);
    assert_eq!(pump.nodes[&corrupt].machine.values, pump.nodes[&intact].machine.values);
}

/// The first start skips the corrupt entry, because the state covers it, and forgets the configuration before it. If
/// the entry stayed on the disk, the second start would find no configuration for the log that precedes it.
fn a_corrupt_entry_that_the_state_covered_does_not_prevent_a_start<S: Subject>() {
    let mut pump = Pump::<S>::new(3);
    let leader = pump.elect();
    let corrupt = NodeId(leader.0 % 3 + 1);
    let learner = NodeId(4);
    pump.add(learner.0, None, |_| {});
    for value in 0..WRITES {
        pump.put(leader, 0, value);
        pump.settle();
    }
    pump.change(leader, ConfigChange::AddLearner(learner));
    pump.pass(Nanos::from_secs(2));
    pump.checkpoint(corrupt);
    pump.crash(corrupt, 0);
    let image = &mut pump.nodes.get_mut(&corrupt).unwrap().image;
    image.corrupt_entries(Index(3), Index(3));
    assert!(!image.corrupt.is_empty());
    pump.restart(corrupt);

    // This rewrites the hard state, which holds the configurations.
    let leader = pump.elect();
    pump.change(leader, ConfigChange::Remove(learner));
    pump.pass(Nanos::from_secs(2));
    pump.crash(corrupt, 0);
    delete_state(&mut pump, corrupt);
    pump.restart(corrupt);
    pump.pass(Nanos::from_secs(20));
    assert_has_all_writes(&pump, corrupt);
}

fn check<S: Subject>() {
    its_log_brings_a_lagging_replica_up_to_date::<S>();
    its_log_is_enough_if_its_commit_index_is_ahead::<S>();
    the_group_waits_if_only_an_absent_replica_has_the_writes::<S>();
    it_acknowledges_during_the_transfer_and_keeps_those_entries::<S>();
    a_corrupt_entry_that_the_state_covered_does_not_prevent_a_start::<S>();
}

const WRITES: u64 = 40;

#[test]
#[cfg(feature = "raft")]
fn a_lost_state_is_repaired_in_raft() {
    check::<triune_consensus::raft::Raft>();
}

#[test]
#[cfg(feature = "paxos")]
fn a_lost_state_is_repaired_in_paxos() {
    check::<triune_consensus::paxos::Paxos>();
}

#[test]
#[cfg(feature = "zab")]
fn a_lost_state_is_repaired_in_zab() {
    check::<triune_consensus::zab::Zab>();
}
