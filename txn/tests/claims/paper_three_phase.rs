//! Three-phase commit, claim by claim (Skeen: Nonblocking Commit Protocols, SIGMOD 1981; Bernstein, Hadzilacos, Goodman
//! 1987, 7.5), in scripted and randomized runs: what it survives in its own model, and what breaks it outside.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may panic")]

use crate::scripted;

use scripted::{COORDINATOR, Choices, Envelope, Simulation, c, node, p, request, txn};
use triune_txn::commit::{
    Address, Base, CommitError, Config, Event, LowWaterMark, Outcome, Phase, Protocol, TxnId, Vote, Wire,
};
use triune_txn::three_phase::{Msg, Rank, State, ThreePhase};

type Three = Simulation<ThreePhase>;

fn sim_of(participants: u64) -> Three {
    let config = |at| {
        let mut config = Config::new(at);
        config.vote_attempts = 1;
        config
    };
    Simulation::new([c()].into_iter().chain((1..=participants).map(p)), config)
}

fn sim() -> Three {
    sim_of(3)
}

/// Until all have voted, and the votes are in flight.
fn voted(sim: &mut Three) {
    sim.commit(request(txn(1), 3));
    sim.sync_all();
    for n in 1..=3 {
        sim.deliver(c(), p(n));
        sim.answer(p(n));
        sim.sync(p(n));
    }
}

/// Until the coordinator has sent its `PreCommit`s.
fn pre_committing(sim: &mut Three) {
    voted(sim);
    (1..=3).for_each(|n| sim.deliver(p(n), c()));
}

fn phase(sim: &Three, at: Address) -> Phase {
    sim.machine(at).view().txn(txn(1)).unwrap().phase
}

/// The model's failure detector: when no message is in flight, only sites that wait for a dead one time out. A site
/// that restarted before voting has forgotten the request.
fn detect(sim: &mut Three) -> bool {
    sim.run();
    let waits_for_dead = |at: &Address| {
        sim.is_up(*at) && {
            let view = sim.machine(*at).view();
            let waits = |waits_for: &[Address]| waits_for.iter().any(|peer| sim.crashed.contains(peer));
            view.txns.iter().any(|txn| txn.outcome.is_none() && waits(&txn.waits_for))
        }
    };
    let waiting = sim.addresses().into_iter().filter(waits_for_dead);
    let next = waiting.filter_map(|at| sim.machine(at).next_deadline().map(|time| (time, at))).min();
    next.into_iter().for_each(|(_, at)| sim.tick(at));
    next.is_some()
}

/// Runs the failure detector until nothing changes.
fn detect_all(sim: &mut Three) {
    for _ in 0..60 {
        if !detect(sim) {
            return;
        }
    }
}

/// Section 5 and the state tables: 5N messages, 2N + 1 forced writes.
#[test]
fn cost_is_as_counted() {
    for participants in 1..=5 {
        let mut sim = sim_of(participants);
        sim.commit(request(txn(1), participants));
        sim.run();
        assert!((1..=participants).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
        let n = participants as usize;
        assert_eq!((sim.sent, sim.forced()), (5 * n, 2 * n + 1), "N = {n}");
    }
}

/// Skeen 1981, 5: no state lies next to both a commit and an abort; the coordinator commits when all have pre-committed.
#[test]
fn no_site_commits_while_one_waits() {
    let mut sim = sim();
    pre_committing(&mut sim);
    for n in 1..=2 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
        sim.deliver(p(n), c());
    }
    assert_eq!(sim.outcome(c(), txn(1)), None);
    sim.deliver(c(), p(3));
    sim.sync(p(3));
    sim.deliver(p(3), c());
    assert_eq!(sim.outcome(c(), txn(1)), Some(Outcome::Commit));
}

/// TR3: if the coordinator dies while all participants wait, they abort.
#[test]
fn participants_that_all_wait_abort() {
    let mut sim = sim();
    pre_committing(&mut sim);
    sim.crash(c());
    sim.wire.clear();
    detect_all(&mut sim);
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Abort)));
}

