//! Data groups: placement, replica moves, and availability while members are down.

use std::collections::BTreeSet;

use triune_consensus::MachineInput;
use triune_member::ProtocolKind;
use triune_member::api::{self, Call, Consistency, Request, RequestError};
use triune_member::placement::{FIRST_DATA_GROUP, PlacementStatus, Throttle, Wait};
use triune_member::testing::MemberLimits;
use triune_mq::internal::store::{Op, Query, QueueReply};
use triune_mq::internal::transaction::{self, Action, Producer};
use triune_mq::internal::{Append, NewTopic, OffsetQuery, OffsetTarget, Plan, Publish, Txn};
use triune_mq::testing::remote_arrival;
use triune_mq::wire::TopicPartitions;
use triune_mq::{Batch, RawRecord};
use triune_storage::DiskSpace;
use triune_transport::{Channel, GroupId, Nanos, NodeId};

use super::kit::*;
use crate::typed::{Reply, read_call};

/// The numbers of members, zones and data groups.
pub(super) struct Shape {
    pub(super) members: usize,
    pub(super) zones: usize,
    pub(super) data: u32,
}

/// Partition n of the topic `t` is in the nth data group.
pub(super) fn placed(protocol: ProtocolKind, Shape { members, zones, data }: Shape) -> Cluster {
    let mut c = Cluster::with_protocols(3, MemberLimits::default(), 4_000, protocol.into());
    c.zones = zones;
    (0..3).for_each(|n| c.stop(n));
    (0..3).for_each(|n| c.start(n));
    c.settle();
    c.call(0, Call::AddDataGroups { total: 1 }).unwrap();
    (3..members).for_each(|_| join(&mut c));
    c.settle();
    c.call(0, Call::AddDataGroups { total: data }).unwrap();
    balance(&mut c);
    c.call(0, Call::write(Op::CreateTopics(vec![NewTopic::new("t", data as i32)]))).unwrap();
    c
}

pub(super) fn join(c: &mut Cluster) {
    let (via, number) = (c.leader().unwrap(), c.nodes.len() + 1);
    let (name, peer_addr) = (format!("m{number}"), format!("m{number}:2380"));
    c.call(via, Call::MemberAdd { peer_addr: peer_addr.clone(), name: name.clone(), learner: false }).unwrap();
    c.call(via, Call::Join { name: name.clone(), disk: NodeId(number as u64 * 10), peer_addr }).unwrap();
    c.add_blank(&name, number as u64 * 10);
    c.settle();
}

fn status(c: &mut Cluster) -> PlacementStatus {
    c.run_until(|c| c.leader().is_some());
    let answer = c.call(c.leader().unwrap(), Call::Placement);
    let Ok(Reply::Other(api::Reply::Placement(status))) = answer else { panic!("{answer:?}") };
    *status
}

/// Waits until nothing moves and every group has its preferred leader.
pub(super) fn balance(c: &mut Cluster) -> PlacementStatus {
    for _ in 0..120 {
        c.run_for(Nanos::from_secs(1));
        let now = status(c);
        if now.is_balanced && now.groups.iter().skip(1).all(|it| it.leader == it.voters.first().copied()) {
            return now;
        }
    }
    panic!("not balanced: {:#?}", status(c))
}

pub(super) fn group_of(partition: i32) -> GroupId {
    data_group(partition as u32)
}

pub(super) fn holders(c: &Cluster, group: GroupId) -> Vec<usize> {
    let holds = |n: &usize| c.nodes[*n].member.iter().flat_map(|member| member.groups()).any(|(id, ..)| id == group);
    (0..c.nodes.len()).filter(holds).collect()
}

pub(super) fn append(partition: i32, bytes: usize) -> Call {
    let batch = Batch::build(&[RawRecord { value: Some(vec![7; bytes].into()), ..RawRecord::default() }], None);
    Call::write(Op::Produce(vec![Append { topic: "t".into(), partition, batch }])).in_group(group_of(partition))
}

pub(super) fn produce(c: &mut Cluster, partition: i32, bytes: usize) {
    let answer = c.call(holders(c, group_of(partition))[0], append(partition, bytes));
    assert!(matches!(&answer, Ok(Reply::Mq(QueueReply::Produce(all))) if all[0].is_ok()), "{answer:?}");
}

