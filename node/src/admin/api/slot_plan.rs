//! Chooses the groups of a spread, and predicts what a change of the slot map does to each member. All functions are pure.
//!
//! Keys are not indexed by slot, so it assumes that a group's keys are spread evenly over its slots. They are on every
//! member that stores the group. The databases that are not sharded stay in group 0.
//!
//! The ranges move one at a time, and the source keeps a range until the target has all of it. So a member can need more
//! memory on the way than at either end.

use std::collections::{BTreeMap, BTreeSet};

use triune_cache::internal::partition::{Ownership, SlotMap};
use triune_cache::internal::service::Survey;
use triune_cache::internal::store::KeyspaceSize;
use triune_console::{Group, Groups, Member, MemberLoad, size};
use triune_member::placement::{DATA_VOTERS, FIRST_DATA_GROUP};
use triune_transport::GroupId;

use super::types::{CrossSlotRequests, MemberKeys, SlotHolders, SlotPlan};

/// The moves from one slot map to another, and their effect on the members.
pub(super) struct Migration<'a> {
    groups: &'a Groups,
    /// The result of a status poll.
    polled: &'a [Member],
    map: &'a SlotMap,
    goal: &'a SlotMap,
    /// The members that have started.
    members: Vec<Holder<'a>>,
}

/// One member's keys during a migration.
struct Holder<'a> {
    member: &'a MemberLoad,
    before: KeyspaceSize,
    after: KeyspaceSize,
    /// The most that they take on the way.
    peak_bytes: u64,
    /// The most that they take between two moves. `maxmemory` does not count the second copy of a moving range.
    settled_peak_bytes: u64,
}

impl<'a> Migration<'a> {
    pub(super) fn new(groups: &'a Groups, polled: &'a [Member], map: &'a SlotMap, goal: &'a SlotMap) -> Self {
        let started = groups.members.iter().filter(|member| member.is_started);
        let mut migration = Self { groups, polled, map, goal, members: started.map(Holder::new).collect() };
        let surveys = polled.iter().filter_map(|member| member.cache.as_ref());
        let unsharded = surveys.map(|survey| survey.unsharded).max_by_key(|size| size.bytes).unwrap_or_default();
        migration.change(0, unsharded, u64::saturating_add);
        let mut left = BTreeMap::new();
        for (group, count) in slots_by_group(map) {
            let staying = if group == 0 { unsharded } else { KeyspaceSize::default() };
            let keys = combine(migration.keys_of(group), staying, u64::saturating_sub);
            migration.change(group, keys, u64::saturating_add);
            left.insert(group, (count, keys));
        }
        for holder in &mut migration.members {
            holder.before = holder.after;
        }

        for span in map.moves_to(goal) {
            let source = map.group_of(*span.slots().start()).0;
            let Some((slots_left, keys_left)) = left.get_mut(&source) else { continue };
            let count = span.slots().len() as u64;
            // Each move takes its part of what is left, so rounding leaves no keys in a group without slots.
            let moved = part(*keys_left, count, *slots_left);
            *keys_left = combine(*keys_left, moved, u64::saturating_sub);
            *slots_left -= count;
            migration.change(span.group().0, moved, u64::saturating_add);
            migration.change(source, moved, u64::saturating_sub);
            for holder in &mut migration.members {
                holder.settled_peak_bytes = holder.settled_peak_bytes.max(holder.after.bytes);
            }
        }
        migration
    }

    /// Fails with the reason if a member lacks the memory or the disk space. Of a member that does not respond, only
    /// `maxmemory` is checked, with the lowest limit of the others.
    pub(super) fn check_space(&self) -> Result<(), String> {
        match self.members.iter().find_map(|holder| Some((&holder.member.name, self.shortage_of(holder)?))) {
            Some((name, shortage)) => Err(format!("the keys would not fit on {name}: {shortage}")),
            None => Ok(()),
        }
    }

