//! Full disks, full memory and quotas: which writes are rejected, and how the cluster recovers.

use triune_consensus::{MachineInput, Role};
use triune_kv::internal::mvcc;
use triune_kv::internal::store::{self as kv, WatchRequest};
use triune_member::api::*;
use triune_member::limits::memory::{MemoryBudget, MemoryUse};
use triune_member::testing::MemberLimits;
use triune_mq::internal::store::Op;
use triune_mq::internal::{Append, NewTopic, TopicChange};
use triune_mq::{Batch, RawRecord};
use triune_storage::DiskSpace;
use triune_transport::{Channel, Nanos, NodeId};

use super::kit::*;
use crate::typed::{Reply, WithKv as _};

const SECOND: Nanos = Nanos::from_secs(1);

/// The topic `t` is in group 0.
fn cluster(data_groups: u32, limits: MemberLimits) -> Cluster {
    let mut c = Cluster::with(3, limits, 4_000);
    c.run_for(Nanos::from_secs(10));
    c.call(0, Call::write(Op::CreateTopics(vec![NewTopic::new("t", 1)]))).unwrap();
    if data_groups > 0 {
        c.add_data_groups(data_groups);
        c.run_for(Nanos::from_secs(10));
    }
    c
}

/// Whether the member accepts a put, and a record.
fn accepts(c: &mut Cluster, n: usize) -> [bool; 2] {
    c.run_for(SECOND);
    let append = Append { topic: "t".into(), partition: 0, batch: Batch::build(&[RawRecord::default()], None) };
    [put("k", "v"), Call::write(Op::Produce(vec![append]))].map(|call| match c.call(n, call) {
        Err(RequestError::NoSpace) => false,
        result => result.map(|_| true).unwrap(),
    })
}

fn set_free_gib(c: &mut Cluster, n: usize, gib: u64) {
    c.step(n, MachineInput::Request(Request::DiskSpace(DiskSpace { total: 100 << 30, free: gib << 30 })));
}

fn groups_led(c: &Cluster, n: usize) -> usize {
    c.member(n).views().filter(|(_, view)| view.role == Role::Leader).count()
}

#[test]
fn the_queue_leaves_4_gib_free_or_a_quarter_of_a_small_disk() {
    for (total, free_min) in [(100 << 30, 4 << 30), (8 << 30, 2 << 30)] {
        let mut c = cluster(0, MemberLimits::default());
        for (free, accepts_records) in [(free_min, true), (free_min - 1, false)] {
            for n in 0..3 {
                c.step(n, MachineInput::Request(Request::DiskSpace(DiskSpace { total, free })));
            }
            assert_eq!(accepts(&mut c, 0), [true, accepts_records]);
        }
    }
}

#[test]
fn writes_stop_only_while_no_quorum_has_space() {
    let mut c = cluster(0, MemberLimits::default());
    c.step(0, MachineInput::NoSpace);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true; 2]; 3]);
    c.step(1, MachineInput::NoSpace);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[false; 2]; 3]);
    c.step(1, MachineInput::SpaceAvailable);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true; 2]; 3]);
    set_free_gib(&mut c, 1, 0);
    assert_eq!(accepts(&mut c, 2), [false; 2], "the second is about to fill up");
    set_free_gib(&mut c, 1, 50);
    c.stop(1);
    assert_eq!(accepts(&mut c, 2), [false; 2], "the full member is needed");
}

#[test]
fn a_quiet_log_expires_and_a_member_that_was_down_gets_a_snapshot() {
    for protocol in ["raft", "paxos", "zab"] {
        let limits = MemberLimits { log_keep: Nanos::from_secs(5), ..MemberLimits::default() };
        let mut c = Cluster::with_protocols(3, limits, LONG_LOG, protocol.parse().unwrap()).with_data_groups(1);
        c.run_for(Nanos::from_secs(10));
        let leader = c.leader().unwrap();
        let away = c.a_follower();
        c.stop(away);
        c.call(leader, put("k", "v")).unwrap();
        c.run_for(Nanos::from_secs(4));
        assert!(c.nodes[leader].disk.entries() > 0, "{protocol}");

        c.run_until(|c| c.nodes[leader].disk.entries() + c.nodes[leader].disk.other_entries() == 0);
        c.start(away);
        c.run_until(|c| c.nodes[away].installs > 0);
        assert_eq!(value_of(c.call(away, get("k"))).as_deref(), Some("v"), "{protocol}");
    }
}

