//! Members with data groups.

use triune_member::api::*;
use triune_member::placement::FIRST_DATA_GROUP;
use triune_transport::{Channel, GroupId, Nanos, NodeId};

use super::kit::*;
use crate::counter::COORDINATIONS;
use crate::typed::Reply;

fn secs(s: u64) -> Nanos {
    Nanos::from_secs(s)
}

/// Members that know a leader of every group.
fn ready(count: u64, data_groups: u32) -> Cluster {
    let mut c = Cluster::new(count).with_data_groups(data_groups);
    c.settle();
    led(&mut c, data_groups);
    c
}

/// Runs until every living member knows the leader of every group.
fn led(c: &mut Cluster, data_groups: u32) {
    c.run_until(|c| {
        let knows = |n: usize| {
            let leaders = c.other_leaders(n);
            leaders.len() == data_groups as usize && leaders.iter().all(|l| l.is_some_and(|l| c.is_up(l)))
        };
        (0..c.nodes.len()).filter(|n| c.nodes[*n].member.is_some()).all(knows)
    });
}

fn leads(c: &Cluster, n: usize) -> Vec<usize> {
    let leaders = c.other_leaders(n);
    c.nodes.iter().map(|node| leaders.iter().filter(|leader| **leader == Some(node.id)).count()).collect()
}

fn status(c: &mut Cluster, n: usize) -> Vec<GroupStatus> {
    match c.call(n, Call::Groups) {
        Ok(Reply::Groups(groups)) => groups,
        other => panic!("{other:?}"),
    }
}

/// Probes the nth data group.
fn probe(c: &mut Cluster, n: usize, nth: u32) -> u64 {
    match c.call(n, Call::Probe { group: data_group(nth).0 }) {
        Ok(Reply::Other(triune_member::api::Reply::Probe { index, .. })) => index,
        other => panic!("{other:?}"),
    }
}

/// Writes more to group 0 than all groups together keep for followers.
pub(super) fn age_logs(c: &mut Cluster, n: usize) {
    c.run_for(secs(1));
    for _ in 0..10 {
        c.call(n, put("filler", &"x".repeat(1 << 10))).unwrap();
    }
    c.run_for(secs(1));
}

#[test]
fn a_read_that_arrives_before_its_group_has_a_leader_is_answered() {
    let mut c = ready(3, 1);
    c.run_for(secs(7));
    (0..3).for_each(|n| c.stop(n));
    (0..3).for_each(|n| c.start(n));
    c.call(0, Call::CatchUp(FIRST_DATA_GROUP)).unwrap();
}

#[test]
fn every_group_commits_whichever_member_is_asked() {
    let mut c = ready(3, 4);
    for n in 0..3 {
        for group in 0..4 {
            assert!(probe(&mut c, n, group) > 0);
        }
    }
    c.run_for(secs(1));
    c.check_digests();
    let (first, others) = (status(&mut c, 0), [status(&mut c, 1), status(&mut c, 2)]);
    assert_eq!(first.iter().map(|s| s.group).collect::<Vec<_>>(), [0, 2000, 2001, 2002, 2003]);
    for other in others {
        let same = |s: &GroupStatus| (s.group, s.leader, s.term, s.applied, s.digest, s.voters);
        assert!(first.iter().skip(1).map(same).eq(other.iter().skip(1).map(same)));
    }
    assert!(first.iter().all(|s| s.leader != 0 && s.voters == 3));
    assert_eq!(c.call(0, Call::Probe { group: 2004 }), Err(RequestError::NotHosted(GroupId(2004))));
    assert_eq!(c.call(0, Call::Probe { group: 9000 }), Err(RequestError::NoSuchGroup(GroupId(9000))));
}

