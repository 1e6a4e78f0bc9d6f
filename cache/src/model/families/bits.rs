//! Commands on the bits of a string. Bit 0 is the highest bit of the first byte, and bits beyond the end are 0.
//!
//! `GETBIT`, `SETBIT` and `BITFIELD` all read and write a [`Field`]. It computes in `i128`, so that no field of 64 bits
//! overflows at any offset.

use std::ops::Range;

use super::args::{Options, absolute, exactly, index_range, int, keyword, leading};
use super::common::limit_repeats;
use super::strings::write_at;
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::Entry;
use crate::model::number::parse_int;
use crate::model::resp::{BULK_BYTES_MAX, Writer};

/// An integer of up to 64 bits at any bit offset.
#[derive(Clone, Copy)]
struct Field {
    offset: usize,
    width: usize,
    signed: bool,
}

/// A subcommand of `BITFIELD`.
#[derive(Clone, Copy, PartialEq)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

/// What `BITFIELD` does with a value that does not fit its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

pub(crate) fn getbit(cx: &mut Context, args: Args) -> Result {
    let [key, offset] = exactly(args)?;
    cx.out.int(Field::bit(offset)?.read(cx.db.string(key)?.unwrap_or_default()));
    Ok(())
}

pub(crate) fn setbit(cx: &mut Context, args: Args) -> Result {
    let [key, offset, bit] = exactly(args)?;
    let field = Field::bit(offset)?;
    let Some(bit @ 0..=1) = parse_int(bit) else { return Err(Error::new("ERR bit is not an integer or out of range")) };
    cx.out.int(field.read(cx.db.string(key)?.unwrap_or_default()));
    field.write(cx, key, bit)
}

/// `BITCOUNT key [first last [BYTE | BIT]]`
pub(crate) fn bitcount(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    let (first, last) = match options.0 {
        [] => (0, -1),
        [first, last] | [first, last, _] => (int(first)?, int(last)?),
        _ => return Err(Error::SYNTAX),
    };
    let unit = unit(options.0.get(2))?;
    let string = cx.db.string(key)?.unwrap_or_default();
    // As in Redis, a reversed range of negative indexes is empty, even if both ends would be clamped to 0.
    let bits = if last < first && first < 0 { 0..0 } else { bit_range(first, last, unit, string) };
    // Count whole bytes, and then subtract the bits of the first and last that lie outside the range.
    let bytes = string.get(bits.start / 8..bits.end.div_ceil(8)).unwrap_or_default();
    let outside = (bits.start / 8 * 8..bits.start).chain(bits.end..bits.end.next_multiple_of(8));
    let ones: usize = bytes.iter().map(|byte| byte.count_ones() as usize).sum();
    cx.out.count(ones - outside.filter(|at| is_set(string, *at)).count());
    Ok(())
}

/// `BITPOS key bit [first [last [BYTE | BIT]]]`
pub(crate) fn bitpos(cx: &mut Context, args: Args) -> Result {
    let ([key, bit], Options(options)) = leading(args)?;
    let bit @ 0..=1 = int(bit)? else { return Err(Error::new("ERR The bit argument must be 1 or 0.")) };
    if options.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let index = |at: usize, default| options.get(at).map_or(Ok(default), |arg| int(arg));
    let first = index(0, 0)?;
    let unit = unit(options.get(2))?;
    let last = index(1, -1)?;
    // A missing key counts as all zeros: the first 0 is at position 0, and -1 says that there is no 1.
    let Some(string) = cx.db.string(key)? else { return cx.reply(|out| out.int(-bit)) };
    let bits = bit_range(first, last, unit, string);
    // Skip the bytes that have no such bit, and look only into the others.
    let bytes = string.iter().enumerate().take(bits.end.div_ceil(8)).skip(bits.start / 8);
    let candidates = bytes.filter(|(_, byte)| **byte != if bit == 1 { 0 } else { u8::MAX });
    let found = candidates
        .flat_map(|(at, _)| 8 * at..8 * at + 8)
        .find(|at| bits.contains(at) && is_set(string, *at) == (bit == 1));
    // Without an explicit end, the string counts as followed by zeros.
    let padding = (bit == 0 && options.len() < 2 && !bits.is_empty()).then_some(bits.end);
    cx.out.int(found.or(padding).map_or(-1, |at| at as i64));
    Ok(())
}

