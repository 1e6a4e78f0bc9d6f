//! The planner's results and their cost in copies, and the IDs of replicas.

use super::planner::{Capacity, Group, Host, HostState, Plan, count_zones};
use super::*;

fn hosts(count: u64, zones: u64) -> Vec<Host> {
    let zone = |n: u64| n.checked_rem(zones).map(|zone| format!("z{zone}"));
    (1..=count).map(|n| Host::up(NodeId(n), zone(n))).collect()
}

fn founded(hosts: &[Host], count: u32) -> Vec<Group> {
    let mut groups: Vec<_> = (0..count).map(|n| Group { id: GroupId(n), bytes: 10, ..Group::default() }).collect();
    let blank = groups.clone();
    Plan::new(hosts, &blank, 3).balanced().changes().for_each(|(id, new)| groups[id.0 as usize].target = new.into());
    groups
}

/// Runs the planner as a leader does, with one move ending at a time. Returns the number of copies made.
fn settle(hosts: &[Host], groups: &mut [Group], voters: usize) -> usize {
    let mut copies = 0;
    for _ in 0..10_000 {
        let before = groups.to_vec();
        let plan = Plan::new(hosts, &before, voters).balanced();
        for (id, target) in plan.next_changes(2) {
            let group = &mut groups[id.0 as usize];
            group.incoming = target.iter().copied().filter(|disk| !group.target.contains(disk)).collect();
            copies += group.incoming.len();
            (group.target, group.is_moving) = (target.into(), !group.incoming.is_empty());
        }
        let incoming = |host: &Host| groups.iter().filter(|group| group.incoming.contains(&host.disk)).count();
        assert!(hosts.iter().all(|host| incoming(host) <= 2));
        match groups.iter_mut().find(|group| group.is_moving) {
            Some(group) => (group.is_moving, group.incoming) = (false, Vec::new()),
            None if plan.changes().next().is_none() => return copies,
            None => {}
        }
    }
    panic!("the planner does not converge")
}