/// TR4: one has pre-committed: the others do, then all commit.
#[test]
fn one_that_pre_committed_commits_all() {
    for n in 1..=3 {
        let mut sim = sim();
        pre_committing(&mut sim);
        sim.deliver(c(), p(n));
        sim.sync(p(n));
        sim.crash(c());
        sim.wire.clear();
        detect_all(&mut sim);
        assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)), "only {n} had");
    }
}

/// TR1, TR2: one has received the outcome: all get it.
#[test]
fn a_participant_that_knows_the_outcome_forwards_it() {
    let mut sim = sim();
    pre_committing(&mut sim);
    for n in 1..=3 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
        sim.deliver(p(n), c());
    }
    sim.deliver(c(), p(3));
    sim.crash(c());
    sim.wire.clear();
    detect_all(&mut sim);
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
}

/// Section 7.5: if the backup coordinator also fails midway, the next one finishes the transaction.
#[test]
fn a_backup_coordinator_that_dies_is_followed_by_the_next() {
    for when in 0..12 {
        let mut sim = sim();
        pre_committing(&mut sim);
        sim.deliver(c(), p(2));
        sim.sync(p(2));
        sim.crash(c());
        sim.wire.clear();
        let mut steps = 0;
        for _ in 0..60 {
            sim.sync_all();
            let moved = sim.deliver_one(|_| true) || sim.addresses().into_iter().any(|at| sim.answer(at));
            steps += 1;
            if steps == when && sim.is_up(p(1)) {
                sim.crash(p(1));
            }
            if !moved && !detect(&mut sim) {
                break;
            }
        }
        assert_eq!(sim.told(2, txn(1)), Some(Outcome::Commit), "the first backup dies after {when}");
        assert_eq!(sim.told(3, txn(1)), Some(Outcome::Commit), "the first backup dies after {when}");
    }
}

/// Section 7.5: a restarted site never leads, and learns the outcome from the others.
#[test]
fn a_restarted_participant_inquires_and_never_leads() {
    let mut sim = sim();
    pre_committing(&mut sim);
    sim.crash(p(1));
    sim.crash(c());
    sim.wire.clear();
    sim.start(p(1));
    detect_all(&mut sim);
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Abort)));
    sim.start(c());
    sim.run();
    assert_eq!(sim.outcome(c(), txn(1)), Some(Outcome::Abort));
}

/// After a total failure, all sites commit if any had pre-committed.
#[test]
fn after_a_total_failure_all_must_be_back() {
    for pre_committed in [false, true] {
        let mut sim = sim();
        pre_committing(&mut sim);
        if pre_committed {
            sim.deliver(c(), p(3));
            sim.sync(p(3));
        }
        sim.wire.clear();
        sim.addresses().into_iter().for_each(|at| sim.crash(at));
        for at in [p(1), p(2), c()] {
            sim.start(at);
            detect_all(&mut sim);
        }
        assert_eq!((sim.told(1, txn(1)), sim.told(2, txn(1))), (None, None), "the third may know better");
        sim.start(p(3));
        sim.run();
        let expected = if pre_committed { Outcome::Commit } else { Outcome::Abort };
        assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(expected)));
        assert_eq!(sim.outcome(c(), txn(1)), Some(expected));
    }
}

/// A commit reported to a client survives a total failure.
#[test]
fn a_commit_that_a_client_heard_survives_a_total_failure() {
    let mut sim = sim();
    pre_committing(&mut sim);
    for n in 1..=3 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
        sim.deliver(p(n), c());
    }
    assert_eq!(sim.replies[&txn(1)], vec![Ok(Outcome::Commit)]);
    sim.wire.clear();
    sim.addresses().into_iter().for_each(|at| sim.crash(at));
    sim.addresses().into_iter().for_each(|at| sim.start(at));
    sim.run();
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
}

