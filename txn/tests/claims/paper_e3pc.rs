//! E3PC, claim by claim (Keidar, Dolev: Increasing the Resilience of Distributed and Replicated Database Systems, JCSS
//! 57, 1998), in scripted and randomized runs.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may panic")]

use crate::hand;

use hand::{COORDINATOR, Choices, Faults, Letter, World, c, chaos, node, p, request, txn};
use triune_txn::commit::{
    Address, Base, CommitError, Config, Input, LowWaterMark, Outcome, Phase, Protocol, ResourceAnswer, TxnId, Vote,
    Wire,
};
use triune_txn::e3pc::{Attempt, E3pc, Msg, State};

fn world_of(participants: u64) -> World<E3pc> {
    World::new([c()].into_iter().chain((1..=participants).map(p)), Config::new)
}

/// A coordinator and three participants: four sites, a quorum is three.
fn world() -> World<E3pc> {
    world_of(3)
}

/// Until all have voted, and the votes are in flight.
fn voted(world: &mut World<E3pc>) {
    world.commit(request(txn(1), 3));
    world.sync_all();
    for n in 1..=3 {
        world.deliver(c(), p(n));
        world.answer(p(n));
        world.sync(p(n));
    }
}

/// Until the coordinator has moved to PC, and its `Move`s are in flight.
fn moving(world: &mut World<E3pc>) {
    voted(world);
    (1..=3).for_each(|n| world.deliver(p(n), c()));
}

fn phase(world: &World<E3pc>, at: Address) -> Phase {
    world.machine(at).view().txn(txn(1)).unwrap().phase
}

/// Fires timeouts and delivers messages at these sites until all of them know the outcome.
fn left_alone(world: &mut World<E3pc>, sites: &[Address]) -> Option<Outcome> {
    for _ in 0..100 {
        world.run();
        let known: Vec<_> = sites.iter().filter_map(|at| world.outcome(*at, txn(1))).collect();
        if known.len() == sites.len() {
            return known.first().copied();
        }
        let next = sites.iter().filter_map(|at| world.machine(*at).next_deadline().map(|time| (time, *at))).min();
        world.tick(next?.1);
    }
    None
}

/// Section 5.1 and the state tables: 5N messages, 2N + 2 forced writes.
#[test]
fn cost_is_as_counted() {
    for participants in 1..=5 {
        let mut world = world_of(participants);
        world.commit(request(txn(1), participants));
        world.run();
        assert!((1..=participants).all(|n| world.told(n, txn(1)) == Some(Outcome::Commit)));
        let n = participants as usize;
        assert_eq!((world.sent, world.forced()), (5 * n, 2 * n + 2), "N = {n}");
    }
}

/// Section 5.1: commit needs a quorum in PC, not all sites.
#[test]
fn a_quorum_in_pc_commits() {
    let mut world = world();
    moving(&mut world);
    world.take(|letter| letter.to == p(3));
    for n in 1..=2 {
        world.deliver(c(), p(n));
        world.sync(p(n));
        world.deliver(p(n), c());
    }
    assert_eq!(world.outcome(c(), txn(1)), None, "its own PC is not on disk yet");
    world.sync(c());
    assert_eq!(world.outcome(c(), txn(1)), Some(Outcome::Commit));
}

/// Section 5.2, figure 7: if all sites of the highest attempt are committable, even a single one, the quorum moves to
/// PC.
#[test]
fn one_site_in_pc_makes_the_quorum_commit() {
    let mut world = world();
    moving(&mut world);
    world.deliver(c(), p(1));
    world.sync(p(1));
    world.crash(c());
    world.wire.clear();
    let live = [p(1), p(2), p(3)];
    assert_eq!(left_alone(&mut world, &live), Some(Outcome::Commit));
}

/// Section 5.2, figure 7: no site has made an attempt, so the quorum goes to PA.
#[test]
fn a_quorum_that_waits_aborts() {
    let mut world = world();
    moving(&mut world);
    world.crash(c());
    world.wire.clear();
    let live = [p(1), p(2), p(3)];
    assert_eq!(left_alone(&mut world, &live), Some(Outcome::Abort));
}

