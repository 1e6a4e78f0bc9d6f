//! One limit on the memory that a store's replicas take on a member, whichever groups they are in. It is the cache's
//! `maxmemory`.
//!
//! ```text
//! each group's leader ─ Footprint ─▶ every member's ledger ─┬─ Allowance ─▶ the store in each of its groups
//! each member ──── FootprintLimit ─▶                        └─ spare bytes ─▶ the planner
//! ```
//! A member's use is the sum of the footprints of its groups, so it is the same for a member that lags or is down. A
//! group that is moving to it counts from the start of the move.
//!
//! 1. A group may grow until one of its members is full of data that cannot be evicted. If writes outrun eviction, the
//!    groups that could evict also stop once the member is at one and a half times its limit.
//! 2. On a member that is above its limit, the groups whose data has the lowest rank evict. So the member loses about the
//!    same data as if it had only one group.
//! 3. A group moves to a member only if a tenth of the limit stays free or evictable. The
//!    [planner](crate::placement) has an exception for replacements, and a further rule for optional moves.
//!
//! The figures are late, so the groups together can exceed a limit by what they write meanwhile. Nothing here is
//! replicated: a leader that acts on an [`Allowance`] must log what it decides.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use triune_transport::{GroupId, NodeId};

use crate::ids::{FIRST_GROUP, is_data_group};
use crate::placement::Placement;
use crate::placement::planner::Capacity;

/// The memory of one group's data, as the store at its leader reports it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Footprint {
    /// The bytes that count against the limit on each member that has a replica.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The part of them that the store may evict.
    #[prost(uint64, tag = "2")]
    pub evictable_bytes: u64,
    /// The highest rank in the quarter of the evictable bytes that the store would evict first. Lower ranks go first. It
    /// must be comparable between groups, and should not change with time alone.
    #[prost(uint64, tag = "3")]
    pub eviction_rank: u64,
}

/// A member's limit on the sum of its groups' footprints.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct FootprintLimit {
    /// 0 means no limit.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Whether it replaces the limits of all members, including those that have not learned of it yet.
    #[prost(bool, tag = "2")]
    pub is_cluster_wide: bool,
}

/// What the limits of a group's members leave to that group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// The footprint above which the group must reject new data. `None` if no member has a limit, or if no data group has
    /// a footprint.
    pub bytes_max: Option<u64>,
    /// The footprint to which the group must shrink by evicting, if it is its turn.
    pub evict_to_bytes: Option<u64>,
}

/// The last known footprints and limits of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) groups: BTreeMap<GroupId, Footprint>,
    pub(crate) limits: BTreeMap<NodeId, u64>,
}

impl Footprint {
    /// The bytes that no eviction can free.
    pub(crate) const fn pinned_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.evictable_bytes)
    }
}

impl Ledger {
    /// Whether a data group has a footprint. Otherwise group 0 has each member's limit to itself.
    pub(crate) fn is_shared(&self) -> bool {
        self.groups.keys().next_back().is_some_and(|group| is_data_group(*group))
    }

    /// Applies rules 1 and 2. Only the groups for which `can_evict` is true are asked to.
    pub(crate) fn allowances(
        &self,
        table: &Placement,
        can_evict: impl Fn(GroupId) -> bool,
    ) -> BTreeMap<GroupId, Allowance> {
        let mut allowances: BTreeMap<GroupId, Allowance> = BTreeMap::new();
        for (member, groups) in self.groups_by_member(table) {
            let Some(&limit) = self.limits.get(&member) else { continue };
            let mut footprints = Vec::from_iter(groups.into_iter().map(|group| (group, self.footprint_of(group))));

            let pinned_bytes = sum(footprints.iter().map(|(_, footprint)| footprint.pinned_bytes()));
            let total_bytes = sum(footprints.iter().map(|(_, footprint)| footprint.bytes));
            // A replacement adds about a third at once. Writes must continue while that is evicted.
            let ceiling = limit.saturating_add(limit / 2);
            for (group, footprint) in &footprints {
                let mut left = limit.saturating_add(footprint.bytes).saturating_sub(pinned_bytes);
                if footprint.evictable_bytes > 0 {
                    left = left.min(ceiling.saturating_add(footprint.bytes).saturating_sub(total_bytes));
                }
                lower(&mut allowances.entry(*group).or_default().bytes_max, left.min(limit));
            }

            let excess = total_bytes.saturating_sub(limit);
            footprints.retain(|(group, footprint)| footprint.evictable_bytes > 0 && can_evict(*group));
            for (group, bytes) in choose_evictions(footprints, excess) {
                lower(&mut allowances.entry(group).or_default().evict_to_bytes, bytes);
            }
        }
        allowances
    }

