//! Copies a large key to another keyspace in row batches, so that each part of it travels once unless it changes.
//!
//! A row is an element of a collection in its saved form, or a part of a string, named by its offset. The sender first
//! scans the key, page by page. From the first page on it collects the rows that change, and sends those afterwards.
//! `transfer.rs` puts the batches into chunks.
//!
//! 1. Changes are sent in the order of their names, so a row of a stream follows the rows that it refers to.
//! 2. The receiver stores the key like any other, and creates it if necessary: a collection can be empty in between.
//! 3. The key's deadline travels only with the last batch. Otherwise the key could expire there, have its deadline
//!    extended here, and come back with a part of its rows.

use std::collections::BTreeMap;
use std::ops::Range;

use super::record::Record;
use super::{Entry, Keyspace};
use crate::model::error::FormatError;
use crate::model::table::Item;
use crate::model::value::Row;

/// What the sender still has to send of one large key.
#[derive(Debug)]
pub(super) struct LargeKey {
    /// Where the scan continues. `None` once it has ended.
    scan_from: Option<Vec<u8>>,
    /// The newest value of each row that has changed. In a string, the blocks that have changed, without values.
    changed: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The [`weight`] of `changed`.
    changed_bytes: u64,
    /// What the key may send in one pass. Without a limit, a pass might never end while clients write.
    pass_bytes: u64,
    /// What is left of that in the current pass.
    allowance_bytes: u64,
}

impl LargeKey {
    pub(super) fn new(entry: &Entry) -> Self {
        // Rows can weigh more than the elements, and the first pass should have space for the whole scan.
        let pass_bytes = 2 * entry.expanded_bytes();
        Self { scan_from: Some(Vec::new()), changed: BTreeMap::new(), changed_bytes: 0, pass_bytes, allowance_bytes: 0 }
    }

    pub(super) fn row_changed(&mut self, Row { name, value }: Row) {
        let name_bytes = name.len();
        self.changed_bytes += weight(name_bytes, value.as_deref());
        if let Some(old) = self.changed.insert(name, value) {
            self.changed_bytes -= weight(name_bytes, old.as_deref());
        }
    }

    /// Records a change to these bytes of a string. Returns false if they are too many to list.
    pub(super) fn bytes_changed(&mut self, range: Range<usize>) -> bool {
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        if blocks.len() > CHANGED_BLOCKS_MAX {
            return false;
        }
        for block in blocks {
            self.row_changed(Row { name: offset_name(block * BLOCK_BYTES), value: None });
        }
        true
    }

    /// Whether sending the key again is cheaper than sending its changes. This bounds their memory.
    pub(super) fn is_outdated(&self, entry: &Entry) -> bool {
        self.changed_bytes > 2 * entry.expanded_bytes() + ROW_BATCH_BYTES
    }

    pub(super) fn is_sent(&self) -> bool {
        self.scan_from.is_none() && self.changed.is_empty()
    }

    /// Whether the next batch belongs to the current pass.
    pub(super) const fn has_allowance(&self) -> bool {
        self.allowance_bytes > 0
    }

    /// The approximate size of what is left to send.
    pub(super) fn unsent_bytes(&self, entry: &Entry) -> u64 {
        let blocks = if entry.collection().is_none() { self.changed.len() * BLOCK_BYTES } else { 0 };
        self.changed_bytes + blocks as u64 + if self.scan_from.is_some() { entry.expanded_bytes() } else { 0 }
    }

