//! Chooses the voters of the data groups. It is a pure function.
//!
//! In this order, it
//! 1. replaces the voters that are leaving or dead, and adds those that are missing;
//! 2. separates the zones of each group's voters;
//! 3. evens out the number of groups on the members, to within one where the zones allow it;
//! 4. once nothing moves, evens out the preferred leaders.
//!
//! Steps 3 and 4 first consider only the [stripe](super::Stripe), and then all groups without making the stripe less
//! even. So a stripe of one group for each member has three replicas and one leader on each.
//!
//! Each step changes one voter and improves on the last, so a new member causes only its own share of moves. A member
//! that is down keeps its groups until it counts as dead. Even then it keeps those in which its successor would give a
//! zone the majority.
//!
//! A group goes only to a member that has both the disk space and the memory for a replica. Its data must also fit the
//! member's [limit on footprints](crate::limits::footprint), unless eviction can make space for it. Step 1 may
//! use the last tenth of that limit if the member gets no fuller than one of the group's voters. Steps 2 and 3 do not
//! make the groups evict to fit a smaller member.
//!
//! The leader of group 0 calls `Plan::new`, then `balanced`, and logs the changes.

#![expect(clippy::indexing_slicing, reason = "hosts and groups are named by positions that this file makes")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use triune_transport::{GroupId, NodeId};

/// What the footprints of all data groups on a member may take together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capacity {
    /// Above this, the member evicts.
    pub(crate) bytes: u64,
    /// With more pinned bytes than this, it rejects writes.
    pub(crate) pinned_bytes: u64,
}

impl Capacity {
    pub(crate) const UNLIMITED: Self = Self { bytes: u64::MAX, pinned_bytes: u64::MAX };
}

/// A member, as the planner sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    /// The member's disk ID.
    pub(crate) disk: NodeId,
    /// The member's zone. Members without one count as zones of their own.
    pub(crate) zone: Option<String>,
    /// Whether the member can accept groups now.
    pub(crate) state: HostState,
    /// The disk space that groups may take.
    pub(crate) spare_bytes: u64,
    /// The memory that groups may take.
    pub(crate) spare_memory_bytes: u64,
    /// What the [`Group::pinned_bytes`] of further groups may take.
    pub(crate) spare_footprint_bytes: u64,
    /// What the footprints of all its groups may take.
    pub(crate) capacity: Capacity,
    /// Whether the member has caught up in group 0, and is neither full nor slow. Only then can it succeed a dead voter.
    pub(crate) is_healthy: bool,
    /// Whether the member is absent, but not yet for the whole `replace_after`. It may only be restarting.
    pub(crate) is_awaited: bool,
}

impl Host {
    /// A running member that can accept any group.
    pub(crate) const fn up(disk: NodeId, zone: Option<String>) -> Self {
        Self {
            disk,
            zone,
            state: HostState::Up,
            spare_bytes: u64::MAX,
            spare_memory_bytes: u64::MAX,
            spare_footprint_bytes: u64::MAX,
            capacity: Capacity::UNLIMITED,
            is_healthy: true,
            is_awaited: false,
        }
    }

    /// Whether the two may fail together. That includes a host and itself.
    pub(crate) fn shares_zone_with(&self, other: &Self) -> bool {
        self.disk == other.disk || (self.zone.is_some() && self.zone == other.zone)
    }

    /// Whether the member has run out of the memory that a copy of `group` needs.
    pub(crate) const fn is_out_of_memory_for(&self, group: &Group) -> bool {
        self.spare_memory_bytes == 0 && group.memory_bytes > 0
    }

    /// Whether the member does not respond, but is still waited for.
    pub(crate) const fn may_return(&self) -> bool {
        matches!(self.state, HostState::Down | HostState::Lost)
    }
}

/// A member's availability for placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostState {
    /// Groups can move to and from the member.
    Up,
    /// No group moves to or from the member, but it may return at any moment.
    Down,
    /// The member has been down for so long that the groups moving to it should go elsewhere.
    Lost,
    /// The member has been down for so long that others take over its votes.
    Dead,
    /// The member is being removed.
    Leaving,
}

