//! Raft in the seeded simulation. `SEED` names the first seed, `SEEDS` how many, `TRIUNE_SIM_STEPS` the steps of each;
//! a failure prints the one command that replays it.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr, reason = "tests")]
#![cfg(all(feature = "raft", feature = "world"))]

mod seeds;

use triune_consensus::raft::Raft;

#[test]
fn any_seed_keeps_every_invariant() {
    seeds::check_random_seeds::<Raft>("sim_raft");
}

#[test]
fn one_seed_gives_one_trace() {
    seeds::check_determinism::<Raft>();
}

#[test]
fn seeds_that_failed_once_hold() {
    seeds::check_regression_seeds::<Raft>(&[611_051_738]);
}
