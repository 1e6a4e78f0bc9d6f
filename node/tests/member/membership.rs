//! Moving the leadership, and adding, replacing, promoting and removing members.

use triune_consensus::MachineInput;
use triune_kv::internal::store as kv;
use triune_member::api::*;
use triune_member::system;
use triune_member::testing::MemberLimits;
use triune_transport::{Channel, LinkSession, Nanos, NodeId};

use super::kit::*;
use super::serving::{events, grant, secs, watch_all};
use crate::typed::Reply;

#[test]
fn leadership_moves_to_the_target_and_only_from_the_leader() {
    let mut c = Cluster::ready(3);
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    let id_of = |c: &Cluster, n: usize| c.member(n).members().find(|r| r.disk == c.nodes[n].id.0).unwrap().member_id;
    let target = id_of(&c, follower);
    assert_eq!(c.call(follower, Call::MoveLeader(target)), Err(RequestError::NotLeader));
    assert_eq!(c.call(leader, Call::MoveLeader(12_345)), Err(RequestError::BadTransferee));
    assert_eq!(c.call(leader, Call::MoveLeader(target)), Ok(triune_member::api::Reply::MoveLeader.into()));
    c.run_until(|c| c.leader() == Some(follower));
}

#[test]
fn a_draining_member_transfers_leadership() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    c.step(leader, MachineInput::Request(Request::Drain));
    c.run_until(|c| c.nodes[leader].drained);
    assert_ne!(c.leader(), Some(leader));
    assert_eq!(c.call(leader, get("k")), Err(RequestError::Stopped));
    let mut c = Cluster::ready(1);
    c.step(0, MachineInput::Request(Request::Drain));
    assert!(c.nodes[0].drained, "there is no transfer target");
}

#[test]
fn a_lost_disk_is_replaced_through_any_member() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    let lost = c.a_follower();
    let asked = (0..3).find(|n| *n != leader && *n != lost).unwrap();
    let name = c.nodes[lost].name.clone();
    let replace = |disk| Call::Replace { name: name.clone(), disk: NodeId(disk), peer_addr: "new:2380".into() };
    assert_eq!(c.call(asked, replace(77)), Err(RequestError::StillHere { name: name.clone() }));
    c.stop(lost);
    let Ok(Reply::System(system::MembershipReply::MemberList(list))) = c.call(asked, replace(77)) else { panic!() };
    assert!(list.iter().any(|r| r.joining_disk == 77 && r.name == name));
    let new = c.add_blank(&name, 77);
    c.run_until(|c| c.member(leader).members().any(|r| r.disk == 77));
    let record = c.member(leader).members().find(|r| r.disk == 77).unwrap().clone();
    let before = list.iter().find(|r| r.name == name).unwrap();
    assert_eq!((record.member_id, record.ordinal), (before.member_id, before.ordinal));
    // The new disk votes: the cluster survives the loss of another.
    c.stop(asked);
    assert!(c.call(new, put("k", "v")).is_ok());
    let view = c.member(new).view().unwrap();
    assert!(view.config.voters.contains(&NodeId(77)) && !view.config.contains(c.nodes[lost].id));
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn a_displaced_disk_exits_when_it_sees_it() {
    let mut c = Cluster::ready(3);
    let (leader, old) = (c.leader().unwrap(), c.a_follower());
    let (l, o) = (c.nodes[leader].id, c.nodes[old].id);
    let name = c.nodes[old].name.clone();
    // The leader considers the disk lost, but its process still receives messages.
    let down = MachineInput::Link { peer: o, lane: triune_transport::Lane::Main, session: LinkSession(1), up: false };
    c.step(leader, down);
    let replace = Call::Replace { name: name.clone(), disk: NodeId(77), peer_addr: "new:2380".into() };
    assert!(c.call(leader, replace).is_ok());
    c.add_blank(&name, 77);
    c.run_until(|c| c.nodes[old].fatal.is_some());
    assert_eq!(c.nodes[old].fatal, Some(Fatal::Replaced));
    assert_ne!(l, o);
}