    pub(super) fn plan(&self) -> SlotPlan {
        let describe = |holder: &Holder<'_>| MemberKeys {
            name: holder.member.name.clone(),
            keys_before: holder.before.keys,
            keys_after: holder.after.keys,
            memory_bytes_before: holder.before.bytes,
            memory_bytes_after: holder.after.bytes,
        };
        SlotPlan {
            database: self.goal.database(),
            slots: self.map.moves_to(self.goal).map(|span| span.slots().len() as u64).sum(),
            new_groups: 0,
            before: self.holders_of(self.map),
            after: self.holders_of(self.goal),
            members: self.members.iter().map(describe).collect(),
            is_uneven: false,
            cross_slot: self.cross_slot_requests(),
        }
    }

    fn keys_of(&self, group: u32) -> KeyspaceSize {
        let replicas = self.polled.iter().filter_map(|member| member.cache.as_ref()?.replicas.get(&group));
        // A replica that is new or behind has fewer keys.
        replicas.copied().max_by_key(|size| size.bytes).unwrap_or_default()
    }

    /// Adds `keys` to the members of a group, or subtracts them.
    fn change(&mut self, id: u32, keys: KeyspaceSize, operation: fn(u64, u64) -> u64) {
        let Some(group) = self.group(id) else { return };
        for holder in self.members.iter_mut().filter(|holder| stores(holder.member, group)) {
            holder.after = combine(holder.after, keys, operation);
            holder.peak_bytes = holder.peak_bytes.max(holder.after.bytes);
        }
    }

    fn shortage_of(&self, holder: &Holder<'_>) -> Option<String> {
        let Holder { member, before, after, peak_bytes, settled_peak_bytes } = holder;
        let polled = self.poll_of(&member.name);

        let own_survey = polled.and_then(|polled| polled.cache.as_ref());
        // A member that does not respond gets its keys when it is back, and probably has a limit like the others.
        let survey = own_survey.or_else(|| self.survey_with_lowest_limit());
        let maxmemory = survey.map_or(0, |survey| survey.maxmemory);
        // A cache that evicts is always full, so it could not grow if it had to keep every key on the way.
        let evictable_bytes = survey.map_or(0, |survey| survey.evictable_bytes);
        let needed_bytes = after.bytes.max(settled_peak_bytes.saturating_sub(evictable_bytes));
        // A member that is above its limit may still give keys away.
        if maxmemory > 0 && needed_bytes > maxmemory.max(before.bytes) {
            let [needed, limit] = [needed_bytes, maxmemory].map(size);
            let whose = if own_survey.is_some() { "its" } else { "it does not respond, and another member's" };
            return Some(format!("they need {needed}, but {whose} maxmemory is {limit}; raise that, or delete keys"));
        }

        let memory_bytes = peak_bytes - before.bytes;
        if let Some(spare) = member.spare_memory_bytes.filter(|spare| memory_bytes > *spare) {
            let [needed, spare] = [memory_bytes, spare].map(size);
            return Some(format!(
                "they need {needed} more memory, but it can spare {spare}; raise its --memory-budget, or delete keys"
            ));
        }

        // A key that arrives is written to the log and to the state file.
        let disk_bytes = 2 * memory_bytes;
        // A file system that does not report its size has 0 here.
        let free = polled?.disk_free_bytes.filter(|free| (1..disk_bytes).contains(free))?;
        Some(format!("they need {} of disk space, but it has {} free; free some space", size(disk_bytes), size(free)))
    }

    fn survey_with_lowest_limit(&self) -> Option<&'a Survey> {
        let surveys = self.polled.iter().filter_map(|member| member.cache.as_ref());
        surveys.filter(|survey| survey.maxmemory > 0).min_by_key(|survey| survey.maxmemory)
    }

    fn holders_of(&self, map: &SlotMap) -> SlotHolders {
        let ids = Vec::from_iter(slots_by_group(map).into_keys());
        let groups = Vec::from_iter(ids.iter().filter_map(|id| self.group(*id)));
        let has_keys = |holder: &&Holder<'_>| groups.iter().any(|group| stores(holder.member, group));
        let voters_min = groups.iter().map(|group| voters_of(group).len()).min().unwrap_or(0);
        SlotHolders {
            groups: ids,
            members: self.members.iter().filter(has_keys).count(),
            failures_tolerated: voters_min.saturating_sub(1) / 2,
        }
    }

    fn cross_slot_requests(&self) -> CrossSlotRequests {
        let surveys = self.polled.iter().filter_map(|member| member.cache.as_ref());
        let examples = BTreeSet::from_iter(surveys.clone().flat_map(|survey| &survey.cross_slot_examples));
        let names = self.members.iter().map(|holder| &holder.member.name);
        let is_silent = |name: &&String| self.poll_of(name).is_none_or(|polled| polled.cache.is_none());
        CrossSlotRequests {
            requests: surveys.map(|survey| survey.cross_slot_requests).fold(0, u64::saturating_add),
            examples: examples.into_iter().take(EXAMPLES_MAX).cloned().collect(),
            since_ms: self.polled.iter().filter_map(|member| member.started_at_ms).max().unwrap_or(0),
            unreachable: names.filter(is_silent).cloned().collect(),
        }
    }

    fn group(&self, id: u32) -> Option<&'a Group> {
        self.groups.groups.iter().find(|group| group.group == id)
    }

    fn poll_of(&self, name: &str) -> Option<&'a Member> {
        self.polled.iter().find(|member| member.name == name)
    }
}