#[test]
fn the_queue_leaves_space_for_the_other_stores() {
    let mut c = cluster(0, MemberLimits::default());
    set_free_gib(&mut c, 0, 3);
    assert_eq!(accepts(&mut c, 0), [true, true]);
    set_free_gib(&mut c, 1, 3);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true, false]; 3]);
    set_free_gib(&mut c, 0, 5);
    assert_eq!(accepts(&mut c, 2), [true, true]);
}

#[test]
fn the_quota_of_the_key_value_store_stops_no_other_store() {
    let mut c = cluster(0, MemberLimits { quota_bytes: 4_000, ..MemberLimits::default() });
    assert_eq!(c.call(0, put("k", &"x".repeat(5_000))), Err(RequestError::NoSpace));
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[false, true]; 3]);
}

#[test]
fn a_full_member_hands_over_its_groups_and_gets_none_back() {
    let mut c = cluster(6, MemberLimits::default());
    let full = c.leader().unwrap();
    assert!(groups_led(&c, full) > 1);
    c.step(full, MachineInput::NoSpace);
    for _ in 0..20 {
        c.run_for(Nanos::from_millis(500));
        assert_eq!(groups_led(&c, full), 0);
    }
}

#[test]
fn a_leader_with_a_stuck_log_falls_behind_and_returns() {
    let mut c = cluster(3, MemberLimits::default());
    let full = c.leader().unwrap();
    let other = (full + 1) % 3;
    c.stuck_log = Some(full);
    let pending = c.ask(full, put("pending", "v"));
    c.step(full, MachineInput::NoSpace);
    c.run_for(Nanos::from_secs(2));
    assert!(c.nodes[full].answers.contains_key(&pending), "its clients do not wait for their deadline");
    c.run_for(Nanos::from_secs(3));
    (0..100).for_each(|n| _ = c.call(other, put(&format!("k{n}"), "v")).unwrap());
    c.run_for(SECOND);
    assert!(c.nodes[other].disk.entries() < 60, "the others keep no more for it than usual");
    assert_eq!(
        [put("k", "v"), get("k")].map(|call| c.call(full, call).err()),
        [const { Some(RequestError::NoLeader) }; 2]
    );

    c.release_log();
    c.step(full, MachineInput::SpaceAvailable);
    c.run_for(Nanos::from_secs(5));
    assert!(c.call(full, put("k", "v")).is_ok());
    assert_eq!(c.member(full).kv().revision(), 103);
    c.check_digests();
}

#[test]
fn a_stuck_member_serves_reads_if_no_other_can() {
    let mut c = Cluster::ready(1);
    c.stuck_log = Some(0);
    c.ask(0, put("pending", "v"));
    c.step(0, MachineInput::NoSpace);
    c.run_for(Nanos::from_secs(3));
    assert_eq!(value_of(c.call(0, get("k"))), None);
}

/// Reports that the member has allocated this much of 100 MiB.
fn set_memory_mib(c: &mut Cluster, n: usize, mib: u64) {
    set_memory(c, n, mib, MemoryBudget(100 << 20));
}

fn set_memory(c: &mut Cluster, n: usize, mib: u64, budget: MemoryBudget) {
    let used = MemoryUse { budget, allocated_bytes: mib << 20, resident_bytes: mib.max(70) << 20 };
    c.step(n, MachineInput::Request(Request::Memory(used)));
    c.run_for(SECOND);
}

