//! Parses arguments, with Redis' error for each way in which that can fail.
//!
//! A command takes its fixed arguments with [`exactly`] or [`leading`], and reads the rest from [`Options`]. Option
//! names are compared as [`Keyword`]s, which ignore case and need no allocation.

use std::ops::{Deref, Range, RangeInclusive};

use super::Args;
use crate::model::error::{Error, Result};
use crate::model::number::{parse_float, parse_int};

/// An argument in lower case, or empty if it is longer than any option name.
pub(crate) struct Keyword {
    bytes: [u8; 16],
    len: usize,
}

impl Deref for Keyword {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or_default()
    }
}

pub(crate) fn keyword(arg: &[u8]) -> Keyword {
    Keyword { bytes: std::array::from_fn(|at| arg.get(at).map_or(0, u8::to_ascii_lowercase)), len: arg.len() }
}

/// Arguments that are not consumed yet. Too few of them are a syntax error.
pub(super) struct Options<'a>(pub(super) Args<'a>);

impl<'a> Options<'a> {
    /// Takes the next argument as the name of an option.
    pub(super) fn keyword(&mut self) -> Option<Keyword> {
        self.value().ok().map(keyword)
    }

    pub(super) fn value(&mut self) -> Result<&'a [u8]> {
        self.0.split_off_first().copied().ok_or(Error::SYNTAX)
    }

    pub(super) fn values(&mut self, count: usize) -> Result<Args<'a>> {
        self.0.split_off(..count).ok_or(Error::SYNTAX)
    }

    /// Takes the offset and the count after `LIMIT`.
    pub(super) fn limit(&mut self) -> Result<(i64, i64)> {
        let offset = self.value()?;
        let count = self.value()?;
        Ok((int(offset)?, int(count)?))
    }
}

/// Requires exactly `N` arguments.
pub(super) fn exactly<const N: usize>(args: Args<'_>) -> Result<[&[u8]; N]> {
    args.try_into().map_err(|_| Error::SYNTAX)
}

/// Splits off the first `N` arguments.
pub(super) fn leading<const N: usize>(args: Args<'_>) -> Result<([&[u8]; N], Options<'_>)> {
    args.split_first_chunk().map(|(first, rest)| (*first, Options(rest))).ok_or(Error::SYNTAX)
}

/// Groups the arguments in twos, such as keys and values.
pub(super) fn pairs<'a>(args: Args<'a>, command: &str) -> Result<&'a [[&'a [u8]; 2]]> {
    if let (pairs, []) = args.as_chunks() { Ok(pairs) } else { Err(Error::arity(command)) }
}

pub(super) fn int(arg: &[u8]) -> Result<i64> {
    parse_int(arg).ok_or(Error::NOT_INTEGER)
}

pub(super) fn int_within(arg: &[u8], range: RangeInclusive<i64>) -> Result<i64> {
    let error = || format!("ERR value is out of range, value must between {} and {}", range.start(), range.end());
    Some(int(arg)?).filter(|value| range.contains(value)).ok_or_else(|| error().into())
}

/// Parses an integer of at least `min`. Every failure gets the text `error`.
pub(super) fn at_least(min: usize, arg: &[u8], error: &'static str) -> Result<usize> {
    parse_int(arg).and_then(|value| value.try_into().ok()).filter(|&value| value >= min).ok_or(Error::new(error))
}

/// Parses a limit for which 0 means none.
pub(super) fn upper_bound(arg: &[u8], error: &'static str) -> Result<usize> {
    at_least(0, arg, error).map(|limit| if limit == 0 { usize::MAX } else { limit })
}

/// Parses `key [count]`.
pub(super) fn key_and_count(args: Args<'_>) -> Result<(&[u8], Option<usize>)> {
    match args {
        [key] => Ok((key, None)),
        [key, count] => Ok((key, Some(at_least(0, count, "ERR value is out of range, must be positive")?))),
        _ => Err(Error::SYNTAX),
    }
}

/// Parses a timeout in seconds, and rounds it up to milliseconds.
pub(super) fn timeout_ms(arg: &[u8]) -> Result<u64> {
    let ms = (parse_float(arg).ok_or(Error::new("ERR timeout is not a float or out of range"))? * 1000.0).ceil();
    // Redis gives the same error for a timeout that is too large.
    if (0.0..i64::MAX as f64).contains(&ms) { Ok(ms as u64) } else { Err(Error::new("ERR timeout is negative")) }
}

/// Resolves an index that counts from the end if it is negative. The result may be out of bounds.
pub(super) fn absolute(index: i64, len: usize) -> i64 {
    if index < 0 { index + len as i64 } else { index }
}

/// Resolves inclusive indexes to a range within `0..len`.
pub(crate) fn index_range(first: i64, last: i64, len: usize) -> Range<usize> {
    let first = absolute(first, len).max(0);
    let last = absolute(last, len).min(len as i64 - 1);
    if first > last { 0..0 } else { first as usize..last as usize + 1 }
}
