//! The in-memory key index. It maps each key to the rows that hold its versions.
//!
//! After a compaction, the store calls `collect_garbage` on a few keys at a time, and deletes the rows of the
//! `obsolete` versions that it returns.
//!
//! An entry costs 64 bytes plus its key, and 16 bytes for each additional uncompacted version. A deletion adds nothing.
//!
//! Invariants:
//! 1. An entry's points ascend by (main, sub); `head` is the last.
//! 2. After garbage collection for a compaction at C, a key has at most one point below C, which is visible at C. All
//!    changes at C stay, including deletions, because a watch from C must see them.
//! 3. A key whose only point is then its deletion at C loses its entry, and only the point is kept, for a later garbage
//!    collection. A member under memory pressure rejects puts, so no compaction above C might ever become possible.

use std::collections::{BTreeMap, VecDeque, btree_map};
use std::ops::Bound;

use super::op::{LeaseId, Revision};
use super::revision::Rev;

/// A reference to one version of a key: `main` is its revision, and `sub` its position in that revision. Points sort as
/// their rows do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Point {
    main: Revision,
    sub: u32,
    /// The size of its row. The top bit flags a tombstone.
    bytes_and_flag: u32,
}

const TOMBSTONE_BIT: u32 = 1 << 31;

impl Point {
    pub(crate) fn put(rev: Rev, bytes: u64) -> Self {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(TOMBSTONE_BIT - 1);
        Self { main: rev.main, sub: rev.sub, bytes_and_flag: bytes }
    }

    pub(crate) fn tombstone(rev: Rev, bytes: u64) -> Self {
        let point = Self::put(rev, bytes);
        Self { bytes_and_flag: point.bytes_and_flag | TOMBSTONE_BIT, ..point }
    }

    pub(crate) const fn rev(self) -> Rev {
        Rev::new(self.main, self.sub)
    }

    pub(crate) const fn is_tombstone(self) -> bool {
        self.bytes_and_flag & TOMBSTONE_BIT != 0
    }

    pub(crate) const fn bytes(self) -> u64 {
        (self.bytes_and_flag & !TOMBSTONE_BIT) as u64
    }

    pub(crate) fn row_key(self) -> Vec<u8> {
        if self.is_tombstone() { self.rev().tombstone_row_key() } else { self.rev().row_key() }
    }

    const fn to_words(self) -> [i64; 2] {
        [self.main, ((self.sub as u64) << 32 | self.bytes_and_flag as u64).cast_signed()]
    }

    const fn from_words([main, rest]: [i64; 2]) -> Self {
        Self { main, sub: (rest >> 32) as u32, bytes_and_flag: rest as u32 }
    }
}

/// A key's versions.
#[derive(Clone, Debug)]
pub(crate) struct Versions {
    head: Point,
    /// While the key exists, its [`Self::numbers`]. A deleted key has none, so the space holds the point that the
    /// deletion superseded, or zeros. Deleting a million keys then allocates nothing.
    words: [i64; 2],
    /// See [`Self::lease`].
    lease: LeaseId,
    /// The other versions in ascending order, all below those two. Boxed, because most keys have none.
    #[expect(clippy::box_collection, reason = "8 bytes in each of a million entries, where a Vec takes 24")]
    older: Option<Box<Vec<Point>>>,
}

impl Versions {
    /// The newest version, which may be a deletion.
    pub(crate) const fn head(&self) -> Point {
        self.head
    }

    /// The revision that last created the key, and the number of puts since then. `None` after a deletion.
    pub(crate) const fn numbers(&self) -> Option<[i64; 2]> {
        if self.head.is_tombstone() { None } else { Some(self.words) }
    }

    /// The lease that the key is attached to. 0 if it has none, or is deleted.
    pub(crate) const fn lease(&self) -> LeaseId {
        self.lease
    }

    /// The newest version with `main ≤ revision`, which may be a deletion.
    pub(crate) fn last_at(&self, revision: Revision) -> Option<Point> {
        if self.head.main <= revision {
            return Some(self.head);
        }
        if let Some(deleted) = self.deleted().filter(|deleted| deleted.main <= revision) {
            return Some(deleted);
        }
        let older = self.older();
        let at = older.partition_point(|point| point.main <= revision);
        older.get(at.checked_sub(1)?).copied()
    }

    /// The version a read at `revision` finds.
    pub(crate) fn live_at(&self, revision: Revision) -> Option<Point> {
        self.last_at(revision).filter(|point| !point.is_tombstone())
    }

