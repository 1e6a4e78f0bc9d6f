//! A few seeds of each world, and the check that a seed has one meaning.

use crate::{CONSENSUS, passes};

const COMMIT: [&str; 8] = [
    "presumed-nothing",
    "presumed-abort",
    "presumed-commit",
    "heuristics",
    "three-phase",
    "e3pc",
    "paxos-commit",
    "faster-paxos-commit",
];

#[test]
fn consensus_keeps_every_invariant() {
    for protocol in CONSENSUS {
        passes(&format!("consensus {protocol} --seeds 10"));
    }
}

#[test]
fn atomic_commit_keeps_every_promise() {
    for protocol in COMMIT {
        passes(&format!("commit {protocol} --seeds 6"));
    }
}

#[test]
fn whole_members_keep_every_invariant() {
    passes("member raft --seeds 2");
}

#[test]
fn placed_slots_keep_every_invariant() {
    passes("member raft --workload slots --seeds 4");
}

#[test]
fn a_restored_cut_has_whole_transactions() {
    passes("member raft --workload restore");
}

#[test]
fn a_restored_backup_has_whole_transactions() {
    passes("member raft --workload backup");
}

#[test]
fn one_seed_of_a_protocol_gives_one_trace() {
    for protocol in CONSENSUS {
        assert_deterministic(&format!("consensus {protocol} --seeds 3 --steps 2000"));
    }
    for protocol in COMMIT {
        assert_deterministic(&format!("commit {protocol} --steps 2000"));
    }
}

#[test]
fn one_seed_of_whole_members_gives_one_trace() {
    assert_deterministic("member raft --steps 1500");
}

/// The output has the hash of the trace.
fn assert_deterministic(arguments: &str) {
    assert_eq!(passes(arguments), passes(arguments), "{arguments}");
}
