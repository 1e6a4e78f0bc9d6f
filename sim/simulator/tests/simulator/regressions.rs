//! Seeds that once failed.

use triune_consensus::invariants::Subject;
use triune_consensus::paxos::Paxos;
use triune_consensus::raft::Raft;
use triune_consensus::world::{self, Plan};
use triune_consensus::zab::Zab;

use crate::passes;

#[test]
fn the_pinned_seeds_of_raft_hold() {
    assert_pinned::<Raft>(&[611_051_738]);
}

#[test]
fn the_pinned_seeds_of_paxos_hold() {
    assert_pinned::<Paxos>(&[498_468_192, 498_480_697, 498_501_997, 1_224_076_384, 1_226_048_033]);
}

/// A deposed leader's TRUNC must be ignored; a voter with a majority's weight loses the record of its own removal.
#[test]
fn the_pinned_seeds_of_zab_hold() {
    assert_pinned::<Zab>(&[1_224_011_793, 1_224_041_806]);
}

#[test]
fn a_learner_with_a_window_of_one_entry_catches_up_with_a_leader_that_batches() {
    passes("consensus paxos --seed 1798817736212");
}

#[test]
fn a_migration_may_replace_the_end_of_a_log_whose_promise_waits_for_a_sync() {
    passes("consensus paxos --seed 1798772903788");
}

/// A participant rolls back a branch before it votes, loses that in a crash, and prepares it again.
#[test]
fn a_rollback_before_the_vote_is_not_final() {
    passes("commit heuristics --seed 1797640115918");
}

/// Later transactions fill an acceptor while the one at the coordinator's mark has not reached it.
#[test]
fn a_full_acceptor_lets_the_oldest_transaction_finish() {
    passes("commit paxos-commit --seed 1224004157");
}

/// This seed restarts a standby before the first change of the voters, and then changes the member table.
#[test]
fn a_standby_keeps_the_initial_voters_across_a_restart() {
    passes("member raft --workload restore --steps 4000 --seed 20261231910036");
}

/// A member is removed, and the only one that can take its group has had a full disk of unknown size.
#[test]
fn a_disk_that_was_full_takes_groups_again() {
    passes("member raft --seed 8510143");
}

/// A transaction without scripts waits for seconds behind a script, and its coordinator has stopped retrying by then.
#[test]
fn a_transaction_that_a_script_has_delayed_changes_nothing() {
    passes("member raft --workload restore --seed 1799406272623");
}

/// Runs seeds that were found before the simulation had the features that [`Plan::is_pinned`] disables.
fn assert_pinned<S: Subject>(seeds: &[u64]) {
    let plan = Plan { is_pinned: true, ..Plan::of(5_000) };
    for seed in seeds {
        if let Err(failure) = world::run::<S>(*seed, &plan) {
            panic!("seed {seed}: {failure}");
        }
    }
}