    /// Returns the pinned bytes that may move to `member` (rule 3). Groups that are on their way are not subtracted.
    pub(crate) fn spare_bytes(&self, table: &Placement, member: NodeId) -> u64 {
        let Some(limit) = self.limits.get(&member) else { return u64::MAX };
        let votes = |group: &GroupId| table.rows.get(group).is_some_and(|row| row.voters().any(|disk| disk == member));
        let stored = self.groups.iter().filter(|(group, _)| **group == FIRST_GROUP || votes(group));
        (limit - limit / 10).saturating_sub(sum(stored.map(|(_, footprint)| footprint.pinned_bytes())))
    }

    /// Returns what the limit of `member` leaves to its data groups, beside group 0.
    pub(crate) fn capacity(&self, member: NodeId) -> Capacity {
        let Some(limit) = self.limits.get(&member) else { return Capacity::UNLIMITED };
        let first = self.footprint_of(FIRST_GROUP);
        Capacity { bytes: limit.saturating_sub(first.bytes), pinned_bytes: limit.saturating_sub(first.pinned_bytes()) }
    }

    pub(crate) fn footprint_of(&self, group: GroupId) -> Footprint {
        self.groups.get(&group).copied().unwrap_or_default()
    }

    /// Lists the members that have a data group with a footprint, each with those groups and group 0.
    fn groups_by_member(&self, table: &Placement) -> BTreeMap<NodeId, BTreeSet<GroupId>> {
        let mut members = BTreeMap::new();
        for (group, row) in table.data_rows().filter(|(group, _)| self.groups.contains_key(group)) {
            for member in row.voters().chain(row.target()) {
                members.entry(member).or_insert_with(|| BTreeSet::from([FIRST_GROUP])).insert(group);
            }
        }
        members
    }
}

/// Returns the groups that evict next on a member with `excess` bytes, each with the size to which it shrinks.
///
/// A rank describes only a quarter of a group. So a large excess goes in several rounds, each with new ranks.
fn choose_evictions(mut groups: Vec<(GroupId, Footprint)>, mut excess: u64) -> Vec<(GroupId, u64)> {
    groups.sort_by_key(|(_, footprint)| (footprint.eviction_rank, Reverse(footprint.evictable_bytes)));
    // One group may not keep up with the writes of all, so the next ones help. The last quarter of the data never does:
    // it would be evicted long before its turn.
    let mut eligible_bytes = sum(groups.iter().map(|(_, footprint)| footprint.evictable_bytes)) / 4 * 3;
    let mut chosen = Vec::new();
    for (group, Footprint { bytes, evictable_bytes, .. }) in groups {
        if excess == 0 || (evictable_bytes > eligible_bytes && !chosen.is_empty()) {
            break;
        }
        let share = excess.min(evictable_bytes.div_ceil(4)).min(ROUND_BYTES_MAX);
        chosen.push((group, bytes.saturating_sub(share)));
        excess -= share;
        eligible_bytes = eligible_bytes.saturating_sub(evictable_bytes);
    }
    chosen
}

fn lower(bound: &mut Option<u64>, bytes: u64) {
    *bound = Some(bound.map_or(bytes, |old| old.min(bytes)));
}