pub(super) fn end_offset(c: &mut Cluster, n: usize, partition: i32) -> i64 {
    let query = Query::Offsets(vec![OffsetQuery { topic: "t".into(), partition, target: OffsetTarget::LastStable }]);
    let answer = c.call(n, read_call(query, Consistency::Linearizable).in_group(group_of(partition)));
    let Ok(Reply::Mq(QueueReply::Offsets(plan))) = answer else { panic!("{answer:?}") };
    plan.finish()[0].unwrap().offset
}

fn member_id(c: &Cluster, n: usize) -> u64 {
    c.member(c.leader().unwrap()).members().find(|record| record.node() == c.nodes[n].id).unwrap().member_id
}

pub(super) fn begin_removal(c: &mut Cluster, n: usize) {
    let (via, member) = (c.leader().unwrap(), member_id(c, n));
    c.ask(via, Call::MemberRemove { member });
    c.run_until(|c| c.member(via).members().all(|record| record.member_id != member || record.is_leaving()));
}

fn remove(c: &mut Cluster, n: usize) {
    begin_removal(c, n);
    c.run_until(|c| c.nodes[n].fatal.is_some());
    c.stop(n);
}

fn rejection(c: &mut Cluster, n: usize) -> String {
    let answer = c.call(0, Call::MemberRemove { member: member_id(c, n) });
    let Err(RequestError::Invalid(text)) = answer else { panic!("not rejected: {answer:?}") };
    text.into()
}

#[test]
fn groups_follow_the_members_as_they_come_and_go_and_keep_their_records() {
    for protocol in ProtocolKind::ALL {
        let c = &mut placed(protocol, Shape { members: 3, zones: 0, data: 4 });
        (0..12).for_each(|n| produce(c, n % 4, 10));
        (0..3).for_each(|_| join(c));
        balance(c);
        assert!((0..6).all(|n| c.member(n).groups().count() == 2), "each has two data groups");
        (0..4).for_each(|partition| produce(c, partition, 10));
        // The replicas move back to the initial members, which had deleted them.
        for n in 3..6 {
            remove(c, n);
        }
        balance(c);
        for (n, partition) in (0..3).flat_map(|n| (0..4).map(move |partition| (n, partition))) {
            assert_eq!(end_offset(c, n, partition), 4 + n as i64, "{protocol:?}");
            c.call(n, append(partition, 10)).unwrap();
        }
        c.check_digests();
    }
}

#[test]
fn nine_members_with_nine_data_groups_each_lead_one() {
    let status = balance(&mut placed(ProtocolKind::Raft, Shape { members: 9, zones: 0, data: 9 }));
    assert_eq!(BTreeSet::from_iter(status.groups[1..].iter().map(|it| it.leader)).len(), 9);
}

#[test]
fn the_data_groups_of_one_or_two_members_gain_voters_as_the_cluster_grows() {
    for (protocol, members) in ProtocolKind::ALL.into_iter().flat_map(|protocol| [(protocol, 1), (protocol, 2)]) {
        let c =
            &mut Cluster::with_protocols(members, MemberLimits::default(), 4_000, protocol.into()).with_data_groups(2);
        c.call(0, Call::write(Op::CreateTopics(vec![NewTopic::new("t", 2)]))).unwrap();
        (0..2).for_each(|partition| produce(c, partition, 10));
        (members..3).for_each(|_| join(c));
        assert!(balance(c).groups.iter().all(|group| group.voters.len() == 3), "{protocol:?}, from {members}");

        c.stop(0);
        c.run_for(Nanos::from_secs(5));
        assert_eq!([0, 1].map(|partition| end_offset(c, 2, partition)), [1, 1], "{protocol:?}, from {members}");
    }
}

#[test]
fn a_member_without_a_replica_rejects_writes_but_learns_the_offsets_of_its_transaction() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 4, zones: 0, data: 1 });
    let other = (0..4).find(|n| !holders(c, FIRST_DATA_GROUP).contains(n)).unwrap();
    assert_eq!(c.call(other, append(0, 1)), Err(RequestError::NotHosted(FIRST_DATA_GROUP)));
    produce(c, 0, 1);
    let publish = Publish { topic: "t".into(), ..Publish::default() };
    let answer = c.call(other, Call::write(Op::Txn(Txn { success: vec![publish.into()], ..Txn::default() })));
    let Ok(Reply::Mq(QueueReply::Txn(decided))) = answer else { panic!("{answer:?}") };
    let (group, position) = decided.awaited().unwrap();
    let (receipt, offsets) = remote_arrival(group, position);
    assert_eq!(c.call(other, receipt.call), Ok(Reply::Mq(QueueReply::Delivered)));
    assert_eq!(c.call(other, offsets.call), Ok(Reply::Mq(QueueReply::Arrival(vec![Some(1)]))));
}

