//! Mutation tests: each injected bug is found by the seeded simulation, in every protocol that can have it, and the
//! seed that finds it passes without the bug. `SEEDS` is the budget in seeds.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

mod simulation;

use triune_sim::Plan as Seeds;
use triune_txn::commit::Mutant;

use simulation::{Kind, Plan, run};

const STEPS: u64 = 3_000;

/// Every one of `kinds` must find the bug.
fn dies(mutant: Mutant, kinds: &[Kind]) {
    let budget = std::env::var("SEEDS").map_or(2_000, |text| text.parse().expect("a number"));
    std::panic::set_hook(Box::new(|_| ()));
    let mut survivors = Vec::new();
    for kind in kinds {
        let sick = Plan { mutant: Some(mutant), ..Plan::of(*kind, STEPS) };
        let seeds = Seeds { first_seed: 1, seeds: budget, steps_max: 0, replay: "{seed}".to_owned() };
        let found = seeds.run(|seed| run(seed, &sick));
        let Some(failure) = found.failure else {
            println!("{mutant:?} survives {budget} seeds of {}", kind.name());
            survivors.push(kind.name());
            continue;
        };
        let words = failure.message.lines().next().unwrap_or_default();
        println!("{mutant:?}, {}: seed {} after {} steps: {words}", kind.name(), failure.seed, found.steps);
        let held = run(failure.seed, &Plan::of(*kind, STEPS));
        assert!(held.is_ok(), "seed {} fails without the bug too: {held:?}", failure.seed);
    }
    assert!(survivors.is_empty(), "{mutant:?} survives in {survivors:?}");
}

/// The coordinator sends *commit* and crashes before logging it. After the restart it presumes abort, and the remaining
/// participants abort.
#[test]
fn a_decision_sent_before_it_is_durable_is_found() {
    use Kind::{E3pc, FasterPaxosCommit, PaxosCommit, PresumedAbort, PresumedCommit, PresumedNothing, ThreePhase};
    dies(
        Mutant::DecisionBeforeDurable,
        &[PresumedNothing, PresumedAbort, PresumedCommit, ThreePhase, E3pc, PaxosCommit, FasterPaxosCommit],
    );
}

/// A coordinator without a record presumes the wrong outcome, so a participant commits an aborted transaction.
#[test]
fn a_presumption_read_the_wrong_way_is_found() {
    use Kind::{E3pc, PaxosCommit, PresumedAbort, PresumedCommit};
    dies(Mutant::PresumptionReversed, &[PresumedAbort, PresumedCommit, E3pc, PaxosCommit]);
}

/// A duplicate PREPARE restarts a finished branch, which is then held forever or applied twice.
#[test]
fn a_late_prepare_that_joins_is_found() {
    use Kind::{E3pc, PaxosCommit, PresumedAbort, ThreePhase};
    dies(Mutant::LatePrepareJoins, &[PresumedAbort, ThreePhase, E3pc, PaxosCommit]);
}

/// A prepared participant times out and aborts, while the others commit.
#[test]
fn a_vote_changed_after_a_timeout_is_found() {
    use Kind::{E3pc, PaxosCommit, PresumedAbort, ThreePhase};
    dies(Mutant::VoteChangedAfterTimeout, &[PresumedAbort, ThreePhase, E3pc, PaxosCommit]);
}

/// A participant votes yes and crashes before logging it, so it has nothing to commit.
#[test]
fn a_vote_sent_before_it_is_durable_is_found() {
    use Kind::{E3pc, PaxosCommit, PresumedAbort, ThreePhase};
    dies(Mutant::VoteBeforeDurable, &[PresumedAbort, ThreePhase, E3pc, PaxosCommit]);
}

/// A participant reports *aborted* to a peer, loses that rejection in a crash, and then votes yes.
#[test]
fn a_rejection_sent_before_it_is_durable_is_found() {
    dies(Mutant::RejectionNotForced, &[Kind::PresumedAbort]);
}

/// The coordinator forgets an unacknowledged decision, and later presumes the opposite.
#[test]
fn a_decision_forgotten_before_all_acknowledged_is_found() {
    dies(Mutant::ForgottenBeforeAcks, &[Kind::PresumedAbort, Kind::PaxosCommit]);
}

/// A duplicated vote is counted in place of a missing one.
#[test]
fn a_vote_counted_twice_is_found() {
    use Kind::{E3pc, PaxosCommit, PresumedAbort, ThreePhase};
    dies(Mutant::VoteCountedTwice, &[PresumedAbort, ThreePhase, E3pc, PaxosCommit]);
}

/// Recovery replays two commits to one key in id order, so the older value wins.
#[test]
fn a_redo_out_of_order_is_found() {
    dies(Mutant::RedoOutOfOrder, &[Kind::PresumedAbort, Kind::E3pc, Kind::PaxosCommit, Kind::ThreePhase]);
}

/// The log drops redo data that the resource holds only in memory.
#[test]
fn a_redo_forgotten_before_the_flush_is_found() {
    dies(Mutant::RedoForgottenBeforeFlush, &[Kind::PresumedAbort]);
}

/// A leader has learnt that nothing was chosen, and aborts; a late vote of ballot 0 then completes a commit.
#[test]
fn a_vote_taken_after_a_promise_is_found() {
    dies(Mutant::VoteAfterPromise, &[Kind::PaxosCommit, Kind::FasterPaxosCommit]);
}

#[test]
fn there_are_ten_and_each_has_its_story() {
    let stories = include_str!("mutants.rs");
    assert!(Mutant::ALL.len() >= 10);
    for mutant in Mutant::ALL {
        assert!(stories.contains(&format!("Mutant::{mutant:?},")), "{mutant:?} is not tried");
    }
}
