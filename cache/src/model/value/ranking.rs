//! A sorted sequence with access by rank: a counted B-tree of two levels.
//!
//! A sorted set keeps its members here. The caller finds the rank at which an item belongs, so this file compares nothing.
//!
//! A search is O(log n). A change also adjusts one counter per later leaf, about 3,000 for a million items.

#![expect(clippy::indexing_slicing, reason = "callers pass ranks below the length")]

use std::ops::Range;

#[derive(Clone, Debug)]
pub(super) struct Ranking<T> {
    /// The items in order. A leaf is empty only if it is the only one.
    leaves: Vec<Vec<T>>,
    /// The rank of each leaf's first item.
    starts: Vec<u32>,
}

impl<T> Ranking<T> {
    pub(super) fn new() -> Self {
        Self { leaves: vec![Vec::new()], starts: vec![0] }
    }

    /// Returns the rank of the first item for which `is_before` is false.
    pub(super) fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let leaf = self.leaves[1..].partition_point(|leaf| is_before(&leaf[0]));
        self.starts[leaf] as usize + self.leaves[leaf].partition_point(is_before)
    }

    pub(super) fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = &T> {
        let (first, start) = self.locate(ranks.start);
        let (last, end) = self.locate(ranks.end);
        (first..=last).flat_map(move |leaf| {
            let items = if leaf == last { &self.leaves[leaf][..end] } else { &self.leaves[leaf] };
            if leaf == first { &items[start..] } else { items }
        })
    }

    pub(super) fn into_items(self) -> impl Iterator<Item = T> {
        self.leaves.into_iter().flatten()
    }

    pub(super) fn insert(&mut self, rank: usize, item: T) {
        let (leaf, offset) = self.locate(rank);
        self.leaves[leaf].insert(offset, item);
        for start in &mut self.starts[leaf + 1..] {
            *start += 1;
        }
        if self.leaves[leaf].len() >= LEAF_LEN_MAX {
            let upper = self.leaves[leaf].split_off(LEAF_LEN_MAX / 2);
            self.leaves.insert(leaf + 1, upper);
            self.starts.insert(leaf + 1, self.starts[leaf] + LEAF_LEN_MAX as u32 / 2);
        }
    }

    pub(super) fn remove(&mut self, rank: usize) -> T {
        let (leaf, offset) = self.locate(rank);
        let item = self.leaves[leaf].remove(offset);
        for start in &mut self.starts[leaf + 1..] {
            *start -= 1;
        }
        // Merge the leaf with its left neighbour, or the first leaf with the second, if one is empty or both are small.
        let right = leaf.max(1);
        if let Some([a, b]) = self.leaves.get_mut(right - 1..=right)
            && (a.is_empty() || b.is_empty() || a.len() + b.len() < LEAF_LEN_MAX / 2)
        {
            a.append(b);
            self.leaves.remove(right);
            self.starts.remove(right);
        }
        item
    }

    /// Returns the leaf that has this rank, and the offset in it.
    fn locate(&self, rank: usize) -> (usize, usize) {
        let leaf = self.starts[1..].partition_point(|&start| start as usize <= rank);
        (leaf, rank - self.starts[leaf] as usize)
    }
}

const LEAF_LEN_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::hash::Rng;

    #[test]
    fn it_equals_a_sorted_vector_while_leaves_split_and_merge() {
        let (mut rng, mut ranking, mut model) = (Rng(1), Ranking::new(), Vec::new());
        for step in 0..6000 {
            if step < 3000 {
                let item = rng.next();
                ranking.insert(ranking.partition_point(|&other| other < item), item);
                model.insert(model.partition_point(|&other| other < item), item);
            } else {
                let rank = [0, model.len() - 1, rng.below(model.len())][step % 3];
                assert_eq!(ranking.remove(rank), model.remove(rank));
            }
            let start = rng.below(model.len() + 1);
            let ranks = start..model.len().min(start + rng.below(50));
            assert!(ranking.range(ranks.clone()).eq(&model[ranks]));
        }
    }
}
