//! Writes, reads, leases and watches under lost messages, restarts and full disks.

use triune_consensus::MachineInput;
use triune_kv::internal::mvcc;
use triune_kv::internal::store::{self as kv, KvError, StreamId, WatchRequest};
use triune_kv::testing::WATCH_CREDIT_BYTES;
use triune_member::api::*;
use triune_member::api::{Consistency, WaitPolicy};
use triune_member::system;
use triune_member::testing::{self, MemberLimits};
use triune_transport::{Channel, GroupId, LinkSession, Nanos, NodeId};

use super::files::Files;
use super::kit::*;
use crate::typed::{Reply, WithKv as _, read_call};

pub(super) fn secs(s: u64) -> Nanos {
    Nanos::from_secs(s)
}

pub(super) fn grant(c: &mut Cluster, n: usize, ttl_s: i64) -> i64 {
    let Ok(Reply::Kv(kv::KvReply::LeaseGrant { id, ttl })) =
        c.call(n, Call::write(kv::Op::LeaseGrant(mvcc::LeaseGrantOp { ttl_s, id: 0 })))
    else {
        panic!()
    };
    assert_eq!(ttl, ttl_s.max(2));
    id
}

pub(super) fn watch_all(c: &mut Cluster, n: usize, stream: u64, start_revision: i64) {
    c.watch(n, stream, WatchRequest::Open { require_leader: false });
    let request = mvcc::WatchCreate { range_end: "\0".into(), start_revision, ..Default::default() };
    c.watch(n, stream, WatchRequest::Create(request));
}

pub(super) fn events(c: &Cluster, n: usize, stream: u64) -> Vec<mvcc::Event> {
    let watched = c.nodes[n].watched.get(&StreamId(stream));
    watched.into_iter().flatten().flat_map(|response| response.events.iter().cloned()).collect()
}

#[test]
fn a_write_is_resent_only_if_its_client_still_waits() {
    let mut c = Cluster::ready(3);
    let n = c.a_follower();
    c.mute = Some(Channel::Forward);
    let (gone, waiting) = (c.ask(n, put("gone", "old")), c.ask(n, put("waiting", "v")));
    c.run_for(Nanos::from_millis(10));
    c.nodes[n].departed.push(gone);
    let leader = c.leader().unwrap();
    c.call(leader, put("gone", "new")).unwrap();
    c.mute = None;
    c.answer(n, waiting).1.unwrap();
    assert_eq!(c.answer(n, gone).1, Err(RequestError::TimedOut));
    assert_eq!(value_of(c.call(n, get("gone"))), Some("new".into()));
}

#[test]
fn a_write_that_waited_long_for_the_session_is_sent_only_if_its_client_still_waits() {
    let mut c = Cluster::ready(3);
    let n = c.a_follower();
    c.stop(n);
    c.mute = Some(Channel::Forward);
    c.start(n);
    c.run_for(Nanos::from_secs(1));
    let (gone, waiting) = (c.ask(n, put("gone", "old")), c.ask(n, put("waiting", "v")));
    c.run_for(Nanos::from_secs(1));
    c.nodes[n].departed.push(gone);
    c.mute = None;
    c.answer(n, waiting).1.unwrap();
    c.answer(n, gone).1.unwrap_err();
    assert_eq!(value_of(c.call(n, get("gone"))), None);
}