fn spread(hosts: &[Host], count: impl Fn(NodeId) -> usize) -> usize {
    let counts: Vec<_> = hosts.iter().map(|host| count(host.disk)).collect();
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

fn assert_even(hosts: &[Host], groups: &[Group]) {
    assert!(spread(hosts, |disk| groups.iter().filter(|group| group.target.contains(&disk)).count()) <= 1);
    assert!(spread(hosts, |disk| groups.iter().filter(|group| group.target[0] == disk).count()) <= 1);
    assert!(groups.iter().all(|group| count_zones(hosts, &group.target) == 3), "{groups:?}");
}

#[test]
fn growing_and_shrinking_copies_little_more_than_necessary() {
    // The member that comes or goes has its share of the 72 replicas.
    let ways: [(&[u64], usize); 2] = [(&[9, 6], 24 + 24), (&[7, 8, 9, 8, 7, 6], 2 * (10 + 9 + 8))];
    for (zones, (sizes, necessary)) in [0, 3].into_iter().flat_map(|zones| ways.map(|way| (zones, way))) {
        let (mut groups, mut copies) = (founded(&hosts(6, zones), 24), 0);
        for &size in sizes {
            copies += settle(&hosts(size, zones), &mut groups, 3);
            if size % 3 == 0 {
                assert_even(&hosts(size, zones), &groups);
            }
        }
        assert!(copies * 10 <= necessary * 12, "{zones} zones: {copies} copies instead of {necessary}");
    }
}

#[test]
#[ignore = "seconds"]
fn among_a_thousand_members_a_new_one_causes_only_its_own_share_of_moves() {
    let mut groups = founded(&hosts(1_000, 5), 1_000);
    assert_even(&hosts(1_000, 5), &groups);
    assert!((2..=3).contains(&settle(&hosts(1_001, 5), &mut groups, 3)));
    assert_even(&hosts(1_001, 5), &groups);
}

/// Makes the first `count` groups the stripe.
fn stripe(groups: &mut [Group], count: u64) {
    for (number, group) in (0..).zip(groups) {
        group.is_in_stripe = number < count;
    }
}

fn assert_stripe_is_even(hosts: &[Host], groups: &[Group]) {
    assert_even(hosts, &Vec::from_iter(groups.iter().filter(|group| group.is_in_stripe).cloned()));
}

#[test]
fn the_stripe_stays_even_among_other_groups_while_the_cluster_grows_and_shrinks() {
    for (zones, sizes) in [(0, &[3, 4, 5, 6, 9, 8, 7, 4][..]), (3, &[3, 6, 9, 6, 3])] {
        let mut groups = founded(&hosts(3, zones), 24);
        for &size in sizes {
            let hosts = hosts(size, zones);
            settle(&hosts, &mut groups, 3);
            if groups[0].is_in_stripe {
                assert_stripe_is_even(&hosts, &groups);
            }
            stripe(&mut groups, size);
            settle(&hosts, &mut groups, 3);
            assert_stripe_is_even(&hosts, &groups);
            assert_even(&hosts, &groups);
        }
    }
}

#[test]
fn each_member_leads_one_group_of_the_stripe_again_after_any_was_replaced_and_has_returned() {
    for total in [6, 7, 24] {
        let mut hosts = hosts(6, 0);
        let mut groups = founded(&hosts, total);
        stripe(&mut groups, 6);
        for dead in 0..hosts.len() {
            hosts[dead].state = HostState::Dead;
            settle(&hosts, &mut groups, 3);
            assert_stripe_is_even(&[&hosts[..dead], &hosts[dead + 1..]].concat(), &groups);
            hosts[dead].state = HostState::Up;
            settle(&hosts, &mut groups, 3);
            assert_stripe_is_even(&hosts, &groups);
        }
    }
}

#[test]
fn a_new_member_takes_its_share_of_a_stripe_that_fills_the_others() {
    let mut groups = Vec::from_iter(founded(&hosts(3, 0), 4).into_iter().map(|it| Group { memory_bytes: 100, ..it }));
    stripe(&mut groups, 4);
    let mut hosts = hosts(4, 0);
    hosts[3].spare_memory_bytes = 300;
    assert_eq!(Plan::new(&hosts, &groups, 3).balanced().changes().count(), 3);
}

#[test]
fn zones_are_separated_as_soon_as_they_exist() {
    let mut groups = founded(&hosts(6, 1), 8);
    settle(&hosts(6, 3), &mut groups, 3);
    assert_even(&hosts(6, 3), &groups);
}

#[test]
fn the_groups_of_one_member_gain_voters_as_it_gets_company() {
    let mut groups = founded(&hosts(1, 0), 4);
    assert_eq!(settle(&hosts(3, 0), &mut groups, 3), 8);
    assert_even(&hosts(3, 0), &groups);
}

#[test]
fn a_member_that_is_down_keeps_its_groups_and_gets_no_more() {
    let (mut hosts, mut groups) = (hosts(5, 0), founded(&hosts(4, 0), 8));
    (hosts[0].state, hosts[4].state) = (HostState::Lost, HostState::Down);
    assert_eq!(settle(&hosts, &mut groups, 3), 0);
}

#[test]
fn a_dead_member_gives_its_groups_to_one_that_is_fit_and_has_room() {
    let mut groups = founded(&hosts(3, 0), 2);
    let mut hosts = hosts(4, 0);
    hosts[0].state = HostState::Dead;
    let repairs = |hosts: &[Host]| Plan::new(hosts, &groups, 3).changes().count();
    hosts[3].is_healthy = false;
    assert_eq!(repairs(&hosts), 0, "the successor lags");
    hosts[3].is_healthy = true;
    hosts[3].spare_bytes = 9;
    assert_eq!(repairs(&hosts), 0, "the successor has no space");
    hosts[3].spare_bytes = 20;
    hosts[1].state = HostState::Down;
    assert_eq!(repairs(&hosts), 0, "the groups have no majority");
    hosts[1].state = HostState::Up;
    assert_eq!(settle(&hosts, &mut groups, 3), 2);
    assert!(groups.iter().all(|group| !group.target.contains(&NodeId(1))));
}

#[test]
fn dead_voters_of_one_group_are_replaced_one_at_a_time() {
    let mut hosts = hosts(7, 0);
    hosts[0].state = HostState::Dead;
    hosts[1].state = HostState::Dead;
    let groups = [Group { target: (1..=5).map(NodeId).collect(), ..Group::default() }];
    assert_eq!(Plan::new(&hosts, &groups, 5).changes().next().unwrap().1, [6, 2, 3, 4, 5].map(NodeId));
}

#[test]
fn no_repair_gives_a_zone_the_majority() {
    // The members 1 and 4 share a zone.
    let mut hosts = hosts(4, 3);
    hosts[2].state = HostState::Dead;
    let repaired = |group: Group| Plan::new(&hosts, &[group], 3).changes().next().map(|(_, target)| target.to_vec());
    let spread = Group { target: (1..=3).map(NodeId).collect(), ..Group::default() };
    assert_eq!(repaired(spread.clone()), None);

    let stuck = Group { incoming: vec![NodeId(3)], is_moving: true, ..spread };
    assert_eq!(repaired(stuck.clone()), None);
    let voters = Vec::from([1, 2, 4].map(NodeId));
    assert_eq!(repaired(Group { voters: voters.clone(), ..stuck }), Some(voters), "the move is reverted");
}

#[test]
fn a_group_stays_on_a_leaving_member_until_another_has_room() {
    let (mut hosts, mut groups) = (hosts(4, 0), founded(&hosts(3, 0), 2));
    (hosts[0].state, hosts[3].spare_bytes) = (HostState::Leaving, 9);
    assert_eq!(settle(&hosts, &mut groups, 3), 0);
    hosts[3].spare_bytes = 20;
    assert_eq!(settle(&hosts, &mut groups, 3), 2);
}

#[test]
fn a_copy_in_progress_has_a_claim_on_its_disk() {
    let (mut hosts, mut groups) = (hosts(4, 0), founded(&hosts(3, 0), 2));
    (hosts[0].state, hosts[3].spare_bytes) = (HostState::Leaving, 15);
    (groups[0].target, groups[0].incoming) = ([2, 3, 4].map(NodeId).into(), vec![NodeId(4)]);
    assert_eq!(Plan::new(&hosts, &groups, 3).changes().count(), 0);
}

/// Two groups of 100 bytes of memory on the members 1 to 3.
fn in_memory() -> Vec<Group> {
    founded(&hosts(3, 0), 2).into_iter().map(|group| Group { memory_bytes: 100, ..group }).collect()
}

#[test]
fn a_member_gets_only_the_groups_that_fit_into_its_memory() {
    let groups = in_memory();
    let mut hosts = hosts(4, 0);
    hosts[0].state = HostState::Leaving;
    for (spare_memory_bytes, moves) in [(99, 0), (199, 1), (200, 2)] {
        hosts[3].spare_memory_bytes = spare_memory_bytes;
        let plan = Plan::new(&hosts, &groups, 3);
        assert_eq!(plan.changes().count(), moves);
        assert!(moves == 2 || plan.lacks_memory_for(&groups[1]));
    }

    hosts[3].spare_bytes = 9;
    assert!(!Plan::new(&hosts, &groups, 3).lacks_memory_for(&groups[1]), "it lacks disk space");
}

#[test]
fn a_member_gets_only_the_groups_whose_pinned_data_fits_its_limit() {
    let groups = Vec::from_iter(in_memory().into_iter().map(|group| Group { pinned_bytes: 40, ..group }));
    let mut hosts = hosts(4, 0);
    hosts[0].state = HostState::Dead;
    for (spare_footprint_bytes, moves) in [(39, 0), (79, 1), (80, 2)] {
        hosts[3].spare_footprint_bytes = spare_footprint_bytes;
        hosts[3].capacity = capacity(100);
        let plan = Plan::new(&hosts, &groups, 3);
        assert_eq!(plan.changes().count(), moves);
        assert!(moves == 2 || plan.lacks_memory_for(&groups[1]));
    }
}

fn capacity(bytes: u64) -> Capacity {
    Capacity { bytes, pinned_bytes: bytes }
}

/// Empty members with a limit of 300 bytes.
fn limited_hosts(count: u64) -> Vec<Host> {
    let limit = |host| Host { capacity: capacity(300), spare_footprint_bytes: 270, ..host };
    hosts(count, 0).into_iter().map(limit).collect()
}

#[test]
fn an_identical_member_replaces_a_full_one() {
    for (pinned_bytes, limit, moves) in [(92, 300, 3), (101, 300, 3), (92, 280, 2)] {
        let groups = Vec::from_iter(founded(&hosts(3, 0), 3).into_iter().map(|it| Group { pinned_bytes, ..it }));
        let mut hosts = limited_hosts(4);
        hosts[2].state = HostState::Leaving;
        hosts[3].capacity = capacity(limit);
        assert_eq!(Plan::new(&hosts, &groups, 3).changes().count(), moves, "{pinned_bytes} of {limit}");
    }
}

#[test]
fn a_full_voter_is_no_reason_to_overfill_a_member_with_other_groups() {
    let group = |id, disks: [u64; 3], pinned_bytes| Group {
        id: GroupId(id),
        target: disks.map(NodeId).into(),
        pinned_bytes,
        ..Group::default()
    };
    let mut hosts = limited_hosts(6);
    hosts[2].state = HostState::Leaving;
    hosts.iter_mut().for_each(|host| host.spare_footprint_bytes = 0);
    for (pinned_bytes, moves) in [(300, 1), (301, 0)] {
        let groups = [group(0, [1, 2, 3], pinned_bytes - 1), group(1, [1, 2, 4], 5), group(2, [4, 5, 6], 1)];
        assert_eq!(Plan::new(&hosts, &groups, 3).changes().count(), moves);
    }
}

#[test]
fn only_a_replacement_evicts_to_fit_a_smaller_member() {
    let mut groups =
        Vec::from_iter(founded(&hosts(3, 0), 4).into_iter().map(|it| Group { footprint_bytes: 101, ..it }));
    stripe(&mut groups, 4);
    let mut hosts = limited_hosts(4);
    for (limit, copies) in [(300, 3), (290, 3), (210, 2), (100, 0)] {
        hosts[3].capacity = capacity(limit);
        assert_eq!(settle(&hosts, &mut groups.clone(), 3), copies, "{limit}");
    }

    hosts[0].zone = Some("a".into());
    hosts[1].zone = Some("a".into());
    assert_eq!(settle(&hosts, &mut groups.clone(), 3), 0, "separating the zones is optional too");
    hosts[0].state = HostState::Leaving;
    assert_eq!(settle(&hosts, &mut groups, 3), 4);
}

#[test]
fn a_group_passes_over_a_member_without_memory_for_one_that_has_it() {
    let mut groups = in_memory();
    let mut hosts = hosts(5, 0);
    hosts[0].state = HostState::Dead;
    hosts[3].spare_memory_bytes = 99;
    settle(&hosts, &mut groups, 3);
    for group in groups {
        assert_eq!(BTreeSet::from_iter(group.target), [2, 3, 5].map(NodeId).into());
    }
}

#[test]
fn balancing_leaves_memory_for_a_group_to_double() {
    let mut hosts = hosts(4, 0);
    for (spare_memory_bytes, copies) in [(199, 0), (200, 1)] {
        hosts[3].spare_memory_bytes = spare_memory_bytes;
        assert_eq!(settle(&hosts, &mut in_memory(), 3), copies);
    }
}

#[test]
fn a_copy_in_progress_has_a_claim_on_memory_and_stays_with_a_receiver_that_is_short() {
    let mut groups = in_memory();
    groups[0].target = [2, 3, 4].map(NodeId).into();
    groups[0].incoming = vec![NodeId(4)];
    groups[0].is_moving = true;
    let mut hosts = hosts(5, 0);
    hosts[0].state = HostState::Leaving;
    hosts[3].spare_memory_bytes = 150;
    assert_eq!(Plan::new(&hosts[..4], &groups, 3).changes().count(), 0);

    hosts[3].spare_memory_bytes = 0;
    assert!(Plan::new(&hosts, &groups, 3).changes().all(|(id, _)| id != groups[0].id));
}

#[test]
fn a_move_to_a_lost_member_is_reverted_even_if_the_former_voter_can_spare_nothing() {
    let mut hosts = hosts(4, 0);
    hosts[2].spare_memory_bytes = 0;
    hosts[3].state = HostState::Lost;
    let [voters, target] = [[1, 2, 3], [1, 2, 4]].map(|disks| Vec::from(disks.map(NodeId)));
    let groups = [Group { target, voters, incoming: vec![NodeId(4)], is_moving: true, ..in_memory().remove(0) }];
    assert_eq!(Plan::new(&hosts, &groups, 3).changes().next().unwrap().1, groups[0].voters);
}

#[test]
fn a_move_to_a_lost_member_goes_elsewhere() {
    let mut hosts = hosts(4, 0);
    let target = [1, 2, 3].map(NodeId).into();
    let groups = [Group { target, incoming: vec![NodeId(3)], is_moving: true, ..Group::default() }];
    hosts[2].state = HostState::Down;
    assert_eq!(Plan::new(&hosts, &groups, 3).changes().count(), 0);
    hosts[2].state = HostState::Lost;
    assert_eq!(Plan::new(&hosts, &groups, 3).changes().next().unwrap().1, [1, 2, 4].map(NodeId));
}

#[test]
fn a_replica_that_returns_has_a_new_id_only_if_it_may_have_been_erased() {
    let (mut row, disk) = (Row::with_initial_voters(vec![1, 2, 3]), NodeId(3));
    row.retarget(vec![1, 2, 4], 10);
    row.retarget(vec![1, 2, 3], 11);
    assert_eq!(row.replica_id(disk), Some(disk));
    assert!(row.names(NodeId(4)), "it may have become a voter");
    row.retarget(vec![1, 2, 4], 12);
    row.end_move();
    row.retarget(vec![1, 2, 3], 13);
    assert!(row.replica_id(disk).is_some_and(|id| id != disk));
}
