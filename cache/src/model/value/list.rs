//! A list. Each element has a label, and labels ascend with gaps.
//!
//! Each element is saved as one *row* on disk. Rows are named by label, not by index, so an insert or removal in the
//! middle leaves the other rows alone.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::{Collection, Edit, Row};
use crate::model::error::FormatError;
use crate::model::hash::Hasher;

#[derive(Clone, Debug)]
pub(crate) struct List {
    elements: VecDeque<Element>,
    /// The bytes of all elements.
    payload: usize,
}

#[derive(Clone, Debug)]
struct Element {
    label: u64,
    bytes: Box<[u8]>,
}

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
    pub(super) fn new(_: Hasher) -> Self {
        Self { elements: VecDeque::new(), payload: 0 }
    }

    pub(crate) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.elements.range(range).map(|element| &*element.bytes)
    }

    /// The indexes of the elements that equal `wanted`, among the first `limit` from `side`.
    pub(crate) fn positions(&self, wanted: &[u8], side: Side, limit: usize) -> impl Iterator<Item = usize> {
        let candidates = side.walk(self.range(0..self.len()).enumerate()).take(limit);
        candidates.filter_map(move |(index, bytes)| (bytes == wanted).then_some(index))
    }

    fn search(&self, label: u64) -> Result<usize, usize> {
        self.elements.binary_search_by_key(&label, |element| element.label)
    }

    /// Inserts elements with new labels, which must ascend.
    fn add_all(&mut self, mut added: Vec<Element>) {
        self.payload += added.iter().map(|element| element.bytes.len()).sum::<usize>();
        let first_label = self.label(0).unwrap_or(0);
        let others = added.split_off(added.partition_point(|element| element.label < first_label));
        for element in added.into_iter().rev() {
            self.elements.push_front(element);
        }

        let Some(first) = others.first() else { return };
        let (Ok(index) | Err(index)) = self.search(first.label);
        let mut following = self.elements.split_off(index);
        for element in others {
            while let Some(earlier) = following.pop_front_if(|old| old.label < element.label) {
                self.elements.push_back(earlier);
            }
            self.elements.push_back(element);
        }
        self.elements.append(&mut following);
    }

    fn label(&self, index: usize) -> Option<u64> {
        self.elements.get(index).map(|element| element.label)
    }

    /// Frees one element with each step.
    pub(super) fn into_steps(self) -> impl Iterator<Item = ()> {
        self.elements.into_iter().map(drop)
    }
}

impl Edit<'_, List> {
    pub(crate) fn push(&mut self, side: Side, bytes: &[u8]) {
        self.insert(side.outermost(0, self.len()).start, bytes);
    }

    /// Inserts an element before the one at `index`, with a label between those of its neighbours.
    pub(crate) fn insert(&mut self, index: usize, bytes: &[u8]) {
        let label = match (index.checked_sub(1).and_then(|before| self.label(before)), self.label(index)) {
            (None, None) => FIRST_LABEL,
            (None, Some(after)) => after - GAP,
            (Some(before), None) => before + GAP,
            (Some(before), Some(_)) => self.make_gap(before, index),
        };
        let element = Element { label, bytes: bytes.into() };
        self.changes.put(|| element.row());
        self.value.payload += bytes.len();
        self.value.elements.insert(index, element);
    }

    pub(crate) fn replace(&mut self, index: usize, bytes: &[u8]) {
        let Some(element) = self.value.elements.get_mut(index) else { return };
        self.value.payload = self.value.payload - element.bytes.len() + bytes.len();
        element.bytes = bytes.into();
        self.changes.put(|| element.row());
    }

    pub(crate) fn remove_range(&mut self, range: Range<usize>) {
        for element in self.value.elements.drain(range) {
            self.value.payload -= element.bytes.len();
            self.changes.delete(&element.label.to_be_bytes());
        }
        let len = self.len();
        if len * 4 + 8 < self.elements.capacity() {
            self.value.elements.shrink_to(len * 2);
        }
    }

    /// Removes the elements at `indexes`, which must ascend.
    pub(crate) fn remove_all(&mut self, indexes: &[usize]) {
        let Some(&first) = indexes.first() else { return };
        // Move the elements in between to the front, so that those to remove end up in one range.
        let mut end_of_kept = first;
        for kept in indexes.array_windows().flat_map(|&[a, b]| a + 1..b) {
            self.value.elements.swap(end_of_kept, kept);
            end_of_kept += 1;
        }
        self.remove_range(end_of_kept..end_of_kept + indexes.len());
    }

    /// Returns a free label between `before` and the element at `index`. Spreads out the fewest n following elements
    /// whose labels span more than n², which is O(log n) amortized (Dietz and Sleator, 1987, section 2).
    fn make_gap(&mut self, before: u64, index: usize) -> u64 {
        let mut moved = 0;
        let step = loop {
            // No label follows the end of the list, so there is room for the usual gap.
            let Some(bound) = self.label(index + moved) else { break GAP };
            let step = (bound - before) / (moved as u64 + 2);
            if step > moved as u64 {
                break step;
            }
            moved += 1;
        };
        // All old rows go first: a new label may equal another element's old one.
        for element in self.value.elements.range(index..index + moved) {
            self.changes.delete(&element.label.to_be_bytes());
        }
        // The new element gets `before + step`, so the moved ones begin two steps after `before`.
        for (element, steps) in self.value.elements.range_mut(index..index + moved).zip(2..) {
            element.label = before + steps * step;
            self.changes.put(|| element.row());
        }
        before + step
    }
}

