//! Transactional batches, the markers that end their transactions, and how a consumer reads both.
//!
//! A marker is a control batch with one record. Its key is a version (i16) and a type (i16: 0 aborts, 1 commits). Its
//! value is a version and the coordinator's epoch (i32). Source: Apache Kafka's documentation, "Control Batches".
//!
//! A gap marker follows the offsets that a partition has skipped after a restore. It commits nothing, and only moves
//! readers to the end of the gap. Its producer id is one that is never issued, and says where the gap begins.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{ATTRIBUTES, Batch, BatchView, CONTROL, RawRecord, Sequence, TRANSACTIONAL, overwrite};

/// The outcome of a producer's transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Marker {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    pub(crate) commit: bool,
}

/// Selects the batches that an application sees, from one partition of one `read_committed` fetch.
#[derive(Debug)]
pub struct CommittedFilter {
    /// The producer id and the first offset of each aborted transaction whose marker has not been seen yet.
    aborted: BTreeSet<(i64, i64)>,
}

impl CommittedFilter {
    /// Takes the producer id and the first offset of each aborted transaction that the fetch lists.
    pub fn new(aborted: impl IntoIterator<Item = (i64, i64)>) -> Self {
        Self { aborted: aborted.into_iter().collect() }
    }

    /// Returns false for markers and aborted batches. Call it for every batch, in order.
    pub fn accepts(&mut self, batch: &Batch) -> bool {
        let Some(Sequence { producer_id, .. }) = batch.transaction() else { return true };
        let begun = (producer_id, i64::MIN)..=(producer_id, batch.base_offset());
        if !batch.view().is_marker() {
            return self.aborted.range(begun).next().is_none();
        }
        // The marker ends the transaction, so the producer's later batches are visible again.
        self.aborted.extract_if(begun, |_| true).for_each(drop);
        false
    }
}

/// Counts offsets back from the end of a partition, and omits the gaps that restores have made.
///
/// Fetch at [`Self::offset`], and pass the first batch to [`Self::skip_gap`], until that returns `false`.
#[derive(Clone, Debug)]
pub struct Countback {
    /// The offsets that are not counted yet.
    offsets: Range<i64>,
    count: u64,
}

impl Countback {
    /// Begins to look for the last `count` of these offsets.
    pub const fn new(offsets: Range<i64>, count: u64) -> Self {
        Self { offsets, count }
    }

    /// Returns the result if there is no further gap. It is never before the first of the offsets.
    pub fn offset(&self) -> i64 {
        self.offsets.end.saturating_sub_unsigned(self.count).max(self.offsets.start)
    }

    /// Takes the first batch from [`Self::offset`] on. If that ends a gap, it continues before the gap. Returns whether
    /// there is more to check.
    pub fn skip_gap(&mut self, first: &Batch) -> bool {
        let offset = self.offset();
        let Some(gap) = first.gap().filter(|gap| gap.contains(&offset)) else { return false };
        let counted = (self.offsets.end - gap.end).max(0).cast_unsigned();
        self.count = self.count.saturating_sub(counted);
        self.offsets.end = gap.start;
        self.offsets.start < gap.start
    }
}

/// Counts offsets of a partition, and omits the gaps that restores have made.
///
/// Fetch at [`Self::next_probe`], and pass the first batch to [`Self::on_probe`], until there is no further probe. A
/// partition that was never restored needs none.
#[derive(Clone, Debug)]
pub struct OffsetCount {
    /// The ranges that may have a gap.
    unchecked: Vec<Range<i64>>,
    total: i64,
}

impl OffsetCount {
    /// Begins to count these offsets.
    pub fn new(offsets: Range<i64>) -> Self {
        let mut count = Self { unchecked: Vec::new(), total: 0 };
        count.include(offsets);
        count
    }

    /// Returns the offset to fetch, or `None` if the count is complete.
    pub fn next_probe(&self) -> Option<i64> {
        // A gap is far longer than the records around it. So if a range has gaps, one of them covers its middle.
        self.unchecked.last().map(|offsets| offsets.start.midpoint(offsets.end))
    }