#[test]
fn idle_groups_share_their_heartbeats_and_write_nothing() {
    let [one, many] = [0, 30].map(|groups| {
        let mut c = ready(3, groups);
        c.run_for(secs(30));
        let frames = |c: &Cluster| (0..3).flat_map(|n| Channel::ALL.map(|channel| c.sent(n, channel))).sum::<usize>();
        let (sent, writes) = (frames(&c), c.log_writes);
        c.run_for(secs(10));
        assert_eq!(c.log_writes, writes, "{groups} data groups");
        frames(&c) - sent
    });
    // Each of the six directions carries at most ten node heartbeats per second, for all groups together.
    let heartbeats = 6 * 10 * 10;
    // The leader of a data group also sends its gossip to both peers once a second.
    let gossip = 30 * 2 * 10;
    assert!(many <= one + heartbeats + gossip, "{one} frames with one group, {many} with 31");
}

#[test]
fn the_stores_of_an_idle_member_do_not_visit_their_groups() {
    let mut c = ready(3, 30);
    c.run_for(secs(30));
    let before = COORDINATIONS.get();
    for _ in 0..10 {
        status(&mut c, 0);
        c.call(0, get("key")).unwrap();
        c.run_for(secs(1));
    }
    assert_eq!(COORDINATIONS.get(), before);

    probe(&mut c, 0, 7);
    assert!(COORDINATIONS.get() > before);
}

#[test]
fn leaders_are_spread_evenly_and_stay() {
    let mut c = ready(3, 30);
    c.run_for(secs(20));
    let counts = leads(&c, 0);
    assert!(counts.iter().all(|count| (9..=11).contains(count)), "{counts:?}");
    assert_eq!((leads(&c, 1), leads(&c, 2)), (counts.clone(), counts.clone()));
    let before = c.other_leaders(0);
    c.run_for(secs(30));
    assert_eq!(c.other_leaders(0), before, "an even spread causes no transfer");
}

#[test]
fn a_member_with_a_lower_priority_is_given_no_group() {
    let mut c = ready(3, 7);
    c.run_for(secs(20));
    let distant = c.a_follower();
    assert!(leads(&c, distant)[distant] > 0);
    c.stop(distant);
    c.priority = 0;
    c.start(distant);
    c.run_for(secs(40));
    assert!(c.other_leaders(distant).iter().all(Option::is_some));
    assert_eq!(leads(&c, distant)[distant], 0);
}

#[test]
fn when_a_member_dies_its_groups_get_new_leaders_within_twice_the_longest_timeout() {
    let mut c = ready(3, 30);
    c.run_for(secs(20));
    let lost = c.leader().unwrap();
    c.stop(lost);
    let died = c.now;
    led(&mut c, 30);
    assert!(c.now.since(died) <= secs(4), "{:?}", c.now.since(died));
    let other = (lost + 1) % 3;
    assert!((0..30).all(|group| probe(&mut c, other, group) > 0));
    c.start(lost);
    c.run_for(secs(30));
    let counts = leads(&c, other);
    assert!(counts.iter().all(|count| (9..=11).contains(count)), "it gets its share back: {counts:?}");
    c.check_digests();
}

#[test]
fn a_member_that_shuts_down_hands_all_its_groups_over() {
    let mut c = ready(3, 12);
    c.run_for(secs(10));
    let n = c.leader().unwrap();
    assert!(leads(&c, n)[n] > 0);
    c.step(n, triune_consensus::MachineInput::Request(Request::Drain));
    c.run_until(|c| c.nodes[n].drained);
    let other = (n + 1) % 3;
    assert_eq!(leads(&c, n)[n], 0);
    c.stop(n);
    led(&mut c, 12);
    assert!((0..12).all(|group| probe(&mut c, other, group) > 0));
}