    /// All versions with `main ≥ revision`, ascending.
    pub(crate) fn since(&self, revision: Revision) -> impl Iterator<Item = Point> + '_ {
        let at = self.older().partition_point(|point| point.main < revision);
        let newest = self.newest().filter(move |point| point.main >= revision);
        self.older().get(at..).unwrap_or_default().iter().copied().chain(newest)
    }

    /// Adds a version with its [`Self::numbers`] and its lease. All three are 0 in a deletion.
    pub(crate) fn push(&mut self, point: Point, numbers: [i64; 2], lease: LeaseId) {
        assert!(self.head.rev() < point.rev(), "versions of a key ascend");
        if let Some(deleted) = self.deleted() {
            self.older.get_or_insert_default().push(deleted);
        }
        if point.is_tombstone() {
            self.words = self.head.to_words();
        } else {
            self.older.get_or_insert_default().push(self.head);
            self.words = numbers;
        }
        self.head = point;
        self.lease = lease;
    }

    /// If the head is a deletion, the version before it.
    fn deleted(&self) -> Option<Point> {
        (self.head.is_tombstone() && self.words != [0; 2]).then(|| Point::from_words(self.words))
    }

    fn older(&self) -> &[Point] {
        self.older.as_deref().map_or(&[], Vec::as_slice)
    }

    /// The one or two versions that follow the older ones.
    fn newest(&self) -> impl Iterator<Item = Point> + use<> {
        self.deleted().into_iter().chain([self.head])
    }

    /// How many of the oldest versions a compaction at `at` removes.
    ///
    /// Versions from `at` on remain, for watches. If there is none at `at`, the last earlier one also remains, for
    /// reads, unless it is a tombstone.
    fn count_obsolete(&self, at: Revision) -> usize {
        let older = self.older().partition_point(|point| point.main < at);
        let below = older + self.newest().filter(|point| point.main < at).count();
        below - usize::from(self.live_at(at).is_some_and(|point| point.main < at))
    }

    /// Whether a deletion at this revision is the only version.
    fn is_only_deleted_at(&self, revision: Revision) -> bool {
        self.head.is_tombstone() && self.head.main == revision && self.deleted().is_none() && self.older.is_none()
    }

    /// Moves the `count` oldest versions into `obsolete`. Returns whether none remain.
    fn remove_oldest(&mut self, mut count: usize, obsolete: &mut Vec<Point>) -> bool {
        if let Some(older) = self.older.as_deref_mut() {
            let removed = count.min(older.len());
            obsolete.extend(older.drain(..removed));
            count -= removed;

            if older.is_empty() {
                self.older = None;
            } else if older.capacity() > 2 * older.len() {
                older.shrink_to_fit();
            }
        }
        if let Some(deleted) = self.deleted().filter(|_| count > 0) {
            obsolete.push(deleted);
            self.words = [0; 2];
            count -= 1;
        }
        if count > 0 {
            obsolete.push(self.head);
        }
        count > 0
    }
}

/// All keys.
#[derive(Debug, Default)]
pub(crate) struct KeyIndex {
    keys: BTreeMap<Box<[u8]>, Versions>,
    /// The deletions whose keys have lost their entries, by ascending revision (invariant 3).
    unlisted: VecDeque<Point>,
}

/// The position of one key in the index, whether or not it has an entry.
pub(crate) struct Slot<'a>(btree_map::Entry<'a, Box<[u8]>, Versions>);

impl Slot<'_> {
    pub(crate) fn versions(&self) -> Option<&Versions> {
        match &self.0 {
            btree_map::Entry::Occupied(entry) => Some(entry.get()),
            btree_map::Entry::Vacant(_) => None,
        }
    }

    /// Adds a version, as [`Versions::push`] does. Returns the version before it and that one's lease, if there is one.
    pub(crate) fn push(self, point: Point, numbers: [i64; 2], lease: LeaseId) -> Option<(Point, LeaseId)> {
        let [_, version] = numbers;
        debug_assert_eq!(point.is_tombstone(), version == 0);
        let previous = self.versions().map(|versions| (versions.head, versions.lease));
        match self.0 {
            btree_map::Entry::Occupied(entry) => entry.into_mut().push(point, numbers, lease),
            btree_map::Entry::Vacant(entry) => {
                entry.insert(Versions { head: point, words: numbers, lease, older: None });
            }
        }
        previous
    }
}

