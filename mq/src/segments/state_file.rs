//! Segment files as the [`StateFile`] of a replica.
//!
//! The member flushes, snapshots and replaces a group's state through the traits of `triune_storage`, without knowing
//! the queue. This file implements them by calling the methods of the same names in the other files of `segments`.

use std::any::Any;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use triune_storage::{ChunkSummary, OrderedStore, Staged, StateFile, StateView, StoreBatch, StoreError, Table};

use super::SegmentStore;
use super::kept::KeptChunks;
use super::lock::lock;
use super::view::PinnedView;
use crate::tables::RECORDS;

type Segments = SegmentStore<Arc<dyn OrderedStore>>;

impl Segments {
    /// Returns the segment store behind a state file, or `None` for a state file of another kind.
    pub(crate) fn of(file: &dyn StateFile) -> Option<&Self> {
        (file as &dyn Any).downcast_ref()
    }
}

impl StateFile for Segments {
    fn pinned_view(&self) -> Result<Box<dyn StateView>, StoreError> {
        Ok(Self::pinned_view(self)?)
    }

    fn successor(&self, rows: Arc<dyn OrderedStore>) -> Result<Arc<dyn StateFile>, StoreError> {
        Ok(Arc::new(Self::successor(self, rows)?))
    }

    fn poison(&self) {
        Self::poison(self);
    }

    fn kept_chunks(&self) -> Option<Box<dyn triune_storage::KeptChunks>> {
        Some(Box::new(KeptChunks::default()))
    }

    /// Writes the chunks, and returns the rows, so that the member can commit those of several groups together.
    fn stage(&self, batch: StoreBatch) -> Result<Staged<'_>, StoreError> {
        self.with_parts(batch, |mut rows, chunks, deleted| {
            let changes = self.write_chunks(chunks, deleted, &mut rows)?;
            Ok(Staged { rows, finish: Box::new(move |result| self.finish(&changes, result)) })
        })
    }

    fn clean_up(&self) -> Result<(), StoreError> {
        Self::clean_up(self)
    }

    fn reclaim(&self) -> Result<bool, StoreError> {
        Self::reclaim(self)
    }

    fn begin_purge(&self) -> Result<(), StoreError> {
        Self::begin_purge(self)
    }

    fn is_purging(&self) -> bool {
        !lock(&self.purging).is_empty()
    }

    fn dead_bytes(&self) -> u64 {
        self.dead_bytes.load(Ordering::Relaxed)
    }
}

impl StateView for PinnedView {
    fn chunk_table(&self) -> Option<Table> {
        Some(RECORDS)
    }

    fn scan_summaries(
        &self,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], ChunkSummary) -> bool,
    ) -> Result<(), StoreError> {
        Self::scan_summaries(self, from, visit)
    }
}

impl triune_storage::KeptChunks for KeptChunks {
    fn table(&self) -> Table {
        RECORDS
    }

    fn keep(&mut self, old: &dyn StateFile, chunks: &[(Bytes, ChunkSummary)]) -> Result<Vec<bool>, StoreError> {
        let own = segments(old).locations()?;
        chunks.iter().map(|(key, chunk)| Self::keep(self, &own, key, *chunk)).collect()
    }

    fn missing_part(&self, key: &[u8], chunk: &Bytes) -> Bytes {
        Self::missing_part(self, key, chunk)
    }

    fn hand_over(self: Box<Self>, old: &dyn StateFile, successor: &dyn StateFile) -> Result<u64, StoreError> {
        Self::hand_over(*self, segments(old), segments(successor))
    }
}

fn segments(file: &dyn StateFile) -> &Segments {
    Segments::of(file).expect("kept chunks come from segment files, and so does their successor")
}