#[test]
fn a_disk_that_is_joining_is_not_displaced_while_it_runs() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    let lost = c.a_follower();
    let name = c.nodes[lost].name.clone();
    let replace = |disk| Call::Replace { name: name.clone(), disk: NodeId(disk), peer_addr: "new:2380".into() };
    c.stop(lost);
    assert!(c.call(leader, replace(77)).is_ok());
    let new = c.add_blank(&name, 77);
    assert_eq!(c.call(leader, replace(88)), Err(RequestError::StillHere { name: name.clone() }));
    assert!(c.call(leader, replace(77)).is_ok(), "it may ask again");
    c.stop(new);
    assert!(c.call(leader, replace(88)).is_ok());
    c.add_blank(&name, 88);
    c.run_until(|c| c.member(leader).members().any(|r| r.disk == 88));
}

#[test]
fn a_late_request_of_a_disk_lost_again_leaves_the_place_to_the_next() {
    let mut c = Cluster::ready(3);
    let (leader, lost) = (c.leader().unwrap(), c.a_follower());
    let asked = (0..3).find(|n| *n != leader && *n != lost).unwrap();
    let name = c.nodes[lost].name.clone();
    let replace = |disk| Call::Replace { name: name.clone(), disk: NodeId(disk), peer_addr: format!("b{disk}:2380") };
    c.stop(lost);
    // The request of disk 77 is delayed until that disk is lost too and disk 88 has been accepted.
    c.mute = Some(Channel::Forward);
    let late = c.ask(asked, replace(77));
    assert!(c.call(leader, replace(88)).is_ok());
    c.mute = None;
    assert_eq!(c.answer(asked, late).1, Err(RequestError::Overtaken { name: name.clone() }));
    c.add_blank(&name, 88);
    c.run_until(|c| c.member(leader).members().any(|r| r.disk == 88));
    assert!(c.member(leader).members().all(|r| r.peers().all(|(node, _)| node != NodeId(77))));
}

fn add_member(c: &mut Cluster, at: usize, name: &str, learner: bool) -> u64 {
    let call = Call::MemberAdd { peer_addr: format!("{name}:2380"), name: String::new(), learner };
    let Ok(Reply::System(system::MembershipReply::MemberAdd { member, members })) = c.call(at, call) else {
        panic!("not added")
    };
    assert!(members.contains(&member) && !member.is_started());
    member.member_id
}

/// Adds a member, starts its process, and waits until it is a learner.
fn join_member(c: &mut Cluster, at: usize, name: &str, disk: u64, learner: bool) -> (usize, u64) {
    let id = add_member(c, at, name, learner);
    let join = Call::Join { name: name.to_owned(), disk: NodeId(disk), peer_addr: format!("{name}:2380") };
    let Ok(Reply::System(system::MembershipReply::MemberList(members))) = c.call(at, join) else { panic!("not bound") };
    assert!(members.iter().any(|r| r.member_id == id && r.disk == disk && r.name == name));
    let n = c.add_blank(name, disk);
    c.run_until(|c| c.member(at).view().is_some_and(|view| view.config.contains(NodeId(disk))));
    (n, id)
}

fn id_of(c: &Cluster, n: usize) -> u64 {
    let disk = c.nodes[n].id.0;
    c.member(n).members().find(|r| r.disk == disk).unwrap().member_id
}

