//! Segment files: an ordered store that keeps the values of [`RECORDS`] in append-only files, one series per topic.
//!
//! ```text
//! inner store   RECORDS:  partition, end offset ─▶ segment, position, length, checksum
//!               SEGMENTS: topic, segment ─▶ committed length, chunks in use    │
//! <dir>/<topic>-<segment>.log   │ chunk │ chunk │ chunk │ … ◀──────────────────┘
//!
//! commit: append chunks ─▶ sync files and directory ─▶ commit the inner store ─▶ remove unused files
//! ```
//! The inner store is the wrapped one, which keeps only the chunk's location. Each flush of the queue is one commit. A
//! view reads the state as of one commit, and a pinned view keeps its files on disk, for a snapshot or a backup.
//!
//! A topic's partitions share its files, so a commit costs one sync per topic, however many partitions it touches. The
//! syncs of many topics run concurrently. No file stays open between calls.
//!
//! 1. The inner store is the only commit point. Bytes and files that it does not list have no meaning, so a torn write
//!    is never mistaken for corruption.
//! 2. Committed bytes are never overwritten, and a chunk is returned only if it matches its checksum. `repair` rewrites
//!    a corrupt chunk at a new location.
//! 3. A file is removed with its last chunk. An older view then fails to read that chunk, unless it is pinned.
//! 4. A commit is atomic, with one exception: on a full disk, removals of chunks are committed first. Otherwise
//!    deleting records could not free space for the commit that deletes them. A compacted chunk waits for its
//!    replacement.
//! 5. A commit that empties a topic's row in [`TOPICS`] removes all its files immediately. Its rows in [`RECORDS`] then
//!    appear only in `scan_keys`, until the queue has garbage-collected them.
//!
//! Source: Lu et al., "WiscKey: Separating Keys from Values in SSD-conscious Storage" (FAST 2016).

mod files;
mod kept;
mod location;
mod lock;
mod pins;
mod reclaim;
pub(crate) mod repair;
mod state_file;
pub(crate) mod view;

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use prost::Message;
use triune_storage::{Disk, KeyRange, OrderedStore, StoreBatch, StoreError, StoreView, Table};

use self::files::{Append, Files, is_compacted};
use self::location::{Location, SegmentId, topic_of};
use self::lock::lock;
use self::pins::Pins;
use self::view::PinnedView;
use crate::tables::{RECORDS, SEGMENTS, TOPICS};

/// Wraps an ordered store and keeps the queue's records in separate files. Other tables pass through.
#[derive(Debug)]
pub struct SegmentStore<S: ?Sized> {
    files: Arc<Files>,
    pins: Pins,
    /// The topics that have lost chunks since `reclaim` last checked them. It moves the remaining chunks out of files
    /// that are mostly unused.
    shrunk: Mutex<Topics>,
    /// The files that had unused bytes when a purge began. They get no more chunks, and `reclaim` empties them.
    purging: Mutex<BTreeSet<SegmentId>>,
    /// The unused bytes of all files.
    dead_bytes: AtomicU64,
    /// The run of `reclaim` that is in progress.
    reclaiming: Mutex<Option<reclaim::ReclaimPass>>,
    /// The number of the next file. It is shared with a successor, the store that is to replace this one in the same
    /// directory.
    next_segment: Arc<AtomicU64>,
    /// Set after a commit with an unknown outcome, or when a successor has taken over. No commit is accepted then.
    poisoned: AtomicBool,
    inner: S,
}

/// A row of [`SEGMENTS`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Segment {
    /// The committed length of the file.
    #[prost(uint64, tag = "1")]
    len: u64,
    /// How many rows point into the file.
    #[prost(uint64, tag = "2")]
    chunks: u64,
    /// The bytes of its removed chunks.
    #[prost(uint64, tag = "3")]
    unused: u64,
}

/// Changes to [`RECORDS`] by key. `None` removes the chunk.
type Chunks = BTreeMap<Bytes, Option<Bytes>>;

/// What one commit does to a segment.
struct Change {
    before: Segment,
    after: Segment,
    appended: Vec<Bytes>,
}

/// Topics by their numbers.
type Topics = BTreeSet<u64>;

type Changes = BTreeMap<SegmentId, Change>;

impl<S: OrderedStore> SegmentStore<S> {
    /// Opens the files in `dir`, which is created if necessary, and [cleans up](Self::clean_up) after a crash.
    ///
    /// # Errors
    /// As [`SegmentStore::clean_up`].
    pub fn open(inner: S, disk: Arc<dyn Disk>, dir: &str) -> Result<Self, StoreError> {
        let files = Arc::new(Files::open(disk, dir)?);
        let next_segment = files.list()?.iter().map(|id| id.number.saturating_add(1)).max().unwrap_or(0);
        let store = Self::with_files(inner, files, Arc::new(next_segment.into()));
        store.clean_up()?;
        Ok(store)
    }