#[test]
fn a_majority_that_is_short_of_memory_stops_new_data_before_the_log_but_no_deletion() {
    let mut c = cluster(0, MemberLimits::default());
    c.call(0, put("k", "v")).unwrap();
    let follower = c.a_follower();
    let other_follower = 3 - follower - c.leader().unwrap();
    set_memory_mib(&mut c, other_follower, 65);
    set_memory_mib(&mut c, follower, 90);
    let log_writes = c.log_writes;
    for n in 0..3 {
        let append = Append { topic: "t".into(), partition: 0, batch: Batch::build(&[RawRecord::default()], None) };
        let more_partitions = TopicChange { name: "t".into(), partitions: Some(2), ..TopicChange::default() };
        let writes = [Op::Produce(vec![append]), Op::AlterTopics(vec![more_partitions])].map(Call::write);
        for call in writes.into_iter().chain([put("k", "w")]) {
            assert_eq!(c.call(n, call), Err(RequestError::NoMemory));
        }
    }
    assert_eq!(c.log_writes, log_writes);

    let delete = mvcc::DeleteRangeOp { key: "k".into(), ..Default::default() };
    c.call(follower, Call::write(kv::Op::DeleteRange(delete))).unwrap();
    set_memory_mib(&mut c, follower, 50);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true; 2]; 3]);
}

#[test]
fn a_member_that_dies_or_hangs_while_it_is_short_of_memory_stops_nothing() {
    let hang = |c: &mut Cluster, n: usize| c.cut = c.nodes.iter().map(|to| (c.nodes[n].id, to.id)).collect();
    for fail in [Cluster::stop, hang] {
        let mut c = cluster(0, MemberLimits::default());
        let short = c.leader().unwrap();
        let other = c.a_follower();
        set_memory_mib(&mut c, short, 65);
        assert_eq!(c.call(other, put("k", "v")), Err(RequestError::NoMemory));
        fail(&mut c, short);
        c.run_for(Nanos::from_secs(3));
        assert_eq!(accepts(&mut c, other), [true; 2]);
    }
}

#[test]
fn a_follower_that_is_short_of_memory_stops_nothing_and_falls_behind_before_it_is_killed() {
    let mut c = cluster(0, MemberLimits::default());
    let leader = c.leader().unwrap();
    let short = c.a_follower();
    set_memory_mib(&mut c, short, 65);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true; 2]; 3]);

    set_memory_mib(&mut c, short, 90);
    let position = c.member(short).position();
    c.call(leader, put("k", "new")).unwrap();
    c.run_for(Nanos::from_secs(5));
    assert_eq!(c.member(short).position(), position);
    assert_eq!(c.call(short, get("k")), Err(RequestError::NoLeader));
    assert_eq!(c.leader(), Some(leader));

    set_memory_mib(&mut c, leader, 65);
    assert_eq!(c.member(short).position(), position, "what fills the others would not fit here");

    set_memory_mib(&mut c, short, 50);
    assert_eq!(value_of(c.call(short, get("k"))).as_deref(), Some("new"));
}

#[test]
fn a_follower_that_is_short_of_memory_stops_new_data_while_the_quorum_needs_it() {
    let mut c = cluster(0, MemberLimits::default());
    let leader = c.leader().unwrap();
    let short = c.a_follower();
    set_memory_mib(&mut c, short, 90);
    c.stop(3 - leader - short);
    c.run_for(SECOND);
    assert_eq!(c.call(leader, put("k", "v")), Err(RequestError::NoMemory));
    c.call(leader, Call::Probe { group: 0 }).unwrap();
}

#[test]
fn a_follower_that_is_short_of_memory_stops_nothing_if_only_its_own_links_fail() {
    for mib in [65, 90] {
        let mut c = cluster(0, MemberLimits::default());
        let leader = c.leader().unwrap();
        let short = c.a_follower();
        set_memory_mib(&mut c, short, mib);
        for silent in [3 - leader - short, leader] {
            c.cut.insert((c.nodes[silent].id, c.nodes[short].id));
            c.run_for(Nanos::from_secs(4));
            assert_eq!(c.call(leader, put("k", "v")).err(), None, "{mib} MiB");
        }
    }
}

#[test]
fn a_follower_that_has_fallen_behind_stays_there_if_a_link_breaks() {
    let mut c = cluster(0, MemberLimits::default());
    let leader = c.leader().unwrap();
    let short = c.a_follower();
    set_memory_mib(&mut c, short, 90);
    let position = c.member(short).position();
    c.call(leader, put("k", "v")).unwrap();
    set_memory_mib(&mut c, leader, 65);

    let [at, peer] = [short, 3 - leader - short].map(|n| c.nodes[n].id);
    c.link(at, peer, false);
    c.link(at, peer, true);
    c.run_for(Nanos::from_secs(3));
    assert_eq!(c.member(short).position(), position);
}