/// Section 3 of the paper: quorum 3PC blocks when a quorum is lost and forms again with sites in PC *and* PA. Here one
/// site is in PC of attempt 1, another in PA of a later attempt: the later attempt decides, and nothing blocks.
#[test]
fn a_quorum_lost_and_formed_again_is_not_blocked() {
    let mut world = world();
    moving(&mut world);
    // Participant 1 moves to PC; then it is cut off, with the coordinator dead.
    world.deliver(c(), p(1));
    world.sync(p(1));
    world.crash(c());
    world.wire.clear();
    world.cut(&[node(1)], &[node(2), node(3), COORDINATOR]);
    // The coordinator comes back; its own PC was not on disk. The other three elect it, and one of them moves to PA;
    // then the network is partitioned again.
    world.start(c());
    world.sync(c());
    for n in 2..=3 {
        world.deliver(c(), p(n));
        world.sync(p(n));
        world.deliver(p(n), c());
    }
    world.deliver(c(), p(3));
    world.sync(p(3));
    assert_eq!((phase(&world, p(1)), phase(&world, p(3))), (Phase::PreCommitted, Phase::PreAborted));
    assert_eq!(phase(&world, p(2)), Phase::Prepared);
    world.crash(c());
    world.wire.clear();
    // Now the participants are connected: in PC, W and PA. A quorum, so it decides.
    world.cuts.clear();
    assert_eq!(left_alone(&mut world, &[p(1), p(2), p(3)]), Some(Outcome::Abort));
    world.start(c());
    assert_eq!(left_alone(&mut world, &[p(1), p(2), p(3), c()]), Some(Outcome::Abort));
}

/// The partition that breaks three-phase commit: two sites in PC are split from a waiting one. Two of four cannot
/// decide. With the coordinator they commit, and the third follows.
#[test]
fn the_partition_that_breaks_3pc_only_delays() {
    let mut world = world();
    moving(&mut world);
    for n in 1..=2 {
        world.deliver(c(), p(n));
        world.sync(p(n));
    }
    world.crash(c());
    world.wire.clear();
    world.cut(&[node(1), node(2)], &[node(3)]);
    for _ in 0..30 {
        world.run();
        for n in 1..=3 {
            world.tick(p(n));
        }
    }
    assert!((1..=3).all(|n| world.told(n, txn(1)).is_none()), "no quorum, no decision");
    world.start(c());
    assert_eq!(left_alone(&mut world, &[p(1), p(2), c()]), Some(Outcome::Commit));
    world.cuts.clear();
    assert_eq!(left_alone(&mut world, &[p(1), p(2), p(3)]), Some(Outcome::Commit));
}

/// Section 5.2: a site responds only to the site it has elected last; an older coordinator finds no quorum.
#[test]
fn an_outdated_coordinator_cannot_move_sites() {
    let mut world = world();
    moving(&mut world);
    let old: Vec<Letter<Msg>> = world.take(|letter| letter.from == c());
    world.cut(&[COORDINATOR], &[node(1), node(2), node(3)]);
    assert_eq!(left_alone(&mut world, &[p(1), p(2), p(3)]), Some(Outcome::Abort));
    world.cuts.clear();
    old.into_iter().for_each(|letter| world.arrive(letter));
    world.run();
    assert_eq!(world.outcome(c(), txn(1)), Some(Outcome::Abort));
}

