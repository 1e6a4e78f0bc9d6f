//! Redis' compact arrays: listpacks, the ziplists of Redis 6 and earlier, and sets of integers.
//!
//! Each is a string inside a payload, with its own encoding of elements. [`Packed`] reads all three. Only listpacks are
//! written, because the nodes of a stream have no other form.

use std::borrow::Cow;

use super::{Decoded, Decoder, Malformed, digits};

/// Where the elements of a collection come from.
#[derive(Clone, Copy)]
pub(crate) enum Packing {
    Listpack,
    /// Also accepts what Redis 8.8 and 8.10 write: after an element of exactly 2¹⁴ - 1, 2²¹ - 1 or 2²⁸ - 1 bytes, their
    /// trailer lacks its leading zero. Only an import uses it, because an old `RESTORE` in a log must keep its result.
    ListpackOfRedis88,
    Ziplist,
    Integers,
}

/// Reads the elements of one array in order.
#[derive(Clone)]
pub(super) struct Packed<'a> {
    input: Decoder<'a>,
    packing: Packing,
    /// The size of an element in a set of integers.
    width: u64,
}

#[derive(Default)]
pub(super) struct ListpackWriter {
    body: Vec<u8>,
    count: u16,
}

impl<'a> Packed<'a> {
    pub(super) fn open(bytes: &'a [u8], packing: Packing) -> Decoded<Self> {
        // The first four bytes are the size of the whole array, or in a set of integers that of an element.
        let first = u64::from(u32::from_le_bytes(*bytes.first_chunk().ok_or(Malformed)?));
        let framed = |header: usize| bytes.get(header..)?.strip_suffix(&[END]).filter(|_| first == bytes.len() as u64);
        let rest = match packing {
            Packing::Listpack | Packing::ListpackOfRedis88 => framed(6),
            Packing::Ziplist => framed(10),
            Packing::Integers => bytes.get(8..).filter(|_| matches!(first, 2 | 4 | 8)),
        };
        let rest = rest.ok_or(Malformed)?;
        // Elements are never compressed and do not depend on the version, so `capacity` and `version` are unused.
        Ok(Self { input: Decoder { rest, capacity: 0, version: 0 }, packing, width: first })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.input.is_empty()
    }

    pub(super) fn string(&mut self) -> Decoded<Cow<'a, [u8]>> {
        match self.packing {
            Packing::Listpack | Packing::ListpackOfRedis88 => self.input.listpack_element(self.packing),
            Packing::Ziplist => self.input.ziplist_element(),
            Packing::Integers => self.input.integer(self.width),
        }
    }

    pub(super) fn int(&mut self) -> Decoded<i64> {
        crate::parse_int(&self.string()?).ok_or(Malformed)
    }
}

impl<'a> Decoder<'a> {
    fn listpack_element(&mut self, packing: Packing) -> Decoded<Cow<'a, [u8]>> {
        let before = self.rest.len();
        let element = match self.byte()? {
            tag @ ..0x80 => digits(tag.into()),
            tag @ 0x80..0xc0 => self.bytes((tag & 0x3f).into())?.into(),
            tag @ 0xc0..0xe0 => digits((i16::from_be_bytes([tag, self.byte()?]) << 3 >> 3).into()),
            tag @ 0xe0..0xf0 => {
                let length = u16::from_be_bytes([tag & 0xf, self.byte()?]);
                self.bytes(length.into())?.into()
            }
            0xf0 => {
                let length = u32::from_le_bytes(self.array()?);
                self.bytes(length.into())?.into()
            }
            tag @ 0xf1..=0xf3 => self.integer((tag - 0xef).into())?,
            0xf4 => self.integer(8)?,
            _ => return Err(Malformed),
        };
        let size = before - self.rest.len();
        let is_short =
            matches!(packing, Packing::ListpackOfRedis88) && UNEVEN_LIMITS.contains(&size) && self.peek() == Ok(0x7f);
        self.bytes((trailer_bytes(size) - usize::from(is_short)) as u64)?;
        Ok(element)
    }

    fn ziplist_element(&mut self) -> Decoded<Cow<'a, [u8]>> {
        // Skip the size of the previous element.
        if self.byte()? == 0xfe {
            self.bytes(4)?;
        }
        if self.peek()? <= 0x80 {
            return self.string();
        }
        match self.byte()? {
            0xfe => self.integer(1),
            0xc0 => self.integer(2),
            0xf0 => self.integer(3),
            0xd0 => self.integer(4),
            0xe0 => self.integer(8),
            tag @ 0xf1..=0xfd => Ok(digits((tag - 0xf1).into())),
            _ => Err(Malformed),
        }
    }
}

impl ListpackWriter {
    pub(super) fn int(&mut self, value: u64) {
        if value < 0x80 { self.push(&[value as u8], &[]) } else { self.push(&[0xf4], &value.to_le_bytes()) }
    }

    pub(super) fn string(&mut self, string: &[u8]) {
        match (string.len() as u32).to_le_bytes() {
            [length @ ..0x40, 0, 0, 0] => self.push(&[0x80 | length], string),
            [a, b, c, d] => self.push(&[0xf0, a, b, c, d], string),
        }
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let size = (self.body.len() as u32 + 7).to_le_bytes();
        [size.as_slice(), &self.count.to_le_bytes(), &self.body, &[END]].concat()
    }

    /// Appends an element, and then its size for readers that go backwards.
    fn push(&mut self, head: &[u8], tail: &[u8]) {
        self.body.extend_from_slice(head);
        self.body.extend_from_slice(tail);
        let size = head.len() + tail.len();
        let last = trailer_bytes(size) - 1;
        self.body.extend((0..=last).map(|at| (size >> (7 * (last - at))) as u8 & 0x7f | u8::from(at > 0) << 7));
        // The highest count means "unknown".
        self.count = self.count.saturating_add(1);
    }
}

/// A listpack element ends with its own size, in groups of seven bits.
fn trailer_bytes(size: usize) -> usize {
    1 + [128].into_iter().chain(UNEVEN_LIMITS).filter(|limit| size >= *limit).count()
}

/// At these sizes, Redis' trailer is a byte longer than it needs to be.
const UNEVEN_LIMITS: [usize; 3] = [SHORT_TRAILER_ELEMENT_BYTES_MIN, 2_097_151, 268_435_455];
pub(super) const SHORT_TRAILER_ELEMENT_BYTES_MIN: usize = 16_383;
const END: u8 = 0xff;
