//! Byte strings in the order of their keys, kept in blocks: the elements of a list, or the entries of a stream.
//!
//! A few short elements are packed: they are one block, and need no other allocation. More are the leaves of a tree.
//! The rank of an element is the number of those before it.
//!
//! ```text
//! packed:  [a b c]          tree:            branch
//!                                     ┌────────┼─────────┐
//!                                 [a b c]  large element  [e f]
//! ```
//!
//! 1. Where blocks begin depends on the history, so no method reveals it.
//! 2. Finding a rank or a key is O(log n). A change also copies a few blocks of about 4 KiB at most, and never a large
//!    element.

mod block;
mod tree;

use std::borrow::Cow;
use std::ops::{Bound, Range, RangeBounds};

use block::{Block, Records};
use tree::{Leaf, Node};

/// What orders the elements. A block stores the distances between keys, and the usual one takes no space.
pub(crate) trait Key: Copy + Ord {
    /// The key from which a block's first distance counts.
    const ORIGIN: Self;
    /// The usual distance between neighbours. It is positive.
    const STEP: i64;

    fn number(self) -> u128;
    fn from_number(number: u128) -> Self;
}

#[derive(Clone, Debug)]
pub(crate) struct Blocks<K>(Form<K>);

#[derive(Clone, Debug)]
enum Form<K> {
    Packed(Block<K>),
    Tree(Box<Tree<K>>),
}

#[derive(Clone, Debug)]
struct Tree<K> {
    root: Node<K>,
    /// The bytes of all elements.
    payload: usize,
}

/// Iterates over keys and elements, from both ends.
pub(crate) struct Iter<'a, K> {
    blocks: &'a Blocks<K>,
    front: Records<'a, K>,
    /// The ranks between `front` and `back`.
    ranks: Range<usize>,
    back: Records<'a, K>,
}

impl<K: Key> Blocks<K> {
    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(block) => block.records().len(),
            Form::Tree(tree) => tree.root.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes of all elements.
    pub(super) fn payload(&self) -> usize {
        match &self.0 {
            Form::Packed(block) => block.records().payload,
            Form::Tree(tree) => tree.payload,
        }
    }

    pub(crate) fn get(&self, key: &K) -> Option<&[u8]> {
        self.search(*key).1
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn iter(&self) -> Iter<'_, K> {
        self.slice(0..self.len())
    }

    pub(crate) fn keys(&self) -> impl DoubleEndedIterator<Item = K> + ExactSizeIterator {
        self.iter().map(|(key, _)| key)
    }

