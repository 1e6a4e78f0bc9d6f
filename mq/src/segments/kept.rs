//! Decides which chunks of a snapshot a lagging replica already has, and hands them to its successor without a copy.
//!
//! A chunk is original unless compaction has written it. The successor is the new store into which the snapshot is
//! loaded, and shares the old store's directory. The receiver calls `keep` for each chunk that the snapshot lists,
//! `missing_part` for each that is sent, and `hand_over` at the end.
//!
//! ```text
//! the sender's chunks     │     │     │  b  │  c  │      b and c are sent, and the first batches of b are dropped
//! the receiver's       │    │   │   │    │
//!                          ▲ needed from here, says the snapshot: the receiver's first chunk is not handed over
//! ```
//! 1. The receiver's state is an earlier state of the sender's log, and a topic's number is never reused. So the two
//!    have the same batch at each offset of a partition, wherever their chunks end.
//! 2. A replica removes only chunks that no later state needs. So it has every needed batch below its last chunk's end,
//!    and may continue committing while the snapshot arrives.
//! 3. Compaction writes new contents under old keys. Its chunks are kept only if their length and checksum are equal.
//! 4. No segment file is read. Corruption stays where it is, for `repair`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use prost::Message as _;
use triune_storage::{ChunkSummary, Direction, StoreBatch, StoreError, StoreView};

use super::files::is_compacted;
use super::location::{Location, SegmentId};
use super::repair::AnySegmentStore;
use super::view::PinnedView;
use super::{Segment, segment};
use crate::batch::BatchView;
use crate::queue::cleanup::needed_offsets;
use crate::tables::{RECORDS, SEGMENTS};

/// The chunks of a store that its successor takes over.
///
/// Its size grows with the partitions and the compacted chunks, not with the other chunks.
#[derive(Debug, Default)]
pub(super) struct KeptChunks {
    /// For each partition of the snapshot, where the store's original chunks ended when it was first compared.
    ends: BTreeMap<Partition, i64>,
    /// The compacted chunks of the snapshot that the store has too, by key.
    compacted: BTreeMap<Vec<u8>, ChunkSummary>,
}

/// The part of a key before the end offset.
type Partition = [u8; 12];

impl KeptChunks {
    /// Returns whether `own` has the records of a snapshot's chunk. If so, they are kept.
    ///
    /// # Errors
    /// If the inner store fails.
    pub(super) fn keep(&mut self, own: &PinnedView, key: &[u8], chunk: ChunkSummary) -> Result<bool, StoreError> {
        let Some((partition, end)) = original(key) else {
            let is_equal = own.locate(key)?.is_some_and(|(_, location)| summary(location) == chunk);
            if is_equal {
                self.compacted.insert(key.to_vec(), chunk);
            }
            return Ok(is_equal);
        };
        let own_end = match self.ends.get(&partition) {
            Some(own_end) => *own_end,
            None => *self.ends.entry(partition).or_insert(last_end(own, partition)?),
        };
        Ok(end <= own_end)
    }

    /// Returns a received chunk without the batches that are kept.
    pub(super) fn missing_part(&self, key: &[u8], chunk: &Bytes) -> Bytes {
        let own_end = original(key).and_then(|(partition, _)| self.ends.get(&partition));
        let kept = BatchView::all(chunk).take_while(|batch| own_end.is_some_and(|end| batch.end_offset() <= *end));
        chunk.slice(kept.map(BatchView::len).sum::<usize>()..)
    }

