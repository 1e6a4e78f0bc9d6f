//! What the chapter says about each scenario. A picture that is rewritten must still show it.

use triune_simulator::scenario;
use triune_simulator::timeline::Timeline;

use crate::script;

/// The lines of a run without their times, each as "node 1 is leader in t1".
struct Run(Vec<String>);

impl Run {
    fn named(name: &str) -> Self {
        Self::of(&scenario::run(name).unwrap())
    }

    /// The scenario `name` with a part of its text replaced, as the chapter suggests to its readers.
    fn changed(name: &str, changes: &[(&str, &str)]) -> Self {
        let text = changes.iter().fold(script(name), |text, (old, new)| {
            assert!(text.contains(old), "{name} has no `{old}`");
            text.replacen(old, new, 1)
        });
        Self::of(&scenario::run_script(&text).unwrap())
    }

    fn of(timeline: &Timeline) -> Self {
        let text = timeline.to_string();
        Self(text.lines().skip(1).map(|line| Vec::from_iter(line.split_whitespace().skip(1)).join(" ")).collect())
    }

    /// Checks that lines with these beginnings occur in this order.
    #[track_caller]
    fn shows(&self, expected: &[&str]) -> &Self {
        let mut lines = self.0.iter();
        for start in expected {
            assert!(lines.any(|line| line.starts_with(start)), "`{start}` is missing or early:\n{}", self.0.join("\n"));
        }
        self
    }

    #[track_caller]
    fn never(&self, part: &str) -> &Self {
        assert!(!self.0.iter().any(|line| line.contains(part)), "`{part}` occurs:\n{}", self.0.join("\n"));
        self
    }
}

#[test]
fn only_three_phase_commit_in_a_partition_breaks_an_invariant() {
    let broken =
        scenario::list().map(|(name, _)| name).filter(|name| scenario::run(name).unwrap().violation().is_some());
    assert_eq!(Vec::from_iter(broken), ["three-phase-partition"]);
}

#[test]
fn a_vote_or_promise_is_on_disk_before_it_is_sent() {
    Run::named("raft-election").shows(&[
        "node 2 sends pre-vote granted",
        "node 2 forces to disk: term 1, vote for 1",
        "node 2 sends vote granted",
        "node 1 is leader",
        "node 1 decides: commit #1 no-op",
    ]);
    Run::named("paxos-election")
        .shows(&["node 2 forces to disk: promised b1.1", "node 2 sends Promise", "node 1 is leader"])
        .shows(&["node 1 is leader", "node 2 forces to disk: accepted b1.1"])
        .never("no-op");
    Run::named("zab-election")
        .shows(&["node 2 forces to disk: acceptedEpoch 1", "node 2 sends ACK-E"])
        .shows(&["node 2 forces to disk: currentEpoch 1", "node 2 sends ACK-LD", "node 1 is leader"])
        .never("no-op");
}

#[test]
fn a_leader_sends_a_write_before_its_own_sync_and_commits_after_one_reply() {
    for name in ["raft-write", "paxos-write", "zab-write"] {
        Run::named(name)
            .shows(&["node 1 sends", "node 1 forces", "node 2 forces", "node 1 receives", "node 1 decides: commit"])
            .shows(&["node 1 decides: commit", "node 1 receives", "node 3 decides: commit"]);
    }
}

#[test]
fn raft_commits_an_inherited_entry_only_with_an_entry_of_its_own_term() {
    Run::named("raft-leader-crash").shows(&[
        "node 2 is leader in t2",
        "node 3 sends mismatch(#2)",
        "node 3 forces to disk: #2 x, #3 no-op",
        "node 2 decides: commit #2 x, #3 no-op",
    ]);
}

#[test]
fn paxos_accepts_an_inherited_entry_again_in_the_new_ballot() {
    let steps =
        ["node 2 is leader in b2.2", "node 3 forces to disk: #1 x, accepted b2.2", "node 2 decides: commit #1 x"];
    Run::named("paxos-leader-crash").shows(&steps).never("no-op");
}

#[test]
fn zab_leads_only_after_a_majority_has_its_history() {
    let steps =
        ["node 3 forces to disk: #1 x, currentEpoch 2", "node 2 is leader in e2", "node 2 decides: commit #1 x"];
    Run::named("zab-leader-crash").shows(&steps).never("no-op");
}

#[test]
fn only_raft_rejects_a_candidate_with_an_older_log() {
    Run::named("raft-stale-candidate")
        .shows(&["node 2 sends pre-vote rejected", "node 2 sends Suffix(#2 x)", "node 3 forces to disk: #2 x"])
        .never("is leader");
    Run::named("paxos-stale-candidate").shows(&["node 3 receives Suffix(#1 x)", "node 3 is leader"]);
    Run::named("zab-stale-candidate").shows(&[
        "node 3 receives ACK-E(#1 in e1, committed #1)",
        "node 3 receives History(#1 x)",
        "node 3 decides: commit #1 x",
        "node 3 is leader",
    ]);
}

