//! Model checking: explores every order of events in a small scope, on the production machines: one transaction, a
//! coordinator and two or three participants (Paxos Commit: three acceptors and two leaders as well), every vote, up to
//! two crashes, each with or without recovery; messages lost, delayed, duplicated and reordered at will. `state.rs`
//! defines scopes and equivalent orders, and each test states its bounds.
//!
//! `cargo test -p triune-txn --test model -- --nocapture` prints states, transitions and what was seen. The searches
//! run to an empty queue; one that reaches a limit fails. Unoptimised code (a `debug` directory) searches small bounds;
//! the full ones are searched with `--profile checked` or `--release`.
//! `TRIUNE_MODEL_BOUNDS=participants,crashes,recoveries,attempts` selects others, `TRIUNE_MODEL_PROGRESS=1` shows each
//! depth.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    missing_docs,
    unreachable_pub,
    reason = "a test: a panic is its way to fail, and it has no readers outside"
)]

mod state;

use std::sync::Arc;
use std::time::Instant;

use triune_sim::explore::{Counterexample, Ended, Explorer};
use triune_transport::NodeId;
use triune_txn::commit::{Address, Base, Config, PaxosOptions, Presumption, Protocol, Role, TwoPhaseOptions, Vote};
use triune_txn::{e3pc, paxos_commit, three_phase, two_phase};

use state::{COORDINATOR, Info, Network, Progress, Scope, alive, live_participants, participant, roots};

/// How far a search goes.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    participants: u8,
    crashes: u8,
    /// Crashes that a site comes back from.
    recoveries: u8,
    /// Recovery coordinators, ballots above the first.
    attempts: u32,
}

const fn bounds(participants: u8, crashes: u8, recoveries: u8, attempts: u32) -> Bounds {
    Bounds { participants, crashes, recoveries, attempts }
}

/// The full bounds where code is optimised, the small ones where it is not: by the profile's directory.
fn in_full_or(full: &[Bounds], small: &[Bounds]) -> Vec<Bounds> {
    if let Ok(given) = std::env::var("TRIUNE_MODEL_BOUNDS") {
        let given: Vec<u8> =
            given.split(',').map(|n| n.parse().expect("participants,crashes,recoveries,attempts")).collect();
        return vec![bounds(given[0], given[1], given[2], u32::from(given[3]))];
    }
    let exe = std::env::current_exe().unwrap();
    let is_debug = exe.components().any(|part| part.as_os_str() == "debug");
    if is_debug { small.to_vec() } else { full.to_vec() }
}

fn config(node: NodeId) -> Config {
    Config { vote_attempts: 1, checkpoint_records: 1_000, ..Config::new(node) }
}

fn coordinator_and_participants(count: u8, config: impl Fn(NodeId) -> Config) -> Vec<(Address, Arc<Config>)> {
    let participants = (1..=count).map(|n| Address::participant(participant(n)));
    let addresses = std::iter::once(Address::coordinator(COORDINATOR)).chain(participants);
    addresses.map(|address| (address, Arc::new(config(address.node)))).collect()
}

/// Participants are symmetric, so only the number of no votes matters.
fn yes_and_no(count: usize) -> Vec<Vec<Vote>> {
    let vote = |n, noes| if n < noes { Vote::No } else { Vote::Yes };
    (0..=count).map(|noes| (0..count).map(|n| vote(n, noes)).collect()).collect()
}

/// Every choice of `count` votes, without order.
fn multisets(of: &[Vote], count: usize) -> Vec<Vec<Vote>> {
    let mut all: Vec<Vec<Vote>> = vec![Vec::new()];
    for _ in 0..count {
        let longer = |votes: &Vec<Vote>| {
            let votes = votes.clone();
            let next = of.iter().filter(move |vote| votes.last().is_none_or(|last| last <= *vote)).copied();
            next.collect::<Vec<_>>()
        };
        let append = |votes: &Vec<Vote>| {
            let next = longer(votes);
            next.into_iter().map(|vote| votes.iter().copied().chain([vote]).collect()).collect::<Vec<Vec<Vote>>>()
        };
        all = all.iter().flat_map(append).collect();
    }
    all
}

/// Eager steps can run in any order, so equal fingerprints imply equal successors only without them.
fn explorer(is_plain: bool) -> Explorer {
    let twins_every = if is_plain { 50 } else { 0 };
    Explorer { states_max: 120_000_000, bytes_max: 9 << 30, graph: false, twins_every }
}