/// A site rejects an outdated attempt and reports its last election.
#[test]
fn an_outdated_attempt_is_rejected() {
    let mut world = world();
    voted(&mut world);
    let elect = |attempt| Msg::Elect { txn: txn(1), mark: LowWaterMark::default(), attempt: Attempt(attempt) };
    world.arrive(Letter { from: p(2), to: p(1), msg: elect(5) });
    world.arrive(Letter { from: p(3), to: p(1), msg: elect(4) });
    world.arrive(Letter { from: p(3), to: p(1), msg: elect(5) });
    world.sync(p(1));
    let answers = |to| {
        let from_1 = move |letter: &&Letter<Msg>| letter.from == p(1) && letter.to == to;
        world.wire.iter().filter(from_1).map(|letter| letter.msg.clone()).collect::<Vec<_>>()
    };
    let stands = Msg::Report { txn: txn(1), attempt: Attempt(5), state: State::Wait, last_attempt: Attempt(0) };
    assert_eq!(answers(p(2)), vec![stands]);
    let outdated = |attempt| Msg::Outdated { txn: txn(1), attempt: Attempt(attempt), last_elected: Attempt(5) };
    assert_eq!(answers(p(3)), vec![outdated(4), outdated(5)]);
}

/// Elections, moves and votes are sent only once they are durable.
#[test]
fn nothing_is_sent_before_it_is_durable() {
    let mut world = world();
    world.commit(request(txn(1), 3));
    assert!(world.wire.is_empty(), "begun is forced first");
    world.sync(c());
    world.deliver(c(), p(1));
    world.answer(p(1));
    assert!(!world.wire.iter().any(|letter| letter.from == p(1)));
    world.sync(p(1));
    assert!(world.wire.iter().any(|letter| letter.msg == Msg::Voted { txn: txn(1) }));
    world.wire.clear();
    let msg = Msg::Elect { txn: txn(1), mark: LowWaterMark::default(), attempt: Attempt(2) };
    world.arrive(Letter { from: p(2), to: p(1), msg });
    assert!(world.wire.is_empty());
    world.sync(p(1));
    assert_eq!(world.take(|letter| matches!(letter.msg, Msg::Report { .. })).len(), 1);
    world.arrive(Letter {
        from: p(2),
        to: p(1),
        msg: Msg::Move { txn: txn(1), attempt: Attempt(2), state: State::PreAbort },
    });
    assert!(world.wire.is_empty());
    world.sync(p(1));
    assert_eq!(world.take(|letter| matches!(letter.msg, Msg::Moved { .. })).len(), 1);
}

/// A site that is queried before it votes votes no permanently, and ignores late work.
#[test]
fn a_site_asked_before_its_promise_rejects() {
    let mut world = world();
    world.commit(request(txn(1), 3));
    world.sync_all();
    let late = world.take(|letter| letter.to == p(3));
    for n in 1..=2 {
        world.deliver(c(), p(n));
        world.answer(p(n));
        world.sync(p(n));
    }
    world.wire.clear();
    world.crash(c());
    world.tick(p(1));
    world.tick(p(1));
    world.run();
    assert_eq!((world.told(1, txn(1)), world.told(2, txn(1))), (Some(Outcome::Abort), Some(Outcome::Abort)));
    late.into_iter().for_each(|letter| world.arrive(letter));
    world.run();
    assert_eq!(world.outcome(p(3), txn(1)), Some(Outcome::Abort));
    assert_eq!(world.told(3, txn(1)), None, "its resource never heard of it");
}

/// Section 5.3: with two participants and the coordinator, any one site may be lost.
#[test]
fn any_one_site_of_three_may_be_lost_at_any_time() {
    for dead in [c(), p(1), p(2)] {
        for when in 0..25 {
            let mut world = world_of(2);
            world.commit(request(txn(1), 2));
            for _ in 0..when {
                world.sync_all();
                if !world.addresses().into_iter().any(|at| world.answer(at)) {
                    world.deliver_one(|_| true);
                }
            }
            world.crash(dead);
            let live: Vec<Address> = [c(), p(1), p(2)].into_iter().filter(|at| *at != dead).collect();
            for _ in 0..100 {
                world.run();
                let undecided = |at: &Address| world.machine(*at).view().txns.iter().any(|t| t.outcome.is_none());
                if !live.iter().any(undecided) {
                    break;
                }
                assert!(world.tick_next());
            }
            let undecided = |at: &Address| world.machine(*at).view().txns.iter().any(|t| t.outcome.is_none());
            assert!(!live.iter().any(undecided), "{dead:?} lost after {when}");
        }
    }
}

