//! Checks leadership, service to clients and leases while a member is much slower than the others.

use triune_cache::internal::{Batch, Budget, store as cache};
use triune_consensus::{MachineInput, Role};
use triune_kv::internal::store::{self as kv, KvReply, StreamId, WatchRequest};
use triune_member::ProtocolKind;
use triune_member::api::{Call, Condition, Request, RequestError};
use triune_member::testing::MemberLimits;
use triune_transport::{GroupId, Nanos};

use super::kit::*;
use super::placement::{Shape, placed};
use super::serving::{grant, secs};
use crate::typed::{Reply, WithKv as _};

const PROTOCOLS: [ProtocolKind; 3] = [ProtocolKind::Raft, ProtocolKind::Paxos, ProtocolKind::Zab];
const STEP: Nanos = Nanos::from_millis(250);

/// Three members whose leaders are spread, and the leader of group 0.
fn cluster(protocol: ProtocolKind, data_groups: u32) -> (Cluster, usize) {
    let mut c =
        Cluster::with_protocols(3, MemberLimits::default(), LONG_LOG, protocol.into()).with_data_groups(data_groups);
    c.run_for(secs(6));
    let leader = c.leader().unwrap();
    (c, leader)
}

fn groups_led(c: &Cluster, n: usize) -> usize {
    c.member(n).views().filter(|(_, view)| view.role == Role::Leader).count()
}

fn terms(c: &Cluster) -> Vec<u64> {
    c.member(0).views().map(|(_, view)| view.epoch.0).collect()
}

fn condition(c: &mut Cluster, n: usize) -> Condition {
    let answer = c.call(n, Call::Status);
    let Ok(Reply::Status(status)) = answer else { panic!("{answer:?}") };
    status.health.condition
}

fn renew(lease: i64) -> Call {
    Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(lease))
}

pub(super) fn is_alive(c: &mut Cluster, n: usize, lease: i64) -> bool {
    matches!(c.call(n, renew(lease)), Ok(Reply::Kv(KvReply::LeaseKeepAlive { ttl: 1.., .. })))
}

