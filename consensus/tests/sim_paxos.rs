//! Multi-Paxos in the seeded simulation. `SEED` names the first seed, `SEEDS` how many, `TRIUNE_SIM_STEPS` the steps of
//! each; a failure prints the one command that replays it.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr, reason = "tests")]
#![cfg(all(feature = "paxos", feature = "world"))]

mod seeds;

use triune_consensus::paxos::Paxos;
use triune_consensus::world::{self, Plan};

#[test]
fn any_seed_keeps_every_invariant() {
    seeds::check_random_seeds::<Paxos>("sim_paxos");
}

#[test]
fn one_seed_gives_one_trace() {
    seeds::check_determinism::<Paxos>();
}

#[test]
fn seeds_that_failed_once_hold() {
    seeds::check_regression_seeds::<Paxos>(&[498_468_192, 498_480_697, 498_501_997, 1_224_076_384, 1_226_048_033]);
}

#[test]
fn a_learner_with_a_window_of_one_entry_catches_up_with_a_leader_that_batches() {
    world::run::<Paxos>(1_798_817_736_212, &Plan::of(5_000)).unwrap();
}

#[test]
fn a_migration_may_replace_the_end_of_a_log_whose_promise_waits_for_a_sync() {
    world::run::<Paxos>(1_798_772_903_788, &Plan::of(5_000)).unwrap();
}
