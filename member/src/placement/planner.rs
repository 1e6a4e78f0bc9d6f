//! Chooses the voters of groups. It is a pure function, and plans one kind of group at a time.
//!
//! In this order, it
//! 1. replaces the voters that are leaving, and adds those that are missing;
//! 2. separates the zones of each group's voters;
//! 3. evens out the number of groups on the members, to within one where the zones allow it;
//! 4. once nothing moves, evens out the preferred leaders.
//!
//! Each step changes one voter and improves on the last, so a new member causes only its own share of moves. A member
//! that is down keeps its groups: it is replaced only on request.

#![expect(clippy::indexing_slicing, reason = "hosts and groups are named by positions that this file makes")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use triune_transport::{GroupId, NodeId};

/// A member, as the planner sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    /// Its disk ID.
    pub(crate) disk: NodeId,
    /// Members without one count as zones of their own.
    pub(crate) zone: Option<String>,
    /// What it can do now.
    pub(crate) state: HostState,
    /// The disk space that groups may take.
    pub(crate) spare_bytes: u64,
}

/// What a member can do for the planner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostState {
    /// It takes groups, and gives them away.
    Up,
    /// It does neither, but may return at any moment.
    Down,
    /// It has been down for so long that the groups on their way to it should go elsewhere.
    Lost,
    /// It is being removed.
    Leaving,
}

/// A group, as the planner sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Group {
    /// Its number.
    pub(crate) id: GroupId,
    /// Its voters, after the move if it is moving. A new group has none. A disk of no [`Host`] counts as leaving.
    pub(crate) target: Vec<NodeId>,
    /// Those of `target` that have no replica yet.
    pub(crate) incoming: Vec<NodeId>,
    /// Whether it has yet to confirm `target`.
    pub(crate) is_moving: bool,
    /// The size of one replica.
    pub(crate) bytes: u64,
}

/// A placement that is being improved.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    /// Without those that are leaving. They are named by their positions here.
    hosts: Vec<Load<'a>>,
    position_of: BTreeMap<NodeId, usize>,
    before: &'a [Group],
    /// The new target of each of `before`.
    targets: Vec<Vec<NodeId>>,
    /// The groups that have changed, the most urgent first.
    changed: Vec<usize>,
}

#[derive(Debug)]
struct Load<'a> {
    host: &'a Host,
    /// The position of the first host in its zone.
    zone: usize,
    groups: BTreeSet<usize>,
    spare_bytes: u64,
}

impl<'a> Plan<'a> {
    /// Takes step 1. Each group gets `voters` voters, or all members if there are fewer.
    pub(crate) fn new(hosts: &'a [Host], groups: &'a [Group], voters: usize) -> Self {
        let (mut zones, staying) = (BTreeMap::new(), hosts.iter().filter(|host| host.state != HostState::Leaving));
        let load = |(at, host): (usize, &'a Host)| {
            let zone = host.zone.as_ref().map_or(at, |zone| *zones.entry(zone).or_insert(at));
            Load { host, zone, groups: BTreeSet::new(), spare_bytes: host.spare_bytes }
        };
        let hosts: Vec<_> = staying.enumerate().map(load).collect();
        let position_of = hosts.iter().enumerate().map(|(at, load)| (load.host.disk, at)).collect();
        let targets = groups.iter().map(|group| group.target.clone()).collect();
        let mut plan = Self { hosts, position_of, before: groups, targets, changed: Vec::new() };
        for (group, Group { incoming, bytes, .. }) in groups.iter().enumerate() {
            for host in plan.members_of(group) {
                let load = &mut plan.hosts[host];
                load.groups.insert(group);
                if incoming.contains(&load.host.disk) {
                    load.spare_bytes = load.spare_bytes.saturating_sub(*bytes);
                }
            }
        }
        (0..groups.len()).for_each(|group| plan.repair(group, voters.min(plan.hosts.len())));
        plan
    }

    /// Takes steps 2 to 4. `busy` leads one more group, which is not among these.
    #[must_use]
    pub(crate) fn balanced(mut self, busy: Option<NodeId>) -> Self {
        for group in 0..self.before.len() {
            while self.separate_zones(group) {}
        }
        // A host that has nothing to give is not asked again. That bounds the work, and the next plan starts afresh.
        let mut donors: BTreeSet<_> = (0..self.hosts.len()).filter(|host| self.is_up(*host)).collect();
        while let Some(&donor) = donors.iter().max_by_key(|host| self.hosts[**host].groups.len()) {
            if !self.unload(donor) {
                donors.remove(&donor);
            }
        }
        if (0..self.before.len()).all(|group| !self.before[group].is_moving && self.added(group).next().is_none())
            || self.before.iter().all(|group| group.target.is_empty())
        {
            self.spread_leaders(busy);
        }
        self
    }

