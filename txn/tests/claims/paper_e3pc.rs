//! E3PC, claim by claim (Keidar, Dolev: Increasing the Resilience of Distributed and Replicated Database Systems, JCSS
//! 57, 1998), in scripted and randomized runs.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may panic")]

use crate::scripted;

use scripted::{COORDINATOR, Choices, Envelope, Faults, Simulation, c, chaos, node, p, request, txn};
use triune_txn::commit::{
    Address, Base, CommitError, Config, Input, LowWaterMark, Outcome, Phase, Protocol, ResourceResponse, TxnId, Vote,
    Wire,
};
use triune_txn::e3pc::{Attempt, E3pc, Msg, State};

fn sim_of(participants: u64) -> Simulation<E3pc> {
    Simulation::new([c()].into_iter().chain((1..=participants).map(p)), Config::new)
}

/// A coordinator and three participants: four sites, a quorum is three.
fn sim() -> Simulation<E3pc> {
    sim_of(3)
}

/// Until all have voted, and the votes are in flight.
fn voted(sim: &mut Simulation<E3pc>) {
    sim.commit(request(txn(1), 3));
    sim.sync_all();
    for n in 1..=3 {
        sim.deliver(c(), p(n));
        sim.answer(p(n));
        sim.sync(p(n));
    }
}

/// Until the coordinator has moved to PC, and its `Move`s are in flight.
fn moving(sim: &mut Simulation<E3pc>) {
    voted(sim);
    (1..=3).for_each(|n| sim.deliver(p(n), c()));
}

fn phase(sim: &Simulation<E3pc>, at: Address) -> Phase {
    sim.machine(at).view().txn(txn(1)).unwrap().phase
}

/// Fires timeouts and delivers messages at these sites until all of them know the outcome.
fn left_alone(sim: &mut Simulation<E3pc>, sites: &[Address]) -> Option<Outcome> {
    for _ in 0..100 {
        sim.run();
        let known: Vec<_> = sites.iter().filter_map(|at| sim.outcome(*at, txn(1))).collect();
        if known.len() == sites.len() {
            return known.first().copied();
        }
        let next = sites.iter().filter_map(|at| sim.machine(*at).next_deadline().map(|time| (time, *at))).min();
        sim.tick(next?.1);
    }
    None
}

/// Section 5.1 and the state tables: 5N messages, 2N + 2 forced writes.
#[test]
fn cost_is_as_counted() {
    for participants in 1..=5 {
        let mut sim = sim_of(participants);
        sim.commit(request(txn(1), participants));
        sim.run();
        assert!((1..=participants).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
        let n = participants as usize;
        assert_eq!((sim.sent, sim.forced()), (5 * n, 2 * n + 2), "N = {n}");
    }
}

/// Section 5.1: commit needs a quorum in PC, not all sites.
#[test]
fn a_quorum_in_pc_commits() {
    let mut sim = sim();
    moving(&mut sim);
    sim.take(|letter| letter.to == p(3));
    for n in 1..=2 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
        sim.deliver(p(n), c());
    }
    assert_eq!(sim.outcome(c(), txn(1)), None, "its own PC is not on disk yet");
    sim.sync(c());
    assert_eq!(sim.outcome(c(), txn(1)), Some(Outcome::Commit));
}

/// Section 5.2, figure 7: if all sites of the highest attempt are committable, even a single one, the quorum moves to
/// PC.
#[test]
fn one_site_in_pc_makes_the_quorum_commit() {
    let mut sim = sim();
    moving(&mut sim);
    sim.deliver(c(), p(1));
    sim.sync(p(1));
    sim.crash(c());
    sim.wire.clear();
    let live = [p(1), p(2), p(3)];
    assert_eq!(left_alone(&mut sim, &live), Some(Outcome::Commit));
}

/// Section 5.2, figure 7: no site has made an attempt, so the quorum goes to PA.
#[test]
fn a_quorum_that_waits_aborts() {
    let mut sim = sim();
    moving(&mut sim);
    sim.crash(c());
    sim.wire.clear();
    let live = [p(1), p(2), p(3)];
    assert_eq!(left_alone(&mut sim, &live), Some(Outcome::Abort));
}

