//! Moves the last chunks out of files that are mostly unused.
//!
//! Retention usually empties whole files. But partitions share files, so a quiet partition or a compacted chunk could
//! keep each of them alive. Such a file is sparse. A [`ReclaimPass`] scans one topic's rows and commits the chunks of
//! its sparse files again, which moves them to the newest file.
//!
//! The caller runs `reclaim` between commits, for as long as it returns true.
//!
//! Chunks are moved only while more than half of their topic's bytes are unused. That bounds the space, but not the
//! time for which a deleted record stays. So a purge empties every file that has unused bytes.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use triune_storage::{OrderedStore, StoreBatch, StoreError};

use super::location::{Location, SegmentId};
use super::lock::lock;
use super::{SEGMENT_BYTES, Segment, SegmentStore, last_segments, segments};
use crate::tables::RECORDS;

/// One scan over a topic's rows.
#[derive(Debug)]
pub(super) struct ReclaimPass {
    topic: u64,
    /// The files to empty.
    sparse_files: BTreeSet<SegmentId>,
    last_key: Vec<u8>,
}

impl<S: OrderedStore> SegmentStore<S> {
    /// Frees disk space: moves up to 4 MiB of chunks. Returns whether to call it again.
    ///
    /// It counts as a commit.
    ///
    /// # Errors
    /// As [`OrderedStore::commit`], or if a chunk is corrupt. A full disk is not an error.
    pub fn reclaim(&self) -> Result<bool, StoreError> {
        // A pinned view would keep the old files, so moving chunks would only take more space.
        if !self.pins.is_empty() {
            return Ok(false);
        }
        let mut current = lock(&self.reclaiming);
        let Some(mut pass) = current.take() else {
            let Some(topic) = lock(&self.shrunk).pop_first() else { return Ok(false) };
            *current = self.plan_pass(topic)?;
            return Ok(true);
        };
        let mut moves = StoreBatch::default();
        let has_more = self.read_slice(&mut pass, &mut moves)?;
        // Rewriting a chunk moves it to the end of the topic's newest file.
        if !moves.ops.is_empty() {
            match self.commit(moves) {
                Err(error) if error.is_full() => return Ok(false),
                result => result?,
            }
        }
        *current = has_more.then_some(pass);
        Ok(true)
    }

    /// Lets `reclaim` empty all files that have unused bytes now.
    pub(super) fn begin_purge(&self) -> Result<(), StoreError> {
        let mut files = segments(&*self.inner.view()?, (Unbounded, Unbounded), usize::MAX)?;
        files.retain(|_, segment| segment.unused > 0);
        lock(&self.shrunk).extend(files.keys().map(|id| id.topic));
        *lock(&self.purging) = files.into_keys().collect();
        Ok(())
    }

    /// Chooses the files to empty, those with the least to move first. Returns `None` if the topic needs no pass.
    fn plan_pass(&self, topic: u64) -> Result<Option<ReclaimPass>, StoreError> {
        let mut segments = Vec::from_iter(last_segments(&*self.inner.view()?, topic, usize::MAX)?);
        let sum = |bytes: fn(&Segment) -> u64| segments.iter().map(|(_, segment)| bytes(segment)).sum::<u64>();
        let is_wasteful = sum(|segment| segment.unused) > sum(Segment::used);
        segments.retain(|(id, segment)| (is_wasteful && segment.is_sparse()) || lock(&self.purging).contains(id));
        if segments.is_empty() {
            return Ok(None);
        }
        segments.sort_by_key(|(_, segment)| segment.used());
        // The sparse files may all remain until the end of the pass. Their copies must not fill the disk.
        let capacity = self.files.free_bytes()? / 4;
        let mut needed = 0;
        let mut sparse_files = BTreeSet::new();
        for (id, segment) in &segments {
            needed += segment.used();
            if needed > capacity {
                break;
            }
            sparse_files.insert(*id);
        }
        Ok((!sparse_files.is_empty()).then(|| ReclaimPass {
            topic,
            sparse_files,
            last_key: topic.to_be_bytes().into(),
        }))
    }

    /// Adds the next chunks of the pass's files to `moves`, and returns whether rows remain.
    fn read_slice(&self, pass: &mut ReclaimPass, moves: &mut StoreBatch) -> Result<bool, StoreError> {
        let after = pass.last_key.clone();
        let below = (pass.topic + 1).to_be_bytes();
        let mut reader = self.files.reader();
        let mut cost = 0;
        let mut result = Ok(());
        self.inner.view()?.scan(RECORDS, (Excluded(&after), Excluded(&below)), &mut |key, row| {
            key.clone_into(&mut pass.last_key);
            cost += ROW_COST_BYTES;
            result = Location::from_row(key, row).and_then(|(id, location)| {
                if pass.sparse_files.contains(&id) {
                    let chunk = reader.read(key, id, location)?;
                    moves.ops.push((RECORDS, Bytes::copy_from_slice(key), Some(chunk)));
                    cost += location.len;
                }
                Ok(())
            });
            result.is_ok() && cost < SLICE_BYTES
        })?;
        result.map(|()| cost >= SLICE_BYTES)
    }
}

impl Segment {
    /// Whether most of the file is unused. Such a file gets no more chunks.
    pub(super) const fn is_sparse(&self) -> bool {
        self.unused > self.used() && self.unused >= UNUSED_BYTES_MIN
    }

    const fn used(&self) -> u64 {
        self.len.saturating_sub(self.unused)
    }
}

/// Less unused space than this is not worth a move.
const UNUSED_BYTES_MIN: u64 = SEGMENT_BYTES / 128;
/// The work of one call of `reclaim`.
const SLICE_BYTES: u64 = SEGMENT_BYTES / 32;
/// What each scanned row counts as, so that a call also ends if it finds nothing to move.
const ROW_COST_BYTES: u64 = 1 << 10;
