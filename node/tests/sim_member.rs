//! Deterministic simulation of whole members. Their machines are interleaved at random, under network, disk, clock and
//! process faults. Operators add, promote, remove, move and restart members meanwhile. Clients call random members, and
//! their history is checked per key with WGL and as a whole against the order of watch events. `SEED` sets the first
//! seed, `SEEDS` their number, `TRIUNE_SIM_PROTOCOL` the consensus protocol, and `TRIUNE_SIM_STEPS` the steps per seed.
//! A failure prints the command that replays it. Three of four seeds have data groups, and one of these has more members
//! than replicas; with `TRIUNE_SIM_PLACED=1` most do.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::print_stderr,
    missing_docs,
    unreachable_pub,
    reason = "a test"
)]

#[path = "process/atomic.rs"]
mod atomic;
#[path = "sim_member/bit_rot.rs"]
mod bit_rot;
#[path = "sim_member/cache.rs"]
mod cache;
#[path = "sim_member/chains.rs"]
mod chains;
#[path = "sim_member/cleanup.rs"]
mod cleanup;
#[path = "sim_member/clients.rs"]
mod clients;
#[path = "sim_member/clocks.rs"]
mod clocks;
#[path = "sim_member/coordinator.rs"]
mod coordinator;
#[path = "sim_member/delays.rs"]
mod delays;
#[path = "sim_member/files.rs"]
mod files;
#[path = "sim_member/fills.rs"]
mod fills;
#[path = "sim_member/jobs.rs"]
mod jobs;
#[path = "sim_member/marks.rs"]
mod marks;
#[path = "sim_member/node.rs"]
mod node;
#[path = "sim_member/operator.rs"]
mod operator;
#[path = "sim_member/orders.rs"]
mod orders;
#[path = "sim_member/pipeline.rs"]
mod pipeline;
#[path = "sim_member/queue.rs"]
mod queue;
#[path = "sim_member/redis.rs"]
mod redis;
#[path = "sim_member/scripts/mod.rs"]
mod scripts;
#[path = "sim_member/shares.rs"]
mod shares;
#[path = "sim_member/spanning.rs"]
mod spanning;
#[path = "sim_member/tier.rs"]
mod tier;
#[path = "sim_member/transactions.rs"]
mod transactions;
#[path = "sim_member/typed.rs"]
mod typed;
#[path = "sim_member/worker.rs"]
mod worker;
#[path = "sim_member/world/mod.rs"]
mod world;

use triune_member::ProtocolKind;
use triune_sim::Plan;

use crate::world::Workload;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The steps under faults in a seed of [`Workload::Slots`].
const SLOT_STEPS: u64 = 4_000;

