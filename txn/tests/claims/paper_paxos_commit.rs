//! Paxos Commit, claim by claim (Gray, Lamport: Consensus on Transaction Commit, ACM TODS 31(1), 2006), in scripted and
//! randomized runs.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may panic")]

use crate::scripted;

use scripted::{COORDINATOR, Choices, Faults, Simulation, a, c, chaos, l, node, p, request, run_but, txn};
use triune_transport::NodeId;
use triune_txn::commit::{
    Address, Base, CommitError, Config, Input, LowWaterMark, Outcome, Phase, Protocol, Role, TxnId, Vote,
};
use triune_txn::paxos_commit::{Ballot, Msg, PaxosCommit};

type Paxos = Simulation<PaxosCommit>;

fn config(faster: bool, acceptors: u64) -> impl Fn(NodeId) -> Config {
    move |at| {
        let mut config = Config::new(at);
        config.paxos.acceptors = (1..=acceptors).map(|n| a(n).node).collect();
        config.paxos.leaders = vec![l(1).node, l(2).node];
        config.paxos.faster = faster;
        config.paxos.reserve = 8;
        config
    }
}

fn sim_of(participants: u64, acceptors: u64, faster: bool) -> Paxos {
    let sites = [c(), l(1), l(2)].into_iter().chain((1..=participants).map(p)).chain((1..=acceptors).map(a));
    Simulation::new(sites, config(faster, acceptors))
}

/// Three participants, three acceptors (F = 1), two leaders.
fn sim() -> Paxos {
    sim_of(3, 3, false)
}

/// Until all participants have prepared, and their proposals are in flight to the acceptors.
fn prepared(sim: &mut Paxos) {
    sim.commit(request(txn(1), 3));
    for n in 1..=3 {
        sim.deliver(c(), p(n));
        sim.answer(p(n));
        sim.sync(p(n));
    }
}

/// Runs until the first `count` acceptors have acknowledged ballot 0.
fn accepted(sim: &mut Paxos, count: u64) {
    prepared(sim);
    for k in 1..=count {
        (1..=3).for_each(|n| sim.deliver(p(n), a(k)));
        sim.sync(a(k));
    }
}

fn phase(sim: &Paxos, at: Address) -> Option<Phase> {
    sim.machine(at).view().txn(txn(1)).map(|view| view.phase)
}

