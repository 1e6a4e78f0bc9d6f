//! Online defragmentation: rewrites a [`RedbStore`] into a smaller file while it is read and written.
//!
//! redb compacts a database in place only while no transaction is open, which would stop all readers. So the rows are
//! copied in key order to `<path>.defrag`, one slice per step. The copy is compacted and renamed over the original.
//! Only on a disk without space to begin a copy is the store first compacted in place, while readers wait.
//!
//! A rewrite has a different purpose: free pages keep the bytes of deleted rows, and the copy has none of them. It
//! replaces the store even if it is no smaller. It is not compacted, so that none of its steps is long.
//!
//! The caller runs `Defragmentation::step` until no work is left. The cursor is the last row copied, and the journal
//! collects the commits since the last step.
//!
//! ```text
//! Copying ── last slice: compact, rename, switch readers ──▶ Retiring ── last old view dropped ──▶ Ended
//!    ╰────── an error, or the copy is not smaller: remove the copy ──────────────────────────────────╯
//! ```
//! 1. After each step the copy equals the store up to the cursor. Commits between steps are journaled, and the next
//!    step replays those at or below the cursor. Later slices find the others.
//! 2. A slice grows by the bytes committed above the cursor, so writers cannot keep the copy from finishing.
//! 3. No commit runs during a step. At the rename both files hold the same state, so a crash may leave either.
//! 4. Readers wait only for a pointer swap. Open views keep the old file, and a step closes it, not the last reader.

use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use redb::Database;

use super::{Backend, Engine, RedbConfig, RedbStore, Verify, engine_error, open_engine, write};
use crate::disk::parent;
use crate::guarded::{Guard, GuardedFile};
use crate::{Disk, DiskError, DiskFile, OpenMode, StoreBatch, StoreError, StoreView, Table};

/// A defragmentation in progress. Dropping it abandons the work and removes the copy.
#[derive(Debug)]
pub struct Defragmentation {
    store: Arc<RedbStore>,
    disk: Arc<dyn Disk>,
    purpose: Purpose,
    phase: Phase,
    slice_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Shrink,
    Rewrite,
}

impl Defragmentation {
    /// Starts to defragment `store`, which must have been opened on `disk`.
    ///
    /// # Errors
    /// When the store is already being defragmented, and as [`Defragmentation::step`].
    pub fn begin(store: Arc<RedbStore>, disk: Arc<dyn Disk>) -> Result<Self, StoreError> {
        Self::ensure_space(&store, &*disk)?;
        Self::with_purpose(store, disk, Purpose::Shrink)
    }

    /// Shrinks the file of `store` in place if `disk` has no space to begin a copy. Reads wait meanwhile.
    ///
    /// A store can fill its disk to the last block, and deleting its rows does not shrink its file.
    ///
    /// # Errors
    /// If the disk fails, or the store is poisoned.
    pub fn ensure_space(store: &RedbStore, disk: &dyn Disk) -> Result<(), StoreError> {
        if disk.space()?.is_some_and(|space| space.free < START_BYTES) {
            store.compact_in_place()?;
        }
        Ok(())
    }

    /// Starts to replace the file of `store` with one that has no bytes of the rows that are deleted now.
    ///
    /// # Errors
    /// As [`Defragmentation::begin`].
    pub fn rewrite(store: Arc<RedbStore>, disk: Arc<dyn Disk>) -> Result<Self, StoreError> {
        Self::with_purpose(store, disk, Purpose::Rewrite)
    }

    fn with_purpose(store: Arc<RedbStore>, disk: Arc<dyn Disk>, purpose: Purpose) -> Result<Self, StoreError> {
        match &mut *store.lock_journal() {
            Some(_) => return Err(StoreError::Engine("a defragmentation is already running".to_owned())),
            journal => *journal = Some(Journal::default()),
        }

        // From here on, an error drops `this`, which removes the copy and ends the journal.
        let mut this = Self { store, disk, purpose, phase: Phase::Ended, slice_bytes: SLICE_BYTES };
        if purpose == Purpose::Shrink {
            this.disk.release_spare()?;
        }
        let file = this.disk.open(&copy_path(&this.store.path), OpenMode::Create)?;
        file.set_len(0)?;
        let guarded = this.with_space_reserve(&file);
        let backend = if purpose == Purpose::Shrink { Backend::dense(guarded) } else { Backend::sparse(&guarded) };
        let database = open_engine(backend, &RedbConfig { cache_bytes: COPY_CACHE_BYTES }, Verify::No)?;
        this.phase = Phase::Copying(Target { file, database, cursor: None });
        Ok(this)
    }

