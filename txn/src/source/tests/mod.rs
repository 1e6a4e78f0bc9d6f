//! The round under random faults, single cases of it, and the store's conformance.
//!
//! `SEED` is the first seed or `fresh`, and `SEEDS` their number.

mod database;
mod io;
mod simulation;

use triune_member::store::{Engine as _, conformance};
use triune_sim::{Plan, Rng, SeedRun, Summary};

use self::simulation::{Mutant, NAME, Recovery, Simulation};
use super::reader::{End, Limits, LogEvent};
use super::store::SOURCES_MAX;
use super::store::{Advance, Batch, Change, Start, Stop};
use super::{Lineage, Op, OutboxPosition, Query, SourceStore, TxnId};

const SMALL: Limits = Limits { transactions_max: 4, bytes_max: usize::MAX, calls_max: 100, kept_max: 8 };

fn run_seeds(first_seed: u64, seeds: u64, mutant: Option<Mutant>, run: fn(&mut Simulation, usize)) -> Summary {
    let replay = "SEED={seed} SEEDS=1 cargo test --workspace --lib source::tests::".into();
    Plan { first_seed, seeds, steps_max: 0, replay }.run(|seed| {
        let mut rng = Rng::new(seed).fork("limits");
        let transactions_max = rng.range(1, 8) as usize;
        let calls_max = rng.range(2, 20) as usize;
        let limits = Limits { transactions_max, calls_max, kept_max: *rng.pick(&[1, 8, 1_000]).unwrap(), ..SMALL };
        let mut sim = Simulation::new(seed, limits, mutant);
        run(&mut sim, 800);
        Ok::<_, String>(SeedRun { steps: 800, counters: sim.counters, ..SeedRun::default() })
    })
}

