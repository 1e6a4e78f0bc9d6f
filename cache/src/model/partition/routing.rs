//! What a member needs to send a request to the right group: the newest layout, and each group's part of `maxmemory`.

use std::collections::BTreeMap;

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
        let groups = layout.groups();
        let mut everywhere = 0;
        let mut loads = BTreeMap::<NodeId, u64>::new();
        for group in &groups {
            let weight = layout.weight(*group);
            match hosts.get(group) {
                None => everywhere += weight,
                Some(members) => {
                    for member in members {
                        *loads.entry(*member).or_default() += weight;
                    }
                }
            }
        }
        let weigh = |group: GroupId| {
            let is_host = |member: &NodeId| hosts.get(&group).is_none_or(|members| members.contains(member));
            let fullest = loads.iter().filter(|(member, _)| is_host(member)).map(|(_, load)| *load).max();
            (group, (layout.weight(group), everywhere + fullest.unwrap_or(0)))
        };
        Self { weights: groups.into_iter().map(weigh).collect(), layout }
    }

    /// Returns how much the group's durable keys may take, so that no member stores more than `maxmemory`.
    pub fn durable_bytes_max(&self, group: GroupId, maxmemory: u64) -> u64 {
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
            groups.iter().map(|group| routing.durable_bytes_max(*group, 1 << 30)).sum::<u64>() >> 30
        };
        assert_eq!([3, 6, 12].map(capacity), [1, 2, 4]);
    }
}