#[test]
fn a_restart_keeps_all_groups_after_their_logs_are_compacted() {
    let mut c = ready(3, 4);
    for group in 0..4 {
        assert!((0..3).all(|n| probe(&mut c, n, group) > 0));
    }
    c.run_for(secs(7));
    assert!(c.nodes.iter().all(|node| node.disk.other_entries() >= 12), "entries are kept for followers");
    age_logs(&mut c, 0);
    assert!(c.nodes.iter().all(|node| node.disk.other_entries() == 0), "an idle group does not pin the shared log");
    let before = status(&mut c, 1);
    (0..3).for_each(|n| c.stop(n));
    (0..3).for_each(|n| c.start(n));
    c.settle();
    led(&mut c, 4);
    c.run_for(secs(1));
    for (old, new) in before.iter().zip(status(&mut c, 1)).skip(1) {
        assert!(new.applied > old.applied && new.term > old.term, "{old:?} {new:?}");
    }
    c.check_digests();
}

#[test]
fn a_member_that_was_down_comes_back_by_a_snapshot_of_each_group() {
    let mut c = ready(3, 2);
    let away = c.a_follower();
    c.stop(away);
    led(&mut c, 2);
    let asked = c.leader().unwrap();
    assert!((0..9).all(|n| probe(&mut c, asked, n % 2) > 0));
    c.run_for(secs(7));
    age_logs(&mut c, asked);
    c.start(away);
    c.run_for(secs(10));
    let (here, there) = (status(&mut c, asked), status(&mut c, away));
    for (here, there) in here.iter().zip(&there).skip(1) {
        assert_eq!((here.applied, here.digest), (there.applied, there.digest));
    }
}

#[test]
fn a_blank_disk_joins_every_group_in_place_of_the_lost_one() {
    let mut c = ready(3, 4);
    let lost = c.a_follower();
    let (name, old) = (c.nodes[lost].name.clone(), c.nodes[lost].id);
    c.stop(lost);
    c.run_for(secs(5));
    let asked = c.leader().unwrap();
    let replace = Call::Replace { name: name.clone(), disk: NodeId(77), peer_addr: "new:2380".into() };
    assert!(c.call(asked, replace).is_ok());
    let new = c.add_blank(&name, 77);
    for group in super::placement::balance(&mut c).groups {
        assert!(group.voters.contains(&NodeId(77)) && !group.voters.contains(&old), "{group:?}");
    }
    assert!((0..4).all(|group| probe(&mut c, new, group) > 0));
    c.run_for(secs(1));
    c.check_digests();
}

#[test]
fn a_probe_that_waits_at_a_member_that_is_removed_is_answered() {
    let mut c = ready(3, 0);
    let goes = c.a_follower();
    let (leader, disk) = (c.leader().unwrap(), c.nodes[goes].id.0);
    let member = c.member(leader).members().find(|record| record.disk == disk).unwrap().member_id;
    c.stop(goes);
    assert!(c.call(leader, Call::MemberRemove { member }).is_ok());
    c.start(goes);
    let probe = c.ask(goes, Call::Probe { group: 0 });
    c.run_until(|c| c.nodes[goes].fatal.is_some());
    assert_eq!(c.nodes[goes].answers[&probe].1, Err(RequestError::Stopped));
}

#[test]
fn a_coordinator_that_is_deposed_during_a_cut_takes_none() {
    let mut c = ready(3, 3);
    c.run_for(secs(10));
    let leader = c.leader().unwrap();
    let follower = c.a_follower();
    let target = c.member(leader).members().find(|record| record.node() == c.nodes[follower].id).unwrap().member_id;
    assert!(leads(&c, leader)[leader] < 3, "the cut must involve other members");

    // The request to hold is so slow that the next leader of group 0 responds to it.
    c.latency = Nanos::from_millis(15);
    let cut = c.ask(leader, Call::Cut { unless_at: Default::default() });
    c.latency = Nanos::from_micros(50);
    c.ask(leader, Call::MoveLeader(target));

    // Such a cut would lack the archive's recipients, and so be uploaded without encryption.
    assert_eq!(c.answer(leader, cut).1, Err(RequestError::NotLeader));
    assert_eq!(c.leader(), Some(follower));
}
