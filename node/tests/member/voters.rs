//! Automatic voter selection: spreading over zones, and replacing dead voters.

use std::collections::BTreeSet;

use triune_member::ProtocolKind;
use triune_member::api::Call;
use triune_member::placement::FIRST_DATA_GROUP;
use triune_member::system::is_spare;
use triune_member::testing::MemberLimits;
use triune_transport::{Nanos, NodeId};

use super::kit::{Cluster, LONG_LOG, put};
use super::placement::{Shape, balance, end_offset, group_of, holders, join, placed, produce};
use super::serving::secs;

/// A cluster without data groups. Member n is in the zone n % `zones`.
fn cluster(protocol: ProtocolKind, members: usize, zones: usize, limits: MemberLimits) -> Cluster {
    let initial_members = members.min(5);
    let mut c = Cluster::with_protocols(initial_members as u64, limits, LONG_LOG, protocol.into());
    c.zones = zones;
    (0..initial_members).for_each(|n| c.stop(n));
    (0..initial_members).for_each(|n| c.start(n));
    c.settle();
    (initial_members..members).for_each(|_| join(&mut c));
    c.run_for(secs(5));
    c
}

/// The voters of group 0, as the first running member knows them.
fn voters(c: &Cluster) -> BTreeSet<usize> {
    let view = c.nodes.iter().find_map(|node| node.member.as_ref()).unwrap().view().unwrap();
    (0..c.nodes.len()).filter(|n| view.config.is_voter(c.nodes[*n].id)).collect()
}

fn all_vote(c: &Cluster, expected: &[usize]) -> bool {
    voters(c).iter().eq(expected)
}

fn assert_group_0_commits(c: &mut Cluster, n: usize) {
    c.run_for(secs(5));
    c.call(n, put("k", "v")).unwrap();
}

#[test]
fn four_members_in_three_zones_survive_the_loss_of_the_largest() {
    for protocol in ProtocolKind::ALL {
        for mut c in [
            cluster(protocol, 4, 3, MemberLimits::default()),
            placed(protocol, Shape { members: 4, zones: 3, data: 2 }),
        ] {
            assert_eq!(voters(&c).len(), 3, "{protocol:?}: {:?}", voters(&c));
            let table = Vec::from_iter(c.member(1).members().cloned());
            assert_eq!(c.nodes.iter().filter(|node| is_spare(&table, node.id)).count(), 1);
            c.stop(0);
            c.stop(3);
            assert_group_0_commits(&mut c, 1);
        }
    }
}