/// A silent participant counts as dead. The coordinator aborts without its vote, and commits without its
/// acknowledgement.
#[test]
fn the_coordinator_continues_without_dead_participants() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    sim.sync_all();
    sim.crash(p(3));
    detect_all(&mut sim);
    assert_eq!(sim.replies[&txn(1)], vec![Ok(Outcome::Abort)]);

    let mut sim = sim_of(3);
    pre_committing(&mut sim);
    sim.crash(p(3));
    detect_all(&mut sim);
    assert_eq!(sim.replies[&txn(1)], vec![Ok(Outcome::Commit)]);
    sim.start(p(3));
    sim.run();
    assert_eq!(sim.told(3, txn(1)), Some(Outcome::Commit));
}

/// A site that is queried before it votes votes no permanently, and ignores late work.
#[test]
fn a_participant_asked_before_its_promise_rejects() {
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
    detect_all(&mut sim);
    assert_eq!((sim.told(1, txn(1)), sim.told(2, txn(1))), (Some(Outcome::Abort), Some(Outcome::Abort)));
    late.into_iter().for_each(|letter| sim.arrive(letter));
    sim.run();
    assert_eq!(sim.outcome(p(3), txn(1)), Some(Outcome::Abort));
    assert_eq!(sim.told(3, txn(1)), None, "its resource never heard of it");
}

/// Outside the model: a partition (Skeen 1981, 7). Participants 1 and 2 have pre-committed and are split from 3, which
/// waits. The first two end it by TR4 and commit; the third is alone, and ends it by TR3. The trace is printed, and the
/// damage is reported once the partition heals.
#[test]
fn a_partition_mixes_outcomes() {
    let mut sim = sim();
    sim.is_atomic = false;
    pre_committing(&mut sim);
    for n in 1..=2 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
    }
    assert_eq!((phase(&sim, p(1)), phase(&sim, p(2))), (Phase::PreCommitted, Phase::PreCommitted));
    assert_eq!(phase(&sim, p(3)), Phase::Prepared);
    sim.cut(&[COORDINATOR], &[node(1), node(2), node(3)]);
    sim.cut(&[node(1), node(2)], &[node(3)]);
    for _ in 0..30 {
        sim.run();
        for n in 1..=3 {
            if sim.told(n, txn(1)).is_none() {
                sim.tick(p(n));
            }
        }
    }
    let told: Vec<Option<Outcome>> = (1..=3).map(|n| sim.told(n, txn(1))).collect();
    println!("{}", sim.trace.join("\n"));
    assert_eq!(told, vec![Some(Outcome::Commit), Some(Outcome::Commit), Some(Outcome::Abort)]);
    assert_eq!(sim.mixed(), Some(txn(1)));

    sim.cuts.clear();
    for _ in 0..20 {
        sim.run();
        sim.tick_next();
    }
    let is_damage = |event: &&Event| matches!(event, Event::Damage { .. });
    assert!(sim.events.iter().any(|event| is_damage(&event)), "a mixed outcome is reported");
}

/// Outside the model: an early timeout, without any crash or message loss. The coordinator is slow, not gone.
#[test]
fn an_early_timeout_mixes_outcomes() {
    let mut sim = sim();
    sim.is_atomic = false;
    pre_committing(&mut sim);
    for n in 1..=2 {
        sim.deliver(c(), p(n));
        sim.sync(p(n));
        sim.deliver(p(n), c());
    }
    // The coordinator believes that 3 is dead, and commits; 3 believes the same of all other sites.
    sim.tick(c());
    sim.tick(c());
    assert_eq!(sim.outcome(c(), txn(1)), Some(Outcome::Commit));
    let slow = sim.take(|letter| letter.to == p(3));
    for _ in 0..8 {
        sim.take(|letter| letter.from == p(3));
        if sim.outcome(p(3), txn(1)).is_none() {
            sim.tick(p(3));
            sim.sync(p(3));
        }
    }
    assert_eq!(sim.outcome(p(3), txn(1)), Some(Outcome::Abort));
    slow.into_iter().for_each(|letter| sim.arrive(letter));
    sim.run();
    assert_eq!(sim.mixed(), Some(txn(1)));
}

