//! The API of two-phase commit, on a lossless network that counts messages and forced writes. The simulator and the
//! model cover faults.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use crate::scripted;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{
    Address, Branch, CommitError, Config, Effect, Effects, Event, Gate, Heuristic, Input, IoSeq, Outcome, Phase,
    Presumption, Protocol, Recovered, Request, ResolveError, ResourceOp, ResourceResponse, TxnId, Vote,
};
use triune_txn::two_phase::{Msg, TwoPhase, TxnStatus};

const COORDINATOR: NodeId = NodeId(100);

/// A machine, its log and its resource.
struct Site {
    machine: TwoPhase,
    gate: Gate<Msg>,
    config: Arc<Config>,
    log: Vec<Bytes>,
    last: IoSeq,
    boot: u64,
    /// How the resource votes.
    vote: Vote,
    /// The last outcome that the resource received, by transaction.
    done: BTreeMap<TxnId, Outcome>,
    /// The resource completes no flush until the test does.
    holds_flush: bool,
}

/// All machines, and everything that happened.
#[derive(Default)]
struct Simulation {
    now: Nanos,
    sites: BTreeMap<Address, Site>,
    /// Messages in flight; those to a site that is down wait here.
    wire: VecDeque<(Address, Address, Msg)>,
    down: Vec<Address>,
    replies: Vec<(TxnId, Result<Outcome, CommitError>)>,
    settled: Vec<Result<(), ResolveError>>,
    events: Vec<Event>,
    messages: usize,
    forced: usize,
}

impl Simulation {
    fn new(participants: u64, change: impl Fn(&mut Config)) -> Self {
        let mut sim = Self::default();
        let addresses = (1..=participants).map(|n| Address::participant(NodeId(n)));
        for at in addresses.chain([Address::coordinator(COORDINATOR)]) {
            let mut config = Config::new(at.node);
            change(&mut config);
            sim.start(at, Arc::new(config), Vec::new(), IoSeq::NONE, 1);
        }
        sim
    }

    fn start(&mut self, at: Address, config: Arc<Config>, log: Vec<Bytes>, last: IoSeq, boot: u64) {
        let mut out = Effects::default();
        let from = Recovered { records: log.clone(), last_seq: last, boot };
        let machine = TwoPhase::recover(at.role, Arc::clone(&config), self.now, from, &mut out).unwrap();
        let done = BTreeMap::new();
        let site =
            Site { machine, gate: Gate::new(last), config, log, last, boot, vote: Vote::Yes, done, holds_flush: false };
        self.sites.insert(at, site);
        self.execute(at, out);
    }

    /// Kills the machine at `at` and starts it again from its log.
    fn restart(&mut self, at: Address) {
        let Site { config, log, last, boot, .. } = self.sites.remove(&at).unwrap();
        self.down.retain(|down| *down != at);
        self.start(at, config, log, last, boot + 1);
    }

    fn step(&mut self, at: Address, input: Input<Msg>) {
        let mut out = Effects::default();
        let site = self.sites.get_mut(&at).unwrap();
        site.machine.step(self.now, input, &mut out);
        site.machine.check_invariants();
        self.execute(at, out);
    }

    fn execute(&mut self, at: Address, mut out: Effects<Msg>) {
        let mut released = Vec::new();
        self.sites.get_mut(&at).unwrap().gate.admit(&mut out, &mut released);
        for effect in released {
            self.perform(at, effect);
        }
    }

    fn perform(&mut self, at: Address, effect: Effect<Msg>) {
        match effect {
            Effect::Persist(write) => {
                self.forced += usize::from(write.force);
                let site = self.sites.get_mut(&at).unwrap();
                if write.replaces {
                    site.log.clear();
                }
                site.log.extend(write.records);
                site.last = write.seq;
                let mut released = Vec::new();
                site.gate.persisted(write.seq, &mut released);
                released.into_iter().for_each(|effect| self.perform(at, effect));
                self.step(at, Input::Persisted(write.seq));
            }
            Effect::Send { to, msg, .. } => {
                self.messages += 1;
                self.wire.push_back((at, to, msg));
            }
            Effect::Resource { op, .. } => self.resource(at, op),
            Effect::Reply { txn, result, .. } => self.replies.push((txn, result)),
            Effect::Resolved { result, .. } => self.settled.push(result),
            Effect::Event(event) => self.events.push(event),
            other => panic!("{other:?}"),
        }
    }

