//! A hash table that is sorted by hash. It holds the keys of a database and the elements of large collections.
//!
//! ```text
//! top bits of `skew`      00      01      10      11       directory (extendible hashing: Fagin et al., 1979)
//!                          ▼       ▼       ▼       ▼
//! range of hashes       [a·bc·] [·de·f] [g··hi·j··k·]      segments (ordered linear probing: Amble and Knuth, 1974)
//! ```
//!
//! A segment is an array of slots for one range of hashes. An item's home is the slot at which the search for its hash
//! begins, and homes ascend with the hashes. The directory finds the segment of a hash by the top bits of `skew`, a
//! function that keeps the order of hashes but makes the ranges unequal (see 4).
//!
//! 1. Items are sorted by hash, then by name. The order does not depend on the table's history, so replicas agree on
//!    it, and a `SCAN` cursor is simply a hash: no item is missed or repeated, however the table grows or shrinks.
//! 2. An item lies at or after its home slot, with no empty slot in between.
//! 3. An insert resizes or splits one segment, so there is no pause for rehashing.
//! 4. Segments differ in width by up to a factor of two, as in spiral storage (Martin, 1979). Equal segments would all
//!    grow at the same time, and none would reuse the memory that another has freed.

#![expect(clippy::indexing_slicing, reason = "every index is computed in this file")]

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};
use std::{iter, mem};

use crate::model::hash::Rng;

/// What a table stores. The item carries its own name and hash.
pub(crate) trait Item {
    fn hash(&self) -> u32;
    fn name(&self) -> &[u8];
}

#[derive(Clone, Debug)]
pub(crate) struct Table<T> {
    /// Indexes into `segments`. Its length is a power of two, or 0 before the first split.
    directory: Box<[u32]>,
    segments: Vec<Segment<T>>,
    len: usize,
}

/// Where an item is or belongs. It is valid until the next insert or removal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    segment: usize,
    slot: usize,
}

#[derive(Clone, Debug)]
struct Segment<T> {
    /// The home slots, then any overflow. Probing does not wrap around.
    slots: Vec<Option<T>>,
    /// The number of home slots. 0 in a tiny segment, where every search begins at the first slot.
    homes: usize,
    len: usize,
    span: Span,
    /// The number of homes divided by the number of hashes in `span`, as a fixed-point number with 32 bits of fraction.
    stride: u64,
}

/// The hashes of a segment.
#[derive(Clone, Copy, Debug)]
struct Span {
    first: u32,
    last: u32,
    /// The number of top bits that they share after [`skew`].
    depth: u32,
}