fn sum(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

/// The most that one group evicts for one member before the next group helps.
const ROUND_BYTES_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::Row;

    const GROUPS: [GroupId; 3] = [FIRST_GROUP, GroupId(2000), GroupId(2001)];

    /// Five members with a limit of 1,000 bytes. Member 3 is in both data groups.
    fn cluster(footprints: [Footprint; 3]) -> (Ledger, Placement) {
        let limits = (1..=5).map(|member| (NodeId(member), 1_000)).collect();
        let rows = [(GROUPS[1], vec![1, 2, 3]), (GROUPS[2], vec![3, 4, 5])];
        let rows = rows.map(|(group, disks)| (group, Row::with_initial_voters(disks))).into();
        let ledger = Ledger { groups: GROUPS.into_iter().zip(footprints).collect(), limits };
        (ledger, Placement { rows, ..Placement::default() })
    }

    fn pinned(bytes: u64) -> Footprint {
        Footprint { bytes, ..Footprint::default() }
    }

    fn evictable((bytes, eviction_rank): (u64, u64)) -> Footprint {
        Footprint { bytes, evictable_bytes: bytes, eviction_rank }
    }

    fn bounds((ledger, table): &(Ledger, Placement)) -> [Option<u64>; 3] {
        let allowances = ledger.allowances(table, |_| true);
        GROUPS.map(|group| allowances.get(&group)?.bytes_max)
    }

    fn evictions(footprints: [(u64, u64); 3], can_evict: fn(GroupId) -> bool) -> [Option<u64>; 3] {
        let (ledger, table) = cluster(footprints.map(evictable));
        let allowances = ledger.allowances(&table, can_evict);
        GROUPS.map(|group| allowances[&group].evict_to_bytes)
    }

    #[test]
    fn a_group_may_take_what_the_others_leave_on_its_fullest_member() {
        let mut cluster = cluster([100, 200, 300].map(pinned));
        assert_eq!(bounds(&cluster), [500, 600, 700].map(Some));
        cluster.0.limits.insert(NodeId(1), 350);
        assert_eq!(bounds(&cluster), [150, 250, 700].map(Some));
        cluster.0.limits.clear();
        assert_eq!(bounds(&cluster), [None; 3]);
    }

    #[test]
    fn every_group_may_grow_on_a_member_that_is_full_of_evictable_data() {
        let cluster = cluster([pinned(100), evictable((500, 0)), evictable((400, 0))]);
        assert_eq!(bounds(&cluster), [1_000, 1_000, 900].map(Some));
        assert_eq!(cluster.0.capacity(NodeId(3)), Capacity { bytes: 900, pinned_bytes: 900 });
    }

    #[test]
    fn groups_that_outrun_eviction_stop_growing_together() {
        let cluster = cluster([pinned(100), evictable((800, 0)), evictable((600, 0))]);
        assert_eq!(bounds(&cluster), [1_000, 800, 600].map(Some));
    }

    #[test]
    fn only_the_group_with_the_lowest_rank_evicts_a_small_excess() {
        assert_eq!(evictions([(300, 9), (300, 5), (400, 7)], |_| true), [None; 3]);
        assert_eq!(evictions([(310, 9), (300, 5), (400, 7)], |_| true), [None, Some(290), None]);
        assert_eq!(evictions([(310, 9), (300, 5), (400, 7)], |group| group != GROUPS[1]), [None, None, Some(390)]);
    }

    #[test]
    fn a_large_excess_spares_the_group_with_the_highest_rank() {
        assert_eq!(evictions([(800, 9), (400, 5), (400, 7)], |_| true), [None, Some(300), Some(300)]);
    }

    #[test]
    fn a_moving_group_counts_at_once_and_must_leave_a_tenth_free() {
        let mut cluster = cluster([pinned(100), pinned(200), evictable((300, 0))]);
        assert_eq!([1, 4, 6].map(|member| cluster.0.spare_bytes(&cluster.1, NodeId(member))), [600, 800, u64::MAX]);
        cluster.0.limits.insert(NodeId(6), 400);
        cluster.1.rows.get_mut(&GROUPS[1]).unwrap().retarget(vec![1, 2, 6], 7);
        assert_eq!(bounds(&cluster), [200, 300, 1_000].map(Some));
    }
}