    fn resource(&mut self, at: Address, op: ResourceOp) {
        let site = self.sites.get_mut(&at).unwrap();
        let answer = match op {
            ResourceOp::Prepare { txn, body } => ResourceResponse::Prepared { txn, vote: site.vote, redo: body },
            ResourceOp::Finish { txn, outcome } => {
                site.done.insert(txn, outcome);
                ResourceResponse::Finished { txn, is_done: true }
            }
            ResourceOp::Recover { txn, .. } => ResourceResponse::Recovered { txn, is_restored: true },
            ResourceOp::Flush if site.holds_flush => return,
            ResourceOp::Flush => ResourceResponse::Flushed { is_done: true },
            other => panic!("{other:?}"),
        };
        self.step(at, Input::Resource(answer));
    }

    /// Delivers messages until the simulation is idle.
    fn run_until_idle(&mut self) {
        while let Some(place) = self.wire.iter().position(|(_, to, _)| !self.down.contains(to)) {
            let (from, to, msg) = self.wire.remove(place).unwrap();
            self.step(to, Input::Message { from, msg });
        }
    }

    /// Lets time pass until every live machine's timers have fired once, delivering in between.
    fn pass(&mut self, span: Nanos) {
        self.now = self.now.after(span);
        for at in self.sites.keys().copied().collect::<Vec<_>>() {
            let is_due = self.sites[&at].machine.next_deadline().is_some_and(|due| due <= self.now);
            if is_due && !self.down.contains(&at) {
                self.step(at, Input::Timeout);
            }
        }
        self.run_until_idle();
    }

    fn commit(&mut self, seq: u64, participants: impl IntoIterator<Item = u64>) -> TxnId {
        let boot = self.sites[&Address::coordinator(COORDINATOR)].boot;
        let txn = TxnId::new(COORDINATOR, boot, seq);
        let branch = |n| Branch { node: NodeId(n), body: "work".into() };
        let branches = participants.into_iter().map(branch).collect();
        self.step(Address::coordinator(COORDINATOR), Input::Commit(Request { txn, branches }));
        txn
    }

    fn at(&mut self, n: u64) -> &mut Site {
        self.sites.get_mut(&Address::participant(NodeId(n))).unwrap()
    }

    fn phase(&self, at: Address, txn: TxnId) -> Option<Phase> {
        self.sites[&at].machine.view().txn(txn).map(|view| view.phase)
    }
}

fn with(presumption: Presumption) -> impl Fn(&mut Config) {
    move |config| config.two_phase.presumption = presumption
}

/// Commits a second transaction of `n` participants and counts what it costs.
fn cost(n: u64, change: impl Fn(&mut Config), vote: impl Fn(u64) -> Vote) -> (usize, usize) {
    let mut sim = Simulation::new(n, change);
    (1..=n).for_each(|p| sim.at(p).vote = vote(p));
    sim.commit(1, 1..=n);
    sim.run_until_idle();
    (sim.messages, sim.forced) = (0, 0);
    let txn = sim.commit(2, 1..=n);
    sim.run_until_idle();
    assert_eq!(sim.replies.last(), Some(&(txn, Ok(Outcome::Commit))));
    assert_eq!(sim.events, []);
    (sim.messages, sim.forced)
}

/// Mohan, Lindsay, Obermarck 1986, table 1, with the coordinator in a process of its own.
#[test]
fn a_commit_without_failures_costs_what_the_tables_say() {
    for n in 2..=5_usize {
        let yes = |_| Vote::Yes;
        let count = |change: &dyn Fn(&mut Config)| cost(n as u64, change, yes);
        assert_eq!(count(&with(Presumption::Nothing)), (4 * n, 2 * n + 1));
        assert_eq!(count(&with(Presumption::Abort)), (4 * n, 2 * n + 1));
        assert_eq!(count(&with(Presumption::Commit)), (3 * n, n + 2));
        let last_agent = |config: &mut Config| config.two_phase.last_agent = true;
        assert_eq!(count(&last_agent), (4 * n - 2, 2 * n));
    }
}

#[test]
fn shortcuts_cost_less() {
    // One of three drops out: a prepare and a vote, no write.
    let drops = |p| if p == 3 { Vote::ReadOnly } else { Vote::Yes };
    assert_eq!(cost(3, with(Presumption::Abort), drops), (10, 5));
    assert_eq!(cost(3, with(Presumption::Abort), |_| Vote::ReadOnly), (6, 0));
    // A lone participant decides by itself.
    assert_eq!(cost(1, with(Presumption::Abort), |_| Vote::Yes), (2, 1));
    assert_eq!(cost(1, |config| config.two_phase.one_phase = false, |_| Vote::Yes), (4, 3));
}

