//! Zab in the seeded simulation. `SEED` names the first seed, `SEEDS` how many, `TRIUNE_SIM_STEPS` the steps of each; a
//! failure prints the one command that replays it.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr, reason = "tests")]
#![cfg(all(feature = "zab", feature = "world"))]

mod seeds;

use triune_consensus::zab::Zab;

#[test]
fn any_seed_keeps_every_invariant() {
    seeds::check_random_seeds::<Zab>("sim_zab");
}

#[test]
fn one_seed_gives_one_trace() {
    seeds::check_determinism::<Zab>();
}

/// A deposed leader's TRUNC must be ignored; a voter with a majority's weight loses the record of its own removal.
#[test]
fn seeds_that_failed_once_hold() {
    seeds::check_regression_seeds::<Zab>(&[1_224_011_793, 1_224_041_806]);
}