/// `BITOP AND | OR | XOR | NOT destination key [key ...]`
pub(crate) fn bitop(cx: &mut Context, args: Args) -> Result {
    let ([operator, destination], Options(keys)) = leading(args)?;
    let result = match &*keyword(operator) {
        b"and" => combine(cx, keys, u8::MAX, |a, b| a & b),
        b"or" => combine(cx, keys, 0, |a, b| a | b),
        b"xor" => combine(cx, keys, 0, |a, b| a ^ b),
        b"not" if keys.len() == 1 => combine(cx, keys, 0, |_, b| !b),
        b"not" => Err(Error::new("ERR BITOP NOT must be called with a single source key.")),
        _ => Err(Error::SYNTAX),
    }?;
    if result.is_empty() {
        cx.db.delete(destination);
    } else {
        cx.db.set(destination, &result, None);
    }
    cx.reply(|out| out.count(result.len()))
}

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset amount | OVERFLOW mode] ...`
pub(crate) fn bitfield(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    let steps = parse_steps(options)?;
    let end = steps.iter().filter(|(_, action, _)| *action != Action::Get).map(|(field, ..)| field.bytes().end).max();
    if end.is_some() && !cx.command.is_write {
        return Err(Error::new("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    // The string grows first, so that no step fails after another has written.
    let len = cx.db.string(key)?.unwrap_or_default().len();
    if let Some(end) = end.filter(|end| *end > len) {
        write_at(cx, key, end, b"")?;
    }

    cx.out.array(steps.len());
    for (field, action, overflow) in steps {
        let old = field.read(stored(cx.db.peek(key))?);
        let new = match action {
            Action::Get => None,
            Action::Set(value) if field.signed => field.fit(value.into(), overflow),
            Action::Set(value) => field.fit(value.cast_unsigned().into(), overflow),
            Action::Add(amount) => field.fit(i128::from(old) + i128::from(amount), overflow),
        };
        if let Some(new) = new {
            field.write(cx, key, new)?;
        }
        let reply = match action {
            Action::Get => Some(old),
            Action::Set(_) => new.and(Some(old)),
            Action::Add(_) => new,
        };
        cx.out.or_null(reply, Writer::int);
    }
    Ok(())
}

impl Field {
    fn bit(offset: &[u8]) -> Result<Self> {
        Ok(Self { offset: bit_offset(offset, 1)?, width: 1, signed: false })
    }

    /// Parses a type such as `i16`, and an offset. An offset with `#` counts fields instead of bits.
    fn parse(kind: &[u8], offset: &[u8]) -> Result<Self> {
        let (signed, width) = match kind.split_first().map(|(sign, digits)| (sign, parse_int(digits))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width as usize),
            Some((b'u', Some(width @ 1..=63))) => (false, width as usize),
            _ => return Err(INVALID_TYPE),
        };
        let (digits, step) = offset.strip_prefix(b"#").map_or((offset, 1), |digits| (digits, width));
        Ok(Self { offset: bit_offset(digits, step)?, width, signed })
    }

    fn bytes(self) -> Range<usize> {
        self.offset / 8..(self.offset + self.width).div_ceil(8)
    }

    /// Returns the field's bytes as one number, and how many of its bits follow the field.
    fn window(self, string: &[u8]) -> (i128, usize) {
        let window = self.bytes().fold(0, |window, at| window << 8 | i128::from(string.get(at).copied().unwrap_or(0)));
        (window, 8 * self.bytes().end - self.offset - self.width)
    }

    fn read(self, string: &[u8]) -> i64 {
        let (window, shift) = self.window(string);
        self.wrap(window >> shift)
    }

    /// Stores a value in the field. It skips a write that changes nothing, which must not fail a `WATCH`.
    fn write(self, cx: &mut Context, key: &[u8], value: i64) -> Result {
        let string = stored(cx.db.peek(key))?;
        let (window, shift) = self.window(string);
        let mask = ((1 << self.width) - 1) << shift;
        let changed = (window & !mask | i128::from(value) << shift & mask).to_be_bytes();
        let changed = changed.split_at(changed.len() - self.bytes().len()).1;
        if string.get(self.bytes()) == Some(changed) { Ok(()) } else { write_at(cx, key, self.bytes().start, changed) }
    }

    /// Returns the value to store, or `None` if it does not fit and the mode is `FAIL`.
    fn fit(self, value: i128, overflow: Overflow) -> Option<i64> {
        match overflow {
            Overflow::Wrap => Some(self.wrap(value)),
            Overflow::Saturate => Some(value.clamp(self.min(), self.min() + (1 << self.width) - 1) as i64),
            Overflow::Fail => Some(self.wrap(value)).filter(|wrapped| i128::from(*wrapped) == value),
        }
    }

    /// Reduces a value to the field's width.
    fn wrap(self, value: i128) -> i64 {
        (((value - self.min()) & ((1 << self.width) - 1)) + self.min()) as i64
    }

    fn min(self) -> i128 {
        if self.signed { -(1 << (self.width - 1)) } else { 0 }
    }
}

