//! The packed form of a small hash, set or sorted set: all elements in one allocation, as in Redis' listpack.
//!
//! ```text
//! block     length, counter if it is not 0, element, element, ...
//! length    1 byte: the number of elements, plus `HAS_COUNTER`
//! element   numbers and strings, as its type chooses
//! number    1 to 10 bytes with 7 bits each, lowest first. The high bit says that another byte follows
//! string    a number, and that many bytes
//! ```
//!
//! A search reads the block from its start, and a change copies it. The limits in [`fits`] bound both. A block is never
//! saved or sent. Its length counts towards the memory limit and enters the digest, so replicas must agree on the layout.
//!
//! 1. The elements are in the order of [`Element::precedes`], and their names differ.
//! 2. The allocation has no spare space.

#![expect(clippy::indexing_slicing, reason = "only this file writes a block, so its lengths are right")]

use std::iter;
use std::ops::Range;

use super::Row;
use crate::model::table::Item;

#[derive(Clone, Debug, Default)]
pub(crate) struct Packed {
    /// Empty in a new collection.
    block: Box<[u8]>,
}

/// An element that is borrowed from a collection in either form.
pub(crate) trait Element<'a>: Copy + 'a {
    /// What the table of the large form holds.
    type Stored: Item + 'a;

    fn of(stored: &'a Self::Stored) -> Self;
    fn read(reader: &mut Reader<'a>) -> Self;
    fn write(self, writer: &mut Writer);
    fn name(self) -> &'a [u8];
    fn row(self) -> Row;

    /// The bytes that count towards the limit of the packed form.
    fn payload(self) -> usize {
        self.name().len()
    }

    /// The order in the packed form.
    fn precedes(self, other: Self) -> bool {
        self.name() < other.name()
    }
}

/// The part of a block that has not been read yet.
pub(crate) struct Reader<'a>(&'a [u8]);

/// Collects numbers and strings for a block.
pub(crate) struct Writer(Vec<u8>);

/// Whether this many elements with this [`Element::payload`] in all are packed.
pub(super) fn fits(len: usize, payload: usize) -> bool {
    len <= LEN_MAX && payload <= PAYLOAD_MAX
}

impl Packed {
    /// Packs elements that [fit](fits). They can come in any order.
    pub(super) fn of<'a, E: Element<'a>>(elements: impl Iterator<Item = E>, counter: u64) -> Self {
        let mut elements: Vec<_> = elements.collect();
        elements.sort_unstable_by(|a, b| b.precedes(*a).cmp(&a.precedes(*b)));
        let mut writer = Writer::header(elements.len(), counter);
        for element in elements {
            element.write(&mut writer);
        }
        Self { block: writer.0.as_slice().into() }
    }

    pub(super) fn len(&self) -> usize {
        self.block.first().map_or(0, |first| usize::from(first & !HAS_COUNTER))
    }

    /// A number that the collection keeps alongside its elements.
    pub(super) fn counter(&self) -> u64 {
        self.open().0
    }

    pub(super) fn set_counter(&mut self, counter: u64) {
        self.block = [Writer::header(self.len(), counter).0.as_slice(), self.body()].concat().into();
    }

    /// An estimate of the allocation. It leaves out the counter, which is in no element's row.
    pub(super) fn bytes(&self) -> usize {
        (1 + self.body().len()).next_multiple_of(16)
    }

    pub(super) fn iter<'a, E: Element<'a>>(&'a self) -> impl Iterator<Item = E> {
        self.spans().map(|(element, _)| element)
    }

    pub(super) fn get<'a, E: Element<'a>>(&'a self, name: &[u8]) -> Option<E> {
        self.iter::<E>().find(|element| element.name() == name)
    }

    pub(super) fn position<'a, E: Element<'a>>(&'a self, name: &[u8]) -> Option<usize> {
        self.iter::<E>().position(|element| element.name() == name)
    }

