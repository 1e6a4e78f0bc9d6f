//! A sorted set: members in the order of their scores, and then of their names.
//!
//! A rank is a member's position in that order, from 0. A packed set is stored in that order. A large one has a table
//! from member to score, and a ranking. Every member is in both, and they share its name. A member is saved as a row
//! with its name and its score.

use std::ops::Range;
use std::sync::Arc;

use super::elements::{Elements, Form, FormIter};
use super::packed::{Element, Packed, Reader, Writer, fits};
use super::ranking::Ranking;
use super::{Collection, Edit, LARGE_OVERHEAD, LISTPACK_STRING_MAX, Row, merge_each};
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) struct SortedSet(Form<LargeSortedSet>);

/// A member with its score.
#[derive(Clone, Copy)]
pub(crate) struct Scored<'a> {
    name: &'a [u8],
    /// Never NaN or -0.
    pub(crate) score: f64,
}

#[derive(Clone, Debug)]
struct LargeSortedSet {
    members: Table<StoredScored>,
    ranking: Ranking<StoredScored>,
    hasher: Hasher,
    /// The bytes of all names.
    payload: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct StoredScored {
    name: Arc<[u8]>,
    score: f64,
    hash: u32,
}

impl SortedSet {
    pub(super) fn new() -> Self {
        Self(Form::Packed(Packed::default()))
    }

    pub(crate) fn elements(&self) -> Elements<'_, Scored<'_>> {
        match &self.0 {
            Form::Packed(packed) => Elements::Packed(packed),
            Form::Large(large) => Elements::Table(&large.members),
        }
    }

    pub(crate) fn score(&self, name: &[u8]) -> Option<f64> {
        match &self.0 {
            Form::Packed(packed) => packed.get::<Scored>(name).map(|member| member.score),
            Form::Large(large) => large.members.lookup(large.hasher.short(name), name).map(|member| member.score),
        }
    }

    pub(crate) fn rank(&self, name: &[u8]) -> Option<usize> {
        match &self.0 {
            Form::Packed(packed) => packed.position::<Scored>(name),
            Form::Large(large) => Some(large.rank_for(Scored { name, score: self.score(name)? })),
        }
    }

    /// Counts the leading members whose score satisfies `is_below`.
    pub(crate) fn partition_by_score(&self, is_below: impl Fn(f64) -> bool) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.iter::<Scored>().take_while(|member| is_below(member.score)).count(),
            Form::Large(large) => large.ranking.partition_point(|member| is_below(member.score)),
        }
    }

    /// Counts the leading members whose name is below `bound`, or also equal to it.
    pub(crate) fn count_names_below(&self, bound: &[u8], or_equal: bool) -> usize {
        // With unequal scores the names are not sorted and Redis leaves the result open. It must still be the same on
        // all replicas, so this search goes by rank and not by the layout of the leaves.
        let is_below = |member: Scored| member.name < bound || (or_equal && member.name == bound);
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            if self.range(middle..middle + 1).all(is_below) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    pub(crate) fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = Scored<'_>> {
        match &self.0 {
            // A block cannot be read backwards.
            Form::Packed(packed) => {
                let members: Vec<Scored> = packed.iter().skip(ranks.start).take(ranks.len()).collect();
                FormIter::Packed(members.into_iter())
            }
            Form::Large(large) => FormIter::Large(large.ranking.range(ranks).map(Scored::of)),
        }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Scored<'_>> {
        self.range(0..self.len())
    }

    /// Whether Redis would keep the set in a listpack.
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= SMALL_LEN_MAX && self.iter().all(|member| member.name.len() <= LISTPACK_STRING_MAX)
    }

    /// Adds a member or changes its score. Returns whether that is a change.
    fn put(&mut self, member: Scored<'_>, hasher: Hasher) -> bool {
        if let Form::Packed(packed) = &mut self.0 {
            if packed.get::<Scored>(member.name).is_some_and(|old| old.score == member.score) {
                return false;
            }
            if let Some(changed) = packed.with(member, 0) {
                *packed = changed;
                return true;
            }
        }
        self.0.expand(|packed| LargeSortedSet::of(packed, hasher)).put(member)
    }

    fn delete(&mut self, ranks: Range<usize>) {
        match &mut self.0 {
            Form::Packed(packed) => *packed = packed.without::<Scored>(ranks),
            Form::Large(large) => {
                large.delete(ranks);
                if fits(large.members.len(), large.payload) {
                    let packed = Packed::of(self.iter(), 0);
                    self.0 = Form::Packed(packed);
                }
            }
        }
    }
}

