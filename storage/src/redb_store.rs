//! [`RedbStore`]: an [`OrderedStore`] in one redb file on a [`Disk`]. It is the member's state file.
//!
//! Each [`Table`] is a redb table, and each batch a redb transaction. A commit takes two syncs (redb's quick repair),
//! so that reopening the file needs no repair.
//!
//! A stored value is `CRC32C(table, key, value) little-endian ‖ value`, so a corrupt value is reported and never
//! served. Corruption to the tree around the values could hide rows, so opening the store verifies redb's checksum of
//! every page.
//!
//! 1. A failed commit poisons the store, unless the disk was full. In that case redb can no longer read, so it is
//!    reopened in place, as after a crash, and later commits proceed normally.
//! 2. Reads see the last commit that returned `Ok`, or one that failed after it was durable.
//! 3. A view remains usable after such a reopen if nothing was committed since it began. Otherwise its reads may fail.

mod backend;
mod defrag;
mod scrub;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use bytes::Bytes;
use redb::{Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, TableDefinition, TableError};

use self::backend::Backend;
use self::defrag::Journal;
use crate::disk::parent;
use crate::{
    Direction, Disk, DiskError, DiskFile, KeyRange, OpenMode, OrderedStore, StoreBatch, StoreError, StoreView, Table,
};

pub use self::defrag::Defragmentation;
pub use self::scrub::ScrubCursor;

/// The settings of a [`RedbStore`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedbConfig {
    /// Memory for cached pages, in bytes. Default 64 MiB.
    pub cache_bytes: usize,
}

impl Default for RedbConfig {
    fn default() -> Self {
        Self { cache_bytes: 64 << 20 }
    }
}

/// An ordered store in one file.
pub struct RedbStore {
    /// The current file. The end of a [`Defragmentation`] replaces it.
    engine: RwLock<Arc<Engine>>,
    path: String,
    /// The commits that a running defragmentation has yet to copy, or `None` if none runs. Each commit and each step of
    /// a defragmentation keeps this locked throughout.
    journal: Mutex<Option<Journal>>,
    /// Whether a write failed for a reason other than a full disk. All later commits then fail.
    poisoned: AtomicBool,
}

impl RedbStore {
    /// Opens or creates the store at `path`, in an existing directory. The file name is durable on return.
    /// It reads every page that is in use.
    ///
    /// # Errors
    /// [`StoreError::Disk`], or [`StoreError::Engine`] if the file is corrupt or not a store.
    pub fn open(disk: &dyn Disk, path: &str, config: RedbConfig) -> Result<Self, StoreError> {
        let exists = match disk.open(path, OpenMode::Read) {
            Ok(_) => true,
            Err(DiskError::NotFound { .. }) => false,
            Err(error) => return Err(error.into()),
        };
        if !exists {
            // Create it under a temporary name, so that a crash leaves no partial store.
            let making = format!("{path}.making");
            let file = disk.open(&making, OpenMode::Create)?;
            file.set_len(0)?;
            drop(open_engine(Backend::sparse(&file), &config, Verify::No)?);
            file.sync()?;
            disk.rename(&making, path)?;
        }
        defrag::remove_copy(disk, path)?;
        let engine = RwLock::new(Arc::new(Engine::open(disk.open(path, OpenMode::Create)?, config, Verify::AllPages)?));
        disk.sync_dir(parent(path))?;
        Ok(Self { engine, path: path.to_owned(), journal: Mutex::new(None), poisoned: AtomicBool::new(false) })
    }

    /// Moves the rows to the front of the file and truncates the rest. It needs no free space, but it closes the
    /// engine: reads wait, and views behave as after a full disk (rule 3).
    fn compact_in_place(&self) -> Result<(), StoreError> {
        let engine = self.engine();
        let _writer = engine.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if self.poisoned.load(Ordering::Acquire) {
            return Err(StoreError::Poisoned);
        }
        let mut database = engine.database.write().unwrap_or_else(PoisonError::into_inner);
        // Compacting needs the database to itself. Dropping it closes it, and open views then fail as in rule 3.
        *database = None;
        let compacted = engine.open_and_compact();
        if compacted.as_ref().is_err_and(|error| !error.is_full()) {
            self.poisoned.store(true, Ordering::Release);
        }
        *database = Some(compacted?);
        Ok(())
    }

