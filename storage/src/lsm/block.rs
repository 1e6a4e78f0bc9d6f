//! Writes and reads the blocks of one run.
//!
//! ```text
//! row: 2 × key length, + 1 with blobs │ 0 for a deletion, else the value's length + 1 │ key │ value
//! ```
//! The lengths are varints. A value with blobs begins with the reference to them (`blob.rs`).
//!
//! A block is stored under its last key, so the first block at or after a key is the one that may contain it.

use std::ops::Bound::{Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;
use prost::{decode_length_delimiter, encode_length_delimiter};

use super::blob::Blobs;
use super::manifest::{OWN_TABLE, SortedRun};
use crate::{StoreBatch, StoreError, StoreView, Table};

/// A key, and its value unless it is deleted.
pub(super) type Row<'a> = (&'a [u8], Option<Value<'a>>);

/// A value as stored in a block.
#[derive(Clone, Copy)]
pub(super) struct Value<'a> {
    /// Where the front of a large value is.
    pub(super) blobs: Option<Blobs>,
    pub(super) rest: &'a [u8],
}

impl Value<'_> {
    /// Its length, with the part in blobs.
    pub(super) fn whole_bytes(self) -> u64 {
        self.blobs.map_or(0, |blobs| blobs.bytes) + self.rest.len() as u64
    }

    fn encoded_len(self) -> usize {
        self.blobs.map_or(0, |_| Blobs::ENCODED_BYTES) + self.rest.len()
    }
}

/// Appends rows to a run. Their keys must ascend.
pub(super) struct Writer<'a> {
    prefix: Prefix,
    run: &'a mut SortedRun,
    /// Whether this is the oldest run, which needs no tombstones.
    is_oldest: bool,
    block_bytes: usize,
    block: Vec<u8>,
    last_key: Range<usize>,
    blocks: Vec<(Table, Bytes, Option<Bytes>)>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(table: Table, run: &'a mut SortedRun, is_oldest: bool, block_bytes: usize) -> Self {
        let prefix = prefix(table, run);
        Self { prefix, run, is_oldest, block_bytes, block: Vec::new(), last_key: 0..0, blocks: Vec::new() }
    }

    pub(super) fn push(&mut self, key: &[u8], value: Option<Value<'_>>) {
        if value.is_none() && self.is_oldest {
            return;
        }
        // The key may also become that of the block.
        let needed = LENGTHS_BYTES_MAX + 2 * key.len() + value.map_or(0, Value::encoded_len);
        if self.block.len() + needed > self.block_bytes {
            self.end_block();
            self.block.reserve_exact(needed.max(self.block_bytes));
        }
        let blobs = value.and_then(|value| value.blobs);
        for length in [2 * key.len() + usize::from(blobs.is_some()), value.map_or(0, |value| value.encoded_len() + 1)] {
            encode_length_delimiter(length, &mut self.block).expect("a vector grows");
        }
        self.last_key = self.block.len()..self.block.len() + key.len();
        self.block.extend_from_slice(key);
        if let Some(blobs) = blobs {
            blobs.encode(&mut self.block);
            self.run.bytes += blobs.bytes;
        }
        self.block.extend_from_slice(value.map(|value| value.rest).unwrap_or_default());
        self.run.rows += 1;
        self.run.deletions += u64::from(value.is_none());
    }

    /// Returns the blocks as rows of the inner store.
    pub(super) fn finish(mut self) -> Vec<(Table, Bytes, Option<Bytes>)> {
        self.end_block();
        self.blocks
    }

    fn end_block(&mut self) {
        let block = std::mem::take(&mut self.block);
        if let Some(last_key) = block.get(self.last_key.clone()).filter(|_| !block.is_empty()) {
            self.run.bytes += block.len() as u64;
            self.blocks.push((OWN_TABLE, [self.prefix.as_slice(), last_key].concat().into(), Some(block.into())));
        }
    }
}

/// A position in a run, with the current block.
pub(super) struct Cursor {
    prefix: Prefix,
    /// The key for which the block was loaded. No earlier block has a key from there on.
    loaded_for: Option<Vec<u8>>,
    /// Empty after the run's last block.
    block: Vec<u8>,
    spans: Vec<Span>,
    at: usize,
    /// The keys of the blocks and blobs that it has passed, if they are to be removed.
    pub(super) passed: Option<Vec<Bytes>>,
}

/// The offsets of a row in its block.
#[derive(Clone, Copy)]
struct Span {
    start: usize,
    key: usize,
    value: usize,
    /// `None` for a deletion.
    end: Option<usize>,
    has_blobs: bool,
}

impl Cursor {
    /// It has no row before the first [`Self::seek`].
    pub(super) fn new(table: Table, run: &SortedRun) -> Self {
        Self { prefix: prefix(table, run), loaded_for: None, block: Vec::new(), spans: Vec::new(), at: 0, passed: None }
    }