    /// Starts a replacement for this store on an empty `inner`, for example to import a snapshot.
    ///
    /// It writes new files into the same directory, so replacing the inner store replaces everything atomically. This
    /// store may accept commits meanwhile. Only when one of the two is discarded, [clean up](Self::clean_up) the other.
    ///
    /// # Errors
    /// If this store is poisoned. It may be unknown then which files a restart needs.
    pub fn successor(&self, inner: S) -> Result<Self, StoreError> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(StoreError::Poisoned);
        }
        Ok(Self::with_files(inner, Arc::clone(&self.files), Arc::clone(&self.next_segment)))
    }

    /// Returns a view whose files stay on disk until it is dropped. Call it between commits, and read it on any thread.
    ///
    /// Its reads can still fail: a full disk, [`SegmentStore::clean_up`] and dropping this store remove the files.
    ///
    /// # Errors
    /// If the inner store fails.
    pub fn pinned_view(&self) -> Result<Box<PinnedView>, StoreError> {
        let pin = self.pins.add(self.next_segment.load(Ordering::Relaxed));
        Ok(Box::new(PinnedView { inner: self.inner.view()?, files: Arc::clone(&self.files), _pin: Some(pin) }))
    }

    /// Removes the files and bytes that this store has not committed.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a committed file is missing or too short. Nothing is removed then.
    pub fn clean_up(&self) -> Result<(), StoreError> {
        let committed = segments(&*self.inner.view()?, (Bound::Unbounded, Bound::Unbounded), usize::MAX)?;
        self.dead_bytes.store(committed.values().map(|segment| segment.unused).sum(), Ordering::Relaxed);
        for (id, segment) in &committed {
            self.files.require(*id, segment.len)?;
            if segment.is_sparse() {
                lock(&self.shrunk).insert(id.topic);
            }
        }
        self.pins.release_files();
        for id in self.files.list()? {
            self.files.trim(id, committed.get(&id).map_or(0, |segment| segment.len))?;
        }
        Ok(())
    }

    /// Rejects all later commits. Call it before a successor replaces this store.
    pub(crate) fn poison(&self) {
        self.poisoned.store(true, Ordering::Release);
        self.pins.release_files();
    }

    /// Returns the wrapped store, for maintenance that keeps its rows as they are.
    #[cfg(feature = "testing")]
    pub const fn inner(&self) -> &S {
        &self.inner
    }

    fn with_files(inner: S, files: Arc<Files>, next_segment: Arc<AtomicU64>) -> Self {
        Self {
            inner,
            files,
            pins: Pins::default(),
            shrunk: Mutex::default(),
            purging: Mutex::default(),
            dead_bytes: AtomicU64::new(0),
            reclaiming: Mutex::default(),
            next_segment,
            poisoned: false.into(),
        }
    }
}

impl<S: OrderedStore + ?Sized> SegmentStore<S> {
    /// Returns an ordinary view, which also shows where the chunks are. It does not keep their files.
    ///
    /// # Errors
    /// If the inner store fails.
    pub(crate) fn locations(&self) -> Result<PinnedView, StoreError> {
        Ok(PinnedView { inner: self.inner.view()?, files: Arc::clone(&self.files), _pin: None })
    }

    /// Passes `commit` the batch's plain rows, its chunks and the topics that it deletes.
    fn with_parts<T>(
        &self,
        mut batch: StoreBatch,
        commit: impl FnOnce(StoreBatch, &Chunks, &Topics) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(StoreError::Poisoned);
        }
        let mut chunks = Chunks::new();
        chunks.extend(batch.ops.extract_if(.., |(table, ..)| *table == RECORDS).map(|(_, key, chunk)| (key, chunk)));
        // The queue deletes a topic by emptying its row, and removes the row after garbage collection.
        let deleted =
            batch.ops.iter().filter(|(table, _, row)| *table == TOPICS && row.as_ref().is_none_or(Bytes::is_empty));
        let deleted: Topics = deleted.map(|(_, key, _)| topic_of(key)).collect();