    /// Lists the groups whose targets differ, the most urgent first.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (GroupId, &[NodeId])> {
        self.differing().map(|group| (self.before[group].id, &self.targets[group][..]))
    }

    /// Like [`Self::changes`], without the moves that would give a member more than `incoming_max` at once.
    pub(crate) fn next_changes(&self, incoming_max: usize) -> Vec<(GroupId, &[NodeId])> {
        let mut busy: Vec<_> = self.before.iter().flat_map(|group| &group.incoming).copied().collect();
        let mut may_begin = |group: &usize| {
            let is_free = |disk| busy.iter().filter(|other| **other == disk).count() < incoming_max;
            self.added(*group).all(is_free).then(|| busy.extend(self.added(*group))).is_some()
        };
        let begun = self.differing().filter(|group| may_begin(group));
        begun.map(|group| (self.before[group].id, &self.targets[group][..])).collect()
    }

    fn differing(&self) -> impl Iterator<Item = usize> {
        self.changed.iter().copied().filter(|group| self.targets[*group] != self.before[*group].target)
    }

    fn repair(&mut self, group: usize, voters: usize) {
        let before = &self.before[group];
        for disk in &before.target {
            let host = self.position_of.get(disk).map(|host| self.hosts[*host].host);
            let is_stuck = |host: &Host| host.state == HostState::Lost || (host.spare_bytes == 0 && before.bytes > 0);
            if host.is_none() && self.targets[group].len() > voters && voters > 0 {
                self.set(group, Some(*disk), None);
            } else if host.is_none_or(|host| before.incoming.contains(disk) && is_stuck(host))
                && let Some(new) = self.best_host(group, Some(*disk))
            {
                self.set(group, Some(*disk), Some(new));
            }
        }
        while self.targets[group].len() < voters
            && let Some(new) = self.best_host(group, None)
        {
            self.set(group, None, Some(new));
        }
    }

    /// Returns whether it has moved a voter.
    fn separate_zones(&mut self, group: usize) -> bool {
        let movable = self.members_of(group).into_iter().filter(|host| self.is_up(*host));
        let crowding = |host: usize| self.crowding(group, host, Some(self.hosts[host].host.disk));
        let worst = movable.max_by_key(|host| (crowding(*host), self.hosts[*host].groups.len()));
        let Some(old) = worst.filter(|host| crowding(*host) > 0 && !self.before[group].is_moving) else { return false };
        let disk = Some(self.hosts[old].host.disk);
        let better = self.best_host(group, disk).filter(|new| self.crowding(group, *new, disk) < crowding(old));
        better.map(|new| self.set(group, disk, Some(new))).is_some()
    }

    /// Gives one of the donor's groups to a host that has at least two fewer. Returns whether there was one.
    fn unload(&mut self, donor: usize) -> bool {
        let Load { host, groups, .. } = &self.hosts[donor];
        let disk = Some(host.disk);
        let mut takers: Vec<_> =
            (0..self.hosts.len()).filter(|host| self.hosts[*host].groups.len() + 2 <= groups.len()).collect();
        takers.sort_by_key(|host| self.hosts[*host].groups.len());
        let fits = |group: usize, taker| {
            !self.before[group].is_moving
                && self.may_take(group, taker)
                // Groups grow, and this move is not necessary.
                && self.hosts[taker].spare_bytes / 2 >= self.before[group].bytes
                && self.crowding(group, taker, disk) <= self.crowding(group, donor, disk)
        };
        let found = takers.into_iter().find_map(|taker| Some((*groups.iter().find(|it| fits(**it, taker))?, taker)));
        found.map(|(group, taker)| self.set(group, disk, Some(taker))).is_some()
    }

    /// Shifts leaderships along chains of groups, from a host that has many to one that has at least two fewer.
    fn spread_leaders(&mut self, busy: Option<NodeId>) {
        let mut led: Vec<Vec<usize>> = vec![Vec::new(); self.hosts.len()];
        for (group, target) in self.targets.iter().enumerate() {
            target.first().and_then(|disk| self.position_of.get(disk)).inspect(|host| led[**host].push(group));
        }
        let extra = busy.and_then(|disk| self.position_of.get(&disk).copied());
        let count = |led: &[Vec<usize>], host: usize| led[host].len() + usize::from(extra == Some(host));
        let mut donors: BTreeSet<_> = (0..self.hosts.len()).collect();
        while let Some(&donor) = donors.iter().max_by_key(|host| count(&led, **host)) {
            // Each host that is reached, with the host and the group from which it would take over.
            let (mut came_from, mut queue) = (BTreeMap::from([(donor, None)]), VecDeque::from([donor]));
            let mut taker = None;
            while let Some(host) = queue.pop_front().filter(|_| taker.is_none()) {
                for (group, next) in
                    led[host].iter().flat_map(|it| self.members_of(*it).into_iter().map(|to| (*it, to)))
                {
                    came_from.entry(next).or_insert_with(|| {
                        queue.push_back(next);
                        taker = taker.or((count(&led, next) + 2 <= count(&led, donor)).then_some(next));
                        Some((host, group))
                    });
                }
            }
            if taker.is_none() {
                donors.remove(&donor);
            }
            while let Some((to, (from, group))) = taker.and_then(|to| Some((to, came_from[&to]?))) {
                led[from].retain(|other| *other != group);
                led[to].push(group);
                let leader = self.hosts[to].host.disk;
                self.targets[group].sort_by_key(|disk| *disk != leader);
                self.touch(group);
                taker = Some(from);
            }
        }
    }

    /// The best host to join the group in place of `old`: from the emptiest zone, and then with the fewest groups.
    fn best_host(&self, group: usize, old: Option<NodeId>) -> Option<usize> {
        let able = (0..self.hosts.len()).filter(|host| self.may_take(group, *host));
        able.min_by_key(|host| (self.crowding(group, *host, old), self.hosts[*host].groups.len()))
    }

    fn may_take(&self, group: usize, host: usize) -> bool {
        let load = &self.hosts[host];
        self.is_up(host) && !load.groups.contains(&group) && load.spare_bytes >= self.before[group].bytes
    }

    fn is_up(&self, host: usize) -> bool {
        self.hosts[host].host.state == HostState::Up
    }

    /// Counts the voters in the zone of `host`, other than `old`.
    fn crowding(&self, group: usize, host: usize, old: Option<NodeId>) -> usize {
        let others = self.targets[group].iter().filter(|disk| Some(**disk) != old);
        let others = others.filter_map(|disk| self.position_of.get(disk));
        others.filter(|other| self.hosts[**other].zone == self.hosts[host].zone).count()
    }

    fn members_of(&self, group: usize) -> Vec<usize> {
        self.targets[group].iter().filter_map(|disk| self.position_of.get(disk).copied()).collect()
    }

    fn added(&self, group: usize) -> impl Iterator<Item = NodeId> {
        self.targets[group].iter().copied().filter(move |disk| !self.before[group].target.contains(disk))
    }

    /// Puts `new` in the place of `old`, so that it also inherits a preferred leadership.
    fn set(&mut self, group: usize, old: Option<NodeId>, new: Option<usize>) {
        let target = &mut self.targets[group];
        let place =
            target.iter().position(|disk| Some(*disk) == old).map_or(target.len()..target.len(), |at| at..at + 1);
        target.splice(place, new.map(|new| self.hosts[new].host.disk));
        if let Some(old) = old.and_then(|disk| self.position_of.get(&disk)) {
            self.hosts[*old].groups.remove(&group);
        }
        if let Some(new) = new.map(|new| &mut self.hosts[new]) {
            new.groups.insert(group);
            new.spare_bytes -= self.before[group].bytes;
        }
        self.touch(group);
    }

    fn touch(&mut self, group: usize) {
        if !self.changed.contains(&group) {
            self.changed.push(group);
        }
    }
}

/// Counts the zones of these disks.
pub(crate) fn count_zones(hosts: &[Host], disks: &[NodeId]) -> usize {
    let hosts = hosts.iter().filter(|host| disks.contains(&host.disk));
    hosts.map(|host| host.zone.as_ref().ok_or(host.disk)).collect::<BTreeSet<_>>().len()
}