/// Rivals only delay each other: however they interleave, once left alone they finish.
#[test]
fn rivals_agree_and_end() {
    for seed in 1..=100 {
        let mut world = world();
        let mut choices = Choices::new(seed);
        moving(&mut world);
        if choices.percent(50) {
            world.crash(c());
        }
        for _ in 0..150 {
            match choices.below(10) {
                0 => world.tick(p(1 + choices.below(3) as u64)),
                1..4 => world.sync(p(1 + choices.below(3) as u64)),
                _ if !world.wire.is_empty() => {
                    let letter = world.wire.remove(choices.below(world.wire.len()));
                    world.arrive(letter);
                }
                _ => {}
            }
            if (1..=3).any(|n| world.machine(p(n)).next_deadline().is_none()) {
                break;
            }
        }
        assert!(left_alone(&mut world, &[p(1), p(2), p(3)]).is_some(), "seed {seed}");
    }
}

/// Exactly once: a retry returns the same outcome and is not executed again, before and after a crash.
#[test]
fn a_repeated_request_is_answered_and_not_done_again() {
    let mut world = world();
    world.commit(request(txn(1), 3));
    world.commit(request(txn(1), 3));
    world.run();
    world.forget_counts();
    world.commit(request(txn(1), 3));
    world.run();
    assert_eq!((world.sent, world.forced()), (0, 0));
    world.commit(request(txn(1), 2));
    assert_eq!(world.replies[&txn(1)].last(), Some(&Err(CommitError::Conflict)));
    world.crash(c());
    world.start(c());
    world.commit(request(txn(1), 3));
    world.run();
    assert_eq!(world.replies[&txn(1)].last(), Some(&Ok(Outcome::Commit)));
    assert_eq!(world.replies[&txn(1)].iter().filter(|reply| **reply == Ok(Outcome::Abort)).count(), 0);
}

/// A branch that the resource lists as prepared, but that has no logged vote, is rolled back and never restarted.
#[test]
fn a_held_branch_without_a_vote_is_rejected() {
    let mut world = world();
    world.commit(request(txn(1), 3));
    world.sync(c());
    world.input(p(1), Input::Resource(ResourceAnswer::Listed { txns: vec![txn(1)] }));
    world.run();
    assert_eq!(world.replies[&txn(1)], vec![Ok(Outcome::Abort)]);
    assert_eq!(world.told(1, txn(1)), Some(Outcome::Abort));
    assert_eq!(phase(&world, p(1)), Phase::Finished);
}

/// Redo data of in-doubt branches is bounded. A flush frees that of applied outcomes.
#[test]
fn redo_is_bounded_and_a_flush_makes_room() {
    let small = |at| {
        let mut config = Config::new(at);
        (config.limits.request_bytes_max, config.limits.redo_bytes_max) = (30, 30);
        config
    };
    let mut world = World::<E3pc>::new([c(), p(1), p(2), p(3)], small);
    let outcome = |world: &World<E3pc>, seq| world.replies[&txn(seq)].last().unwrap().clone();
    for seq in 1..=20 {
        world.commit(request(txn(seq), 3));
        world.run();
        assert_eq!(outcome(&world, seq), Ok(Outcome::Commit), "{seq}");
    }
    (21..=30).for_each(|seq| world.commit(request(txn(seq), 3)));
    world.run();
    let aborted = (21..=30).filter(|seq| outcome(&world, *seq) == Ok(Outcome::Abort)).count();
    assert!((1..10).contains(&aborted), "only some of ten concurrent transactions fit: {aborted} aborted");
    world.commit(request(txn(31), 3));
    world.run();
    assert_eq!(outcome(&world, 31), Ok(Outcome::Commit));
}