/// A group, as the planner sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    /// The voters, after the move if there is one. A new group has none. A disk of no [`Host`] counts as leaving.
    pub(crate) target: Vec<NodeId>,
    /// The disks in `target` that have no replica yet.
    pub(crate) incoming: Vec<NodeId>,
    /// The voters before the move.
    pub(crate) voters: Vec<NodeId>,
    /// Whether the group has yet to confirm `target`.
    pub(crate) is_moving: bool,
    /// Whether the group belongs to the [`Stripe`](super::Stripe).
    pub(crate) is_in_stripe: bool,
    /// The size of one replica.
    pub(crate) bytes: u64,
    /// The memory that a new replica needs.
    pub(crate) memory_bytes: u64,
    /// What it counts against the limit on footprints.
    pub(crate) footprint_bytes: u64,
    /// The part of its footprint that cannot be evicted.
    pub(crate) pinned_bytes: u64,
}

/// A placement that is being improved.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    /// The members that are not leaving. A `host: usize` in this file is a position in this list.
    hosts: Vec<Load<'a>>,
    /// All members, also those that are leaving.
    all_hosts: &'a [Host],
    position_of: BTreeMap<NodeId, usize>,
    /// The groups as they are. A `group: usize` in this file is a position in this list.
    before: &'a [Group],
    /// The new target of each group.
    targets: Vec<Vec<NodeId>>,
    /// The groups that have changed, the most urgent first.
    changed: Vec<usize>,
}

/// A member, with the groups that the plan gives it.
#[derive(Debug)]
struct Load<'a> {
    host: &'a Host,
    /// The position of the first host in its zone.
    zone: usize,
    groups: BTreeSet<usize>,
    spare_bytes: u64,
    spare_memory_bytes: u64,
    spare_footprint_bytes: u64,
}

impl Load<'_> {
    /// Whether the disk and the memory suffice for this many replicas of `group`.
    const fn has_space_for(&self, group: &Group, replicas: u64) -> bool {
        self.spare_bytes / replicas >= group.bytes
            && self.spare_memory_bytes / replicas >= group.memory_bytes
            && self.spare_footprint_bytes / replicas >= group.pinned_bytes
    }

    /// Sets aside what a replica of `group` will take.
    const fn reserve(&mut self, group: &Group) {
        self.spare_bytes = self.spare_bytes.saturating_sub(group.bytes);
        self.spare_memory_bytes = self.spare_memory_bytes.saturating_sub(group.memory_bytes);
        self.spare_footprint_bytes = self.spare_footprint_bytes.saturating_sub(group.pinned_bytes);
    }
}

/// The groups that a step counts and evens out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    Stripe,
    All,
}

/// One group's preferred leadership passes from one host to another.
#[derive(Clone, Copy, Debug)]
struct Shift {
    group: usize,
    from: usize,
    to: usize,
}

impl<'a> Plan<'a> {
    /// Takes step 1. Each group gets `voters` voters, or all members if there are fewer.
    pub(crate) fn new(hosts: &'a [Host], groups: &'a [Group], voters: usize) -> Self {
        let mut zones = BTreeMap::new();
        let mut loads = Vec::new();
        for (at, host) in hosts.iter().filter(|host| host.state != HostState::Leaving).enumerate() {
            let zone = match &host.zone {
                Some(zone) => *zones.entry(zone).or_insert(at),
                None => at,
            };
            let Host { spare_bytes, spare_memory_bytes, spare_footprint_bytes, .. } = *host;
            loads.push(Load {
                host,
                zone,
                groups: BTreeSet::new(),
                spare_bytes,
                spare_memory_bytes,
                spare_footprint_bytes,
            });
        }
        let position_of = loads.iter().enumerate().map(|(at, load)| (load.host.disk, at)).collect();
        let targets = groups.iter().map(|group| group.target.clone()).collect();
        let mut plan =
            Self { hosts: loads, all_hosts: hosts, position_of, before: groups, targets, changed: Vec::new() };
        for (group, before) in groups.iter().enumerate() {
            for host in plan.members_of(group) {
                let load = &mut plan.hosts[host];
                load.groups.insert(group);
                // The copy will need this space, but has not taken it yet.
                if before.incoming.contains(&load.host.disk) {
                    load.reserve(before);
                }
            }
        }
        for group in 0..groups.len() {
            plan.repair(group, voters.min(plan.hosts.len()));
        }
        plan
    }

