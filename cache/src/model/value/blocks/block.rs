//! A few short elements with their keys, in one allocation of exactly their size.
//!
//! The layout follows Redis' listpack: it can be read from both ends, and a short element costs two bytes besides
//! itself. It exists only in memory.
//!
//! ```text
//! block:     2 × number of records + 1, their payload, distance of the last key from the origin, record ...
//!        or  2 × number of records, record ...                if the block is regular
//! record:    2 × length + 1, distance from the previous key, element, size
//!        or  2 × length, element, size                        if that distance is one step
//! distance:  2 × steps                                        if it is a whole number of steps, and fits 64 bits
//!        or  2 × upper half + 1, lower half
//! ```
//!
//! Numbers are varints, and signed ones are zigzag encoded. The size counts the record's bytes before it, and is read
//! backwards. The key before the first record is the origin. An empty block has no bytes.
//!
//! A block is regular if each record has two bytes besides its element. Each distance is then one step, so the payload
//! and the last key follow from the number of records. A list of one block is like that, if its elements are short and
//! it has only been pushed to at its right end.

#![expect(clippy::indexing_slicing, reason = "only this file writes the bytes that it reads")]

use std::marker::PhantomData;
use std::ops::Range;

use super::Key;

/// A block never changes. A change builds a new one with [`Block::join`].
#[derive(Clone, Debug)]
pub(super) struct Block<K>(Box<[u8]>, PhantomData<K>);

/// Consecutive records of a block, and an iterator over them.
#[derive(Clone)]
pub(super) struct Records<'a, K> {
    bytes: &'a [u8],
    len: usize,
    /// The bytes of the elements.
    pub(super) payload: usize,
    /// The key from which the first record's distance counts.
    before: K,
    /// The key of the last record. It equals `before` if there is none.
    pub(super) last: K,
}

/// The encoded numbers of a block's header, or those on one side of an element.
#[derive(Default)]
struct Numbers {
    bytes: [u8; 32],
    len: usize,
}

impl<K: Key> Block<K> {
    pub(super) fn empty() -> Self {
        Self(Box::default(), PhantomData)
    }

    /// Builds a block of `left`, which must be the start of a block, `middle` and `right`. Of the existing records, only
    /// the first of `right` is encoded again.
    pub(super) fn join(left: Records<'_, K>, middle: Option<(K, &[u8])>, mut right: Records<'_, K>) -> Self {
        debug_assert!(left.before == K::ORIGIN);
        let len = left.len + usize::from(middle.is_some()) + right.len;
        if len == 0 {
            return Self::empty();
        }
        let before_right = middle.map_or(left.last, |(key, _)| key);
        let payload = left.payload + middle.map_or(0, |(_, element)| element.len()) + right.payload;
        let last = if right.len == 0 { before_right } else { right.last };

        let (middle_head, middle, middle_size) = encode(left.last, middle);
        let (next_head, next, next_size) = encode(before_right, right.next());
        let mut parts = [
            &[], // The header, which depends on the size of the other parts.
            left.bytes,
            middle_head.as_slice(),
            middle,
            middle_size.as_slice(),
            next_head.as_slice(),
            next,
            next_size.as_slice(),
            right.bytes,
        ];
        let is_regular = parts.iter().map(|part| part.len()).sum::<usize>() == payload + len * REGULAR_OVERHEAD;
        let mut header = Numbers::default();
        header.push((len as u128) << 1 | u128::from(!is_regular));
        if !is_regular {
            header.push(payload as u128);
            header.push_distance(K::ORIGIN, last);
        }
        parts[0] = header.as_slice();
        Self(parts.concat().into(), PhantomData)
    }

    pub(super) fn records(&self) -> Records<'_, K> {
        let mut bytes = &*self.0;
        if bytes.is_empty() {
            return Records::empty();
        }
        let head = take_number(&mut bytes) as usize;
        let len = head >> 1;
        let (payload, distance) = if head & 1 == 0 {
            (bytes.len() - len * REGULAR_OVERHEAD, len as u128 * K::STEP as u128)
        } else {
            (take_number(&mut bytes) as usize, take_distance::<K>(&mut bytes))
        };
        let last = K::from_number(K::ORIGIN.number().wrapping_add(distance));
        Records { bytes, len, payload, before: K::ORIGIN, last }
    }

    /// Returns a copy that has `new` in place of the records in `range`.
    pub(super) fn spliced(&self, range: Range<usize>, new: Option<(K, &[u8])>) -> Self {
        let (left, rest) = self.records().split_at(range.start);
        Self::join(left, new, rest.split_at(range.len()).1)
    }

    /// Returns a copy in which the record at `index` has another key.
    pub(super) fn with_key(&self, index: usize, key: K) -> Self {
        let (left, mut right) = self.records().split_at(index);
        let record = right.next().map(|(_, element)| (key, element));
        Self::join(left, record, right)
    }

    pub(super) fn has_capacity_for(&self, element: &[u8]) -> bool {
        element.len() <= ELEMENT_BYTES_MAX && self.records().len < LEN_MAX && self.0.len() + element.len() <= BYTES_MAX
    }

    /// Returns one block with the records of both, if they fit.
    pub(super) fn merged(&self, right: &Self) -> Option<Self> {
        let fits = self.0.len() + right.0.len() <= BYTES_MAX && self.records().len + right.records().len <= LEN_MAX;
        fits.then(|| Self::join(self.records(), None, right.records()))
    }
}

