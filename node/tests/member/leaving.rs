//! Changes of the voters: a member leaves a group only when that no longer needs it.

use triune_consensus::MachineInput;
use triune_member::api::{Call, FIRST_GROUP, Fatal, Request, RequestError};
use triune_member::placement::{FIRST_DATA_GROUP, Throttle};
use triune_member::testing::{self, MemberLimits};
use triune_transport::{Channel, LinkSession, Nanos, NodeId};

use super::kit::{Cluster, LONG_LOG, put};
use super::placement::{balance, holders};

const PROTOCOLS: [&str; 3] = ["raft", "paxos", "zab"];

/// A cluster whose groups all commit.
fn ready(count: u64, data_groups: u32, protocol: &str) -> Cluster {
    let protocols = protocol.parse().unwrap();
    let mut c =
        Cluster::with_protocols(count, MemberLimits::default(), LONG_LOG, protocols).with_data_groups(data_groups);
    c.settle();
    assert!(commits(&mut c, 0));
    c
}

/// Whether every group of the member commits.
fn commits(c: &mut Cluster, n: usize) -> bool {
    let groups = Vec::from_iter(c.member(n).views().map(|(group, _)| group.0));
    groups.into_iter().all(|group| (0..3).any(|_| c.call(n, Call::Probe { group }).is_ok()))
}

/// Four members, and the three that have the only data group, its leader first. The planner moves nothing.
fn with_a_spare_member() -> (Cluster, Vec<usize>) {
    let mut c = ready(4, 1, "raft");
    c.call(0, Call::SetThrottle(Throttle { is_paused: true, ..Throttle::default() })).unwrap();
    balance(&mut c);
    let mut hosts = holders(&c, FIRST_DATA_GROUP);
    hosts.sort_by_key(|n| Some(*n) != c.leader_of(FIRST_DATA_GROUP));
    (c, hosts)
}

/// Asks for a move of the data group away from the member `n`.
fn move_away(c: &mut Cluster, n: usize) {
    let target = (0..4).filter(|other| *other != n).map(|other| c.nodes[other].id).collect();
    c.call(0, Call::MoveGroup { group: FIRST_DATA_GROUP, target }).unwrap();
}

/// Gives the data group the probe of a leader of group 0 that is 50 entries ahead.
fn fence(c: &mut Cluster, hosts: &[usize]) {
    let (frame, from) = (testing::probe_frame(FIRST_DATA_GROUP, c.log_len() + 50), c.nodes[hosts[1]].id);
    let leader = c.leader_of(FIRST_DATA_GROUP).unwrap();
    c.step(leader, MachineInput::Frame { from, session: LinkSession(1), channel: Channel::Forward, frame });
}

/// Checks that the member `n` loses its vote in the data group only when group 0 has passed the fence.
fn assert_waits_for_the_fence(c: &mut Cluster, n: usize) {
    let votes = |c: &Cluster| {
        let mut views = c.nodes.iter().filter_map(|node| node.member.as_ref()).flat_map(|member| member.views());
        views.any(|(group, view)| group == FIRST_DATA_GROUP && view.config.voters.contains(&c.nodes[n].id))
    };
    c.run_for(Nanos::from_secs(5));
    assert!(votes(c));
    assert!((0..50).all(|_| c.call(0, put("k", "v")).is_ok()));
    c.run_until(|c| !votes(c));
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
    let (mut c, stays) = (ready(2, 0, protocol), 1 - leaves);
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
fn the_last_member_survives_a_removal_with_a_crash_at_any_point() {
    for protocol in PROTOCOLS {
        for (leaves, victim) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let points = (0..100).take_while(|events| remove_with_a_crash(protocol, leaves, victim, *events)).count();
            assert!((5..100).contains(&points), "{protocol}: {points} crash points");
        }
    }
}