    /// The length of the file. It grows by doubling, and its unused end takes no disk space.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn bytes(&self) -> Result<u64, StoreError> {
        Ok(self.engine().file.len()?)
    }

    fn begin_read(&self) -> Result<RedbView, StoreError> {
        let engine = self.engine();
        let snapshot = match engine.snapshot() {
            // A commit may just have found the disk full. redb then fails all reads until that commit has reopened it.
            Err(StoreError::Engine(_)) => engine.snapshot_after_commit()?,
            done => done?,
        };
        Ok(RedbView { snapshot: RefCell::new(snapshot), engine })
    }

    fn engine(&self) -> Arc<Engine> {
        Arc::clone(&self.engine.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn lock_journal(&self) -> MutexGuard<'_, Option<Journal>> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether opening a database checks its pages. That reads all of them, so only the first opening does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verify {
    AllPages,
    No,
}

/// redb's open database and its file, shared by the store and its views.
#[derive(Debug)]
struct Engine {
    file: Arc<dyn DiskFile>,
    config: RedbConfig,
    /// The open database. `None` after a full disk has closed it, until it is opened again.
    database: RwLock<Option<Database>>,
    /// Locked by the one writer, even while it reopens the database.
    writer: Mutex<()>,
    /// How many commits succeeded.
    commits: AtomicU64,
}

impl Engine {
    fn open(file: Arc<dyn DiskFile>, config: RedbConfig, verify: Verify) -> Result<Self, StoreError> {
        let database = RwLock::new(Some(open_engine(Backend::sparse(&file), &config, verify)?));
        Ok(Self { file, config, database, writer: Mutex::new(()), commits: AtomicU64::new(0) })
    }

    /// Runs an operation on the database, reopening it first if a full disk closed it.
    fn with_database<T>(&self, work: impl FnOnce(&Database) -> Result<T, StoreError>) -> Result<T, StoreError> {
        loop {
            if let Some(database) = &*self.database.read().unwrap_or_else(PoisonError::into_inner) {
                return work(database);
            }
            let mut database = self.database.write().unwrap_or_else(PoisonError::into_inner);
            if database.is_none() {
                *database = Some(open_engine(Backend::sparse(&self.file), &self.config, Verify::No)?);
            }
        }
    }

    /// Opens the closed database, and compacts it before another thread can use it.
    fn open_and_compact(&self) -> Result<Database, StoreError> {
        let mut database = open_engine(Backend::sparse(&self.file), &self.config, Verify::No)?;
        database.compact().map_err(engine_error)?;
        Ok(database)
    }

    /// Waits for page reads in progress, then closes the engine.
    fn close(&self) {
        *self.database.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Reopens immediately, so that reads need not wait, and frees the pages that views have held.
    fn reopen_on_full_disk(&self) -> Result<(), StoreError> {
        self.close();
        if let Err(error) = self.with_database(|_| Ok(())) {
            // The next read retries.
            tracing::warn!(%error, "the store could not be reopened after the disk filled up");
            return Ok(());
        }
        // redb frees the pages that views have held only at the end of a commit, which is too late for a batch that
        // needs them. So an empty batch is committed now. It changes no row, so `commits` does not count it.
        match self.with_database(|database| write(database, &StoreBatch::default())) {
            Err(StoreError::Disk(DiskError::NoSpace { .. })) => self.close(),
            result => result?,
        }
        Ok(())
    }

    /// Begins a read transaction.
    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        // The count is read before the transaction begins. If a commit comes in between, the count is too low, and
        // `RedbView::read` then fails instead of retrying on other rows.
        let commits = self.commits.load(Ordering::Acquire);
        let txn = self.with_database(|database| database.begin_read().map_err(engine_error))?;
        Ok(Snapshot { txn, tables: BTreeMap::new(), commits })
    }

    /// Retries a read that failed during a commit, after that commit has closed the failed engine.
    fn snapshot_after_commit(&self) -> Result<Snapshot, StoreError> {
        let _writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        self.snapshot()
    }

    fn commit(&self, batch: &StoreBatch) -> Result<(), StoreError> {
        self.with_database(|database| write(database, batch))?;
        self.commits.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

/// Commits `batch` in one transaction.
fn write(database: &Database, batch: &StoreBatch) -> Result<(), StoreError> {
    let mut txn = database.begin_write().map_err(engine_error)?;
    txn.set_quick_repair(true);
    // The open tables borrow the transaction, so they must be dropped before it commits.
    {
        let mut tables = BTreeMap::new();
        let mut value_buf = Vec::new();
        for (table, key, value) in &batch.ops {
            if let std::collections::btree_map::Entry::Vacant(vacant) = tables.entry(*table) {
                vacant.insert(txn.open_table(definition(&table_name(*table))).map_err(engine_error)?);
            }
            let Some(opened) = tables.get_mut(table) else { continue };
            let done = match value {
                Some(value) => {
                    value_buf.clear();
                    value_buf.extend_from_slice(&checksum(*table, key, value).to_le_bytes());
                    value_buf.extend_from_slice(value);
                    opened.insert(&**key, value_buf.as_slice()).map(drop)
                }
                None => opened.remove(&**key).map(drop),
            };
            done.map_err(engine_error)?;
        }
    }
    txn.commit().map_err(engine_error)
}

impl OrderedStore for RedbStore {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        Ok(Box::new(self.begin_read()?))
    }

    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
        let mut journal = self.lock_journal();
        let engine = self.engine();
        let _writer = engine.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if self.poisoned.load(Ordering::Acquire) {
            return Err(StoreError::Poisoned);
        }
        let done = engine.commit(&batch);
        if let Some(journal) = &mut *journal {
            journal.record(batch, &done);
        }
        // `done` is the result of this batch, and `usable` says whether the store can accept another one.
        let usable = match &done {
            Err(StoreError::Disk(DiskError::NoSpace { .. })) => engine.reopen_on_full_disk(),
            done => done.clone(),
        };
        if let Err(error) = usable {
            tracing::warn!(%error, "store poisoned");
            self.poisoned.store(true, Ordering::Release);
            return Err(error);
        }
        done
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.begin_read()?.get(table, key)
    }
}

impl fmt::Debug for RedbStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbStore")
            .field("file", &self.engine().file)
            .field("poisoned", &self.poisoned)
            .finish_non_exhaustive()
    }
}

