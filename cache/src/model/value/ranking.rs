//! A sorted sequence with access by rank: a counted B-tree of two levels.
//!
//! A sorted set keeps its members here. The caller finds the rank at which an item belongs, so this file compares nothing.
//!
//! Searches and changes are O(log n). Only a split or a merge of leaves counts all leaves again, which happens about once
//! in hundreds of changes.

#![expect(clippy::indexing_slicing, reason = "callers pass ranks below the length")]

use std::ops::Range;

#[derive(Clone, Debug)]
pub(super) struct Ranking<T> {
    /// The items in order. A leaf is empty only if it is the only one.
    leaves: Vec<Vec<T>>,
    lengths: Lengths,
}

/// The lengths of the leaves, as a binary indexed tree (Fenwick, 1994). The element at `i` is the sum for the leaves
/// from `i & (i + 1)` to `i`.
#[derive(Clone, Debug)]
struct Lengths(Vec<u32>);

impl<T> Ranking<T> {
    pub(super) fn new() -> Self {
        Self { leaves: vec![Vec::new()], lengths: Lengths(vec![0]) }
    }

    /// Returns the rank of the first item for which `is_before` is false.
    pub(super) fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let leaf = self.leaves[1..].partition_point(|leaf| is_before(&leaf[0]));
        self.lengths.before(leaf) + self.leaves[leaf].partition_point(is_before)
    }

    pub(super) fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = &T> {
        let (first, start) = self.lengths.locate(ranks.start);
        let (last, end) = self.lengths.locate(ranks.end);
        (first..=last).flat_map(move |leaf| {
            let items = if leaf == last { &self.leaves[leaf][..end] } else { &self.leaves[leaf] };
            if leaf == first { &items[start..] } else { items }
        })
    }

    pub(super) fn insert(&mut self, rank: usize, item: T) {
        let (leaf, offset) = self.lengths.locate(rank);
        self.leaves[leaf].insert(offset, item);
        self.lengths.add(leaf, 1);
        if self.leaves[leaf].len() >= LEAF_LEN_MAX {
            let upper = self.leaves[leaf].split_off(LEAF_LEN_MAX / 2);
            self.leaves.insert(leaf + 1, upper);
            self.lengths = Lengths::of(&self.leaves);
        }
    }

    pub(super) fn remove(&mut self, rank: usize) -> T {
        let (leaf, offset) = self.lengths.locate(rank);
        let item = self.leaves[leaf].remove(offset);
        self.lengths.add(leaf, -1);
        // Merge the leaf with its left neighbour, or the first leaf with the second, if one is empty or both are small.
        let right = leaf.max(1);
        if let Some([a, b]) = self.leaves.get_mut(right - 1..=right)
            && (a.is_empty() || b.is_empty() || a.len() + b.len() < LEAF_LEN_MAX / 2)
        {
            a.append(b);
            self.leaves.remove(right);
            self.lengths = Lengths::of(&self.leaves);
        }
        item
    }
}

impl Lengths {
    fn of<T>(leaves: &[Vec<T>]) -> Self {
        let mut sums: Vec<u32> = leaves.iter().map(|leaf| leaf.len() as u32).collect();
        for index in 0..sums.len() {
            let parent = index | (index + 1);
            if parent < sums.len() {
                sums[parent] += sums[index];
            }
        }
        Self(sums)
    }

    fn add(&mut self, leaf: usize, change: i32) {
        let mut index = leaf;
        while let Some(sum) = self.0.get_mut(index) {
            *sum = sum.wrapping_add_signed(change);
            index |= index + 1;
        }
    }

    /// The number of items before this leaf.
    fn before(&self, leaf: usize) -> usize {
        let mut total = 0;
        let mut end = leaf;
        while end > 0 {
            total += self.0[end - 1] as usize;
            end &= end - 1;
        }
        total
    }

    /// Returns the leaf that has this rank, and the offset in it. The rank after the last item is in the last leaf.
    fn locate(&self, rank: usize) -> (usize, usize) {
        let mut leaf = 0;
        let mut offset = rank;
        for bit in (0..=self.0.len().ilog2()).rev() {
            let further = leaf + (1 << bit);
            if further < self.0.len() && self.0[further - 1] as usize <= offset {
                offset -= self.0[further - 1] as usize;
                leaf = further;
            }
        }
        (leaf, offset)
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