#[test]
fn a_no_vote_aborts_everywhere_at_the_cost_of_the_presumption() {
    for (presumption, messages) in [(Presumption::Nothing, 8), (Presumption::Abort, 7), (Presumption::Commit, 8)] {
        let mut sim = Simulation::new(3, with(presumption));
        sim.at(3).vote = Vote::No;
        let txn = sim.commit(1, [1, 3]);
        sim.run_until_idle();
        assert_eq!(
            sim.replies,
            [(txn, Err::<Outcome, _>(CommitError::Empty)); 0]
                .into_iter()
                .chain([(txn, Ok(Outcome::Abort))])
                .collect::<Vec<_>>()
        );
        assert_eq!(sim.at(1).done.get(&txn), Some(&Outcome::Abort));
        assert!(sim.messages <= messages, "{presumption:?}: {}", sim.messages);
        assert_eq!(sim.phase(Address::coordinator(COORDINATOR), txn), Some(Phase::Finished));
    }
}

#[test]
fn the_same_id_is_carried_out_once_and_answered_the_same_before_and_after_a_crash() {
    let coordinator = Address::coordinator(COORDINATOR);
    for presumption in [Presumption::Nothing, Presumption::Abort, Presumption::Commit] {
        let mut sim = Simulation::new(2, with(presumption));
        let txn = sim.commit(1, [1, 2]);
        sim.run_until_idle();
        sim.messages = 0;
        assert_eq!(sim.commit(1, [1, 2]), txn);
        sim.commit(1, [1]);
        sim.restart(coordinator);
        let request = |nodes: &[u64]| Request {
            txn,
            branches: nodes.iter().map(|n| Branch { node: NodeId(*n), body: "work".into() }).collect(),
        };
        sim.step(coordinator, Input::Commit(request(&[1, 2])));
        let replies: Vec<_> = sim.replies.iter().map(|(_, result)| result.clone()).collect();
        let committed = Ok(Outcome::Commit);
        assert_eq!(replies, [committed.clone(), committed.clone(), Err(CommitError::Conflict), committed]);
        assert_eq!(sim.messages, 0, "{presumption:?}: asked again, done again");
    }
}

#[test]
fn a_lone_participant_answers_for_a_coordinator_that_forgot() {
    let coordinator = Address::coordinator(COORDINATOR);
    let mut sim = Simulation::new(1, |_| ());
    let txn = sim.commit(1, [1]);
    sim.run_until_idle();
    sim.restart(coordinator);
    let branches = vec![Branch { node: NodeId(1), body: "work".into() }];
    sim.step(coordinator, Input::Commit(Request { txn, branches: branches.clone() }));
    sim.run_until_idle();
    assert_eq!(sim.replies.last(), Some(&(txn, Ok(Outcome::Commit))));
    // The participant permanently rejects an unknown id.
    let never = TxnId::new(COORDINATOR, 1, 77);
    sim.step(coordinator, Input::Commit(Request { txn: never, branches }));
    sim.run_until_idle();
    assert_eq!(sim.replies.last(), Some(&(never, Ok(Outcome::Abort))));
}

#[test]
fn participants_in_doubt_get_the_presumed_outcome_after_a_restart() {
    let coordinator = Address::coordinator(COORDINATOR);
    for presumption in [Presumption::Nothing, Presumption::Abort, Presumption::Commit] {
        let mut sim = Simulation::new(3, with(presumption));
        let txn = sim.commit(1, [1, 2, 3]);
        // It never receives the votes.
        sim.down.push(coordinator);
        sim.run_until_idle();
        sim.wire.clear();
        assert_eq!(sim.phase(Address::participant(NodeId(1)), txn), Some(Phase::Prepared));
        sim.pass(Nanos::from_secs(1));
        assert_eq!(sim.phase(Address::participant(NodeId(1)), txn), Some(Phase::Prepared), "nobody can know");
        sim.restart(coordinator);
        sim.run_until_idle();
        sim.pass(Nanos::from_secs(1));
        for n in 1..=3 {
            assert_eq!(sim.at(n).done.get(&txn), Some(&Outcome::Abort), "{presumption:?}");
        }
    }
}