    #[inline]
    pub(super) fn row(&self) -> Option<Row<'_>> {
        let span = self.spans.get(self.at)?;
        Some((self.key(span), self.value(span)))
    }

    /// The key of the current row.
    #[inline]
    pub(super) fn current_key(&self) -> Option<&[u8]> {
        self.spans.get(self.at).map(|span| self.key(span))
    }

    /// Lists the blobs of the current row for removal, because no run will refer to them. Returns their size.
    pub(super) fn release_blobs(&mut self) -> usize {
        let span = self.spans.get(self.at).filter(|span| span.has_blobs);
        let blobs = span.and_then(|span| self.value(span)?.blobs);
        let (Some(blobs), Some(passed)) = (blobs, &mut self.passed) else { return 0 };
        passed.extend(blobs.keys(Table(self.prefix[0])));
        blobs.bytes as usize
    }

    /// Moves to the first row from `key` on, and returns whether there is one. Ascending keys load each block once.
    pub(super) fn seek(&mut self, view: &dyn StoreView, key: &[u8]) -> Result<bool, StoreError> {
        let is_loaded = self.loaded_for.as_deref().is_some_and(|from| from <= key)
            && self.spans.last().is_none_or(|last| key <= self.key(last));
        if !is_loaded {
            self.load(view, key.to_vec())?;
        }
        self.at = self.spans.partition_point(|span| self.key(span) < key);
        Ok(self.at < self.spans.len())
    }

    /// Moves past the current row, and returns its size.
    pub(super) fn advance(&mut self, view: &dyn StoreView) -> Result<usize, StoreError> {
        let Some(span) = self.spans.get(self.at).copied() else { return Ok(0) };
        self.at += 1;
        if self.at == self.spans.len() {
            let (block_key, next) = (self.block_key(), [self.key(&span), &[0]].concat());
            self.passed.iter_mut().for_each(|passed| passed.push(block_key.clone()));
            self.load(view, next)?;
        }
        Ok(span.end.unwrap_or(span.value) - span.start)
    }

    pub(super) const fn loaded_bytes(&self) -> usize {
        self.block.len()
    }

    /// Adds the writes that remove all rows before the current one from the run.
    pub(super) fn remove_passed(self, batch: &mut StoreBatch) {
        if let Some(current) = self.spans.get(self.at).filter(|_| self.at > 0) {
            let rest = Bytes::copy_from_slice(self.block.split_at(current.start).1);
            batch.ops.push((OWN_TABLE, self.block_key(), Some(rest)));
        }
        batch.ops.extend(self.passed.into_iter().flatten().map(|key| (OWN_TABLE, key, None)));
    }

    fn load(&mut self, view: &dyn StoreView, from: Vec<u8>) -> Result<(), StoreError> {
        (self.loaded_for, self.at) = (None, 0);
        self.block.clear();
        self.spans.clear();
        let first = [self.prefix.as_slice(), from.as_slice()].concat();
        view.scan(OWN_TABLE, (Included(&first), Unbounded), &mut |key, block| {
            if key.starts_with(&self.prefix) {
                self.block.extend_from_slice(block);
            }
            false
        })?;
        let mut start = 0;
        while start < self.block.len() {
            let span = Span::parse(&self.block, start).ok_or(StoreError::Corrupt { table: self.prefix[0] })?;
            start = span.end.unwrap_or(span.value);
            self.spans.push(span);
        }
        self.loaded_for = Some(from);
        Ok(())
    }

    #[inline]
    fn key(&self, span: &Span) -> &[u8] {
        self.block.get(span.key..span.value).unwrap_or_default()
    }

    #[inline]
    fn value(&self, span: &Span) -> Option<Value<'_>> {
        let mut rest = self.block.get(span.value..span.end?)?;
        let blobs = span.has_blobs.then(|| Blobs::decode(&mut rest).expect("parsing has checked the length"));
        Some(Value { blobs, rest })
    }

    fn block_key(&self) -> Bytes {
        [self.prefix.as_slice(), self.spans.last().map_or(&[][..], |last| self.key(last))].concat().into()
    }
}

impl Span {
    fn parse(block: &[u8], start: usize) -> Option<Self> {
        let mut rest = block.get(start..)?;
        let key_field = decode_length_delimiter(&mut rest).ok()?;
        let value_len = decode_length_delimiter(&mut rest).ok()?;
        let (key_len, has_blobs) = (key_field / 2, key_field % 2 == 1);
        if has_blobs && value_len <= Blobs::ENCODED_BYTES {
            return None;
        }
        let key = block.len() - rest.len();
        rest.get(key_len..)?.get(value_len.saturating_sub(1)..)?;
        let value = key + key_len;
        Some(Self { start, key, value, end: value_len.checked_sub(1).map(|len| value + len), has_blobs })
    }
}

/// The table and the run's id, big-endian.
type Prefix = [u8; 9];

fn prefix(table: Table, run: &SortedRun) -> Prefix {
    let mut prefix = [table.0; 9];
    prefix[1..].copy_from_slice(&run.id.to_be_bytes());
    prefix
}

const LENGTHS_BYTES_MAX: usize = 10;