/// Section 4.2 and its cost: N(F+3)+F+1 messages and N+F+1 forced writes, each role a process of its own.
#[test]
fn cost_of_the_classic_protocol_is_as_counted() {
    for participants in 1..=5 {
        for f in 0..=2 {
            let mut sim = sim_of(participants, 2 * f + 1, false);
            sim.commit(request(txn(1), participants));
            sim.run();
            assert!((1..=participants).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
            let (n, f) = (participants as usize, f as usize);
            assert_eq!((sim.sent, sim.forced()), (n * (f + 3) + f + 1, n + f + 1), "N {n} F {f}");
        }
    }
}

/// Section 5, faster: N(2F+3) messages, and F+1 more so that the coordinator can notify the client.
#[test]
fn cost_of_the_faster_protocol_is_as_counted() {
    for participants in 1..=5 {
        for f in 0..=2 {
            let mut sim = sim_of(participants, 2 * f + 1, true);
            sim.commit(request(txn(1), participants));
            sim.run();
            assert!((1..=participants).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
            let (n, f) = (participants as usize, f as usize);
            assert_eq!((sim.sent, sim.forced()), (n * (2 * f + 3) + f + 1, n + f + 1), "N {n} F {f}");
        }
    }
}

/// Acknowledgements come in batches when the coordinator asks: two messages per participant for many transactions.
#[test]
fn acknowledgements_are_collected_many_at_a_time() {
    let mut sim = sim();
    (1..=20).for_each(|seq| sim.commit(request(txn(seq), 3)));
    sim.run();
    sim.forget_counts();
    sim.tick(c());
    sim.run();
    assert_eq!(sim.sent, 6);
    assert!(sim.machine(c()).view().txns.iter().all(|txn| txn.phase == Phase::Finished));
}

/// Section 4.2: a prepared participant's vote is proposed only when it is on disk.
#[test]
fn nothing_is_proposed_before_it_is_prepared_durably() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    sim.sync_all();
    sim.deliver(c(), p(1));
    sim.answer(p(1));
    assert!(!sim.wire.iter().any(|letter| letter.from == p(1)));
    sim.sync(p(1));
    assert_eq!(sim.wire.iter().filter(|letter| letter.from == p(1)).count(), 2, "F+1 acceptors hear of it");
}

/// Section 4.2: the acceptor sends one bundled phase 2b for all instances, and only when it is on disk.
#[test]
fn an_acceptor_bundles_its_votes_behind_one_write() {
    let mut sim = sim();
    prepared(&mut sim);
    sim.deliver(p(1), a(1));
    sim.deliver(p(2), a(1));
    sim.sync(a(1));
    assert!(!sim.wire.iter().any(|letter| letter.from == a(1)));
    sim.deliver(p(3), a(1));
    assert!(!sim.wire.iter().any(|letter| letter.from == a(1)));
    sim.sync(a(1));
    assert_eq!(sim.take(|letter| letter.from == a(1)).len(), 1);
    assert_eq!(sim.forced_at(a(1)), 1);
}

/// Section 4.1: one participant's abort is final for all.
#[test]
fn a_rejection_decides() {
    let mut sim = sim();
    sim.votes(p(2), Vote::No);
    sim.commit(request(txn(1), 3));
    sim.run();
    assert_eq!(sim.replies[&txn(1)], vec![Ok(Outcome::Abort)]);
    assert_eq!((sim.told(1, txn(1)), sim.told(3, txn(1))), (Some(Outcome::Abort), Some(Outcome::Abort)));
}

/// Section 4.2: with the coordinator gone after everything was chosen, a leader finds it chosen.
#[test]
fn a_leader_commits_what_ballot_0_chose() {
    let mut sim = sim();
    accepted(&mut sim, 2);
    sim.crash(c());
    sim.wire.clear();
    sim.tick(p(1)); // asks the coordinator
    sim.tick(p(1)); // asks the first leader
    sim.run();
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
}

/// The same with one of the two acceptors dead as well: F = 1.
#[test]
fn one_acceptor_less_changes_nothing() {
    for dead in [a(1), a(2), a(3)] {
        let mut sim = sim();
        accepted(&mut sim, 2);
        sim.crash(c());
        sim.crash(dead);
        sim.wire.clear();
        sim.tick(p(1));
        sim.tick(p(1));
        sim.run();
        assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)), "without {dead:?}");
    }
}

/// Section 4.2: an instance without votes is free, and the leader proposes aborted for it.
#[test]
fn a_leader_aborts_a_free_instance() {
    let mut sim = sim();
    sim.commit(request(txn(1), 3));
    sim.sync_all();
    for n in 1..=2 {
        sim.deliver(c(), p(n));
        sim.answer(p(n));
        sim.sync(p(n));
    }
    sim.crash(c());
    let late = sim.take(|letter| letter.to == p(3));
    sim.tick(p(1));
    sim.tick(p(1));
    sim.run();
    assert_eq!((sim.told(1, txn(1)), sim.told(2, txn(1))), (Some(Outcome::Abort), None.or(Some(Outcome::Abort))));
    // Late work is ignored.
    late.into_iter().for_each(|letter| sim.arrive(letter));
    sim.run();
    assert_eq!(phase(&sim, p(3)), Some(Phase::Finished));
    assert_eq!(sim.outcome(p(3), txn(1)), Some(Outcome::Abort));
}

/// Section 4.1 (ballot 0 is over once a higher one is promised): a vote that comes after a promise is ignored.
#[test]
fn an_acceptor_that_promised_takes_no_vote_of_ballot_0() {
    let mut sim = sim();
    prepared(&mut sim);
    let votes = sim.take(|letter| letter.to.role == Role::Acceptor);
    sim.crash(c());
    sim.tick(p(1));
    let mut more = sim.take(|letter| letter.to.role == Role::Acceptor);
    sim.tick(p(1));
    sim.run();
    assert_eq!(sim.told(1, txn(1)), Some(Outcome::Abort));
    more.extend(votes);
    more.into_iter().for_each(|letter| sim.arrive(letter));
    sim.run();
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Abort)));
}

