//! Range reads, in one call or in time slices, with etcd's order of limiting, filtering and sorting.
//!
//! ```text
//! index ─▶ select: count, filter, sort, limit ─▶ batch: read the rows in disk order ─▶ chunks of pairs
//! ```
//!
//! 1. A scan reads one revision. Entries applied between two slices do not change its response.
//! 2. A scan does not borrow the store or keep a view of the disk between slices.
//! 3. A scan whose revision is garbage-collected fails. A [`HistoryPin`](super::HistoryPin) prevents that.
//!
//! When the batch is sealed, its rows are read and returned before the selection continues.

mod batch;
mod select;

use triune_storage::StoreError;

use super::budget::Budget;
use super::error::RangeError;
use super::op::{KeyValue, RangeOp, Revision};
use super::outcome::RangeResult;
use super::store::Store;
pub(super) use batch::RowBatch;
use select::Selection;

/// A range read in progress. [`Store::range_begin`] creates it, and `step` continues it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RangeScan {
    /// The store's revision when the scan began, for the response's header.
    current: Revision,
    selection: Selection,
    /// Pairs that may still be read one by one. Most ranges are short and never need a batch.
    direct_left: usize,
    batch: RowBatch,
    read_ahead_bytes: usize,
    chunk: Chunk,
    is_first_chunk: bool,
}

/// The outcome of one slice of a [`RangeScan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RangeStep {
    /// The budget is spent. Call again.
    Paused,
    /// The next pairs of the response. Call again.
    Chunk(Vec<KeyValue>),
    /// The last pairs, with the count of the whole range.
    Done(RangeResult),
    /// The response needs at least this many bytes, which exceeds [`RangeScan::limit_bytes`]. The scan has ended.
    TooLarge(u64),
}

/// Pairs that are read and not returned yet.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Chunk {
    kvs: Vec<KeyValue>,
    bytes: usize,
    bytes_max: usize,
    keys_only: bool,
}

impl Store {
    /// Reads a range in one call. The cost is linear in the number of keys in the range.
    ///
    /// # Errors
    /// [`RangeError::Compacted`], [`RangeError::FutureRev`], or a storage error.
    #[cfg(feature = "testing")]
    pub fn range(&self, op: &RangeOp) -> Result<RangeResult, RangeError> {
        let mut scan = self.range_begin(op.clone(), usize::MAX)?;
        loop {
            if let RangeStep::Done(result) = scan.step(self, &mut Budget::unlimited())? {
                return Ok(result);
            }
        }
    }

    /// Begins a range read that runs in slices. A chunk of its response ends with the pair that reaches `chunk_bytes`.
    ///
    /// # Errors
    /// [`RangeError::Compacted`] or [`RangeError::FutureRev`].
    pub(crate) fn range_begin(&self, op: RangeOp, chunk_bytes: usize) -> Result<RangeScan, RangeError> {
        self.readable(op.revision)?;
        Ok(RangeScan::new(op, self.revision, chunk_bytes))
    }

    /// Checks that `revision` can be read, and returns it. 0 and less mean the current revision.
    pub(super) const fn readable(&self, revision: Revision) -> Result<Revision, RangeError> {
        if revision > self.revision {
            return Err(RangeError::FutureRev { current: self.revision });
        }
        let revision = if revision <= 0 { self.revision } else { revision };
        if revision < self.compacted {
            return Err(RangeError::Compacted { compacted: self.compacted });
        }
        Ok(revision)
    }
}

impl RangeScan {
    /// Runs the next slice.
    ///
    /// # Errors
    /// [`RangeError::Compacted`] if the scan's revision was garbage-collected, or a storage error.
    pub(crate) fn step(&mut self, store: &Store, budget: &mut Budget) -> Result<RangeStep, RangeError> {
        if self.selection.revision() < store.intact_from() {
            return Err(RangeError::Compacted { compacted: store.compacted });
        }
        Ok(self.advance(store, budget)?)
    }