fn env(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn plan(test: &str, first_seed: u64, seeds: u64) -> Plan {
    let (protocols, placed) = (node::protocols(), env("TRIUNE_SIM_PLACED", 0));
    let replay = format!(
        "TRIUNE_SIM_PROTOCOL={protocols} TRIUNE_SIM_PLACED={placed} SEEDS=1 SEED={{seed}} cargo test \
         -p triune-node --test sim_member {test} -- --nocapture"
    );
    Plan { first_seed, seeds, steps_max: 0, replay }
}

#[test]
fn any_seed_keeps_every_invariant() {
    let (first, seeds, steps) = (env("SEED", 1), env("SEEDS", 2), env("TRIUNE_SIM_STEPS", 6_000));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let started = std::time::Instant::now();
    let plan = plan("any_seed_keeps_every_invariant", first, seeds);
    let summary = plan.run_on_threads(threads, None, |seed| world::run(seed, steps, Workload::Normal));
    println!("{summary}");
    println!("{} steps/s", summary.steps * 1_000 / (started.elapsed().as_millis() as u64).max(1));
    assert!(summary.failure.is_none(), "{}", summary.failure.unwrap());
    if seeds >= 40 {
        summary.counters.require(&world::SOMETIMES).unwrap();
        summary.counters.require(&world::OF_MOVES).unwrap();
        summary.counters.require(&world::OF_ARCHIVE).unwrap();
        summary.counters.require(&cleanup::SOMETIMES).unwrap();
        summary.counters.require(&bit_rot::SOMETIMES).unwrap();
        summary.counters.require(&cache::SOMETIMES).unwrap();
        summary.counters.require(&fills::SOMETIMES).unwrap();
        summary.counters.require(&marks::SOMETIMES).unwrap();
        summary.counters.require(&chains::SOMETIMES).unwrap();
        summary.counters.require(&redis::SOMETIMES).unwrap();
        summary.counters.require(&scripts::SOMETIMES).unwrap();
        summary.counters.require(&world::OF_LISTENERS).unwrap();
        summary.counters.require(&world::OF_ROUNDS).unwrap();
        summary.counters.require(&world::OF_SIGNALS).unwrap();
        summary.counters.require(&world::OF_SLOTS).unwrap();
        summary.counters.require(&orders::SOMETIMES).unwrap();
        summary.counters.require(&queue::SOMETIMES).unwrap();
        summary.counters.require(&shares::SOMETIMES).unwrap();
        summary.counters.require(&spanning::SOMETIMES).unwrap();
        summary.counters.require(&delays::SOMETIMES).unwrap();
        summary.counters.require(&tier::SOMETIMES).unwrap();
        summary.counters.require(&transactions::SOMETIMES).unwrap();
        if node::protocols() == ProtocolKind::Raft.into() {
            summary.counters.require(&world::OF_QUIESCENCE).unwrap();
        }
    }
    if seeds >= 200 {
        summary.counters.require(&world::OF_DIVERGENCE).unwrap();
    }
    if seeds >= 5_000 {
        summary.counters.require(&world::RARELY).unwrap();
        summary.counters.require(&world::OF_CORRUPTION).unwrap();
        summary.counters.require(&scripts::RARELY).unwrap();
        summary.counters.require(&world::RARELY_OF_ROUNDS).unwrap();
    }
}

#[test]
fn placed_slots_keep_every_invariant() {
    let (first, seeds, steps) = (env("SEED", 1), env("SEEDS", 4), env("TRIUNE_SIM_STEPS", SLOT_STEPS));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let plan = plan("placed_slots_keep_every_invariant", first, seeds);
    let summary = plan.run_on_threads(threads, None, |seed| world::run(seed, steps, Workload::Slots));
    println!("{summary}");
    assert!(summary.failure.is_none(), "{}", summary.failure.unwrap());
    if seeds >= 1_000 {
        summary.counters.require(&world::OF_SLOTS).unwrap();
        summary.counters.require(&world::OF_SLOT_WORKLOAD).unwrap();
        summary.counters.require(&world::OF_MEMORY).unwrap();
        summary.counters.require(&world::OF_SIGNALS).unwrap();
        summary.counters.require(&world::OF_ROUNDS).unwrap();
        summary.counters.require(&redis::SOMETIMES).unwrap();
        summary.counters.require(&scripts::SOMETIMES).unwrap();
        summary.counters.require(&spanning::SOMETIMES).unwrap();
    }
}

/// Proves that the simulation reaches the receipts, and that the checker notices a write that has run twice.
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_fails_if_a_forwarded_write_is_repeated() {
    let fails = |seed| Some((seed, world::run(seed, SLOT_STEPS, Workload::SlotsWithoutReceipts).err()?));
    // The checker of the scripts' keys finds some repeats first.
    let is_of_redis = |(_, failure): &(u64, String)| failure.starts_with("Redis: ");
    let (seed, failure) = (1..40).filter_map(fails).find(is_of_redis).expect("a failure");
    let reason = failure.lines().next().unwrap();
    println!("seed {seed}: {reason}");
    assert!(reason.contains("twice"), "{failure}");
    world::run(seed, SLOT_STEPS, Workload::Slots).unwrap();
}

#[test]
fn a_restored_cut_has_whole_transactions() {
    let events = ["cut after an aborted switchover", "leader without the bucket replaced", "drill beside production"];
    run_restores("a_restored_cut_has_whole_transactions", Workload::Restore, &events);
}

#[test]
fn a_restored_backup_has_whole_transactions() {
    run_restores("a_restored_backup_has_whole_transactions", Workload::Backup, &world::OF_BACKUPS);
}

/// Over many seeds, the `events` must occur in addition to those of all restores.
fn run_restores(test: &str, workload: Workload, events: &[&'static str]) {
    let seeds = env("SEEDS", 1);
    let steps = env("TRIUNE_SIM_STEPS", 2_500);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let plan = plan(test, env("SEED", 1), seeds);
    let summary = plan.run_on_threads(threads, None, |seed| world::run(seed, steps, workload));
    println!("{summary}");
    assert!(summary.failure.is_none(), "{}", summary.failure.unwrap());
    if seeds >= 100 {
        summary.counters.require(&world::OF_RESTORES).unwrap();
        summary.counters.require(events).unwrap();
    }
}

/// Proves that a backup needs its freeze, and that the checks after a restore notice views that contradict each other.
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_fails_if_a_backup_freezes_nothing() {
    let fails = |seed| Some((seed, world::run(seed, 6_000, Workload::BackupWithoutFreeze).err()?));
    let (seed, failure) = (1..400).find_map(fails).expect("a failure");
    println!("seed {seed}: {}", failure.lines().next().unwrap());
    assert!(failure.starts_with("restored on") && world::run(seed, 6_000, Workload::Backup).is_ok(), "{failure}");
}

/// With Raft, this seed restarts a standby before the first change of the voters, and then changes the member table.
#[test]
fn a_standby_keeps_the_initial_voters_across_a_restart() {
    world::run(20_261_231_910_036, 4_000, Workload::Restore).unwrap();
}

/// Proves that the simulation reaches the requests that only the stamp stops.
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_fails_without_the_stamp_against_late_kafka_requests() {
    let failure = (1..200).find_map(|seed| world::run(seed, 6_000, Workload::Unstamped).err()).expect("a failure");
    assert!(failure.starts_with("Kafka transaction"), "{failure}");
}

/// Proves that a cut needs its hold, and that the check of the instant can fail.
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_fails_if_the_archive_cuts_by_log_time() {
    let fails = |seed| Some((seed, world::run(seed, 6_000, Workload::CutByLogTime).err()?));
    let (seed, failure) = (1..400).find_map(fails).expect("a failure");
    println!("seed {seed}: {}", failure.lines().next().unwrap());
    assert!(
        failure.starts_with("the cut is no instant") && world::run(seed, 6_000, Workload::Normal).is_ok(),
        "{failure}"
    );
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_finds_each_injected_bug_of_moves() {
    use triune_member::Mutant;

    for mutant in [Mutant::ReplicaIdReused, Mutant::EraseBeforeDurable] {
        let run = |seed| world::run(seed, 6_000, Workload::Normal);
        let fails = |seed| Some((seed, mutant.inject(|| run(seed)).err()?));
        let (seed, failure) = (3..400).step_by(4).find_map(fails).expect("a failure");
        println!("{mutant:?}: seed {seed}: {}", failure.lines().next().unwrap());
        assert!(failure.contains("has returned after it was erased") && run(seed).is_ok(), "{failure}");
    }
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_fails_if_a_decision_is_forgotten_too_early() {
    let run = |seed| world::run(seed, SLOT_STEPS, Workload::Slots);
    let fails = |seed| Some((seed, triune_member::Mutant::DecisionForgottenEarly.inject(|| run(seed)).err()?));
    let (seed, failure) = (1..2_000).find_map(fails).expect("a failure");
    println!("seed {seed}: {}", failure.lines().next().unwrap());
    assert!(failure.starts_with("across groups") && run(seed).is_ok(), "{failure}");
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_fails_if_a_crash_hint_ends_a_lease() {
    use triune_consensus::Mutant;

    let mutant = match node::protocols() {
        protocols if protocols == ProtocolKind::Paxos.into() => Mutant::PaxosHintEndsLease,
        protocols if protocols == ProtocolKind::Zab.into() => Mutant::ZabHintEndsLease,
        _ => Mutant::HintEndsLease,
    };
    expect_overlapping_lease(mutant);
}

#[cfg(feature = "mutants")]
#[test]
#[ignore = "seconds: .ci/long has it, optimised"]
fn a_seed_fails_if_a_lease_outlasts_its_promise() {
    expect_overlapping_lease(triune_consensus::Mutant::LeaseOutlastsPromise);
}

#[cfg(feature = "mutants")]
fn expect_overlapping_lease(mutant: triune_consensus::Mutant) {
    let run = |seed| world::run(seed, 6_000, Workload::Normal);
    node::MUTANT.set(Some(mutant));
    let (seed, failure) = (1..=40).find_map(|seed| Some((seed, run(seed).err()?))).expect("a failure");
    node::MUTANT.set(None);
    println!("{mutant:?}: seed {seed}: {}", failure.lines().next().unwrap());
    assert!(failure.contains("while an earlier lease lasts") && run(seed).is_ok(), "{failure}");
}

#[test]
fn one_seed_gives_one_trace() {
    let [a, b] = [(); 2].map(|()| world::run(1, 1_500, Workload::Normal).unwrap());
    assert_eq!((a.hash, a.steps), (b.hash, b.steps));
}