impl Edit<'_, SortedSet> {
    /// Adds a member or changes its score.
    pub(crate) fn insert(&mut self, name: &[u8], score: f64) {
        debug_assert!(!score.is_nan());
        // This turns -0 into 0.
        let score = if score == 0.0 { 0.0 } else { score };
        let member = Scored { name, score };
        let old_row = |score| Scored { name, score }.row();
        self.changes.keep(|| self.value.score(name).map_or_else(|| Row::missing(name), old_row));
        if self.value.put(member, self.hasher) {
            self.changes.put(|| member.row());
        }
    }

    /// Removes a member, and returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Some(rank) = self.rank(name) else { return false };
        self.remove_range(rank..rank + 1);
        true
    }

    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) {
        if ranks.is_empty() {
            return;
        }
        for member in self.value.range(ranks.clone()).rev() {
            self.changes.keep(|| member.row());
            self.changes.delete(member.name);
        }
        self.value.delete(ranks);
    }
}

impl LargeSortedSet {
    fn of(packed: &Packed, hasher: Hasher) -> Self {
        let mut large = Self { members: Table::new(), ranking: Ranking::new(), hasher, payload: 0 };
        for member in packed.iter::<Scored>() {
            large.put(member);
        }
        large
    }

    /// The rank that this member has, or would get.
    fn rank_for(&self, member: Scored<'_>) -> usize {
        self.ranking.partition_point(|other| Scored::of(other).precedes(member))
    }

    /// Returns false if the member has this score already.
    fn put(&mut self, member: Scored<'_>) -> bool {
        let Scored { name, score } = member;
        let hash = self.hasher.short(name);
        let stored = match self.members.search(hash, name) {
            Ok(place) if self.members[place].score == score => return false,
            Ok(place) => {
                let old = std::mem::replace(&mut self.members[place].score, score);
                StoredScored { score, ..self.ranking.remove(self.rank_for(Scored { name, score: old })) }
            }
            Err(place) => {
                let stored = StoredScored { name: name.into(), score, hash };
                self.members.insert(place, stored.clone());
                self.payload += name.len();
                stored
            }
        };
        self.ranking.insert(self.rank_for(member), stored);
        true
    }

    fn delete(&mut self, ranks: Range<usize>) {
        for rank in ranks.rev() {
            let member = self.ranking.remove(rank);
            let place = self.members.search(member.hash, &member.name).expect("a ranked member is in the table");
            self.members.remove(place);
            self.payload -= member.name.len();
        }
    }
}

impl Item for StoredScored {
    fn hash(&self) -> u32 {
        self.hash
    }

    fn name(&self) -> &[u8] {
        &self.name
    }
}

/// A packed member is its name and a number for its score: 1 more than a natural score, or else 0 and the score's bits.
impl<'a> Element<'a> for Scored<'a> {
    type Stored = StoredScored;

    fn of(stored: &'a StoredScored) -> Self {
        Self { name: &stored.name, score: stored.score }
    }

    fn read(reader: &mut Reader<'a>) -> Self {
        let name = reader.string();
        let score = match reader.number() {
            0 => f64::from_bits(reader.number().swap_bytes()),
            number => (number - 1) as f64,
        };
        Self { name, score }
    }

    fn write(self, writer: &mut Writer) {
        writer.string(self.name);
        let natural = self.score as u64;
        if natural < u64::MAX && natural as f64 == self.score {
            writer.number(natural + 1);
        } else {
            writer.number(0);
            // The low bytes of a score such as -1 or 2.5 are 0. As high bytes, they take no space.
            writer.number(self.score.to_bits().swap_bytes());
        }
    }

    fn name(self) -> &'a [u8] {
        self.name
    }

    fn row(self) -> Row {
        Row { name: self.name.to_vec(), value: Some(self.score.to_be_bytes().to_vec()) }
    }

    fn precedes(self, other: Self) -> bool {
        (self.score, self.name) < (other.score, other.name)
    }
}

impl Collection for SortedSet {
    fn len(&self) -> usize {
        self.elements().len()
    }

    fn bytes(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.bytes(),
            Form::Large(large) => LARGE_OVERHEAD + large.payload + self.len() * MEMBER_OVERHEAD,
        }
    }

    fn expanded_bytes(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.bytes() + packed.len() * MEMBER_OVERHEAD,
            Form::Large(_) => self.bytes(),
        }
    }

    fn encoding(&self) -> &'static str {
        if self.is_small() { "listpack" } else { "skiplist" }
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for member in self.iter() {
            visit(member.row());
        }
    }

    fn load(&mut self, name: &[u8], value: &[u8], hasher: Hasher) -> Result<(), FormatError> {
        let score = f64::from_be_bytes(value.try_into().map_err(|_| FormatError::ELEMENT)?);
        if score.is_nan() {
            return Err(FormatError::ELEMENT);
        }
        Edit::unrecorded(self, hasher).insert(name, score);
        Ok(())
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        self.elements().page(from, take)
    }

    fn merge(&mut self, rows: Vec<Row>, hasher: Hasher) -> Result<Vec<Row>, FormatError> {
        merge_each(self, rows, hasher, |edit, name| edit.remove(name))
    }
}

/// Redis' `zset-max-listpack-entries`.
const SMALL_LEN_MAX: usize = 128;
const MEMBER_OVERHEAD: usize = 112;
