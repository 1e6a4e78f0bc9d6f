//! What a member needs to send a request to the right group: the newest layout, and each group's part of `maxmemory`.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::{GroupId, NodeId};

use super::Layout;

/// One member's knowledge of the slots. It is not replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// The newest layout that the member knows.
    pub layout: Layout,
    /// Each group's weight, and the total weight on the fullest member that has a replica of it.
    weights: BTreeMap<GroupId, (u64, u64)>,
}

impl Routing {
    /// `hosts` has the members of each data group. A group that it lacks, such as group 0, is on every member.
    pub fn new(layout: Layout, hosts: &BTreeMap<GroupId, Vec<NodeId>>) -> Self {
        let is_on = |group: GroupId, member: Option<NodeId>| {
            hosts.get(&group).is_none_or(|members| member.is_some_and(|it| members.contains(&it)))
        };
        // A member that has both the source and the target of a move counts the moving slots once. Otherwise a large move would
        // take space away from keys that are in use.
        let weight_on = |group: GroupId, member| {
            if is_on(layout.source(), member) { layout.map.weight(group) } else { layout.weight(group) }
        };
        let groups = layout.groups();
        // `None` is a member without a data group.
        let members = BTreeSet::from_iter(hosts.values().flatten().copied().map(Some).chain([None]));
        let load =
            |member| groups.iter().filter(|group| is_on(**group, member)).map(|group| weight_on(*group, member)).sum();
        let loads: Vec<(_, u64)> = members.into_iter().map(|member| (member, load(member))).collect();
        let weigh = |group: &GroupId| {
            let fullest = loads.iter().filter(|(member, _)| is_on(*group, *member)).map(|(_, load)| *load).max();
            (*group, (layout.weight(*group), fullest.unwrap_or(0)))
        };
        let weights = groups.iter().map(weigh).collect();
        Self { layout, weights }
    }

    /// Returns how much the group's keys may take, so that no member stores more than `maxmemory`.
    pub fn bytes_max(&self, group: GroupId, maxmemory: u64) -> u64 {
        match self.weights.get(&group) {
            Some(&(weight, total)) if 0 < weight && weight < total => maxmemory.div_ceil(total) * weight,
            // A group without slots gets the whole limit too, because 0 would mean no limit.
            _ => maxmemory,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_grows_with_the_members() {
        let groups = Vec::from_iter((2000..2004).map(GroupId));
        let mut layout = Layout::default();
        layout.map = layout.map.spread(&groups);
        let capacity = |members: u64| {
            let three = |first: u64| Vec::from_iter((first..first + 3).map(|member| NodeId(member % members)));
            let hosts = (0..).zip(&groups).map(|(position, group)| (*group, three(3 * position))).collect();
            let routing = Routing::new(layout.clone(), &hosts);
            groups.iter().map(|group| routing.bytes_max(*group, 1 << 30)).sum::<u64>() >> 30
        };
        assert_eq!([3, 6, 12].map(capacity), [1, 2, 4]);
    }

    #[test]
    fn a_move_takes_no_space_from_its_source() {
        let goal = Layout::default().map.spread(&[GroupId(2000)]);
        let routing = Routing::new(Layout::default().plan(&goal).unwrap(), &[(GroupId(2000), vec![NodeId(1)])].into());
        assert_eq!([0, 2000].map(|group| routing.bytes_max(GroupId(group), 1 << 30)), [1 << 30; 2]);
    }
}