#[test]
fn a_decision_survives_a_coordinator_crash_and_reaches_absent_participants() {
    let coordinator = Address::coordinator(COORDINATOR);
    for presumption in [Presumption::Nothing, Presumption::Abort, Presumption::Commit] {
        let mut sim = Simulation::new(2, |config| {
            config.two_phase.presumption = presumption;
            config.two_phase.cooperative = false;
        });
        let txn = sim.commit(1, [1, 2]);
        while sim.replies.is_empty() {
            let (from, to, msg) = sim.wire.pop_front().unwrap();
            sim.step(to, Input::Message { from, msg });
        }
        // Decided and durable; the participants never received it, and the coordinator restarts.
        sim.wire.clear();
        sim.restart(coordinator);
        sim.run_until_idle();
        sim.pass(Nanos::from_secs(1));
        for n in 1..=2 {
            assert_eq!(sim.at(n).done.get(&txn), Some(&Outcome::Commit), "{presumption:?}");
        }
    }
}

#[test]
fn a_queried_peer_rejects_if_unprepared_and_reports_a_known_outcome() {
    let coordinator = Address::coordinator(COORDINATOR);
    let mut sim = Simulation::new(2, |_| ());
    let txn = sim.commit(1, [1, 2]);
    // Participant 2 never receives the `Prepare`, and the coordinator is down. Participant 1 queries 2, which may
    // abort.
    sim.wire.retain(|(_, to, _)| to.node == NodeId(1));
    sim.down.push(coordinator);
    sim.run_until_idle();
    sim.pass(Nanos::from_secs(1));
    assert_eq!(sim.at(1).done.get(&txn), Some(&Outcome::Abort));
    // The late copy is rejected.
    let body = Bytes::from_static(b"work");
    let mode = triune_txn::two_phase::Mode {
        presumption: Presumption::Abort,
        read_only: true,
        cooperative: true,
        decides: false,
    };
    let late = Msg::Prepare { txn, mark: txn.position(), mode, peers: vec![NodeId(1), NodeId(2)], body };
    sim.wire.clear();
    sim.step(Address::participant(NodeId(2)), Input::Message { from: coordinator, msg: late });
    assert_eq!(
        sim.wire.back(),
        Some(&(Address::participant(NodeId(2)), coordinator, Msg::Vote { txn, vote: Vote::No }))
    );
}

#[test]
fn below_the_mark_without_a_record_a_participant_says_unknown() {
    let mut sim = Simulation::new(2, |config| config.limits.remembered_max = 1);
    let first = sim.commit(1, [1, 2]);
    sim.run_until_idle();
    for seq in 2..=4 {
        sim.commit(seq, [1, 2]);
        sim.run_until_idle();
    }
    assert_eq!(sim.phase(Address::participant(NodeId(1)), first), None, "kept beyond the mark");
    let (me, peer) = (Address::participant(NodeId(1)), Address::participant(NodeId(2)));
    let ask = |txn| Input::Message { from: peer, msg: Msg::Inquire { txn, presumption: Presumption::Abort } };
    sim.step(me, ask(first));
    assert_eq!(sim.wire.pop_back().unwrap().2, Msg::Answer { txn: first, answer: TxnStatus::Unknown });
    // Above it and without a vote: a rejection is forced, then it says aborted.
    let forced = sim.forced;
    let above = TxnId::new(COORDINATOR, 1, 99);
    sim.step(me, ask(above));
    assert_eq!(sim.forced, forced + 1);
    let aborted = TxnStatus::Decided(Outcome::Abort);
    assert_eq!(sim.wire.pop_back().unwrap().2, Msg::Answer { txn: above, answer: aborted });
    // A client that retries this late learns that the outcome is forgotten.
    sim.commit(1, [1, 2]);
    assert_eq!(sim.replies.last(), Some(&(first, Err(CommitError::Forgotten))));
}

#[test]
fn a_crash_does_not_turn_a_read_only_vote_into_a_rejection() {
    let me = Address::participant(NodeId(3));
    let mut sim = Simulation::new(3, |_| ());
    sim.at(3).vote = Vote::ReadOnly;
    let txn = sim.commit(1, [1, 2, 3]);
    sim.run_until_idle();
    sim.restart(me);
    sim.run_until_idle();
    let peer = Address::participant(NodeId(1));
    let msg = Msg::Inquire { txn, presumption: Presumption::Abort };
    sim.step(me, Input::Message { from: peer, msg });
    assert_eq!(sim.wire.pop_back().unwrap().2, Msg::Answer { txn, answer: TxnStatus::Unknown });
}