    /// Returns a copy that has `new` in place of any element with its name, or `None` if that does not [fit](fits).
    pub(super) fn with<'a, E: Element<'a>>(&'a self, new: E, counter: u64) -> Option<Self> {
        let mut old = 0..0;
        let mut place = 0;
        let mut len = 1;
        let mut payload = new.payload();
        for (element, span) in self.spans::<E>() {
            if element.name() == new.name() {
                old = span;
                continue;
            }
            len += 1;
            payload += element.payload();
            if element.precedes(new) {
                place = span.end;
            }
        }
        if !fits(len, payload) {
            return None;
        }

        let mut writer = Writer::header(len, counter);
        let header_len = writer.0.len();
        new.write(&mut writer);
        let (header, new) = writer.0.split_at(header_len);
        let body = self.body();
        let parts = if place <= old.start {
            [header, &body[..place], new, &body[place..old.start], &body[old.end..]]
        } else {
            [header, &body[..old.start], &body[old.end..place], new, &body[place..]]
        };
        Some(Self { block: parts.concat().into() })
    }

    /// Returns a copy without the elements at these positions.
    pub(super) fn without<'a, E: Element<'a>>(&'a self, positions: Range<usize>) -> Self {
        let body = self.body();
        let offset = |position| self.spans::<E>().nth(position).map_or(body.len(), |(_, span)| span.start);
        let header = Writer::header(self.len() - positions.len(), self.counter());
        let parts = [header.0.as_slice(), &body[..offset(positions.start)], &body[offset(positions.end)..]];
        Self { block: parts.concat().into() }
    }

    /// Iterates over the elements with their places in the [body](Self::body).
    fn spans<'a, E: Element<'a>>(&'a self) -> impl Iterator<Item = (E, Range<usize>)> {
        let body = self.body();
        let mut reader = Reader(body);
        iter::from_fn(move || {
            let start = body.len() - reader.0.len();
            let element = (start < body.len()).then(|| E::read(&mut reader))?;
            Some((element, start..body.len() - reader.0.len()))
        })
    }

    /// The bytes of all elements.
    fn body(&self) -> &[u8] {
        self.open().1
    }

    /// Returns the counter and the body.
    fn open(&self) -> (u64, &[u8]) {
        let Some((first, rest)) = self.block.split_first() else { return (0, &[]) };
        let mut reader = Reader(rest);
        let counter = if first & HAS_COUNTER == 0 { 0 } else { reader.number() };
        (counter, reader.0)
    }
}

impl<'a> Reader<'a> {
    #[inline]
    pub(super) fn number(&mut self) -> u64 {
        let mut number = 0;
        let mut shift = 0;
        loop {
            let byte = self.0[0];
            self.0 = &self.0[1..];
            number |= u64::from(byte & !CONTINUES) << shift;
            if byte & CONTINUES == 0 {
                return number;
            }
            shift += 7;
        }
    }

    #[inline]
    pub(super) fn string(&mut self) -> &'a [u8] {
        let len = self.number() as usize;
        let (string, rest) = self.0.split_at(len);
        self.0 = rest;
        string
    }
}

impl Writer {
    fn header(len: usize, counter: u64) -> Self {
        // This is space for a short element too.
        let mut writer = Self(Vec::with_capacity(64));
        if counter == 0 {
            writer.0.push(len as u8);
        } else {
            writer.0.push(len as u8 | HAS_COUNTER);
            writer.number(counter);
        }
        writer
    }

    pub(super) fn number(&mut self, mut number: u64) {
        while number >= u64::from(CONTINUES) {
            self.0.push(number as u8 | CONTINUES);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    pub(super) fn string(&mut self, string: &[u8]) {
        self.number(string.len() as u64);
        self.0.extend_from_slice(string);
    }
}

/// Half of Redis' limit for a sorted set. A collection that hovers at the limit changes its form with every write.
const LEN_MAX: usize = 64;
const PAYLOAD_MAX: usize = 4096;
const HAS_COUNTER: u8 = 0x80;
const CONTINUES: u8 = 0x80;
const _: () = assert!(LEN_MAX < HAS_COUNTER as usize);