/// Within the model (fail-stop, no message loss, accurate timeouts), outcomes are never mixed, and every participant
/// that has not crashed learns the outcome.
#[test]
fn fail_stop_crashes_never_mix_and_never_block() {
    let (mut commits, mut aborts, mut steps) = (0, 0, 0);
    for seed in 1..=seeds() {
        let mut sim = sim();
        let mut choices = Choices::new(seed);
        if choices.percent(20) {
            sim.votes(p(1 + choices.below(3) as u64), Vote::No);
        }
        sim.commit(request(txn(1), 3));
        for _ in 0..120 {
            let addresses = sim.addresses();
            let at = addresses[choices.below(addresses.len())];
            match choices.below(100) {
                0..50 if !sim.wire.is_empty() => {
                    let letter = sim.wire.remove(choices.below(sim.wire.len()));
                    if choices.percent(10) {
                        sim.wire.push(letter.clone());
                    }
                    sim.arrive(letter);
                }
                0..75 => sim.sync(at),
                75..88 => {
                    sim.answer(at);
                }
                88..92 => {
                    if sim.crashed.len() < 3 && sim.is_up(at) {
                        sim.crash(at);
                    }
                }
                92..96 => {
                    if !sim.is_up(at) {
                        sim.start(at);
                    }
                }
                _ => {
                    if sim.wire.is_empty() {
                        detect(&mut sim);
                    }
                }
            }
        }
        detect_all(&mut sim);
        for n in (1..=3).filter(|n| !sim.crashed.contains(&p(*n))) {
            let view = sim.machine(p(n)).view();
            let is_open = view.txn(txn(1)).is_some_and(|view| view.outcome.is_none());
            assert!(!is_open, "seed {seed}: {n} never crashed and is in doubt\n{}", sim.trace.join("\n"));
        }
        for at in sim.addresses() {
            if !sim.is_up(at) {
                sim.start(at);
            }
        }
        detect_all(&mut sim);
        for at in sim.addresses() {
            let view = sim.machine(at).view();
            let is_open = view.txn(txn(1)).is_some_and(|view| view.outcome.is_none());
            assert!(!is_open, "seed {seed}: {at:?} is in doubt\n{}", sim.trace.join("\n"));
        }
        let outcome = (1..=3).find_map(|n| sim.told(n, txn(1)));
        commits += usize::from(outcome == Some(Outcome::Commit));
        aborts += usize::from(outcome == Some(Outcome::Abort));
        steps += sim.steps;
    }
    println!("{commits} commits, {aborts} aborts, {steps} steps");
    assert!(commits > 50 && aborts > 50, "{commits} commits, {aborts} aborts");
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
    sim.run();
    sim.commit(request(txn(1), 3));
    sim.run();
    assert_eq!(sim.replies[&txn(1)].last(), Some(&Ok(Outcome::Commit)));
}

/// The outcome is not forced, but the mark waits for its write, so it is recoverable after a crash.
#[test]
fn the_mark_passes_no_outcome_that_a_crash_would_lose() {
    let few = |at| {
        let mut config = Config::new(at);
        config.limits.remembered_max = 1;
        config
    };
    let mut sim = Simulation::<ThreePhase>::new([c(), p(1)], few);
    scripted::an_outcome_survives_until_the_mark_passes(
        &mut sim,
        |msg, txn| matches!(msg, Msg::PreCommitted { txn: of, .. } if *of == txn),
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
    let mut sim: Three = Simulation::new([c(), p(1), p(2), p(3)], settings);
    let mut boot = 1;
    for round in 1..=30 {
        let id = TxnId::new(COORDINATOR, boot, round);
        sim.commit(request(id, 3));
        sim.run();
        assert_eq!(sim.replies[&id], vec![Ok(Outcome::Commit)]);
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
        Msg::PreCommitted { txn: id, rank: Rank(9) },
        Msg::Report { txn: id, rank: Rank(1), state: State::Wait, has_crashed: false },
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

fn seeds() -> u64 {
    std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(1_000)
}