#[test]
fn ids_reserved_for_read_only_votes_do_not_keep_a_restarted_participant_from_deciding() {
    let coordinator = Address::coordinator(COORDINATOR);
    let mut sim = Simulation::new(3, |config| config.two_phase.last_agent = true);
    sim.at(2).vote = Vote::ReadOnly;
    sim.commit(1, [1, 2, 3]);
    sim.run_until_idle();
    sim.restart(Address::participant(NodeId(2)));
    // Reserved: 64 ids. A lone participant, and a last agent, decide all the same.
    let lone = sim.commit(2, [2]);
    let led = sim.commit(3, [1, 2]);
    sim.run_until_idle();
    assert_eq!(sim.replies[1..], [(lone, Ok(Outcome::Commit)), (led, Ok(Outcome::Commit))]);
    // The delegation is lost. The others stay in doubt until the restarted coordinator asks the agent.
    let lost = sim.commit(4, [1, 2]);
    while sim.sites[&coordinator].machine.view().txn(lost).map(|view| view.phase) != Some(Phase::Terminating) {
        let (from, to, msg) = sim.wire.pop_front().unwrap();
        sim.step(to, Input::Message { from, msg });
    }
    sim.wire.clear();
    sim.restart(coordinator);
    sim.run_until_idle();
    assert_eq!(sim.replies.last(), Some(&(lost, Ok(Outcome::Abort))));
    sim.pass(Nanos::from_secs(1));
    assert_eq!(sim.at(1).done.get(&lost), Some(&Outcome::Abort));
}

#[test]
fn a_heuristic_outcome_that_contradicts_is_reported_at_both_ends_and_kept_until_forgotten() {
    let coordinator = Address::coordinator(COORDINATOR);
    let me = Address::participant(NodeId(1));
    let mut sim = Simulation::new(2, |config| config.two_phase.cooperative = false);
    let txn = sim.commit(1, [1, 2]);
    while sim.replies.is_empty() {
        let (from, to, msg) = sim.wire.pop_front().unwrap();
        sim.step(to, Input::Message { from, msg });
    }
    // Decided to commit; before participant 1 learns it, an operator aborts there.
    let held: Vec<_> = sim.wire.drain(..).collect();
    sim.step(me, Input::Resolve { txn, outcome: Outcome::Abort, by: "anna: lock storm".into() });
    assert_eq!(sim.settled, [Ok(())]);
    assert_eq!(sim.at(1).done.get(&txn), Some(&Outcome::Abort));
    sim.restart(me);
    sim.wire.extend(held);
    sim.run_until_idle();
    let damage = Event::Damage { txn, node: NodeId(1), taken: Outcome::Abort, decided: Outcome::Commit };
    assert_eq!(sim.events.iter().filter(|event| **event == damage).count(), 2, "{:?}", sim.events);
    for at in [coordinator, me] {
        sim.restart(at);
        sim.run_until_idle();
        let view = sim.sites[&at].machine.view().txn(txn).cloned().unwrap();
        assert_eq!(view.heuristic, Some(Outcome::Abort), "{at:?}");
        sim.step(at, Input::Forget { txn });
        assert_eq!(sim.settled.last(), Some(&Ok(())));
        sim.restart(at);
        let view = sim.sites[&at].machine.view().txn(txn).cloned();
        assert_eq!(view.and_then(|view| view.heuristic), None, "{at:?}");
    }
}

/// A manual decision must be replayed after a crash, even if the operator has cleared it.
#[test]
fn a_manual_outcome_is_replayed_after_a_checkpoint() {
    let me = Address::participant(NodeId(1));
    let mut sim = Simulation::new(2, |config| {
        config.two_phase.cooperative = false;
        (config.limits.request_bytes_max, config.limits.redo_bytes_max) = (10, 16);
    });
    // The first makes a flush due, which does not cover the second.
    sim.at(1).holds_flush = true;
    sim.commit(1, [1, 2]);
    sim.run_until_idle();
    let txn = sim.commit(2, [1, 2]);
    while sim.replies.len() < 2 {
        let (from, to, msg) = sim.wire.pop_front().unwrap();
        sim.step(to, Input::Message { from, msg });
    }
    sim.step(me, Input::Resolve { txn, outcome: Outcome::Abort, by: "anna".into() });
    sim.run_until_idle();
    sim.step(me, Input::Forget { txn });
    assert_eq!(sim.settled, [Ok(()), Ok(())]);
    sim.step(me, Input::Resource(ResourceResponse::Flushed { is_done: true }));
    sim.restart(me);
    assert_eq!(sim.at(1).done.get(&txn), Some(&Outcome::Abort));
}

