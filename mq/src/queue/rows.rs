//! The keys of the queue's rows, and helpers to read and write the rows. [`crate::tables`] lists the tables.
//!
//! Most keys begin with a [`PartitionId`], so that the rows of a partition, and those of a topic, are adjacent.

use std::ops::{Bound, Range};

use bytes::{Buf, Bytes};
use prost::Message;
use triune_storage::{KeyRange, StoreError, StoreView, Table};

/// Identifies a partition permanently: a topic that is deleted and recreated has a new number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartitionId {
    /// The topic's number.
    pub(super) topic: u64,
    pub(super) index: i32,
}

impl PartitionId {
    /// Returns a range with all partitions of a topic.
    pub(super) const fn all_of(topic: u64) -> Range<Self> {
        Self { topic, index: 0 }..Self { topic, index: i32::MAX }
    }

    /// The id under which the partition's compacted chunks are stored.
    pub(super) const fn compacted(self) -> Self {
        Self { topic: self.topic, index: self.index | i32::MIN }
    }

    pub(super) fn key(self) -> Bytes {
        [&self.topic.to_be_bytes()[..], &self.index.to_be_bytes()].concat().into()
    }

    /// Returns the key followed by an offset, a timestamp or a producer id. The number's sign bit is flipped, so that
    /// negative ones sort first.
    pub(super) fn key_with(self, number: i64) -> Bytes {
        [&self.topic.to_be_bytes()[..], &self.index.to_be_bytes(), &(number ^ i64::MIN).to_be_bytes()].concat().into()
    }

    pub(super) fn from_key(mut key: &[u8]) -> Option<Self> {
        Some(Self { topic: key.try_get_u64().ok()?, index: key.try_get_i32().ok()? })
    }

    /// The inverse of [`Self::key_with`].
    pub(super) fn from_key_with(key: &[u8]) -> Option<(Self, i64)> {
        let (id, number) = key.split_last_chunk()?;
        Some((Self::from_key(id)?, i64::from_be_bytes(*number) ^ i64::MIN))
    }
}

/// The error for a row or a key that this code cannot have written.
#[derive(Debug)]
pub(super) struct Malformed;

/// Decodes every row of `table`, and passes it to `visit` with its key.
pub(super) fn load<M: Message + Default>(
    view: &dyn StoreView,
    table: Table,
    mut visit: impl FnMut(&[u8], M) -> Result<(), Malformed>,
) -> Result<(), StoreError> {
    let mut result = Ok(());
    view.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
        result = match M::decode(value) {
            Ok(row) => visit(key, row),
            Err(_) => Err(Malformed),
        };
        result.is_ok()
    })?;
    result.map_err(|Malformed| corrupt(table))
}

/// Returns the offset in a row of [`crate::tables::TIMES`].
pub(super) fn time_index_offset(mut row: &[u8]) -> i64 {
    row.try_get_i64().unwrap_or(0)
}

pub(super) fn encode(row: &impl Message) -> Bytes {
    row.encode_to_vec().into()
}

pub(super) const fn between<'a>(from: &'a [u8], below: &'a [u8]) -> KeyRange<'a> {
    (Bound::Included(from), Bound::Excluded(below))
}

pub(super) const fn corrupt(table: Table) -> StoreError {
    StoreError::Corrupt { table: table.0 }
}

/// Describes all records of a partition below an offset: their size and their highest timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Prefix {
    pub(super) end_offset: i64,
    pub(super) bytes: u64,
    pub(super) max_timestamp_ms: Option<i64>,
}
