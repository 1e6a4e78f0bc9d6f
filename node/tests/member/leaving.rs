//! Membership changes with several groups: a member leaves only when no group needs it.

use triune_consensus::MachineInput;
use triune_member::api::{Call, Fatal, Request, RequestError};
use triune_member::testing::{self, MemberLimits};
use triune_transport::{Channel, GroupId, LinkSession, Nanos, NodeId};

use super::kit::{Cluster, put};

const PROTOCOLS: [&str; 3] = ["raft", "paxos", "zab"];

/// A cluster with two groups, both of which commit.
fn ready(count: u64, protocol: &str) -> Cluster {
    let mut c = Cluster::with_protocols(count, 2, MemberLimits::default(), 10_000, protocol.parse().unwrap());
    c.settle();
    assert!(commits(&mut c, 0));
    c
}

fn commits(c: &mut Cluster, n: usize) -> bool {
    (0..2).all(|group| (0..3).any(|_| c.call(n, Call::Probe { group }).is_ok()))
}

fn member_id(c: &Cluster, at: usize, n: usize) -> u64 {
    c.member(at).members().find(|record| record.node() == c.nodes[n].id).unwrap().member_id
}

/// The number of voters in each group, as member `n` sees it.
fn voters(c: &Cluster, n: usize) -> Vec<usize> {
    c.member(n).views().map(|(_, view)| view.config.voters.len()).collect()
}

/// Removes one of two members, and crashes `victim` after `events` changes to any replica's log or commit index. The
/// other member must then work alone, from its disk. Returns whether the crash came before the member left.
fn remove_with_a_crash(protocol: &str, leaves: usize, victim: usize, events: usize) -> bool {
    let (mut c, stays) = (ready(2, protocol), 1 - leaves);
    let remove = Call::MemberRemove { member: member_id(&c, stays, leaves) };
    let has_left = |c: &Cluster| c.nodes[leaves].fatal == Some(Fatal::Removed);
    let logs = |c: &Cluster| -> Vec<_> {
        (0..2).flat_map(|n| c.member(n).views()).map(|(_, view)| (view.last, view.commit)).collect()
    };
    c.ask(stays, remove.clone());
    for _ in 0..events {
        let before = logs(&c);
        c.run_until(|c| has_left(c) || logs(c) != before);
    }
    let crashes = !has_left(&c);
    if crashes {
        c.stop(victim);
        c.run_for(Nanos::from_millis(500));
        c.start(victim);
        // The crash may have lost the request.
        c.ask(stays, remove);
        c.run_until(has_left);
    }
    c.stop(leaves);
    c.stop(stays);
    c.start(stays);
    assert!(commits(&mut c, stays), "{protocol}: {leaves} left, {victim} crashed after {events} events");
    crashes
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn every_group_survives_a_removal_with_a_crash_at_any_point() {
    for protocol in PROTOCOLS {
        for (leaves, victim) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let points = (0..100).take_while(|events| remove_with_a_crash(protocol, leaves, victim, *events)).count();
            assert!((5..100).contains(&points), "{protocol}: {points} crash points");
        }
    }
}

#[test]
fn a_leader_with_an_outdated_member_table_does_not_change_its_group() {
    for restarts in [false, true] {
        let mut c = ready(3, "raft");
        // The probe of a leader of group 0 that is 50 entries ahead.
        let frame = testing::probe_frame(GroupId(1), c.log_len() + 50);
        let leader = c.nodes.iter().position(|node| c.other_leaders(0) == [Some(node.id)]).unwrap();
        let from = c.nodes[(leader + 1) % 3].id;
        c.step(leader, MachineInput::Frame { from, session: LinkSession(1), channel: Channel::Forward, frame });
        if restarts {
            c.run_for(Nanos::from_secs(5));
            super::groups::age_logs(&mut c, 0);
            c.run_until(|c| c.nodes.iter().all(|node| node.disk.other_entries() == 0));
            (0..3).for_each(|n| c.stop(n));
            (0..3).for_each(|n| c.start(n));
            assert!(commits(&mut c, 0));
        }
        c.ask(0, Call::MemberRemove { member: member_id(&c, 0, 2) });
        c.run_for(Nanos::from_secs(5));
        assert_eq!(voters(&c, 0), [3, 3]);
        assert!((0..50).all(|_| c.call(0, put("k", "v")).is_ok()));
        c.run_until(|c| voters(c, 0) == [2, 2]);
    }
}

