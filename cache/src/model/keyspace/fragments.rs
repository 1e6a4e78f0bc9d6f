//! The rows of a long string, so that a small change to it writes little.
//!
//! The row of a long string's key has only its length, version and deadline. The bytes are in further rows, its
//! fragments:
//!
//! | the string | fragments | a flush writes |
//! |---|---|---|
//! | as it was stored | one | nothing of it if only the deadline has changed |
//! | once it has been changed in place, as by `SETBIT` or `APPEND` | many small ones: it is split | those that have changed |
//!
//! 1. A fragment's row is live if its key has a long string with that many fragments. Any other is dead: loading skips
//!    it, and the garbage lists it for deletion.
//! 2. Storing a string, and splitting it, writes all its fragments. So no live row is left from an earlier value.
//!
//! Saving only the changed bytes on top of the old string would write less. But the overwritten bytes would then stay on
//! the disk, beyond the reach of a purge.

use std::ops::Range;

use bytes::Bytes;

use super::entry::Entry;
use super::record::{Record, is_long};
use crate::model::error::FormatError;
use crate::model::table::Item;
use crate::model::value::Value;

/// How a long string is divided into fragments.
#[derive(Clone, Copy, Debug)]
pub(super) struct Division {
    len: usize,
    /// The size of each fragment but the last.
    fragment_bytes: usize,
}

/// The bytes of a long string that have changed since the last flush. The ranges may overlap, and may exceed the string.
#[derive(Debug, Default)]
pub(super) struct ChangedBytes {
    ranges: Vec<Range<usize>>,
    /// The highest length at which the whole string has changed.
    whole_len_max: usize,
}

/// A long string that waits for its fragments to be loaded.
#[derive(Debug)]
pub(super) struct PartialString {
    /// Its `string` has the fragments so far.
    record: Record,
    division: Division,
}

impl Division {
    /// Returns `None` unless the entry has a long string.
    #[inline]
    pub(super) fn of(entry: &Entry) -> Option<Self> {
        let len = entry.string().ok()?.len();
        is_long(len).then(|| Self::new(entry.name(), len, entry.is_split()))
    }

    fn new(key: &[u8], len: usize, is_split: bool) -> Self {
        // Each row repeats the key, which must remain a small part of it.
        Self { len, fragment_bytes: if is_split { FRAGMENT_BYTES_MIN.max(8 * key.len()) } else { len } }
    }

    pub(super) const fn count(self) -> u32 {
        self.len.div_ceil(self.fragment_bytes) as u32
    }

    /// Where a fragment lies in the string.
    fn range(self, number: usize) -> Range<usize> {
        number * self.fragment_bytes..self.len.min((number + 1) * self.fragment_bytes)
    }
}

impl ChangedBytes {
    /// Adds the whole string, which has `len` bytes. Returns how many of them no earlier call has counted.
    pub(super) fn add_all(&mut self, len: usize) -> usize {
        self.ranges.clear();
        self.ranges.push(0..usize::MAX);
        let new_bytes = len.saturating_sub(self.whole_len_max);
        self.whole_len_max += new_bytes;
        new_bytes
    }

    /// Adds what differs once `bytes` are written to `string` at `offset`.
    pub(super) fn add_write(&mut self, string: &[u8], offset: usize, bytes: &[u8]) {
        let old_chunks = string.get(offset..).unwrap_or_default().chunks(COMPARED_BYTES);
        for (index, (old, new)) in old_chunks.zip(bytes.chunks(COMPARED_BYTES)).enumerate() {
            if !old.starts_with(new) {
                let start = offset + index * COMPARED_BYTES;
                self.add(start..start + new.len());
            }
        }
        if offset + bytes.len() > string.len() {
            self.add(string.len()..offset + bytes.len());
        }
    }

    fn add(&mut self, range: Range<usize>) {
        match self.ranges.last_mut() {
            Some(last) if (last.start..=last.end).contains(&range.start) => last.end = last.end.max(range.end),
            _ => self.ranges.push(range),
        }
    }

    /// Passes the row of each changed fragment to `take`, if the entry still has a long string.
    pub(super) fn take_rows(mut self, db: u8, entry: &Entry, mut take: impl FnMut(Bytes, Option<Bytes>)) {
        let (Some(division), Ok(string)) = (Division::of(entry), entry.string()) else { return };
        let prefix = fragment_prefix(db, entry.name());
        self.ranges.sort_unstable_by_key(|range| range.start);
        // The fragments below this number are taken already.
        let mut next = 0;
        for range in self.ranges {
            let end = range.end.min(division.len).div_ceil(division.fragment_bytes);
            for number in next.max(range.start / division.fragment_bytes)..end {
                let fragment = string.get(division.range(number)).expect("the division is that of this string");
                take(fragment_row(&prefix, number as u32).into(), Some(Bytes::copy_from_slice(fragment)));
            }
            next = next.max(end);
        }
    }
}

impl PartialString {
    /// Begins with the record of the key, which has a `long_len`.
    pub(super) fn new(key: &[u8], record: Record) -> Result<Self, FormatError> {
        let len = record.long_len as usize;
        if !is_long(len) || record.type_name != "string" || !record.string.is_empty() {
            return Err(FormatError("record"));
        }
        Ok(Self { division: Division::new(key, len, record.is_split), record })
    }

    /// Adds the next fragment, and returns whether the string is now complete.
    pub(super) fn add(&mut self, number: u32, fragment: &[u8]) -> Result<bool, FormatError> {
        let string = &mut self.record.string;
        if self.division.range(number as usize) != (string.len()..string.len() + fragment.len()) {
            return Err(FormatError::FRAGMENT);
        }
        string.extend_from_slice(fragment);
        Ok(string.len() == self.division.len)
    }

    pub(super) fn into_record(self) -> Record {
        self.record
    }
}

/// The length of the entry's string if that is long, or else 0.
#[inline]
pub(super) fn long_len(entry: &Entry) -> u64 {
    match entry.value() {
        Some(Value::String(string)) if is_long(string.len()) => string.len() as u64,
        _ => 0,
    }
}

/// What the rows of a key's fragments begin with. The length keeps them apart from those of longer keys.
pub(super) fn fragment_prefix(db: u8, key: &[u8]) -> Vec<u8> {
    [[FRAGMENT, db].as_slice(), &(key.len() as u32).to_be_bytes(), key].concat()
}

pub(super) fn fragment_row(prefix: &[u8], number: u32) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

/// Returns the database, the key and the number, or `None` if this is not the row of a fragment.
pub(super) fn split_fragment_row(row: &[u8]) -> Option<(u8, &[u8], u32)> {
    let [FRAGMENT, db, rest @ ..] = row else { return None };
    let (key_len, rest) = rest.split_first_chunk()?;
    let (key, number) = rest.split_last_chunk()?;
    (u32::from_be_bytes(*key_len) as usize == key.len()).then_some((*db, key, u32::from_be_bytes(*number)))
}

/// The first byte of a fragment's row. `journal.rs` has those of the other rows.
pub(super) const FRAGMENT: u8 = 4;
/// What one changed bit costs a flush. Smaller fragments would take more space and more time to load.
pub(crate) const FRAGMENT_BYTES_MIN: usize = 256;
/// A long write counts as a change only in the parts of this size in which it differs from the old bytes.
const COMPARED_BYTES: usize = 64;