    /// Takes the rows of the next batch.
    pub(super) fn take_row_batch(&mut self, entry: &Entry) -> Vec<Row> {
        if !self.has_allowance() {
            self.allowance_bytes = self.pass_bytes;
        }
        let string = entry.string().ok();
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut take = |row: Row| {
            bytes += weight(row.name.len(), row.value.as_deref());
            rows.push(row);
            bytes < ROW_BATCH_BYTES
        };

        match (self.scan_from.take(), entry.collection()) {
            (Some(from), Some(collection)) => self.scan_from = collection.page(&from, &mut take),
            (Some(from), None) => {
                let string = string.unwrap_or_default();
                let end = offset_of(&from) + ROW_BATCH_BYTES as usize;
                take(part_of(string, offset_of(&from)..end));
                self.scan_from = (end < string.len()).then(|| offset_name(end));
            }
            (None, _) => {
                while let Some((name, value)) = self.changed.pop_first() {
                    self.changed_bytes -= weight(name.len(), value.as_deref());
                    let row = match string {
                        Some(string) => part_of(string, offset_of(&name)..offset_of(&name) + BLOCK_BYTES),
                        None => Row { name, value },
                    };
                    if !take(row) {
                        break;
                    }
                }
            }
        }
        self.allowance_bytes = if self.is_sent() { 0 } else { self.allowance_bytes.saturating_sub(bytes) };
        rows
    }
}

impl Keyspace {
    /// Adds a batch to its key. `record` has no value. If the batch is malformed, the key is deleted.
    pub(super) fn merge_row_batch(
        &mut self,
        db: u8,
        key: &[u8],
        mut record: Record,
        rows: Vec<Row>,
    ) -> Result<(), FormatError> {
        // The sender's collection ID may be in use here.
        record.id = self.accounting.next_number();
        let mut entry = record.to_entry(self.hasher, key)?;
        if self.stored(db, key).is_some_and(|old| old.type_name() != entry.type_name()) {
            return Err(FormatError("value type"));
        }
        if let Ok(place) = self.databases[db].search(entry.hash(), key) {
            entry = self.take(db, place);
            record.update(&mut entry);
        }

        let id = entry.id();
        let result = match entry.value_mut().and_then(|value| value.collection_mut()) {
            Some(collection) => collection.merge(rows, self.hasher),
            None => write_parts(&mut entry, &rows).map(|()| Vec::new()),
        };
        let changed = result.inspect_err(|_| self.accounting.discarded(&mut entry))?;
        if let Some(journal) = &mut self.accounting.journal {
            for row in changed {
                journal.element_changed(id, row);
            }
        }

        let len = entry.collection().map_or_else(|| entry.string().map_or(0, <[u8]>::len), |elements| elements.len());
        if len > 0 {
            self.replace(db, entry);
        }
        Ok(())
    }
}

fn write_parts(entry: &mut Entry, rows: &[Row]) -> Result<(), FormatError> {
    for Row { name, value } in rows {
        // Parts leave no gap, so a few bytes from a peer cannot make a huge string.
        let is_adjacent = offset_of(name) <= entry.string().map_or(0, <[u8]>::len);
        entry.write_at(offset_of(name), value.as_deref().filter(|_| is_adjacent).ok_or(FormatError::ELEMENT)?);
    }
    Ok(())
}

fn part_of(string: &[u8], Range { start, end }: Range<usize>) -> Row {
    Row { name: offset_name(start), value: Some(string.get(start..end.min(string.len())).unwrap_or_default().to_vec()) }
}

fn offset_name(offset: usize) -> Vec<u8> {
    (offset as u32).to_be_bytes().into()
}

fn offset_of(name: &[u8]) -> usize {
    name.try_into().map_or(0, u32::from_be_bytes) as usize
}

/// The approximate memory of a row.
fn weight(name_bytes: usize, value: Option<&[u8]>) -> u64 {
    (ROW_OVERHEAD + name_bytes + value.map_or(0, <[u8]>::len)) as u64
}

/// A key above this size travels in batches of about this size. Encoding one takes less than a millisecond.
pub(super) const ROW_BATCH_BYTES: u64 = 96 << 10;
/// The unit in which the changes of a string are sent. It is small, because a busy bitmap changes all over.
const BLOCK_BYTES: usize = 256;
/// The maximum number of blocks that one write lists: a few milliseconds of work.
const CHANGED_BLOCKS_MAX: usize = 1 << 15;
const ROW_OVERHEAD: usize = 48;

#[cfg(test)]
mod tests;