    /// Limits the size of the whole response. The rows that are read ahead then take about an eighth of that.
    pub(crate) fn limit_bytes(&mut self, bytes_max: u64) {
        self.selection.bytes_max = bytes_max;
        self.read_ahead_bytes = usize::try_from(bytes_max / 8).unwrap_or(usize::MAX).max(READ_AHEAD_BYTES_MIN);
    }

    /// Lifts the limit on the response, for a caller that keeps only one chunk at a time. Rows are read before their chunk is
    /// due, up to `read_ahead_bytes`. More is faster. The first chunk reads ahead by at most its own size.
    pub(crate) const fn stream(&mut self, read_ahead_bytes: usize) {
        self.selection.bytes_max = u64::MAX;
        self.read_ahead_bytes = read_ahead_bytes;
    }

    /// The size of the response so far, as [`Self::limit_bytes`] counts it.
    pub(super) const fn needed_bytes(&self) -> u64 {
        self.selection.needed_bytes
    }

    /// The caller has checked that the revision can be read.
    pub(super) fn new(op: RangeOp, current: Revision, chunk_bytes: usize) -> Self {
        Self {
            current,
            chunk: Chunk { kvs: Vec::new(), bytes: 0, bytes_max: chunk_bytes.max(1), keys_only: op.keys_only },
            selection: Selection::new(op, current),
            direct_left: DIRECT_PAIRS,
            batch: RowBatch::default(),
            read_ahead_bytes: READ_AHEAD_BYTES,
            is_first_chunk: true,
        }
    }

    pub(super) fn advance(&mut self, store: &Store, budget: &mut Budget) -> Result<RangeStep, StoreError> {
        loop {
            if self.selection.has_overflowed() {
                return Ok(RangeStep::TooLarge(self.needed_bytes()));
            }
            if self.selection.is_done() && self.batch.is_empty() {
                let count = self.selection.count();
                let more = self.selection.has_more();
                let kvs = self.chunk.take();
                return Ok(RangeStep::Done(RangeResult { revision: self.current, kvs, count, more }));
            }
            if self.chunk.is_full() {
                self.is_first_chunk = false;
                return Ok(RangeStep::Chunk(self.chunk.take()));
            }
            if budget.is_spent() {
                return Ok(RangeStep::Paused);
            }
            if !self.batch.is_sealed() {
                self.select(store, budget)?;
            } else if let Some(kv) = self.batch.next(store, budget)? {
                self.chunk.push(kv);
            }
        }
    }

    /// Takes the next versions from the selection: the first few straight into the chunk, the others into the batch.
    fn select(&mut self, store: &Store, budget: &mut Budget) -> Result<(), StoreError> {
        let Self { selection, direct_left, batch, chunk, .. } = self;
        let bytes_max = self.read_ahead_bytes.min(if self.is_first_chunk { chunk.bytes_max } else { usize::MAX });
        let mut reader = store.reader();
        selection.step(store, budget, |point, budget| {
            if *direct_left > 0 {
                *direct_left -= 1;
                chunk.push(reader.charged(point, budget)?.kv);
                return Ok(!chunk.is_full());
            }
            batch.add(point, budget);
            Ok(batch.bytes() < bytes_max)
        })?;
        if selection.is_done() || batch.bytes() >= bytes_max {
            batch.seal();
        }
        Ok(())
    }
}

impl Chunk {
    fn push(&mut self, mut kv: KeyValue) {
        if self.keys_only {
            // A copy, because the key shares its buffer with values that the response must not keep alive.
            kv.key = kv.key.to_vec().into();
            kv.value = bytes::Bytes::new();
        }
        self.bytes += kv.key.len() + kv.value.len() + PAIR_BYTES;
        self.kvs.push(kv);
    }

    const fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
    }

    fn take(&mut self) -> Vec<KeyValue> {
        self.bytes = 0;
        std::mem::take(&mut self.kvs)
    }
}

/// The pairs that a scan reads one by one before it begins to batch.
const DIRECT_PAIRS: usize = 2;
const READ_AHEAD_BYTES: usize = 16 << 20;
const READ_AHEAD_BYTES_MIN: usize = 256 << 10;
/// The approximate encoded size of a pair's integers and tags.
const PAIR_BYTES: usize = 32;