impl Element {
    fn row(&self) -> Row {
        Row { name: self.label.to_be_bytes().to_vec(), value: Some(self.bytes.to_vec()) }
    }
}

impl Collection for List {
    fn len(&self) -> usize {
        self.elements.len()
    }

    fn bytes(&self) -> usize {
        self.payload + self.len() * ELEMENT_OVERHEAD
    }

    fn encoding(&self) -> &'static str {
        "quicklist"
    }

    fn rows(&self, visit: &mut dyn FnMut(Row)) {
        for element in &self.elements {
            visit(element.row());
        }
    }

    fn load(&mut self, name: &[u8], value: &[u8]) -> Result<(), FormatError> {
        let label = u64::from_be_bytes(name.try_into().map_err(|_| FormatError::ELEMENT)?);
        if self.elements.back().is_some_and(|last| last.label >= label) {
            return Err(FormatError::ELEMENT);
        }
        self.payload += value.len();
        self.elements.push_back(Element { label, bytes: value.into() });
        Ok(())
    }

    fn page(&self, from: &[u8], take: &mut dyn FnMut(Row) -> bool) -> Option<Vec<u8>> {
        let (Ok(start) | Err(start)) = self.search(from.try_into().map_or(0, u64::from_be_bytes));
        let mut rest = self.elements.range(start..);
        rest.find(|element| !take(element.row()))?;
        rest.next().map(|element| element.label.to_be_bytes().into())
    }

    /// Changes at the ends cost only themselves. Those in the middle share one pass over the list.
    fn merge(&mut self, rows: Vec<Row>) -> Result<Vec<Row>, FormatError> {
        let mut changes = BTreeMap::new();
        for Row { name, value } in &rows {
            let label = name.as_slice().try_into().map_err(|_| FormatError::ELEMENT)?;
            changes.insert(u64::from_be_bytes(label), value.as_deref());
        }

        let mut removed = Vec::new();
        let mut added = Vec::new();
        for (label, bytes) in changes {
            match (self.search(label), bytes) {
                (Ok(index), Some(bytes)) => Edit::unrecorded(self).replace(index, bytes),
                (Ok(index), None) => removed.push(index),
                (Err(_), Some(bytes)) => added.push(Element { label, bytes: bytes.into() }),
                (Err(_), None) => {}
            }
        }
        let leading = removed.iter().zip(0..).take_while(|(index, count)| **index == *count).count();
        Edit::unrecorded(self).remove_all(&removed.split_off(leading));
        Edit::unrecorded(self).remove_range(0..leading);
        self.add_all(added);
        Ok(rows)
    }
}

const FIRST_LABEL: u64 = 1 << 63;
/// The distance between the labels of pushed elements. It leaves room for 2⁵¹ pushes at either end: 70 years at a
/// million per second, if the list is never empty.
const GAP: u64 = 1 << 12;
const ELEMENT_OVERHEAD: usize = 40;