#[test]
fn a_write_that_only_the_old_leader_has_is_deleted() {
    Run::named("raft-old-leader")
        .shows(&["node 1 forces to disk: delete from #2", "node 1 committed: #1 no-op, #2 no-op, #3 y"]);
    Run::named("paxos-old-leader").shows(&[
        "node 1 receives AcceptSync",
        "node 1 forces to disk: delete from #1",
        "node 1 committed: #1 y",
    ]);
    Run::named("zab-old-leader").shows(&[
        "node 1 receives TRUNC",
        "node 1 forces to disk: delete from #1",
        "node 1 committed: #1 y",
    ]);
}

#[test]
fn each_commit_protocol_commits_without_failures() {
    let both = ["participant p1 decides: commit", "participant p2 decides: commit"];
    Run::named("two-phase-success")
        .shows(&["coordinator c forces to disk: commit", "coordinator c sends COMMIT"])
        .shows(&both);
    Run::named("three-phase-success")
        .shows(&["coordinator c a client asks to commit", "coordinator c forces to disk: begun"])
        .shows(&["participant p2 forces to disk: pre-committed", "coordinator c decides"])
        .never("forces to disk: commit")
        .shows(&both);
    Run::named("paxos-commit-success").shows(&both).never("coordinator c forces").never("acceptor a3");
}

#[test]
fn two_phase_commit_blocks_until_its_coordinator_returns() {
    Run::named("two-phase-crash").shows(&[
        "coordinator c crashes",
        "60 s have passed",
        "participant p1 in doubt",
        "participant p2 in doubt",
        "coordinator c restarts",
        "participant p1 aborted",
        "participant p2 aborted",
    ]);
}

#[test]
fn the_other_protocols_decide_without_their_coordinator() {
    for (protocol, outcome) in [("three-phase", "aborted"), ("e3pc", "aborted"), ("paxos-commit", "committed")] {
        let ends = ["p1", "p2"].map(|name| format!("participant {name} {outcome}"));
        Run::named(&format!("{protocol}-crash"))
            .shows(&["coordinator c crashes", &ends[0], &ends[1]])
            .never("restarts");
        Run::changed("two-phase-crash", &[("protocol two-phase", &format!("protocol {protocol}"))]).shows(&[
            &ends[0],
            &ends[1],
            "coordinator c restarts",
        ]);
    }
}

#[test]
fn a_promise_of_paxos_commit_names_the_participants_whose_votes_the_acceptor_has() {
    Run::named("paxos-commit-crash").shows(&[
        "acceptor a1 sends 1b(b1, prepared: p1 and p2)",
        "acceptor a2 sends 1b(b1, prepared: p1 and p2)",
        "acceptor a3 sends 1b(b1, prepared: p1)",
    ]);
}

#[test]
fn an_abort_of_a_reserved_id_is_not_shown_as_the_outcome() {
    Run::changed("two-phase-crash", &[("protocol two-phase", "protocol paxos-commit")])
        .shows(&["coordinator c restarts", "acceptor a1 sends ABORT for an unused ID", "coordinator c committed"])
        .never("sends ABORT to");
}

#[test]
fn three_phase_commit_decides_both_ways_in_a_partition() {
    Run::named("three-phase-partition")
        .shows(&["Partition", "participant p1 decides: commit", "participant p2 decides: abort", "Violation"])
        .never("crashes");
}

#[test]
fn with_a_quorum_the_majority_decides_and_the_minority_waits() {
    for (name, majority, minority) in [("e3pc-partition", "p1", "p2"), ("paxos-commit-partition", "p2", "p1")] {
        Run::named(name).never("abort").shows(&[
            "Partition",
            &format!("participant {majority} decides: commit"),
            &format!("participant {minority} in doubt"),
            "The network heals",
            &format!("participant {minority} decides: commit"),
        ]);
    }
}

#[test]
fn the_suggested_changes_have_the_promised_effects() {
    Run::changed("two-phase-crash", &[("deliver ", "deliver c p1\ndrop c p2")])
        .shows(&["participant p1 aborted", "coordinator c restarts"]);
    Run::changed("two-phase-success", &[("begin", "vote p2 no\nbegin")])
        .shows(&["participant p1 decides: abort"])
        .never("coordinator c forces");
    Run::changed("three-phase-partition", &[("partition p2", "crash c")])
        .shows(&["participant p1 decides: commit"])
        .shows(&["participant p2 decides: commit"]);
    Run::changed("raft-leader-crash", &[("drop 1 3", "drop 1 2")])
        .shows(&["node 3 sends pre-vote rejected"])
        .never("node 2 is leader");
    Run::changed("paxos-write", &[("nodes 3", "nodes 5"), ("propose", "partition 1 2\npropose")])
        .shows(&["node 2 forces to disk: #1 x"])
        .never("decides");
    Run::changed("zab-leader-crash", &[("timeout 2", "timeout 3")]).shows(&["node 3 decides: commit #1 x"]);
}