/// Section 3 of the paper: quorum 3PC blocks when a quorum is lost and forms again with sites in PC *and* PA. Here one
/// site is in PC of attempt 1, another in PA of a later attempt: the later attempt decides, and nothing blocks.
#[test]
fn a_quorum_lost_and_formed_again_is_not_blocked() {
    let mut sim = sim();
    moving(&mut sim);
    // Participant 1 moves to PC; then it is cut off, with the coordinator dead.
    sim.deliver(c(), p(1));
    sim.sync(p(1));
    sim.crash(c());
    sim.wire.clear();
    sim.cut(&[node(1)], &[node(2), node(3), COORDINATOR]);
    // The coordinator comes back; its own PC was not on disk. The other three elect it, and one of them moves to PA;
    // then the network is partitioned again.
    sim.start(c());
    sim.sync(c());
    for n in 2..=3 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
        sim.deliver(p(n), c());
    }
    sim.deliver(c(), p(3));
    sim.sync(p(3));
    assert_eq!((phase(&sim, p(1)), phase(&sim, p(3))), (Phase::PreCommitted, Phase::PreAborted));
    assert_eq!(phase(&sim, p(2)), Phase::Prepared);
    sim.crash(c());
    sim.wire.clear();
    // Now the participants are connected: in PC, W and PA. A quorum, so it decides.
    sim.cuts.clear();
    assert_eq!(left_alone(&mut sim, &[p(1), p(2), p(3)]), Some(Outcome::Abort));
    sim.start(c());
    assert_eq!(left_alone(&mut sim, &[p(1), p(2), p(3), c()]), Some(Outcome::Abort));
}

/// The partition that breaks three-phase commit: two sites in PC are split from a waiting one. Two of four cannot
/// decide. With the coordinator they commit, and the third follows.
#[test]
fn the_partition_that_breaks_3pc_only_delays() {
    let mut sim = sim();
    moving(&mut sim);
    for n in 1..=2 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
    }
    sim.crash(c());
    sim.wire.clear();
    sim.cut(&[node(1), node(2)], &[node(3)]);
    for _ in 0..30 {
        sim.run();
        for n in 1..=3 {
            sim.tick(p(n));
        }
    }
    assert!((1..=3).all(|n| sim.told(n, txn(1)).is_none()), "no quorum, no decision");
    sim.start(c());
    assert_eq!(left_alone(&mut sim, &[p(1), p(2), c()]), Some(Outcome::Commit));
    sim.cuts.clear();
    assert_eq!(left_alone(&mut sim, &[p(1), p(2), p(3)]), Some(Outcome::Commit));
}

/// Section 5.2: a site responds only to the site it has elected last; an older coordinator finds no quorum.
#[test]
fn an_outdated_coordinator_cannot_move_sites() {
    let mut sim = sim();
    moving(&mut sim);
    let old: Vec<Envelope<Msg>> = sim.take(|letter| letter.from == c());
    sim.cut(&[COORDINATOR], &[node(1), node(2), node(3)]);
    assert_eq!(left_alone(&mut sim, &[p(1), p(2), p(3)]), Some(Outcome::Abort));
    sim.cuts.clear();
    old.into_iter().for_each(|letter| sim.arrive(letter));
    sim.run();
    assert_eq!(sim.outcome(c(), txn(1)), Some(Outcome::Abort));
}

/// A site rejects an outdated attempt and reports its last election.
#[test]
fn an_outdated_attempt_is_rejected() {
    let mut sim = sim();
    voted(&mut sim);
    let elect = |attempt| Msg::Elect { txn: txn(1), mark: LowWaterMark::default(), attempt: Attempt(attempt) };
    sim.arrive(Envelope { from: p(2), to: p(1), msg: elect(5) });
    sim.arrive(Envelope { from: p(3), to: p(1), msg: elect(4) });
    sim.arrive(Envelope { from: p(3), to: p(1), msg: elect(5) });
    sim.sync(p(1));
    let answers = |to| {
        let from_1 = move |letter: &&Envelope<Msg>| letter.from == p(1) && letter.to == to;
        sim.wire.iter().filter(from_1).map(|letter| letter.msg.clone()).collect::<Vec<_>>()
    };
    let stands = Msg::Report { txn: txn(1), attempt: Attempt(5), state: State::Wait, last_attempt: Attempt(0) };
    assert_eq!(answers(p(2)), vec![stands]);
    let outdated = |attempt| Msg::Outdated { txn: txn(1), attempt: Attempt(attempt), last_elected: Attempt(5) };
    assert_eq!(answers(p(3)), vec![outdated(4), outdated(5)]);
}

