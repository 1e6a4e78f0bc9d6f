//! Maps and sets of slots. Both are sorted lists of ranges.
//!
//! A [`SlotMap`] names the sharded database, and says which group has each of its 16,384 hash slots. Members route keys
//! by it, and it is part of every group's replicated state. A [`SlotSet`] is one group's part.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use triune_transport::GroupId;

use crate::model::hash::Hasher;
use crate::{DATABASES, SLOTS, slot};

/// Assigns a group to every slot of one database. The default assigns all to group 0.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SlotMap {
    /// Either empty, or all slots in order. Neighbours have different groups.
    #[prost(message, repeated, tag = "1")]
    spans: Vec<Span>,
    /// The database that the slots divide. It makes no difference while all of them are in group 0.
    #[prost(uint32, tag = "2")]
    database: u32,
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

/// The keys that one group serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotSet {
    ranges: Vec<RangeInclusive<u16>>,
    /// The database that `ranges` apply to.
    database: u8,
    /// Whether the set has all keys of the other databases, as that of group 0 does. Otherwise it has none.
    has_other_databases: bool,
}

impl SlotMap {
    /// Returns the database that the slots divide.
    #[inline]
    pub const fn database(&self) -> u8 {
        self.database as u8
    }

    /// Returns [the database](Self::database) if any of its slots is outside group 0.
    #[inline]
    pub fn sharded_database(&self) -> Option<u8> {
        (self.sole_group() != Some(GroupId(0))).then(|| self.database())
    }

    /// Returns the same assignment for the slots of another database.
    #[must_use]
    pub fn with_database(&self, db: u8) -> Self {
        Self { database: db.into(), spans: self.spans.clone() }
    }

    /// Returns the map by which the keys of `db` are routed: this one, or one that has all slots in group 0.
    #[inline]
    pub(crate) fn of_database(&self, db: u8) -> &Self {
        if db == self.database() { self } else { &UNSHARDED }
    }

    /// Returns the group that has this key.
    pub fn group_of_key(&self, db: u8, key: &[u8]) -> GroupId {
        let map = self.of_database(db);
        map.sole_group().unwrap_or_else(|| map.group_of(slot(key)))
    }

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
        let ranges = Vec::from_iter(self.spans().iter().filter(|span| span.group() == group).map(Span::slots));
        let has_other_databases = group == GroupId(0);
        // All sets without keys must be equal, whichever database their maps name.
        if ranges.is_empty() && !has_other_databases {
            return SlotSet::default();
        }
        SlotSet { ranges, database: self.database(), has_other_databases }
    }

    /// Whether no slot was ever assigned.
    #[inline]
    pub(crate) fn is_initial(&self) -> bool {
        self.spans.is_empty()
    }

    /// Whether the database exists, and the spans cover all slots without a gap or an overlap.
    pub(crate) fn is_valid(&self) -> bool {
        let follow = |next, span: &Span| (span.is_valid() && span.first == next).then(|| span.last + 1);
        self.database < DATABASES.into() && self.spans().iter().try_fold(0, follow) == Some(SLOTS.into())
    }

    /// Returns the map in which the slots of `new` belong to its group.
    #[must_use]
    pub fn with(&self, new: Span) -> Self {
        let before = self.spans().iter().filter(|old| old.first < new.first);
        let after = self.spans().iter().filter(|old| old.last > new.last);
        let before = before.map(|old| Span { last: old.last.min(new.first - 1), ..*old });
        let after = after.map(|old| Span { first: old.first.max(new.last + 1), ..*old });
        self.joined(before.chain([new]).chain(after).collect())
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
        self.joined(spans)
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

    /// Builds a map of the same database from sorted spans, and merges neighbours of the same group.
    fn joined(&self, spans: Vec<Span>) -> Self {
        let mut joined: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match joined.last_mut() {
                Some(last) if last.group == span.group => last.last = span.last,
                _ => joined.push(span),
            }
        }
        Self { spans: joined, database: self.database }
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

impl SlotSet {
    /// Creates the set of some slots of one database.
    pub(crate) fn of_span(database: u8, span: Span) -> Self {
        Self { ranges: vec![span.slots()], database, has_other_databases: false }
    }

    /// Returns `None` if the set has all keys of all databases. Checks of keys can skip the hashing in that form.
    pub(crate) fn unless_all(self) -> Option<Self> {
        (!self.has_other_databases || self.count() < usize::from(SLOTS)).then_some(self)
    }

    /// The [digest](Self::digest) of the set of all slots.
    pub(crate) const DIGEST_OF_ALL: u64 = 0;

    pub(crate) fn all() -> Self {
        UNSHARDED.slots_of(GroupId(0))
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.ranges.iter().all(|part| self.range_of(*part.start()).is_some_and(|range| range.contains(part.end())))
    }

    fn range_of(&self, slot: u16) -> Option<&RangeInclusive<u16>> {
        self.ranges.get(self.ranges.partition_point(|range| *range.end() < slot)).filter(|range| range.contains(&slot))
    }

    pub(crate) fn contains(&self, slot: u16) -> bool {
        self.range_of(slot).is_some()
    }

    /// Whether the set has this key. The hidden databases of scripts belong to no slot, and every group has its own.
    pub(crate) fn contains_key(&self, db: u8, key: &[u8]) -> bool {
        if db == self.database { self.contains(slot(key)) } else { self.has_other_databases || db >= DATABASES }
    }

    /// The database that the slots divide.
    pub(crate) const fn database(&self) -> u8 {
        self.database
    }

    /// Whether the set has every key of the database.
    pub(crate) fn has_all_of(&self, db: u8) -> bool {
        if db == self.database {
            self.count() == usize::from(SLOTS)
        } else {
            self.has_other_databases || db >= DATABASES
        }
    }

    /// Whether the set has any slot of the database.
    pub(crate) fn has_part_of(&self, db: u8) -> bool {
        if db == self.database { !self.ranges.is_empty() } else { self.has_other_databases }
    }

    /// Returns the number of slots.
    pub(crate) fn count(&self) -> usize {
        self.ranges.iter().map(ExactSizeIterator::len).sum()
    }

    /// Returns a hash that is equal for equal sets, and 0 for the set of all slots. A command on all keys carries it,
    /// so that the group can check that it has the slots that the sender expects.
    pub(crate) fn digest(&self) -> u64 {
        let bounds = self.ranges.iter().flat_map(|range| [range.start(), range.end()]);
        let chain = |digest, bound: &u16| Hasher(digest).long(&bound.to_le_bytes());
        if self.count() == usize::from(SLOTS) { 0 } else { bounds.fold(1, chain) }
    }
}

/// No group has this number or a higher one.
pub(crate) const GROUP_LIMIT: u32 = 1 << 12;
const EVERYTHING: Span = Span { first: 0, last: SLOTS as u32 - 1, group: 0 };
static UNSHARDED: SlotMap = SlotMap { spans: Vec::new(), database: 0 };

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
