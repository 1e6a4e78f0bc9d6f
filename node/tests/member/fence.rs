//! The fence that pauses a cluster while a standby is promoted.

use triune_consensus::{LEASE_RENEWED_FOR, MachineInput};
use triune_member::api::{Call, Request, RequestError};
use triune_member::format::cut::Fence;
use triune_transport::{GroupId, Nanos};

use super::degraded::is_alive;
use super::kit::{Cluster, get, put, value_of};
use super::serving::{grant, secs};

#[test]
fn a_fence_outlasts_restarts_and_only_the_abort_of_its_attempt_lifts_it() {
    let mut c = Cluster::ready(3);
    c.call(0, put("k", "before")).unwrap();
    send(&mut c, &[Fence::raised(1)]);
    assert_paused(&mut c);
    for n in 0..3 {
        c.stop(n);
        c.start(n);
        c.run_for(secs(5));
    }
    assert_paused(&mut c);

    // Both are proposed before either is applied.
    send(&mut c, &[Fence::raised(2), Fence::lifted(1)]);
    assert_paused(&mut c);

    send(&mut c, &[Fence::lifted(2)]);
    send(&mut c, &[Fence::raised(2)]);
    assert_eq!(value_of(c.call(0, get("k"))), Some("before".into()));
    c.call(0, put("k", "after")).unwrap();
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn no_member_gets_the_lease_of_a_leader_during_a_pause() {
    let mut c = Cluster::ready(3);
    assert!(grants_leader_lease(&mut c));
    send(&mut c, &[Fence::raised(1)]);
    assert!(!grants_leader_lease(&mut c));
    for n in 0..3 {
        c.stop(n);
        c.start(n);
        c.run_for(secs(5));
        assert!(!grants_leader_lease(&mut c));
    }
    send(&mut c, &[Fence::lifted(1)]);
    assert!(grants_leader_lease(&mut c));
}

#[test]
fn a_pause_does_not_count_against_a_lease() {
    let mut c = Cluster::ready(3);
    let renewed = grant(&mut c, 0, 5);
    let abandoned = grant(&mut c, 0, 5);
    send(&mut c, &[Fence::raised(1)]);
    c.run_for(secs(10));
    send(&mut c, &[Fence::lifted(1)]);
    for _ in 0..3 {
        assert!(is_alive(&mut c, 0, renewed));
        c.run_for(secs(2));
    }
    assert!(!is_alive(&mut c, 0, abandoned));
}

#[test]
fn a_leadership_transfer_during_a_pause_waits_for_no_handover() {
    let mut c = Cluster::ready(3);
    send(&mut c, &[Fence::raised(1)]);
    let leader = c.leader().unwrap();
    let follower = c.a_follower();
    let target = c.member(leader).members().find(|record| record.node() == c.nodes[follower].id).unwrap().member_id;

    c.call(leader, Call::MoveLeader(target)).unwrap();
    c.run_until(|c| c.leader() == Some(follower));
    assert_eq!(c.last_successor, None);
}

pub(super) fn send(c: &mut Cluster, fences: &[Fence]) {
    for n in 0..3 {
        for fence in fences {
            c.step(n, MachineInput::Request(Request::Fence(*fence)));
        }
    }
    c.run_for(secs(1));
}

fn grants_leader_lease(c: &mut Cluster) -> bool {
    let group = GroupId(0);
    for n in 0..3 {
        c.step(n, MachineInput::Request(Request::Lease(group)));
    }
    c.run_for(Nanos(LEASE_RENEWED_FOR.0 / 2));
    c.nodes.iter().any(|node| node.leases.get(&group).is_some_and(|until| *until > Some(c.now)))
}

fn assert_paused(c: &mut Cluster) {
    for n in 0..3 {
        assert_eq!(c.call(n, put("k", "during")).err(), Some(RequestError::NoLeader));
        assert_eq!(c.call(n, get("k")).err(), Some(RequestError::NoLeader));
    }
}