/// An inquiry cancels work that has no vote yet. A crash may lose that rejection, and a late `Prepare` may then start
/// the work again. This is safe because no site learns of the rejection before it is durable.
#[test]
fn cancelled_work_is_prepared_again_only_if_its_rejection_was_never_sent() {
    let (coordinator, me, txn) = (scripted::c(), scripted::p(1), scripted::txn(1));
    for is_synced in [false, true] {
        let mut sim = scripted::Simulation::<TwoPhase>::new([coordinator, me], Config::new);
        sim.commit(scripted::request(txn, 1));
        sim.sync_all();
        let prepare = sim.wire.pop().unwrap();
        sim.arrive(prepare.clone());
        sim.input(me, Input::Message { from: coordinator, msg: Msg::Inquire { txn, presumption: Presumption::Abort } });
        while sim.answer(me) {}
        assert_eq!(sim.told(1, txn), Some(Outcome::Abort));
        if is_synced {
            sim.sync(me);
        }
        assert_eq!(sim.take(|letter| letter.from == me).len(), usize::from(is_synced));
        sim.crash(me);
        sim.ends.clear();
        sim.start(me);
        sim.arrive(prepare);
        sim.run();
        assert_eq!(sim.replies[&txn], [Ok(if is_synced { Outcome::Abort } else { Outcome::Commit })]);
    }
}

/// Otherwise a crash and a late `Prepare` could leave the branch in doubt, to be presumed committed.
#[test]
fn under_presumed_commit_a_no_vote_is_durable_before_it_is_sent() {
    let (coordinator, me) = (scripted::c(), scripted::p(1));
    for (presumption, sent_early) in [(Presumption::Abort, 1), (Presumption::Commit, 0)] {
        let mut sim = scripted::Simulation::<TwoPhase>::new([coordinator, me, scripted::p(2)], |node| {
            let mut config = Config::new(node);
            config.two_phase.presumption = presumption;
            config
        });
        sim.votes(me, Vote::No);
        sim.commit(scripted::request(scripted::txn(1), 2));
        sim.sync_all();
        assert!(sim.deliver_one(|letter| letter.to == me));
        while sim.answer(me) {}
        assert_eq!(sim.take(|letter| letter.from == me).len(), sent_early, "{presumption:?}");
        sim.sync(me);
        assert_eq!(sim.take(|letter| letter.from == me).len(), 1 - sent_early, "{presumption:?}");
    }
}

/// A database that has committed a branch manually no longer holds it after a restart.
#[test]
fn a_lost_branch_keeps_the_outcome_that_an_operator_gave_it() {
    let me = Address::participant(NodeId(1));
    let mut sim = Simulation::new(2, |_| ());
    let txn = sim.commit(1, [1, 2]);
    sim.down.push(Address::coordinator(COORDINATOR));
    sim.run_until_idle();
    sim.step(me, Input::Resolve { txn, outcome: Outcome::Commit, by: "anna".into() });
    sim.step(me, Input::Resource(ResourceResponse::Recovered { txn, is_restored: false }));
    assert_eq!(sim.at(1).machine.view().txn(txn).unwrap().heuristic, Some(Outcome::Commit));
}

#[test]
fn a_decision_in_place_of_an_agent_is_shown_with_its_damage_until_forgotten() {
    let coordinator = Address::coordinator(COORDINATOR);
    let mut sim = Simulation::new(1, |config| (config.limits.remembered_max, config.checkpoint_records) = (1, 1));
    let txn = sim.commit(1, [1]);
    sim.step(coordinator, Input::Resolve { txn, outcome: Outcome::Abort, by: "anna".into() });
    sim.run_until_idle();
    let damage = Event::Damage { txn, node: NodeId(1), taken: Outcome::Commit, decided: Outcome::Abort };
    assert_eq!(sim.events.last(), Some(&damage));
    // The report outlives the outcome's eviction, and a restart.
    sim.commit(2, [1]);
    sim.run_until_idle();
    sim.step(coordinator, Input::NoSpace);
    sim.restart(coordinator);
    let view = sim.sites[&coordinator].machine.view().txn(txn).cloned().unwrap();
    assert_eq!((view.outcome, view.heuristic), (Some(Outcome::Abort), Some(Outcome::Commit)));
    assert_eq!(view.resolved_by, "anna");
    sim.step(coordinator, Input::Forget { txn });
    sim.restart(coordinator);
    assert_eq!((sim.phase(coordinator, txn), sim.settled), (None, vec![Ok(()), Ok(())]));
}