    /// Lists the kept chunks and their files in `successor`, and returns their size. It must hold all other rows of the
    /// snapshot. Afterwards, commit to neither store until one of them is discarded.
    ///
    /// # Errors
    /// If an inner store fails, or `old` has lost a compacted chunk that it had. [`StoreError::Corrupt`] if one of the
    /// files is missing or too short.
    pub(super) fn hand_over(mut self, old: &AnySegmentStore, successor: &AnySegmentStore) -> Result<u64, StoreError> {
        let mut used = BTreeMap::new();
        let mut after = Some(Vec::new());
        let mut rows = StoreBatch::default();
        // Each slice is committed before the next. The last one is committed below, together with the rows of the
        // files.
        while let Some(key) = after {
            if !rows.ops.is_empty() {
                successor.inner.commit(std::mem::take(&mut rows))?;
            }
            after = self.list_slice(&old.locations()?, &*successor.inner.view()?, &key, &mut used, &mut rows)?;
        }
        // `list_slice` has removed each compacted chunk that it found. The sender has not sent those that remain.
        if !self.compacted.is_empty() {
            return Err(StoreError::Engine("a compacted chunk was replaced while the snapshot arrived".into()));
        }
        for (id, Used { chunks, bytes }) in &used {
            let Segment { len, .. } = segment(&*old.inner.view()?, *id)?;
            old.files.require(*id, len)?;
            let row = Segment { len, chunks: *chunks, unused: len.saturating_sub(*bytes) };
            rows.ops.push((SEGMENTS, id.key(), Some(row.encode_to_vec().into())));
        }
        successor.inner.commit(rows)?;
        Ok(used.values().map(|used| used.bytes).sum())
    }

    /// Adds the rows of the kept chunks above `after`. Returns the last key if more may follow.
    fn list_slice(
        &mut self,
        old: &PinnedView,
        snapshot: &dyn StoreView,
        after: &[u8],
        used: &mut BTreeMap<SegmentId, Used>,
        rows: &mut StoreBatch,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let mut last = None;
        // The current partition, and the first offset that the snapshot needs of it.
        let mut needed_from = None;
        old.scan_locations((Excluded(after), Unbounded), Direction::Forward, &mut |key, id, location| {
            let is_kept = match original(key) {
                None => {
                    let is_equal = self.compacted.get(key) == Some(&summary(location));
                    if is_equal {
                        self.compacted.remove(key);
                    }
                    is_equal
                }
                Some((partition, end)) => {
                    if needed_from.is_none_or(|(of, _)| of != partition) {
                        needed_from = Some((partition, needed_offsets(snapshot, key)?.map_or(0, |range| range.start)));
                    }
                    let is_needed = needed_from.is_some_and(|(_, start)| start < end);
                    // A chunk that was written after the comparison has come with the snapshot.
                    let was_compared = self.ends.get(&partition).is_some_and(|own_end| end <= *own_end);
                    is_needed && was_compared
                }
            };
            if is_kept {
                let used = used.entry(id).or_default();
                used.chunks += 1;
                used.bytes += location.len;
                rows.ops.push((RECORDS, Bytes::copy_from_slice(key), Some(location.encode_to_vec().into())));
            }
            last = (rows.ops.len() >= SLICE_ROWS).then(|| key.to_vec());
            Ok(last.is_none())
        })?;
        Ok(last)
    }
}

/// The kept part of a segment.
#[derive(Default)]
struct Used {
    chunks: u64,
    bytes: u64,
}

impl PinnedView {
    /// Visits the chunks in [`RECORDS`] until `visit` returns false, without reading a segment file.
    ///
    /// # Errors
    /// If the inner store fails.
    pub(super) fn scan_summaries(
        &self,
        from: Bound<&[u8]>,
        mut visit: impl FnMut(&[u8], ChunkSummary) -> bool,
    ) -> Result<(), StoreError> {
        self.scan_locations((from, Unbounded), Direction::Forward, &mut |key, _, location| {
            Ok(visit(key, summary(location)))
        })
    }
}

const fn summary(location: Location) -> ChunkSummary {
    ChunkSummary { len: location.len, crc: location.crc }
}

/// Splits the key of a chunk that compaction has not written into its partition and its end offset.
fn original(key: &[u8]) -> Option<(Partition, i64)> {
    let (partition, end) = key.split_last_chunk().filter(|_| !is_compacted(key))?;
    // The sign bit of the offset is flipped in the key, so that bytes sort like numbers.
    Some((partition.try_into().ok()?, i64::from_be_bytes(*end) ^ i64::MIN))
}

/// Returns where the partition's last original chunk ends, or 0 if it has none.
fn last_end(view: &PinnedView, partition: Partition) -> Result<i64, StoreError> {
    let highest = [&partition[..], &[0xff; 8]].concat();
    let mut end = 0;
    view.scan_locations((Included(&partition), Included(&highest)), Direction::Reverse, &mut |key, _, _| {
        end = original(key).map_or(0, |(_, end)| end);
        Ok(false)
    })?;
    Ok(end)
}

/// The rows in one commit.
const SLICE_ROWS: usize = 1 << 16;