#[test]
fn a_change_that_has_waited_for_a_leadership_transfer_is_dropped_if_it_is_outdated() {
    let mut c = ready(3, "raft");
    c.run_for(Nanos::from_secs(5));
    let leader = c.nodes.iter().position(|node| c.other_leaders(0) == [Some(node.id)]).unwrap();
    c.held_handovers = Some(Vec::new());
    c.ask(0, Call::MemberRemove { member: member_id(&c, 0, leader) });
    c.run_until(|c| c.held_handovers.as_ref().is_some_and(|held| !held.is_empty()));
    // Meanwhile the leader of group 0 has moved on, and has fenced off the table that asked for the change.
    let (frame, from) = (testing::probe_frame(GroupId(1), c.log_len() + 50), c.nodes[(leader + 1) % 3].id);
    c.step(leader, MachineInput::Frame { from, session: LinkSession(1), channel: Channel::Forward, frame });
    c.run_for(Nanos::from_millis(200));
    let failed = c.held_handovers.take().unwrap().remove(0);
    c.step(leader, MachineInput::Request(failed));
    c.run_for(Nanos::from_secs(5));
    assert_eq!(voters(&c, 0), [3, 3]);
    assert!((0..50).all(|_| c.call((leader + 1) % 3, put("k", "v")).is_ok()));
    c.run_until(|c| voters(c, (leader + 1) % 3) == [2, 2]);
}

#[test]
fn a_removal_that_would_stop_the_groups_is_rejected_and_does_not_happen_later() {
    for protocol in PROTOCOLS {
        let mut c = ready(3, protocol);
        c.stop(2);
        c.run_for(Nanos::from_secs(5));
        let remove = Call::MemberRemove { member: member_id(&c, 0, 1) };
        assert_eq!(c.call(0, remove.clone()), Err(RequestError::Unhealthy), "{protocol}");
        assert!(commits(&mut c, 0), "{protocol}");
        c.start(2);
        c.run_for(Nanos::from_secs(10));
        assert_eq!(voters(&c, 0), [3, 3], "{protocol}");
        assert!(c.call(0, remove).is_ok(), "{protocol}");
    }
}

#[test]
fn the_promotion_of_a_stopped_learner_is_rejected_and_does_not_happen_later() {
    for protocol in PROTOCOLS {
        let mut c = ready(3, protocol);
        c.call(0, Call::MemberAdd { peer_addr: "m4:2380".into(), name: "m4".into(), learner: true }).unwrap();
        c.call(0, Call::Join { name: "m4".into(), disk: NodeId(40), peer_addr: "m4:2380".into() }).unwrap();
        let learner = c.add_blank("m4", 40);
        c.run_until(|c| voters(c, learner) == [3, 3]);
        c.run_for(Nanos::from_secs(5));
        c.stop(learner);
        c.run_for(Nanos::from_secs(5));
        let promote = Call::MemberPromote { member: member_id(&c, 0, learner) };
        assert_eq!(c.call(0, promote.clone()), Err(RequestError::LearnerNotReady), "{protocol}");
        c.start(learner);
        c.run_for(Nanos::from_secs(10));
        assert_eq!(voters(&c, 0), [3, 3], "{protocol}");
        assert!(c.call(0, promote).is_ok(), "{protocol}");
    }
}

/// The cache resigns after it has handed its values to a member that was then removed. It serves only in a new term.
#[test]
fn the_only_voter_begins_a_new_term_when_it_resigns() {
    for protocol in PROTOCOLS {
        let mut c = ready(1, protocol);
        let terms = |c: &Cluster| Vec::from_iter(c.member(0).views().map(|(_, view)| view.epoch));
        let before = terms(&c);
        (0..2).for_each(|group| c.step(0, MachineInput::Request(Request::Resign(GroupId(group)))));
        c.run_until(|c| terms(c).iter().zip(&before).all(|(now, before)| now > before));
        assert!(commits(&mut c, 0), "{protocol}");
    }
}
