//! Mutation tests: each known bug is found by the seeded simulation within its budget of seeds, and the seed that finds
//! it passes without the bug. This test prints the first part of `consensus/docs/injected-bugs.md`;
//! `TRIUNE_REWRITE=1` updates it. `TRIUNE_MUTANT` names one bug, `SEEDS` another budget.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]
#![cfg(all(feature = "mutants", feature = "world"))]

use std::fmt::Write as _;
use std::time::Instant;

use triune_consensus::invariants::Subject;
use triune_consensus::world::{self, Plan};
use triune_consensus::{Mutant, MutantSpec};
use triune_sim::Plan as Seeds;

const STEPS: u64 = 5_000;
/// The number of threads that search for bugs.
const THREADS: usize = 2;

/// The seed that finds the bug. An error names a survivor, or a seed that fails for another reason.
fn find<S: Subject>(mutant: Mutant) -> Result<u64, String> {
    let MutantSpec { seeds_max, .. } = mutant.spec();
    let seeds = std::env::var("SEEDS").map_or(seeds_max, |text| text.parse().expect("a number"));
    let sick = Plan { mutant: Some(mutant), ..Plan::of(STEPS) };
    let plan = Seeds { first_seed: 1, seeds, steps_max: 0, replay: "{seed}".to_owned() };
    let started = Instant::now();
    let summary = plan.run_on_threads(THREADS, None, |seed| world::run::<S>(seed, &sick));
    let failure = summary.failure.ok_or_else(|| format!("{mutant:?} survives {seeds} seeds"))?;
    let words: Vec<_> = failure.message.lines().take(2).collect();
    println!("{mutant:?}: seed {}, {} ms: {}", failure.seed, started.elapsed().as_millis(), words.join(" "));
    let held = world::run::<S>(failure.seed, &Plan::of(STEPS));
    held.map(|_| failure.seed).map_err(|error| format!("seed {} fails without {mutant:?}: {error}", failure.seed))
}

/// Every mutant of the protocol must be found.
#[cfg_attr(
    not(any(feature = "raft", feature = "paxos", feature = "zab")),
    expect(dead_code, reason = "a build without protocols has no bugs")
)]
fn find_all<S: Subject>() {
    std::panic::set_hook(Box::new(|_| ()));
    let named = std::env::var("TRIUNE_MUTANT").ok();
    let wanted = |mutant: &&Mutant| named.as_ref().is_none_or(|name| *name == mutant.name());
    let mutants = Mutant::ALL.iter().filter(|mutant| mutant.spec().protocol == S::NAME).filter(wanted);
    let failed: Vec<String> = mutants.filter_map(|mutant| find::<S>(*mutant).err()).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[cfg(feature = "raft")]
#[test]
fn every_known_bug_of_raft_is_found() {
    find_all::<triune_consensus::raft::Raft>();
}

#[cfg(feature = "paxos")]
#[test]
fn every_known_bug_of_paxos_is_found() {
    find_all::<triune_consensus::paxos::Paxos>();
}

#[cfg(feature = "zab")]
#[test]
fn every_known_bug_of_zab_is_found() {
    find_all::<triune_consensus::zab::Zab>();
}

/// The text before the table.
const INTRODUCTION: &str = "\
# Injected bugs

Triune does not have these bugs. They are injected on purpose, in builds with the feature `mutants`, to show that the simulation
finds them. Each comes from a real system, a published protocol or Triune's own history. `consensus/tests/mutants.rs` fails if one
survives its budget of seeds, or if the seed that finds it also fails without it. The first table is generated from
`consensus/src/mutants.rs`.

This prints the trace of a seed that finds one:
`cargo run -p triune-node --features mutants -- sim --protocol raft --mutant commit-older-term --seeds 3000`

| bug | protocol | what goes wrong | source | seeds |
|--|--|--|--|--|
";

fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for mutant in Mutant::ALL {
        let MutantSpec { protocol, source, seeds_max, description } = mutant.spec();
        writeln!(page, "| `{}` | {protocol} | {description} | {source} | {seeds_max} |", mutant.name()).unwrap();
    }
    page
}

#[test]
fn the_page_of_the_book_lists_every_known_bug() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/injected-bugs.md");
    let written = std::fs::read_to_string(path).unwrap();
    let (generated, by_hand) = written.split_at(written.find("\n## ").unwrap_or(written.len()));
    if std::env::var_os("TRIUNE_REWRITE").is_some() {
        return std::fs::write(path, page() + by_hand).unwrap();
    }
    assert!(generated == page(), "consensus/docs/injected-bugs.md is out of date: run this test with TRIUNE_REWRITE=1");
}

#[test]
fn every_bug_has_a_name_of_its_own_and_a_protocol() {
    for mutant in Mutant::ALL {
        assert_eq!(Mutant::named(&mutant.name()), Some(*mutant));
        assert!(["raft", "paxos", "zab"].contains(&mutant.spec().protocol), "{mutant:?}");
        assert!(mutant.spec().seeds_max > 0, "{mutant:?} has no seed budget");
    }
    assert_eq!(Mutant::CommitOlderTerm.name(), "commit-older-term");
}