impl<T: Item> Table<T> {
    pub(crate) fn new() -> Self {
        let all = Span { first: 0, last: u32::MAX, depth: 0 };
        Self { directory: Box::default(), segments: vec![Segment::build(all, 0, iter::empty())], len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the item's place, or else the place to insert it.
    #[inline]
    pub(crate) fn search(&self, hash: u32, name: &[u8]) -> Result<Place, Place> {
        let mut place = self.lower_bound(hash);
        while let Some(item) = self.with_hash(place, hash) {
            match item.name().cmp(name) {
                std::cmp::Ordering::Less => place.slot += 1,
                std::cmp::Ordering::Equal => return Ok(place),
                std::cmp::Ordering::Greater => break,
            }
        }
        Err(place)
    }

    pub(crate) fn lookup(&self, hash: u32, name: &[u8]) -> Option<&T> {
        self.search(hash, name).ok().map(|place| &self[place])
    }

    /// Finds an item without its name, so that queues and indexes need not copy names.
    pub(crate) fn find(&self, hash: u32, accept: impl Fn(&T) -> bool) -> Option<Place> {
        let mut place = self.lower_bound(hash);
        while !accept(self.with_hash(place, hash)?) {
            place.slot += 1;
        }
        Some(place)
    }

    /// Brings the slots where an item probably lies into the CPU caches, without a branch on their contents. The result
    /// only keeps the compiler from removing the reads.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u32) -> bool {
        let segment = &self.segments[self.segment_of(hash)];
        let is_used = |offset| segment.slots.get(segment.home(hash) + offset).is_some_and(Option::is_some);
        is_used(0) ^ is_used(2) ^ is_used(4)
    }

    /// Inserts an item at the place that a failed [`Self::search`] has returned.
    pub(crate) fn insert(&mut self, place: Place, item: T) {
        let segment = &mut self.segments[place.segment];
        segment.insert(place.slot, item);
        self.len += 1;
        let is_crowded = segment.len > UNSPREAD_MAX && segment.len * 100 > segment.homes * LOAD_PERCENT_MAX;
        if is_crowded {
            if segment.len > SPLIT_LEN && segment.span.depth < DEPTH_MAX {
                self.split(place.segment);
            } else {
                segment.resize();
            }
        }
    }

    pub(crate) fn remove(&mut self, place: Place) -> T {
        let segment = &mut self.segments[place.segment];
        let item = segment.remove(place.slot);
        self.len -= 1;
        if segment.len * 2 < segment.homes {
            segment.resize();
        }
        // Segments do not merge. The table is rebuilt instead, once that moves under 1 % of what it once held.
        if self.len < (self.segments.len() - 1) * 4 {
            for item in mem::replace(self, Self::new()).into_items() {
                let (Ok(place) | Err(place)) = self.search(item.hash(), item.name());
                self.insert(place, item);
            }
        }
        item
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.iter_from(0)
    }

    pub(crate) fn into_items(mut self) -> impl Iterator<Item = T> {
        self.segments.sort_by_cached_key(|segment| segment.slots.iter().flatten().next().map(T::hash));
        self.segments.into_iter().flat_map(|segment| segment.slots).flatten()
    }

    /// Returns about `count` items and the next cursor, which is 0 at the end. Items with one hash stay on one page,
    /// because a cursor cannot point between them.
    pub(crate) fn scan(&self, cursor: u32, count: usize) -> (Vec<&T>, u32) {
        let mut items: Vec<&T> = Vec::new();
        for item in self.iter_from(cursor) {
            if items.len() >= count && items.last().is_some_and(|last| last.hash() != item.hash()) {
                return (items, item.hash());
            }
            items.push(item);
        }
        (items, 0)
    }

    /// Iterates over all items, beginning with a random one.
    pub(crate) fn iter_random<'a>(&'a self, rng: &mut Rng) -> impl Iterator<Item = &'a T> + use<'a, T> {
        // The first item after a random hash would favour items behind wide gaps. Skipping some evens that out.
        let start = self.iter_from(rng.next() as u32);
        // Two more rounds are enough to wrap around, skip up to `len` items and then take `len`.
        start.chain(self.iter()).chain(self.iter()).skip(rng.below(self.len.min(32))).take(self.len)
    }

    /// Returns `count` distinct random items, or all if there are fewer.
    pub(crate) fn sample(&self, count: usize, rng: &mut Rng) -> Vec<&T> {
        let count = count.min(self.len);
        // For a small part of the table, drawing is cheaper than listing all items. If the draws repeat too many items,
        // the shuffle below takes over.
        if count * 8 < self.len {
            let mut seen = BTreeSet::new();
            let mut items = Vec::new();
            for _ in 0..count * 4 {
                if let Some(item) = self.iter_random(rng).next()
                    && seen.insert(item.name())
                {
                    items.push(item);
                }
                if items.len() == count {
                    break;
                }
            }
            if items.len() == count {
                return items;
            }
        }

        rng.choose(self.iter().collect(), count)
    }

    /// Iterates in order over the items with this hash or a higher one.
    pub(crate) fn iter_from(&self, hash: u32) -> impl Iterator<Item = &T> {
        let next = |&hash: &u32| self.segments[self.segment_of(hash)].span.last.checked_add(1);
        let places = iter::successors(Some(hash), next).map(|hash| self.lower_bound(hash));
        places.flat_map(|place| &self.segments[place.segment].slots[place.slot..]).flatten()
    }

    fn segment_of(&self, hash: u32) -> usize {
        self.directory.get(scale(skew(hash), self.directory.len())).map_or(0, |&index| index as usize)
    }

