//! A counted B-tree whose leaves are blocks and large elements.
//!
//! 1. Every node has at least one element, and knows its first key and the number of its elements.
//! 2. All leaves have the same depth.
//! 3. After a change, neighbouring blocks of one branch are merged if they fit in one. So blocks are about half full or
//!    more, and those that were filled from one end are full.
//!
//! Changes find their place by rank and compare no keys.

#![expect(clippy::indexing_slicing, reason = "callers pass ranks below the length")]

use std::borrow::Cow;
use std::ops::Range;

use super::Key;
use super::block::{Block, ELEMENT_BYTES_MAX, Records};

#[derive(Clone, Debug)]
pub(super) struct Node<K> {
    first: K,
    len: usize,
    content: Content<K>,
}

#[derive(Clone, Debug)]
enum Content<K> {
    Block(Block<K>),
    /// One element, whose key is `first`. It is never copied for a change of its neighbours or of its key.
    Large(Box<[u8]>),
    Branch(Vec<Node<K>>),
}

/// The elements of one leaf.
pub(super) enum Leaf<'a, K> {
    Block(Records<'a, K>),
    Large(K, &'a [u8]),
}

impl<K: Key> Node<K> {
    /// Returns a root, which is always a branch. It may be empty until the first insertion.
    pub(super) fn root(block: Block<K>) -> Self {
        Self::branch(if block.records().len() == 0 { Vec::new() } else { vec![Self::block(block)] })
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the leaf that has this rank, and the offset in it.
    pub(super) fn leaf_at(&self, rank: usize) -> (Leaf<'_, K>, usize) {
        match &self.content {
            Content::Block(block) => (Leaf::Block(block.records()), rank),
            Content::Large(element) => (Leaf::Large(self.first, element), rank),
            Content::Branch(children) => {
                let (index, offset) = locate(children, self.len, rank);
                children[index].leaf_at(offset)
            }
        }
    }

    /// Returns the leaf in which `key` belongs, and the rank of its first element.
    pub(super) fn leaf_for(&self, key: K) -> (Leaf<'_, K>, usize) {
        let Content::Branch(children) = &self.content else { return self.leaf_at(0) };
        let index = children[1..].partition_point(|child| child.first <= key);
        let (leaf, start) = children[index].leaf_for(key);
        (leaf, len_of(&children[..index]) + start)
    }

    /// Inserts an element below the root, and adds a level if the root overflows.
    pub(super) fn insert(&mut self, rank: usize, key: K, element: Cow<'_, [u8]>) {
        if let Some(upper) = self.insert_in_branch(rank, key, element) {
            let lower = std::mem::replace(self, Self::branch(Vec::new()));
            *self = Self::branch(vec![lower, upper]);
        }
    }

    /// Removes the elements with these ranks. At least one must be removed, and one must stay.
    pub(super) fn remove(&mut self, ranks: Range<usize>) {
        match &mut self.content {
            Content::Block(block) => *self = Self::block(block.spliced(ranks, None)),
            Content::Large(_) => unreachable!("a single element cannot be removed in part"),
            Content::Branch(children) => {
                let (index, offset) = locate(children, self.len, ranks.start);
                remove_from(children, index, offset..offset + ranks.len());
                merge_around(children, index);
                self.first = children[0].first;
                self.len -= ranks.len();
            }
        }
    }

    pub(super) fn set_key(&mut self, rank: usize, key: K) {
        match &mut self.content {
            Content::Block(block) => *block = block.with_key(rank, key),
            Content::Large(_) => {}
            Content::Branch(children) => {
                let (index, offset) = locate(children, self.len, rank);
                children[index].set_key(offset, key);
            }
        }
        if rank == 0 {
            self.first = key;
        }
    }

    /// Removes the levels below the root that have only one node. If just one block is left, takes it out.
    pub(super) fn collapse(&mut self) -> Option<Block<K>> {
        loop {
            let Content::Branch(children) = &mut self.content else { return None };
            match children.as_mut_slice() {
                [Self { content: Content::Block(block), .. }] => return Some(std::mem::replace(block, Block::empty())),
                [Self { content: Content::Branch(_), .. }] => *self = children.remove(0),
                _ => return None,
            }
        }
    }

    fn block(block: Block<K>) -> Self {
        let (first, _) = block.records().next().expect("a leaf is not empty");
        Self { first, len: block.records().len(), content: Content::Block(block) }
    }

    fn single(key: K, element: Cow<'_, [u8]>) -> Self {
        if element.len() <= ELEMENT_BYTES_MAX {
            Self::block(Block::join(Records::empty(), Some((key, &element)), Records::empty()))
        } else {
            Self { first: key, len: 1, content: Content::Large(element.into()) }
        }
    }

    fn branch(children: Vec<Self>) -> Self {
        let first = children.first().map_or(K::ORIGIN, |child| child.first);
        Self { first, len: len_of(&children), content: Content::Branch(children) }
    }

    /// Inserts an element. Returns the upper half of this branch if it had to be split.
    fn insert_in_branch(&mut self, rank: usize, key: K, element: Cow<'_, [u8]>) -> Option<Self> {
        let Content::Branch(children) = &mut self.content else { unreachable!("a leaf is changed by its parent") };
        if children.is_empty() {
            children.push(Self::single(key, element));
        } else {
            let (index, offset) = locate(children, self.len, rank);
            insert_into(children, index, offset, key, element);
        }
        self.first = children[0].first;
        self.len += 1;
        if children.len() <= CHILDREN_MAX {
            return None;
        }
        let upper = Self::branch(children.split_off(children.len() / 2));
        children.shrink_to_fit();
        self.len -= upper.len;
        Some(upper)
    }

    /// Moves the elements of `right` here if they fit, and returns whether they did.
    fn absorb(&mut self, right: &mut Self) -> bool {
        match (&mut self.content, &mut right.content) {
            (Content::Block(block), Content::Block(other)) => {
                let Some(merged) = block.merged(other) else { return false };
                *block = merged;
            }
            // The halves of a split must not merge again at the next removal.
            (Content::Branch(children), Content::Branch(others))
                if children.len() + others.len() <= CHILDREN_MAX / 2 =>
            {
                let seam = children.len();
                children.append(others);
                merge_around(children, seam);
            }
            _ => return false,
        }
        self.len += right.len;
        true
    }
}

/// Returns the child that has this rank out of `len`, and the offset in it. The rank `len` is the end of the last child.
/// The search begins at the nearer end.
fn locate<K>(children: &[Node<K>], len: usize, rank: usize) -> (usize, usize) {
    if rank < len / 2 {
        let mut index = 0;
        let mut offset = rank;
        while offset >= children[index].len {
            offset -= children[index].len;
            index += 1;
        }
        (index, offset)
    } else {
        let mut index = children.len() - 1;
        let mut start = len - children[index].len;
        while start > rank {
            index -= 1;
            start -= children[index].len;
        }
        (index, rank - start)
    }
}

/// Inserts an element at `offset` in the child at `index`.
fn insert_into<K: Key>(children: &mut Vec<Node<K>>, index: usize, offset: usize, key: K, element: Cow<'_, [u8]>) {
    let child = &mut children[index];
    match &child.content {
        Content::Branch(_) => {
            if let Some(upper) = child.insert_in_branch(offset, key, element) {
                children.insert(index + 1, upper);
            }
        }
        Content::Block(block) if block.has_capacity_for(&element) => {
            *child = Node::block(block.spliced(offset..offset, Some((key, &element))));
        }
        Content::Block(block) if 0 < offset && offset < child.len => {
            let (lower, upper) = block.records().split_at(offset);
            let lower = Node::block(Block::join(lower, None, Records::empty()));
            let upper = Node::block(Block::join(Records::empty(), None, upper));
            children.splice(index..=index, [lower, Node::single(key, element), upper]);
            merge_around(children, index + 1);
        }
        // At an end of a full leaf, the element begins a new one. So pushes leave full blocks behind.
        _ => {
            let index = if offset == 0 { index } else { index + 1 };
            children.insert(index, Node::single(key, element));
            merge_around(children, index);
        }
    }
}

/// Removes the elements with these offsets, which count from the child at `index` and may reach into later ones.
fn remove_from<K: Key>(children: &mut Vec<Node<K>>, mut index: usize, offsets: Range<usize>) {
    let mut left = offsets.len();
    if offsets.start > 0 {
        let count = left.min(children[index].len - offsets.start);
        children[index].remove(offsets.start..offsets.start + count);
        left -= count;
        index += 1;
    }
    let mut end = index;
    while left > 0 && left >= children[end].len {
        left -= children[end].len;
        end += 1;
    }
    children.drain(index..end);
    if left > 0 {
        children[index].remove(0..left);
    }
}

/// Merges what fits among the child at `index` and the two on either side of it.
fn merge_around<K: Key>(children: &mut Vec<Node<K>>, index: usize) {
    for right in (index.max(2) - 1..children.len().min(index + 3)).rev() {
        if let [lower, upper] = &mut children[right - 1..=right]
            && lower.absorb(upper)
        {
            children.remove(right);
        }
    }
}

fn len_of<K>(nodes: &[Node<K>]) -> usize {
    nodes.iter().map(|node| node.len).sum()
}

/// Three levels of branches hold two million short elements, and five hold two billion.
const CHILDREN_MAX: usize = 64;