/// Elections, moves and votes are sent only once they are durable.
#[test]
fn nothing_is_sent_before_it_is_durable() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    assert!(sim.wire.is_empty(), "begun is forced first");
    sim.sync(c());
    sim.deliver(c(), p(1));
    sim.answer(p(1));
    assert!(!sim.wire.iter().any(|letter| letter.from == p(1)));
    sim.sync(p(1));
    assert!(sim.wire.iter().any(|letter| letter.msg == Msg::Voted { txn: txn(1) }));
    sim.wire.clear();
    let msg = Msg::Elect { txn: txn(1), mark: LowWaterMark::default(), attempt: Attempt(2) };
    sim.arrive(Envelope { from: p(2), to: p(1), msg });
    assert!(sim.wire.is_empty());
    sim.sync(p(1));
    assert_eq!(sim.take(|letter| matches!(letter.msg, Msg::Report { .. })).len(), 1);
    sim.arrive(Envelope {
        from: p(2),
        to: p(1),
        msg: Msg::Move { txn: txn(1), attempt: Attempt(2), state: State::PreAbort },
    });
    assert!(sim.wire.is_empty());
    sim.sync(p(1));
    assert_eq!(sim.take(|letter| matches!(letter.msg, Msg::Moved { .. })).len(), 1);
}

/// A site that is queried before it votes votes no permanently, and ignores late work.
#[test]
fn a_site_asked_before_its_promise_rejects() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    sim.sync_all();
    let late = sim.take(|letter| letter.to == p(3));
    for n in 1..=2 {
        sim.deliver(c(), p(n));
        sim.answer(p(n));
        sim.sync(p(n));
    }
    sim.wire.clear();
    sim.crash(c());
    sim.tick(p(1));
    sim.tick(p(1));
    sim.run();
    assert_eq!((sim.told(1, txn(1)), sim.told(2, txn(1))), (Some(Outcome::Abort), Some(Outcome::Abort)));
    late.into_iter().for_each(|letter| sim.arrive(letter));
    sim.run();
    assert_eq!(sim.outcome(p(3), txn(1)), Some(Outcome::Abort));
    assert_eq!(sim.told(3, txn(1)), None, "its resource never heard of it");
}

/// Section 5.3: with two participants and the coordinator, any one site may be lost.
#[test]
fn any_one_site_of_three_may_be_lost_at_any_time() {
    for dead in [c(), p(1), p(2)] {
        for when in 0..25 {
            let mut sim = sim_of(2);
            sim.commit(request(txn(1), 2));
            for _ in 0..when {
                sim.sync_all();
                if !sim.addresses().into_iter().any(|at| sim.answer(at)) {
                    sim.deliver_one(|_| true);
                }
            }
            sim.crash(dead);
            let live: Vec<Address> = [c(), p(1), p(2)].into_iter().filter(|at| *at != dead).collect();
            for _ in 0..100 {
                sim.run();
                let undecided = |at: &Address| sim.machine(*at).view().txns.iter().any(|t| t.outcome.is_none());
                if !live.iter().any(undecided) {
                    break;
                }
                assert!(sim.tick_next());
            }
            let undecided = |at: &Address| sim.machine(*at).view().txns.iter().any(|t| t.outcome.is_none());
            assert!(!live.iter().any(undecided), "{dead:?} lost after {when}");
        }
    }
}

/// Rivals only delay each other: however they interleave, once left alone they finish.
#[test]
fn rivals_agree_and_end() {
    for seed in 1..=100 {
        let mut sim = sim();
        let mut choices = Choices::new(seed);
        moving(&mut sim);
        if choices.percent(50) {
            sim.crash(c());
        }
        for _ in 0..150 {
            match choices.below(10) {
                0 => sim.tick(p(1 + choices.below(3) as u64)),
                1..4 => sim.sync(p(1 + choices.below(3) as u64)),
                _ if !sim.wire.is_empty() => {
                    let letter = sim.wire.remove(choices.below(sim.wire.len()));
                    sim.arrive(letter);
                }
                _ => {}
            }
            if (1..=3).any(|n| sim.machine(p(n)).next_deadline().is_none()) {
                break;
            }
        }
        assert!(left_alone(&mut sim, &[p(1), p(2), p(3)]).is_some(), "seed {seed}");
    }
}

/// Exactly once: a retry returns the same outcome and is not executed again, before and after a crash.
#[test]
fn a_retry_returns_the_outcome_without_executing_again() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    sim.commit(request(txn(1), 3));
    sim.run();
    sim.forget_counts();
    sim.commit(request(txn(1), 3));
    sim.run();
    assert_eq!((sim.sent, sim.forced()), (0, 0));
    sim.commit(request(txn(1), 2));
    assert_eq!(sim.replies[&txn(1)].last(), Some(&Err(CommitError::Conflict)));
    sim.crash(c());
    sim.start(c());
    sim.commit(request(txn(1), 3));
    sim.run();
    assert_eq!(sim.replies[&txn(1)].last(), Some(&Ok(Outcome::Commit)));
    assert_eq!(sim.replies[&txn(1)].iter().filter(|reply| **reply == Ok(Outcome::Abort)).count(), 0);
}