#[test]
fn an_added_member_joins_catches_up_and_votes() {
    let mut c = Cluster::ready(1);
    assert!(c.call(0, put("before", "v")).is_ok());
    let (n, id) = join_member(&mut c, 0, "m2", 20, false);
    c.run_until(|c| c.member(0).members().any(|r| r.disk == 20 && !r.learner));
    assert_eq!(value_of(c.call(n, get("before"))), Some("v".into()));
    assert_eq!(id_of(&c, n), id);
    c.run_until(|c| c.member(n).members().all(|r| !r.client_urls.is_empty()));
    // It votes: without it nothing is acknowledged.
    c.stop(n);
    assert_eq!(c.call(0, put("k", "v")), Err(RequestError::TimedOut));
    c.start(n);
    c.run_until(|c| c.leader().is_some());
    assert!(c.call(n, put("k", "v")).is_ok());
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn a_learner_serves_every_call_and_waits_for_its_promotion() {
    let mut c = Cluster::ready(3);
    let at = c.a_follower();
    let (n, id) = join_member(&mut c, at, "m4", 40, true);
    c.run_until(|c| c.member(n).members().count() == 4);
    assert!(c.call(n, put("k", "v")).is_ok(), "a proposal is forwarded");
    assert_eq!(value_of(c.call(n, get("k"))), Some("v".into()), "a read is linearizable");
    let lease = grant(&mut c, n, 60);
    assert!(matches!(
        c.call(n, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(lease))),
        Ok(Reply::Kv(kv::KvReply::LeaseKeepAlive { ttl: 60, .. }))
    ));
    watch_all(&mut c, n, 1, 1);
    c.run_for(secs(3));
    assert_eq!(events(&c, n, 1).len(), 1);
    assert!(c.member(at).members().any(|r| r.disk == 40 && r.learner), "it is not promoted automatically");
    let Ok(Reply::System(system::MembershipReply::MemberList(list))) = c.call(n, Call::MemberPromote { member: id })
    else {
        panic!()
    };
    assert!(list.iter().all(|r| !r.learner));
    assert!(c.member(n).view().unwrap().config.voters.contains(&NodeId(40)));
    assert_eq!(c.call(at, Call::MemberPromote { member: id }), Err(RequestError::NotLearner));
}

#[test]
fn a_learner_that_lags_is_not_promoted_and_the_call_fails_immediately() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    let (n, id) = join_member(&mut c, leader, "m4", 40, true);
    c.stop(n);
    c.run_for(secs(2));
    let asked = c.now;
    let at = c.a_follower();
    assert_eq!(c.call(at, Call::MemberPromote { member: id }), Err(RequestError::LearnerNotReady));
    assert!(c.now.since(asked) < secs(1));
    c.start(n);
    c.run_for(secs(3));
    assert!(c.call(at, Call::MemberPromote { member: id }).is_ok(), "asked again once it is in sync");
}

#[test]
fn any_member_can_be_removed_the_leader_too_and_each_exits() {
    let mut c = Cluster::ready(5);
    for left in (3..=5).rev() {
        let leader = c.leader().unwrap();
        let asked = (0..5).find(|n| *n != leader && c.nodes[*n].fatal.is_none()).unwrap();
        // Remove the leader at even counts and a follower at odd ones, through itself or another member.
        let goes = if left % 2 == 0 { leader } else { asked };
        let member = id_of(&c, goes);
        let Ok(Reply::System(system::MembershipReply::MemberList(list))) = c.call(asked, Call::MemberRemove { member })
        else {
            panic!()
        };
        assert_eq!(list.len(), left - 1);
        c.run_until(|c| c.nodes[goes].fatal.is_some());
        assert_eq!(c.nodes[goes].fatal, Some(Fatal::Removed));
        let id = c.ask(goes, get("k"));
        assert_eq!(c.nodes[goes].answers[&id].1, Err(RequestError::Stopped));
        c.stop(goes);
        c.run_until(|c| c.leader().is_some());
        let other = c.leader().unwrap();
        assert!(c.call(other, put("k", &left.to_string())).is_ok());
        assert_eq!(c.call(other, Call::MemberRemove { member }), Err(RequestError::MemberNotFound));
    }
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn a_removed_member_that_comes_back_late_is_stopped() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    let goes = c.a_follower();
    let member = id_of(&c, goes);
    c.stop(goes);
    assert!(c.call(leader, Call::MemberRemove { member }).is_ok());
    c.start(goes);
    c.run_until(|c| c.nodes[goes].fatal.is_some());
    assert_eq!(c.nodes[goes].fatal, Some(Fatal::Removed));
}

#[test]
fn a_removed_learner_that_comes_back_late_is_stopped_although_it_never_campaigns() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    let (n, member) = join_member(&mut c, leader, "m4", 40, true);
    c.run_for(secs(1));
    c.stop(n);
    assert!(c.call(leader, Call::MemberRemove { member }).is_ok());
    c.start(n);
    c.run_until(|c| c.nodes[n].fatal.is_some());
    assert_eq!(c.nodes[n].fatal, Some(Fatal::Removed));
}