/// A table in a read transaction, or `None` if no batch has written it yet.
type OpenTable = Option<Arc<ReadOnlyTable<&'static [u8], &'static [u8]>>>;

/// A read transaction of redb.
struct Snapshot {
    txn: ReadTransaction,
    /// The tables that were opened so far.
    tables: BTreeMap<Table, OpenTable>,
    /// A lower bound on the number of commits that the snapshot includes.
    commits: u64,
}

struct RedbView {
    snapshot: RefCell<Snapshot>,
    /// Dropped after the snapshot, so that a defragmentation that waits for it is the last user of the old file.
    engine: Arc<Engine>,
}

impl RedbView {
    fn table(&self, table: Table) -> Result<OpenTable, StoreError> {
        let mut snapshot = self.snapshot.borrow_mut();
        if let Some(opened) = snapshot.tables.get(&table) {
            return Ok(opened.clone());
        }
        let opened = match snapshot.txn.open_table(definition(&table_name(table))) {
            Ok(opened) => Some(Arc::new(opened)),
            Err(TableError::TableDoesNotExist(_)) => None,
            Err(error) => return Err(engine_error(error)),
        };
        snapshot.tables.insert(table, opened.clone());
        Ok(opened)
    }

    /// Reads, and retries once if a full disk closed the engine and nothing was committed since.
    fn read<T>(&self, mut read: impl FnMut() -> Result<T, StoreError>) -> Result<T, StoreError> {
        let failed = match read() {
            Err(error @ StoreError::Engine(_)) => error,
            done => return done,
        };
        let fresh = self.engine.snapshot_after_commit()?;
        if fresh.commits != self.snapshot.borrow().commits {
            return Err(failed);
        }
        self.snapshot.replace(fresh);
        read()
    }
}