/// Searches, prints, and returns the first violation, if any. `sometimes` must have happened.
fn search<P: Protocol>(
    name: &str,
    bounds: Bounds,
    scope: Scope<P>,
    sometimes: &[&'static str],
) -> Option<Counterexample> {
    let began = Instant::now();
    let is_plain = scope.is_plain;
    let roots = roots(scope);
    let watch = |stats: &triune_sim::explore::Explored| {
        if std::env::var_os("TRIUNE_MODEL_PROGRESS").is_some() {
            println!("  depth {}: {} states, {:?}", stats.depth, stats.states, roots[0].stats());
        }
    };
    let explored = explorer(is_plain).run_watched(roots.clone(), watch);
    let Bounds { participants, crashes, recoveries, attempts } = bounds;
    println!("{name}: {participants} participants, {crashes} crashes, {recoveries} recoveries, {attempts} attempts");
    println!("  {}", explored.line(began.elapsed()));
    let (sites, steps, letters, fair) = roots[0].stats();
    let seen = roots[0].seen();
    println!("  {sites} different sites, {steps} different steps, {letters} messages, {fair} steps without failures");
    println!(
        "  sometimes: {}",
        seen.iter().map(|(what, count)| format!("{what} {count}")).collect::<Vec<_>>().join(", ")
    );
    match explored.ended {
        Ended::Violated(found) => return Some(found),
        Ended::Exhausted => {}
        Ended::Limit { .. } => panic!("{name}: the queue was not exhausted"),
    }
    roots[0].check_ignored();
    for what in sometimes {
        assert!(seen.contains_key(what), "{name}: never happened: {what}");
    }
    None
}

fn must_hold<P: Protocol>(name: &str, bounds: Bounds, scope: Scope<P>, sometimes: &[&'static str]) {
    if let Some(found) = search(name, bounds, scope, sometimes) {
        panic!("{name}: {found}");
    }
}

/// 2PC blocks exactly when the coordinator is down and no live participant knows the outcome or has yet to vote.
fn two_phase_progress(infos: &[Info]) -> Progress {
    let helps = |info: &Info| info.knows.is_some() || info.has_yet_to_vote;
    if alive(infos, Role::Coordinator) > 0 || live_participants(infos).any(helps) {
        Progress::MustDecide
    } else if live_participants(infos).any(|info| info.is_in_doubt) {
        Progress::MustBlock
    } else {
        Progress::Any
    }
}

fn two_phase_scope(bounds: Bounds, options: TwoPhaseOptions) -> Scope<two_phase::TwoPhase> {
    let config = |node| Config { two_phase: options.clone(), ..config(node) };
    Scope {
        sites: coordinator_and_participants(bounds.participants, config),
        votes: yes_and_no(usize::from(bounds.participants)),
        crashes: bounds.crashes,
        recoveries: bounds.recoveries,
        network: Network::Forever,
        is_symmetric: true,
        attempt_of: |_, _| None,
        attempts: 0,
        adds_up: |msg| matches!(msg, two_phase::Msg::Vote { vote: Vote::Yes, .. } | two_phase::Msg::Ack { .. }),
        is_inquiry: |msg| matches!(msg, two_phase::Msg::Inquire { .. }),
        is_relevant: |msg, to| {
            let says_nothing = matches!(
                msg,
                two_phase::Msg::Answer { answer: two_phase::TxnStatus::Undecided | two_phase::TxnStatus::Unknown, .. }
            );
            !(says_nothing && to == Role::Participant)
        },
        progress: two_phase_progress,
        is_plain: false,
    }
}

#[test]
fn two_phase_commit_is_atomic_and_blocks_exactly_where_it_must() {
    for bounds in in_full_or(&[bounds(3, 2, 2, 0)], &[bounds(3, 1, 1, 0)]) {
        for presumption in [Presumption::Abort, Presumption::Nothing, Presumption::Commit] {
            let options = TwoPhaseOptions { presumption, ..TwoPhaseOptions::default() };
            let name = format!("2PC, presumed {presumption:?}");
            must_hold(&name, bounds, two_phase_scope(bounds, options), &["commit", "abort", "blocked"]);
        }
    }
}

/// A read-only voter never knows the outcome, so blocking is not checked here. Fully read-only transactions are
/// skipped, because a crash may harmlessly change their outcome.
#[test]
fn read_only_votes_one_phase_and_last_agent_are_atomic() {
    for bounds in in_full_or(&[bounds(3, 2, 2, 0)], &[bounds(3, 1, 1, 0)]) {
        for presumption in [Presumption::Abort, Presumption::Nothing, Presumption::Commit] {
            let options = TwoPhaseOptions { presumption, ..TwoPhaseOptions::default() };
            let scope = Scope { progress: |_| Progress::Any, ..two_phase_scope(bounds, options.clone()) };
            let votes = multisets(&[Vote::No, Vote::ReadOnly, Vote::Yes], 3);
            let votes = votes
                .into_iter()
                .filter(|votes| votes.contains(&Vote::ReadOnly) && votes.iter().any(|vote| *vote != Vote::ReadOnly));
            let votes = votes.collect();
            let name = format!("2PC, presumed {presumption:?}, read-only votes");
            must_hold(&name, bounds, Scope { votes, ..scope }, &["commit", "abort"]);

            let lone = Bounds { participants: 1, ..bounds };
            let scope = Scope { progress: |_| Progress::Any, ..two_phase_scope(lone, options.clone()) };
            let name = format!("2PC, presumed {presumption:?}, one phase");
            must_hold(&name, lone, scope, &["commit", "abort"]);

            // The agent is the last participant: its position matters, so participants are not symmetric.
            let options = TwoPhaseOptions { last_agent: true, ..options };
            let scope = Scope { progress: |_| Progress::Any, ..two_phase_scope(bounds, options) };
            let votes =
                (0..8_u8).map(|no| (0..3).map(|n| if no & 1 << n == 0 { Vote::Yes } else { Vote::No }).collect());
            let scope = Scope { votes: votes.collect(), is_symmetric: false, ..scope };
            let name = format!("2PC, presumed {presumption:?}, last agent");
            must_hold(&name, bounds, scope, &["commit", "abort"]);
        }
    }
}

fn three_phase_scope(bounds: Bounds) -> Scope<three_phase::ThreePhase> {
    Scope {
        sites: coordinator_and_participants(bounds.participants, config),
        votes: yes_and_no(usize::from(bounds.participants)),
        crashes: bounds.crashes,
        recoveries: bounds.recoveries,
        network: Network::Reliable,
        is_symmetric: false,
        attempt_of: |msg, _| match msg {
            three_phase::Msg::StateReq { rank, .. } => Some(u64::from(rank.0)),
            _ => None,
        },
        attempts: 64,
        adds_up: |msg| {
            use three_phase::Msg;
            let heard =
                matches!(msg, Msg::Voted { .. } | Msg::PreCommitted { .. } | Msg::Report { has_crashed: false, .. });
            heard || matches!(msg, Msg::Base(Base::Done { .. }))
        },
        is_inquiry: |_| false,
        is_relevant: |msg, _| !matches!(msg, three_phase::Msg::Base(Base::Forgotten { .. })),
        progress: |infos| {
            let never_crashed = live_participants(infos).any(|info| !info.has_crashed);
            if never_crashed { Progress::MustDecide } else { Progress::Any }
        },
        is_plain: false,
    }
}

#[test]
fn three_phase_commit_holds_where_sites_only_stop() {
    for bounds in in_full_or(&[bounds(3, 1, 1, 64), bounds(3, 2, 0, 64)], &[bounds(2, 1, 1, 64), bounds(3, 2, 0, 64)]) {
        must_hold("3PC, fail-stop", bounds, three_phase_scope(bounds), &["commit", "abort", "crash"]);
    }
}

/// Loss, delay and early timeouts mix outcomes. That a partition does is replayed, step by step, by
/// `a_partition_mixes_outcomes` in `paper_three_phase.rs`.
#[test]
fn three_phase_commit_mixes_outcomes_where_messages_are_late() {
    let bounds = bounds(3, 0, 0, 2);
    let votes = vec![vec![Vote::Yes; 3]];
    let scope = three_phase_scope(bounds);
    let scope = Scope { votes, network: Network::Forever, attempts: 2, progress: |_| Progress::Any, ..scope };
    // Deliver messages one by one, so that the shortest trace is complete.
    let scope = Scope { is_plain: true, ..scope };
    let found = search("3PC, loss and early timeouts", bounds, scope, &[]).expect("3PC is not safe there");
    println!("the shortest way to a mixed outcome: {found}");
    assert!(found.message.starts_with("mixed"), "{found}");
}

fn e3pc_scope(bounds: Bounds) -> Scope<e3pc::E3pc> {
    Scope::<e3pc::E3pc> {
        sites: coordinator_and_participants(bounds.participants, config),
        votes: yes_and_no(usize::from(bounds.participants)),
        crashes: bounds.crashes,
        recoveries: bounds.recoveries,
        network: Network::Forever,
        is_symmetric: true,
        attempt_of: |msg, from| match msg {
            e3pc::Msg::Elect { attempt, .. } => Some(from.node.0.rotate_left(32) ^ u64::from(attempt.0)),
            _ => None,
        },
        attempts: bounds.attempts,
        adds_up: |msg| {
            matches!(msg, e3pc::Msg::Voted { .. } | e3pc::Msg::Moved { .. } | e3pc::Msg::Base(Base::Done { .. }))
        },
        is_inquiry: |msg| matches!(msg, e3pc::Msg::Base(Base::Inquire { .. })),
        is_relevant: |msg, _| !matches!(msg, e3pc::Msg::Base(Base::Forgotten { .. })),
        progress: |infos| {
            let sites = alive(infos, Role::Coordinator) + alive(infos, Role::Participant);
            if sites > infos.len() / 2 { Progress::MustDecide } else { Progress::Any }
        },
        is_plain: false,
    }
}

#[test]
fn e3pc_is_atomic_and_a_connected_quorum_decides() {
    let full = [bounds(3, 0, 0, 2), bounds(3, 2, 2, 1), bounds(2, 1, 1, 2)];
    for bounds in in_full_or(&full, &[bounds(2, 1, 1, 1)]) {
        must_hold("E3PC", bounds, e3pc_scope(bounds), &["commit", "abort"]);
    }
}

fn paxos_scope(bounds: Bounds, faster: bool) -> Scope<paxos_commit::PaxosCommit> {
    let acceptors: Vec<NodeId> = (21..=23).map(NodeId).collect();
    let leaders: Vec<NodeId> = (31..=32).map(NodeId).collect();
    let paxos = PaxosOptions { acceptors: acceptors.clone(), leaders: leaders.clone(), faster, reserve: 1 };
    let config = |node| Config { paxos: paxos.clone(), ..config(node) };
    let mut sites = coordinator_and_participants(bounds.participants, config);
    let others = acceptors.iter().map(|n| Address::acceptor(*n)).chain(leaders.iter().map(|n| Address::leader(*n)));
    sites.extend(others.map(|address| (address, Arc::new(config(address.node)))));
    Scope {
        sites,
        votes: yes_and_no(usize::from(bounds.participants)),
        crashes: bounds.crashes,
        recoveries: bounds.recoveries,
        network: Network::Forever,
        is_symmetric: true,
        attempt_of: |msg, _| match msg {
            paxos_commit::Msg::Phase1a { ballot, .. } => {
                Some(u64::from(ballot.round) << 32 | ballot.boot << 16 | ballot.leader.0)
            }
            _ => None,
        },
        attempts: bounds.attempts,
        adds_up: |msg| {
            use paxos_commit::Msg;
            matches!(
                msg,
                Msg::Accepted { .. } | Msg::Phase2b { .. } | Msg::Resolve { .. } | Msg::Base(Base::Done { .. })
            )
        },
        is_inquiry: |msg| {
            use paxos_commit::Msg;
            matches!(msg, Msg::Prepared { .. } | Msg::Resolve { .. } | Msg::Base(Base::Inquire { .. }))
        },
        is_relevant: |_, _| true,
        progress: |infos| {
            if alive(infos, Role::Acceptor) >= 2 && alive(infos, Role::Leader) >= 1 {
                Progress::MustDecide
            } else {
                Progress::Any
            }
        },
        is_plain: false,
    }
}

#[test]
fn paxos_commit_is_atomic_and_a_quorum_of_acceptors_decides() {
    for bounds in in_full_or(&[bounds(3, 0, 0, 2), bounds(2, 2, 0, 1)], &[bounds(2, 0, 0, 1)]) {
        must_hold("Paxos Commit", bounds, paxos_scope(bounds, false), &["commit", "abort"]);
    }
}

#[test]
fn faster_paxos_commit_is_atomic_and_a_quorum_of_acceptors_decides() {
    for bounds in in_full_or(&[bounds(3, 0, 0, 2), bounds(2, 2, 0, 1)], &[bounds(2, 0, 0, 1)]) {
        must_hold("Paxos Commit, faster", bounds, paxos_scope(bounds, true), &["commit", "abort"]);
    }
}

/// States with one fingerprint have the same successors, so omitted state and symmetry hide nothing. Eager steps are
/// off.
#[test]
fn names_hide_nothing() {
    let once = bounds(2, 1, 1, 1);
    for presumption in [Presumption::Abort, Presumption::Commit] {
        let scope = two_phase_scope(once, TwoPhaseOptions { presumption, ..TwoPhaseOptions::default() });
        must_hold("2PC, plain", once, Scope { is_plain: true, ..scope }, &[]);
    }
    must_hold("3PC, plain", once, Scope { is_plain: true, attempts: 64, ..three_phase_scope(once) }, &[]);
    for never in in_full_or(&[bounds(2, 0, 0, 1)], &[]) {
        must_hold("E3PC, plain", never, Scope { is_plain: true, ..e3pc_scope(never) }, &[]);
    }
}

/// Injected bugs, each in the protocols and bounds that show it.
#[cfg(feature = "mutants")]
mod mutants {
    use triune_txn::commit::Mutant;

    use super::*;

    fn with<P: Protocol>(mutant: Mutant, scope: Scope<P>) -> Scope<P> {
        let with = |(address, config): (Address, Arc<Config>)| {
            (address, Arc::new(Config { mutant: Some(mutant), ..(*config).clone() }))
        };
        Scope { sites: scope.sites.into_iter().map(with).collect(), ..scope }
    }

    /// The length of the shortest trace that exposes the mutant.
    fn killed<P: Protocol>(name: &str, mutant: Mutant, scope: Scope<P>) -> bool {
        let explored = explorer(false).run(roots(with(mutant, scope)));
        match &explored.ended {
            Ended::Violated(found) => {
                println!("{mutant:?} in {name}: killed after {} actions: {}", found.trace.len(), found.message);
            }
            _ => println!("{mutant:?} in {name}: survives {} states", explored.states),
        }
        !explored.is_exhausted()
    }

    #[test]
    fn known_bugs_of_two_phase_commit_are_found() {
        for mutant in IN_TWO_PHASE {
            let killed = [Presumption::Abort, Presumption::Nothing, Presumption::Commit].map(|presumption| {
                let options = TwoPhaseOptions { presumption, ..TwoPhaseOptions::default() };
                let name = format!("2PC, presumed {presumption:?}");
                killed(&name, mutant, two_phase_scope(bounds(2, 2, 2, 0), options))
            });
            assert!(killed.contains(&true), "{mutant:?} survives");
        }
    }

    #[test]
    fn known_bugs_of_e3pc_are_found() {
        for mutant in Mutant::ALL {
            let killed = killed("E3PC", mutant, e3pc_scope(bounds(2, 1, 1, 1)));
            assert!(killed || !IN_E3PC.contains(&mutant), "{mutant:?} survives");
        }
    }

    #[test]
    fn known_bugs_of_paxos_commit_are_found() {
        for mutant in IN_PAXOS_COMMIT {
            let killed = killed("Paxos Commit", mutant, paxos_scope(bounds(2, 0, 0, 1), false));
            assert!(killed, "{mutant:?} survives");
        }
    }

    /// The others need two transactions, a checkpoint, or acceptors: the seeded simulation finds them.
    const IN_TWO_PHASE: [Mutant; 8] = [
        Mutant::DecisionBeforeDurable,
        Mutant::PresumptionReversed,
        Mutant::LatePrepareJoins,
        Mutant::VoteChangedAfterTimeout,
        Mutant::VoteBeforeDurable,
        Mutant::RejectionNotForced,
        Mutant::ForgottenBeforeAcks,
        Mutant::VoteCountedTwice,
    ];

    /// Forgetting early is harmless here, because a quorum knows the outcome.
    const IN_E3PC: [Mutant; 7] = [
        Mutant::DecisionBeforeDurable,
        Mutant::PresumptionReversed,
        Mutant::LatePrepareJoins,
        Mutant::VoteChangedAfterTimeout,
        Mutant::VoteBeforeDurable,
        Mutant::RejectionNotForced,
        Mutant::VoteCountedTwice,
    ];
    const IN_PAXOS_COMMIT: [Mutant; 2] = [Mutant::PresumptionReversed, Mutant::VoteChangedAfterTimeout];
}
