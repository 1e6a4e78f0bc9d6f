//! Chooses the voters of group 0, for maximum fault tolerance.
//!
//! More voters are not always safer. Of four voters in the zones a, a, b and c, zone a has half, so its loss stops the
//! group. With one of those two as a learner, any zone may fail. Likewise, a dead voter raises the size of a majority
//! without helping to reach it.
//!
//! So [`choose`] builds the best set of each size from three to five, and compares what they survive ([`Strength`]).
//! [`next_change`] then leads there, one voter at a time. Both are pure functions.
//!
//! With three zones or more, no set is chosen in which one zone has half the votes, even if a dead voter must stay for
//! that. Such a zone could not be lost, and with a majority it would acknowledge writes that no other zone has.

use std::cmp::Reverse;

use triune_transport::NodeId;

use super::VOTERS_MAX;
use super::planner::{Host, HostState, ZONES_MIN, count_zones};

/// One change of group 0's voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterChange {
    /// A learner becomes a voter. If it `replaces` one, that becomes a learner in the same step.
    Promote { disk: NodeId, replaces: Option<NodeId> },
    /// A voter becomes a learner.
    Demote(NodeId),
}

/// Returns the best voters. `voters` has the present ones, which stay unless others are better, and `leader` above all.
pub(crate) fn choose(hosts: &[Host], voters: &[NodeId], leader: Option<NodeId>) -> Vec<NodeId> {
    let votes = |host: &Host| voters.contains(&host.disk);
    let is_eligible = |host: &&Host| match host.state {
        HostState::Leaving => false,
        HostState::Up => votes(host) || host.is_healthy,
        HostState::Down | HostState::Lost | HostState::Dead => votes(host),
    };
    let eligible: Vec<_> = hosts.iter().filter(is_eligible).collect();
    let disks = |set: &[&Host]| Vec::from_iter(set.iter().map(|host| host.disk));
    let can_spread = count_zones(hosts, &disks(&eligible)) >= ZONES_MIN;

    let best_of_size = |size: usize| {
        let zone_votes_max = if can_spread { (size - 1) / 2 } else { size };
        let mut set: Vec<&Host> = Vec::new();
        while set.len() < size {
            let in_zone_of = |host: &Host| set.iter().filter(|other| other.shares_zone_with(host)).count();
            let rest = eligible.iter().copied().filter(|host| !set.contains(host) && in_zone_of(host) < zone_votes_max);
            let best = rest.min_by_key(|host| {
                let is_dead = host.state == HostState::Dead;
                (is_dead, in_zone_of(host), !votes(host), host.state != HostState::Up, Some(host.disk) != leader)
            })?;
            set.push(best);
        }
        Some(set)
    };

    // Fewer voters keep fewer copies of each write, and a reboot must not cause that.
    let size_min = if hosts.iter().any(|host| host.is_awaited) { voters.len().max(VOTERS_MIN) } else { VOTERS_MIN };
    let size_max = eligible.len().min(VOTERS_MAX);
    let sets = (size_min.min(size_max)..=size_max).filter_map(best_of_size);
    match sets.max_by_key(|set| Strength::of(set)) {
        Some(best) => disks(&best),
        // Only a smaller set would be spread over the zones.
        None => eligible.iter().filter(|host| votes(host)).map(|host| host.disk).collect(),
    }
}

/// Returns the next step from `voters` towards the best voters, or `None` if there is none that is safe now.
pub(crate) fn next_change(hosts: &[Host], voters: &[NodeId], leader: Option<NodeId>) -> Option<VoterChange> {
    let wanted = choose(hosts, voters, leader);
    let newcomer = wanted.iter().find(|disk| !voters.contains(disk));
    let present = || hosts.iter().filter(|host| voters.contains(&host.disk));
    let surplus = || present().filter(|host| !wanted.contains(&host.disk));

    if let Some(new) = hosts.iter().find(|host| Some(&host.disk) == newcomer) {
        // A swap keeps the number of voters, so the group never has fewer than three or more than five in between. One
        // within a zone also keeps that zone's share.
        let old = surplus().max_by_key(|host| (host.shares_zone_with(new), host.state != HostState::Up));
        return Some(VoterChange::Promote { disk: new.disk, replaces: old.map(|host| host.disk) });
    }

    // A member that is leaving loses its vote by its removal, which can still be cancelled.
    let old =
        surplus().filter(|host| host.state != HostState::Leaving).max_by_key(|host| host.state != HostState::Up)?;
    // While a voter that stays is down, each running one may be needed for the majority.
    let is_needed = old.state == HostState::Up && present().any(Host::may_return);
    (!is_needed).then_some(VoterChange::Demote(old.disk))
}

/// The fault tolerance of a set of voters, beyond the dead ones in it. The fields are in the order of their importance.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Strength {
    survives_any_zone: bool,
    /// How many members may fail, whichever they are.
    failures: usize,
    /// The number of zones whose loss leaves no majority.
    fatal_zones: Reverse<usize>,
    /// Among equals, the larger set keeps more copies of each write.
    size: usize,
}

impl Strength {
    fn of(voters: &[&Host]) -> Self {
        let majority = voters.len() / 2 + 1;
        let living: Vec<_> = voters.iter().filter(|host| host.state != HostState::Dead).collect();
        let mut fatal: Vec<&Host> = Vec::new();
        for host in &living {
            let elsewhere = living.iter().filter(|other| !other.shares_zone_with(host)).count();
            if elsewhere < majority && !fatal.iter().any(|other| other.shares_zone_with(host)) {
                fatal.push(host);
            }
        }
        Self {
            survives_any_zone: fatal.is_empty(),
            failures: living.len().saturating_sub(majority),
            fatal_zones: Reverse(fatal.len()),
            size: voters.len(),
        }
    }
}