        let result = commit(batch, &chunks, &deleted);
        if let Err(error) = &result {
            // Only a full disk is known to have changed nothing.
            self.poisoned.store(!error.is_full(), Ordering::Release);
        }
        result
    }

    /// Commits. On a full disk it frees what it can, commits the removals of chunks alone, and then retries the rest.
    fn commit_freeing_space(&self, rows: StoreBatch, chunks: &Chunks, deleted: &Topics) -> Result<(), StoreError> {
        let full = match self.commit_atomically(rows.clone(), chunks, deleted) {
            Err(error) if error.is_full() => error,
            result => return result,
        };
        let puts = chunks.iter().filter(|(_, chunk)| chunk.is_some());
        let growing: Topics = puts.map(|(key, _)| topic_of(key)).collect();
        // A compacted chunk may be removed because this commit writes its replacement. Removing it first could lose its
        // records, so it stays with the rest if its topic gets any chunk.
        let (rest, removals): (Chunks, Chunks) = chunks
            .clone()
            .into_iter()
            .partition(|(key, chunk)| chunk.is_some() || (is_compacted(key) && growing.contains(&topic_of(key))));
        if self.pins.is_empty() && removals.is_empty() && deleted.is_empty() {
            return Err(full);
        }
        // Space matters more than a running snapshot or backup, so the files that only pins keep are removed. The
        // second call removes those that the removals have just emptied.
        self.pins.release_files();
        self.commit_atomically(StoreBatch::default(), &removals, deleted)?;
        self.pins.release_files();
        self.commit_atomically(rows, &rest, deleted)
    }

    fn commit_atomically(&self, mut rows: StoreBatch, chunks: &Chunks, deleted: &Topics) -> Result<(), StoreError> {
        let changes = self.write_chunks(chunks, deleted, &mut rows)?;
        let result = self.inner.commit(rows);
        self.finish(&changes, &result);
        result
    }

    /// Writes and syncs the new chunks, and adds the rows that list them. The caller commits `rows`, and then calls
    /// `finish`.
    fn write_chunks(&self, chunks: &Chunks, deleted: &Topics, rows: &mut StoreBatch) -> Result<Changes, StoreError> {
        let changes = self.place(chunks, deleted, rows)?;
        let grown = changes.iter().filter(|(_, change)| !change.appended.is_empty());
        let appends: Vec<_> = grown
            .map(|(id, change)| Append { id: *id, position: change.before.len, chunks: &change.appended })
            .collect();
        let has_new_names = changes.values().any(|change| change.before.len == 0 && change.has_grown());

        let mut result = self.files.append_all(&appends);
        if result.is_ok() && has_new_names {
            result = self.files.sync_names();
        }
        let result = result.map_err(StoreError::from);
        if result.is_err() {
            self.finish(&changes, &result);
        }
        result.map(|()| changes)
    }

    /// Frees what the `result` of a commit leaves unused.
    fn finish(&self, changes: &Changes, result: &Result<(), StoreError>) {
        match result {
            Ok(()) => {
                for (id, Change { before, after, .. }) in changes {
                    if after.chunks > 0 {
                        self.dead_bytes.fetch_add(after.unused - before.unused, Ordering::Relaxed);
                    } else if before.len > 0 {
                        self.dead_bytes.fetch_sub(before.unused, Ordering::Relaxed);
                        lock(&self.purging).remove(id);
                        self.pins.remove_when_unpinned(&self.files, *id);
                    }
                }
            }
            Err(error) if error.is_full() => {
                self.release(changes.iter().filter(|(_, change)| change.has_grown()).map(|(id, _)| *id));
            }
            Err(_) => self.poisoned.store(true, Ordering::Release),
        }
    }

    fn new_segment(&self, topic: u64) -> SegmentId {
        SegmentId { topic, number: self.next_segment.fetch_add(1, Ordering::Relaxed) }
    }

    /// Gives each new chunk a location, and adds the rows that describe the result.
    fn place(&self, chunks: &Chunks, deleted: &Topics, rows: &mut StoreBatch) -> Result<Changes, StoreError> {
        let view = self.inner.view()?;
        let mut changes = Changes::new();
        for topic in deleted {
            for id in last_segments(&*view, *topic, usize::MAX)?.into_keys() {
                change(&mut changes, &*view, id)?.after.chunks = 0;
            }
        }
        let mut active: Option<SegmentId> = None;
        for (key, chunk) in chunks {
            let topic = topic_of(key);
            if let Some(old) = view.get(RECORDS, key)? {
                let (id, location) = Location::from_row(key, &old)?;
                let segment = &mut change(&mut changes, &*view, id)?.after;
                // The segments of a deleted topic are already at 0.
                segment.chunks = segment.chunks.saturating_sub(1);
                segment.unused += location.len;
                lock(&self.shrunk).insert(topic);
            }
            let Some(chunk) = chunk else {
                rows.ops.push((RECORDS, key.clone(), None));
                continue;
            };
            // The chunks are sorted by topic, so its newest file is looked up once.
            if active.is_none_or(|id| id.topic != topic) {
                active = last_segments(&*view, topic, 1)?.into_keys().find(|id| !lock(&self.purging).contains(id));
            }
            let id = match active {
                Some(id) if change(&mut changes, &*view, id)?.after.takes_chunks() => id,
                _ => *active.insert(self.new_segment(topic)),
            };
            let position = change(&mut changes, &*view, id)?.append(chunk);
            rows.ops.push((RECORDS, key.clone(), Some(Location::new(id, position, chunk).encode_to_vec().into())));
        }
        for (id, Change { after, .. }) in &changes {
            rows.ops.push((SEGMENTS, id.key(), (after.chunks > 0).then(|| after.encode_to_vec().into())));
        }
        Ok(changes)
    }

    /// Frees the space that these segments take beyond their committed state. The next `open` retries a failure.
    fn release(&self, ids: impl Iterator<Item = SegmentId>) {
        for id in ids {
            let committed = self.inner.view().and_then(|view| segment(&*view, id));
            if let Err(error) = committed.and_then(|segment| Ok(self.files.trim(id, segment.len)?)) {
                tracing::warn!(%error, "failed to free the unused space of a segment file");
            }
        }
    }
}