/// Lamport 2001, 2.2: the value of the highest ballot among a majority is proposed again by any leader.
#[test]
fn a_second_leader_adopts_what_the_first_may_have_chosen() {
    let mut sim = sim();
    prepared(&mut sim);
    sim.crash(c());
    sim.wire.clear();
    sim.tick(p(1));
    sim.take(|letter| letter.to.role == Role::Acceptor);
    sim.tick(p(1));
    sim.deliver(p(1), l(1));
    // Round 1 of the first leader reaches phase 2a at one acceptor, then it crashes.
    for k in 1..=2 {
        sim.deliver(l(1), a(k));
        sim.sync(a(k));
        sim.deliver(a(k), l(1));
    }
    sim.take(|letter| letter.from == l(1) && letter.to != a(2));
    sim.deliver(l(1), a(2));
    sim.sync(a(2));
    sim.wire.clear();
    sim.crash(l(1));
    // Votes for ballot 0 are complete at the third now; the second leader still finds abort in round 1.
    sim.tick(p(2));
    (1..=3).for_each(|n| {
        sim.take(|letter| letter.from == p(n) && letter.to.role == Role::Acceptor);
    });
    sim.crash(a(1));
    for _ in 0..40 {
        sim.run();
        if !sim.tick_next() || sim.told(1, txn(1)).is_some() {
            break;
        }
    }
    sim.run();
    assert_eq!(sim.told(1, txn(1)), Some(Outcome::Abort));
}

/// Section 4.2: rivals only delay each other; left alone, one succeeds.
#[test]
fn two_leaders_at_once_agree() {
    for seed in 0..50 {
        let mut sim = sim();
        let mut choices = Choices::new(seed + 1);
        prepared(&mut sim);
        sim.crash(c());
        sim.wire.clear();
        for n in 1..=3 {
            sim.tick(p(n));
            sim.tick(p(n));
            sim.tick(p(n)); // the second leader is asked, too
        }
        for _ in 0..200 {
            sim.sync_all();
            if sim.wire.is_empty() {
                break;
            }
            let index = choices.below(sim.wire.len());
            let letter = sim.wire.remove(index);
            sim.arrive(letter);
            if choices.percent(10) {
                sim.tick(if choices.percent(50) { l(1) } else { l(2) }.into_timer(&sim));
            }
        }
        for _ in 0..100 {
            sim.run();
            if (1..=3).all(|n| sim.told(n, txn(1)).is_some()) {
                break;
            }
            assert!(sim.tick_next());
        }
        assert!((1..=3).all(|n| sim.told(n, txn(1)).is_some()), "seed {seed}");
    }
}

/// A machine with a timer: this one, or the first participant, which always has one while it is in doubt.
trait IntoTimer {
    fn into_timer(self, sim: &Paxos) -> Address;
}

impl IntoTimer for Address {
    fn into_timer(self, sim: &Paxos) -> Self {
        let with_timer = |at: &Self| sim.is_up(*at) && sim.machine(*at).next_deadline().is_some();
        [self].into_iter().chain(sim.addresses()).find(with_timer).expect("somebody waits")
    }
}

/// Faster, section 5: a participant that missed the acceptors' messages inquires.
#[test]
fn faster_learns_from_the_coordinator_what_it_missed() {
    let mut sim = sim_of(3, 3, true);
    sim.commit(request(txn(1), 3));
    sim.cut(&[node(3)], &[a(1).node]);
    sim.run(); // participant 3 cannot vote at acceptor 1, nor hear it
    assert_eq!(sim.told(1, txn(1)), None);
    sim.tick(c()); // the work again; votes go to all acceptors
    sim.run();
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
}

/// Exactly once: a retry returns the same outcome and is not executed again. Different work under that id is rejected.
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
    let replies = &sim.replies[&txn(1)];
    assert_eq!(replies.last(), Some(&Err(CommitError::Conflict)));
    assert!(replies[..replies.len() - 1].iter().all(|reply| *reply == Ok(Outcome::Commit)));
}

