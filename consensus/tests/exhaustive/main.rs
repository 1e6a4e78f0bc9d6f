//! Exhaustive model checking of the production replicas in small scopes.
//!
//! `TRIUNE_SCOPE_CHANGES`, `…_ELECTIONS`, `…_PROPOSALS`, `…_CRASHES`, `…_WINDOW`, `…_COPIES`, `…_DROPS` and `…_BREAKS`
//! change the scope, `TRIUNE_SCOPE_WATCH` prints every level, `TRIUNE_SCOPE_STATES` bounds the states of each.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    missing_docs,
    unreachable_pub,
    reason = "tests"
)]
#![cfg(all(feature = "raft", feature = "check"))]

mod cluster;
mod explored;
mod member;
mod network;
#[cfg(feature = "paxos")]
mod paxos;
mod raft;
mod scope;
#[cfg(feature = "paxos")]
mod synod;
#[cfg(feature = "zab")]
mod zab;

use std::time::Instant;

use cluster::Cluster;
use explored::Explored;
use scope::{Budget, Clock, Scope};
use triune_consensus::raft::Raft;
use triune_consensus::{ConfigChange, ReadMode, StateHash};
use triune_sim::explore::{Explored as Outcome, Explorer};
use triune_transport::NodeId;

/// Combines several fingerprints.
fn fold(parts: impl IntoIterator<Item = u128>) -> u128 {
    let mut hash = StateHash::new(None);
    for part in parts {
        hash.number(part as u64);
        hash.number((part >> 64) as u64);
    }
    hash.finish()
}