impl<'a> Holder<'a> {
    fn new(member: &'a MemberLoad) -> Self {
        Self {
            member,
            before: KeyspaceSize::default(),
            after: KeyspaceSize::default(),
            peak_bytes: 0,
            settled_peak_bytes: 0,
        }
    }
}

/// Adds `count` data groups, each on the `hosts` that have the fewest. The planner also considers their zones.
pub(super) fn assume_data_groups(groups: &mut Groups, hosts: &[String], count: u32) {
    for _ in 0..count {
        let existing = Vec::from_iter(groups.data());
        let mut voters = hosts.to_vec();
        voters.sort_by_cached_key(|name| replicas_on(name, &existing));
        voters.truncate(DATA_VOTERS);
        let group = FIRST_DATA_GROUP.0 + existing.len() as u32;
        groups.groups.push(Group { group, is_data: true, voters, ..Group::default() });
    }
}

/// Chooses `count` data groups for the slots. Those that have some come first, so a repeated spread moves nothing. The
/// others are those that leave the planner the fewest replicas and leaders to move.
pub(super) fn choose_groups(groups: &Groups, ownership: &Ownership, count: u32) -> Vec<GroupId> {
    let in_goal = slots_by_group(&ownership.goal);
    let in_use = slots_by_group(&ownership.layout.map);
    let mut replicas: BTreeMap<&String, usize> = BTreeMap::new();
    let mut leaders = BTreeSet::new();
    let mut rest = Vec::from_iter(groups.data());
    let mut chosen = Vec::new();
    for _ in 0..count {
        let cost = |group: &&Group| {
            let loads = voters_of(group).iter().map(|name| replicas.get(name).copied().unwrap_or(0));
            let is_new = [&in_goal, &in_use].map(|slots| !slots.contains_key(&group.group));
            (is_new, loads.clone().max(), loads.sum::<usize>(), leaders.contains(&voters_of(group).first()))
        };
        let Some(best) = rest.iter().copied().min_by_key(cost) else { break };
        rest.retain(|group| group.group != best.group);
        for name in voters_of(best) {
            *replicas.entry(name).or_default() += 1;
        }
        leaders.insert(voters_of(best).first());
        chosen.push(GroupId(best.group));
    }
    chosen
}