    /// Takes steps 2 to 4.
    #[must_use]
    pub(crate) fn balanced(mut self) -> Self {
        for group in 0..self.before.len() {
            while self.separate_zones(group) {}
        }
        self.spread_replicas(Scope::Stripe);
        self.spread_replicas(Scope::All);

        // Step 4 waits until no voter changes. New groups need no copy, so their leaders are spread immediately.
        let stays = |group: usize| !self.before[group].is_moving && self.added(group).next().is_none();
        let are_all_new = self.before.iter().all(|group| group.target.is_empty());
        if (0..self.before.len()).all(stays) || are_all_new {
            self.spread_leaders(Scope::Stripe);
            self.spread_leaders(Scope::All);
        }
        self
    }

    /// Lists the groups whose targets differ, the most urgent first.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (GroupId, &[NodeId])> {
        self.differing().map(|group| (self.before[group].id, &self.targets[group][..]))
    }

    /// Like [`Self::changes`], without the moves that would give a member more than `incoming_max` concurrent ones.
    pub(crate) fn next_changes(&self, incoming_max: usize) -> Vec<(GroupId, &[NodeId])> {
        // Each disk is listed once for each group that is moving to it.
        let mut receivers: Vec<_> = self.before.iter().flat_map(|group| &group.incoming).copied().collect();
        let mut begun = Vec::new();
        for group in self.differing() {
            let is_free = |disk| receivers.iter().filter(|other| **other == disk).count() < incoming_max;
            if self.added(group).all(is_free) {
                receivers.extend(self.added(group));
                begun.push((self.before[group].id, &self.targets[group][..]));
            }
        }
        begun
    }

    /// Whether a running member could take a replica of `group`, if it had more memory left after the planned moves.
    pub(crate) fn lacks_memory_for(&self, group: &Group) -> bool {
        let others = self.hosts.iter().filter(|load| !group.target.contains(&load.host.disk));
        let mut able = others.filter(|load| load.host.state == HostState::Up && load.spare_bytes >= group.bytes);
        able.any(|load| !self.has_memory_for(group, load))
    }

    fn differing(&self) -> impl Iterator<Item = usize> {
        self.changed.iter().copied().filter(|group| self.targets[*group] != self.before[*group].target)
    }

    /// Takes step 1 for one group, which should have this many `voters`.
    fn repair(&mut self, group: usize, voters: usize) {
        let before = &self.before[group];
        for disk in &before.target {
            let host = self.position_of.get(disk).map(|host| self.hosts[*host].host);
            let is_leaving = host.is_none();
            let cannot_receive = |host: &Host| {
                matches!(host.state, HostState::Lost | HostState::Dead) || (host.spare_bytes == 0 && before.bytes > 0)
            };
            // A move whose receiver is lost or full would never end, so it gets another receiver. One that is short of
            // memory keeps it: the copy itself may be the cause, and would do the same to the next member.
            let is_stuck = before.incoming.contains(disk) && host.is_some_and(cannot_receive);
            // The cluster has shrunk below the group's size, so such a voter is dropped without a successor.
            let is_surplus = self.targets[group].len() > voters && voters > 0;
            if (is_leaving || is_stuck) && is_surplus {
                self.set(group, Some(*disk), None);
            } else if (is_leaving || is_stuck)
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

        // Dead voters are replaced one at a time. Without a running majority the move could not complete, and it would
        // block a forced recovery.
        let running = self.members_of(group).into_iter().filter(|host| self.is_up(*host)).count();
        if before.is_moving || self.targets[group] != before.target || 2 * running <= before.target.len() {
            return;
        }
        self.replace_dead_voter(group);
    }

    /// Replaces one dead voter with a fit member, if both exist.
    fn replace_dead_voter(&mut self, group: usize) {
        let mut voters = self.members_of(group).into_iter().map(|at| self.hosts[at].host);
        let Some(dead) = voters.find(|host| host.state == HostState::Dead).map(|host| host.disk) else { return };
        let fit = (0..self.hosts.len()).filter(|at| self.hosts[*at].host.is_healthy);
        if let Some(new) = self.best_among(fit, group, Some(dead)) {
            self.set(group, Some(dead), Some(new));
        }
    }

    /// Moves one voter of the group to a zone that has fewer of them. Returns whether it could.
    fn separate_zones(&mut self, group: usize) -> bool {
        let movable = self.members_of(group).into_iter().filter(|host| self.is_up(*host));
        let voters_in_zone = |host: usize| self.voters_in_zone(group, host, Some(self.hosts[host].host.disk));
        let Some(old) = movable.max_by_key(|host| (voters_in_zone(*host), self.hosts[*host].groups.len())) else {
            return false;
        };
        if voters_in_zone(old) == 0 || self.before[group].is_moving {
            return false;
        }

        let disk = Some(self.hosts[old].host.disk);
        let takers = (0..self.hosts.len()).filter(|taker| self.keeps_data(group, old, *taker));
        let Some(new) = self.best_among(takers, group, disk) else { return false };
        if self.voters_in_zone(group, new, disk) >= voters_in_zone(old) {
            return false;
        }
        self.set(group, disk, Some(new));
        true
    }

    /// Takes step 3.
    fn spread_replicas(&mut self, scope: Scope) {
        // A host that has nothing to give is not considered again. That bounds the work, and the next plan starts
        // afresh.
        let may_give = |host: &usize| self.is_up(*host) && self.count(&self.hosts[*host].groups, scope) >= 2;
        let mut donors: BTreeSet<_> = (0..self.hosts.len()).filter(may_give).collect();
        while let Some(&donor) = donors.iter().max_by_key(|host| self.load_of(**host, scope)) {
            if !self.unload(donor, scope) {
                donors.remove(&donor);
            }
        }
    }

    /// Gives one of the donor's groups to a host that has at least two fewer. Returns whether there was one.
    fn unload(&mut self, donor: usize, scope: Scope) -> bool {
        let Load { host, groups, .. } = &self.hosts[donor];
        let disk = Some(host.disk);
        let count = self.count(groups, scope);
        let mut takers: Vec<_> =
            (0..self.hosts.len()).filter(|host| self.count(&self.hosts[*host].groups, scope) + 2 <= count).collect();
        takers.sort_by_cached_key(|host| self.load_of(*host, scope));
        let fits = |group: usize, taker: usize| {
            // Groups grow, and this move is optional. So the recipient needs space for twice the group's size. A group of
            // the stripe can be a third of all that a member holds, and would then never move.
            let replicas = if self.before[group].is_in_stripe { 1 } else { 2 };
            !self.before[group].is_moving
                && self.may_pass(group, scope, groups, &self.hosts[taker].groups)
                && self.may_take(group, taker)
                && self.hosts[taker].has_space_for(&self.before[group], replicas)
                && self.keeps_data(group, donor, taker)
                && self.voters_in_zone(group, taker, disk) <= self.voters_in_zone(group, donor, disk)
        };
        let found = takers.into_iter().find_map(|taker| Some((*groups.iter().find(|it| fits(**it, taker))?, taker)));
        let Some((group, taker)) = found else { return false };
        self.set(group, disk, Some(taker));
        true
    }

    /// Takes step 4: shifts leaderships from a host that has many to one that has at least two fewer.
    ///
    /// The two may have no group in common. A leadership then passes along a chain: each host in between takes one
    /// group and gives another, so its own count stays.
    fn spread_leaders(&mut self, scope: Scope) {
        let mut led = vec![BTreeSet::new(); self.hosts.len()];
        for (group, target) in self.targets.iter().enumerate() {
            if let Some(host) = target.first().and_then(|disk| self.position_of.get(disk)) {
                led[*host].insert(group);
            }
        }

        let mut donors: BTreeSet<_> =
            (0..self.hosts.len()).filter(|host| self.count(&led[*host], scope) >= 2).collect();
        while let Some(&donor) = donors.iter().max_by_key(|host| self.count(&led[**host], scope)) {
            let chain = self.find_chain(&led, donor, scope);
            if chain.is_empty() {
                donors.remove(&donor);
            }
            for Shift { group, from, to } in chain {
                led[from].remove(&group);
                led[to].insert(group);
                let leader = self.hosts[to].host.disk;
                self.targets[group].sort_by_key(|disk| *disk != leader);
                self.touch(group);
            }
        }
    }

    /// Searches breadth first for the shortest chain from `donor` to a host that leads at least two groups fewer. `led`
    /// has the groups that each host leads. Returns the chain from its end, or nothing if there is none.
    fn find_chain(&self, led: &[BTreeSet<usize>], donor: usize, scope: Scope) -> Vec<Shift> {
        let is_taker = |host: usize| self.count(&led[host], scope) + 2 <= self.count(&led[donor], scope);
        // Each host that was reached, with the shift that reached it.
        let mut reached: BTreeMap<usize, Shift> = BTreeMap::new();
        let mut queue = VecDeque::from([donor]);
        while let Some(from) = queue.pop_front() {
            for &group in &led[from] {
                for to in self.members_of(group) {
                    if to == donor || reached.contains_key(&to) || !self.may_pass(group, scope, &led[from], &led[to]) {
                        continue;
                    }
                    let shift = Shift { group, from, to };
                    if is_taker(to) {
                        return std::iter::successors(Some(shift), |shift| reached.get(&shift.from).copied()).collect();
                    }
                    reached.insert(to, shift);
                    queue.push_back(to);
                }
            }
        }
        Vec::new()
    }

    /// Whether a step of this scope may pass `group` from a host that has the groups `from` to one that has `to`.
    fn may_pass(&self, group: usize, scope: Scope, from: &BTreeSet<usize>, to: &BTreeSet<usize>) -> bool {
        let is_in_stripe = self.before[group].is_in_stripe;
        match scope {
            Scope::Stripe => is_in_stripe,
            Scope::All => !is_in_stripe || self.count(from, Scope::Stripe) > self.count(to, Scope::Stripe),
        }
    }

    /// Counts those of `groups` that are in the scope.
    fn count(&self, groups: &BTreeSet<usize>, scope: Scope) -> usize {
        match scope {
            Scope::Stripe => groups.iter().filter(|group| self.before[**group].is_in_stripe).count(),
            Scope::All => groups.len(),
        }
    }

    /// Orders the hosts by their groups in the scope, and then by all their groups.
    fn load_of(&self, host: usize, scope: Scope) -> (usize, usize) {
        let groups = &self.hosts[host].groups;
        (self.count(groups, scope), groups.len())
    }

    /// The best host to join the group in place of `old`: from the emptiest zone, and then with the fewest groups.
    fn best_host(&self, group: usize, old: Option<NodeId>) -> Option<usize> {
        self.best_among(0..self.hosts.len(), group, old)
    }

    /// Like [`Self::best_host`], but considers only these `hosts`.
    fn best_among(&self, hosts: impl Iterator<Item = usize>, group: usize, old: Option<NodeId>) -> Option<usize> {
        let able = hosts.filter(|host| self.may_take(group, *host));
        let mut ranked: Vec<_> = able.collect();
        let scope = if self.before[group].is_in_stripe { Scope::Stripe } else { Scope::All };
        ranked.sort_by_cached_key(|host| (self.voters_in_zone(group, *host, old), self.load_of(*host, scope)));
        ranked.into_iter().find(|host| self.keeps_zones(group, old, Some(*host)))
    }

    /// Whether the change of [`Self::set`] leaves a group that is spread over the zones without a majority in one.
    fn keeps_zones(&self, group: usize, old: Option<NodeId>, new: Option<usize>) -> bool {
        let target = &self.targets[group];
        let new = new.map(|new| self.hosts[new].host.disk);
        let after: Vec<_> = target.iter().copied().filter(|disk| Some(*disk) != old).chain(new).collect();
        if !has_majority_zone(self.all_hosts, &after) {
            return true;
        }
        let was_spread = count_zones(self.all_hosts, target) >= ZONES_MIN && !has_majority_zone(self.all_hosts, target);
        // An operator's removal must complete, and a move that is reverted leaves the group as it is.
        let is_removal = old.is_some_and(|disk| !self.position_of.contains_key(&disk));
        let is_taken_back = new.is_some_and(|disk| self.before[group].voters.contains(&disk));
        !was_spread || is_removal || is_taken_back
    }

    fn may_take(&self, group: usize, host: usize) -> bool {
        let load = &self.hosts[host];
        let before = &self.before[group];
        // A move that is reverted needs no space, because the former voter still has its replica.
        let has_replica = before.voters.contains(&load.host.disk);
        self.is_up(host)
            && !load.groups.contains(&group)
            && (has_replica || (load.spare_bytes >= before.bytes && self.has_memory_for(before, load)))
    }

    fn has_memory_for(&self, group: &Group, load: &Load<'_>) -> bool {
        load.spare_memory_bytes >= group.memory_bytes
            && (load.spare_footprint_bytes >= group.pinned_bytes || self.is_no_fuller_than_a_voter(group, load))
    }

    /// Whether `load`, with `group`, has as much of its limit left as one of the group's voters. Without this exception, a
    /// nearly full member could not be replaced by an identical one.
    fn is_no_fuller_than_a_voter(&self, group: &Group, load: &Load<'_>) -> bool {
        let left_on = |load: &Load<'_>| {
            let pinned = load.groups.iter().map(|it| i128::from(self.before[*it].pinned_bytes));
            i128::from(load.host.capacity.pinned_bytes) - pinned.sum::<i128>()
        };
        let left = left_on(load) - i128::from(group.pinned_bytes);
        let disks = group.target.iter().filter(|disk| !group.incoming.contains(disk));
        let mut voters = disks.filter_map(|disk| self.position_of.get(disk)).map(|host| &self.hosts[*host]);
        // A full member is slightly above its limit. Its like may be too, if all its groups reject writes already.
        voters.any(|voter| left >= left_on(voter) && (left >= 0 || load.groups.is_subset(&voter.groups)))
    }

    /// Whether an optional move of the group costs no data that the donor could keep.
    fn keeps_data(&self, group: usize, donor: usize, taker: usize) -> bool {
        let Load { host, groups, .. } = &self.hosts[taker];
        let bytes = groups.iter().chain([&group]).map(|it| self.before[*it].footprint_bytes);
        let donor_bytes = self.hosts[donor].host.capacity.bytes;
        // A cache that evicts is always full, so an even share may not quite fit a member of about the same size.
        bytes.fold(0, u64::saturating_add) <= host.capacity.bytes
            || host.capacity.bytes >= donor_bytes - donor_bytes / 10
    }

    fn is_up(&self, host: usize) -> bool {
        self.hosts[host].host.state == HostState::Up
    }

    /// Counts the voters in the zone of `host`, other than `old`.
    fn voters_in_zone(&self, group: usize, host: usize, old: Option<NodeId>) -> usize {
        let others = self.targets[group].iter().filter(|disk| Some(**disk) != old);
        let others = others.filter_map(|disk| self.position_of.get(disk));
        others.filter(|other| self.hosts[**other].zone == self.hosts[host].zone).count()
    }

    /// The hosts in the group's planned target.
    fn members_of(&self, group: usize) -> Vec<usize> {
        self.targets[group].iter().filter_map(|disk| self.position_of.get(disk).copied()).collect()
    }

    /// The disks that the plan adds to the group.
    fn added(&self, group: usize) -> impl Iterator<Item = NodeId> {
        self.targets[group].iter().copied().filter(move |disk| !self.before[group].target.contains(disk))
    }

    /// Puts the host `new` in the place of the disk `old`, so that it also inherits a preferred leadership. Without
    /// `old` this adds a voter, and without `new` it removes one.
    fn set(&mut self, group: usize, old: Option<NodeId>, new: Option<usize>) {
        let target = &mut self.targets[group];
        let place = match target.iter().position(|disk| Some(*disk) == old) {
            Some(at) => at..at + 1,
            None => target.len()..target.len(),
        };
        target.splice(place, new.map(|new| self.hosts[new].host.disk));
        if let Some(old) = old.and_then(|disk| self.position_of.get(&disk)) {
            self.hosts[*old].groups.remove(&group);
        }
        if let Some(new) = new.map(|new| &mut self.hosts[new]) {
            new.groups.insert(group);
            if !self.before[group].voters.contains(&new.host.disk) {
                new.reserve(&self.before[group]);
            }
        }
        self.touch(group);
    }

    /// Records that the group has changed. The earlier steps touch first, which orders the changes by urgency.
    fn touch(&mut self, group: usize) {
        if !self.changed.contains(&group) {
            self.changed.push(group);
        }
    }
}

/// Counts the zones of these disks.
pub(crate) fn count_zones(hosts: &[Host], disks: &[NodeId]) -> usize {
    let hosts = hosts.iter().filter(|host| disks.contains(&host.disk));
    // A host without a zone counts as a zone of its own, named by its disk.
    hosts.map(|host| host.zone.as_ref().ok_or(host.disk)).collect::<BTreeSet<_>>().len()
}

/// Whether one zone has the majority of these disks.
pub(super) fn has_majority_zone(hosts: &[Host], disks: &[NodeId]) -> bool {
    let voters: Vec<_> = hosts.iter().filter(|host| disks.contains(&host.disk)).collect();
    voters.iter().any(|host| 2 * voters.iter().filter(|other| other.shares_zone_with(host)).count() > disks.len())
}

/// With fewer zones, one of them always has at least half the voters.
pub(super) const ZONES_MIN: usize = 3;
