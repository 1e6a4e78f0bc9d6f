//! Keeps large values outside the blocks, so that each is written once. A merge moves only a reference.
//!
//! ```text
//! in the block:        id (8 bytes) │ number of blobs (4) │ their bytes (8) │ the rest of the value
//! in the inner store:  table │ id │ number  ─▶ a blob: consecutive bytes of the value
//! ```
//! A blob has 1, 2, 4, 8 or 16 units of [`LsmConfig::blob_bytes`](super::LsmConfig), and so fills a page of redb, which
//! is a power of two. Only a value's last blob may be shorter. Ids come from the same counter as those of runs.
//!
//! Exactly one row of one run refers to an id. The commit that drops this row also removes the blobs.

use std::ops::Bound::Included;

use bytes::{Buf, BufMut, Bytes};

use super::manifest::OWN_TABLE;
use crate::{StoreBatch, StoreError, StoreView, Table};

/// The reference to the blobs of one value.
#[derive(Clone, Copy)]
pub(super) struct Blobs {
    id: u64,
    count: u32,
    pub(super) bytes: u64,
}

impl Blobs {
    pub(super) const ENCODED_BYTES: usize = 20;

    /// Adds the blobs of `value` to `batch`. Returns their reference, and the rest of the value.
    pub(super) fn write(table: Table, id: u64, value: &Bytes, unit: usize, batch: &mut StoreBatch) -> (Self, Bytes) {
        let mut blobs = Self { id, count: 0, bytes: 0 };
        let mut rest = value.clone();
        // A short remainder stays in the block. Merges copy it, but a page of its own would be mostly empty.
        while rest.len() > unit / 4 {
            let units: usize = 1 << (rest.len() / unit).clamp(1, UNITS_MAX).ilog2();
            let blob = rest.split_to(rest.len().min(units * unit));
            blobs.bytes += blob.len() as u64;
            batch.ops.push((OWN_TABLE, blobs.key(table, blobs.count), Some(blob)));
            blobs.count += 1;
        }
        (blobs, rest)
    }

    /// Returns the whole value, given the `rest` from its block.
    pub(super) fn read(self, view: &dyn StoreView, table: Table, rest: &[u8]) -> Result<Vec<u8>, StoreError> {
        let [first, last] = [0, self.count.saturating_sub(1)].map(|number| self.key(table, number));
        let mut value = Vec::with_capacity(self.bytes.min(RESERVED_BYTES_MAX) as usize + rest.len());
        view.scan(OWN_TABLE, (Included(&first), Included(&last)), &mut |_, blob| {
            value.extend_from_slice(blob);
            true
        })?;
        if value.len() as u64 != self.bytes {
            return Err(StoreError::Corrupt { table: table.0 });
        }
        value.extend_from_slice(rest);
        Ok(value)
    }

    /// The keys of the blobs in the inner store.
    pub(super) fn keys(self, table: Table) -> impl Iterator<Item = Bytes> {
        (0..self.count).map(move |number| self.key(table, number))
    }

    pub(super) fn encode(self, block: &mut Vec<u8>) {
        block.put_u64(self.id);
        block.put_u32(self.count);
        block.put_u64(self.bytes);
    }

    /// Decodes a reference from the front of `bytes`. Returns `None` if they are too few.
    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let id = bytes.try_get_u64().ok()?;
        let count = bytes.try_get_u32().ok()?;
        Some(Self { id, count, bytes: bytes.try_get_u64().ok()? })
    }

    fn key(self, table: Table, number: u32) -> Bytes {
        [[table.0].as_slice(), &self.id.to_be_bytes(), &number.to_be_bytes()].concat().into()
    }
}

const UNITS_MAX: usize = 16;
/// Caps the allocation for a length that was read from disk.
const RESERVED_BYTES_MAX: u64 = 64 << 20;
