//! Large strings that replies share with the keyspace, so that the socket reads them from where they are.
//!
//! ```text
//! buffer   +OK\r\n$1048576\r\n┬\r\n:7\r\n
//! splice                      └─ the value's own bytes
//! ```
//! A write to a shared string copies it first, so a reply keeps the bytes that its command has read. Each reply counts
//! the whole string among its connection's buffers from the start, so `maxmemory` also bounds those old copies.

use std::ops::Range;
use std::sync::Arc;

/// The strings that belong in a buffer of replies, in the order of their offsets there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Splices {
    strings: Vec<(usize, Arc<Vec<u8>>)>,
    /// Invariant: the sum of the strings' lengths.
    bytes: usize,
}

impl Splices {
    /// The total length of the strings.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `buffer` with the strings copied into it.
    pub fn flatten(&self, buffer: Vec<u8>) -> Vec<u8> {
        if self.strings.is_empty() { buffer } else { self.chunks(&buffer).collect::<Vec<_>>().concat() }
    }

    /// Iterates over the parts of `buffer` and the strings between them, in the order in which they are sent.
    pub(crate) fn chunks<'a>(&'a self, buffer: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let last = self.strings.last().map_or(0, |(at, _)| *at);
        let pairs = self.strings.iter().scan(0, |from, (at, string)| {
            let before = buffer.split_at(*at).0.split_at(*from).1;
            *from = *at;
            Some([before, string.as_slice()])
        });
        pairs.flatten().chain([buffer.split_at(last).1])
    }

    /// Adds a string at the offset `at`, which is the current end of the buffer.
    pub(super) fn push(&mut self, at: usize, string: Arc<Vec<u8>>) {
        self.bytes += string.len();
        self.strings.push((at, string));
    }

    /// Adds the strings of a buffer that has been appended to this one at the offset `start`.
    pub(crate) fn append(&mut self, start: usize, other: Self) {
        for (at, string) in other.strings {
            self.push(start + at, string);
        }
    }

    /// Returns the strings for a copy of the whole replies in `range`.
    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        let before = self.strings.partition_point(|(at, _)| *at < range.start);
        let mut slice = Self::default();
        for (at, string) in self.strings.iter().skip(before).take_while(|(at, _)| *at < range.end) {
            slice.push(at - range.start, Arc::clone(string));
        }
        slice
    }

    /// Drops the strings of the replies from the offset `len` on.
    pub(crate) fn truncate(&mut self, len: usize) {
        while let Some((_, string)) = self.strings.pop_if(|(at, _)| *at >= len) {
            self.bytes -= string.len();
        }
    }
}
