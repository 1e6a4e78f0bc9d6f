//! In Raft and Zab, the replica with the highest priority leads if it is reachable. A low priority never causes a
//! rejected vote. See `paxos_priority.rs` for Paxos.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(any(feature = "raft", feature = "zab"), feature = "check"))]

use crate::pump;

use pump::Pump;
use triune_consensus::Config;
use triune_consensus::invariants::Subject;
use triune_transport::{Nanos, NodeId};

/// Five members, of which only 2 is preferred; timers drawn by this seed.
fn five<S: Subject>(seed: u64) -> Pump<S> {
    Pump::with(5, |cfg: &mut Config| {
        cfg.boot += seed << 20;
        cfg.priority = if cfg.node == NodeId(2) { u8::MAX } else { 0 };
    })
}

fn the_preferred_replica_leads_while_it_is_reachable<S: Subject>() {
    for seed in 0..40 {
        assert_eq!(five::<S>(seed).elect(), NodeId(2), "seed {seed}");
    }
}

/// In Raft it pulls the missing entries before the others campaign. In Zab it adopts the best history in discovery.
fn the_preferred_replica_leads_even_with_an_older_log<S: Subject>() {
    for seed in 0..40 {
        let mut pump = five::<S>(seed);
        let leader = pump.elect_this(1);
        pump.isolate(NodeId(2));
        pump.put(leader, 0, 7);
        pump.settle();
        pump.crash(leader, 0);
        pump.cut.clear();
        assert_eq!(pump.elect(), NodeId(2), "seed {seed}");
        pump.pass(Nanos::from_millis(500));
        assert_eq!(pump.nodes[&NodeId(2)].machine.values[0], 7);
    }
}

/// Priority delays the election by at most the width of the timeout range.
fn another_replica_leads_when_no_preferred_one_is_left<S: Subject>() {
    for seed in 0..40 {
        let mut pump = five::<S>(seed);
        pump.crash(NodeId(2), 0);
        let begun = pump.now;
        pump.elect();
        let cfg = &pump.nodes[&NodeId(1)].cfg;
        let longest = cfg.election_max.after(cfg.election_max.since(cfg.election_min));
        assert!(pump.now.since(begun) <= Nanos(longest.0 * 2), "seed {seed}");
    }
}

#[cfg(feature = "raft")]
mod raft {
    use triune_consensus::raft::Raft;

    #[test]
    fn the_preferred_replica_leads_while_it_is_reachable() {
        super::the_preferred_replica_leads_while_it_is_reachable::<Raft>();
    }

    #[test]
    fn the_preferred_replica_leads_even_with_an_older_log() {
        super::the_preferred_replica_leads_even_with_an_older_log::<Raft>();
    }

    #[test]
    fn another_replica_leads_when_no_preferred_one_is_left() {
        super::another_replica_leads_when_no_preferred_one_is_left::<Raft>();
    }
}

#[cfg(feature = "zab")]
mod zab {
    use triune_consensus::zab::Zab;

    #[test]
    fn the_preferred_replica_leads_while_it_is_reachable() {
        super::the_preferred_replica_leads_while_it_is_reachable::<Zab>();
    }

    #[test]
    fn the_preferred_replica_leads_even_with_an_older_log() {
        super::the_preferred_replica_leads_even_with_an_older_log::<Zab>();
    }

    #[test]
    fn another_replica_leads_when_no_preferred_one_is_left() {
        super::another_replica_leads_when_no_preferred_one_is_left::<Zab>();
    }
}
