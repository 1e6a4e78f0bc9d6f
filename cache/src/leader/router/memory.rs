//! Divides `maxmemory` among the groups by their share of the slots, and measures the memory of the links.
//!
//! The limit of the durable class is divided among the groups that share a member, as `Routing` computes. Only an owner
//! stores the memory class, so that limit is divided among the groups that this member leads.

use triune_transport::GroupId;

use super::Router;
use super::link::Link;
use crate::leader::owner::Owner;

impl Router {
    /// Divides `maxmemory` among the owners on this member.
    pub(crate) fn share_memory(&mut self) {
        for group in self.groups() {
            self.by_group[group].weight = self.layout.weight(group);
        }
        self.configure_owners();
    }

    /// Gives each owner on this member the current settings and its share of the memory.
    pub(crate) fn configure_owners(&mut self) {
        for group in self.owned_groups() {
            let bytes_max = self.memory_share(group);
            if let Some(owner) = &mut self.by_group[group].owner {
                owner.configure(&self.settings, bytes_max, self.is_short_of_memory);
            }
        }
    }

    /// The group's part of `maxmemory` in the durable class.
    pub(crate) fn durable_bytes_max(&self, group: GroupId) -> u64 {
        self.routing.durable_bytes_max(group, self.settings.maxmemory)
    }

    pub(crate) fn measure_links(&mut self) {
        self.link_bytes = self.groups().flat_map(|group| self.by_group[group].links()).map(Link::buffered_bytes).sum();
    }

    /// Does one slice of defragmentation at the first owner that needs it. Returns whether there was one.
    pub(crate) fn defragment(&mut self) -> bool {
        for group in self.owned_groups() {
            let Some(values) = self.by_group[group].owner.as_mut().and_then(Owner::values) else { continue };
            if values.defragment() {
                return true;
            }
        }
        false
    }

    /// Evicts values to make space for connections and links. Returns false if the policy leaves too little to evict.
    /// `maxmemory` must not be 0.
    pub(crate) fn evict_for_buffers(&mut self, client_bytes: u64) -> bool {
        let limit = self.settings.maxmemory;
        // This much is left for values. The share of each owner shrinks in the same proportion.
        let left = limit - (client_bytes + self.link_bytes).min(limit / EVICTED_PART);
        let mut has_capacity = self.settings.policy.evicts();
        for group in self.owned_groups() {
            let share = self.memory_share(group);
            let bytes_max = (u128::from(share) * u128::from(left) / u128::from(limit)) as u64;
            self.with_owner(group, |owner, time| {
                let has_evicted_enough = owner.evict_to(time, bytes_max);
                if !has_evicted_enough {
                    has_capacity = false;
                }
            });
        }
        has_capacity
    }

    /// Makes each owner evict some values under memory pressure. Call it once per tick.
    pub(crate) fn evict_under_pressure(&mut self) {
        if self.is_short_of_memory {
            self.for_each_owner(Owner::evict_under_pressure);
        }
    }

    /// The group's part of `maxmemory` in the memory class, if this member owns it.
    fn memory_share(&self, group: GroupId) -> u64 {
        let weight = self.by_group[group].weight;
        let others = self.owned_groups().filter(|other| *other != group).map(|other| &self.by_group[other]);
        let others: u64 = others.filter(|state| state.owner.is_some()).map(|state| state.weight).sum();
        // A group without slots gets the whole limit too, because a share of 0 would mean no limit.
        if weight == 0 || others == 0 {
            self.settings.maxmemory
        } else {
            self.settings.maxmemory.div_ceil(weight + others) * weight
        }
    }
}

/// At most one part in this many is evicted for buffers, so that clients cannot empty the cache by stalling.
pub(crate) const EVICTED_PART: u64 = 4;