#[test]
fn a_participant_reports_its_doubt_once() {
    let mut sim = Simulation::new(2, |_| {});
    let txn = sim.commit(1, [1, 2]);
    sim.down.push(Address::coordinator(COORDINATOR));
    sim.run_until_idle();
    for _ in 0..5 {
        sim.pass(Nanos::from_secs(1));
    }
    assert_eq!(sim.events.iter().filter(|event| **event == Event::InDoubt { txn }).count(), 2);
}

#[test]
fn a_configured_heuristic_acts_after_its_inquiries() {
    let heuristic = Heuristic { inquiries: 3, outcome: Outcome::Commit };
    let mut sim = Simulation::new(2, |config| config.heuristic = Some(heuristic));
    let txn = sim.commit(1, [1, 2]);
    sim.down.push(Address::coordinator(COORDINATOR));
    sim.run_until_idle();
    for _ in 0..2 {
        sim.pass(Nanos::from_secs(1));
        assert_eq!(sim.at(1).done.get(&txn), None);
    }
    sim.pass(Nanos::from_secs(1));
    assert_eq!(sim.at(1).done.get(&txn), Some(&Outcome::Commit));
    let by = Bytes::new();
    assert!(sim.events.contains(&Event::Heuristic { txn, outcome: Outcome::Commit, by }));
}

#[test]
fn a_last_agent_decides_and_is_asked_again_by_a_coordinator_that_crashed() {
    let coordinator = Address::coordinator(COORDINATOR);
    let mut sim = Simulation::new(3, |config| config.two_phase.last_agent = true);
    let txn = sim.commit(1, [1, 2, 3]);
    // Up to the moment when the agent has decided and its response is lost.
    while sim.at(3).done.is_empty() {
        let (from, to, msg) = sim.wire.pop_front().unwrap();
        sim.step(to, Input::Message { from, msg });
    }
    sim.wire.clear();
    sim.restart(coordinator);
    sim.run_until_idle();
    for n in 1..=3 {
        assert_eq!(sim.at(n).done.get(&txn), Some(&Outcome::Commit));
    }
    assert_eq!(sim.replies.last(), Some(&(txn, Ok(Outcome::Commit))));
}

#[test]
fn limits_give_typed_errors_and_do_not_affect_other_transactions() {
    let mut sim = Simulation::new(3, |config| {
        config.limits.participants_max = 2;
        config.limits.request_bytes_max = 10;
        config.limits.transactions_max = 1;
    });
    let coordinator = Address::coordinator(COORDINATOR);
    sim.commit(1, [1, 2, 3]);
    sim.commit(2, []);
    sim.commit(3, [1, 1]);
    let txn = TxnId::new(COORDINATOR, 1, 4);
    let branches = vec![Branch { node: NodeId(1), body: Bytes::from(vec![0; 11]) }];
    sim.step(coordinator, Input::Commit(Request { txn, branches: branches.clone() }));
    let foreign = TxnId::new(NodeId(5), 1, 1);
    sim.step(coordinator, Input::Commit(Request { txn: foreign, branches }));
    sim.commit(5, [1, 2]);
    sim.commit(6, [1, 2]);
    let errors: Vec<_> = sim.replies.drain(..).map(|(_, result)| result.unwrap_err()).collect();
    assert_eq!(
        errors,
        [
            CommitError::TooManyParticipants { count: 3, count_max: 2 },
            CommitError::Empty,
            CommitError::Duplicate { node: NodeId(1) },
            CommitError::TooLarge { bytes: 11, bytes_max: 10 },
            CommitError::Foreign,
            CommitError::Busy { count_max: 1 },
        ]
    );
    sim.run_until_idle();
    assert_eq!(sim.replies, [(TxnId::new(COORDINATOR, 1, 5), Ok(Outcome::Commit))]);
}

/// Requests about ids of earlier boots have the same limits.
#[test]
fn requests_for_an_earlier_boot_are_bounded() {
    let coordinator = Address::coordinator(COORDINATOR);
    let mut sim = Simulation::new(2, |config| config.limits.transactions_max = 2);
    sim.restart(coordinator);
    for (seq, participants) in [(1, 1), (2, 1), (3, 1), (4, 0)] {
        let txn = TxnId::new(COORDINATOR, 1, seq);
        let branches = (1..=participants).map(|n| Branch { node: NodeId(n), body: "work".into() }).collect();
        sim.step(coordinator, Input::Commit(Request { txn, branches }));
    }
    let rejected = [Err(CommitError::Busy { count_max: 2 }), Err(CommitError::Empty)];
    assert_eq!(sim.replies.drain(..).map(|(_, result)| result).collect::<Vec<_>>(), rejected);
}