#[test]
fn a_removal_that_would_stop_the_cluster_is_rejected_and_may_be_retried() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    let (dead, goes) = (c.a_follower(), (0..3).rfind(|n| *n != leader).unwrap());
    let member = id_of(&c, goes);
    c.stop(dead);
    c.run_for(secs(2));
    assert_eq!(c.call(leader, Call::MemberRemove { member }), Err(RequestError::Unhealthy));
    assert!(c.call(leader, put("k", "v")).is_ok(), "nothing changed");
    let gone = c.nodes[dead].id;
    let member = c.member(leader).members().find(|r| r.disk == gone.0).unwrap().member_id;
    assert!(c.call(leader, Call::MemberRemove { member }).is_ok(), "the dead one may go");
    let last = Cluster::ready(1);
    let mut last = last;
    let member = id_of(&last, 0);
    assert_eq!(last.call(0, Call::MemberRemove { member }), Err(RequestError::NotEnoughStarted));
}

#[test]
fn a_removal_that_relies_on_a_voter_is_rejected_until_that_voter_is_stable() {
    let mut c = Cluster::with(3, MemberLimits { member_stable_for: secs(5), ..MemberLimits::default() }, LONG_LOG);
    c.settle();
    c.run_for(secs(5));
    let leader = c.leader().unwrap();
    let (restarts, goes) = (c.a_follower(), (0..3).rfind(|n| *n != leader).unwrap());
    let member = id_of(&c, goes);
    c.stop(restarts);
    c.start(restarts);
    c.run_for(secs(3));
    assert_eq!(c.call(leader, Call::MemberRemove { member }), Err(RequestError::Unhealthy));
    c.run_for(secs(3));
    assert!(c.call(leader, Call::MemberRemove { member }).is_ok());
}

#[test]
fn a_removed_member_answers_its_waiting_calls() {
    let mut c = Cluster::ready(3);
    let leader = c.leader().unwrap();
    let member = id_of(&c, leader);
    // The others receive the removal, but none of the leader's later proposals.
    let removal = c.ask(leader, Call::MemberRemove { member });
    c.run_for(Nanos::from_micros(500));
    let ids = [
        c.ask(leader, put("k", "v")),
        c.ask(leader, get("k")),
        c.ask(leader, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(9))),
    ];
    c.run_until(|c| c.nodes[leader].fatal.is_some());
    assert!(matches!(c.nodes[leader].answers[&removal].1, Ok(Reply::System(system::MembershipReply::MemberList(_)))));
    for id in ids {
        assert!(c.nodes[leader].answers.contains_key(&id), "{id:?} was left waiting");
    }
}

#[test]
fn an_address_changed_by_hand_stays_until_the_next_start() {
    let mut c = Cluster::ready(3);
    let n = c.a_follower();
    let member = id_of(&c, n);
    let update = Call::MemberUpdate { member, peer_addr: "moved:2380".into() };
    assert!(c.call(n, update).is_ok());
    c.run_for(secs(3));
    let addr = |c: &Cluster| c.member(n).members().find(|r| r.member_id == member).unwrap().peer_addr.clone();
    assert_eq!(addr(&c), "moved:2380");
    c.stop(n);
    c.start(n);
    let own = format!("{}:2380", c.nodes[n].name);
    c.run_until(|c| addr(c) == own);
    assert_eq!(c.call(n, Call::MemberUpdate { member, peer_addr: "no port".into() }), Err(RequestError::BadPeerUrl));
}

#[test]
fn a_join_without_an_add_is_rejected_with_advice() {
    let mut c = Cluster::ready(1);
    let join = Call::Join { name: "m9".into(), disk: NodeId(90), peer_addr: "m9:2380".into() };
    let Err(error) = c.call(0, join) else { panic!() };
    assert_eq!(error.to_string(), "no member was added with this peer address: run `triune member add` first");
}
