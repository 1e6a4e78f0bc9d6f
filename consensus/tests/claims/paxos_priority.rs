//! The replica with the highest priority leads if it is reachable. A low priority never causes a rejected vote.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(feature = "paxos", feature = "world"))]

use crate::pump;

use triune_consensus::Config;
use triune_consensus::paxos::Paxos;
use triune_transport::{Nanos, NodeId};

type Pump = pump::Pump<Paxos>;

/// Five members, of which one is preferred, with staggered election rounds.
fn five(preferred: u64, apart: Nanos) -> Pump {
    let mut pump = Pump::new(0);
    let config = triune_consensus::Configuration::of((1..=5).map(NodeId));
    for id in 1..=5 {
        pump.add(id, Some(config.clone()), |cfg: &mut Config| {
            cfg.priority = if cfg.node == NodeId(preferred) { u8::MAX } else { 0 };
        });
        pump.now = pump.now.after(apart);
    }
    pump
}

/// Runs with each preferred member and each offset between rounds.
fn each() -> impl Iterator<Item = (u64, Pump)> {
    let apart = [0, 10, 49, 50, 70, 130].map(Nanos::from_millis);
    (1..=5).flat_map(move |preferred| apart.map(|apart| (preferred, five(preferred, apart))))
}

#[test]
fn the_preferred_replica_leads_while_it_is_reachable() {
    for (preferred, mut pump) in each() {
        assert_eq!(pump.elect(), NodeId(preferred));
    }
}

/// It adopts the best log of its quorum.
#[test]
fn the_preferred_replica_leads_even_with_an_older_log() {
    for (preferred, mut pump) in each() {
        let first = pump.elect();
        // Another member leads, and then fails.
        pump.isolate(first);
        let second = std::iter::repeat_with(|| pump.elect()).take(50).find(|leader| *leader != first).unwrap();
        pump.put(second, 0, 7);
        pump.settle();
        pump.crash(second, 0);
        pump.cut.clear();
        pump.pass(Nanos::from_millis(100));
        assert_eq!(pump.elect(), NodeId(preferred));
        pump.pass(Nanos::from_millis(500));
        assert_eq!(pump.nodes[&NodeId(preferred)].machine.values[0], 7);
    }
}

/// Priority delays the election by at most the width of the timeout range.
#[test]
fn another_replica_leads_when_no_preferred_one_is_left() {
    for (preferred, mut pump) in each() {
        pump.crash(NodeId(preferred), 0);
        let begun = pump.now;
        pump.elect();
        let cfg = Config::new(triune_transport::GroupId(0), NodeId(1), 1);
        let longest = cfg.election_max.after(cfg.election_max.since(cfg.election_min));
        assert!(pump.now.since(begun) <= longest, "after {:?}", pump.now.since(begun));
    }
}