/// Redo data of in-doubt branches is bounded. A flush frees that of applied outcomes.
#[test]
fn redo_is_bounded_and_a_flush_frees_space() {
    let mut sim = Simulation::new(2, |config| {
        (config.limits.request_bytes_max, config.limits.redo_bytes_max) = (100, 100);
    });
    let ask = |sim: &mut Simulation, seq, bytes| {
        let branch = |n| Branch { node: NodeId(n), body: Bytes::from(vec![0; bytes]) };
        let request = Request { txn: TxnId::new(COORDINATOR, 1, seq), branches: vec![branch(1), branch(2)] };
        sim.step(Address::coordinator(COORDINATOR), Input::Commit(request));
        sim.run_until_idle();
        sim.replies.pop().map(|(_, result)| result)
    };
    let two = Address::participant(NodeId(2));
    for seq in 1..=20 {
        assert_eq!(ask(&mut sim, seq, 45), Some(Ok(Outcome::Commit)), "{seq}");
    }
    sim.down.push(two);
    assert_eq!(ask(&mut sim, 21, 50), None, "one of them has promised, and waits");
    assert_eq!(ask(&mut sim, 22, 50), None);
    assert_eq!(ask(&mut sim, 23, 50), Some(Ok(Outcome::Abort)), "no room at the one that is up");
    sim.down.clear();
    sim.run_until_idle();
    let outcomes: Vec<_> = sim.replies.drain(..).map(|(_, result)| result).collect();
    assert_eq!(outcomes, [Ok(Outcome::Commit), Ok(Outcome::Commit)]);
    assert_eq!(ask(&mut sim, 24, 50), Some(Ok(Outcome::Commit)));
}

#[test]
fn a_resource_that_hangs_lies_or_prepares_twice_costs_its_own_transaction_only() {
    let me = Address::participant(NodeId(1));
    let mut sim = Simulation::new(2, |_| ());
    let txn = sim.commit(1, [1, 2]);
    sim.run_until_idle();
    let never = TxnId::new(COORDINATOR, 1, 50);
    for stranger in [txn, never] {
        let answer = ResourceResponse::Prepared { txn: stranger, vote: Vote::Yes, redo: Bytes::new() };
        sim.step(me, Input::Resource(answer));
    }
    assert!(matches!(sim.events[..], [Event::Resource { txn, .. }] if txn == never), "{:?}", sim.events);
    assert_eq!(sim.at(1).done.get(&txn), Some(&Outcome::Commit));
    assert_eq!(sim.at(1).done.get(&never), Some(&Outcome::Abort), "an unrequested branch must be released");
}

#[test]
fn logs_are_checkpointed_and_replayed_to_the_same_state() {
    let mut sim = Simulation::new(2, |config| {
        config.checkpoint_records = 8;
        config.limits.remembered_max = 4;
    });
    for seq in 1..=100 {
        sim.commit(seq, [1, 2]);
        sim.run_until_idle();
    }
    for at in sim.sites.keys().copied().collect::<Vec<_>>() {
        let records = sim.sites[&at].log.len();
        assert!(records <= 60, "{at:?} keeps {records} records");
        let views = |sim: &Simulation| {
            let view = sim.sites[&at].machine.view();
            view.txns.iter().map(|v| (v.txn, v.outcome)).collect::<Vec<_>>()
        };
        let before = views(&sim);
        sim.restart(at);
        sim.run_until_idle();
        let after = views(&sim);
        assert!(before.iter().all(|line| after.contains(line)), "{at:?}: {before:?} became {after:?}");
    }
}

#[test]
fn a_corrupt_log_is_rejected_with_the_record_that_is_wrong() {
    let mut sim = Simulation::new(2, |_| ());
    sim.commit(1, [1, 2]);
    sim.run_until_idle();
    for at in sim.sites.keys().copied().collect::<Vec<_>>() {
        let Site { config, log, last, .. } = &sim.sites[&at];
        for index in 0..log.len() {
            let mut records = log.clone();
            records[index] = records[index].slice(..records[index].len() - 1);
            let from = Recovered { records, last_seq: *last, boot: 2 };
            let mut out = Effects::default();
            let result = TwoPhase::recover(at.role, Arc::clone(config), Nanos::ZERO, from, &mut out);
            assert!(result.unwrap_err().to_string().contains(&format!("record {index} ")));
        }
    }
}