#[test]
fn no_quorum_needs_a_learner_that_is_short_of_memory() {
    let mut c = cluster(0, MemberLimits::default());
    c.call(0, Call::MemberAdd { peer_addr: "m4:2380".into(), name: "m4".into(), learner: true }).unwrap();
    c.call(0, Call::Join { name: "m4".into(), disk: NodeId(40), peer_addr: "m4:2380".into() }).unwrap();
    let learner = c.add_blank("m4", 40);
    c.run_for(Nanos::from_secs(5));
    for n in [0, 1, learner] {
        set_memory_mib(&mut c, n, 65);
    }
    let Ok(Reply::Status(status)) = c.call(learner, Call::Status) else { panic!("no status") };
    assert_eq!(status.pressure.own_memory, MemoryLevel::Short);
}

#[test]
fn a_leader_that_is_short_of_memory_hands_over_only_to_a_member_with_a_larger_budget() {
    let mut c = cluster(3, MemberLimits::default());
    let short = c.leader().unwrap();
    let other = c.a_follower();
    set_memory_mib(&mut c, other, 50);
    set_memory_mib(&mut c, short, 65);
    assert_eq!(c.leader(), Some(short));

    set_memory(&mut c, other, 50, MemoryBudget(200 << 20));
    for _ in 0..10 {
        assert_eq!(groups_led(&c, short), 0);
        c.call(other, put("k", "v")).unwrap();
        c.run_for(SECOND);
    }
}

#[test]
fn the_end_of_a_shortage_of_memory_is_repeated_for_a_peer_that_missed_it() {
    let mut c = cluster(0, MemberLimits::default());
    let leader = c.leader().unwrap();
    let peer = c.a_follower();
    set_memory_mib(&mut c, leader, 65);
    c.cut.insert((c.nodes[leader].id, c.nodes[peer].id));
    set_memory_mib(&mut c, leader, 50);
    assert_eq!(c.call(peer, put("k", "v")), Err(RequestError::NoMemory));
    c.cut.clear();
    assert_eq!(accepts(&mut c, peer), [true; 2]);
}

#[test]
fn a_shortage_reaches_the_peers_immediately_and_not_behind_commands() {
    let mut c = cluster(0, MemberLimits::default());
    c.mute = Some(Channel::Forward);
    c.step(0, MachineInput::NoSpace);
    c.step(1, MachineInput::NoSpace);
    c.run_for(c.latency);
    assert_eq!(c.call(2, put("k", "v")), Err(RequestError::NoSpace));
}

#[test]
fn a_state_that_makes_space_for_a_snapshot_is_freed_and_never_read() {
    let mut c = cluster(0, MemberLimits::default());
    let follower = c.a_follower();
    let leader = c.leader().unwrap();
    c.call(follower, put("k", "old")).unwrap();
    c.run_for(Nanos::from_secs(2));
    c.stop(follower);
    for _ in 0..60 {
        c.call(leader, put("k", "new")).unwrap();
        c.run_for(Nanos::from_millis(50));
    }
    c.held_installs = Some(Vec::new());
    c.start(follower);
    c.run_until(|c| c.nodes[follower].installs == 1);

    let Ok(Reply::Status(status)) = c.call(follower, Call::Status) else { panic!("no status") };
    assert_eq!(status.reports.get::<kv::Report>().keys, 0);
    let range = mvcc::RangeOp { key: "k".into(), ..Default::default() };
    let read = c.ask(follower, Call::read_local::<kv::KvStore>(kv::Query::Range(range)));
    let create = mvcc::WatchCreate { key: "k".into(), start_revision: 1, ..Default::default() };
    c.watch(follower, 1, WatchRequest::Open { require_leader: false });
    c.watch(follower, 1, WatchRequest::Create(create));
    c.run_for(SECOND);
    assert!(!c.nodes[follower].answers.contains_key(&read));

    for installed in c.held_installs.take().unwrap() {
        c.step(follower, MachineInput::Request(installed));
    }
    assert_eq!(value_of(c.answer(follower, read).1), Some("new".into()));
    c.run_for(SECOND);
    assert_eq!(c.nodes[follower].watched.values().flatten().map(|it| it.events.len()).sum::<usize>(), 61);
    c.check_digests();
}