#[test]
fn a_leader_with_an_outdated_placement_table_does_not_change_its_group() {
    for restarts in [false, true] {
        let (mut c, hosts) = with_a_spare_member();
        fence(&mut c, &hosts);
        if restarts {
            c.run_for(Nanos::from_secs(5));
            super::groups::age_logs(&mut c, 0);
            c.run_until(|c| c.nodes.iter().all(|node| node.disk.other_entries() == 0));
            (0..4).for_each(|n| c.stop(n));
            (0..4).for_each(|n| c.start(n));
            assert!(commits(&mut c, hosts[0]));
        }
        move_away(&mut c, hosts[2]);
        assert_waits_for_the_fence(&mut c, hosts[2]);
    }
}

#[test]
fn a_change_that_has_waited_for_a_leadership_transfer_is_dropped_if_it_is_outdated() {
    let (mut c, hosts) = with_a_spare_member();
    c.held_handovers = Some(Vec::new());
    move_away(&mut c, hosts[0]);
    c.run_until(|c| c.held_handovers.as_ref().is_some_and(|held| !held.is_empty()));
    // Meanwhile the leader of group 0 has moved on, and has fenced off the table that asked for the change.
    fence(&mut c, &hosts);
    c.run_for(Nanos::from_millis(200));
    let failed = c.held_handovers.take().unwrap().remove(0);
    c.step(hosts[0], MachineInput::Request(failed));
    assert_waits_for_the_fence(&mut c, hosts[0]);
}

#[test]
fn a_removal_that_would_stop_the_cluster_is_rejected_and_does_not_happen_later() {
    for protocol in PROTOCOLS {
        let mut c = ready(3, 0, protocol);
        c.stop(2);
        c.run_for(Nanos::from_secs(5));
        let remove = Call::MemberRemove { member: member_id(&c, 0, 1) };
        assert_eq!(c.call(0, remove.clone()), Err(RequestError::Unhealthy), "{protocol}");
        assert!(commits(&mut c, 0), "{protocol}");
        c.start(2);
        c.run_for(Nanos::from_secs(10));
        assert_eq!(voters(&c, 0), [3], "{protocol}");
        assert!(c.call(0, remove).is_ok(), "{protocol}");
    }
}

#[test]
fn the_promotion_of_a_stopped_learner_is_rejected_and_does_not_happen_later() {
    for protocol in PROTOCOLS {
        let mut c = ready(3, 0, protocol);
        c.call(0, Call::MemberAdd { peer_addr: "m4:2380".into(), name: "m4".into(), learner: true }).unwrap();
        c.call(0, Call::Join { name: "m4".into(), disk: NodeId(40), peer_addr: "m4:2380".into() }).unwrap();
        let learner = c.add_blank("m4", 40);
        c.run_until(|c| voters(c, learner) == [3]);
        c.run_for(Nanos::from_secs(5));
        c.stop(learner);
        c.run_for(Nanos::from_secs(5));
        let promote = Call::MemberPromote { member: member_id(&c, 0, learner) };
        assert_eq!(c.call(0, promote.clone()), Err(RequestError::LearnerNotReady), "{protocol}");
        c.start(learner);
        c.run_for(Nanos::from_secs(10));
        assert_eq!(voters(&c, 0), [3], "{protocol}");
        assert!(c.call(0, promote).is_ok(), "{protocol}");
    }
}

/// The cache resigns after it has handed its values to a member that was then removed. It serves only in a new term.
#[test]
fn the_only_voter_begins_a_new_term_when_it_resigns() {
    for protocol in PROTOCOLS {
        let mut c = ready(1, 1, protocol);
        let terms = |c: &Cluster| Vec::from_iter(c.member(0).views().map(|(_, view)| view.epoch));
        let before = terms(&c);
        for group in [FIRST_GROUP, FIRST_DATA_GROUP] {
            c.step(0, MachineInput::Request(Request::Resign(group)));
        }
        c.run_until(|c| terms(c).iter().zip(&before).all(|(now, before)| now > before));
        assert!(commits(&mut c, 0), "{protocol}");
    }
}