/// A cluster that has three members never chooses fewer voters, because one lost disk must not lose a write.
const VOTERS_MIN: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::planner::has_majority_zone;

    /// One member for each letter, which names its zone. `-` is a member without a zone.
    fn hosts(zones: &str) -> Vec<Host> {
        let host = |(disk, zone): (u64, char)| Host::up(NodeId(disk), (zone != '-').then(|| zone.to_string()));
        (0..).zip(zones.chars()).map(host).collect()
    }

    /// Returns the disks that vote after all [`steps`], in order.
    fn settle(hosts: &[Host], count: u64) -> Vec<u64> {
        let mut voters = steps(hosts, count).pop().unwrap();
        voters.sort();
        voters.iter().map(|disk| disk.0).collect()
    }

    /// Applies changes to the first `count` hosts as voters until none is left. Returns each set of voters on the way.
    fn steps(hosts: &[Host], count: u64) -> Vec<Vec<NodeId>> {
        let mut voters: Vec<_> = (0..count).map(NodeId).collect();
        let mut steps = Vec::new();
        for _ in 0..10 {
            steps.push(voters.clone());
            let before = voters.len();
            match next_change(hosts, &voters, None) {
                Some(VoterChange::Promote { disk, replaces }) => {
                    voters.retain(|voter| Some(*voter) != replaces);
                    voters.push(disk);
                }
                Some(VoterChange::Demote(disk)) => voters.retain(|voter| *voter != disk),
                None => return steps,
            }
            assert!((VOTERS_MIN.min(before)..=VOTERS_MAX).contains(&voters.len()), "{voters:?}");
        }
        panic!("the voters never rest: {voters:?}")
    }

    #[test]
    fn voters_are_chosen_so_that_any_zone_may_fail() {
        for (zones, count, expected) in [
            ("aabc", 4, &[0, 2, 3][..]),
            ("aaabc", 5, &[0, 3, 4]),
            ("aabbc", 3, &[0, 1, 2, 3, 4]),
            ("aaabbc", 5, &[0, 1, 3, 4, 5]),
            ("aabc", 3, &[0, 2, 3]),
        ] {
            assert_eq!(settle(&hosts(zones), count), expected, "{zones}");
        }
    }

    #[test]
    fn with_two_zones_one_of_them_may_fail() {
        assert_eq!(settle(&hosts("aabb"), 4).len(), 3);
        assert_eq!(settle(&hosts("aaabb"), 5).len(), 5);
    }

    #[test]
    fn without_zones_up_to_five_members_vote() {
        for (zones, expected) in [("-", 1), ("--", 2), ("----", 4), ("aaaa", 4), ("-------", 5)] {
            assert_eq!(settle(&hosts(zones), 1).len(), expected, "{zones}");
        }
    }

    #[test]
    fn only_a_dead_voter_is_replaced_and_only_by_a_fit_member() {
        let mut hosts = hosts("-------");
        hosts[0].state = HostState::Lost;
        assert_eq!(settle(&hosts, 5), [0, 1, 2, 3, 4]);
        hosts[0].state = HostState::Dead;
        hosts[5].is_healthy = false;
        assert_eq!(settle(&hosts, 5), [1, 2, 3, 4, 6]);
        hosts[6].state = HostState::Down;
        assert_eq!(settle(&hosts, 5), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn dead_voters_without_a_successor_lose_their_votes_if_that_helps() {
        let mut hosts = hosts("-----");
        hosts[0].state = HostState::Dead;
        hosts[1].state = HostState::Dead;
        assert_eq!(settle(&hosts, 5), [2, 3, 4]);
        hosts[1].state = HostState::Up;
        assert_eq!(settle(&hosts[..3], 3), [0, 1, 2], "three members keep their votes");
    }

    #[test]
    fn a_running_voter_keeps_its_vote_while_another_is_down() {
        let mut hosts = hosts("aaabc");
        hosts[4].state = HostState::Down;
        assert_eq!(settle(&hosts, 5).len(), 5);
    }

    #[test]
    fn a_short_absence_does_not_lower_the_number_of_voters() {
        let mut hosts = hosts("aabbc");
        for dead in [1, 3] {
            hosts[dead].state = HostState::Dead;
        }
        hosts[3].is_awaited = true;
        assert_eq!(settle(&hosts, 5), [0, 1, 2, 3, 4]);
        hosts[3].is_awaited = false;
        assert_eq!(settle(&hosts, 5), [0, 2, 4]);
    }

    #[test]
    fn no_step_gives_a_zone_the_majority_whichever_members_are_dead() {
        for (zones, count) in
            [("abca", 3), ("abcaa", 3), ("aabbc", 5), ("aabbcabc", 5), ("aabcdab", 5), ("abcdeaaa", 5)]
        {
            for dead in 0..1 << zones.len() {
                let mut hosts = hosts(zones);
                for host in hosts.iter_mut().filter(|host| dead & (1 << host.disk.0) != 0) {
                    host.state = HostState::Dead;
                }
                for voters in steps(&hosts, count) {
                    assert!(!has_majority_zone(&hosts, &voters), "{zones}, dead {dead:b}: {voters:?}");
                }
            }
        }
    }

    #[test]
    fn the_leader_keeps_its_vote() {
        let voters = [0, 1, 2, 3].map(NodeId);
        assert_eq!(next_change(&hosts("aabc"), &voters, Some(NodeId(0))), Some(VoterChange::Demote(NodeId(1))));
        assert_eq!(next_change(&hosts("aabc"), &voters, Some(NodeId(1))), Some(VoterChange::Demote(NodeId(0))));
    }
}