/// A coordinator that lost its begin record recovers the outcome from the acceptors, and returns it to the client.
#[test]
fn a_coordinator_that_crashed_answers_the_repeated_request() {
    let mut sim = sim();
    accepted(&mut sim, 2);
    let told = sim.take(|letter| letter.to == c());
    sim.crash(c());
    sim.start(c());
    sim.commit(request(txn(1), 3));
    sim.run();
    assert_eq!(sim.replies[&txn(1)], vec![Ok(Outcome::Commit)]);
    told.into_iter().for_each(|letter| sim.arrive(letter));
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Commit)));
}

/// After a crash, a reserved id that no acceptor knows is aborted. The mark passes it, and a late participant reaches
/// the same outcome.
#[test]
fn ids_lost_in_a_crash_are_closed_and_the_mark_passes_them() {
    let mut sim = sim();
    prepared(&mut sim);
    let late = sim.take(|letter| letter.to.role == Role::Acceptor);
    sim.crash(c());
    sim.start(c());
    sim.run();
    let mark = |sim: &Paxos| sim.machine(c()).view().mark.unwrap();
    assert_eq!(mark(&sim), LowWaterMark { incarnation: 2, seq: 1 });
    // New work carries the mark; then the votes of ballot 0 arrive.
    let new = TxnId::new(COORDINATOR, 2, 1);
    sim.commit(request(new, 3));
    sim.run();
    assert_eq!(sim.replies[&new], vec![Ok(Outcome::Commit)]);
    late.into_iter().for_each(|letter| sim.arrive(letter));
    sim.run();
    assert!((1..=3).all(|n| sim.told(n, txn(1)) == Some(Outcome::Abort)));
    // A client that retries gets this response, because all ids of earlier boots are resolved.
    sim.commit(request(txn(1), 3));
    assert_eq!(sim.replies[&txn(1)], vec![Ok(Outcome::Abort)]);
}

#[test]
fn a_block_is_reserved_once_while_the_mark_is_in_an_earlier_boot() {
    let mut sim = sim();
    sim.commit(request(txn(100), 3));
    sim.sync_all();
    sim.wire.clear();
    sim.crash(c());
    sim.start(c());
    // Only the ids of the first block are resolved.
    run_but(&mut sim, None, |msg| matches!(msg, Msg::Resolve { txn, .. } if txn.seq > 8));
    assert_eq!(sim.machine(c()).view().mark, Some(LowWaterMark { incarnation: 1, seq: 97 }));
    sim.forget_counts();
    for seq in [9, 10] {
        sim.commit(request(TxnId::new(COORDINATOR, 2, seq), 3));
    }
    assert_eq!(sim.forced_at(c()), 1);
}

/// Repeated coordinator crashes do not fill the acceptors. The oldest ids are resolved first, and the mark preserves
/// that progress.
#[test]
fn crashes_before_all_is_closed_leave_room_at_the_acceptors() {
    let small = |at| {
        let mut config = config(false, 3)(at);
        (config.limits.transactions_max, config.limits.remembered_max) = (3, 1);
        config
    };
    let mut sim = Paxos::new([c(), p(1), a(1), a(2), a(3), l(1), l(2)], small);
    for boot in 1..=6 {
        sim.commit(request(TxnId::new(COORDINATOR, boot, 1), 1));
        sim.sync_all();
        sim.crash(c());
        sim.start(c());
        // Deliver its requests, but not the responses.
        while sim.deliver_one(|letter| letter.to != c()) {}
    }
    let known = |sim: &Paxos| sim.machine(c()).view().mark.unwrap();
    let all = LowWaterMark { incarnation: 7, seq: 1 };
    for _ in 0..200 {
        sim.run();
        if known(&sim) == all {
            break;
        }
        sim.tick_next();
    }
    assert_eq!(known(&sim), all, "everything is closed");
    let next = TxnId::new(COORDINATOR, 7, 1);
    sim.commit(request(next, 1));
    sim.run();
    assert_eq!(sim.replies.get(&next), Some(&vec![Ok(Outcome::Commit)]));
    // The log says so too: the next boot resolves its predecessor's ids alone.
    sim.crash(c());
    sim.wire.clear();
    sim.start(c());
    let asked = sim.take(|letter| matches!(letter.msg, Msg::Resolve { .. }));
    assert!(asked.len() <= 3, "{asked:#?}");
    assert!(asked.iter().all(|letter| matches!(&letter.msg, Msg::Resolve { txn, .. } if txn.incarnation == 7)));
}