    /// Performs the next step, and returns whether work remains. Commits wait while it runs; reads do not.
    ///
    /// A step copies about 4 MiB, except the last one, which also visits every page of the copy. Work is left for as
    /// long as a view of the old file is open.
    ///
    /// # Errors
    /// [`DiskError::NoSpace`] when the copy does not fit alongside the store. Any error aborts the defragmentation and
    /// leaves the store's contents unchanged. If it is unknown which file a restart would find, the store is also
    /// poisoned.
    pub fn step(&mut self) -> Result<bool, StoreError> {
        self.phase = match std::mem::replace(&mut self.phase, Phase::Ended) {
            Phase::Copying(target) => self.copy(target)?,
            Phase::Retiring(old) => match Arc::try_unwrap(old) {
                // No view is left, so dropping the engine closes the old file.
                Ok(_closed) => Phase::Ended,
                Err(old) => {
                    std::thread::sleep(RETIRE_PAUSE);
                    Phase::Retiring(old)
                }
            },
            Phase::Ended => Phase::Ended,
        };
        Ok(!matches!(self.phase, Phase::Ended))
    }

    /// Replays the journal into the copy and adds the next slice of rows. After the last one, switches to the copy.
    fn copy(&self, mut target: Target) -> Result<Phase, StoreError> {
        let mut journal = self.store.lock_journal();
        let Journal { mut writes, failure } = journal.replace(Journal::default()).unwrap_or_default();
        if let Some(error) = failure {
            return Err(error);
        }
        if self.store.poisoned.load(Ordering::Acquire) {
            return Err(StoreError::Poisoned);
        }

        // Writes above the cursor are not replayed, because a later slice finds them. They enlarge this slice (rule 2).
        let ahead = writes.ops.extract_if(.., |(table, key, _)| !target.has_passed(*table, key));
        let ahead_bytes: usize = ahead.map(|(_, key, value)| key.len() + value.map_or(0, |value| value.len())).sum();
        let more = target.read_slice(&self.store.begin_read()?, self.slice_bytes + ahead_bytes, &mut writes)?;
        write(&target.database, &writes)?;
        if more { Ok(Phase::Copying(target)) } else { self.switch(target) }
    }

    /// Replaces the store's file with the complete copy. The caller holds the journal's lock.
    fn switch(&self, Target { file, mut database, .. }: Target) -> Result<Phase, StoreError> {
        if self.purpose == Purpose::Shrink {
            database.compact().map_err(engine_error)?;
        }
        database.close().map_err(engine_error)?;
        let old = self.store.engine();
        if self.purpose == Purpose::Shrink {
            // redb doubles a file that has no free page. Without spare pages the next commit would undo much of the gain.
            let used = file.len()?;
            let bytes = used + (used / 8).next_multiple_of(SPARE_UNIT_BYTES);
            // The copy would save nothing, so it is abandoned. `drop` removes it.
            if bytes >= old.file.len()? {
                return Ok(Phase::Ended);
            }
            self.with_space_reserve(&file).allocate(bytes)?;
        }
        file.sync()?;
        let new = Arc::new(Engine::open(file, old.config.clone(), Verify::No)?);
        let path = &self.store.path;
        if let Err(error) = self.disk.rename(&copy_path(path), path).and_then(|()| self.disk.sync_dir(parent(path))) {
            // A later commit could go to the file that does not survive a crash.
            self.store.poisoned.store(true, Ordering::Release);
            return Err(error.into());
        }
        *self.store.engine.write().unwrap_or_else(PoisonError::into_inner) = new;
        Ok(Phase::Retiring(old))
    }

    /// Wraps the copy's file, so that it cannot take the last free space.
    fn with_space_reserve(&self, file: &Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let guard = SpaceReserve { disk: Arc::clone(&self.disk), path: copy_path(&self.store.path) };
        Arc::new(GuardedFile { file: Arc::clone(file), guard })
    }
}

