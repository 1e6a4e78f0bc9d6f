//! A list. Each element has a label, and labels ascend with gaps.
//!
//! Each element is saved as one row on disk. Rows are named by label, not by index, so an insert or removal in the
//! middle leaves the other rows alone.

use std::ops::Range;

use super::blocks::{Blocks, Key};
use super::{Collection, Edit, Row};
use crate::model::error::FormatError;
use crate::model::hash::Hasher;

#[derive(Clone, Debug)]
pub(crate) struct List {
    elements: Blocks<Label>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Label(u64);

/// An end of a list or a sorted set. The left end has index 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Left,
    Right,
}

impl Side {
    /// The indexes of the outermost `count` elements out of `len`.
    pub(crate) fn outermost(self, count: usize, len: usize) -> Range<usize> {
        match self {
            Self::Left => 0..count.min(len),
            Self::Right => len.saturating_sub(count)..len,
        }
    }

    /// Iterates from this end.
    pub(crate) fn walk<I: DoubleEndedIterator>(self, mut items: I) -> impl Iterator<Item = I::Item> {
        std::iter::from_fn(move || if self == Self::Left { items.next() } else { items.next_back() })
    }
}

impl List {
    pub(super) fn new() -> Self {
        Self { elements: Blocks::default() }
    }

    pub(crate) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.elements.slice(range).map(|(_, bytes)| bytes)
    }

    /// The indexes of the elements that equal `wanted`, among the first `limit` from `side`.
    pub(crate) fn positions(&self, wanted: &[u8], side: Side, limit: usize) -> impl Iterator<Item = usize> {
        let candidates = side.walk(self.range(0..self.len()).enumerate()).take(limit);
        candidates.filter_map(move |(index, bytes)| (bytes == wanted).then_some(index))
    }

    fn label(&self, index: usize) -> Option<u64> {
        self.elements.slice(index..self.len().min(index + 1)).next().map(|(label, _)| label.0)
    }
}

impl Edit<'_, List> {
    pub(crate) fn push(&mut self, side: Side, bytes: &[u8]) {
        self.insert(side.outermost(0, self.len()).start, bytes);
    }

    /// Inserts an element before the one at `index`, with a label between those of its neighbours.
    pub(crate) fn insert(&mut self, index: usize, bytes: &[u8]) {
        let label = Label(match (index.checked_sub(1).and_then(|before| self.label(before)), self.label(index)) {
            (None, None) => FIRST_LABEL,
            (None, Some(after)) => after - GAP,
            (Some(before), None) => before + GAP,
            (Some(before), Some(_)) => self.make_gap(before, index),
        });
        self.changes.keep_missing(&label.name());
        self.changes.put(|| label.row(bytes));
        self.value.elements.insert(index, label, bytes.into());
    }

    pub(crate) fn replace(&mut self, index: usize, bytes: &[u8]) {
        let Some((label, old)) = self.value.elements.slice(index..self.len().min(index + 1)).next() else { return };
        self.changes.keep(|| label.row(old));
        self.changes.put(|| label.row(bytes));
        self.value.elements.set(label, Some(bytes));
    }

    pub(crate) fn remove_range(&mut self, range: Range<usize>) {
        for (label, bytes) in self.value.elements.slice(range.clone()) {
            self.changes.keep(|| label.row(bytes));
            self.changes.delete(&label.name());
        }
        self.value.elements.remove(range);
    }

    /// Removes the elements at `indexes`, which must ascend.
    pub(crate) fn remove_all(&mut self, indexes: &[usize]) {
        // Later runs go first, so that the indexes of earlier ones stay right.
        for run in indexes.chunk_by(|a, b| a + 1 == *b).rev() {
            let first = *run.first().expect("a run is not empty");
            self.remove_range(first..first + run.len());
        }
    }

    /// Returns a free label between `before` and the element at `index`. Spreads out the fewest n following elements
    /// whose labels span more than n², which is O(log n) amortized (Dietz and Sleator, 1987, section 2).
    fn make_gap(&mut self, before: u64, index: usize) -> u64 {
        let mut following = self.elements.slice(index..self.len());
        let mut moved = 0;
        let step = loop {
            // No label follows the end of the list, so there is space for the usual gap.
            let Some((Label(bound), _)) = following.next() else { break GAP };
            let step = (bound - before) / (moved as u64 + 2);
            if step > moved as u64 {
                break step;
            }
            moved += 1;
        };
        let moved = index..index + moved;
        // All old rows are deleted first: a new label may equal another element's old one.
        for (label, bytes) in self.value.elements.slice(moved.clone()) {
            self.changes.keep(|| label.row(bytes));
            self.changes.delete(&label.name());
        }
        // The new element gets `before + step`, so the moved ones begin two steps after `before`.
        for (index, steps) in moved.clone().zip(2..) {
            self.value.elements.set_key(index, Label(before + steps * step));
        }
        for (label, bytes) in self.value.elements.slice(moved) {
            self.changes.keep_missing(&label.name());
            self.changes.put(|| label.row(bytes));
        }
        before + step
    }
}

impl Label {
    fn parse(name: &[u8]) -> Result<Self, FormatError> {
        name.try_into().map(u64::from_be_bytes).map(Self).map_err(|_| FormatError::ELEMENT)
    }

    fn name(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }

    fn row(self, bytes: &[u8]) -> Row {
        Row { name: self.name().into(), value: Some(bytes.to_vec()) }
    }
}

impl Key for Label {
    const ORIGIN: Self = Self(FIRST_LABEL - GAP);
    const STEP: i64 = GAP as i64;

    fn number(self) -> u128 {
        self.0.into()
    }

    fn from_number(number: u128) -> Self {
        Self(number as u64)
    }
}

impl Collection for List {
    fn len(&self) -> usize {
        self.elements.len()
    }

    fn bytes(&self) -> usize {
        self.elements.payload() + self.len() * ELEMENT_OVERHEAD
    }

    fn expanded_bytes(&self) -> usize {
        self.elements.payload() + self.len() * ROW_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        "quicklist"
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for (label, bytes) in self.elements.iter() {
            visit(label.row(bytes));
        }
    }

    fn load(&mut self, name: &[u8], value: &[u8], _: Hasher) -> Result<(), FormatError> {
        let label = Label::parse(name)?;
        if self.elements.keys().next_back().is_some_and(|last| last >= label) {
            return Err(FormatError::ELEMENT);
        }
        self.elements.insert(self.len(), label, value.into());
        Ok(())
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        let mut rest = self.elements.range(Label::parse(from).unwrap_or(Label(0))..);
        rest.find(|(label, bytes)| !take(label.row(bytes)))?;
        rest.next().map(|(label, _)| label.name().into())
    }

    fn merge(&mut self, rows: Vec<Row>, _: Hasher) -> Result<Vec<Row>, FormatError> {
        for Row { name, value } in &rows {
            self.elements.set(Label::parse(name)?, value.as_deref());
        }
        Ok(rows)
    }
}

const FIRST_LABEL: u64 = 1 << 63;
/// The distance between the labels of pushed elements. It leaves space for 2⁵¹ pushes at either end: 70 years at a
/// million per second, if the list is never empty.
const GAP: u64 = 1 << 12;
/// The memory of an element besides its bytes: two bytes in its block, and its share of the tree.
const ELEMENT_OVERHEAD: usize = 3;
/// The size of a row besides the element.
const ROW_OVERHEAD: usize = 40;
const _: () = assert!(size_of::<List>() <= 16);