impl StoreView for RedbView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.read(|| {
            let Some(opened) = self.table(table)? else { return Ok(None) };
            let Some(found) = opened.get(key).map_err(engine_error)? else { return Ok(None) };
            verified_value(table, key, found.value()).map(|value| Some(Bytes::copy_from_slice(value)))
        })
    }

    fn scan_directed(
        &self,
        table: Table,
        range: KeyRange<'_>,
        direction: Direction,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        if crate::store::is_empty_range(&range) {
            return Ok(());
        }
        // `read` may run the scan twice. The second run skips the rows that `visit` has already seen.
        let mut visited = 0;
        self.read(|| {
            let Some(opened) = self.table(table)? else { return Ok(()) };
            let mut pairs = opened.range::<&[u8]>(range).map_err(engine_error)?;
            let mut passed = 0;
            while let Some(pair) = if direction == Direction::Reverse { pairs.next_back() } else { pairs.next() } {
                let (key, value) = pair.map_err(engine_error)?;
                passed += 1;
                if passed <= visited {
                    continue;
                }
                visited = passed;
                let value = verified_value(table, key.value(), value.value())?;
                if !visit(key.value(), value) {
                    break;
                }
            }
            Ok(())
        })
    }
}

fn open_engine(backend: Backend, config: &RedbConfig, verify: Verify) -> Result<Database, StoreError> {
    let mut builder = Database::builder();
    builder.set_cache_size(config.cache_bytes).set_check_integrity_on_open(verify == Verify::AllPages);
    builder.create_with_backend(backend).map_err(engine_error)
}

/// Converts a redb error. Disk errors are preserved, so that a full disk is recognised.
fn engine_error(error: impl Into<redb::Error>) -> StoreError {
    let error = error.into();
    match &error {
        redb::Error::Io(io) => match io.get_ref().and_then(|inner| inner.downcast_ref::<DiskError>()) {
            Some(disk) => StoreError::Disk(disk.clone()),
            None => StoreError::Engine(error.to_string()),
        },
        _ => StoreError::Engine(error.to_string()),
    }
}

/// Checks the checksum of a stored value, and returns the value without it.
fn verified_value<'v>(table: Table, key: &[u8], stored: &'v [u8]) -> Result<&'v [u8], StoreError> {
    let corrupt = StoreError::Corrupt { table: table.0 };
    let Some((crc, value)) = stored.split_first_chunk::<4>() else { return Err(corrupt) };
    if u32::from_le_bytes(*crc) == checksum(table, key, value) { Ok(value) } else { Err(corrupt) }
}

fn checksum(table: Table, key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&[table.0]), key), value)
}

fn table_name(table: Table) -> String {
    format!("t{}", table.0)
}