impl Drop for Defragmentation {
    fn drop(&mut self) {
        self.phase = Phase::Ended;
        if let Err(error) = remove_copy(&*self.disk, &self.store.path) {
            tracing::warn!(%error, "cannot remove an unfinished copy of the store; the next start removes it");
        }
        // A rewrite has not released the spare, and another store on this disk may need it for a shrink.
        if self.purpose == Purpose::Shrink {
            self.disk.reserve_spare();
        }
        *self.store.lock_journal() = None;
    }
}

/// The commits since the last step.
#[derive(Debug, Default)]
pub(super) struct Journal {
    writes: StoreBatch,
    /// The error of a failed commit, which aborts the defragmentation. If the disk was full, that frees the space of
    /// the copy.
    failure: Option<StoreError>,
}

impl Journal {
    pub(super) fn record(&mut self, batch: StoreBatch, outcome: &Result<(), StoreError>) {
        match outcome {
            Ok(()) => self.writes.ops.extend(batch.ops),
            Err(error) => self.failure = Some(error.clone()),
        }
    }
}

#[derive(Debug)]
enum Phase {
    Copying(Target),
    /// The copy is in use. Waits for the last view of the old file.
    Retiring(Arc<Engine>),
    Ended,
}

/// The copy while it is filled.
#[derive(Debug)]
struct Target {
    file: Arc<dyn DiskFile>,
    database: Database,
    /// The last row copied. `None` before the first slice.
    cursor: Option<(Table, Bytes)>,
}

impl Target {
    /// Whether the row is at or below the cursor.
    fn has_passed(&self, table: Table, key: &Bytes) -> bool {
        self.cursor.as_ref().is_some_and(|(at, last)| (table, key) <= (*at, last))
    }

    /// Appends about `bytes` of the rows after the cursor to `batch`. Returns `false` if it reached the end.
    fn read_slice(
        &mut self,
        view: &dyn StoreView,
        mut bytes: usize,
        batch: &mut StoreBatch,
    ) -> Result<bool, StoreError> {
        let (first, mut after) = self.cursor.take().map_or((0, None), |(table, key)| (table.0, Some(key)));
        for table in (first..=u8::MAX).map(Table) {
            // Only the cursor's own table is continued. The later ones are read from their start.
            let after = after.take();
            let range = (after.as_deref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            view.scan(table, range, &mut |key, value| {
                batch.ops.push((table, Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value))));
                bytes = bytes.saturating_sub(key.len() + value.len());
                bytes > 0
            })?;
            if bytes == 0 {
                self.cursor = batch.ops.last().map(|(table, key, _)| (*table, key.clone()));
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Keeps a file out of the last free bytes of its disk: the log and the live store need them.
struct SpaceReserve {
    disk: Arc<dyn Disk>,
    path: String,
}

impl Guard for SpaceReserve {
    fn allocate(&self, file: &dyn DiskFile, len: u64) -> Result<(), DiskError> {
        let growth = len.saturating_sub(file.len()?);
        // A small copy leaves only as much free as its own size. Otherwise a store that has filled its disk and was
        // then emptied could never be copied.
        let reserve = RESERVE_BYTES_MAX.min(len);
        if self.disk.space()?.is_some_and(|space| space.free < growth + reserve.min(space.total / 8)) {
            return Err(DiskError::NoSpace { path: self.path.clone() });
        }
        file.allocate(len)
    }
}

/// Removes the unfinished copy of the store at `path`, if there is one.
pub(super) fn remove_copy(disk: &dyn Disk, path: &str) -> Result<(), DiskError> {
    match disk.remove(&copy_path(path)) {
        Err(DiskError::NotFound { .. }) => Ok(()),
        removed => removed,
    }
}

fn copy_path(path: &str) -> String {
    format!("{path}.defrag")
}

/// Bytes of keys and values copied in one step.
const SLICE_BYTES: usize = 4 << 20;
const COPY_CACHE_BYTES: usize = 16 << 20;
/// Spare space is a multiple of this. redb accepts a file that was extended by whole pages.
const SPARE_UNIT_BYTES: u64 = 256 << 10;
/// The copy leaves this much of the disk free, but no more than its own size or an eighth of the disk.
const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// The free space that is needed to begin a copy. The copy of an emptied store fits into it, with its reserve.
const START_BYTES: u64 = 8 << 20;
/// How long a step waits for the views of the old file.
const RETIRE_PAUSE: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fate, MemDisk, MemStore, OrderedStore};

    const TABLES: [Table; 3] = [Table(0), Table(7), Table(255)];

    fn open(disk: &MemDisk) -> Arc<RedbStore> {
        Arc::new(RedbStore::open(disk, "state", RedbConfig { cache_bytes: 0 }).unwrap())
    }

    /// Sets these keys in every table to 100 bytes of `fill`, or deletes them.
    fn batch(keys: impl IntoIterator<Item = u32>, fill: Option<u8>) -> StoreBatch {
        let op = |table, key: u32| (table, key.to_be_bytes().to_vec().into(), fill.map(|fill| vec![fill; 100].into()));
        StoreBatch { ops: keys.into_iter().flat_map(|key| TABLES.map(|table| op(table, key))).collect() }
    }

    /// Writes or deletes 3 MB in addition to the rows of [`fragmented`]. Few large rows take less time than many small
    /// ones.
    fn ballast(fill: Option<u8>) -> StoreBatch {
        let mut ballast = batch(100..1_500, None);
        for (_, _, value) in &mut ballast.ops {
            *value = fill.map(|fill| vec![fill; 800].into());
        }
        ballast
    }

    fn rows(view: &dyn StoreView) -> Vec<(Table, Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        for table in TABLES {
            let mut visit = |key: &[u8], value: &[u8]| {
                rows.push((table, key.to_vec(), value.to_vec()));
                true
            };
            view.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut visit).unwrap();
        }
        rows
    }

