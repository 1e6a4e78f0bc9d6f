//! A replica that has its log, but has lost its state, votes and does not lead until a snapshot has repaired it.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use triune_consensus::invariants::Subject;
use triune_consensus::world::Registers;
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
    let node = pump.nodes.get_mut(&corrupt).unwrap();
    node.machine = Registers::default();
    node.durable_machine = Registers::default();
    pump.restart(corrupt);
    assert!(pump.view(corrupt).applied < pump.view(corrupt).base.index);
    (pump, [corrupt, intact, lagging])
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
    for _ in 0..100 {
        pump.now = pump.now.after(Nanos::from_millis(100));
        pump.step(intact, triune_consensus::Input::Timeout);
        pump.put(intact, 0, pump.now.0);
        pump.settle_until(|frame| frame.channel == Channel::Bulk);
    }
    let before = pump.view(corrupt);
    assert_eq!(pump.nodes[&intact].machine.values[0], pump.now.0);
    assert!(before.applied < before.base.index);

    pump.pass(Nanos::from_secs(5));
    assert_eq!(pump.view(corrupt).base, before.base);
    assert_eq!(pump.nodes[&corrupt].machine.values, pump.nodes[&intact].machine.values);
}

fn check<S: Subject>() {
    its_log_brings_a_lagging_replica_up_to_date::<S>();
    the_group_waits_if_only_an_absent_replica_has_the_writes::<S>();
    it_acknowledges_during_the_transfer_and_keeps_those_entries::<S>();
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