/// A full leader evicts an idle resolution to serve a new request.
#[test]
fn a_leader_evicts_idle_runs() {
    let small = |at| {
        let mut config = config(false, 3)(at);
        config.limits.transactions_max = 2;
        config
    };
    let mut sim = Paxos::new([c(), p(1), p(2), a(1), a(2), a(3), l(1)], small);
    let ask = |sim: &mut Paxos, seq| {
        let msg = Msg::Resolve { txn: txn(seq), mark: LowWaterMark::default(), participants: vec![node(1), node(2)] };
        sim.arrive(scripted::Envelope { from: p(1), to: l(1), msg });
    };
    (1..=2).for_each(|seq| ask(&mut sim, seq));
    sim.wire.clear();
    ask(&mut sim, 3);
    assert!(sim.wire.is_empty(), "there is no room yet");
    sim.tick(l(1));
    sim.wire.clear();
    ask(&mut sim, 3);
    sim.run();
    let views = sim.machine(l(1)).view();
    assert_eq!(views.txn(txn(3)).and_then(|view| view.outcome), Some(Outcome::Abort));
}

/// The outcome is not forced, but the mark waits for its write, so it is recoverable after a crash.
#[test]
fn the_mark_passes_no_outcome_that_a_crash_would_lose() {
    let few = |at| {
        let mut config = config(false, 1)(at);
        config.limits.remembered_max = 1;
        config
    };
    let mut sim = Simulation::<PaxosCommit>::new([c(), p(1), a(1), l(1)], few);
    scripted::an_outcome_survives_until_the_mark_passes(
        &mut sim,
        |msg, txn| matches!(msg, Msg::Accepted { txn: of } if *of == txn),
    );
}