#[test]
fn the_loss_of_a_zone_stops_no_group() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 3, zones: 2, data: 6 });
    // Three of the first five voters share a zone, until the planner has a third.
    (0..2).for_each(|_| join(c));
    c.zones = 3;
    join(c);
    balance(c);
    [0, 2, 4].into_iter().for_each(|n| c.stop(n));
    c.run_for(Nanos::from_secs(5));
    c.call(1, put("k", "v")).unwrap();
    (0..6).for_each(|partition| produce(c, partition, 1));
}

#[test]
fn a_group_without_a_quorum_stops_only_the_transactions_that_use_it() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 6, zones: 0, data: 2 });
    let dead = holders(c, group_of(1));
    dead[..2].iter().for_each(|n| c.stop(*n));
    c.run_for(Nanos::from_secs(5));
    let mut join_partition = |id: &str, partition| {
        let mut change = |producer, action| {
            let op = transaction::Op { transactional_id: id.into(), producer, v2: false, action };
            c.call(dead[2], Call::write(Op::Transaction(op.into())))
        };
        let answer = change(Producer::default(), Action::Init { timeout_ms: 60_000 });
        let Ok(Reply::Mq(QueueReply::Transaction(transaction::TransactionReply::Producer(producer)))) = answer else {
            panic!("{answer:?}")
        };
        change(producer, Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![partition] }]))
    };
    assert_eq!(join_partition("stuck", 1), Err(RequestError::TimedOut));
    join_partition("free", 0).unwrap();
    produce(c, 0, 1);
}

#[test]
fn a_removal_is_rejected_if_it_leaves_too_few_members_or_zones_or_too_little_space() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 3, zones: 3, data: 1 });
    assert!(rejection(c, 0).contains("needs 3 members"));
    produce(c, 0, 10_000);
    join(c);
    assert!(rejection(c, 1).contains("in zone z1"));
    c.step(3, MachineInput::Request(Request::DiskSpace(DiskSpace { total: 4_000, free: 2_000 })));
    c.run_for(Nanos::from_secs(3));
    assert!(rejection(c, 0).contains("no other member has disk space"));
}

#[test]
fn no_group_moves_to_a_full_member_between_its_start_and_its_next_measurement() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 3, zones: 0, data: 4 });
    (0..4).for_each(|partition| produce(c, partition, 10_000));
    c.run_for(Nanos::from_secs(3));
    c.disk_space = Some(DiskSpace { total: 4_000, free: 1_000 });
    join(c);
    c.run_for(Nanos::from_secs(5));
    c.stop(3);
    c.start(3);
    c.run_for(Nanos::from_secs(5));
    assert_eq!(c.member(3).groups().count(), 0);

    c.step(3, MachineInput::Request(Request::DiskSpace(DiskSpace { total: 100 << 30, free: 50 << 30 })));
    c.run_until(|c| c.member(3).groups().count() > 0);
}

#[test]
fn a_copy_is_throttled_and_continues_after_its_link_was_cut() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 3, zones: 0, data: 1 });
    (0..100).for_each(|_| produce(c, 0, 100_000));
    c.call(0, Call::SetThrottle(Throttle { bytes_per_s: Some(1 << 20), is_paused: false })).unwrap();
    join(c);
    c.run_for(Nanos::from_secs(2));
    let (leader, began) = (holders(c, FIRST_DATA_GROUP)[0], c.now);
    let chunks_before = c.sent(leader, Channel::Bulk);
    begin_removal(c, 2);
    let is_late =
        |c: &mut Cluster| status(c).groups[1].transferred.is_some_and(|it| it.bytes * 10 >= it.total_bytes * 8);
    while !is_late(c) {
        assert!(c.now.since(began) < Nanos::from_secs(15), "{:?}", status(c));
        c.run_for(Nanos::from_millis(100));
    }
    assert!(c.now.since(began) > Nanos::from_secs(7));
    c.cut.extend((0..3).flat_map(|n| [(c.nodes[n].id, c.nodes[3].id), (c.nodes[3].id, c.nodes[n].id)]));
    c.run_for(Nanos::from_secs(5));
    c.cut.clear();
    c.run_until(|c| c.nodes[2].fatal.is_some());
    let whole = 10_000_000 / (256 << 10);
    let frames = c.sent(leader, Channel::Bulk) - chunks_before;
    assert!((whole..whole * 3 / 2).contains(&frames), "{frames} frames for {whole} chunks");
}

