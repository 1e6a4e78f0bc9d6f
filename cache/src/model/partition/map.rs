//! Maps and sets of slots. Both are sorted lists of ranges.
//!
//! A [`SlotMap`] says which group has each of the 16,384 hash slots. Members route keys by it, and it is part of every
//! group's replicated state. A [`SlotSet`] is one group's part.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use triune_transport::GroupId;

use crate::model::hash::Hasher;
use crate::{SLOTS, slot};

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
pub(crate) struct SlotSet(Vec<RangeInclusive<u16>>);

impl SlotMap {
    /// Returns the group that has this slot. O(log spans).
    pub fn group_of(&self, slot: u16) -> GroupId {
        self.span_of(slot.into()).unwrap_or(&EVERYTHING).group()
    }

    /// Returns the group that has all slots, if there is one.
    #[inline]
    pub fn sole_group(&self) -> Option<GroupId> {
        if let [span] = self.spans() { Some(span.group()) } else { None }
    }

    /// Returns the spans, which cover all slots in order.
    #[inline]
    pub fn spans(&self) -> &[Span] {
        if self.spans.is_empty() { &[EVERYTHING] } else { &self.spans }
    }

    /// Returns the groups that have slots, in order.
    pub fn groups(&self) -> Vec<GroupId> {
        BTreeSet::from_iter(self.spans().iter().map(Span::group)).into_iter().collect()
    }

    /// Returns the slots of one group. O(spans).
    pub(crate) fn slots_of(&self, group: GroupId) -> SlotSet {
        SlotSet(self.spans().iter().filter(|span| span.group() == group).map(Span::slots).collect())
    }

    /// Returns the group's weight. The groups share `maxmemory` in proportion to their weights.
    pub(crate) fn weight(&self, group: GroupId) -> u64 {
        match self.slots_of(group).count() as u64 {
            slots @ 1..FEW_SLOTS => slots + BASE_WEIGHT,
            slots => slots,
        }
    }

    /// Whether no slot was ever assigned.
    #[inline]
    pub(crate) fn is_initial(&self) -> bool {
        self.spans.is_empty()
    }

    /// Whether the spans cover all slots without a gap or an overlap.
    pub(crate) fn is_valid(&self) -> bool {
        let follow = |next, span: &Span| (span.is_valid() && span.first == next).then(|| span.last + 1);
        self.spans().iter().try_fold(0, follow) == Some(SLOTS.into())
    }

    /// Returns the map in which the slots of `new` belong to its group.
    #[must_use]
    pub fn with(&self, new: Span) -> Self {
        let before = self.spans().iter().filter(|old| old.first < new.first);
        let after = self.spans().iter().filter(|old| old.last > new.last);
        let before = before.map(|old| Span { last: old.last.min(new.first - 1), ..*old });
        let after = after.map(|old| Span { first: old.first.max(new.last + 1), ..*old });
        Self::joined(before.chain([new]).chain(after).collect())
    }

    /// Returns the map in which each of `groups` has an equal share, and as few slots as possible have moved. Without any
    /// group, nothing moves.
    #[must_use]
    pub fn spread(&self, groups: &[GroupId]) -> Self {
        let groups = BTreeSet::from_iter(groups.iter().map(|group| group.0));
        let count = groups.len() as u32;
        if count == 0 {
            return self.clone();
        }
        // How many more slots each group should get. Adding the position gives the remainder to the last groups.
        let mut capacity: BTreeMap<_, _> =
            (0..).zip(&groups).map(|(position, group)| (*group, (u32::from(SLOTS) + position) / count)).collect();
        let mut spans = Vec::new();
        let mut rest = self.spans().to_vec();
        // Gives a group as many slots from the start of a span as it has space for.
        let mut give = |from: &mut Span, group: u32| {
            let Some(capacity) = capacity.get_mut(&group) else { return };
            let count = (from.last + 1 - from.first).min(*capacity);
            if count > 0 {
                spans.push(Span { first: from.first, last: from.first + count - 1, group });
                from.first += count;
                *capacity -= count;
            }
        };
        // First every group keeps what it can. Then the rest goes to the groups that still have space.
        for span in &mut rest {
            give(span, span.group);
        }
        for span in &mut rest {
            for group in &groups {
                give(span, *group);
            }
        }
        spans.sort_by_key(|span| span.first);
        Self::joined(spans)
    }

    /// Returns the slots that `goal` gives to another group, each span with its new group. A span ends at every
    /// boundary of either map, so all its slots also come from one group.
    pub fn moves_to<'a>(&'a self, goal: &'a Self) -> impl Iterator<Item = Span> + 'a {
        let common = move |first: u32| {
            let now = self.span_of(first)?;
            let wanted = goal.span_of(first)?;
            Some(Span { first, last: now.last.min(wanted.last), group: wanted.group })
        };
        let spans = std::iter::successors(common(0), move |span| common(span.last + 1));
        spans.filter(|span| span.group() != self.group_of(span.first as u16))
    }