fn env(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn search<S: Explored>(name: &str, roots: impl IntoIterator<Item = Cluster<S>>) -> Outcome {
    let started = Instant::now();
    let states_max = env("TRIUNE_SCOPE_STATES", 20_000_000);
    let explorer = Explorer { states_max, bytes_max: 4 << 30, ..Explorer::default() };
    let watched = std::env::var_os("TRIUNE_SCOPE_WATCH").is_some();
    let explored = explorer.run_watched(roots, |so_far| {
        if watched {
            println!("  {}", so_far.line(started.elapsed()));
        }
    });
    println!("{}, {name}: {}\n  {}", S::NAME, explored.line(started.elapsed()), explored.counters);
    explored
}

fn proved<S: Explored>(name: &str, roots: impl IntoIterator<Item = Cluster<S>>, sometimes: &[&'static str]) {
    let explored = search(name, roots);
    assert!(explored.is_exhausted(), "{name}: {explored}");
    explored.counters.require(sometimes).unwrap();
}

/// A member that may crash, as a follower and as the leader.
fn led<S: Explored>(scope: &Scope) -> [Cluster<S>; 2] {
    let crashing = scope.crashing.expect("somebody may crash");
    [Cluster::led_by(scope.clone(), NodeId(1)), Cluster::led_by(scope.clone(), crashing)]
}

/// The losses of a link with sessions, apart from crashes: single messages and, in manual runs, whole sessions. A
/// network without sessions can lose any message anyway.
fn losses<S: Explored>(budget: Budget) -> Budget {
    let (breaks, drops) = (env("TRIUNE_SCOPE_BREAKS", 0) as u8, env("TRIUNE_SCOPE_DROPS", 1) as u8);
    if S::NEEDS_SESSIONS { Budget { breaks, drops, ..budget } } else { budget }
}

/// From a leader whose log is fully replicated: one leader change, two commands, one crash, drops and repetitions. A
/// link carries one message, the newest: it may be lost, late, and duplicated; or it has sessions.
fn scope_s<S: Explored>() -> Scope {
    let (proposals, crashes) = (env("TRIUNE_SCOPE_PROPOSALS", 2) as u8, env("TRIUNE_SCOPE_CRASHES", 1) as u8);
    let budget = losses::<S>(Budget { elections: 1, proposals, crashes, ..Budget::default() });
    let window = env("TRIUNE_SCOPE_WINDOW", 1) as usize;
    let copies = env("TRIUNE_SCOPE_COPIES", 1) == 1;
    Scope { crashing: Some(NodeId(3)), window, copies, ..Scope::new(3, budget) }
}

/// As scope S, with two leader changes and three commands. Run manually; it takes hours.
fn scope_l<S: Explored>() -> Scope {
    let scope = scope_s::<S>();
    Scope { budget: Budget { elections: 2, proposals: 3, ..scope.budget }, shares: true, ..scope }
}

/// From an empty cluster: two elections that may run concurrently, every order and repetition of every message.
fn elections() -> Scope {
    let budget = Budget { elections: 2, ..Budget::default() };
    Scope { crashing: Some(NodeId(3)), ..Scope::new(3, budget) }
}

/// Starting with a leader: one command and two election timeouts. A candidate with an older log may receive the newer
/// one, and either replica may campaign next.
fn pulls() -> Scope {
    let budget = Budget { elections: 2, proposals: 1, ..Budget::default() };
    Scope { pulls: true, window: 1, copies: false, shares: true, ..Scope::new(3, budget) }
}

/// The same, and one crash.
fn pulls_and_a_crash() -> Scope {
    let scope = pulls();
    Scope { crashing: Some(NodeId(3)), budget: Budget { crashes: 1, ..scope.budget }, ..scope }
}

/// Events that must occur in a membership scope.
const CHANGED: [&str; 4] = ["elections won", "commits", "changes completed", "crashes that lost writes"];

/// Starting with a leader: a number of these changes, and one crash. The leader changes when it removes itself, or by
/// election timeouts. A link carries one message, once.
///
/// Exhausted: any two changes where any member may be removed; any three of add, promote and remove of one voter, the
/// leader or another. Not within minutes: one with a timeout, which the simulator searches at random.
fn membership(changes: u8, elections: u8, removed: impl IntoIterator<Item = u64>) -> Scope {
    membership_of(3, changes, elections, removed)
}

/// The same from this many voters; the last may crash.
fn membership_of(voters: u64, changes: u8, elections: u8, removed: impl IntoIterator<Item = u64>) -> Scope {
    let budget = Budget { elections, changes, crashes: 1, ..Budget::default() };
    let new = NodeId(voters + 1);
    let removals = removed.into_iter().map(|node| ConfigChange::Remove(NodeId(node)));
    let changes = [ConfigChange::AddLearner(new), ConfigChange::Promote(new)].into_iter().chain(removals).collect();
    let crashing = Some(NodeId(voters));
    Scope { spares: 1, changes, crashing, window: 1, copies: false, shares: true, ..Scope::new(voters, budget) }
}

/// From an empty cluster: one election, one command, one crash, writes that complete late; a link remembers two
/// messages.
fn first_term() -> Scope {
    let budget = Budget { elections: 1, proposals: 1, crashes: 1, ..Budget::default() };
    Scope { crashing: Some(NodeId(3)), slow: true, window: 2, ..Scope::new(3, budget) }
}

/// Starting with a leader under a lease: two false crash hints, one renewal of the lease and one campaign, before or
/// after the lease expires. No election timeout passes, so only the hints can cause an election.
fn crash_hints() -> Scope {
    let budget = Budget { hints: 2, advances: 2, beats: 1, elections: 1, ..Budget::default() };
    Scope {
        clock: Clock::Shared,
        read: ReadMode::Lease,
        pre_votes: true,
        heartbeats: true,
        rejections: false,
        copies: false,
        ..Scope::new(3, budget)
    }
}

/// Events that must occur in the scope with crash hints.
const FAILED_OVER: [&str; 2] = ["crash hints under a lease", "elections won"];

/// Events that must occur in scope S.
const CHANGED_LEADERS: [&str; 5] =
    ["elections won", "commits", "truncations", "crashes that lost writes", "entries read back"];

#[test]
fn one_election_one_command_one_crash() {
    let sometimes = ["elections won", "commits", "crashes that lost writes", "entries read back"];
    proved("first term", [Cluster::<Raft>::new(first_term())], &sometimes);
}

#[test]
#[ignore = "minutes, in the sim profile"]
fn one_leader_change_two_commands_one_crash() {
    proved("scope S", led::<Raft>(&scope_s::<Raft>()), &CHANGED_LEADERS);
}

#[test]
#[ignore = "manual: hours"]
fn by_hand_two_leader_changes_three_commands_one_crash() {
    proved("scope L", led::<Raft>(&scope_l::<Raft>()), &CHANGED_LEADERS);
}

/// The pull rule (architecture, section 4).
#[test]
#[ignore = "half a minute, in the sim profile"]
fn a_candidate_with_an_older_log_takes_the_newer() {
    let sometimes = ["elections won", "commits", "logs pulled", "truncations"];
    proved("pulls", [Cluster::<Raft>::led_by(pulls(), NodeId(1))], &sometimes);
}

#[test]
#[ignore = "manual: not measured yet"]
fn by_hand_a_candidate_with_an_older_log_takes_the_newer_one_crash() {
    let sometimes = ["elections won", "commits", "logs pulled", "truncations", "crashes that lost writes"];
    proved("pulls and a crash", led::<Raft>(&pulls_and_a_crash()), &sometimes);
}

#[test]
#[ignore = "long; run it in the sim profile"]
fn a_false_crash_hint_elects_no_leader_during_a_lease() {
    proved("crash hints", [Cluster::<Raft>::leased(crash_hints())], &FAILED_OVER);
}

#[test]
fn two_elections_with_every_order_of_messages() {
    proved("elections", [Cluster::<Raft>::new(elections())], &["elections won", "commits", "truncations"]);
}

#[test]
#[ignore = "minutes, in the sim profile"]
fn any_two_changes_of_the_membership_one_crash() {
    let scope = membership(2, env("TRIUNE_SCOPE_ELECTIONS", 0) as u8, 1..=4);
    proved("membership, two changes", led::<Raft>(&scope), &CHANGED);
}

#[test]
#[ignore = "minutes, in the sim profile"]
fn any_sequence_of_add_promote_and_remove_one_crash() {
    let scope = membership(env("TRIUNE_SCOPE_CHANGES", 3) as u8, env("TRIUNE_SCOPE_ELECTIONS", 0) as u8, [1]);
    proved("membership, three changes", led::<Raft>(&scope), &CHANGED);
}

#[cfg(feature = "paxos")]
mod multi_paxos {
    use triune_consensus::paxos::Paxos;

    use super::*;

    /// Scope S. A leader that is rejected outbids, which is one more leader change than the scope has.
    pub(crate) fn scope_s() -> Scope {
        Scope {
            rejections: false,
            copies: env("TRIUNE_SCOPE_COPIES", 0) == 1,
            shares: true,
            ..super::scope_s::<Paxos>()
        }
    }

    #[test]
    fn one_election_one_command_one_crash() {
        let sometimes = ["elections won", "commits", "crashes that lost writes"];
        proved("first ballot", [Cluster::<Paxos>::new(first_term())], &sometimes);
    }

    #[test]
    #[ignore = "minutes, in the sim profile"]
    fn one_leader_change_two_commands_one_crash() {
        proved("scope S", led::<Paxos>(&scope_s()), &CHANGED_LEADERS);
    }

    #[test]
    #[ignore = "minutes, in the sim profile"]
    fn any_change_of_the_membership_one_crash() {
        let scope = membership(1, env("TRIUNE_SCOPE_ELECTIONS", 0) as u8, 1..=4);
        proved("membership, one change", led::<Paxos>(&scope), &CHANGED);
    }

    #[test]
    #[ignore = "minutes, in the sim profile"]
    fn any_sequence_of_add_promote_and_remove_from_two_voters_one_crash() {
        let scope = membership_of(2, env("TRIUNE_SCOPE_CHANGES", 3) as u8, env("TRIUNE_SCOPE_ELECTIONS", 0) as u8, [1]);
        proved("membership from two voters", led::<Paxos>(&scope), &CHANGED);
    }

    #[test]
    #[ignore = "minutes, in the sim profile"]
    fn any_change_from_two_voters_one_leader_change_one_crash() {
        let scope = membership_of(2, 1, env("TRIUNE_SCOPE_ELECTIONS", 1) as u8, 1..=3);
        proved("membership from two voters, a leader change", led::<Paxos>(&scope), &CHANGED);
    }

    #[test]
    #[ignore = "long; run it in the sim profile"]
    fn a_false_crash_hint_elects_no_leader_during_a_lease() {
        proved("crash hints", [Cluster::<Paxos>::leased(crash_hints())], &FAILED_OVER);
    }

    #[test]
    #[ignore = "manual: minutes"]
    fn by_hand_two_elections_with_every_order_of_messages() {
        proved("elections", [Cluster::<Paxos>::new(elections())], &["elections won"]);
    }

    #[test]
    #[ignore = "manual: hours"]
    fn by_hand_any_two_changes_of_the_membership_one_crash() {
        let scope = membership(2, env("TRIUNE_SCOPE_ELECTIONS", 0) as u8, 1..=4);
        proved("membership, two changes", led::<Paxos>(&scope), &CHANGED);
    }

    #[test]
    #[ignore = "manual: hours"]
    fn by_hand_two_leader_changes_three_commands_one_crash() {
        proved("scope L", led::<Paxos>(&scope_l::<Paxos>()), &CHANGED_LEADERS);
    }
}

#[cfg(feature = "zab")]
mod zab_scopes {
    use triune_consensus::zab::Zab;

    use super::*;

    /// Scope S with a smaller budget.
    pub(crate) fn less(proposals: u8, drops: u8) -> Scope {
        let scope = scope_s::<Zab>();
        Scope { budget: Budget { proposals, drops, ..scope.budget }, ..scope }
    }

    /// A removed leader waits for confirmation in ping replies, which this scope does not have.
    const CHANGED_WITHOUT_ELECTION: [&str; 3] = ["commits", "changes completed", "crashes that lost writes"];

    /// A learner learns of its leader by a ping, so it is brought in, and can be promoted, only where the leader's
    /// timer fires.
    fn with_a_ping(scope: Scope) -> Scope {
        Scope { heartbeats: true, budget: Budget { beats: 1, ..scope.budget }, ..scope }
    }

    #[test]
    #[ignore = "a minute, in the sim profile"]
    fn one_election_one_command_one_crash() {
        let sometimes = ["elections won", "commits", "crashes that lost writes"];
        proved("first epoch", [Cluster::<Zab>::new(first_term())], &sometimes);
    }

    #[test]
    #[ignore = "manual: minutes"]
    fn by_hand_one_leader_change_two_commands_one_crash() {
        proved("scope S, nothing rejected", led::<Zab>(&less(2, 0)), &CHANGED_LEADERS);
    }

    #[test]
    #[ignore = "minutes, in the sim profile"]
    fn one_leader_change_one_command_one_crash_one_message_rejected() {
        let sometimes = ["messages rejected"].into_iter().chain(CHANGED_LEADERS);
        proved("scope S, one command", led::<Zab>(&less(1, 1)), &sometimes.collect::<Vec<_>>());
    }

    #[test]
    #[ignore = "manual: many minutes"]
    fn by_hand_one_leader_change_two_commands_one_crash_one_message_rejected() {
        proved("scope S", led::<Zab>(&scope_s::<Zab>()), &CHANGED_LEADERS);
    }

    #[test]
    #[ignore = "a minute, in the sim profile"]
    fn two_elections_with_every_order_of_messages() {
        proved("elections", [Cluster::<Zab>::new(elections())], &["elections won"]);
    }

    #[test]
    #[ignore = "a minute, in the sim profile"]
    fn any_two_changes_of_the_membership_one_crash() {
        let scope = membership(2, env("TRIUNE_SCOPE_ELECTIONS", 0) as u8, 1..=4);
        proved("membership, two changes", led::<Zab>(&scope), &CHANGED_WITHOUT_ELECTION);
    }

    #[test]
    #[ignore = "a minute, in the sim profile"]
    fn any_sequence_of_add_promote_and_remove_one_crash() {
        let scope = membership(env("TRIUNE_SCOPE_CHANGES", 3) as u8, env("TRIUNE_SCOPE_ELECTIONS", 0) as u8, [1]);
        proved("membership, three changes", led::<Zab>(&scope), &CHANGED_WITHOUT_ELECTION);
    }

    #[test]
    #[ignore = "long; run it in the sim profile"]
    fn a_false_crash_hint_elects_no_leader_during_a_lease() {
        proved("crash hints", [Cluster::<Zab>::leased(crash_hints())], &FAILED_OVER);
    }

    #[test]
    #[ignore = "manual: many minutes, not yet run to the end"]
    fn by_hand_any_sequence_of_changes_with_the_learner_brought_in() {
        let scope = with_a_ping(membership(env("TRIUNE_SCOPE_CHANGES", 2) as u8, 0, [1]));
        let sometimes = ["promotions"].into_iter().chain(CHANGED);
        proved("membership, a learner brought in", led::<Zab>(&scope), &sometimes.collect::<Vec<_>>());
    }

    #[test]
    #[ignore = "manual: hours"]
    fn by_hand_two_leader_changes_three_commands_one_crash() {
        proved("scope L", led::<Zab>(&scope_l::<Zab>()), &CHANGED_LEADERS);
    }
}

#[cfg(feature = "mutants")]
mod mutants {
    use triune_consensus::Mutant;
    #[cfg(feature = "paxos")]
    use triune_consensus::paxos::Paxos;
    #[cfg(feature = "zab")]
    use triune_consensus::zab::Zab;
    use triune_sim::explore::Ended;

    use super::*;

    /// Returns the message of the violation.
    fn find_violation<S: Explored>(name: &str, mutant: Mutant, roots: impl IntoIterator<Item = Cluster<S>>) -> String {
        std::panic::set_hook(Box::new(|_| ()));
        let explored = search(&format!("{mutant:?} in {name}"), roots);
        let Ended::Violated(found) = explored.ended else { panic!("{mutant:?} survives: {explored}") };
        println!("  {}", found.message);
        found.message
    }

    fn with_mutant(mutant: Mutant, scope: Scope) -> Scope {
        Scope { mutant: Some(mutant), ..scope }
    }

    fn breaks_a_lease<S: Explored>(mutant: Mutant) {
        let violation =
            find_violation("crash hints", mutant, [Cluster::<S>::leased(with_mutant(mutant, crash_hints()))]);
        assert!(violation.contains("a successor leads while the lease"), "{violation}");
    }

    #[test]
    #[ignore = "long; run it in the sim profile"]
    fn a_crash_hint_that_ends_a_lease_is_found_in_raft() {
        breaks_a_lease::<Raft>(Mutant::HintEndsLease);
    }

    #[cfg(feature = "paxos")]
    #[test]
    #[ignore = "long; run it in the sim profile"]
    fn a_crash_hint_that_ends_a_lease_is_found_in_paxos() {
        breaks_a_lease::<Paxos>(Mutant::PaxosHintEndsLease);
    }

    #[cfg(feature = "zab")]
    #[test]
    #[ignore = "long; run it in the sim profile"]
    fn a_crash_hint_that_ends_a_lease_is_found_in_zab() {
        breaks_a_lease::<Zab>(Mutant::ZabHintEndsLease);
    }

    #[test]
    fn a_vote_before_it_is_durable_is_found() {
        let mutant = Mutant::VoteBeforeDurable;
        find_violation("first term", mutant, [Cluster::<Raft>::new(with_mutant(mutant, first_term()))]);
    }

    #[test]
    fn a_higher_term_counted_as_a_vote_is_found() {
        let mutant = Mutant::HigherTermIsGrant;
        find_violation("elections", mutant, [Cluster::<Raft>::new(with_mutant(mutant, elections()))]);
    }

    #[test]
    fn an_older_terms_entry_committed_by_counting_is_found() {
        let mutant = Mutant::CommitOlderTerm;
        find_violation("scope S", mutant, led::<Raft>(&with_mutant(mutant, scope_s::<Raft>())));
    }

    #[test]
    fn a_configuration_in_force_only_when_applied_is_found() {
        let mutant = Mutant::ConfigAtApply;
        find_violation("membership", mutant, led::<Raft>(&with_mutant(mutant, membership(2, 1, 1..=4))));
    }

    #[cfg(feature = "zab")]
    #[test]
    fn an_acknowledgement_before_the_history_is_durable_is_found() {
        let mutant = Mutant::ZabAckBeforeHistory;
        find_violation("first epoch", mutant, [Cluster::<Zab>::new(with_mutant(mutant, first_term()))]);
    }

    #[cfg(feature = "zab")]
    #[test]
    fn a_leader_that_keeps_its_own_history_is_found() {
        let mutant = Mutant::ZabOwnHistory;
        find_violation("scope S", mutant, led::<Zab>(&with_mutant(mutant, zab_scopes::less(1, 0))));
    }

    #[cfg(feature = "zab")]
    #[test]
    fn a_change_committed_by_the_new_configuration_alone_is_found() {
        let mutant = Mutant::ZabReconfigByNew;
        find_violation("membership", mutant, led::<Zab>(&with_mutant(mutant, membership(2, 0, 1..=4))));
    }

    #[cfg(feature = "paxos")]
    #[test]
    fn a_promise_before_it_is_durable_is_found() {
        let mutant = Mutant::PromiseBeforeDurable;
        find_violation("first ballot", mutant, [Cluster::<Paxos>::new(with_mutant(mutant, first_term()))]);
    }

    #[cfg(feature = "paxos")]
    #[test]
    fn an_accept_below_the_promise_is_found() {
        let mutant = Mutant::AcceptBelowPromised;
        find_violation("scope S", mutant, led::<Paxos>(&with_mutant(mutant, multi_paxos::scope_s())));
    }
}