fn parse_steps(mut options: Options) -> Result<Vec<(Field, Action, Overflow)>> {
    let mut steps = Vec::new();
    let mut overflow = Overflow::Wrap;
    while let Some(name) = options.keyword() {
        match &*name {
            b"get" => steps.push((Field::parse(options.value()?, options.value()?)?, Action::Get, overflow)),
            name @ (b"set" | b"incrby") => {
                let [kind, offset, value] = exactly(options.values(3)?)?;
                let action = if name == b"set" { Action::Set } else { Action::Add };
                steps.push((Field::parse(kind, offset)?, action(int(value)?), overflow));
            }
            b"overflow" => match &*keyword(options.value()?) {
                b"wrap" => overflow = Overflow::Wrap,
                b"sat" => overflow = Overflow::Saturate,
                b"fail" => overflow = Overflow::Fail,
                _ => return Err(Error::new("ERR Invalid OVERFLOW type specified")),
            },
            _ => return Err(Error::SYNTAX),
        }
    }
    Ok(steps)
}

/// Combines the strings byte by byte, beginning with `start`. Shorter strings are padded with zeros.
fn combine(cx: &mut Context, keys: Args, start: u8, operator: impl Fn(u8, u8) -> u8) -> Result<Vec<u8>> {
    let strings = cx.db.entries(limit_repeats(keys)?).into_iter().map(stored).collect::<Result<Vec<_>>>()?;
    let lengths = || strings.iter().map(|string| string.len());
    let mut result = vec![start; lengths().max().unwrap_or(0)];
    // Padding with zeros has the same effect however many strings need it.
    for byte in result.iter_mut().skip(lengths().min().unwrap_or(0)) {
        *byte = operator(*byte, 0);
    }
    for string in strings {
        for (byte, other) in result.iter_mut().zip(string) {
            *byte = operator(*byte, *other);
        }
    }
    Ok(result)
}

/// Returns the entry's string, which is empty for a missing key.
fn stored(entry: Option<&Entry>) -> Result<&[u8]> {
    entry.map_or(Ok(b""), Entry::string)
}

fn is_set(string: &[u8], at: usize) -> bool {
    string.get(at / 8).is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0)
}

fn bit_offset(arg: &[u8], step: usize) -> Result<usize> {
    let offset = parse_int(arg).and_then(|count| usize::try_from(count).ok()?.checked_mul(step));
    offset
        .filter(|offset| offset / 8 < BULK_BYTES_MAX)
        .ok_or(Error::new("ERR bit offset is not an integer or out of range"))
}

/// Returns the number of bits for each index.
fn unit(arg: Option<&&[u8]>) -> Result<usize> {
    match arg.map(|arg| keyword(arg)).as_deref() {
        None | Some(b"byte") => Ok(8),
        Some(b"bit") => Ok(1),
        Some(_) => Err(Error::SYNTAX),
    }
}

/// Converts inclusive indexes to a range of bits. As in `GETRANGE`, an end before the beginning of the string counts as
/// 0.
fn bit_range(first: i64, last: i64, unit: usize, string: &[u8]) -> Range<usize> {
    let len = string.len() * 8 / unit;
    let range = index_range(first, absolute(last, len).max(0), len);
    range.start * unit..range.end * unit
}

const INVALID_TYPE: Error =
    Error::new("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.");
