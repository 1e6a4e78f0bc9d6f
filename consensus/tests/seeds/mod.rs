//! Many seeds of one protocol: the same two tests for each.

#![allow(dead_code, reason = "each test file uses a part")]

use triune_consensus::invariants::Subject;
use triune_consensus::world::{self, Plan};
use triune_sim::Plan as Seeds;

fn env(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs the seeds that the environment selects. With enough seeds, every expected event must occur.
pub(crate) fn check_random_seeds<S: Subject>(test: &str) {
    let (first_seed, seeds) = (env("SEED", 1), env("SEEDS", 10));
    let steps = env("TRIUNE_SIM_STEPS", 5_000);
    let protocol = S::NAME;
    let replay = format!(
        "SEEDS=1 SEED={{seed}} TRIUNE_SIM_LINES=400 cargo test -p triune-consensus --profile sim \
         --features world,{protocol} --test {test} any_seed_keeps_every_invariant -- --nocapture\n\
         every event: cargo run --features sim -- sim --protocol {protocol} --seed {{seed}} --steps {steps}"
    );
    let lines_max = env("TRIUNE_SIM_LINES", 0) as usize;
    let how = Plan { lines_max, ..Plan::of(steps) };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let started = std::time::Instant::now();
    let summary = Seeds { first_seed, seeds, steps_max: 0, replay }
        .run_on_threads(threads, None, |seed| world::run::<S>(seed, &how));
    println!("{summary}");
    println!("{} steps/s", summary.steps * 1_000 / (started.elapsed().as_millis() as u64).max(1));
    assert!(summary.failure.is_none(), "{}", summary.failure.unwrap());
    if seeds >= 60 {
        summary.counters.require(&world::sometimes::<S>()).unwrap();
    }
}

/// Runs seeds that once failed.
pub(crate) fn check_regression_seeds<S: Subject>(seeds: &[u64]) {
    let how = Plan { is_pinned: true, ..Plan::of(5_000) };
    for seed in seeds {
        if let Err(failure) = world::run::<S>(*seed, &how) {
            panic!("seed {seed}: {failure}");
        }
    }
}

/// Checks that two runs of a seed produce the same trace.
pub(crate) fn check_determinism<S: Subject>() {
    let how = Plan::of(2_000);
    for seed in 1..=3 {
        let (a, b) = (world::run::<S>(seed, &how).unwrap(), world::run::<S>(seed, &how).unwrap());
        assert_eq!((a.hash, a.steps), (b.hash, b.steps), "seed {seed}");
    }
}