/// Runs the seeds that the environment asks for. Enough of them must cause all `events`.
fn check_seeds(run: fn(&mut Simulation, usize), events: &[&'static str]) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let is_fresh = std::env::var("SEED").is_ok_and(|text| text == "fresh");
    let now = || std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
    let summary = run_seeds(if is_fresh { now() } else { number("SEED", 1) }, number("SEEDS", 200), None, run);
    assert!(summary.failure.is_none(), "{}", summary.failure.unwrap());
    println!("{summary}");
    if summary.seeds >= 100 {
        summary.counters.require(events).unwrap();
    }
}

#[test]
fn nothing_is_lost_repeated_torn_or_out_of_order() {
    let events = [
        "visible out of order",
        "a shared seq",
        "overtaken",
        "rejected",
        "went back",
        "a lost COMMIT PREPARED",
        "adopted",
        "probed",
        "waits",
    ];
    check_seeds(Simulation::run, &events);
}

#[test]
fn missing_calls_stop_the_source_until_they_return_or_are_skipped() {
    check_seeds(Simulation::run_with_missing_calls, &["skipped", "waits"]);
}

#[test]
fn a_cloned_cluster_stops_and_the_original_continues() {
    check_seeds(Simulation::run_with_copy, &["a copy probed"]);
}

#[test]
fn a_restored_cluster_gets_every_transaction_once_and_in_order() {
    check_seeds(Simulation::run_with_restore, &["adopted", "replayed", "waits"]);
}

#[test]
fn a_promoted_cluster_takes_over_without_an_operator() {
    check_seeds(Simulation::run_with_promotion, &["adopted", "replayed", "waits"]);
}

#[test]
fn the_checker_finds_injected_bugs() {
    for (mutant, symptoms) in [
        (Mutant::NoGuard, &["repeated"][..]),
        (Mutant::ResumeAfterHighestSeq, &["lost", "out of order", "a wait ended before"]),
        (Mutant::NoKeptIds, &["repeated"]),
        (Mutant::SeqAtCall, &["out of order"]),
        (Mutant::NoFlush, &["a wait ended before"]),
        (Mutant::NoProbe, &["the copy takes part"]),
        (Mutant::NoRewind, &["lost", "out of order", "a wait ended before"]),
        (Mutant::EmptyIfMissing, &["torn"]),
    ] {
        let run = match mutant {
            Mutant::EmptyIfMissing => Simulation::run_with_missing_calls,
            Mutant::NoProbe => Simulation::run_with_copy,
            Mutant::NoRewind => Simulation::run_with_restore,
            _ => Simulation::run,
        };
        let failure = run_seeds(1, 200, Some(mutant), run).failure;
        let failure = failure.unwrap_or_else(|| panic!("{mutant:?} is not found"));
        assert!(symptoms.iter().any(|symptom| failure.message.contains(symptom)), "{mutant:?}: {failure}");
    }
}

/// A source that has applied `count` transactions, one in each batch.
fn after_batches(count: usize) -> Simulation {
    let mut sim = Simulation::new(0, SMALL, None);
    add_batches(&mut sim, count);
    sim
}

fn add_batches(sim: &mut Simulation, count: usize) {
    for _ in 0..count {
        sim.commit(false);
        assert_eq!(sim.drain(0), End::Idle);
    }
}

/// The source stops for `reason` and applies nothing, until it is resumed.
fn stops_until_resumed(mut sim: Simulation, reason: &str) -> Simulation {
    sim.may_stop = true;
    let id = sim.commit(false);
    let position = sim.database.position.clone();
    (0..2).for_each(|at| sim.restart(at));
    let end = sim.drain(0);
    assert!(matches!(&end, End::Stopped(text) if text.contains(reason)), "{end:?}");
    assert_eq!(sim.drain(1), end);
    assert!(!sim.is_done(id) && sim.database.position == position);
    sim.finish();
    sim
}

#[test]
fn an_idle_source_writes_nothing() {
    let mut sim = after_batches(2);
    let writes = sim.writes;
    sim.wait(0);
    sim.wait(1);
    assert_eq!([sim.round(0), sim.round(1), sim.round(0)], [End::Idle, End::Idle, End::Idle]);
    assert_eq!((sim.writes, sim.readers[0].completed, sim.readers[1].completed), (writes, 1, 1));
}

#[test]
fn only_the_bad_transaction_of_a_batch_is_rejected() {
    let mut sim = after_batches(1);
    let ids = [false, false, true, false].map(|is_bad| sim.commit(is_bad));
    sim.finish();
    assert_eq!(sim.notes, [LogEvent::Rejected { id: ids[2], reason: "no such partition".into() }]);
    assert_eq!(sim.cursor().map(|cursor| (cursor.applied, cursor.rejected)), Some((4, 1)));
}

#[test]
fn a_wait_outlasts_a_batch_that_ends_within_a_seq() {
    let mut sim = after_batches(1);
    (0..5).for_each(|_| _ = sim.commit(false));
    sim.database.waiting = sim.database.waiting.iter().map(|(_, id)| (2, *id)).collect();
    sim.wait(0);
    for completed in [0, 1] {
        sim.round(0);
        assert_eq!(sim.readers[0].completed, completed);
    }
}

#[test]
fn only_the_first_of_the_restarted_processes_probes() {
    let mut sim = after_batches(2);
    (0..2).for_each(|at| sim.restart(at));
    let writes = sim.writes;
    assert_eq!([sim.drain(0), sim.drain(1)], [End::Idle, End::Idle]);
    // The probe, the empty batch that clears it, and its settlement.
    assert_eq!(sim.writes - writes, 3);
    assert_eq!(sim.database.position.batch, 3);
    assert!(!sim.database.is_probed);
}

#[test]
fn a_rewind_is_the_last_position_whose_effects_the_cluster_has() {
    let mut sim = after_batches(0);
    let position = |batch| OutboxPosition { cluster: Some("owner".into()), batch };
    let change = |sim: &mut Simulation, change| {
        let batch = sim.cursor().map_or(0, |cursor| cursor.batch);
        assert!(sim.apply(Op { name: NAME.into(), batch, change: Some(change) }));
    };
    let adopt = |sim: &mut Simulation, batch| {
        change(sim, Change::Stop(Stop { owner: "owner".into(), reason: "why".into() }));
        sim.resume();
        change(sim, Change::Start(Start { owner: "owner".into(), adopts: Some(position(batch)) }));
        sim.cursor().unwrap().rewind
    };
    assert_eq!([adopt(&mut sim, 10), adopt(&mut sim, 20)], [None, None], "the source has never run");
    change(&mut sim, Change::Advance(Advance { batch: Batch::default(), kept_max: 8 }));
    assert_eq!([adopt(&mut sim, 30), adopt(&mut sim, 40)], [Some(position(22)), Some(position(22))]);
}

#[test]
fn a_wait_ends_although_the_backlog_grows() {
    let mut sim = after_batches(1);
    let last = (0..10).map(|_| sim.commit(false)).last().unwrap();
    sim.wait(0);
    // Batches have four transactions.
    for completed in [0, 0, 1] {
        sim.round(0);
        assert_eq!(sim.readers[0].completed, completed);
        (0..10).for_each(|_| _ = sim.commit(false));
    }
    assert!(sim.is_done(last) && !sim.database.waiting.is_empty());
}

#[test]
fn a_rolled_back_database_is_cleaned_and_reported() {
    let mut sim = after_batches(1);
    sim.commit(false);
    sim.back_up();
    add_batches(&mut sim, 3);
    sim.restore();
    sim.finish();
    assert_eq!(sim.notes, [LogEvent::RolledBack { from: 4, to: 1 }]);
}

#[test]
fn a_database_older_than_the_kept_ids_stops_the_source() {
    let mut sim = after_batches(1);
    sim.back_up();
    add_batches(&mut sim, 9);
    sim.restore();
    stops_until_resumed(sim, "at batch 1, but this cluster remembers only the transactions after batch 2");
}

#[test]
fn a_database_ahead_of_the_cluster_stops_the_source() {
    let mut sim = after_batches(2);
    sim.database.position.batch = 7;
    let mut sim = stops_until_resumed(sim, "at batch 7, but this cluster only at batch 2");
    assert_eq!(sim.cursor().unwrap().batch, 9);
}

#[test]
fn a_second_cluster_stops_and_after_a_takeover_the_first_does() {
    let mut sim = after_batches(2);
    let first = std::mem::take(&mut sim.store);
    sim.cluster_id = 2;
    let mut sim = stops_until_resumed(sim, "another cluster or source (0000000000000001/shop)");
    (sim.store, sim.cluster_id) = (first, 1);
    stops_until_resumed(sim, "another cluster or source (0000000000000002/shop)");
}

#[test]
fn a_restored_cluster_stops_and_then_repeats_nothing_that_it_remembers() {
    let mut sim = after_batches(1);
    sim.commit(false);
    sim.back_up();
    add_batches(&mut sim, 1);
    sim.restore();
    sim.cluster_id = 2;
    let mut sim = stops_until_resumed(sim, "restored or recovered from another");
    assert_eq!(sim.cursor().unwrap().applied, 4);
}

#[test]
fn a_promoted_cluster_outruns_an_old_one_that_keeps_moving_the_position() {
    let mut sim = after_batches(2);
    let (old, id) = (sim.database.position.cluster.clone(), sim.commit(false));
    sim.rewind(Recovery::Promotion);
    for _ in 0..100 {
        sim.database.position.batch += u64::from(sim.database.position.cluster == old);
        sim.step(0, false);
    }
    assert!(sim.is_done(id));
    assert_ne!(sim.database.position.cluster, old);
    assert_eq!(sim.cursor().unwrap().lineage, Lineage::Own, "the next conflict needs an operator again");
}

#[test]
fn the_operator_may_skip_what_came_after_the_backup() {
    for (op, replayed) in [(Op::resume(NAME.into()), Some(2)), (Op::skip(NAME.into()), None)] {
        let mut sim = after_batches(2);
        sim.database.position.batch = 7;
        sim.rewind(Recovery::Restore);
        assert!(matches!(sim.drain(0), End::Stopped(_)));
        assert!(sim.apply(op));
        sim.drain(0);
        assert_eq!(sim.cursor().unwrap().rewind.map(|position| position.batch), replayed);
    }
}

#[test]
fn a_forgotten_source_leaves_nothing_and_stops_if_it_returns() {
    let mut sim = after_batches(2);
    assert!(sim.apply(Op::forget(NAME.into())));
    assert_eq!(sim.store.digest(), 0);
    stops_until_resumed(sim, "its cursor was deleted");
}

#[test]
fn resuming_with_the_right_database_gives_up_nothing() {
    let mut sim = after_batches(2);
    let right =
        std::mem::replace(&mut sim.database.position, OutboxPosition { cluster: Some("other".into()), batch: 50 });
    sim.may_stop = true;
    assert!(matches!(sim.drain(0), End::Stopped(_)));
    sim.database.position = right;
    sim.finish();
    assert_eq!(sim.cursor().map(|cursor| (cursor.batch, cursor.floor, cursor.adopted)), Some((2, 0, None)));
}

#[test]
fn the_number_of_sources_is_bounded() {
    let mut sim = after_batches(0);
    let start = |n: usize| Op { name: n.to_string(), batch: 0, change: Some(Change::Start(Start::default())) };
    assert_eq!((0..=SOURCES_MAX).filter(|n| sim.apply(start(*n))).count(), SOURCES_MAX);
    assert!(sim.apply(Op::forget("0".into())) && sim.apply(start(SOURCES_MAX)));
}

#[test]
fn the_store_conforms() {
    // One name begins with the other, and so do the keys of their rows.
    const NAMES: [&str; 2] = ["a", "ab"];
    let owner = || "owner".to_owned();
    let draw = |rng: &mut triune_member::store::Rng| {
        let mut below = |bound| rng.draw() % bound;
        let change = match below(40) {
            0 => Change::Forget(()),
            1..3 => Change::Stop(Stop { owner: owner(), reason: "why".into() }),
            3..6 => Change::Resume(below(2) == 0),
            6..16 => Change::Start(Start { owner: owner(), adopts: (below(4) == 0).then(OutboxPosition::default) }),
            _ => {
                let first = below(20);
                let ids = [first, first + 1].map(|id| TxnId(id.into()));
                let batch = if below(4) == 0 { Batch::rejected(&ids, "no".into()) } else { Batch::applied(&ids) };
                Change::Advance(Advance { batch, kept_max: 4 })
            }
        };
        Op { name: NAMES[below(2) as usize].into(), batch: below(6), change: Some(change) }
    };
    let view = |name: &str, batch| {
        let position = OutboxPosition { cluster: Some(owner()), batch };
        let ids = (0..21).map(TxnId).collect();
        Query::View { name: name.into(), position, ids }
    };
    let views = NAMES.into_iter().flat_map(|name| [0, 2, 4].map(|batch| view(name, batch)));
    conformance::run::<SourceStore>(draw, &Vec::from_iter(views.chain([Query::Cursors])));
}

#[test]
fn an_id_is_written_as_a_uuid() {
    assert_eq!(TxnId(0x0123_4567_89ab_cdef_0011_2233_4455_6677).to_string(), "01234567-89ab-cdef-0011-223344556677");
}