impl<S: OrderedStore + ?Sized> OrderedStore for SegmentStore<S> {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        Ok(Box::new(self.locations()?))
    }

    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
        self.with_parts(batch, |rows, chunks, deleted| {
            // A commit without chunks or deleted topics touches no file. If there are pins, it still goes through
            // `commit_freeing_space`, which can free their files on a full disk.
            if chunks.is_empty() && deleted.is_empty() && self.pins.is_empty() {
                self.inner.commit(rows)
            } else {
                self.commit_freeing_space(rows, chunks, deleted)
            }
        })
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if table == RECORDS { self.view()?.get(table, key) } else { self.inner.get(table, key) }
    }
}

impl Segment {
    /// Whether new chunks may be appended. A sparse file is mostly unused, and waits to be emptied.
    const fn takes_chunks(&self) -> bool {
        self.len < SEGMENT_BYTES && !self.is_sparse()
    }
}

impl Change {
    const fn has_grown(&self) -> bool {
        self.after.len > self.before.len
    }

    /// Returns the chunk's position in the file.
    fn append(&mut self, chunk: &Bytes) -> u64 {
        let position = self.after.len;
        self.after.len += chunk.len() as u64;
        self.after.chunks += 1;
        self.appended.push(chunk.clone());
        position
    }
}

/// Returns what this commit does to a segment, starting from its row if it is the first change.
fn change<'a>(changes: &'a mut Changes, view: &dyn StoreView, id: SegmentId) -> Result<&'a mut Change, StoreError> {
    Ok(match changes.entry(id) {
        btree_map::Entry::Occupied(entry) => entry.into_mut(),
        btree_map::Entry::Vacant(entry) => {
            let before = segment(view, id)?;
            entry.insert(Change { before, after: before, appended: Vec::new() })
        }
    })
}

/// Reads the row of a segment. A segment without a row is empty.
fn segment(view: &dyn StoreView, id: SegmentId) -> Result<Segment, StoreError> {
    Segment::decode(view.get(SEGMENTS, &id.key())?.unwrap_or_default()).map_err(|_| CORRUPT)
}

/// Reads the newest `count_max` segments of a topic.
fn last_segments(
    view: &dyn StoreView,
    topic: u64,
    count_max: usize,
) -> Result<BTreeMap<SegmentId, Segment>, StoreError> {
    let [first, last] = [0, u64::MAX].map(|number| SegmentId { topic, number }.key());
    segments(view, (Bound::Included(&first), Bound::Included(&last)), count_max)
}

/// Reads the last `count_max` segments of `range`.
fn segments(
    view: &dyn StoreView,
    range: KeyRange<'_>,
    count_max: usize,
) -> Result<BTreeMap<SegmentId, Segment>, StoreError> {
    let mut found = Vec::new();
    view.scan_rev(SEGMENTS, range, &mut |key, value| {
        found.push(SegmentId::from_key(key).zip(Segment::decode(value).ok()).ok_or(CORRUPT));
        found.len() < count_max
    })?;
    found.into_iter().collect()
}

/// A segment of this size gets no more chunks.
const SEGMENT_BYTES: u64 = if cfg!(test) { 2 << 10 } else { 128 << 20 };

const CORRUPT: StoreError = StoreError::Corrupt { table: SEGMENTS.0 };

#[cfg(test)]
mod tests;