/// A branch that the resource lists as prepared, but that has no logged vote, is rolled back and never restarted.
#[test]
fn a_held_branch_without_a_vote_is_rejected() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    sim.sync(c());
    sim.input(p(1), Input::Resource(ResourceResponse::Listed { txns: vec![txn(1)] }));
    sim.run();
    assert_eq!(sim.replies[&txn(1)], vec![Ok(Outcome::Abort)]);
    assert_eq!(sim.told(1, txn(1)), Some(Outcome::Abort));
    assert_eq!(phase(&sim, p(1)), Phase::Finished);
}

/// Redo data of in-doubt branches is bounded. A flush frees that of applied outcomes.
#[test]
fn redo_is_bounded_and_a_flush_frees_space() {
    let small = |at| {
        let mut config = Config::new(at);
        (config.limits.request_bytes_max, config.limits.redo_bytes_max) = (30, 30);
        config
    };
    let mut sim = Simulation::<E3pc>::new([c(), p(1), p(2), p(3)], small);
    let outcome = |sim: &Simulation<E3pc>, seq| sim.replies[&txn(seq)].last().unwrap().clone();
    for seq in 1..=20 {
        sim.commit(request(txn(seq), 3));
        sim.run();
        assert_eq!(outcome(&sim, seq), Ok(Outcome::Commit), "{seq}");
    }
    (21..=30).for_each(|seq| sim.commit(request(txn(seq), 3)));
    sim.run();
    let aborted = (21..=30).filter(|seq| outcome(&sim, *seq) == Ok(Outcome::Abort)).count();
    assert!((1..10).contains(&aborted), "only some of ten concurrent transactions fit: {aborted} aborted");
    sim.commit(request(txn(31), 3));
    sim.run();
    assert_eq!(outcome(&sim, 31), Ok(Outcome::Commit));
}

/// The outcome is not forced, but the mark waits for its write, so it is recoverable after a crash.
#[test]
fn the_mark_passes_no_outcome_that_a_crash_would_lose() {
    let few = |at| {
        let mut config = Config::new(at);
        config.limits.remembered_max = 1;
        config
    };
    let mut sim = Simulation::<E3pc>::new([c(), p(1)], few);
    scripted::an_outcome_survives_until_the_mark_passes(
        &mut sim,
        |msg, txn| matches!(msg, Msg::Moved { txn: of, .. } if *of == txn),
    );
}

/// Every role recovers from its log, with the most frequent checkpoints possible.
#[test]
fn every_role_recovers_from_its_log() {
    let settings = |at| {
        let mut config = Config::new(at);
        config.checkpoint_records = 4;
        config.limits.remembered_max = 4;
        config
    };
    let mut sim: Simulation<E3pc> = Simulation::new([c(), p(1), p(2), p(3)], settings);
    let mut boot = 1;
    for round in 1..=30 {
        let id = TxnId::new(COORDINATOR, boot, round);
        if round % 3 == 0 {
            sim.votes(p(2), Vote::No);
        }
        sim.commit(request(id, 3));
        sim.run();
        let expected = if round % 3 == 0 { Outcome::Abort } else { Outcome::Commit };
        assert_eq!(sim.replies[&id], vec![Ok(expected)]);
        sim.votes(p(2), Vote::Yes);
        sim.tick(c());
        sim.run();
        let at = sim.addresses()[round as usize % 4];
        sim.crash(at);
        sim.start(at);
        boot += u64::from(at == c());
        sim.run();
    }
    for seq in 31..=36 {
        sim.commit(request(TxnId::new(COORDINATOR, boot, seq), 3));
        sim.run();
        sim.tick(c());
        sim.run();
    }
    for at in sim.addresses() {
        assert!(sim.machine(at).view().txns.len() <= 12, "what is finished is forgotten: {at:?}");
        assert!(sim.records(at) <= 60, "and in the log: {} records at {at:?}", sim.records(at));
    }
}