/// The outcome is not forced, but the mark waits for its write, so it is recoverable after a crash.
#[test]
fn the_mark_passes_no_outcome_that_a_crash_would_lose() {
    let few = |at| {
        let mut config = Config::new(at);
        config.limits.remembered_max = 1;
        config
    };
    let mut world = World::<E3pc>::new([c(), p(1)], few);
    hand::an_outcome_survives_until_the_mark_passes(
        &mut world,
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
    let mut world: World<E3pc> = World::new([c(), p(1), p(2), p(3)], settings);
    let mut boot = 1;
    for round in 1..=30 {
        let id = TxnId::new(COORDINATOR, boot, round);
        if round % 3 == 0 {
            world.votes(p(2), Vote::No);
        }
        world.commit(request(id, 3));
        world.run();
        let expected = if round % 3 == 0 { Outcome::Abort } else { Outcome::Commit };
        assert_eq!(world.replies[&id], vec![Ok(expected)]);
        world.votes(p(2), Vote::Yes);
        world.tick(c());
        world.run();
        let at = world.addresses()[round as usize % 4];
        world.crash(at);
        world.start(at);
        boot += u64::from(at == c());
        world.run();
    }
    for seq in 31..=36 {
        world.commit(request(TxnId::new(COORDINATOR, boot, seq), 3));
        world.run();
        world.tick(c());
        world.run();
    }
    for at in world.addresses() {
        assert!(world.machine(at).view().txns.len() <= 12, "what is finished is forgotten: {at:?}");
        assert!(world.records(at) <= 60, "and in the log: {} records at {at:?}", world.records(at));
    }
}

/// A foreign, late or invalid message changes nothing.
#[test]
fn senseless_messages_change_nothing() {
    let mut world = world();
    world.commit(request(txn(1), 3));
    world.run();
    let before: Vec<u128> = world.addresses().iter().map(|at| world.machine(*at).fingerprint()).collect();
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
    for at in world.addresses() {
        for from in world.addresses() {
            for msg in &msgs {
                world.arrive(Letter { from, to: at, msg: msg.clone() });
            }
        }
    }
    let after: Vec<u128> = world.addresses().iter().map(|at| world.machine(*at).fingerprint()).collect();
    assert_eq!(before, after);
}

#[test]
fn a_node_outside_the_transaction_cannot_decide_it() {
    let mut world = world();
    voted(&mut world);
    let msg = Msg::Base(Base::Decide { txn: txn(1), mark: LowWaterMark::default(), outcome: Outcome::Abort });
    world.arrive(Letter { from: p(4), to: p(1), msg });
    assert_eq!(world.outcome(p(1), txn(1)), None);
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
        let mut world = world();
        let faults = Faults { crashes: true, loss: true, early_timeouts: true };
        let ends = chaos(&mut world, seed, 600, 4, 3, faults);
        commits += ends.iter().filter(|end| **end == Some(Outcome::Commit)).count();
        aborts += ends.iter().filter(|end| **end == Some(Outcome::Abort)).count();
        steps += world.steps;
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
    let mut world = World::<E3pc>::new([c(), p(1), p(2), p(3)], |at| {
        let mut config = Config::new(at);
        (config.limits.request_bytes_max, config.limits.redo_bytes_max) = (32, 32);
        config
    });
    (world.is_atomic, world.holds_flushes) = (false, true);
    // Two transactions start a flush, which does not cover the third.
    for seq in 1..=2 {
        world.commit(request(txn(seq), 3));
        world.run();
    }
    let txn = txn(3);
    world.commit(request(txn, 3));
    world.sync_all();
    world.deliver(c(), p(1));
    world.answer(p(1));
    world.input(p(1), Input::Settle { txn, outcome: Outcome::Abort, by: "anna".into() });
    world.run();
    assert_eq!((world.outcome(p(1), txn), world.told(1, txn)), (Some(Outcome::Commit), Some(Outcome::Abort)));
    world.input(p(1), Input::Forget { txn });
    let records = world.records(p(1));
    world.input(p(1), Input::Resource(ResourceAnswer::Flushed { is_done: true }));
    world.sync(p(1));
    assert!(world.records(p(1)) < records, "a checkpoint replaced the log");
    world.crash(p(1));
    world.ends.clear();
    world.start(p(1));
    assert_eq!(world.told(1, txn), Some(Outcome::Abort));
}