impl<K: Key> Records<'_, K> {
    pub(super) fn empty() -> Self {
        Self { bytes: &[], len: 0, payload: 0, before: K::ORIGIN, last: K::ORIGIN }
    }

    /// Returns the first `count` records and the others. It walks from the nearer end.
    pub(super) fn split_at(self, count: usize) -> (Self, Self) {
        let mut walked = self.clone();
        if count <= self.len / 2 {
            for _ in 0..count {
                walked.next();
            }
            let bytes = &self.bytes[..self.bytes.len() - walked.bytes.len()];
            (Self { bytes, len: count, payload: self.payload - walked.payload, last: walked.before, ..self }, walked)
        } else {
            for _ in count..self.len {
                walked.next_back();
            }
            let bytes = &self.bytes[walked.bytes.len()..];
            let payload = self.payload - walked.payload;
            let right = Self { bytes, len: self.len - count, payload, before: walked.last, ..self };
            (walked, right)
        }
    }
}

impl<'a, K: Key> Iterator for Records<'a, K> {
    type Item = (K, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        self.len = self.len.checked_sub(1)?;
        let (distance, element, size) = decode::<K>(self.bytes);
        self.bytes = &self.bytes[size + if size < 0x80 { 1 } else { 2 }..];
        self.payload -= element.len();
        self.before = K::from_number(self.before.number().wrapping_add(distance));
        Some((self.before, element))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl<K: Key> DoubleEndedIterator for Records<'_, K> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.len = self.len.checked_sub(1)?;
        let (rest, size) = match self.bytes {
            [rest @ .., size @ 0..0x80] => (rest, usize::from(*size)),
            [rest @ .., high, low] => (rest, usize::from(*high) << 7 | usize::from(low & 0x7f)),
            _ => unreachable!("a record ends with its size"),
        };
        let (rest, record) = rest.split_at(rest.len() - size);
        let (distance, element, _) = decode::<K>(record);
        let key = self.last;
        self.bytes = rest;
        self.payload -= element.len();
        self.last = K::from_number(key.number().wrapping_sub(distance));
        Some((key, element))
    }
}

impl<K: Key> ExactSizeIterator for Records<'_, K> {}

impl Numbers {
    fn push(&mut self, mut number: u128) {
        while number >= 0x80 {
            self.bytes[self.len] = number as u8 | 0x80;
            self.len += 1;
            number >>= 7;
        }
        self.bytes[self.len] = number as u8;
        self.len += 1;
    }

    /// The lower half is signed, so that a stream's step to the next millisecond is two small numbers.
    fn push_distance<K: Key>(&mut self, from: K, to: K) {
        let distance = to.number().wrapping_sub(from.number());
        let lower = distance as i64;
        let upper = distance.wrapping_sub(lower as u128) >> 64;
        if upper == 0 && lower % K::STEP == 0 {
            self.push(zigzag(lower / K::STEP) << 1);
        } else {
            self.push(upper << 1 | 1);
            self.push(zigzag(lower));
        }
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Returns the three parts of a record that follows the key `before`. Without a record, they are empty.
fn encode<K: Key>(before: K, record: Option<(K, &[u8])>) -> (Numbers, &[u8], Numbers) {
    let mut head = Numbers::default();
    let mut size = Numbers::default();
    let Some((key, element)) = record else { return (head, &[], size) };
    let has_distance = key.number().wrapping_sub(before.number()) != K::STEP as u128;
    head.push((element.len() as u128) << 1 | u128::from(has_distance));
    if has_distance {
        head.push_distance(before, key);
    }
    size.push((head.len + element.len()) as u128);
    size.bytes[..size.len].reverse();
    (head, element, size)
}

/// Returns the distance, the element and the size of the record with which `bytes` begin.
fn decode<K: Key>(bytes: &[u8]) -> (u128, &[u8], usize) {
    let mut rest = bytes;
    let head = take_number(&mut rest) as usize;
    let distance = if head & 1 == 0 { K::STEP as u128 } else { take_distance::<K>(&mut rest) };
    let len = head >> 1;
    (distance, &rest[..len], bytes.len() - rest.len() + len)
}

fn take_distance<K: Key>(bytes: &mut &[u8]) -> u128 {
    let first = take_number(bytes);
    if first & 1 == 0 {
        (unzigzag(first >> 1) * K::STEP) as u128
    } else {
        (first >> 1 << 64).wrapping_add(unzigzag(take_number(bytes)) as u128)
    }
}

fn take_number(bytes: &mut &[u8]) -> u128 {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[0];
        *bytes = &bytes[1..];
        number |= u128::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

fn zigzag(number: i64) -> u128 {
    ((number << 1) ^ (number >> 63)).cast_unsigned().into()
}

fn unzigzag(number: u128) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

/// A longer element is kept outside of blocks. The size of a record must fit a varint of two bytes.
pub(super) const ELEMENT_BYTES_MAX: usize = 1024;
/// The least that a record has besides its element: one byte each for the length and the size, and no distance.
const REGULAR_OVERHEAD: usize = 2;
/// Bounds the walk to a record.
const LEN_MAX: usize = 64;
/// Bounds what a change copies. It leaves space for the numbers of the last record within an allocation of 4 KiB.
const BYTES_MAX: usize = 4096 - 64;
