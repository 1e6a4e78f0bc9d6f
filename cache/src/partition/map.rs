//! Maps and sets of slots. Both are sorted lists of ranges, and each value has one representation.

use std::ops::RangeInclusive;

use triune_transport::GroupId;

use crate::hash::Hasher;
use crate::{SLOTS, slot};

/// Only groups below this number hold slots. Every member has every group, so more would spread the load no further.
pub const GROUPS_MAX: usize = 16;

/// Assigns a group to every slot. The default assigns all to group 0.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SlotMap {
    /// Either empty, or all slots in order. Neighbours have different groups.
    #[prost(message, repeated, tag = "1")]
    spans: Vec<Span>,
}

/// Consecutive slots and their group.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Span {
    #[prost(uint32, tag = "1")]
    first: u32,
    #[prost(uint32, tag = "2")]
    last: u32,
    #[prost(uint32, tag = "3")]
    group: u32,
}

/// Some of the slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotSet(Vec<RangeInclusive<u16>>);

impl SlotMap {
    /// O(log spans).
    pub fn group_of(&self, slot: u16) -> GroupId {
        let at = self.spans.partition_point(|span| span.last < slot.into());
        self.spans.get(at).unwrap_or(&EVERYTHING).group()
    }

    /// Returns the group that has all slots, if there is one.
    #[inline]
    pub fn sole_group(&self) -> Option<GroupId> {
        if let [span] = self.spans() { Some(span.group()) } else { None }
    }

    /// They cover all slots, in order.
    #[inline]
    pub fn spans(&self) -> &[Span] {
        if self.spans.is_empty() { &[EVERYTHING] } else { &self.spans }
    }

    /// Returns the groups that have slots, in order.
    pub fn groups(&self) -> Vec<GroupId> {
        let all = (0..GROUPS_MAX as u32).map(GroupId);
        all.filter(|group| self.spans().iter().any(|span| span.group() == *group)).collect()
    }

    /// O(spans).
    pub fn slots_of(&self, group: GroupId) -> SlotSet {
        SlotSet(self.spans().iter().filter(|span| span.group() == group).map(Span::slots).collect())
    }
}

impl Span {
    /// The range may be invalid.
    pub fn new(slots: RangeInclusive<u16>, group: GroupId) -> Self {
        Self { first: (*slots.start()).into(), last: (*slots.end()).into(), group: group.0 }
    }

    /// From the first slot to the last.
    pub fn slots(&self) -> RangeInclusive<u16> {
        self.first as u16..=self.last as u16
    }

    /// The group that has these slots, or is to get them.
    pub fn group(&self) -> GroupId {
        GroupId(self.group)
    }
}

impl SlotSet {
    /// O(log ranges).
    pub fn contains(&self, slot: u16) -> bool {
        self.0.get(self.0.partition_point(|range| *range.end() < slot)).is_some_and(|range| range.contains(&slot))
    }

    /// Whether the key's slot is in the set.
    pub fn contains_key(&self, key: &[u8]) -> bool {
        self.contains(slot(key))
    }

    /// Returns the number of slots.
    pub fn count(&self) -> usize {
        self.0.iter().map(ExactSizeIterator::len).sum()
    }

    /// Equal for equal sets, and 0 for the set of all slots.
    pub fn digest(&self) -> u64 {
        let bounds = self.0.iter().flat_map(|range| [range.start(), range.end()]);
        let chain = |digest, bound: &u16| Hasher(digest).long(&bound.to_le_bytes());
        if self.count() == usize::from(SLOTS) { 0 } else { bounds.fold(1, chain) }
    }
}

const EVERYTHING: Span = Span { first: 0, last: SLOTS as u32 - 1, group: 0 };
