//! Log migration of decided entries and snapshots between replicas that do not lead.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(feature = "paxos", feature = "world"))]

use triune_consensus::paxos::{Paxos, PaxosMsg};
use triune_consensus::{ConfigChange, Index, Input, Position};
use triune_transport::{Nanos, NodeId};

use crate::paxos_repair::{assert_repaired, inject, lead};
use crate::pump::{InFlight, Pump};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const D: NodeId = NodeId(4);
const E: NodeId = NodeId(5);

/// C has acknowledged entries 2 to 4 to B, but the other three have since decided A's older entry 2.
/// Returns one of those three that does not lead and can reach C, and a delayed heartbeat from B to C.
fn acknowledged_to_a_deposed_leader() -> (Pump<Paxos>, NodeId, PaxosMsg) {
    let mut pump = Pump::with(5, |cfg| cfg.keep_bytes = 0);
    pump.pass(Nanos::from_millis(400));
    lead(&mut pump, A);
    pump.put(A, 0, 1);
    pump.settle();
    pump.isolate(A);
    pump.put(A, 0, 2);
    pump.settle();

    let lost = |flying: &InFlight<PaxosMsg>| flying.to != C && matches!(flying.msg, PaxosMsg::Accept(_));
    let ballot = pump.view(B).epoch;
    inject(&mut pump, A, B, PaxosMsg::Lead { ballot });
    pump.settle_until(lost);
    for value in 3..6 {
        pump.put(B, 0, value);
    }
    pump.settle_until(lost);
    pump.net.clear();

    pump.cut = [A, D, E].into_iter().flat_map(|id| [(id, B), (B, id), (id, C), (C, id)]).collect();
    pump.now = pump.now.after(Nanos::from_millis(100));
    pump.step(B, Input::Timeout);
    let late = pump.net.iter().find(|flying| flying.to == C && matches!(flying.msg, PaxosMsg::Heartbeat { .. }));
    let late = late.unwrap().msg.clone();
    pump.pass(Nanos::from_secs(6));
    assert_eq!((pump.view(A).commit, pump.view(C).last.index), (Index(2), Index(4)));
    let source = if pump.leader() == Some(A) { D } else { A };
    pump.cut.retain(|link| ![(source, C), (C, source)].contains(link));
    (pump, source, late)
}

#[test]
fn a_deposed_leader_does_not_cause_a_lost_disk_report() {
    for (by_snapshot, restart) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut pump, source, late) = acknowledged_to_a_deposed_leader();
        if by_snapshot {
            pump.checkpoint(source);
        }
        if by_snapshot && restart {
            // The snapshot is installed, but the crash loses the reset of the log.
            pump.slow.insert(C);
        }
        let after = Position { epoch: pump.view(A).last.epoch, index: Index(1) };
        inject(&mut pump, C, source, PaxosMsg::Missing { after });
        pump.settle();
        if restart {
            pump.crash(C, 0);
            pump.slow.clear();
            pump.restart(C);
        }
        assert_eq!((pump.view(C).last.index, pump.view(C).base.index == Index(2)), (Index(2), by_snapshot));
        inject(&mut pump, B, C, late);
        assert!(!pump.view(C).detail.amnesia, "by snapshot: {by_snapshot}, restart: {restart}");
        pump.cut.clear();
        assert_repaired(&mut pump, C);
    }
}

#[test]
fn a_removed_replica_stops_fetching_snapshots() {
    let mut pump = Pump::with(3, |cfg| cfg.keep_bytes = 0);
    pump.pass(Nanos::from_millis(400));
    lead(&mut pump, A);
    pump.put(A, 0, 1);
    pump.pass(Nanos::from_millis(300));
    pump.change(A, ConfigChange::Remove(C));
    pump.settle();
    assert!(!pump.view(C).config.is_voter(C));
    // The voters compact their logs between any two announcements of C.
    let mut write_for_five_seconds = || {
        for value in 0..50 {
            pump.put(A, 0, value);
            pump.settle();
            [A, B].into_iter().for_each(|id| pump.checkpoint(id));
            pump.pass(Nanos::from_millis(100));
        }
        pump.view(C).commit
    };
    let before = write_for_five_seconds();
    assert_eq!(write_for_five_seconds(), before);
}

/// Only C reaches a quorum, so no other candidate can take over.
#[test]
fn a_candidate_that_declines_a_snapshot_copies_the_log_after_it() {
    let mut pump = Pump::with(5, |cfg| cfg.keep_bytes = 0);
    pump.pass(Nanos::from_millis(400));
    lead(&mut pump, E);
    pump.put(E, 0, 1);
    pump.finish_all_io(E);
    pump.settle_only(|flying| flying.to == C);
    pump.isolate(C);
    pump.pass(Nanos::from_millis(300));
    [A, B, D].into_iter().for_each(|id| pump.checkpoint(id));
    pump.isolate(D);
    pump.isolate(B);
    pump.put(E, 0, 2);
    pump.settle();
    let [lagging, source] = [C, A].map(|id| pump.view(id));
    assert!(lagging.commit < source.base.index && lagging.last == source.base && source.last > source.base);

    pump.crash(E, 0);
    pump.cut.retain(|(from, to)| *from != C && *to != C);
    pump.isolate(D);
    pump.pass(Nanos::from_secs(10));
    assert_eq!(pump.leader(), Some(C));
}