    /// Takes the first batch from [`Self::next_probe`] on, if there is one.
    pub fn on_probe(&mut self, first: Option<&Batch>) {
        let Some(Range { start, end }) = self.unchecked.pop() else { return };
        match first.and_then(Batch::gap).filter(|gap| gap.contains(&start.midpoint(end))) {
            Some(gap) => {
                self.include(start..gap.start);
                self.include(gap.end..end);
            }
            None => self.total += end - start,
        }
    }

    /// Returns how many offsets are counted so far.
    pub const fn total(&self) -> i64 {
        self.total
    }

    fn include(&mut self, offsets: Range<i64>) {
        let length = offsets.end - offsets.start;
        if offsets.end >= RESTORED_OFFSET_MIN && length >= GAP_LENGTH_MIN {
            self.unchecked.push(offsets);
        } else {
            self.total += length.max(0);
        }
    }
}

impl Batch {
    /// Returns the offsets that a restore has skipped, if this batch is the marker that ends them. They include its own.
    pub fn gap(&self) -> Option<Range<i64>> {
        let start = self.view().previous_end();
        (start < self.base_offset()).then(|| start..self.end_offset())
    }

    /// Like [`Batch::build`], for a producer in a transaction.
    pub fn build_transactional(records: &[RawRecord], sequence: Sequence) -> Self {
        Self::build(records, Some(sequence)).with_attributes(TRANSACTIONAL)
    }

    /// Returns the producer if the batch is part of a transaction.
    pub(crate) fn transaction(&self) -> Option<Sequence> {
        self.view().sequence().filter(|_| self.view().attributes() & TRANSACTIONAL != 0)
    }

    /// Builds the control batch that ends a transaction in one partition.
    pub(crate) fn of_marker(Marker { producer_id, epoch, commit }: Marker, timestamp_ms: i64) -> Self {
        // Both versions are 0, and so is the epoch of the coordinator. A marker has no sequence number (-1).
        let key = vec![0, 0, 0, u8::from(commit)];
        let value = vec![0; 6];
        let record =
            RawRecord { timestamp_ms, key: Some(key.into()), value: Some(value.into()), ..RawRecord::default() };
        Self::build(&[record], Some(Sequence { producer_id, epoch, first: -1 }))
            .with_attributes(TRANSACTIONAL | CONTROL)
    }

    /// Builds the marker that follows a gap. `gap_start` is the first offset of the gap, and is below 2^62.
    pub(crate) fn of_gap(gap_start: i64, timestamp_ms: i64) -> Self {
        Self::of_marker(Marker { producer_id: GAP_PRODUCER_MIN + gap_start, epoch: 0, commit: true }, timestamp_ms)
    }

    fn with_attributes(self, attributes: u16) -> Self {
        let mut bytes = Vec::from(self.0);
        overwrite(&mut bytes, ATTRIBUTES, attributes.to_be_bytes());
        Self::seal(bytes)
    }
}

impl BatchView<'_> {
    pub(crate) fn is_marker(self) -> bool {
        self.attributes() & CONTROL != 0
    }

    /// Returns where the batch before this one ends. Only a gap marker begins at another offset.
    pub(crate) fn previous_end(self) -> i64 {
        match self.sequence() {
            Some(Sequence { producer_id, .. }) if self.is_marker() && producer_id >= GAP_PRODUCER_MIN => {
                producer_id - GAP_PRODUCER_MIN
            }
            _ => self.base_offset(),
        }
    }

    pub(crate) fn is_commit_marker(self) -> bool {
        self.is_marker() && self.records().flatten().any(|record| record.key == Some(&[0, 0, 0, 1]))
    }
}

/// The producer id of a gap marker is this plus the first offset of the gap.
const GAP_PRODUCER_MIN: i64 = 1 << 62;
/// A restore moves all offsets far beyond this.
const RESTORED_OFFSET_MIN: i64 = 1 << 40;
/// A gap has at least 10,000 offsets for each ms between the backup and the restore.
const GAP_LENGTH_MIN: i64 = 1 << 16;