    /// A store of 60 rows in a file that is mostly free.
    fn fragmented(disk: &MemDisk) -> Arc<RedbStore> {
        let store = open(disk);
        let large = |value| StoreBatch { ops: vec![(Table(1), Bytes::from_static(b"large"), value)] };
        store.commit(large(Some(vec![0; 400 << 10].into()))).unwrap();
        store.commit(batch(0..20, Some(1)).followed_by(large(None))).unwrap();
        store
    }

    fn begin(store: &Arc<RedbStore>, disk: &MemDisk) -> Result<Defragmentation, StoreError> {
        let mut defragmentation = Defragmentation::begin(Arc::clone(store), Arc::new(disk.clone()))?;
        defragmentation.slice_bytes = 4_000;
        Ok(defragmentation)
    }

    fn defragment(store: &Arc<RedbStore>, disk: &MemDisk) -> Result<(), StoreError> {
        let mut defragmentation = begin(store, disk)?;
        while defragmentation.step()? {}
        Ok(())
    }

    #[test]
    #[ignore = "slow: .ci/long has it"]
    fn commits_between_steps_are_kept_and_cannot_outrun_the_copy() {
        let (disk, model) = (MemDisk::new(), MemStore::new());
        let store = open(&disk);
        let commit = |batch: StoreBatch| {
            model.commit(batch.clone()).unwrap();
            store.commit(batch).unwrap();
        };
        commit(batch(0..5_000, Some(1)));
        commit(batch(0..4_500, None));
        let before = store.bytes().unwrap();
        let mut defragmentation = begin(&store, &disk).unwrap();
        let mut round = 0;
        while defragmentation.step().unwrap() {
            // Appends more than a slice to each table, and changes rows below, at and above the cursor.
            commit(batch(5_000 + round * 50..5_050 + round * 50, Some(2)));
            commit(batch([4_500 + round, 4_999 - round], None));
            if let Phase::Copying(Target { cursor: Some((table, key)), .. }) = &defragmentation.phase {
                commit(StoreBatch { ops: vec![(*table, key.clone(), Some(Bytes::from_static(b"changed")))] });
            }
            round += 1;
            assert!(round < 50, "the copy does not catch up");
        }
        assert!(round > 10 && store.bytes().unwrap() < before, "{round} rounds, {before} to {:?}", store.bytes());
        let restarted = open(&disk.power_loss(&mut |_| Fate::Lost));
        assert!(rows(&*restarted.view().unwrap()) == rows(&*model.view().unwrap()));
    }

