//! The tables of a [`Queue`](crate::Queue). Integers in keys are big-endian, so byte order is numeric order.
//!
//! A topic in a key is the topic's number (8 bytes), which is never reused. A partition is a topic and an index (4
//! bytes).

use std::ops::Bound;

use triune_storage::{OrderedStore, StoreError, Table};

use crate::wire::DecodeError;

/// Reads a coordinator of consumer groups or of transactions, by passing each row of `table` to `load_row`.
///
/// # Errors
/// If the store fails or a row is malformed.
pub(crate) fn load<C: Default>(
    rows: &dyn OrderedStore,
    table: Table,
    load_row: impl Fn(&mut C, &[u8], &[u8]) -> Result<(), DecodeError>,
) -> Result<C, StoreError> {
    let mut coordinator = C::default();
    let mut intact = true;
    rows.view()?.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
        intact = load_row(&mut coordinator, key, value).is_ok();
        intact
    })?;
    if intact { Ok(coordinator) } else { Err(StoreError::Corrupt { table: table.0 }) }
}

/// The empty key → counters and the digest. `b` → the [`BrokerSettings`](crate::BrokerSettings). `c` → the
/// [`PrefixOwnership`](crate::tier::PrefixOwnership). `m` and a subject (8 bytes) → its last sequence number, by which
/// a [`RequestStamp`](crate::RequestStamp) recognizes a late request.
pub const TOTALS: Table = Table(16);
/// Topic → name, partitions and settings. The value is empty while a deleted topic still has records.
pub const TOPICS: Table = Table(17);
/// Partition → end offset, size, highest timestamp, and the progress of delayed messages. An empty partition has no
/// row.
pub const PARTITIONS: Table = Table(18);
/// Partition and producer id → epoch and last batches.
pub const PRODUCERS: Table = Table(19);
/// The time index. Partition and timestamp → an offset below which no record has a higher timestamp, and the
/// bytes appended below it.
pub const TIMES: Table = Table(20);
/// Partition and end offset → a chunk. The keys are the offset index.
///
/// A checkpoint ends a chunk, so replicas with equal records may have different chunks. The chunks that compaction
/// writes are equal on all replicas, and the highest bit of their partition index is set.
pub const RECORDS: Table = Table(21);
/// Partition → start offset, and the progress of retention and compaction. There is no row before the first of them.
pub const CLEANUPS: Table = Table(22);
/// The files of a [`SegmentStore`](crate::SegmentStore). It describes one disk and must stay out of snapshots.
pub const SEGMENTS: Table = Table(23);
/// The rows of the [`Coordinator`](crate::consumer_group::Coordinator): consumer groups, their members and committed
/// offsets.
pub const CONSUMER_GROUPS: Table = Table(24);
/// Transactional id → its producer and transaction: the rows of the [`Coordinator`](crate::transaction::Coordinator).
/// The byte 0xff and an id → the local participants of a transaction that another group coordinates.
pub(crate) const TRANSACTIONS: Table = Table(25);
/// Partition and producer id → the first offset of the producer's open transaction.
pub const OPEN_TRANSACTIONS: Table = Table(26);
/// Partition and offset of a marker → the [`Aborted`](crate::Aborted) transaction that it ends.
pub(crate) const ABORTED_TRANSACTIONS: Table = Table(27);
/// Stream (4 bytes) → its counters, and stream and position (8 bytes) → a message to another group. A stream is the
/// messages to one group.
pub(crate) const OUTBOX: Table = Table(28);
/// The rows of [share groups](crate::share): members, settings, and the progress in each partition.
pub(crate) const SHARES: Table = Table(29);
/// [`QuotaKey`](crate::QuotaKey) → bytes per second.
pub(crate) const QUOTAS: Table = Table(31);
/// Partition and end offset → where the [bucket](crate::tier) has the batches up to that offset, and their checksums.
pub(crate) const EXTENTS: Table = Table(38);
/// The key of an object in the bucket → its number of extents, its length and uploader, and when it was retired.
pub(crate) const OBJECTS: Table = Table(39);