    fn span_of(&self, slot: u32) -> Option<&Span> {
        self.spans().get(self.spans().partition_point(|span| span.last < slot))
    }

    /// Builds a map from sorted spans, and merges neighbours of the same group.
    fn joined(spans: Vec<Span>) -> Self {
        let mut joined: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match joined.last_mut() {
                Some(last) if last.group == span.group => last.last = span.last,
                _ => joined.push(span),
            }
        }
        Self { spans: joined }
    }
}

impl Span {
    /// Creates a span without checking its arguments: see [`Self::is_valid`].
    pub fn new(slots: RangeInclusive<u16>, group: GroupId) -> Self {
        Self { first: (*slots.start()).into(), last: (*slots.end()).into(), group: group.0 }
    }

    /// Whether the span has slots, and they and the group can exist.
    pub fn is_valid(&self) -> bool {
        self.first <= self.last && self.last < SLOTS.into() && self.group < GROUP_LIMIT
    }

    /// Returns the range from the first slot to the last.
    pub fn slots(&self) -> RangeInclusive<u16> {
        self.first as u16..=self.last as u16
    }

    /// The group that has these slots, or is to get them.
    pub fn group(&self) -> GroupId {
        GroupId(self.group)
    }
}

impl From<Span> for SlotSet {
    fn from(span: Span) -> Self {
        Self(vec![span.slots()])
    }
}

impl SlotSet {
    /// Returns `None` if the set has all slots, which is the form in which checks of keys can skip the hashing.
    pub(crate) fn unless_all(self) -> Option<Self> {
        (self.count() < usize::from(SLOTS)).then_some(self)
    }

    /// The [digest](Self::digest) of the set of all slots.
    pub(crate) const DIGEST_OF_ALL: u64 = 0;

    pub(crate) fn all() -> Self {
        EVERYTHING.into()
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|part| self.range_of(*part.start()).is_some_and(|range| range.contains(part.end())))
    }

    fn range_of(&self, slot: u16) -> Option<&RangeInclusive<u16>> {
        self.0.get(self.0.partition_point(|range| *range.end() < slot)).filter(|range| range.contains(&slot))
    }

    pub(crate) fn contains(&self, slot: u16) -> bool {
        self.range_of(slot).is_some()
    }

    /// Whether the key's slot is in the set.
    pub(crate) fn contains_key(&self, key: &[u8]) -> bool {
        self.contains(slot(key))
    }

    /// Returns the number of slots.
    pub(crate) fn count(&self) -> usize {
        self.0.iter().map(ExactSizeIterator::len).sum()
    }

    /// Returns a hash that is equal for equal sets, and 0 for the set of all slots. A command on all keys carries it,
    /// so that the group can check that it has the slots that the sender expects.
    pub(crate) fn digest(&self) -> u64 {
        let bounds = self.0.iter().flat_map(|range| [range.start(), range.end()]);
        let chain = |digest, bound: &u16| Hasher(digest).long(&bound.to_le_bytes());
        if self.count() == usize::from(SLOTS) { 0 } else { bounds.fold(1, chain) }
    }
}

/// Added to the weight of a group with fewer than [`FEW_SLOTS`]. Such slots were chosen for their hash tags, and so have
/// more keys than others.
const BASE_WEIGHT: u64 = 1024;
const FEW_SLOTS: u64 = 32;
/// No group has this number or a higher one.
pub(crate) const GROUP_LIMIT: u32 = 1 << 12;
const EVERYTHING: Span = Span { first: 0, last: SLOTS as u32 - 1, group: 0 };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_group_gets_its_share_and_no_other_slot_moves() {
        let mut map = SlotMap::default();
        for groups in 2..=16 {
            let goal = map.spread(&Vec::from_iter((0..groups).map(GroupId)));
            for span in map.clone().moves_to(&goal) {
                assert_eq!(span.group, groups - 1);
                map = map.with(span);
                assert!(map.is_valid());
            }
            assert_eq!(map, goal);
            let share = usize::from(SLOTS) / groups as usize;
            assert!((0..groups).all(|group| map.slots_of(GroupId(group)).count() - share <= 1));
        }
    }

    #[test]
    fn spreading_again_moves_nothing_and_gathering_undoes_it() {
        let groups = Vec::from_iter((2000..2256).map(GroupId));
        let spread = SlotMap::default().spread(&groups);
        assert!(spread.is_valid());
        assert_eq!(spread.groups(), groups);
        assert_eq!(spread.spread(&groups), spread);
        assert_eq!(spread.spread(&[GroupId(0)]).sole_group(), Some(GroupId(0)));
    }
}