/// Lets time pass while a client of member `n` keeps writing.
fn write_for(c: &mut Cluster, n: usize, span: Nanos) {
    let end = c.now.after(span);
    while c.now < end {
        c.ask(n, put("k", "v"));
        c.run_for(Nanos::from_millis(50));
    }
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_every_group_and_gets_none_back_for_a_while() {
    for protocol in PROTOCOLS {
        let (mut c, degraded) = cluster(protocol, 6);
        let other = (degraded + 1) % 3;
        assert_eq!(groups_led(&c, degraded), 1 + 2);
        c.stuck_log = Some(degraded);
        let pending = c.ask(degraded, put("pending", "v"));
        c.run_for(Nanos::from_millis(1_600));
        assert_eq!(groups_led(&c, degraded), 0, "{protocol:?}");
        for group in Vec::from_iter(c.member(other).views().map(|(group, _)| group.0)) {
            c.call(other, Call::Probe { group }).unwrap();
        }

        c.run_for(secs(1));
        assert_eq!(c.nodes[degraded].answers[&pending].1, Err(RequestError::TimedOut), "its clients go elsewhere");
        assert_eq!(c.call(degraded, get("k")), Err(RequestError::NoLeader));
        assert_eq!([degraded, other].map(|n| condition(&mut c, n)), [Condition::Stalled, Condition::Healthy]);

        // The rest does not depend on the protocol, and only Raft's idle groups cost no time.
        if protocol != ProtocolKind::Raft {
            continue;
        }
        c.release_log();
        for _ in 0..30 {
            c.run_for(secs(1));
            assert_eq!(groups_led(&c, degraded), 0, "{protocol:?}");
        }
        assert_eq!(condition(&mut c, degraded), Condition::Recovering);
        assert_eq!(value_of(c.call(degraded, get("pending"))).unwrap(), "v");
        c.run_until(|c| groups_led(c, degraded) == 2);
    }
}

#[test]
#[ignore = "seconds: .ci/long has it"]
fn a_preferred_leader_whose_disk_hangs_hands_over_its_data_groups() {
    for protocol in PROTOCOLS {
        let mut c = placed(protocol, Shape { members: 4, zones: 0, data: 4 });
        let degraded = c.leader().unwrap();
        assert!(groups_led(&c, degraded) > 1);
        c.stuck_log = Some(degraded);
        c.ask(degraded, put("k", "v"));
        c.run_for(secs(2));
        assert_eq!(groups_led(&c, degraded), 0, "{protocol:?}");
        c.release_log();
        c.run_for(secs(20));
        assert_eq!(groups_led(&c, degraded), 0, "{protocol:?}");
        c.run_until(|c| groups_led(c, degraded) > 0);
    }
}

#[test]
fn a_leader_whose_disk_hangs_does_not_wait_for_the_copy_of_its_cache() {
    let (mut c, _) = cluster(ProtocolKind::Raft, 3);
    let degraded = c.nodes.iter().position(|node| Some(node.id) == c.other_leaders(0)[0]).unwrap();
    c.held_handovers = Some(Vec::new());
    c.stuck_log = Some(degraded);
    c.ask(degraded, put("k", "v"));
    c.run_for(secs(2));
    assert!(!c.held_handovers.take().unwrap().is_empty());
    assert_eq!(groups_led(&c, degraded), 0);
}

/// Opens a watch stream that requires a leader. Returns a check of whether it has ended.
fn watch_leader(c: &mut Cluster, n: usize, stream: u64) -> impl Fn(&Cluster) -> bool + use<> {
    c.watch(n, stream, WatchRequest::Open { require_leader: true });
    move |c| c.nodes[n].ended.get(&StreamId(stream)) == Some(&RequestError::NoLeader)
}

#[test]
fn a_follower_whose_disk_hangs_cancels_the_watches_that_require_a_leader() {
    for protocol in PROTOCOLS {
        let (mut c, leader) = cluster(protocol, 0);
        let degraded = c.a_follower();
        let has_ended = watch_leader(&mut c, degraded, 1);
        c.stuck_log = Some(degraded);
        write_for(&mut c, leader, secs(3));
        assert!(has_ended(&c), "{protocol:?}");
        let is_rejected = watch_leader(&mut c, degraded, 2);
        assert!(is_rejected(&c), "{protocol:?}");

        c.release_log();
        c.run_for(secs(1));
        let is_rejected = watch_leader(&mut c, degraded, 3);
        assert!(!is_rejected(&c), "{protocol:?}");
    }
}

#[test]
fn only_the_member_that_is_cut_off_cancels_its_watches_within_three_seconds() {
    for protocol in PROTOCOLS {
        for offset in [0, 1] {
            let (mut c, leader) = cluster(protocol, 0);
            let cut_off = (leader + offset) % 3;
            let watches = [0, 1, 2].map(|n| watch_leader(&mut c, n, 1));
            let id = c.nodes[cut_off].id;
            c.cut = c.nodes.iter().flat_map(|node| [(id, node.id), (node.id, id)]).collect();
            c.run_for(Nanos::from_millis(3_010));
            assert_eq!(watches.map(|has_ended| has_ended(&c)), [0, 1, 2].map(|n| n == cut_off), "{protocol:?}");
        }
    }
}

#[test]
fn a_follower_that_is_only_behind_keeps_its_watches() {
    let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
    let slow = c.a_follower();
    let has_ended = watch_leader(&mut c, slow, 1);
    c.sync_times.insert(slow, Nanos::from_millis(1_500));
    write_for(&mut c, leader, secs(10));
    assert_eq!(condition(&mut c, slow), Condition::Slow);
    assert!(!has_ended(&c));
}

#[test]
fn a_leader_whose_transfer_fails_steps_down() {
    let (mut c, degraded) = cluster(ProtocolKind::Raft, 0);
    c.stuck_log = Some(degraded);
    c.ask(degraded, put("k", "v"));
    c.mute = Some(triune_transport::Channel::Vote);
    c.run_for(secs(6));
    assert_eq!(groups_led(&c, degraded), 0);
    c.mute = None;
    c.call((degraded + 1) % 3, put("k", "v")).unwrap();
}

#[test]
#[ignore = "seconds: .ci/long has it"]
fn a_leader_with_a_slow_disk_hands_over_unless_all_disks_are_slow() {
    for protocol in PROTOCOLS {
        let (mut c, leader) = cluster(protocol, 3);
        let before = terms(&c);
        c.sync_times = (0..3).map(|n| (n, Nanos::from_millis(400))).collect();
        write_for(&mut c, leader, secs(8));
        assert_eq!(terms(&c), before, "{protocol:?}");
        c.sync_times.retain(|n, _| *n == leader);
        write_for(&mut c, leader, secs(8));
        assert_eq!(groups_led(&c, leader), 0, "{protocol:?}");
        assert_eq!(condition(&mut c, leader), Condition::Slow);
    }
}

/// Each sync completes before the time after which the copy is cut short, but the writes behind it wait longer.
#[test]
fn a_leader_whose_disk_is_very_slow_does_not_wait_for_the_copy_of_its_cache() {
    let (mut c, _) = cluster(ProtocolKind::Raft, 3);
    let degraded = c.nodes.iter().position(|node| Some(node.id) == c.other_leaders(0)[0]).unwrap();
    c.held_handovers = Some(Vec::new());
    c.sync_times.insert(degraded, Nanos::from_millis(1_200));
    write_for(&mut c, degraded, Nanos::from_millis(1_900));
    assert!(!c.held_handovers.take().unwrap().is_empty());
    assert_eq!(groups_led(&c, degraded), 0);
}

#[test]
fn a_disk_that_hangs_is_found_soon_among_disks_that_are_not_fast() {
    let (mut c, degraded) = cluster(ProtocolKind::Raft, 0);
    c.sync_times = (0..3).map(|n| (n, Nanos::from_millis(320))).collect();
    write_for(&mut c, degraded, secs(6));
    c.stuck_log = Some(degraded);
    write_for(&mut c, degraded, Nanos::from_millis(2_100));
    assert!(condition(&mut c, degraded) >= Condition::Slow);
}

#[test]
fn one_slow_sync_moves_no_leader() {
    let (mut c, leader) = cluster(ProtocolKind::Raft, 3);
    let before = terms(&c);
    c.stuck_log = Some(leader);
    write_for(&mut c, leader, Nanos::from_millis(700));
    c.release_log();
    write_for(&mut c, leader, secs(3));
    assert_eq!(terms(&c), before);
}

#[test]
fn a_leader_whose_entries_take_seconds_to_commit_is_not_slow() {
    let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
    let before = terms(&c);
    c.log_delay = secs(2);
    write_for(&mut c, leader, secs(8));
    assert_eq!([0, 1, 2].map(|n| condition(&mut c, n)), [Condition::Healthy; 3]);
    assert_eq!(terms(&c), before);
}

#[test]
fn a_leader_may_take_seconds_longer_for_one_entry_than_its_followers_but_not_forever() {
    let mut limits = Limits::default();
    limits.stores.cache.turn_budget = Budget(4_000);
    let mut c = Cluster::with(3, limits, LONG_LOG);
    c.run_for(secs(6));
    let leader = c.leader().unwrap();
    let before = terms(&c);
    c.endless_jobs = Some(leader);
    let batch =
        Batch { db: 8, commands: "SETRANGE k 1000000 x\n".into(), revision: Batch::REVISION, ..Batch::default() };
    c.ask(leader, Call::write(cache::Op::Batch(batch)));
    c.run_for(secs(4));
    assert!(c.member(leader).is_mid_entry());
    assert_eq!(terms(&c), before);
    c.run_for(secs(3));
    assert!(c.leader().is_some_and(|successor| successor != leader));
}

#[test]
fn a_pause_of_all_members_makes_none_slow() {
    let (mut c, _) = cluster(ProtocolKind::Raft, 0);
    c.now = c.now.after(Nanos::from_millis(1_200));
    c.run_for(secs(3));
    assert_eq!([0, 1, 2].map(|n| condition(&mut c, n)), [Condition::Healthy; 3]);
}

#[test]
fn a_slow_leader_stays_if_the_others_need_it_for_a_quorum() {
    let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
    c.stop((leader + 1) % 3);
    c.sync_times.insert(leader, Nanos::from_millis(800));
    write_for(&mut c, leader, secs(8));
    assert_eq!(c.leader(), Some(leader));
    c.call(leader, put("k", "v")).unwrap();
}

/// The links are never down for long enough to cause an election.
#[test]
#[ignore = "seconds: .ci/long has it"]
fn a_leader_with_flapping_links_hands_over() {
    for protocol in PROTOCOLS {
        let (mut c, degraded) = cluster(protocol, 0);
        let id = c.nodes[degraded].id;
        for _ in 0..20 {
            c.cut = c.nodes.iter().flat_map(|node| [(id, node.id), (node.id, id)]).collect();
            c.run_for(Nanos::from_millis(600));
            c.cut.clear();
            c.run_for(Nanos::from_millis(270));
        }
        assert!(c.leader().is_some_and(|leader| leader != degraded), "{protocol:?}");
    }
}

/// Lets three seconds pass in which a heartbeat of `degraded` gets through just often enough to prevent an election.
fn rarely_connect(c: &mut Cluster, degraded: usize) {
    let id = c.nodes[degraded].id;
    for step in 0..30 {
        c.cut = c.nodes.iter().flat_map(|node| [(id, node.id), (node.id, id)]).collect();
        if step % 8 == 7 {
            c.cut.clear();
        }
        c.run_for(Nanos::from_millis(100));
    }
}

#[test]
fn a_leader_whose_links_rarely_work_is_replaced_within_three_seconds() {
    for protocol in PROTOCOLS {
        let (mut c, degraded) = cluster(protocol, 0);
        rarely_connect(&mut c, degraded);
        assert!((0..3).any(|n| n != degraded && groups_led(&c, n) == 1), "{protocol:?}");
    }
}

/// Disconnects the link from `peer` to `at`, and reconnects it immediately.
fn break_link(c: &mut Cluster, at: usize, peer: usize) {
    let [at, peer] = [at, peer].map(|n| c.nodes[n].id);
    c.link(at, peer, false);
    c.link(at, peer, true);
}

/// Heartbeats get through all the time, so the promises to the leader begin to expire only when it is evicted.
#[test]
fn a_leader_whose_links_keep_breaking_is_replaced_within_two_seconds() {
    for protocol in PROTOCOLS {
        let (mut c, degraded) = cluster(protocol, 0);
        let [reporter, witness] = [1, 2].map(|offset| (degraded + offset) % 3);
        for step in 0..18 {
            break_link(&mut c, reporter, degraded);
            if step == 3 {
                break_link(&mut c, witness, degraded);
            }
            c.run_for(Nanos::from_millis(100));
        }
        assert_eq!(groups_led(&c, reporter) + groups_led(&c, witness), 1, "{protocol:?}");
    }
}

/// Only the leader sees these links break. Its own frames all arrive.
#[test]
fn a_leader_is_replaced_within_two_seconds_if_the_links_to_it_keep_breaking() {
    for protocol in PROTOCOLS {
        let (mut c, degraded) = cluster(protocol, 0);
        let [reporter, witness] = [1, 2].map(|offset| (degraded + offset) % 3);
        break_link(&mut c, degraded, witness);
        for _ in 0..20 {
            break_link(&mut c, degraded, reporter);
            c.run_for(Nanos::from_millis(100));
        }
        assert_eq!(groups_led(&c, reporter) + groups_led(&c, witness), 1, "{protocol:?}");
    }
}

/// If every link loses frames, those of the leader break most, because they carry the most.
#[test]
fn evictions_pause_if_each_new_leader_has_bad_links_too() {
    let mut c = Cluster::new(5);
    c.run_for(secs(15));
    let mut leaders = Vec::new();
    for _ in 0..200 {
        let leader = (0..5).find(|n| groups_led(&c, *n) == 1);
        if let Some(leader) = leader {
            (0..5).filter(|n| *n != leader).for_each(|follower| break_link(&mut c, follower, leader));
        }
        c.run_for(Nanos::from_millis(100));
        leaders.push(leader);
    }
    let terms = Vec::from_iter(leaders.chunk_by(PartialEq::eq).filter(|term| term[0].is_some()).map(<[_]>::len));
    assert!(terms.len() > 2 && terms.iter().any(|steps| *steps >= 40), "terms of {terms:?} steps");
}

#[test]
fn one_break_in_both_directions_evicts_no_leader() {
    for gap_ms in [0, 100, 200, 300, 400] {
        let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
        let before = terms(&c);
        let followers = [1, 2].map(|offset| (leader + offset) % 3);
        for follower in followers {
            break_link(&mut c, leader, follower);
        }
        c.run_for(Nanos::from_millis(gap_ms));
        for follower in followers {
            break_link(&mut c, follower, leader);
        }
        c.run_for(secs(3));
        assert_eq!(terms(&c), before, "{gap_ms} ms between the two breaks");
    }
}

#[test]
fn neither_one_break_of_all_links_nor_a_follower_whose_links_keep_breaking_evicts_a_leader() {
    for protocol in PROTOCOLS {
        let (mut c, leader) = cluster(protocol, 0);
        let [degraded, other] = [1, 2].map(|offset| (leader + offset) % 3);
        let before = terms(&c);
        break_link(&mut c, degraded, leader);
        break_link(&mut c, other, leader);
        c.run_for(secs(2));
        for _ in 0..30 {
            break_link(&mut c, degraded, leader);
            break_link(&mut c, leader, degraded);
            c.run_for(Nanos::from_millis(100));
        }
        assert_eq!(terms(&c), before, "{protocol:?}");
    }
}

/// Closes and refuses all connections of member `n` for a while, as a proxy does when it restarts.
fn restart_proxy(c: &mut Cluster, n: usize, outage: Nanos) {
    let peer = c.nodes[n].id;
    let others = [1, 2].map(|offset| (n + offset) % 3);
    c.cut = others.iter().flat_map(|other| [(peer, c.nodes[*other].id), (c.nodes[*other].id, peer)]).collect();
    for (at, from) in c.cut.clone() {
        c.link(at, from, false);
    }
    for other in others {
        c.step(other, MachineInput::CrashHint { peer });
    }
    c.run_for(outage);
    for (at, from) in std::mem::take(&mut c.cut) {
        c.link(at, from, true);
    }
}

#[test]
fn a_crash_hint_causes_an_early_election() {
    let mut c = Cluster::new(3);
    c.run_for(secs(6));
    let leader = c.leader().unwrap();
    restart_proxy(&mut c, leader, Nanos::from_millis(100));
    assert!((0..3).any(|n| n != leader && groups_led(&c, n) == 1));
}

/// The others skip the full member when they pick their candidate, so it must do the same.
#[test]
fn a_member_with_a_full_disk_does_not_replace_an_evicted_leader() {
    for offset in [1, 2] {
        let (mut c, degraded) = cluster(ProtocolKind::Zab, 0);
        let [full, other] = [offset, 3 - offset].map(|offset| (degraded + offset) % 3);
        c.step(full, MachineInput::NoSpace);
        let epoch = terms(&c)[0];
        for _ in 0..18 {
            break_link(&mut c, full, degraded);
            break_link(&mut c, other, degraded);
            c.run_for(Nanos::from_millis(100));
        }
        let view = c.member(other).view().unwrap();
        assert_eq!((view.role, view.epoch.0), (Role::Leader, epoch + 1));
    }
}

/// The others already suspect the follower when the leader's links begin to fail.
#[test]
fn a_follower_that_has_just_stopped_does_not_shield_a_leader_with_bad_links() {
    let mut c = Cluster::new(5);
    c.run_for(secs(6));
    let degraded = c.leader().unwrap();
    let stopped = c.a_follower();
    c.stop(stopped);
    c.run_for(Nanos::from_millis(1_500));
    rarely_connect(&mut c, degraded);
    assert!((0..5).any(|n| n != degraded && n != stopped && groups_led(&c, n) == 1));
}

#[test]
fn one_bad_link_evicts_no_leader() {
    let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
    let before = terms(&c);
    let [a, b] = [leader, (leader + 1) % 3].map(|n| c.nodes[n].id);
    c.cut = [(a, b), (b, a)].into();
    c.run_for(secs(3));
    c.cut.clear();
    c.call((leader + 1) % 3, put("k", "v")).unwrap();
    assert_eq!(terms(&c), before);
}

#[test]
fn a_member_that_has_restarted_gets_no_group_for_a_while() {
    let (mut c, _) = cluster(ProtocolKind::Raft, 6);
    c.run_for(secs(10));
    c.stop(0);
    c.run_for(secs(5));
    c.start(0);
    for _ in 0..9 {
        c.run_for(secs(1));
        assert_eq!(groups_led(&c, 0), 0);
    }
    c.run_until(|c| groups_led(c, 0) == 2);
}

#[test]
fn a_member_that_wins_an_election_just_after_its_restart_hands_over() {
    let (mut c, returning) = cluster(ProtocolKind::Raft, 0);
    let [a, b] = [1, 2].map(|offset| c.nodes[(returning + offset) % 3].id);
    // Only the member that returns reaches a quorum.
    c.cut = [(a, b), (b, a)].into();
    // The others are missing its last entry, so they cannot get its vote.
    c.mute = Some(triune_transport::Channel::Log);
    c.ask(returning, put("k", "v"));
    c.stop(returning);
    c.start(returning);
    c.run_until(|c| c.leader() == Some(returning));
    c.mute = None;
    c.cut.clear();
    c.run_for(secs(1));
    assert!(c.leader().is_some_and(|leader| leader != returning));
}

#[test]
fn a_lease_that_is_renewed_at_a_leader_whose_disk_hangs_lasts_and_another_expires() {
    for protocol in PROTOCOLS {
        let (mut c, degraded) = cluster(protocol, 0);
        let other = (degraded + 1) % 3;
        let [renewed, abandoned] = [(); 2].map(|()| grant(&mut c, degraded, 2));
        c.stuck_log = Some(degraded);
        c.call(other, put("k", "v")).unwrap();
        let end = c.now.after(secs(10));
        while c.now < end {
            assert!(is_alive(&mut c, degraded, renewed), "{protocol:?}");
            c.run_for(Nanos::from_millis(666));
        }
        assert!(!is_alive(&mut c, other, abandoned), "{protocol:?}");
    }
}

#[test]
fn no_lease_expires_while_a_leader_that_cannot_hand_over_applies_nothing() {
    let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
    let lease = grant(&mut c, leader, 2);
    // The others commit entries, but are too slow to take over.
    c.sync_times = (0..3).map(|n| (n, secs(2))).collect();
    c.stuck_log = Some(leader);
    write_for(&mut c, leader, secs(10));
    assert_eq!(c.leader(), Some(leader));
    c.sync_times.clear();
    c.release_log();
    assert!(is_alive(&mut c, leader, lease));
}

#[test]
fn a_lease_without_renewals_expires_although_all_disks_are_slow() {
    let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
    grant(&mut c, leader, 2);
    c.sync_times = (0..3).map(|n| (n, secs(1))).collect();
    write_for(&mut c, leader, secs(8));
    assert!(c.member(leader).kv().leases().is_empty());
}

#[test]
fn a_pause_of_the_only_member_does_not_count_against_a_lease() {
    let mut c = Cluster::ready(1);
    let lease = grant(&mut c, 0, 2);
    c.now = c.now.after(secs(30));
    c.step(0, MachineInput::Timeout);
    c.run_for(STEP);
    assert!(is_alive(&mut c, 0, lease));
    c.run_for(secs(3));
    assert!(!is_alive(&mut c, 0, lease));
}

#[test]
fn a_leader_that_resigns_prefers_a_member_that_has_not_just_started() {
    for offset in [1, 2] {
        let (mut c, leader) = cluster(ProtocolKind::Raft, 0);
        let new = (leader + offset) % 3;
        c.stop(new);
        c.start(new);
        c.run_for(secs(2));
        c.step(leader, MachineInput::Request(Request::Resign(GroupId(0))));
        c.run_for(STEP);
        assert_eq!(c.leader(), Some(3 - leader - new));
    }
}

#[test]
#[ignore = "seconds: .ci/long has it"]
fn the_leadership_does_not_rotate_if_leading_makes_a_member_slow() {
    let (mut c, mut leader) = cluster(ProtocolKind::Raft, 0);
    let mut changes = 0;
    for _ in 0..28 {
        c.sync_times = [(leader, Nanos::from_millis(400))].into();
        write_for(&mut c, leader, secs(1));
        let next = c.leader().unwrap_or(leader);
        changes += usize::from(next != leader);
        leader = next;
    }
    assert!((1..=2).contains(&changes), "{changes}");
}
