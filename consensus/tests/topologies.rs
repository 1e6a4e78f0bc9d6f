//! Under partial partitions, no gap between acknowledged writes exceeds four maximum election timeouts of virtual time.
//! `SEEDS` sets the seeds per shape.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]
#![cfg(feature = "world")]

use triune_consensus::invariants::Subject;
use triune_consensus::world::{self, Outage, Shape};
use triune_transport::Nanos;

/// The longest election timeout of [`triune_consensus::Config`]'s defaults.
const T: Nanos = Nanos::from_secs(2);
const BOUND: Nanos = Nanos(4 * T.0);
/// Elections in twenty timeouts. One is needed, and ties add a few; more is flapping.
const ELECTIONS_MAX: u64 = 4;

#[cfg_attr(
    not(any(feature = "raft", feature = "paxos", feature = "zab")),
    expect(dead_code, reason = "a build without protocols has nothing to cut")
)]
fn recovers<S: Subject>(shape: Shape) {
    let mut worst = Nanos::ZERO;
    let seeds = std::env::var("SEEDS").map_or(10, |text| text.parse().expect("a number"));
    for seed in 1..=seeds {
        let outage = world::outage::<S>(seed, shape).unwrap_or_else(|words| panic!("{shape:?}, seed {seed}: {words}"));
        let Outage { first_ack, longest_gap, elections } = outage;
        assert!(first_ack <= BOUND, "{shape:?}, seed {seed}: the first write takes {first_ack:?}");
        assert!(longest_gap <= BOUND, "{shape:?}, seed {seed}: nothing for {longest_gap:?}");
        assert!(elections <= ELECTIONS_MAX, "{shape:?}, seed {seed}: {elections} elections");
        worst = worst.max(first_ack).max(longest_gap);
    }
    println!("{}, {shape:?}: at worst {:.2} T", S::NAME, worst.0 as f64 / T.0 as f64);
}

#[cfg(feature = "raft")]
mod raft {
    use triune_consensus::raft::Raft;

    use super::{Shape, recovers};

    #[test]
    fn recovers_where_only_one_hears_a_quorum() {
        recovers::<Raft>(Shape::QuorumLoss);
    }

    #[test]
    fn recovers_where_that_one_has_an_older_log() {
        recovers::<Raft>(Shape::Constrained);
    }

    #[test]
    fn continues_when_the_leader_is_one_end_of_a_chain() {
        recovers::<Raft>(Shape::Chained);
    }
}

#[cfg(feature = "zab")]
mod zab {
    use triune_consensus::zab::Zab;

    use super::{Shape, recovers};

    #[test]
    fn recovers_where_only_one_hears_a_quorum() {
        recovers::<Zab>(Shape::QuorumLoss);
    }

    #[test]
    fn recovers_where_that_one_has_an_older_history() {
        recovers::<Zab>(Shape::Constrained);
    }

    #[test]
    fn continues_when_the_leader_is_one_end_of_a_chain() {
        recovers::<Zab>(Shape::Chained);
    }
}

#[cfg(feature = "paxos")]
mod paxos {
    use triune_consensus::paxos::Paxos;

    use super::{Shape, recovers};

    #[test]
    fn recovers_where_only_one_hears_a_quorum() {
        recovers::<Paxos>(Shape::QuorumLoss);
    }

    #[test]
    fn recovers_where_that_one_has_an_older_log() {
        recovers::<Paxos>(Shape::Constrained);
    }

    #[test]
    fn continues_when_the_leader_is_one_end_of_a_chain() {
        recovers::<Paxos>(Shape::Chained);
    }
}
