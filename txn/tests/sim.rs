//! Every protocol in the seeded simulation: ten transactions at a time over overlapping resources, with all faults
//! enabled.
//!
//! `TRIUNE_SIM_KIND` names one protocol (`presumed-abort`, `e3pc`, …), `SEED` the first seed, or `fresh` for
//! one drawn from the clock, `SEEDS` how many, `TRIUNE_SIM_STEPS` the steps of each; `TRIUNE_SIM_VERBOSE` adds
//! the last steps to a failure. The seeds run on all cores. Their range is printed, and a failure prints the one command
//! that replays it.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

mod simulation;

use std::sync::{Mutex, PoisonError};
use std::time::{Instant, SystemTime};

use triune_sim::{Plan as Seeds, Summary};

use simulation::{Kind, Plan, run, sometimes};

/// Held by the kind whose seeds are running: each has all cores, so one kind runs at a time.
static CORES: Mutex<()> = Mutex::new(());

fn env(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// The first seed: as `SEED` says, or for `fresh` the Unix time in microseconds, which no earlier run began at.
fn first_seed() -> u64 {
    if std::env::var("SEED").is_ok_and(|text| text == "fresh") {
        return SystemTime::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_micros() as u64;
    }
    env("SEED", 1)
}

/// Runs the seeds of one kind, and requires them to cover all its expected events.
fn keeps_every_promise(kind: Kind) {
    if std::env::var("TRIUNE_SIM_KIND").is_ok_and(|name| name != kind.name()) {
        return;
    }
    let summary = {
        let _turn = CORES.lock().unwrap_or_else(PoisonError::into_inner);
        run_seeds(kind, first_seed(), env("SEEDS", 6))
    };
    assert!(summary.failure.is_none(), "{}", summary.failure.unwrap());
    if summary.seeds >= 100 {
        summary.counters.require(&sometimes(kind)).unwrap();
    }
}

fn run_seeds(kind: Kind, first_seed: u64, seeds: u64) -> Summary {
    println!("{}: {seeds} seeds from {first_seed}", kind.name());
    let steps = env("TRIUNE_SIM_STEPS", 3_000);
    let replay = format!(
        "TRIUNE_SIM_KIND={} SEEDS=1 SEED={{seed}} TRIUNE_SIM_STEPS={steps} TRIUNE_SIM_VERBOSE=1 \
         cargo test -p triune-txn --profile sim --test sim -- --nocapture",
        kind.name()
    );
    let plan = Plan::of(kind, steps);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let started = Instant::now();
    let summary =
        Seeds { first_seed, seeds, steps_max: 0, replay }.run_on_threads(threads, None, |seed| run(seed, &plan));
    let rate = summary.steps * 1_000 / (started.elapsed().as_millis() as u64).max(1);
    println!("{}: {summary}\n{rate} steps/s\n", kind.name());
    summary
}

#[test]
fn presumed_nothing_keeps_every_promise() {
    keeps_every_promise(Kind::PresumedNothing);
}

#[test]
fn presumed_abort_keeps_every_promise() {
    keeps_every_promise(Kind::PresumedAbort);
}

#[test]
fn presumed_commit_keeps_every_promise() {
    keeps_every_promise(Kind::PresumedCommit);
}

#[test]
fn heuristics_are_reported_and_never_hidden() {
    keeps_every_promise(Kind::Heuristics);
}

#[test]
fn three_phase_commit_keeps_every_promise_where_sites_fail_by_stopping() {
    keeps_every_promise(Kind::ThreePhase);
}

#[test]
fn e3pc_keeps_every_promise() {
    keeps_every_promise(Kind::E3pc);
}

#[test]
fn paxos_commit_keeps_every_promise() {
    keeps_every_promise(Kind::PaxosCommit);
}

#[test]
fn faster_paxos_commit_keeps_every_promise() {
    keeps_every_promise(Kind::FasterPaxosCommit);
}

/// A participant rolls back a branch before it votes, loses that in a crash, and prepares it again.
#[test]
fn a_seed_that_failed_once_holds() {
    let result = run(1_797_640_115_918, &Plan::of(Kind::Heuristics, 3_000));
    assert!(result.is_ok(), "{result:?}");
}

/// Later transactions fill an acceptor while the one at the coordinator's mark has not reached it.
#[test]
fn a_seed_that_filled_an_acceptor_holds() {
    let result = run(1_224_004_157, &Plan::of(Kind::PaxosCommit, 3_000));
    assert!(result.is_ok(), "{result:?}");
}

#[test]
fn one_seed_gives_one_trace() {
    for kind in Kind::ALL {
        let plan = Plan::of(kind, 2_000);
        let (a, b) = (run(1, &plan), run(1, &plan));
        assert_eq!(a, b, "{}", kind.name());
    }
}