    /// Returns the first place whose item does not have a lower hash.
    #[inline]
    fn lower_bound(&self, hash: u32) -> Place {
        let index = self.segment_of(hash);
        let segment = &self.segments[index];
        let home = segment.home(hash);
        let run = &segment.slots[home..];
        let is_before = |slot: &Option<T>| slot.as_ref().is_some_and(|item| item.hash() < hash);
        // The place is nearly always among the first few slots. It is far from the home only while items arrive in hash
        // order, as when one table is copied into another. A binary search then takes over.
        let near = run.iter().take(16).position(|slot| !is_before(slot));
        Place { segment: index, slot: home + near.unwrap_or_else(|| run.partition_point(is_before)) }
    }

    fn with_hash(&self, place: Place, hash: u32) -> Option<&T> {
        self.segments[place.segment].slots.get(place.slot)?.as_ref().filter(|item| item.hash() == hash)
    }

    /// Moves the upper half of a segment into a new segment.
    fn split(&mut self, index: usize) {
        let segment = &mut self.segments[index];
        let [low, high] = segment.span.halves();
        let len = segment.len;
        let depth = high.depth;
        let lower = segment.slots.iter().flatten().take_while(|item| item.hash() < high.first).count();
        let mut items = mem::take(&mut segment.slots).into_iter().flatten();
        *segment = Segment::build(low, lower, items.by_ref().take(lower));

        // Double the directory if it cannot tell the two halves apart. Each old entry becomes two.
        if self.directory.len() < 1 << depth {
            self.directory = (0..1usize << depth).map(|at| self.directory.get(at / 2).copied().unwrap_or(0)).collect();
        }
        let size = self.directory.len();
        self.directory[scale(skew(high.first), size)..=scale(skew(high.last), size)].fill(self.segments.len() as u32);
        self.segments.push(Segment::build(high, len - lower, items));
    }
}

impl<T> Index<Place> for Table<T> {
    type Output = T;

    fn index(&self, place: Place) -> &T {
        self.segments[place.segment].slots[place.slot].as_ref().expect("a search found this place")
    }
}

impl<T> IndexMut<Place> for Table<T> {
    fn index_mut(&mut self, place: Place) -> &mut T {
        self.segments[place.segment].slots[place.slot].as_mut().expect("a search found this place")
    }
}

impl<T: Item> Segment<T> {
    fn build(span: Span, len: usize, sorted: impl Iterator<Item = T>) -> Self {
        let (homes, capacity) = if len > UNSPREAD_MAX {
            // The last items can lie beyond the homes. Without space for them, the slots would move to a larger
            // allocation.
            let overflow = 4 + len / 48;
            let capacity = fill_allocation::<Option<T>>(len * 100 / BUILT_LOAD_PERCENT_MAX + overflow);
            (capacity - overflow, capacity)
        } else {
            (0, len)
        };
        let stride = ((homes as u64) << 32) / (u64::from(span.last - span.first) + 1);
        let mut segment = Self { slots: Vec::with_capacity(capacity), homes, len, span, stride };
        for item in sorted {
            segment.pad(segment.home(item.hash()));
            segment.push(item);
        }
        segment.pad(homes);
        segment
    }

    fn resize(&mut self) {
        *self = Self::build(self.span, self.len, mem::take(&mut self.slots).into_iter().flatten());
    }

    fn home(&self, hash: u32) -> usize {
        ((u64::from(hash - self.span.first) * self.stride) >> 32) as usize
    }

    /// Shifts the items from `at` on to the right, up to the next empty slot.
    fn insert(&mut self, at: usize, mut item: T) {
        self.len += 1;
        for slot in &mut self.slots[at..] {
            let Some(displaced) = slot.replace(item) else { return };
            item = displaced;
        }
        self.push(item);
    }

    /// Shifts the following items to the left, as long as none gets before its home.
    fn remove(&mut self, mut at: usize) -> T {
        self.len -= 1;
        while matches!(self.slots.get(at + 1), Some(Some(next)) if self.home(next.hash()) <= at) {
            self.slots.swap(at, at + 1);
            at += 1;
        }
        self.slots[at].take().expect("a search found this place")
    }

    fn pad(&mut self, len: usize) {
        self.slots.resize_with(len.max(self.slots.len()), || None);
    }

