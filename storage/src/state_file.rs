//! The trait [`StateFile`]: a replica's rows on disk, as the member's flushes, snapshots and backups need them.
//!
//! Most values are rows of an [`OrderedStore`]. A state file may keep the values of one table, its chunks, in files
//! outside that store. They are large and never change in place, so a snapshot lists them first, and its receiver
//! fetches only those that it is missing. The receiver builds a new state file, the successor, next to its old one.
//!
//! ```text
//! sender:    pinned_view ─ rows and summaries ─────▶ receiver: successor ─ keep ─ the missing chunks ─ hand_over
//! ```
//!
//! The receiver recognizes a chunk that it already has by its [`ChunkSummary`]. The queue's record batches are chunks.

use std::any::Any;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::store::{Direction, KeyRange, OrderedStore, StoreBatch, StoreError, StoreView, Table};

/// An [`OrderedStore`] that can be copied while it changes, and replaced atomically.
///
/// One thread commits and calls the methods below. [`PlainFile`] is the implementation without chunks.
pub trait StateFile: OrderedStore + Any {
    /// Returns a view that keeps its chunks on disk until it is dropped. It can be read on any thread.
    ///
    /// # Errors
    /// If the rows cannot be read.
    fn pinned_view(&self) -> Result<Box<dyn StateView>, StoreError>;

    /// Starts a replacement on the empty store `rows`. Replacing the rows then replaces the chunks too.
    ///
    /// # Errors
    /// [`StoreError::Poisoned`] if it is unknown which chunks a restart needs.
    fn successor(&self, rows: Arc<dyn OrderedStore>) -> Result<Arc<dyn StateFile>, StoreError>;

    /// Rejects all later commits. Call it before a successor takes this file's place.
    fn poison(&self);

    /// Begins to collect the chunks that a successor takes over. `None` if this file has no chunks.
    fn kept_chunks(&self) -> Option<Box<dyn KeptChunks>> {
        None
    }

    /// Makes the chunks of `batch` durable, and leaves the rows to the caller, who can commit them with other files'.
    ///
    /// # Errors
    /// As [`OrderedStore::commit`]. On a full disk, only `commit` tries to free space.
    fn stage(&self, batch: StoreBatch) -> Result<Staged<'_>, StoreError>;

    /// Removes the chunks that the rows do not list. Call it when a predecessor or a successor is abandoned.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a listed chunk is missing.
    fn clean_up(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Performs a short step of reclaiming unused space. Returns whether there was work to do.
    ///
    /// # Errors
    /// If the disk fails.
    fn reclaim(&self) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Lets the next calls of [`Self::reclaim`] remove the bytes of all chunks that are deleted now, whatever it costs.
    ///
    /// # Errors
    /// If the rows cannot be read.
    fn begin_purge(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether a chunk that was deleted before the last [`Self::begin_purge`] is still on the disk.
    fn is_purging(&self) -> bool {
        false
    }

    /// Returns the size of the deleted chunks that share a file with others, and so are still on the disk.
    fn dead_bytes(&self) -> u64 {
        0
    }
}

/// A commit whose chunks are durable and whose rows are still missing. Finish it before the file's next commit.
pub struct Staged<'a> {
    /// The rows to commit to the store that the state file wraps.
    pub rows: StoreBatch,
    /// Takes the result of committing the rows, and frees the chunks that are now unused.
    pub finish: Finish<'a>,
}

/// The last step of a [`Staged`] commit, which takes the result of committing its rows.
pub type Finish<'a> = Box<dyn FnOnce(&Result<(), StoreError>) + 'a>;

impl std::fmt::Debug for Staged<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Staged").field("rows", &self.rows).finish_non_exhaustive()
    }
}

/// A view of a [`StateFile`] that can also list the chunks without reading them.
pub trait StateView: StoreView {
    /// The table whose values are chunks. Chunks whose keys differ only in their last eight bytes are sent together in
    /// a snapshot.
    fn chunk_table(&self) -> Option<Table>;

    /// Visits the chunks in the order of their keys until `visit` returns false, without reading their bytes.
    ///
    /// # Errors
    /// If the rows cannot be read.
    fn scan_summaries(
        &self,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], ChunkSummary) -> bool,
    ) -> Result<(), StoreError>;
}

/// Describes a chunk without its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkSummary {
    /// The chunk's length in bytes.
    pub len: u64,
    /// The CRC32C of the whole chunk.
    pub crc: u32,
}

/// The chunks of a snapshot that its receiver already has. `old` is always the file that created this value.
pub trait KeptChunks: std::fmt::Debug + Send {
    /// The table whose values are chunks, as in [`StateView::chunk_table`].
    fn table(&self) -> Table;

    /// Takes the next chunks of the snapshot's list, and returns for each whether it is kept.
    ///
    /// # Errors
    /// If the rows cannot be read.
    fn keep(&mut self, old: &dyn StateFile, chunks: &[(Bytes, ChunkSummary)]) -> Result<Vec<bool>, StoreError>;

    /// Returns a received chunk without the part that is kept.
    fn missing_part(&self, key: &[u8], chunk: &Bytes) -> Bytes;

    /// Lists the kept chunks in `successor`, which must hold all other rows, and returns their size. Afterwards, commit
    /// to neither file until one of them is abandoned.
    ///
    /// # Errors
    /// If either file fails, or `old` no longer has a chunk.
    fn hand_over(self: Box<Self>, old: &dyn StateFile, successor: &dyn StateFile) -> Result<u64, StoreError>;
}

/// A state file that keeps all values in its rows.
#[derive(Debug)]
pub struct PlainFile {
    rows: Arc<dyn OrderedStore>,
    poisoned: AtomicBool,
}

impl PlainFile {
    /// Wraps a store without reading it.
    pub fn new(rows: Arc<dyn OrderedStore>) -> Self {
        Self { rows, poisoned: false.into() }
    }

    /// Fails once the file is poisoned.
    fn check(&self) -> Result<(), StoreError> {
        if self.poisoned.load(Ordering::Acquire) { Err(StoreError::Poisoned) } else { Ok(()) }
    }
}

impl OrderedStore for PlainFile {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        self.rows.view()
    }

    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
        self.check()?;
        self.rows.commit(batch)
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.rows.get(table, key)
    }
}

impl StateFile for PlainFile {
    fn pinned_view(&self) -> Result<Box<dyn StateView>, StoreError> {
        Ok(Box::new(PlainView(self.rows.view()?)))
    }

    fn successor(&self, rows: Arc<dyn OrderedStore>) -> Result<Arc<dyn StateFile>, StoreError> {
        self.check()?;
        Ok(Arc::new(Self::new(rows)))
    }

    fn poison(&self) {
        self.poisoned.store(true, Ordering::Release);
    }

    fn stage(&self, rows: StoreBatch) -> Result<Staged<'_>, StoreError> {
        self.check()?;
        Ok(Staged { rows, finish: Box::new(|_| {}) })
    }
}

struct PlainView(Box<dyn StoreView>);

impl StoreView for PlainView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(table, key)
    }

    fn scan_directed(
        &self,
        table: Table,
        range: KeyRange<'_>,
        direction: Direction,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.0.scan_directed(table, range, direction, visit)
    }
}

impl StateView for PlainView {
    fn chunk_table(&self) -> Option<Table> {
        None
    }

    fn scan_summaries(
        &self,
        _: Bound<&[u8]>,
        _: &mut dyn FnMut(&[u8], ChunkSummary) -> bool,
    ) -> Result<(), StoreError> {
        Ok(())
    }
}