/// A foreign, late or invalid message changes nothing.
#[test]
fn invalid_messages_change_nothing() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    sim.run();
    let before: Vec<u128> = sim.addresses().iter().map(|at| sim.machine(*at).fingerprint()).collect();
    let (id, unheard) = (txn(1), txn(77));
    let msgs = [
        Msg::Voted { txn: id },
        Msg::Voted { txn: unheard },
        Msg::Moved { txn: id, attempt: Attempt(9) },
        Msg::Outdated { txn: unheard, attempt: Attempt(1), last_elected: Attempt(9) },
        Msg::Base(Base::Forgotten { txn: id }),
        Msg::Base(Base::Done { txns: vec![unheard] }),
        Msg::Base(Base::Decide { txn: unheard, mark: LowWaterMark::default(), outcome: Outcome::Commit }),
    ];
    for at in sim.addresses() {
        for from in sim.addresses() {
            for msg in &msgs {
                sim.arrive(Envelope { from, to: at, msg: msg.clone() });
            }
        }
    }
    let after: Vec<u128> = sim.addresses().iter().map(|at| sim.machine(*at).fingerprint()).collect();
    assert_eq!(before, after);
}

#[test]
fn a_node_outside_the_transaction_cannot_decide_it() {
    let mut sim = sim();
    voted(&mut sim);
    let msg = Msg::Base(Base::Decide { txn: txn(1), mark: LowWaterMark::default(), outcome: Outcome::Abort });
    sim.arrive(Envelope { from: p(4), to: p(1), msg });
    assert_eq!(sim.outcome(p(1), txn(1)), None);
}

/// Arbitrary bytes are rejected safely, and messages survive a round trip.
#[test]
fn decoding_is_safe_on_garbage() {
    let mut choices = Choices::new(7);
    for _ in 0..200_000 {
        let len = choices.below(90);
        let byte = |k, choices: &mut Choices| if k == 0 { choices.below(30) } else { choices.below(256) } as u8;
        let bytes = bytes::Bytes::from((0..len).map(|k| byte(k, &mut choices)).collect::<Vec<u8>>());
        if let Ok(msg) = Msg::decode(bytes.clone()) {
            assert_eq!(msg.to_bytes(), bytes);
        }
    }
}

/// Under crashes, loss, duplication, reordering and early timeouts, all sites reach the same outcome.
#[test]
#[ignore = "slow: .ci/run has it"]
fn chaos_never_mixes_and_always_ends() {
    let (mut commits, mut aborts, mut steps) = (0, 0, 0);
    for seed in 1..=seeds() {
        let mut sim = sim();
        let faults = Faults { crashes: true, loss: true, early_timeouts: true };
        let ends = chaos(&mut sim, seed, 600, 4, 3, faults);
        commits += ends.iter().filter(|end| **end == Some(Outcome::Commit)).count();
        aborts += ends.iter().filter(|end| **end == Some(Outcome::Abort)).count();
        steps += sim.steps;
    }
    println!("{commits} commits, {aborts} aborts, {steps} steps");
    assert!(commits > 50 && aborts > 50, "{commits} commits, {aborts} aborts");
}

fn seeds() -> u64 {
    std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(300)
}

/// The checkpoint code under test is shared by 3PC, E3PC and Paxos Commit.
#[test]
fn a_forgotten_heuristic_outcome_is_redone_after_a_checkpoint_and_a_crash() {
    let mut sim = Simulation::<E3pc>::new([c(), p(1), p(2), p(3)], |at| {
        let mut config = Config::new(at);
        (config.limits.request_bytes_max, config.limits.redo_bytes_max) = (32, 32);
        config
    });
    (sim.is_atomic, sim.holds_flushes) = (false, true);
    // Two transactions start a flush, which does not cover the third.
    for seq in 1..=2 {
        sim.commit(request(txn(seq), 3));
        sim.run();
    }
    let txn = txn(3);
    sim.commit(request(txn, 3));
    sim.sync_all();
    sim.deliver(c(), p(1));
    sim.answer(p(1));
    sim.input(p(1), Input::Resolve { txn, outcome: Outcome::Abort, by: "anna".into() });
    sim.run();
    assert_eq!((sim.outcome(p(1), txn), sim.told(1, txn)), (Some(Outcome::Commit), Some(Outcome::Abort)));
    sim.input(p(1), Input::Forget { txn });
    let records = sim.records(p(1));
    sim.input(p(1), Input::Resource(ResourceResponse::Flushed { is_done: true }));
    sim.sync(p(1));
    assert!(sim.records(p(1)) < records, "a checkpoint replaced the log");
    sim.crash(p(1));
    sim.ends.clear();
    sim.start(p(1));
    assert_eq!(sim.told(1, txn), Some(Outcome::Abort));
}
