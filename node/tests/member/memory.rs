//! The memory of data groups: where they may move, and which of them a member stops while it is short.

use triune_cache::SLOTS;
use triune_cache::internal::Batch;
use triune_cache::internal::partition::{Layout, Span, Step};
use triune_cache::internal::store::Op;
use triune_consensus::{MachineInput, Role};
use triune_member::api::{self, Call, FIRST_GROUP, Request, RequestError};
use triune_member::limits::memory::{MemoryBudget, MemoryUse};
use triune_member::placement::{FIRST_DATA_GROUP, PlacementStatus, Throttle, Wait};
use triune_transport::{GroupId, Nanos};

use super::kit::{Cluster, put};
use super::placement::{balance, begin_removal, holders};
use crate::typed::Reply;

const A: GroupId = FIRST_DATA_GROUP;
const B: GroupId = GroupId(FIRST_DATA_GROUP.0 + 1);

/// Five members that all vote in group 0. Each data group is on the given ones, and the first of them leads it.
fn cluster(voters: &[[usize; 3]]) -> Cluster {
    let mut c = Cluster::ready(5);
    c.call(0, Call::AddDataGroups { total: voters.len() as u32 }).unwrap();
    c.call(0, Call::SetThrottle(Throttle { is_paused: true, ..Throttle::default() })).unwrap();
    balance(&mut c);
    for (group, voters) in [A, B].into_iter().zip(voters) {
        move_group(&mut c, group, *voters).unwrap();
    }
    balance(&mut c);
    c
}

fn move_group(c: &mut Cluster, group: GroupId, voters: [usize; 3]) -> Result<Reply, RequestError> {
    let target = voters.map(|n| c.nodes[n].id).into();
    c.call(0, Call::MoveGroup { group, target })
}

/// Reports that the member uses this much of 100 MiB. It is short from 63 MiB on, and exhausted from 88.
fn set_memory_mib(c: &mut Cluster, n: usize, mib: u64) {
    let used = MemoryUse { budget: MemoryBudget(100 << 20), allocated_bytes: mib << 20, resident_bytes: mib << 20 };
    c.step(n, MachineInput::Request(Request::Memory(used)));
    c.run_for(Nanos::from_secs(1));
}

/// Waits until the group has a leader, and returns it.
fn leader_of(c: &mut Cluster, group: GroupId) -> usize {
    let find = |c: &Cluster| {
        let views = |n: usize| c.nodes[n].member.iter().flat_map(|member| member.views());
        (0..5).find(|n| views(*n).any(|(id, view)| id == group && view.role == Role::Leader))
    };
    c.run_until(|c| find(c).is_some());
    find(c).unwrap()
}

fn call_leader(c: &mut Cluster, group: GroupId, call: Call) -> Result<Reply, RequestError> {
    let leader = leader_of(c, group);
    c.call(leader, call.in_group(group))
}

fn write(c: &mut Cluster, group: GroupId, command: &str) -> Result<Reply, RequestError> {
    let batch = Batch { db: 8, commands: format!("{command}\n").into(), revision: Batch::REVISION, ..Batch::default() };
    call_leader(c, group, Call::write(Op::Batch(batch)))
}

fn accepts(c: &mut Cluster, group: GroupId) -> bool {
    let result = if group == FIRST_GROUP { call_leader(c, group, put("k", "v")) } else { write(c, group, "SET k v") };
    match result {
        Err(RequestError::NoMemory) => false,
        result => result.map(|_| true).unwrap(),
    }
}

/// Gives the group all slots, and a key of 3 MB.
fn fill(c: &mut Cluster, group: GroupId) {
    let mut layout = Layout::default();
    // The last phase of a move, in which its target serves the slots.
    layout.version = 4;
    layout.moving = Some(Span::new(0..=SLOTS - 1, group));
    layout.map = layout.map.with_database(8).spread(&[group]);
    let step = Op::Step(Step::Advance(layout));
    call_leader(c, group, Call::write(step)).unwrap();
    write(c, group, "SETRANGE k 3000000 x").unwrap();
    c.run_for(Nanos::from_secs(2));
}

fn status(c: &mut Cluster, n: usize) -> PlacementStatus {
    let Ok(Reply::Other(api::Reply::Placement(status))) = c.call(n, Call::Placement) else { panic!("no status") };
    *status
}