/// The keys from `key` to before `end`, in etcd's notation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span<'a> {
    /// One key.
    Point(&'a [u8]),
    /// A half-open range.
    Range(&'a [u8], &'a [u8]),
    /// Every key from here on.
    From(&'a [u8]),
}

impl<'a> Span<'a> {
    /// An empty `end` selects one key, and a single zero byte means no upper bound.
    pub(crate) const fn new(key: &'a [u8], end: &'a [u8]) -> Self {
        match end {
            [] => Self::Point(key),
            [0] => Self::From(key),
            _ => Self::Range(key, end),
        }
    }
}

impl KeyIndex {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Versions> {
        self.keys.get(key)
    }

    /// Whether the key's newest version is a put.
    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.get(key).is_some_and(|versions| versions.numbers().is_some())
    }

    /// The lease that the key is attached to, or 0.
    pub(crate) fn lease_of(&self, key: &[u8]) -> LeaseId {
        self.get(key).map_or(0, Versions::lease)
    }

    /// The keys of `span`, ascending.
    pub(crate) fn range<'a>(&'a self, span: Span<'_>) -> impl Iterator<Item = (&'a [u8], &'a Versions)> + use<'a> {
        let between = |from, to| self.keys.range::<[u8], _>((Bound::Included(from), to));
        let (single, several) = match span {
            Span::Point(key) => (self.keys.get_key_value(key), btree_map::Range::default()),
            Span::Range(key, end) => (None, between(key, Bound::Excluded(end.max(key)))),
            Span::From(key) => (None, between(key, Bound::Unbounded)),
        };
        single.into_iter().chain(several).map(|(key, versions)| (&**key, versions))
    }

    /// Like [`Self::range`], for adding versions to many keys without a search for each.
    pub(crate) fn range_mut(&mut self, span: Span<'_>) -> btree_map::RangeMut<'_, Box<[u8]>, Versions> {
        let bounds = match span {
            Span::Point(key) => (Bound::Included(key), Bound::Included(key)),
            Span::Range(key, end) => (Bound::Included(key), Bound::Excluded(end.max(key))),
            Span::From(key) => (Bound::Included(key), Bound::Unbounded),
        };
        self.keys.range_mut::<[u8], _>(bounds)
    }

    /// Finds the position of a key, so that one search serves to read its versions and to add one.
    pub(crate) fn slot(&mut self, key: &[u8]) -> Slot<'_> {
        Slot(self.keys.entry(key.into()))
    }

    /// Adds a deletion without an entry for its key (invariant 3). The key must have no earlier version.
    pub(crate) fn push_unlisted(&mut self, deletion: Point) {
        self.unlisted.push_back(deletion);
    }

    /// Garbage-collects up to `keys_max` keys for a compaction at `at`, beginning with `from` (`None`: the first).
    /// Returns the key to continue with, or `None` when the end was reached. It may stop in the middle of a key with
    /// many versions.
    pub(crate) fn collect_garbage(
        &mut self,
        from: Option<&[u8]>,
        at: Revision,
        keys_max: usize,
        obsolete: &mut Vec<Point>,
    ) -> Option<Box<[u8]>> {
        let start = from.map_or(Bound::Unbounded, Bound::Included);
        let mut room = keys_max.saturating_mul(GC_VERSIONS_PER_KEY);
        let mut gone = Vec::new();
        let mut next = None;
        for (seen, (key, versions)) in self.keys.range_mut::<[u8], _>((start, Bound::Unbounded)).enumerate() {
            if seen == keys_max {
                next = Some(key.clone());
                break;
            }
            let count = versions.count_obsolete(at);
            if versions.remove_oldest(count.min(room), obsolete) {
                gone.push(key.clone());
            } else if versions.is_only_deleted_at(at) {
                self.unlisted.push_back(versions.head);
                gone.push(key.clone());
            }
            if count > room {
                next = Some(key.clone());
                break;
            }
            room -= count;
        }
        for key in gone {
            self.keys.remove(&key);
        }
        next.or_else(|| self.collect_unlisted(at, room, obsolete))
    }

    /// Garbage-collects up to `count_max` unlisted deletions. If more are due, returns the last key as the one to
    /// continue with.
    ///
    /// They are removed last, because a row of deletions must outlive every version that it supersedes.
    fn collect_unlisted(&mut self, at: Revision, count_max: usize, obsolete: &mut Vec<Point>) -> Option<Box<[u8]>> {
        let due = self.unlisted.partition_point(|point| point.main < at);
        obsolete.extend(self.unlisted.drain(..due.min(count_max)));
        if due > count_max {
            return Some(self.keys.last_key_value().map(|(key, _)| key.clone()).unwrap_or_default());
        }
        self.unlisted.shrink_to_fit();
        None
    }

    /// The number of keys, including deleted ones that are not garbage-collected yet.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }
}

/// One call of [`KeyIndex::collect_garbage`] removes at most this many versions for each key that it may visit.
pub(super) const GC_VERSIONS_PER_KEY: usize = 4;

const _: () = assert!(size_of::<Point>() == 16);
const _: () = assert!(size_of::<Versions>() == 48);

#[cfg(test)]
mod tests {
    use super::*;

    fn put(index: &mut KeyIndex, key: &str, main: i64, version: i64) {
        index.slot(key.as_bytes()).push(Point::put(Rev::new(main, 0), 10), [main, version], 0);
    }