    /// The elements with keys in these bounds. There are none if the start lies after the end.
    pub(crate) fn range(&self, keys: impl RangeBounds<K>) -> Iter<'_, K> {
        let rank_after = |key: &K| {
            let (rank, element) = self.search(*key);
            rank + usize::from(element.is_some())
        };
        let start = match keys.start_bound() {
            Bound::Included(key) => self.search(*key).0,
            Bound::Excluded(key) => rank_after(key),
            Bound::Unbounded => 0,
        };
        let end = match keys.end_bound() {
            Bound::Included(key) => rank_after(key),
            Bound::Excluded(key) => self.search(*key).0,
            Bound::Unbounded => self.len(),
        };
        self.slice(start..end.max(start))
    }

    /// The elements with these ranks, which must exist.
    pub(super) fn slice(&self, ranks: Range<usize>) -> Iter<'_, K> {
        Iter { blocks: self, front: Records::empty(), ranks, back: Records::empty() }
    }

    /// Returns the number of lower keys, and the element with this key.
    pub(super) fn search(&self, key: K) -> (usize, Option<&[u8]>) {
        let (leaf, start) = match &self.0 {
            Form::Packed(block) => (Leaf::Block(block.records()), 0),
            Form::Tree(tree) => tree.root.leaf_for(key),
        };
        let len = if let Leaf::Block(records) = &leaf { records.len() } else { 1 };
        let next = match leaf {
            // Loading adds each key at the end, and need not walk there.
            Leaf::Block(records) if records.last < key => None,
            Leaf::Block(records) => records.enumerate().find(|(_, (other, _))| *other >= key),
            Leaf::Large(other, element) => (other >= key).then_some((0, (other, element))),
        };
        match next {
            Some((offset, (other, element))) => (start + offset, (other == key).then_some(element)),
            None => (start + len, None),
        }
    }

    /// Inserts an element before the one at `rank`. The key must lie between those of its neighbours.
    pub(super) fn insert(&mut self, rank: usize, key: K, element: Cow<'_, [u8]>) {
        match &mut self.0 {
            Form::Packed(block) if block.has_capacity_for(&element) => {
                *block = block.spliced(rank..rank, Some((key, &element)));
            }
            Form::Packed(block) => {
                let payload = block.records().payload + element.len();
                let mut root = Node::root(std::mem::replace(block, Block::empty()));
                root.insert(rank, key, element);
                self.0 = Form::Tree(Box::new(Tree { root, payload }));
            }
            Form::Tree(tree) => {
                tree.payload += element.len();
                tree.root.insert(rank, key, element);
            }
        }
    }

    /// Stores an element under `key`, in place of any other. Without an element, removes the key.
    pub(super) fn set(&mut self, key: K, element: Option<&[u8]>) {
        let (rank, old) = self.search(key);
        if old.is_some() {
            self.remove(rank..rank + 1);
        }
        if let Some(element) = element {
            self.insert(rank, key, element.into());
        }
    }

    /// Removes the elements with these ranks, which must exist.
    pub(super) fn remove(&mut self, ranks: Range<usize>) {
        if ranks.is_empty() {
            return;
        }
        if ranks.len() == self.len() {
            *self = Self::default();
            return;
        }
        let removed: usize = self.slice(ranks.clone()).map(|(_, element)| element.len()).sum();
        match &mut self.0 {
            Form::Packed(block) => *block = block.spliced(ranks, None),
            Form::Tree(tree) => {
                tree.payload -= removed;
                tree.root.remove(ranks);
                if let Some(block) = tree.root.collapse() {
                    self.0 = Form::Packed(block);
                }
            }
        }
    }

    /// Gives an element another key. The keys must ascend again before the next search for one.
    pub(super) fn set_key(&mut self, rank: usize, key: K) {
        match &mut self.0 {
            Form::Packed(block) => *block = block.with_key(rank, key),
            Form::Tree(tree) => tree.root.set_key(rank, key),
        }
    }

    fn leaf_at(&self, rank: usize) -> (Leaf<'_, K>, usize) {
        match &self.0 {
            Form::Packed(block) => (Leaf::Block(block.records()), rank),
            Form::Tree(tree) => tree.root.leaf_at(rank),
        }
    }
}

impl<K: Key> Default for Blocks<K> {
    fn default() -> Self {
        Self(Form::Packed(Block::empty()))
    }
}

impl<'a, K: Key> Iterator for Iter<'a, K> {
    type Item = (K, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(item) = self.front.next() {
            return Some(item);
        }
        let Some(rank) = self.ranks.next() else { return self.back.next() };
        let (mut records, offset) = match self.blocks.leaf_at(rank) {
            (Leaf::Block(records), offset) => (records, offset),
            (Leaf::Large(key, element), _) => return Some((key, element)),
        };
        records = records.split_at(offset).1;
        let item = records.next();
        let count = records.len().min(self.ranks.len());
        self.front = records.split_at(count).0;
        self.ranks.start += count;
        item
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.front.len() + self.ranks.len() + self.back.len();
        (len, Some(len))
    }
}

impl<K: Key> DoubleEndedIterator for Iter<'_, K> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if let Some(item) = self.back.next_back() {
            return Some(item);
        }
        let Some(rank) = self.ranks.next_back() else { return self.front.next_back() };
        let (mut records, offset) = match self.blocks.leaf_at(rank) {
            (Leaf::Block(records), offset) => (records, offset),
            (Leaf::Large(key, element), _) => return Some((key, element)),
        };
        records = records.split_at(offset + 1).0;
        let item = records.next_back();
        let count = offset.min(self.ranks.len());
        self.back = records.split_at(offset - count).1;
        self.ranks.end -= count;
        item
    }
}

impl<K: Key> ExactSizeIterator for Iter<'_, K> {}