/// Every role recovers from its log, with the most frequent checkpoints possible.
#[test]
fn every_role_recovers_from_its_log() {
    let settings = |at| {
        let mut config = config(false, 3)(at);
        config.checkpoint_records = 4;
        config.limits.remembered_max = 4;
        config
    };
    let sites = [c(), l(1), l(2)].into_iter().chain((1..=3).map(p)).chain((1..=3).map(a));
    let mut sim: Paxos = Simulation::new(sites, settings);
    let mut boot = 1;
    for round in 1..=30 {
        let id = TxnId::new(COORDINATOR, boot, round);
        sim.commit(request(id, 3));
        sim.run();
        assert_eq!(sim.replies[&id], vec![Ok(Outcome::Commit)]);
        sim.tick(c());
        sim.run();
        let at = sim.addresses()[round as usize % 9];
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
    let (id, unheard, mark) = (txn(1), txn(77), LowWaterMark::default());
    let too_many: Vec<NodeId> = (1..=65).map(node).collect();
    let ballot = Ballot { round: 1, leader: l(1).node, boot: 1 };
    let msgs = [
        Msg::Resolve { txn: unheard, mark, participants: too_many.clone() },
        Msg::Phase1a { txn: unheard, mark, ballot, participants: too_many },
        Msg::Accepted { txn: unheard },
        Msg::Base(Base::Rejected { txn: unheard }),
        Msg::Base(Base::Forgotten { txn: id }),
        Msg::Base(Base::Done { txns: vec![unheard] }),
        Msg::Resolved { txn: unheard, outcome: Outcome::Commit, participants: vec![node(1)] },
        Msg::Base(Base::Decide { txn: unheard, mark, outcome: Outcome::Commit }),
    ];
    for at in sim.addresses() {
        for from in sim.addresses() {
            for msg in &msgs {
                sim.arrive(scripted::Envelope { from, to: at, msg: msg.clone() });
            }
        }
    }
    let after: Vec<u128> = sim.addresses().iter().map(|at| sim.machine(*at).fingerprint()).collect();
    assert_eq!(before, after);
}

/// Arbitrary bytes are rejected safely, and messages survive a round trip.
#[test]
fn decoding_is_safe_on_garbage() {
    hand_decoding::<PaxosCommit>();
}

fn hand_decoding<P: Protocol>() {
    let mut choices = Choices::new(7);
    for _ in 0..200_000 {
        let len = choices.below(90);
        let bytes: Vec<u8> =
            (0..len).map(|k| if k == 0 { choices.below(30) as u8 } else { choices.below(256) as u8 }).collect();
        let bytes = bytes::Bytes::from(bytes);
        if let Ok(msg) = <P::Msg as triune_txn::commit::Wire>::decode(bytes.clone()) {
            assert_eq!(triune_txn::commit::Wire::to_bytes(&msg), bytes);
        }
    }
}

/// Under crashes, loss, duplication, reordering and early timeouts, all sites reach the same outcome.
#[test]
#[ignore = "slow: .ci/run has it"]
fn chaos_never_mixes_and_always_ends() {
    let (mut commits, mut aborts, mut steps) = (0, 0, 0);
    for seed in 1..=seeds() {
        let mut sim = sim_of(3, 3, seed % 2 == 0);
        let faults = Faults { crashes: true, loss: true, early_timeouts: true };
        let ends = chaos(&mut sim, seed, 600, 4, 3, faults);
        commits += ends.iter().filter(|end| **end == Some(Outcome::Commit)).count();
        aborts += ends.iter().filter(|end| **end == Some(Outcome::Abort)).count();
        steps += sim.steps;
    }
    println!("{commits} commits, {aborts} aborts, {steps} steps");
    assert!(commits > 50 && aborts > 50, "{commits} commits, {aborts} aborts");
}

/// Validates the seeds: they quickly find bugs that need no rare order of events.
#[cfg(feature = "mutants")]
#[test]
fn known_bugs_show_in_the_seeds() {
    use triune_txn::commit::Mutant::{
        DecisionBeforeDurable, LatePrepareJoins, PresumptionReversed, VoteChangedAfterTimeout,
    };
    let faults = Faults { crashes: true, loss: true, early_timeouts: true };
    for mutant in [DecisionBeforeDurable, LatePrepareJoins, PresumptionReversed, VoteChangedAfterTimeout] {
        let found = scripted::killed_by(1_000, |seed| {
            let settings = move |at| {
                let mut config = config(seed % 2 == 0, 3)(at);
                config.mutant = Some(mutant);
                config
            };
            let sites = [c(), l(1), l(2)].into_iter().chain((1..=3).map(p)).chain((1..=3).map(a));
            let mut sim: Paxos = Simulation::new(sites, settings);
            chaos(&mut sim, seed, 600, 4, 3, faults);
        });
        println!("{mutant:?}: seed {found:?}");
        assert!(found.is_some(), "{mutant:?} survives");
    }
}

fn seeds() -> u64 {
    std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(300)
}

/// A crash can lower the coordinator's low-water mark, so the acceptors may hold more above it than they have space
/// for.
#[test]
fn a_full_acceptor_admits_the_transaction_that_holds_the_mark_back() {
    let small = |at| {
        let mut config = config(false, 3)(at);
        (config.limits.transactions_max, config.limits.remembered_max) = (1, 1);
        config
    };
    let mut sim = Paxos::new([c(), p(1), a(1), a(2), a(3), l(1), l(2)], small);
    for seq in [2, 3, 4, 5, 1] {
        let (txn, mark) = (TxnId::new(COORDINATOR, 1, seq), LowWaterMark { incarnation: 1, seq: 1 });
        let msg = Msg::Prepared { txn, mark, participants: vec![p(1).node] };
        sim.input(a(1), Input::Message { from: p(1), msg });
    }
    let held: Vec<u64> = sim.machine(a(1)).view().txns.iter().map(|view| view.txn.seq).collect();
    assert_eq!(held, [1, 2, 3, 4]);
}