    #[test]
    #[ignore = "slow: .ci/long has it"]
    fn the_next_commits_do_not_take_the_space_again() {
        let disk = MemDisk::new();
        let store = open(&disk);
        store.commit(batch(0..8_000, Some(1))).unwrap();
        store.commit(batch(0..4_000, None)).unwrap();
        defragment(&store, &disk).unwrap();
        for key in 0..10 {
            store.commit(batch([key], Some(2))).unwrap();
        }
        let row_bytes = 4_000 * 3 * 104;
        assert!(store.bytes().unwrap() < row_bytes * 3 / 2, "{:?}", store.bytes());
    }

    #[test]
    fn a_view_of_the_old_file_stays_readable() {
        let disk = MemDisk::new();
        let store = fragmented(&disk);
        let view = store.view().unwrap();
        store.commit(batch(0..10, None)).unwrap();
        let mut defragmentation = begin(&store, &disk).unwrap();
        assert!(begin(&store, &disk).is_err(), "one at a time");
        assert!((0..5).all(|_| defragmentation.step().unwrap()));
        assert_eq!((rows(&*view).len(), rows(&*store.view().unwrap()).len()), (60, 30));
        drop(view);
        assert_eq!(defragmentation.step(), Ok(false));
    }

    #[test]
    fn a_full_disk_ends_it_and_leaves_the_store_writable() {
        let disk = MemDisk::new();
        let store = fragmented(&disk);
        store.commit(ballast(Some(1))).unwrap();
        // The copy would fit, but only by taking the reserve.
        disk.open("other", OpenMode::Create).unwrap().allocate(100 << 20).unwrap();
        disk.set_capacity(Some(disk.used() + START_BYTES));
        assert!(matches!(defragment(&store, &disk), Err(StoreError::Disk(DiskError::NoSpace { .. }))));
        assert_eq!(disk.list("").unwrap(), ["other", "state"]);
        store.commit(ballast(None)).unwrap();
        // Less than an eighth of the disk is enough for a small copy.
        disk.set_capacity(Some(disk.used() + START_BYTES));
        defragment(&store, &disk).unwrap();
    }

    #[test]
    fn an_emptied_store_shrinks_on_a_disk_without_a_free_block() {
        let disk = MemDisk::new();
        let store = fragmented(&disk);
        [Some(1), None].into_iter().for_each(|fill| store.commit(ballast(fill)).unwrap());
        let (view, before) = (store.view().unwrap(), disk.used());
        disk.set_capacity(Some(before));
        let mut defragmentation = Defragmentation::begin(Arc::clone(&store), Arc::new(disk.clone())).unwrap();
        assert_eq!(rows(&*view).len(), 60);
        drop(view);
        while defragmentation.step().unwrap() {}
        assert!(disk.used() < before / 4 && rows(&*store.view().unwrap()).len() == 60);
    }

    #[test]
    #[ignore = "slow: .ci/long has it"]
    fn no_commit_is_lost_whichever_disk_operation_fails() {
        for (power_cut, fate) in [(true, Fate::Torn), (false, Fate::Lost), (false, Fate::Kept)] {
            let completed = (0..1_000).any(|operation| {
                let disk = MemDisk::new();
                let store = fragmented(&disk);
                let before = store.bytes().unwrap();
                if power_cut {
                    disk.cut_power_after(operation)
                } else {
                    disk.fail_op(operation)
                }
                let completed = defragment(&store, &disk).is_ok();
                assert!(!completed || store.bytes().unwrap_or(0) < before);
                let acknowledged = store.commit(batch([20], Some(1))).is_ok();
                let disk = disk.power_loss(&mut |_| fate);
                let found = rows(&*open(&disk).view().unwrap()).len();
                assert!(found == 63 || (found == 60 && !acknowledged), "operation {operation}, {fate:?}: {found} rows");
                assert_eq!(disk.list("").unwrap(), ["state"]);
                // The fault has moved past the defragmentation into the commit after it.
                completed && !acknowledged
            });
            assert!(completed);
        }
    }
}