    fn push(&mut self, item: T) {
        if self.slots.len() == self.slots.capacity() {
            self.slots.reserve_exact(2 + self.slots.len() / 32);
        }
        self.slots.push(Some(item));
    }
}

impl Span {
    /// Splits the span where the next bit of [`skew`] changes. A binary search finds that hash.
    fn halves(self) -> [Self; 2] {
        let depth = self.depth + 1;
        let middle = (skew(self.first) >> (32 - depth) | 1) << (32 - depth);
        let mut below = self.first;
        let mut above = self.last;
        while above - below > 1 {
            let hash = below.midpoint(above);
            if skew(hash) < middle {
                below = hash;
            } else {
                above = hash;
            }
        }
        [Self { last: below, depth, ..self }, Self { first: above, depth, ..self }]
    }
}

/// Keeps the order of hashes, and packs the highest twice as densely as the lowest: (4x − x²) / 3 for x from 0 to 1.
fn skew(hash: u32) -> u32 {
    let hash = u64::from(hash);
    ((4 * hash - (hash * hash).div_ceil(1 << 32)) / 3) as u32
}

/// Maps a hash to `0..len` and keeps the order.
fn scale(hash: u32, len: usize) -> usize {
    ((u64::from(hash) * len as u64) >> 32) as usize
}

/// Returns how many items fit the allocation that `len` of them need. Allocators have four sizes for each power of two.
fn fill_allocation<T>(len: usize) -> usize {
    let bytes = len * size_of::<T>();
    bytes.next_multiple_of(bytes.next_power_of_two().div_ceil(8)) / size_of::<T>()
}

/// Up to this length a segment is a sorted array without empty slots.
const UNSPREAD_MAX: usize = 4;
/// A fuller segment saves memory, but an insert shifts more items. At this load, it shifts about 80.
const LOAD_PERCENT_MAX: usize = 92;
/// With this load after a resize, a crowded segment grows to the allocator's next size.
const BUILT_LOAD_PERCENT_MAX: usize = 82;
const SPLIT_LEN: usize = 1024;
/// Bounds the directory even if many hashes are equal.
const DEPTH_MAX: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    impl Item for (u32, [u8; 1]) {
        fn hash(&self) -> u32 {
            self.0
        }

        fn name(&self) -> &[u8] {
            &self.1
        }
    }

    #[test]
    fn the_halves_of_a_span_are_what_the_directory_tells_apart() {
        let mut spans = vec![Span { first: 0, last: u32::MAX, depth: 0 }];
        for depth in 1..=DEPTH_MAX {
            // All spans at first, and an even sample of the deeper ones.
            spans = spans.iter().step_by(if depth > 12 { 2 } else { 1 }).flat_map(|span| span.halves()).collect();
            for [low, high] in spans.as_chunks().0 {
                let prefix = |hash| skew(hash) >> (32 - depth);
                let even = prefix(low.first) & !1;
                assert_eq!([low.first, low.last, high.first, high.last].map(prefix), [even, even, even + 1, even + 1]);
                assert_eq!(low.last + 1, high.first);
            }
        }
    }

    #[test]
    fn it_equals_a_sorted_set_while_it_grows_and_shrinks() {
        let mut rng = Rng(1);
        // Few distinct hashes cause collisions, and the shift causes long runs.
        let draw = |_| (Rng(rng.below(3000) as u64).next() as u32 >> (rng.below(2) * 9), [rng.below(3) as u8]);
        let items: Vec<_> = (0..9000).map(draw).collect();
        let (mut table, mut model) = (Table::new(), BTreeSet::new());
        for (step, item) in items.iter().chain(&items).enumerate() {
            match table.search(item.0, &item.1) {
                Ok(place) => assert_eq!(Some(table.remove(place)), model.take(item)),
                Err(place) => {
                    assert!(model.insert(*item));
                    table.insert(place, *item);
                }
            }
            if step % 500 == 0 {
                assert!(table.iter().eq(&model));
                assert!(table.iter_from(item.0).eq(model.range((item.0, [0])..)));
                assert!(table.clone().into_items().eq(model.iter().copied()));
            }
        }
        assert_eq!((table.len(), table.segments.len()), (0, 1));
    }
}