#[test]
fn a_zone_that_is_down_keeps_its_vote_so_that_no_other_gets_the_majority() {
    let mut c = cluster(ProtocolKind::Raft, 4, 3, MemberLimits { replace_after: secs(5), ..MemberLimits::default() });
    c.call(0, Call::AddDataGroups { total: 1 }).unwrap();
    balance(&mut c);
    c.stop(2);
    c.run_for(secs(15));
    c.stop(0);
    c.stop(3);
    c.start(2);
    assert_group_0_commits(&mut c, 1);
    c.call(1, Call::Probe { group: FIRST_DATA_GROUP.0 }).unwrap();
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn of_seven_members_three_voters_may_die_45_seconds_apart() {
    for protocol in ProtocolKind::ALL {
        let mut c = cluster(protocol, 7, 0, MemberLimits::default());
        for n in 0..3 {
            assert!(voters(&c).len() == 5 && voters(&c).contains(&n), "{:?}", voters(&c));
            c.stop(n);
            c.run_for(secs(if n < 2 { 45 } else { 0 }));
        }
        assert_group_0_commits(&mut c, 6);
    }
}

#[test]
fn dead_voters_without_a_successor_stop_counting_and_vote_again_when_they_return() {
    let mut c = cluster(ProtocolKind::Raft, 5, 0, MemberLimits { replace_after: secs(40), ..MemberLimits::default() });
    c.stop(3);
    c.stop(4);
    c.run_for(secs(35));
    assert!(all_vote(&c, &[0, 1, 2, 3, 4]), "a reboot costs no copy: {:?}", voters(&c));
    c.run_until(|c| all_vote(c, &[0, 1, 2]));
    c.stop(2);
    assert_group_0_commits(&mut c, 0);
    (2..5).for_each(|n| c.start(n));
    c.run_until(|c| all_vote(c, &[0, 1, 2, 3, 4]));
}

#[test]
fn a_voter_that_hangs_with_open_links_is_replaced_but_not_by_one_that_hangs_too() {
    let mut c = cluster(ProtocolKind::Raft, 7, 0, MemberLimits { replace_after: secs(5), ..MemberLimits::default() });
    for hung in [4, 5] {
        let hung = c.nodes[hung].id;
        c.cut.extend(c.nodes.iter().flat_map(|node| [(node.id, hung), (hung, node.id)]));
    }
    c.run_until(|c| all_vote(c, &[0, 1, 2, 3, 6]));
}

#[test]
fn no_voter_is_replaced_if_that_is_turned_off() {
    let mut c = cluster(ProtocolKind::Raft, 4, 0, MemberLimits { replace_after: Nanos::ZERO, ..<_>::default() });
    c.stop(3);
    c.run_for(secs(40));
    assert!(all_vote(&c, &[0, 1, 2, 3]), "{:?}", voters(&c));
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn a_data_group_replaces_a_voter_that_has_been_dead_for_five_minutes() {
    let c = &mut placed(ProtocolKind::Raft, Shape { members: 4, zones: 0, data: 1 });
    produce(c, 0, 1);
    let before = holders(c, group_of(0));
    c.stop(before[0]);
    c.run_for(secs(290));
    assert_eq!(holders(c, group_of(0)).len(), 2, "a restart causes no copy");
    c.run_for(secs(15));
    let dead = c.nodes[before[0]].id;
    assert!(balance(c).groups.iter().all(|group| !group.voters.contains(&dead)));

    c.stop(before[1]);
    c.run_for(secs(5));
    produce(c, 0, 1);
    assert_eq!(end_offset(c, before[2], 0), 2);
}

#[test]
fn a_member_that_was_added_as_a_learner_votes_in_no_group_until_it_is_promoted() {
    let mut c = cluster(ProtocolKind::Raft, 3, 0, MemberLimits { replace_after: secs(3), ..MemberLimits::default() });
    c.call(0, Call::MemberAdd { peer_addr: "m4:2380".into(), name: "m4".into(), learner: true }).unwrap();
    c.call(0, Call::Join { name: "m4".into(), disk: NodeId(40), peer_addr: "m4:2380".into() }).unwrap();
    let learner = c.add_blank("m4", 40);
    c.settle();
    c.call(0, Call::AddDataGroups { total: 4 }).unwrap();
    balance(&mut c);
    c.stop(2);
    c.run_for(secs(15));
    assert!(all_vote(&c, &[0, 1, 2]), "{:?}", voters(&c));
    assert!((0..4).all(|partition| !holders(&c, group_of(partition)).contains(&learner)));

    let member = c.member(0).members().find(|record| record.name == "m4").unwrap().member_id;
    c.call(0, Call::MemberPromote { member }).unwrap();
    c.run_until(|c| all_vote(c, &[0, 1, 3]) && (0..4).all(|partition| holders(c, group_of(partition)).contains(&3)));
}

#[test]
fn a_voter_whose_disk_hangs_is_replaced() {
    let mut c = cluster(ProtocolKind::Raft, 6, 0, MemberLimits { replace_after: secs(5), ..MemberLimits::default() });
    c.stuck_log = Some(4);
    c.ask(0, put("k", "v"));
    c.run_until(|c| all_vote(c, &[0, 1, 2, 3, 5]));
}