/// Whether one of the `hosts` stores at least two more of the data groups in `map` than another.
pub(super) fn is_uneven(groups: &Groups, hosts: &[String], map: &SlotMap) -> bool {
    let slots = slots_by_group(map);
    let used = Vec::from_iter(groups.data().filter(|group| slots.contains_key(&group.group)));
    let counts = hosts.iter().map(|name| replicas_on(name, &used));
    counts.clone().max().unwrap_or(0) >= counts.min().unwrap_or(0) + 2
}

fn replicas_on(name: &String, groups: &[&Group]) -> usize {
    groups.iter().filter(|group| voters_of(group).contains(name)).count()
}

fn slots_by_group(map: &SlotMap) -> BTreeMap<u32, u64> {
    let mut slots = BTreeMap::new();
    for span in map.spans() {
        *slots.entry(span.group().0).or_default() += span.slots().len() as u64;
    }
    slots
}

/// The voters of a group, after its replica move if it has one.
fn voters_of(group: &Group) -> &[String] {
    group.target.as_ref().unwrap_or(&group.voters)
}

fn stores(member: &MemberLoad, group: &Group) -> bool {
    group.group == 0 || voters_of(group).contains(&member.name)
}

/// The keys in some of the slots that have `all` of them.
fn part(all: KeyspaceSize, slots: u64, of_slots: u64) -> KeyspaceSize {
    let scale = |amount: u64| (u128::from(amount) * u128::from(slots) / u128::from(of_slots.max(1))) as u64;
    KeyspaceSize { keys: scale(all.keys), bytes: scale(all.bytes) }
}

fn combine(own: KeyspaceSize, other: KeyspaceSize, operation: fn(u64, u64) -> u64) -> KeyspaceSize {
    KeyspaceSize { keys: operation(own.keys, other.keys), bytes: operation(own.bytes, other.bytes) }
}

const EXAMPLES_MAX: usize = 6;

#[cfg(test)]
mod tests {
    use triune_cache::internal::partition::Span;

    use super::*;

    /// Six members, of which five vote in group 0, and two data groups: on m0 to m2, and on m3 to m5.
    struct Cluster {
        groups: Groups,
        polled: Vec<Member>,
    }

    impl Cluster {
        /// Each group with slots in `map` has a key of 1 KiB in each of them.
        fn new(map: &SlotMap) -> Self {
            let name = |n: usize| format!("m{n}");
            let group = |group, voters: std::ops::Range<usize>| Group {
                group,
                leader: Some(name(voters.start)),
                voters: voters.map(name).collect(),
                ..Group::default()
            };
            let member = |n| MemberLoad { name: name(n), is_started: true, ..MemberLoad::default() };
            let groups = Groups {
                groups: vec![group(0, 0..5), group(2000, 0..3), group(2001, 3..6)],
                members: (0..6).map(member).collect(),
                ..Groups::default()
            };
            let slots = slots_by_group(map);
            let poll = |member: &MemberLoad| {
                let hosted = groups.groups.iter().filter(|group| stores(member, group));
                let replicas = hosted.map(|it| (it.group, kib(slots.get(&it.group).copied().unwrap_or(0)))).collect();
                let cache = Some(Survey { replicas, ..Survey::default() });
                Member { name: member.name.clone(), cache, ..Member::default() }
            };
            Self { polled: groups.members.iter().map(poll).collect(), groups }
        }

        fn survey(&mut self, n: usize) -> &mut Survey {
            self.polled[n].cache.as_mut().unwrap()
        }

        fn plan(&self, map: &SlotMap, goal: &SlotMap) -> SlotPlan {
            Migration::new(&self.groups, &self.polled, map, goal).plan()
        }

        fn rejection(&self, map: &SlotMap, goal: &SlotMap) -> String {
            Migration::new(&self.groups, &self.polled, map, goal).check_space().err().unwrap_or_default()
        }
    }

    const fn kib(keys: u64) -> KeyspaceSize {
        KeyspaceSize { keys, bytes: keys << 10 }
    }

    fn gathered() -> SlotMap {
        SlotMap::default()
    }

