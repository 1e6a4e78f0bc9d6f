//! Full disks and quotas: who refuses what, and how it ends.

use triune_consensus::{MachineInput, Role};
use triune_member::api::*;
use triune_member::testing::MemberLimits;
use triune_mq::store::Op;
use triune_mq::{Append, Batch, NewTopic, Record};
use triune_storage::DiskSpace;
use triune_transport::Nanos;

use super::kit::*;
use crate::typed::WithKv as _;

const SECOND: Nanos = Nanos::from_secs(1);

fn cluster(groups: u32, limits: MemberLimits) -> Cluster {
    let mut c = Cluster::with_groups(3, groups, limits, 20);
    c.run_for(Nanos::from_secs(10));
    c.call(0, Call::write(Op::CreateTopics(vec![NewTopic::new("t", 1)]))).unwrap();
    c
}

/// Whether the member accepts a put, and a record.
fn accepts(c: &mut Cluster, n: usize) -> [bool; 2] {
    c.run_for(SECOND);
    let append = Append { topic: "t".into(), partition: 0, batch: Batch::build(&[Record::default()], None) };
    [put("k", "v"), Call::write(Op::Produce(vec![append]))].map(|call| match c.call(n, call) {
        Err(Refusal::NoSpace) => false,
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
fn writes_stop_only_while_no_quorum_has_room() {
    let mut c = cluster(1, MemberLimits::default());
    c.step(0, MachineInput::NoSpace);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true; 2]; 3]);
    c.step(1, MachineInput::NoSpace);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[false; 2]; 3]);
    c.step(1, MachineInput::SpaceAgain);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true; 2]; 3]);
    set_free_gib(&mut c, 1, 0);
    assert_eq!(accepts(&mut c, 2), [false; 2], "the second is about to fill up");
    set_free_gib(&mut c, 1, 50);
    c.stop(1);
    assert_eq!(accepts(&mut c, 2), [false; 2], "the full member is needed");
}

#[test]
fn a_quiet_log_expires_and_a_member_that_was_away_gets_a_snapshot() {
    for protocol in ["raft", "paxos", "zab"] {
        let limits = MemberLimits { log_keep: Nanos::from_secs(5), ..MemberLimits::default() };
        let mut c = Cluster::with_protocols(3, 2, limits, 10_000, protocol.parse().unwrap());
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
fn the_queue_leaves_room_for_the_other_stores() {
    let mut c = cluster(1, MemberLimits::default());
    set_free_gib(&mut c, 0, 3);
    assert_eq!(accepts(&mut c, 0), [true, true]);
    set_free_gib(&mut c, 1, 3);
    assert_eq!([0, 1, 2].map(|n| accepts(&mut c, n)), [[true, false]; 3]);
    set_free_gib(&mut c, 0, 5);
    assert_eq!(accepts(&mut c, 2), [true, true]);
}

#[test]
fn the_quota_of_the_key_value_store_stops_no_other_store() {
    let mut c = cluster(1, MemberLimits { quota_bytes: 4_000, ..MemberLimits::default() });
    assert_eq!(c.call(0, put("k", &"x".repeat(5_000))), Err(Refusal::NoSpace));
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
fn a_leader_with_a_stuck_log_drops_behind_and_returns() {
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
    assert_eq!([put("k", "v"), get("k")].map(|call| c.call(full, call).err()), [const { Some(Refusal::NoLeader) }; 2]);

    c.release_log();
    c.step(full, MachineInput::SpaceAgain);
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