#[test]
fn a_single_member_serves() {
    let mut c = Cluster::ready(1);
    assert!(matches!(c.call(0, put("k", "v")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
    assert_eq!(value_of(c.call(0, get("k"))), Some("v".into()));
    let (header, result) = {
        let id = c.ask(0, Call::MemberList(Consistency::Linearizable));
        c.answer(0, id)
    };
    let Ok(Reply::System(system::MembershipReply::MemberList(members))) = result else { panic!("{result:?}") };
    assert_eq!(members.len(), 1);
    assert_eq!((header.cluster_id, header.member_id, header.revision), (99, members[0].member_id, 2));
    assert_eq!(members[0].client_urls, ["http://m1:2379"]);
}

#[test]
fn every_member_takes_writes_and_reads_them_back_at_every_other() {
    let mut c = Cluster::ready(3);
    for n in 0..3 {
        let key = format!("k{n}");
        assert!(matches!(c.call(n, put(&key, "v")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
        for reader in 0..3 {
            assert_eq!(value_of(c.call(reader, get(&key))), Some("v".into()));
        }
    }
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn a_lost_forward_is_resent_under_its_number_and_executed_once() {
    let mut c = Cluster::ready(3);
    let follower = c.a_follower();
    c.mute = Some(Channel::Forward);
    let id = c.ask(follower, put("k", "v"));
    c.run_for(Nanos::from_millis(300));
    assert!(!c.nodes[follower].answers.contains_key(&id));
    c.mute = None;
    let (header, result) = c.answer(follower, id);
    assert!(matches!(result, Ok(Reply::Kv(kv::KvReply::Put(_)))));
    assert_eq!(header.revision, 2);
}

#[test]
fn a_command_forwarded_twice_is_executed_once() {
    let mut c = Cluster::ready(3);
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    // Frames to the follower are lost, so it cannot apply the entry and respond. Its own frames reach the leader.
    let ids: Vec<NodeId> = c.nodes.iter().map(|n| n.id).collect();
    c.cut.insert((ids[leader], ids[follower]));
    let before = c.log_len();
    let id = c.ask(follower, put("k", "v"));
    c.duplicate_frames(Channel::Forward);
    c.run_for(Nanos::from_millis(400));
    c.cut.clear();
    let (_, result) = c.answer(follower, id);
    assert!(matches!(result, Ok(Reply::Kv(kv::KvReply::Put(_)))));
    c.run_for(secs(2));
    assert!(c.log_len() >= before + 2, "it was forwarded at least twice");
    let Ok(Reply::Kv(kv::KvReply::Range(range))) = c.call(leader, get("k")) else { panic!() };
    assert_eq!((range.kvs[0].version, range.revision), (1, 2));
    c.check_digests();
}

#[test]
fn a_leader_that_dies_costs_no_acknowledged_write_and_no_waiting_one() {
    let mut c = Cluster::ready(3);
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    assert!(matches!(c.call(follower, put("a", "1")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
    c.stop(leader);
    let id = c.ask(follower, put("b", "2"));
    let (_, result) = c.answer(follower, id);
    assert!(matches!(result, Ok(Reply::Kv(kv::KvReply::Put(_)))), "{result:?}");
    c.start(leader);
    assert_eq!(value_of(c.call(leader, get("a"))), Some("1".into()));
    assert_eq!(value_of(c.call(leader, get("b"))), Some("2".into()));
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn without_a_quorum_a_call_times_out_and_a_client_that_needs_a_leader_fails_immediately() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    (0..3).filter(|n| *n != leader).for_each(|n| c.stop(n));
    let started = c.now;
    let (write, read) = (c.ask(leader, put("k", "v")), c.ask(leader, get("k")));
    let (_, result) = c.answer(leader, write);
    assert_eq!(result, Err(RequestError::TimedOut));
    let (_, result) = c.answer(leader, read);
    assert_eq!(result, Err(RequestError::TimedOut));
    let took = c.now.since(started);
    assert!(took >= secs(7) && took <= Nanos::from_millis(7_200), "5 s and two election timeouts, not {took:?}");
    assert_eq!(c.call(leader, put("k", "v")), Err(RequestError::NeverProposed), "it has stepped down by now");
    let id = c.ask_with(leader, get("k"), WaitPolicy { require_leader: true, ..WaitPolicy::default() });
    assert_eq!(c.nodes[leader].answers[&id].1, Err(RequestError::NoLeader));
    let Call::Read { query, .. } = get("k") else { panic!() };
    let id = c.ask(leader, Call::Read { group: FIRST_GROUP, query, consistency: Consistency::Local });
    assert!(c.nodes[leader].answers[&id].1.is_ok(), "serializable reads respond immediately");
    let id = c.ask(leader, Call::Status);
    assert!(c.nodes[leader].answers[&id].1.is_ok());
}

#[test]
fn a_restarted_member_has_its_state_and_its_old_session_is_closed() {
    let mut c = Cluster::ready(1);
    assert!(matches!(c.call(0, put("k", "v")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
    c.run_for(secs(1));
    let digest = c.member(0).digest();
    let position = c.member(0).position();
    c.stop(0);
    c.start(0);
    assert_eq!((c.member(0).position(), c.member(0).digest()), (position, digest), "flushed before the stop");
    assert_eq!(value_of(c.call(0, get("k"))), Some("v".into()));
    assert!(matches!(c.call(0, put("k", "w")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
}

#[test]
fn an_unflushed_state_is_replayed_to_the_same_digest() {
    let mut c = Cluster::ready(1);
    c.hold_flushes = true;
    for n in 0..20 {
        assert!(matches!(c.call(0, put(&format!("k{}", n % 3), "v")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
    }
    c.run_for(secs(1));
    assert_eq!(c.held_flushes(), 1, "one flush is in flight at a time");
    let (digest, position) = (c.member(0).digest(), c.member(0).position());
    c.stop(0);
    c.hold_flushes = false;
    c.start(0);
    c.run_until(|c| c.member(0).position().index >= position.index);
    let Ok(Reply::Kv(kv::KvReply::Range(range))) = c.call(0, get("k0")) else { panic!() };
    assert_eq!(range.revision, 21);
    // The restart appends a barrier and a session: compare by replaying a second time.
    c.run_for(secs(1));
    assert_ne!(c.member(0).digest(), digest);
    c.check_digests();
}

#[test]
fn a_member_far_behind_catches_up_by_snapshot() {
    let mut c = Cluster::with(3, MemberLimits::default(), 1_000);
    c.settle();
    let follower = c.a_follower();
    c.stop(follower);
    let leader = c.leader().unwrap();
    for n in 0..50 {
        assert!(matches!(c.call(leader, put(&format!("k{n}"), "v")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
        c.run_for(Nanos::from_millis(20));
    }
    c.start(follower);
    assert_eq!(value_of(c.call(follower, get("k49"))), Some("v".into()));
    assert_eq!(c.nodes[follower].installs, 1);
    assert!(matches!(c.call(follower, put("after", "v")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn a_member_that_has_lost_its_state_follows_the_log_only_after_the_repair() {
    let mut c = Cluster::with(3, MemberLimits::default(), 1_000);
    c.settle();
    let leader = c.leader().unwrap();
    for n in 0..50 {
        c.call(leader, put(&format!("k{n}"), "v")).unwrap();
        c.run_for(Nanos::from_millis(20));
    }
    let follower = c.a_follower();
    c.run_until(|c| c.nodes[follower].disk.entries() < 50);
    c.stop(follower);
    c.nodes[follower].disk.files = Files::default();
    c.nodes[follower].following.clear();

    c.held_installs = Some(Vec::new());
    c.start(follower);
    // This is less than the timeout after which any member that applies nothing stops following.
    c.run_for(secs(2));
    assert_eq!(c.nodes[follower].following, [(FIRST_GROUP, false)]);

    for install in c.held_installs.take().unwrap() {
        c.step(follower, MachineInput::Request(install));
    }
    c.run_until(|c| c.nodes[follower].following.contains(&(FIRST_GROUP, true)));
    assert_eq!(c.nodes[follower].installs, 1);
}

#[test]
fn an_entry_that_arrives_inside_a_snapshot_is_answered_unknown() {
    let mut c = Cluster::with(3, MemberLimits::default(), 1_000);
    c.settle();
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    let (l, f) = (c.nodes[leader].id, c.nodes[follower].id);
    let others: Vec<NodeId> = c.nodes.iter().map(|n| n.id).filter(|id| *id != f).collect();
    // The follower's request gets through, but it receives nothing until the others have compacted their logs.
    c.cut.extend(others.iter().map(|id| (*id, f)));
    let id = c.ask(follower, put("mine", "v"));
    c.run_for(Nanos::from_millis(20));
    c.cut.insert((f, l));
    c.cut.extend(others.iter().map(|id| (f, *id)));
    for n in 0..50 {
        assert!(matches!(c.call(leader, put(&format!("k{n}"), "v")), Ok(Reply::Kv(kv::KvReply::Put(_)))));
        c.run_for(Nanos::from_millis(20));
    }
    c.cut.clear();
    let (_, result) = c.answer(follower, id);
    assert_eq!(result, Err(RequestError::Unknown));
    assert_eq!(value_of(c.call(follower, get("mine"))), Some("v".into()));
    assert_eq!(c.nodes[follower].installs, 1);
}

/// Three members with a quota of 40 kB and auto-compaction.
fn with_auto_compaction() -> Cluster {
    let member = MemberLimits { quota_bytes: 40_000, clears_quota_alarm: true, ..MemberLimits::default() };
    let mut limits = Limits::from(member);
    limits.stores.kv.compaction_quota_bytes = Some(40_000);
    let mut c = Cluster::with(3, limits, LONG_LOG);
    c.settle();
    c
}

#[test]
fn history_is_compacted_early_and_never_raises_the_alarm() {
    let mut c = with_auto_compaction();
    let follower = c.a_follower();
    for _ in 0..200 {
        c.call(follower, put("k", &"x".repeat(1_000))).unwrap();
    }
    c.run_for(secs(1));
    let mut is_readable = |revision| {
        let range = mvcc::RangeOp { key: "k".into(), revision, ..Default::default() };
        c.call(follower, read_call(kv::Query::Range(range), Consistency::Linearizable)).is_ok()
    };
    assert_eq!([170, 190].map(&mut is_readable), [false, true], "the newer half of the history stays");
    c.check_digests();
}

#[test]
fn a_store_that_is_nearly_full_keeps_a_quarter_of_its_quota_as_history() {
    let mut c = with_auto_compaction();
    let leader = c.leader().unwrap();
    for key in 0..30 {
        c.call(leader, put(&format!("live{key}"), &"x".repeat(1_000))).unwrap();
    }
    for revision in 32..130 {
        c.call(leader, put("live0", &"x".repeat(1_000))).unwrap();
        c.run_for(secs(1));
        let range = mvcc::RangeOp { key: "live0".into(), revision: revision - 8, ..Default::default() };
        c.call(leader, read_call(kv::Query::Range(range), Consistency::Linearizable)).unwrap();
    }
}

#[test]
fn the_quotas_alarm_is_cleared_when_keys_are_deleted_even_if_its_member_is_down() {
    for is_down in [false, true] {
        let mut c = with_auto_compaction();
        let leader = c.leader().unwrap();
        let follower = c.a_follower();
        let stored =
            (0..50).take_while(|n| c.call(follower, put(&format!("k{n}"), &"x".repeat(1_000))).is_ok()).count();
        assert_eq!(stored, 37);
        c.run_for(secs(5));
        assert_eq!(c.call(leader, put("small", "v")), Err(RequestError::NoSpace), "live data fills the quota");

        if is_down {
            c.stop(follower);
        }
        let delete = mvcc::DeleteRangeOp { key: "k1".into(), range_end: "k2".into(), prev_kv: false };
        c.call(leader, Call::write(kv::Op::DeleteRange(delete))).unwrap();
        c.run_for(secs(5));
        assert!(c.call(leader, put("small", "v")).is_ok(), "{is_down}");
    }
}

#[test]
fn the_quota_raises_the_alarm_and_still_allows_deletes() {
    let limits = MemberLimits { quota_bytes: 4_000, ..MemberLimits::default() };
    let mut c = Cluster::with(3, limits, LONG_LOG);
    c.settle();
    let follower = c.a_follower();
    let big = "x".repeat(1_000);
    let mut rejected = None;
    for n in 0..10 {
        rejected = c.call(follower, put(&format!("k{n}"), &big)).err();
        if rejected.is_some() {
            break;
        }
    }
    assert_eq!(rejected, Some(RequestError::NoSpace));
    c.run_for(secs(1));
    for n in 0..3 {
        assert_eq!(c.call(n, put("small", "v")), Err(RequestError::NoSpace), "the alarm holds everywhere");
        let grant = Call::write(kv::Op::LeaseGrant(mvcc::LeaseGrantOp { ttl_s: 10, id: 0 }));
        assert_eq!(c.call(n, grant), Err(RequestError::NoSpace));
    }
    let Ok(Reply::System(system::MembershipReply::Alarms(alarms))) =
        c.call(0, Call::Alarm { action: AlarmAction::Get, member: 0, alarm: None })
    else {
        panic!()
    };
    assert_eq!(alarms.len(), 1);
    let delete = mvcc::DeleteRangeOp { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let Ok(Reply::Kv(kv::KvReply::DeleteRange(deleted))) = c.call(follower, Call::write(kv::Op::DeleteRange(delete)))
    else {
        panic!()
    };
    let compact = mvcc::CompactOp { revision: deleted.revision, physical: true };
    assert_eq!(c.call(follower, Call::write(kv::Op::Compact(compact))), Ok(Reply::Kv(kv::KvReply::Compact)));
    let clear = Call::Alarm { action: AlarmAction::Deactivate, member: 0, alarm: Some(AlarmKind::NoSpace) };
    let Ok(Reply::System(system::MembershipReply::Alarms(cleared))) = c.call(0, clear) else { panic!() };
    assert_eq!(cleared, alarms);
    c.run_for(secs(1));
    assert!(c.call(follower, put("small", "v")).is_ok());
    c.run_for(secs(1));
    c.check_digests();
}

pub(super) fn put_leased(key: &str, lease: i64) -> Call {
    Call::write(kv::Op::Put(mvcc::PutOp { key: key.to_owned().into(), lease, ..Default::default() }))
}

#[test]
fn an_unrenewed_lease_expires_with_its_keys() {
    let mut c = Cluster::ready(3);
    let follower = c.a_follower();
    let lease = grant(&mut c, follower, 5);
    assert!(c.call(follower, put_leased("k", lease)).is_ok());
    for _ in 0..4 {
        c.run_for(secs(3));
        let renewed = c.call(follower, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(lease)));
        assert_eq!(renewed, Ok(Reply::Kv(kv::KvReply::LeaseKeepAlive { id: lease, ttl: 5 })));
    }
    assert!(value_of(c.call(0, get("k"))).is_some());
    let Ok(Reply::Kv(kv::KvReply::LeaseTimeToLive { ttl, granted, keys, .. })) =
        c.call(follower, Call::leader_request::<kv::KvStore>(&kv::Request::time_to_live(lease, true)))
    else {
        panic!()
    };
    assert!((3..=5).contains(&ttl), "{ttl}");
    assert_eq!((granted, keys), (5, vec!["k".into()]));
    c.run_for(secs(7));
    assert_eq!(value_of(c.call(0, get("k"))), None);
    for n in 0..3 {
        let gone = c.call(n, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(lease)));
        assert_eq!(gone, Ok(Reply::Kv(kv::KvReply::LeaseKeepAlive { id: lease, ttl: 0 })));
        let Ok(Reply::Kv(kv::KvReply::LeaseTimeToLive { ttl, .. })) =
            c.call(n, Call::leader_request::<kv::KvStore>(&kv::Request::time_to_live(lease, false)))
        else {
            panic!()
        };
        assert_eq!(ttl, -1);
    }
    c.check_digests();
}

#[test]
fn a_new_leader_gives_leases_their_full_ttl_and_then_expires_them() {
    let mut c = Cluster::ready(3);
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    let lease = grant(&mut c, follower, 6);
    assert!(c.call(follower, put_leased("k", lease)).is_ok());
    c.run_for(secs(4));
    c.stop(leader);
    c.run_until(|c| c.leader().is_some());
    c.run_for(secs(5));
    assert!(value_of(c.call(follower, get("k"))).is_some(), "extended");
    c.run_for(secs(5));
    assert_eq!(value_of(c.call(follower, get("k"))), None);
    assert_eq!(
        c.call(follower, read_call(kv::Query::Leases, Consistency::Linearizable)),
        Ok(Reply::Kv(kv::KvReply::Leases(Vec::new())))
    );
}

#[test]
fn a_late_response_about_a_lease_is_not_matched_to_another_request_after_a_restart() {
    let mut c = Cluster::ready(3);
    let follower = c.a_follower();
    let lease = grant(&mut c, follower, 60);
    // The leader receives the request, but cannot confirm its leadership until the requester has restarted.
    c.mute = Some(Channel::Heartbeat);
    c.ask(follower, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(12_345)));
    c.run_for(Nanos::from_millis(10));
    c.stop(follower);
    c.start(follower);
    let id = c.ask(follower, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(lease)));
    c.mute = None;
    assert_eq!(c.answer(follower, id).1, Ok(Reply::Kv(kv::KvReply::LeaseKeepAlive { id: lease, ttl: 60 })));
}

#[test]
fn a_rejected_session_open_is_retried_a_tick_later() {
    let mut c = Cluster::ready(3);
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    c.stop(follower);
    c.start(follower);
    let (from, to) = (c.nodes[leader].id, c.nodes[follower].id);
    c.cut.insert((to, from));
    c.run_until(|c| c.member(follower).view().is_some_and(|view| view.leader == Some(from)));
    let frame = testing::rejection_frame(GroupId(0));
    let before = c.sent(follower, Channel::Forward);
    for _ in 0..100 {
        let (session, channel, frame) = (LinkSession(1), Channel::Forward, frame.clone());
        c.step(follower, MachineInput::Frame { from, session, channel, frame });
    }
    assert!(c.sent(follower, Channel::Forward) - before <= 1);
    c.cut.clear();
    assert!(c.call(follower, put("k", "v")).is_ok());
}

#[test]
fn a_watch_reports_every_change_at_every_member() {
    let mut c = Cluster::ready(3);
    (0..3).for_each(|n| watch_all(&mut c, n, 1, 1));
    for n in 0..10 {
        assert!(c.call(n % 3, put(&format!("k{}", n % 4), "v")).is_ok());
    }
    c.run_for(secs(1));
    let first = events(&c, 0, 1);
    assert_eq!(first.iter().map(|e| e.kv.mod_revision).collect::<Vec<_>>(), (2..=11).collect::<Vec<_>>());
    (1..3).for_each(|n| assert_eq!(events(&c, n, 1), first));
}

#[test]
fn a_slow_watch_stops_at_its_credit_and_loses_nothing() {
    let mut c = Cluster::ready(1);
    c.hold_credit = true;
    watch_all(&mut c, 0, 1, 1);
    let big = "x".repeat(100_000);
    for n in 0..40 {
        assert!(c.call(0, put(&format!("k{n}"), &big)).is_ok());
    }
    c.run_for(secs(1));
    let (reported, owed) = (events(&c, 0, 1).len(), c.nodes[0].owed[&StreamId(1)]);
    assert!(reported < 40, "{reported}");
    assert!((WATCH_CREDIT_BYTES..=WATCH_CREDIT_BYTES + 200_000).contains(&owed), "{owed}");
    c.hold_credit = false;
    c.watch(0, 1, WatchRequest::ReleaseCredit { bytes: owed });
    c.run_for(secs(1));
    let revisions: Vec<i64> = events(&c, 0, 1).iter().map(|e| e.kv.mod_revision).collect();
    assert_eq!(revisions, (2..=41).collect::<Vec<_>>());
}

#[test]
fn a_stream_that_needs_a_leader_ends_without_one() {
    let mut c = Cluster::ready(3);
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    c.watch(follower, 1, WatchRequest::Open { require_leader: true });
    c.watch(follower, 2, WatchRequest::Open { require_leader: false });
    (0..3).filter(|n| *n != follower && *n != leader).for_each(|n| c.stop(n));
    c.stop(leader);
    c.run_for(secs(10));
    assert_eq!(c.nodes[follower].ended.get(&StreamId(1)), Some(&RequestError::NoLeader));
    assert_eq!(c.nodes[follower].ended.get(&StreamId(2)), None);
    c.watch(follower, 3, WatchRequest::Open { require_leader: true });
    assert_eq!(c.nodes[follower].ended.get(&StreamId(3)), Some(&RequestError::NoLeader));
}

#[test]
fn requests_that_break_a_rule_never_reach_the_log() {
    let mut c = Cluster::ready(1);
    let before = c.log_len();
    let cases = [
        (put("", "v"), RequestError::own(KvError::EmptyKey)),
        (get(""), RequestError::own(KvError::EmptyKey)),
        (put(".triune/mq/t/0/k", "v"), RequestError::Reserved { store: "the queue", prefix: ".triune/mq/" }),
        (get(".triune/cache/0/k"), RequestError::Reserved { store: "the cache", prefix: ".triune/cache/" }),
    ];
    for (call, error) in cases {
        assert_eq!(c.call(0, call), Err(error));
    }
    let huge = put("k", &"x".repeat(2 << 20));
    assert!(matches!(c.call(0, huge), Err(RequestError::TooLarge { bytes_max, .. }) if bytes_max == 3 << 19));
    assert_eq!(c.log_len(), before);
}

#[test]
fn too_many_waiting_calls_are_rejected_and_never_proposed() {
    let limits = MemberLimits { waiting_max: 4, ..MemberLimits::default() };
    let mut c = Cluster::with(3, limits, LONG_LOG);
    c.settle();
    let leader = c.leader().unwrap();
    (0..3).filter(|n| *n != leader).for_each(|n| c.stop(n));
    for n in 0..4 {
        c.ask(leader, put(&format!("k{n}"), "v"));
    }
    let id = c.ask(leader, put("k", "v"));
    assert_eq!(c.nodes[leader].answers[&id].1, Err(RequestError::Busy));
    let id = c.ask(leader, get("k"));
    assert_eq!(c.nodes[leader].answers[&id].1, Err(RequestError::Busy));
}

#[test]
fn a_cancelled_call_is_not_answered() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    (0..3).filter(|n| *n != leader).for_each(|n| c.stop(n));
    let ids = [
        c.ask(leader, put("k", "v")),
        c.ask(leader, get("k")),
        c.ask(leader, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(5))),
    ];
    for id in ids {
        c.step(leader, MachineInput::Request(Request::Cancel(id)));
    }
    c.run_for(secs(20));
    assert!(ids.iter().all(|id| !c.nodes[leader].answers.contains_key(id)));
}

#[test]
fn a_physical_compaction_waits_for_the_removal() {
    let mut c = Cluster::ready(1);
    for _ in 0..5 {
        assert!(c.call(0, put("k", "v")).is_ok());
    }
    c.run_for(secs(1));
    c.hold_flushes = true;
    let compact = |physical| Call::write(kv::Op::Compact(mvcc::CompactOp { revision: 4, physical }));
    let id = c.ask(0, compact(true));
    c.run_for(secs(1));
    assert!(!c.nodes[0].answers.contains_key(&id));
    c.release_flushes();
    assert_eq!(c.answer(0, id).1, Ok(Reply::Kv(kv::KvReply::Compact)));
    assert_eq!(c.call(0, compact(false)), Err(RequestError::own(KvError::Compacted { compacted: 4 })));
}

#[test]
fn members_hash_alike_and_status_reports_the_leader() {
    let mut c = Cluster::ready(3);
    for n in 0..9 {
        assert!(c.call(n % 3, put("k", "v")).is_ok());
    }
    c.run_for(secs(1));
    let hash = |c: &mut Cluster, n| c.call(n, read_call(kv::Query::HashKv(0), Consistency::Local)).unwrap();
    let first = hash(&mut c, 0);
    assert!((1..3).all(|n| hash(&mut c, n) == first));
    let leader = c.leader().unwrap();
    let leader_id = c.member(leader).members().find(|r| r.disk == c.nodes[leader].id.0).unwrap().member_id;
    for n in 0..3 {
        let Ok(Reply::Status(status)) = c.call(n, Call::Status) else { panic!() };
        assert_eq!(status.leader, leader_id);
        assert!(status.caught_up);
    }
}

#[test]
fn a_rejected_flush_is_merged_into_the_next_without_deleted_rows() {
    let mut c = Cluster::ready(1);
    c.hold_flushes = true;
    let big = "x".repeat(10_000);
    for n in 0..8 {
        assert!(c.call(0, put(&format!("k{n}"), &big)).is_ok());
    }
    c.run_for(secs(1));
    c.reject_flush(0);
    assert_eq!(c.call(0, put("more", "v")), Err(RequestError::NoSpace), "new data is rejected");
    c.run_for(secs(1));
    assert!(c.flush_bytes(0) >= 80_000, "nothing was deleted yet: {} bytes", c.flush_bytes(0));
    c.reject_flush(0);
    let delete = mvcc::DeleteRangeOp { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let Ok(Reply::Kv(kv::KvReply::DeleteRange(deleted))) = c.call(0, Call::write(kv::Op::DeleteRange(delete))) else {
        panic!()
    };
    let compact = mvcc::CompactOp { revision: deleted.revision, physical: false };
    assert_eq!(c.call(0, Call::write(kv::Op::Compact(compact))), Ok(Reply::Kv(kv::KvReply::Compact)));
    c.run_for(secs(1));
    assert!(c.flush_bytes(0) < 10_000, "deletes shrink the flush: {} bytes", c.flush_bytes(0));
    c.release_flushes();
    assert!(c.call(0, put("again", "v")).is_ok());
    c.run_for(secs(1));
    let revision = c.member(0).kv().revision();
    c.stop(0);
    c.start(0);
    c.run_for(secs(3));
    assert_eq!(c.member(0).kv().revision(), revision, "the rejected flush is on disk, or in the log");
    assert_eq!(value_of(c.call(0, get("again"))), Some("v".into()));
    assert_eq!(value_of(c.call(0, get("k1"))), None);
}

#[test]
fn a_full_disk_compacts_the_log() {
    let mut c = Cluster::ready(3);
    for n in 0..20 {
        assert!(c.call(0, put(&format!("k{n}"), "v")).is_ok());
    }
    c.run_for(secs(1));
    let leader = c.leader().unwrap();
    assert!(c.nodes[leader].disk.entries() >= 20, "kept for followers");
    c.step(leader, MachineInput::NoSpace);
    c.run_for(secs(1));
    assert!(c.nodes[leader].disk.entries() <= 2, "{} entries were kept", c.nodes[leader].disk.entries());
    c.check_digests();
}