    fn delete(index: &mut KeyIndex, key: &str, main: i64) {
        index.slot(key.as_bytes()).push(Point::tombstone(Rev::new(main, 0), 10), [0; 2], 0);
    }

    fn mains(index: &KeyIndex, key: &str) -> Vec<i64> {
        index.get(key.as_bytes()).map_or(Vec::new(), |versions| versions.since(0).map(|point| point.main).collect())
    }

    fn collect_garbage(index: &mut KeyIndex, at: i64) -> Vec<i64> {
        let mut obsolete = Vec::new();
        assert_eq!(index.collect_garbage(None, at, usize::MAX, &mut obsolete), None);
        obsolete.iter().map(|point| point.main).collect()
    }

    #[test]
    fn a_read_at_an_old_revision_finds_the_version_of_then() {
        let mut index = KeyIndex::default();
        put(&mut index, "k", 2, 1);
        put(&mut index, "k", 4, 2);
        delete(&mut index, "k", 6);
        put(&mut index, "k", 8, 1);
        let at = |revision| index.get(b"k").and_then(|v| v.live_at(revision)).map(|point| point.main);
        let found: Vec<_> = (1..=9).map(at).collect();
        assert_eq!(found, [None, Some(2), Some(2), Some(4), Some(4), None, None, Some(8), Some(8)]);
    }

    #[test]
    fn gc_keeps_readable_versions() {
        let check = |at: i64, obsolete: &[i64], left: &[i64]| {
            let mut index = KeyIndex::default();
            put(&mut index, "k", 2, 1);
            put(&mut index, "k", 4, 2);
            delete(&mut index, "k", 6);
            put(&mut index, "k", 8, 1);
            assert_eq!(collect_garbage(&mut index, at), obsolete, "obsolete at {at}");
            assert_eq!(mains(&index, "k"), left, "left at {at}");
        };
        check(1, &[], &[2, 4, 6, 8]);
        check(2, &[], &[2, 4, 6, 8]);
        check(4, &[2], &[4, 6, 8]);
        check(5, &[2], &[4, 6, 8]);
        check(6, &[2, 4], &[6, 8]);
        check(7, &[2, 4, 6], &[8]);
        check(9, &[2, 4, 6], &[8]);
    }

    #[test]
    fn a_deletion_outlives_a_compaction_at_its_own_revision_only() {
        let mut index = KeyIndex::default();
        put(&mut index, "k", 2, 1);
        delete(&mut index, "k", 3);
        assert_eq!(collect_garbage(&mut index, 3), [2]);
        assert_eq!(index.len(), 0, "the key's memory is free before the row is removed");
        assert_eq!(collect_garbage(&mut index, 4), [3]);
        assert!(index.unlisted.is_empty());
    }

    #[test]
    fn unlisted_deletions_are_collected_incrementally() {
        let mut index = KeyIndex::default();
        for n in 0..10 {
            put(&mut index, &format!("k{n}"), 2, 1);
            delete(&mut index, &format!("k{n}"), 3);
        }
        assert_eq!(collect_garbage(&mut index, 3), [2; 10]);
        let mut obsolete = Vec::new();
        let mut cursor = index.collect_garbage(None, 4, 1, &mut obsolete);
        assert_eq!(obsolete.len(), GC_VERSIONS_PER_KEY);
        while cursor.is_some() {
            cursor = index.collect_garbage(cursor.as_deref(), 4, 1, &mut obsolete);
        }
        assert_eq!(obsolete.len(), 10);
    }

    #[test]
    fn the_versions_of_a_hot_key_are_collected_incrementally() {
        let mut index = KeyIndex::default();
        for main in 2..102 {
            put(&mut index, "k", main, main - 1);
        }
        let mut obsolete = Vec::new();
        let mut cursor = index.collect_garbage(None, 101, 3, &mut obsolete);
        assert_eq!(obsolete.len(), 3 * GC_VERSIONS_PER_KEY);
        while cursor.is_some() {
            cursor = index.collect_garbage(cursor.as_deref(), 101, 3, &mut obsolete);
        }
        assert!(obsolete.iter().map(|point| point.main).eq(2..101));
        assert_eq!(mains(&index, "k"), [101]);
    }

    #[test]
    fn incremental_gc_reaches_every_key() {
        let mut index = KeyIndex::default();
        for n in 0..10 {
            put(&mut index, &format!("k{n}"), 2 * n + 2, 1);
            delete(&mut index, &format!("k{n}"), 2 * n + 3);
        }
        let mut cursor = None;
        let mut obsolete = Vec::new();
        let mut slices = 0;
        loop {
            cursor = index.collect_garbage(cursor.as_deref(), 100, 3, &mut obsolete);
            slices += 1;
            if cursor.is_none() {
                break;
            }
        }
        assert_eq!((slices, obsolete.len(), index.len()), (4, 20, 0));
    }
}
