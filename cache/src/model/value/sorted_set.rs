//! A sorted set: a table from member to score, and a ranking by score and then by member.
//!
//! Every member is in both, and they share its name. A *rank* is a member's position in the ranking, from 0. A member
//! is saved as a *row* with its name and its score.

use std::ops::Range;
use std::sync::Arc;

use super::ranking::Ranking;
use super::{Collection, Edit, LISTPACK_STRING_MAX, Row, merge_each, page_of_table};
use crate::model::error::FormatError;
use crate::model::hash::Hasher;
use crate::model::table::{Item, Table};

#[derive(Clone, Debug)]
pub(crate) struct SortedSet {
    members: Table<Scored>,
    ranking: Ranking<Scored>,
    hasher: Hasher,
    /// The bytes of all names.
    payload: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Scored {
    name: Arc<[u8]>,
    /// Never NaN or -0.
    pub(crate) score: f64,
    hash: u32,
}

impl SortedSet {
    pub(super) fn new(hasher: Hasher) -> Self {
        Self { members: Table::new(), ranking: Ranking::new(), hasher, payload: 0 }
    }

    pub(crate) fn table(&self) -> &Table<Scored> {
        &self.members
    }

    pub(crate) fn score(&self, name: &[u8]) -> Option<f64> {
        self.members.lookup(self.hasher.short(name), name).map(|member| member.score)
    }

    pub(crate) fn rank(&self, name: &[u8]) -> Option<usize> {
        Some(self.rank_for(self.score(name)?, name))
    }

    /// Counts the leading members whose score is below `bound`, or also equal to it.
    pub(crate) fn count_scores_below(&self, bound: f64, or_equal: bool) -> usize {
        self.ranking.partition_point(|member| member.score < bound || (or_equal && member.score == bound))
    }

    /// Counts the leading members whose name is below `bound`, or also equal to it.
    pub(crate) fn count_names_below(&self, bound: &[u8], or_equal: bool) -> usize {
        // With unequal scores the names are not sorted and Redis leaves the result open. It must still be the same on
        // all replicas, so this search goes by rank and not by the layout of the leaves.
        let is_below = |member: &Scored| member.name() < bound || (or_equal && member.name() == bound);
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

    pub(crate) fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = &Scored> {
        self.ranking.range(ranks)
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Scored> {
        self.range(0..self.len())
    }

    /// Whether Redis would keep the set in a listpack.
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= SMALL_LEN_MAX && self.iter().all(|member| member.name.len() <= LISTPACK_STRING_MAX)
    }

    /// The rank that a member with this score has, or would get.
    fn rank_for(&self, score: f64, name: &[u8]) -> usize {
        self.ranking.partition_point(|member| (member.score, member.name()) < (score, name))
    }

    /// Frees one element with each step.
    pub(super) fn into_steps(self) -> impl Iterator<Item = ()> {
        self.members.into_items().map(drop).chain(self.ranking.into_items().map(drop))
    }
}

impl Edit<'_, SortedSet> {
    /// Adds a member or changes its score.
    pub(crate) fn insert(&mut self, name: &[u8], score: f64) {
        debug_assert!(!score.is_nan());
        // This turns -0 into 0.
        let score = if score == 0.0 { 0.0 } else { score };
        let set = &mut *self.value;
        let hash = set.hasher.short(name);
        let member = match set.members.search(hash, name) {
            Ok(place) if set.members[place].score == score => return,
            Ok(place) => {
                let old = std::mem::replace(&mut set.members[place].score, score);
                Scored { score, ..set.ranking.remove(set.rank_for(old, name)) }
            }
            Err(place) => {
                let member = Scored { name: name.into(), score, hash };
                set.members.insert(place, member.clone());
                set.payload += name.len();
                member
            }
        };
        self.changes.put(|| member.row());
        set.ranking.insert(set.rank_for(score, name), member);
    }

    /// Removes a member, and returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Some(rank) = self.rank(name) else { return false };
        self.remove_range(rank..rank + 1);
        true
    }

    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) {
        for rank in ranks.rev() {
            let member = self.value.ranking.remove(rank);
            let place = self.members.search(member.hash, &member.name).expect("a ranked member is in the table");
            self.value.members.remove(place);
            self.value.payload -= member.name.len();
            self.changes.delete(&member.name);
        }
    }
}

impl Scored {
    fn row(&self) -> Row {
        Row { name: self.name.to_vec(), value: Some(self.score.to_be_bytes().to_vec()) }
    }
}

impl Item for Scored {
    fn hash(&self) -> u32 {
        self.hash
    }

    fn name(&self) -> &[u8] {
        &self.name
    }
}

impl Collection for SortedSet {
    fn len(&self) -> usize {
        self.members.len()
    }

    fn bytes(&self) -> usize {
        self.payload + self.len() * MEMBER_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        if self.is_small() { "listpack" } else { "skiplist" }
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for member in self.iter() {
            visit(member.row());
        }
    }

    fn load(&mut self, name: &[u8], value: &[u8]) -> Result<(), FormatError> {
        let score = f64::from_be_bytes(value.try_into().map_err(|_| FormatError::ELEMENT)?);
        if score.is_nan() {
            return Err(FormatError::ELEMENT);
        }
        Edit::unrecorded(self).insert(name, score);
        Ok(())
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        page_of_table(&self.members, from, |member| take(member.row()))
    }

    fn merge(&mut self, rows: Vec<Row>) -> Result<Vec<Row>, FormatError> {
        merge_each(self, rows, |edit, name| edit.remove(name))
    }
}

/// Redis' `zset-max-listpack-entries`.
const SMALL_LEN_MAX: usize = 128;
const MEMBER_OVERHEAD: usize = 112;