    fn halves() -> SlotMap {
        gathered().with(Span::new(0..=8191, GroupId(2000))).with(Span::new(8192..=16383, GroupId(2001)))
    }

    #[test]
    fn a_spread_over_six_members_halves_the_keys_of_each_and_tolerates_one_failure_less() {
        let plan = Cluster::new(&gathered()).plan(&gathered(), &halves());
        assert_eq!(plan.slots, 16384);
        assert!(plan.members.iter().map(|it| (it.keys_before, it.keys_after)).eq([(16384, 8192); 6]));
        assert!(plan.members.iter().map(|it| it.memory_bytes_after).eq([8 << 20; 6]));
        assert_eq!((plan.before.groups, plan.before.members, plan.before.failures_tolerated), (vec![0], 6, 2));
        assert_eq!((plan.after.groups, plan.after.members, plan.after.failures_tolerated), (vec![2000, 2001], 6, 1));
    }

    #[test]
    fn the_other_databases_stay_on_every_member() {
        for (map, goal, before, after) in [(gathered(), halves(), 16384, 8192), (halves(), gathered(), 8192, 16384)] {
            let mut cluster = Cluster::new(&map);
            for n in 0..6 {
                let survey = cluster.survey(n);
                survey.unsharded = kib(1000);
                survey.replicas.insert(0, combine(survey.replicas[&0], kib(1000), u64::saturating_add));
            }
            let plan = cluster.plan(&map, &goal);
            assert!(
                plan.members.iter().map(|it| (it.keys_before, it.keys_after)).eq([(before + 1000, after + 1000); 6])
            );
        }
    }

    #[test]
    fn a_gather_must_fit_into_the_maxmemory_of_a_learner_too() {
        let mut cluster = Cluster::new(&halves());
        cluster.survey(5).maxmemory = 16 << 20;
        assert_eq!(cluster.rejection(&halves(), &gathered()), "");
        cluster.survey(5).maxmemory = 12 << 20;
        let rejection = cluster.rejection(&halves(), &gathered());
        assert!(rejection.contains("on m5: they need 16 MiB, but its maxmemory is 12 MiB"), "{rejection}");
    }

    #[test]
    fn a_member_that_does_not_respond_has_the_lowest_maxmemory_of_the_others() {
        let goal = halves().with(Span::new(0..=8191, GroupId(2001)));
        let mut cluster = Cluster::new(&halves());
        cluster.polled[5].cache = None;
        assert_eq!(cluster.rejection(&halves(), &goal), "");
        cluster.survey(0).maxmemory = 12 << 20;
        cluster.survey(3).maxmemory = 16 << 20;
        let rejection = cluster.rejection(&halves(), &goal);
        assert!(rejection.contains("on m5: they need 16 MiB, but it does not respond"), "{rejection}");
    }

    #[test]
    fn the_keys_must_fit_between_two_moves_unless_they_can_be_evicted() {
        let swapped = gathered().with(Span::new(0..=8191, GroupId(2001))).with(Span::new(8192..=16383, GroupId(2000)));
        let mut cluster = Cluster::new(&halves());
        cluster.survey(5).maxmemory = 12 << 20;
        assert!(cluster.rejection(&halves(), &swapped).contains("on m5: they need 16 MiB"));
        cluster.survey(5).evictable_bytes = 8 << 20;
        assert_eq!(cluster.rejection(&halves(), &swapped), "");
    }

    #[test]
    fn a_member_above_its_maxmemory_can_give_keys_away() {
        let mut cluster = Cluster::new(&gathered());
        cluster.survey(0).maxmemory = 1 << 20;
        assert_eq!(cluster.rejection(&gathered(), &halves()), "");
    }