#[test]
fn a_paused_planner_moves_nothing_to_a_new_member_and_a_removal_can_be_cancelled() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 3, zones: 0, data: 4 });
    c.call(0, Call::SetThrottle(Throttle { is_paused: true, ..Throttle::default() })).unwrap();
    join(c);
    c.run_for(Nanos::from_secs(10));
    assert_eq!(c.member(3).groups().count(), 0);
    c.stop(3);
    begin_removal(c, 2);
    c.run_for(Nanos::from_secs(1));
    assert_eq!(status(c).groups[1].wait, Some(Wait::DiskSpace));
    c.call(0, Call::MemberKeep { member: member_id(c, 2) }).unwrap();
    assert!(balance(c).groups.iter().skip(1).all(|group| group.voters.len() == 3));
}

#[test]
fn a_lost_disk_is_replaced_in_all_its_groups() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 3, zones: 0, data: 2 });
    (0..2).for_each(|partition| produce(c, partition, 1));
    c.stop(2);
    c.run_for(Nanos::from_secs(5));
    c.call(0, Call::Replace { name: "m3".into(), disk: NodeId(31), peer_addr: "m3:2380".into() }).unwrap();
    let new = c.add_blank("m3", 31);
    assert!(balance(c).groups.iter().all(|group| group.voters.contains(&NodeId(31))));
    assert_eq!([0, 1].map(|partition| end_offset(c, new, partition)), [1, 1]);
}

/// Returns the frames that all members send for 100 writes, and the bytes that one sends to each peer in an idle
/// second.
fn traffic(members: usize, data: u32) -> (usize, usize) {
    let c = &mut placed(ProtocolKind::Raft, Shape { members, zones: 0, data });
    let frames = |c: &Cluster| (0..members).map(|n| c.sent(n, Channel::Log)).sum::<usize>();
    produce(c, 0, 1);
    c.run_for(Nanos::from_secs(5));
    let (before, bytes) = (frames(c), Vec::from_iter(c.nodes.iter().map(|node| node.sent_bytes)));
    c.run_for(Nanos::from_secs(10));
    let idle = c.nodes.iter().zip(bytes).map(|(node, before)| node.sent_bytes - before).max().unwrap();
    (0..100).for_each(|_| produce(c, 0, 1));
    (frames(c) - before, idle / 10 / (members - 1))
}

#[test]
#[ignore = "minutes: .ci/long has it, optimised"]
fn a_write_to_a_data_group_costs_as_many_frames_among_100_members_as_among_9() {
    let ((few, _), (many, idle_bytes)) = (traffic(9, 24), traffic(100, 256));
    println!("{few} and {many} frames for 100 writes; idle, {idle_bytes} B/s for each peer");
    assert!(many == few && idle_bytes <= 2_000);
}

#[test]
fn a_restarted_member_soon_knows_the_leaders_of_the_groups_that_it_does_not_have() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 5, zones: 0, data: 1 });
    let hosts = holders(c, FIRST_DATA_GROUP);
    let outsider = (0..5).find(|n| !hosts.contains(n) && Some(*n) != c.leader()).unwrap();
    // The restarts fall into different parts of the second between two rounds of gossip.
    for _ in 0..4 {
        c.run_for(Nanos::from_millis(1_200));
        c.stop(outsider);
        c.start(outsider);
        c.run_for(Nanos::from_millis(50));
        let answer = c.call(outsider, Call::Placement);
        let Ok(Reply::Other(api::Reply::Placement(status))) = answer else { panic!("{answer:?}") };
        assert!(status.groups.iter().skip(1).all(|group| group.leader.is_some()), "{status:?}");
    }
}