fn definition(name: &str) -> TableDefinition<'_, &'static [u8], &'static [u8]> {
    TableDefinition::new(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fate, MemDisk};

    fn put(key: &str, value: &str) -> (Table, Bytes, Option<Bytes>) {
        (Table(1), Bytes::from(key.to_owned()), Some(Bytes::from(value.to_owned())))
    }

    fn open(disk: &MemDisk) -> Result<RedbStore, StoreError> {
        RedbStore::open(disk, "state", RedbConfig { cache_bytes: 1 << 20 })
    }

    #[test]
    fn an_interrupted_creation_is_redone_at_the_next_start() {
        for fate in [Fate::Lost, Fate::Kept, Fate::Torn] {
            for stop in 0..60 {
                let disk = MemDisk::new();
                disk.cut_power_after(stop);
                let _cut = open(&disk);
                let disk = disk.power_loss(&mut |_| fate);
                let store = open(&disk).unwrap_or_else(|error| panic!("stop {stop}, {fate:?}: {error}"));
                store.commit(StoreBatch { ops: vec![put("key", "value")] }).unwrap();
            }
        }
    }

    #[test]
    #[ignore = "slow: .ci/run has it"]
    fn committed_batches_survive_power_loss_at_every_operation() {
        // Each batch writes the same number under many keys: a torn batch would show two numbers.
        let batch = |n: u64| StoreBatch {
            ops: (0..50).map(|k| put(&format!("key {k}"), &format!("{n} {}", "x".repeat(90)))).collect(),
        };
        for stop in (0..400).step_by(7) {
            let disk = MemDisk::new();
            drop(open(&disk).unwrap());
            disk.cut_power_after(stop);
            let mut acked = 0;
            if let Ok(store) = open(&disk) {
                while acked < 8 && store.commit(batch(acked + 1)).is_ok() {
                    acked += 1;
                }
            }
            let mut turn = stop;
            let disk = disk.power_loss(&mut |_| {
                turn = turn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                [Fate::Lost, Fate::Kept, Fate::Torn][(turn >> 40) as usize % 3]
            });
            let store = open(&disk).unwrap();
            let mut seen = Vec::new();
            store
                .view()
                .unwrap()
                .scan(Table(1), (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded), &mut |_, v| {
                    seen.push(String::from_utf8_lossy(v).split(' ').next().unwrap().parse::<u64>().unwrap());
                    true
                })
                .unwrap();
            seen.dedup();
            assert!(seen.len() <= 1, "stop {stop}: {seen:?}");
            let found = seen.first().copied().unwrap_or(0);
            assert!(found == acked || found == acked + 1, "stop {stop}: acknowledged {acked}, found {found}");
        }
    }

    #[test]
    fn a_failed_sync_poisons_until_the_next_opening() {
        let disk = MemDisk::new();
        let store = open(&disk).unwrap();
        store.commit(StoreBatch { ops: vec![put("a", "1")] }).unwrap();
        disk.fail_op(0);
        assert!(matches!(store.commit(StoreBatch { ops: vec![put("a", "2")] }), Err(StoreError::Disk(_))));
        assert_eq!(store.commit(StoreBatch { ops: vec![put("a", "3")] }), Err(StoreError::Poisoned));
        drop(store);
        let store = open(&disk.power_loss(&mut |_| Fate::Lost)).unwrap();
        assert_eq!(store.get(Table(1), b"a").unwrap().unwrap(), "1");
    }

    #[test]
    fn a_full_disk_rejects_and_later_commits_again() {
        let disk = MemDisk::new();
        let store = open(&disk).unwrap();
        store.commit(StoreBatch { ops: vec![put("a", "1")] }).unwrap();
        disk.set_capacity(Some(disk.used()));
        let big = StoreBatch { ops: vec![put("b", &"y".repeat(8 << 20))] };
        assert!(matches!(store.commit(big.clone()), Err(StoreError::Disk(DiskError::NoSpace { .. }))));
        assert_eq!(store.get(Table(1), b"a").unwrap().unwrap(), "1");
        assert!(matches!(store.commit(big.clone()), Err(StoreError::Disk(DiskError::NoSpace { .. }))));
        store.commit(StoreBatch { ops: vec![(Table(1), Bytes::from_static(b"a"), None)] }).unwrap();
        disk.set_capacity(None);
        store.commit(big).unwrap();
        assert_eq!(store.get(Table(1), b"a").unwrap(), None);
        assert_eq!(store.get(Table(1), b"b").unwrap().unwrap().len(), 8 << 20);
    }

    #[test]
    fn a_full_disk_frees_the_pages_that_only_an_old_view_holds() {
        let disk = MemDisk::new();
        let store = open(&disk).unwrap();
        store.commit(StoreBatch { ops: vec![put("filler", &"x".repeat(3 << 20))] }).unwrap();
        let overwrite = StoreBatch { ops: vec![put("a", &"y".repeat(300_000))] };
        (0..3).for_each(|_| store.commit(overwrite.clone()).unwrap());
        disk.set_capacity(Some(disk.used()));
        let _view = store.view().unwrap();
        assert!((0..100).any(|_| store.commit(overwrite.clone()).is_err()));
        store.commit(overwrite).unwrap();
    }

    #[test]
    fn a_full_disk_is_read_beyond_the_cache() {
        let disk = MemDisk::new();
        let store = RedbStore::open(&disk, "state", RedbConfig { cache_bytes: 0 }).unwrap();
        let value = |n: usize| format!("{n} {}", "x".repeat(1_000));
        let keys = |range: std::ops::Range<usize>| range.map(|n| put(&format!("{n:04}"), &value(n)));
        store.commit(StoreBatch { ops: keys(0..500).collect() }).unwrap();
        disk.set_capacity(Some(disk.used()));
        let more = StoreBatch { ops: vec![put("more", &"y".repeat(8 << 20))] };
        for _ in 0..3 {
            let (held, began) = (store.view().unwrap(), store.view().unwrap());
            let mut seen = 0;
            let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
            let scanned = began.scan(Table(1), all, &mut |key, found| {
                if seen == 100 {
                    assert!(matches!(store.commit(more.clone()), Err(StoreError::Disk(DiskError::NoSpace { .. }))));
                }
                assert_eq!((key, found), (format!("{seen:04}").as_bytes(), value(seen).as_bytes()));
                seen += 1;
                true
            });
            assert_eq!((scanned, seen), (Ok(()), 500));
            for n in 0..500 {
                let key = format!("{n:04}");
                assert_eq!(store.get(Table(1), key.as_bytes()).unwrap().unwrap(), value(n));
                assert_eq!(held.get(Table(1), key.as_bytes()).unwrap().unwrap(), value(n));
            }
        }
        disk.set_capacity(None);
        store.commit(more).unwrap();
    }

    #[test]
    fn a_view_older_than_the_last_commit_fails_after_a_full_disk_rather_than_show_another_state() {
        let disk = MemDisk::new();
        let store = RedbStore::open(&disk, "state", RedbConfig { cache_bytes: 0 }).unwrap();
        store.commit(StoreBatch { ops: vec![put("a", "1")] }).unwrap();
        let view = store.view().unwrap();
        store.commit(StoreBatch { ops: vec![put("a", "2")] }).unwrap();
        disk.set_capacity(Some(disk.used()));
        store.commit(StoreBatch { ops: vec![put("b", &"y".repeat(8 << 20))] }).unwrap_err();
        assert!(matches!(view.get(Table(1), b"a"), Err(StoreError::Engine(_))));
        assert_eq!(store.get(Table(1), b"a").unwrap().unwrap(), "2");
    }

    #[test]
    fn a_decayed_value_is_reported_not_served() {
        let disk = MemDisk::new();
        let store = RedbStore::open(&disk, "state", RedbConfig { cache_bytes: 0 }).unwrap();
        store.commit(StoreBatch { ops: vec![put("key", "precious value")] }).unwrap();
        let file = disk.open("state", OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        let places: Vec<usize> = (0..bytes.len()).filter(|i| bytes[*i..].starts_with(b"precious value")).collect();
        assert!(!places.is_empty());
        for at in places {
            assert!(disk.flip("state", at + 2, 4));
        }
        assert_eq!(store.get(Table(1), b"key"), Err(StoreError::Corrupt { table: 1 }));
        assert!(matches!(open(&disk.power_loss(&mut |_| Fate::Kept)), Err(StoreError::Engine(_))));
    }

    #[test]
    fn a_flipped_bit_in_a_closed_store_is_reported_or_harmless() {
        let (disk, rows) = (MemDisk::new(), Vec::from_iter((0..400).map(|n| put(&format!("key {n:03}"), "value"))));
        open(&disk).unwrap().commit(StoreBatch { ops: rows.clone() }).unwrap();
        let file = disk.open("state", OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        let mut reported = 0;
        // The start of a page describes its entries, and the checksums of the values do not cover it.
        for at in (0..bytes.len()).filter(|at| at % 4096 < 12 && bytes[*at] != 0) {
            let disk = disk.power_loss(&mut |_| Fate::Kept);
            assert!(disk.flip("state", at, 1));
            match open(&disk) {
                Ok(store) => {
                    assert!(rows.iter().all(|(table, key, value)| store.get(*table, key) == Ok(value.clone())))
                }
                Err(StoreError::Engine(_)) => reported += 1,
                Err(error) => panic!("byte {at}: {error}"),
            }
        }
        assert!(reported > 10);
    }
}
