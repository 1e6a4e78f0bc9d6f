//! Writes and reads the blocks of one run.
//!
//! ```text
//! row: key length │ 0 for a deletion, else the value's length + 1 │ key │ value          lengths are varints
//! ```
//! A block is stored under its last key, so the first block at or after a key is the one that may have it.

use std::ops::Bound::{Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;
use prost::{decode_length_delimiter, encode_length_delimiter};

use super::manifest::{OWN_TABLE, Run};
use crate::{StoreBatch, StoreError, StoreView, Table};

/// A key, and its value unless it is deleted.
pub(super) type Row<'a> = (&'a [u8], Option<&'a [u8]>);

/// Appends rows to a run. Their keys must ascend.
pub(super) struct Writer<'a> {
    prefix: Prefix,
    run: &'a mut Run,
    /// Then a deletion has nothing to hide.
    is_oldest: bool,
    block_bytes: usize,
    block: Vec<u8>,
    last_key: Range<usize>,
    blocks: Vec<(Table, Bytes, Option<Bytes>)>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(table: Table, run: &'a mut Run, is_oldest: bool, block_bytes: usize) -> Self {
        let prefix = prefix(table, run);
        Self { prefix, run, is_oldest, block_bytes, block: Vec::new(), last_key: 0..0, blocks: Vec::new() }
    }

    pub(super) fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        if value.is_none() && self.is_oldest {
            return;
        }
        // The key may also become that of the block.
        let needed = LENGTHS_BYTES_MAX + 2 * key.len() + value.map_or(0, <[u8]>::len);
        if self.block.len() + needed > self.block_bytes {
            self.end_block();
            self.block.reserve_exact(needed.max(self.block_bytes));
        }
        for length in [key.len(), value.map_or(0, |value| value.len() + 1)] {
            encode_length_delimiter(length, &mut self.block).expect("a vector grows");
        }
        self.last_key = self.block.len()..self.block.len() + key.len();
        self.block.extend_from_slice(key);
        self.block.extend_from_slice(value.unwrap_or_default());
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

/// A place in a run. It holds one block.
pub(super) struct Cursor {
    prefix: Prefix,
    /// The key for which the block was loaded. No earlier block has a key from there on.
    loaded_for: Option<Vec<u8>>,
    /// Empty after the run's last block.
    block: Vec<u8>,
    spans: Vec<Span>,
    at: usize,
    /// The keys of the blocks that it has left behind, if they are to be removed.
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
}

impl Cursor {
    /// It has no row before the first [`Self::seek`].
    pub(super) fn new(table: Table, run: &Run) -> Self {
        Self { prefix: prefix(table, run), loaded_for: None, block: Vec::new(), spans: Vec::new(), at: 0, passed: None }
    }

    #[inline]
    pub(super) fn row(&self) -> Option<Row<'_>> {
        let span = self.spans.get(self.at)?;
        Some((self.key(span), span.end.and_then(|end| self.block.get(span.value..end))))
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
        view.scan(OWN_TABLE, (Included(&first), Unbounded), false, &mut |key, block| {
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

    fn block_key(&self) -> Bytes {
        [self.prefix.as_slice(), self.spans.last().map_or(&[][..], |last| self.key(last))].concat().into()
    }
}

impl Span {
    fn parse(block: &[u8], start: usize) -> Option<Self> {
        let mut rest = block.get(start..)?;
        let (key_len, value_len) = (decode_length_delimiter(&mut rest).ok()?, decode_length_delimiter(&mut rest).ok()?);
        let key = block.len() - rest.len();
        rest.get(key_len..)?.get(value_len.saturating_sub(1)..)?;
        let value = key + key_len;
        Some(Self { start, key, value, end: value_len.checked_sub(1).map(|len| value + len) })
    }
}

/// The table and the run's id, big-endian.
type Prefix = [u8; 9];

fn prefix(table: Table, run: &Run) -> Prefix {
    let mut prefix = [table.0; 9];
    prefix[1..].copy_from_slice(&run.id.to_be_bytes());
    prefix
}

const LENGTHS_BYTES_MAX: usize = 10;