    #[test]
    fn a_member_needs_memory_for_a_range_that_is_in_both_of_its_groups() {
        let mut cluster = Cluster::new(&gathered());
        // The second half reaches m3 only after it has dropped the first.
        cluster.groups.members[3].spare_memory_bytes = Some(0);
        cluster.groups.members[0].spare_memory_bytes = Some(8 << 20);
        assert_eq!(cluster.rejection(&gathered(), &halves()), "");
        cluster.groups.members[0].spare_memory_bytes = Some(7 << 20);
        let rejection = cluster.rejection(&gathered(), &halves());
        assert!(rejection.contains("on m0: they need 8 MiB more memory, but it can spare 7 MiB"), "{rejection}");
    }

    #[test]
    fn only_the_target_of_a_move_needs_disk_space() {
        let goal = halves().with(Span::new(0..=1023, GroupId(2001)));
        let mut cluster = Cluster::new(&halves());
        cluster.polled[0].disk_free_bytes = Some(1);
        cluster.polled[4].disk_free_bytes = Some(2 << 20);
        assert_eq!(cluster.rejection(&halves(), &goal), "");
        cluster.polled[4].disk_free_bytes = Some(1 << 20);
        assert!(cluster.rejection(&halves(), &goal).contains("on m4: they need 2 MiB of disk space"));
    }

    #[test]
    fn groups_that_are_yet_to_be_added_are_assumed_to_be_even() {
        let mut cluster = Cluster::new(&gathered());
        cluster.groups.groups.truncate(1);
        let hosts = Vec::from_iter(cluster.groups.members.iter().map(|member| member.name.clone()));
        assume_data_groups(&mut cluster.groups, &hosts[..3], 3);
        let ids = |groups: &Groups| Vec::from_iter(groups.data().map(|group| GroupId(group.group)));
        assert!(is_uneven(&cluster.groups, &hosts, &gathered().spread(&ids(&cluster.groups))));

        assume_data_groups(&mut cluster.groups, &hosts, 3);
        let goal = gathered().spread(&ids(&cluster.groups));
        assert!(!is_uneven(&cluster.groups, &hosts, &goal));
        let plan = cluster.plan(&gathered(), &goal);
        assert!(plan.members.iter().all(|member| member.keys_after.abs_diff(8192) < 12), "{plan:?}");
    }

    #[test]
    fn a_spread_keeps_its_groups_and_adds_those_on_the_other_members() {
        let group = |(group, voters): (u32, &str)| {
            let voters = voters.chars().map(String::from).collect();
            Group { group, is_data: true, voters, ..Group::default() }
        };
        let groups = (2000..).zip(["abc", "abd", "bca", "def", "efd"]).map(group).collect();
        let groups = Groups { groups, ..Groups::default() };
        let choose = |goal: &[u32], count| {
            let goal = gathered().spread(&Vec::from_iter(goal.iter().copied().map(GroupId)));
            let chosen = choose_groups(&groups, &Ownership { goal, ..Ownership::default() }, count);
            Vec::from_iter(chosen.into_iter().map(|group| group.0))
        };
        assert_eq!(choose(&[0], 4), [2000, 2003, 2002, 2004]);
        assert_eq!(choose(&[2000, 2001], 2), [2000, 2001]);
        assert_eq!(choose(&[2001, 2002], 3), [2001, 2002, 2003]);
        assert_eq!(choose(&[2001, 2002, 2004], 2), [2001, 2004]);
    }

    #[test]
    fn cross_slot_requests_are_summed_over_the_members_that_respond() {
        let mut cluster = Cluster::new(&gathered());
        for (n, examples) in [(0, ["mget", "del"]), (1, ["mget", "eval"])] {
            cluster.survey(n).cross_slot_requests = 5;
            cluster.survey(n).cross_slot_examples = examples.map(str::to_owned).into();
            cluster.polled[n].started_at_ms = Some(100 + n as u64);
        }
        cluster.polled[2].cache = None;
        let seen = cluster.plan(&gathered(), &halves()).cross_slot;
        assert_eq!((seen.requests, seen.since_ms), (10, 101));
        assert_eq!(seen.examples, ["del", "eval", "mget"]);
        assert_eq!(seen.unreachable, ["m2"]);
    }
}