#[test]
fn a_group_moves_only_to_a_member_that_has_the_memory() {
    let c = &mut cluster(&[[0, 1, 2]]);
    fill(c, A);
    set_memory_mib(c, 3, 61);
    set_memory_mib(c, 4, 61);
    let seen = status(c, 4);
    assert!(seen.groups[1].memory_bytes.is_some_and(|bytes| bytes > 3_000_000), "{seen:?}");
    assert_eq!(seen.spare_memory_bytes[&c.nodes[3].id], 3 << 19);

    let error = move_group(c, A, [0, 1, 3]).unwrap_err().to_string();
    assert!(error.contains("MiB of memory, but m4 can spare only 1 MiB"), "{error}");
    let member = c.member(0).members().find(|record| record.name == "m3").unwrap().member_id;
    let error = c.call(0, Call::MemberRemove { member }).unwrap_err().to_string();
    assert!(error.contains("no other member has memory for group 2000"), "{error}");

    // The only member with enough memory stops, so the removal is accepted but has to wait.
    set_memory_mib(c, 4, 10);
    c.stop(4);
    c.run_for(Nanos::from_secs(10));
    begin_removal(c, 2);
    c.run_for(Nanos::from_secs(2));
    assert_eq!(status(c, 0).groups[1].wait, Some(Wait::Memory));
    set_memory_mib(c, 3, 10);
    c.run_until(|c| holders(c, A).contains(&3));
}

#[test]
fn a_leader_that_is_short_hands_over_and_stops_no_group() {
    let c = &mut cluster(&[[0, 1, 2], [0, 3, 4]]);
    (1..5).for_each(|n| set_memory_mib(c, n, 50));
    set_memory_mib(c, 0, 65);
    for _ in 0..10 {
        assert!([FIRST_GROUP, A, B].iter().all(|group| leader_of(c, *group) != 0));
        assert_eq!([FIRST_GROUP, A, B].map(|group| accepts(c, group)), [true; 3]);
        c.run_for(Nanos::from_secs(5));
    }
}

#[test]
fn only_the_group_without_a_healthy_quorum_rejects_new_data() {
    let c = &mut cluster(&[[0, 1, 2], [3, 4, 2]]);
    set_memory_mib(c, 1, 65);
    set_memory_mib(c, 2, 65);
    c.run_for(Nanos::from_secs(10));
    assert_eq!([FIRST_GROUP, A, B].map(|group| accepts(c, group)), [true, false, true]);
    write(c, A, "DEL k").unwrap();

    set_memory_mib(c, 0, 65);
    assert_eq!([FIRST_GROUP, A, B].map(|group| accepts(c, group)), [false, false, true]);
    (0..2).for_each(|n| set_memory_mib(c, n, 50));
    assert_eq!([FIRST_GROUP, A, B].map(|group| accepts(c, group)), [true; 3]);
}

#[test]
fn an_exhausted_member_falls_behind_in_the_groups_that_do_not_need_it() {
    let c = &mut cluster(&[[0, 1, 2], [3, 4, 2]]);
    let position = |c: &Cluster, n: usize, group| c.member(n).groups().find(|(id, ..)| *id == group).unwrap().1;
    c.stop(1);
    c.run_for(Nanos::from_secs(5));
    set_memory_mib(c, 2, 90);
    c.run_for(Nanos::from_secs(5));
    let behind = position(c, 2, B);
    assert_eq!([FIRST_GROUP, A, B].map(|group| accepts(c, group)), [true, false, true]);
    write(c, A, "DEL k").unwrap();
    c.run_for(Nanos::from_secs(2));
    assert_eq!(position(c, 2, A), position(c, 0, A));
    assert_eq!(position(c, 2, B), behind);
    assert_eq!(c.nodes[2].following.iter().rfind(|(group, _)| *group == B), Some(&(B, false)));

    set_memory_mib(c, 4, 65);
    assert!(!accepts(c, B));
    assert_eq!(position(c, 2, B), behind, "the others can commit deletions without it");

    set_memory_mib(c, 2, 50);
    c.run_until(|c| position(c, 2, B) == position(c, 3, B));
    c.check_digests();
}

#[test]
fn an_exhausted_member_follows_group_0_while_it_leads_a_data_group() {
    let c = &mut cluster(&[[0, 1, 2]]);
    // The other voters have the same data and the same budget, so it keeps the leadership.
    (1..3).for_each(|n| set_memory_mib(c, n, 50));
    set_memory_mib(c, 0, 90);
    c.run_for(Nanos::from_secs(10));
    assert_eq!(leader_of(c, A), 0);
    c.call(3, Call::Probe { group: 0 }).unwrap();
    c.run_for(Nanos::from_secs(1));
    assert_eq!(c.member(0).position(), c.member(3).position());
}
