//! A disk for tests with real processes, on which `kill -9` acts like a power loss. The flag `--disk` selects it through
//! [`DiskMode`].
//!
//! It wraps a real disk, and keeps bytes and names in the memory of the process until they are synced. It is slow and
//! uses a lot of memory.
//!
//! ```text
//! write ──▶ dirty pages ──sync──▶ is the file's name durable?  yes ─▶ real file, fdatasync
//!           (memory)                                           no ──▶ synced pages (memory), until sync_dir
//! names ──▶ pending operations ──sync_dir──▶ real directory, fsync
//! ```
//!
//! Space is allocated at sync time, so a full disk fails `sync` instead of `allocate`. Directories are created
//! immediately. A directory is renamed immediately too, after all pending names have been applied.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::disk::parent;
use crate::guarded::{Guard, GuardedFile};
use crate::{Disk, DiskError, DiskFile, DiskSpace, OpenMode, layout};

/// The faults that a member's disk simulates: `--disk lossy`, `--disk lossy,nosync`, `--disk slow` or
/// `--disk fail-sync=N`. The default has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct DiskMode {
    /// Unsynced bytes and names live in process memory only.
    pub lossy: bool,
    /// `sync` does nothing, except for the identity file. For tests that must detect data loss.
    pub nosync: bool,
    /// The `N`-th sync (from 1, files and directories) fails, as do all after it.
    pub fail_sync: Option<u64>,
    /// Each sync first waits for the number of milliseconds in the file `sync-delay-ms` on this disk. The wait ends
    /// when that file is removed.
    pub slow: bool,
}

/// A disk mode that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown disk mode {word:?}; expected lossy, nosync (with lossy), slow or fail-sync=N")]
pub struct DiskModeError {
    word: String,
}

impl FromStr for DiskMode {
    type Err = DiskModeError;

    fn from_str(text: &str) -> Result<Self, DiskModeError> {
        let mut mode = Self::default();
        for word in text.split(',') {
            let unknown = || DiskModeError { word: word.to_owned() };
            match word.split_once('=') {
                None if word == "lossy" => mode.lossy = true,
                None if word == "nosync" => mode.nosync = true,
                None if word == "slow" => mode.slow = true,
                Some(("fail-sync", n)) => {
                    mode.fail_sync = Some(n.parse().ok().filter(|n| *n > 0).ok_or_else(unknown)?);
                }
                _ => return Err(unknown()),
            }
        }
        if mode.nosync && !mode.lossy {
            return Err(DiskModeError { word: "nosync".to_owned() });
        }
        Ok(mode)
    }
}

impl DiskMode {
    /// Wraps `disk` with the faults of this mode.
    pub fn wrap(self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        if self == Self::default() {
            return disk;
        }
        Arc::new(LossyDisk::new(disk, self))
    }
}

/// A disk wrapper that keeps unsynced writes in memory. Clones share it.
#[derive(Clone)]
struct LossyDisk {
    shared: Arc<Shared>,
}

struct Shared {
    /// The real disk.
    under: Arc<dyn Disk>,
    mode: DiskMode,
    /// The number of syncs so far, of files and directories.
    syncs: AtomicU64,
    names: Mutex<Names>,
}

/// The differences between the names that this process sees and those on the real disk.
#[derive(Default)]
struct Names {
    /// The files opened or created here, by current name.
    files: BTreeMap<String, Arc<Mutex<Inode>>>,
    /// Names that were removed here but still exist on the underlying disk.
    hidden: BTreeSet<String>,
    /// The changes of names that the real disk does not have yet, oldest first.
    pending: Vec<NameOp>,
}

/// A change of a name that waits for a sync of its directory.
#[derive(Clone)]
enum NameOp {
    Create(String, Arc<Mutex<Inode>>),
    Rename(String, String),
    Remove(String),
}

impl NameOp {
    /// Whether a sync of `dir` covers the operation.
    fn touches(&self, dir: &str) -> bool {
        match self {
            Self::Create(path, _) | Self::Remove(path) => parent(path) == dir,
            Self::Rename(from, to) => parent(from) == dir || parent(to) == dir,
        }
    }

    /// Whether the operation concerns a path below a directory, which is given with its final slash.
    fn is_below(&self, below: &str) -> bool {
        match self {
            Self::Create(path, _) | Self::Remove(path) => path.starts_with(below),
            Self::Rename(from, to) => from.starts_with(below) || to.starts_with(below),
        }
    }
}

/// Pages of a file, by their number.
type Pages = BTreeMap<u64, Box<[u8; PAGE_BYTES]>>;

/// One file's synced and unsynced contents.
#[derive(Default)]
struct Inode {
    /// The real file, once its name is durable.
    real: Option<Arc<dyn DiskFile>>,
    /// Pages written since the last sync, or since creation if there is no real file.
    dirty: Pages,
    /// The pages as of the last sync, while there is no real file.
    synced: Pages,
    /// The length at the last sync.
    synced_len: u64,
    len: u64,
    /// The shortest length since the last sync. The real file's bytes beyond it read as zero.
    len_min: u64,
    /// Space to reserve on the real file.
    reserved_len: u64,
}

impl LossyDisk {
    /// Wraps `under`, which receives writes only when they are synced.
    fn new(under: Arc<dyn Disk>, mode: DiskMode) -> Self {
        let shared = Shared { under, mode, syncs: AtomicU64::new(0), names: Mutex::default() };
        Self { shared: Arc::new(shared) }
    }
}

impl Shared {
    fn names(&self) -> MutexGuard<'_, Names> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a sync, and delays or fails it if the mode says so. Returns whether it should be performed.
    fn count_sync(&self, path: &str) -> Result<bool, DiskError> {
        let began = Instant::now();
        while self.mode.slow && self.sync_delay().is_some_and(|delay| began.elapsed() < delay) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let n = self.syncs.fetch_add(1, Ordering::Relaxed) + 1;
        if self.mode.fail_sync.is_some_and(|fail| n >= fail) {
            let reason = format!("injected failure (fail-sync={n})");
            return Err(DiskError::Io { path: path.to_owned(), op: "sync", reason });
        }
        // The identity is always synced, so that tests see lost data instead of a new member.
        // The empty path is the data directory, whose sync makes the identity's name durable.
        let is_identity = path.is_empty() || path == layout::IDENTITY || path == layout::IDENTITY_NEW;
        Ok(!self.mode.nosync || is_identity)
    }

    /// Reads the delay of [`DiskMode::slow`]. `None` if its file is absent or holds no number.
    fn sync_delay(&self) -> Option<Duration> {
        let file = self.under.open("sync-delay-ms", OpenMode::Read).ok()?;
        let text = file.read_bytes_at(0, 32).ok()?;
        str::from_utf8(&text).ok()?.trim().parse().ok().map(Duration::from_millis)
    }

    /// Returns the file that has this name now, and opens the real one on first use.
    fn find(&self, names: &mut Names, path: &str) -> Result<Option<Arc<Mutex<Inode>>>, DiskError> {
        if let Some(found) = names.files.get(path) {
            return Ok(Some(Arc::clone(found)));
        }
        if names.hidden.contains(path) {
            return Ok(None);
        }
        let real = match self.under.open(path, OpenMode::Write) {
            Ok(real) => real,
            Err(DiskError::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        let inode = Arc::new(Mutex::new(Inode::of(real)?));
        names.files.insert(path.to_owned(), Arc::clone(&inode));
        Ok(Some(inode))
    }

    /// Applies the selected pending name operations to the real disk.
    fn apply_names(&self, names: &mut Names, which: impl Fn(&NameOp) -> bool) -> Result<(), DiskError> {
        let pending = std::mem::take(&mut names.pending);
        let mut rest = pending.into_iter();
        for op in rest.by_ref() {
            if !which(&op) {
                names.pending.push(op);
                continue;
            }
            if let Err(error) = self.apply_name(&op) {
                names.pending.push(op);
                names.pending.extend(rest);
                return Err(error);
            }
        }
        // A name stays hidden only until its removal or rename has reached the real disk.
        let still_pending: BTreeSet<String> = names
            .pending
            .iter()
            .filter_map(|op| match op {
                NameOp::Rename(path, _) | NameOp::Remove(path) => Some(path.clone()),
                NameOp::Create(..) => None,
            })
            .collect();
        names.hidden.retain(|path| still_pending.contains(path));
        Ok(())
    }

    fn apply_name(&self, op: &NameOp) -> Result<(), DiskError> {
        match op {
            NameOp::Create(path, inode) => {
                let real = self.under.open(path, OpenMode::Create)?;
                lock(inode).materialize(real)
            }
            NameOp::Rename(from, to) => self.under.rename(from, to),
            NameOp::Remove(path) => match self.under.remove(path) {
                Err(DiskError::NotFound { .. }) => Ok(()),
                other => other,
            },
        }
    }
}

impl fmt::Debug for LossyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LossyDisk").field("mode", &self.shared.mode).field("under", &self.shared.under).finish()
    }
}

impl Disk for LossyDisk {
    fn open(&self, path: &str, mode: OpenMode) -> Result<Arc<dyn DiskFile>, DiskError> {
        if !self.shared.mode.lossy {
            let file = self.shared.under.open(path, mode)?;
            let guard = SyncCounter { shared: Arc::clone(&self.shared), path: path.to_owned() };
            return Ok(Arc::new(GuardedFile { file, guard }));
        }
        let mut names = self.shared.names();
        let found = self.shared.find(&mut names, path)?;
        let inode = match (found, mode) {
            (Some(_), OpenMode::CreateNew) => return Err(DiskError::Exists { path: path.to_owned() }),
            (Some(inode), _) => inode,
            (None, OpenMode::Read | OpenMode::Write) => return Err(DiskError::NotFound { path: path.to_owned() }),
            (None, OpenMode::Create | OpenMode::CreateNew) => {
                let inode = Arc::new(Mutex::new(Inode::default()));
                names.files.insert(path.to_owned(), Arc::clone(&inode));
                names.pending.push(NameOp::Create(path.to_owned(), Arc::clone(&inode)));
                inode
            }
        };
        Ok(Arc::new(LossyFile { shared: Arc::clone(&self.shared), inode, path: path.to_owned() }))
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        let names = self.shared.names();
        let path_of = |name: &str| if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") };
        let under = self.shared.under.list(dir)?;
        let mut all: BTreeSet<String> =
            under.into_iter().filter(|name| !names.hidden.contains(&path_of(name))).collect();
        let here = names.files.keys().filter(|path| parent(path) == dir);
        all.extend(here.filter_map(|path| path.rsplit('/').next()).map(str::to_owned));
        Ok(all.into_iter().collect())
    }

    fn create_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        self.shared.under.create_dir_all(dir)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        if !self.shared.mode.lossy {
            return self.shared.under.rename(from, to);
        }
        let mut names = self.shared.names();
        let Some(inode) = self.shared.find_file(&mut names, from)? else {
            // A directory: apply the pending names, and rename it on the real disk.
            let below = format!("{from}/");
            self.shared.apply_names(&mut names, |_| true)?;
            names.files.retain(|path, _| !path.starts_with(&below));
            return self.shared.under.rename(from, to);
        };
        names.files.remove(from);
        names.files.insert(to.to_owned(), inode);
        names.hidden.insert(from.to_owned());
        names.hidden.remove(to);
        names.pending.push(NameOp::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        if !self.shared.mode.lossy {
            return self.shared.under.remove(path);
        }
        let mut names = self.shared.names();
        if self.shared.find_file(&mut names, path)?.is_none() {
            return Err(DiskError::NotFound { path: path.to_owned() });
        }
        names.files.remove(path);
        names.hidden.insert(path.to_owned());
        names.pending.push(NameOp::Remove(path.to_owned()));
        Ok(())
    }

    fn remove_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        let mut names = self.shared.names();
        let below = format!("{dir}/");
        if self.shared.mode.lossy {
            // An operation below the directory may depend on any earlier one, so apply all of them.
            if names.pending.iter().any(|op| op.is_below(&below)) {
                self.shared.apply_names(&mut names, |_| true)?;
            }
            names.files.retain(|path, _| !path.starts_with(&below));
        }
        self.shared.under.remove_dir_all(dir)
    }

    fn space(&self) -> Result<Option<DiskSpace>, DiskError> {
        self.shared.under.space()
    }

    fn used_bytes(&self) -> Result<Vec<(String, u64)>, DiskError> {
        self.shared.under.used_bytes()
    }

    fn release_spare(&self) -> Result<(), DiskError> {
        self.shared.under.release_spare()
    }

    fn reserve_spare(&self) {
        self.shared.under.reserve_spare();
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        if !self.shared.count_sync(dir)? {
            return Ok(());
        }
        if self.shared.mode.lossy {
            let mut names = self.shared.names();
            self.shared.apply_names(&mut names, |op| op.touches(dir))?;
        }
        self.shared.under.sync_dir(dir)
    }
}

impl Shared {
    /// Like [`Self::find`], but returns `None` for a directory.
    fn find_file(&self, names: &mut Names, path: &str) -> Result<Option<Arc<Mutex<Inode>>>, DiskError> {
        match self.find(names, path) {
            // Opening a directory for writing fails (EISDIR).
            Err(DiskError::Io { .. }) => Ok(None),
            other => other,
        }
    }
}

impl Inode {
    /// Wraps a file that exists on the real disk.
    fn of(real: Arc<dyn DiskFile>) -> Result<Self, DiskError> {
        let len = real.len()?;
        Ok(Self { real: Some(real), len, len_min: len, ..Self::default() })
    }

    /// The page as the last sync left it.
    fn clean_page(&self, number: u64) -> Result<Box<[u8; PAGE_BYTES]>, DiskError> {
        let mut page = Box::new([0; PAGE_BYTES]);
        let Some(real) = &self.real else {
            return Ok(self.synced.get(&number).cloned().unwrap_or(page));
        };
        let start = number * PAGE_BYTES as u64;
        let wanted = usize::try_from(self.len_min.saturating_sub(start)).unwrap_or(usize::MAX).min(PAGE_BYTES);
        if let Some(target) = page.get_mut(..wanted).filter(|target| !target.is_empty()) {
            real.read_at(start, target)?;
        }
        Ok(page)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        let wanted = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX).min(buf.len());
        // Nothing was written, truncated or extended since the last sync, so the real file has the current bytes.
        if self.dirty.is_empty()
            && self.len == self.len_min
            && let (Some(real), Some(target)) = (&self.real, buf.get_mut(..wanted))
        {
            return real.read_at(offset, target);
        }
        let mut done = 0;
        while done < wanted {
            let at = offset + done as u64;
            let (number, inside) = page_and_offset(at);
            let n = (PAGE_BYTES - inside).min(wanted - done);
            let clean;
            let page = match self.dirty.get(&number) {
                Some(page) => page,
                None => {
                    clean = self.clean_page(number)?;
                    &clean
                }
            };
            if let (Some(target), Some(source)) = (buf.get_mut(done..done + n), page.get(inside..inside + n)) {
                target.copy_from_slice(source);
            }
            done += n;
        }
        Ok(wanted)
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let mut done = 0;
        while let Some(rest) = data.get(done..).filter(|rest| !rest.is_empty()) {
            let at = offset + done as u64;
            let (number, inside) = page_and_offset(at);
            let n = (PAGE_BYTES - inside).min(rest.len());
            if !self.dirty.contains_key(&number) {
                let page = self.clean_page(number)?;
                self.dirty.insert(number, page);
            }
            let target = self.dirty.get_mut(&number).and_then(|page| page.get_mut(inside..inside + n));
            if let (Some(target), Some(source)) = (target, rest.get(..n)) {
                target.copy_from_slice(source);
            }
            done += n;
        }
        self.len = self.len.max(offset + data.len() as u64);
        Ok(())
    }

    fn set_len(&mut self, len: u64) -> Result<(), DiskError> {
        if len < self.len {
            // Truncated bytes must read as zero when the file grows again.
            let (number, inside) = page_and_offset(len);
            if inside > 0 {
                let mut page = match self.dirty.remove(&number) {
                    Some(page) => page,
                    None => self.clean_page(number)?,
                };
                page.get_mut(inside..).unwrap_or_default().fill(0);
                self.dirty.insert(number, page);
            }
            self.dirty.split_off(&len.div_ceil(PAGE_BYTES as u64));
            if self.real.is_none() {
                // The synced pages are dropped immediately too. A power loss then loses more than it must, but never
                // less.
                self.synced.split_off(&len.div_ceil(PAGE_BYTES as u64));
            }
            self.len_min = self.len_min.min(len);
        }
        self.len = len;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        let dirty = std::mem::take(&mut self.dirty);
        match self.real.clone() {
            Some(real) => {
                if let Err(error) = self.write_back(&*real, &dirty) {
                    self.dirty = dirty;
                    return Err(error);
                }
                self.len_min = self.len;
            }
            None => self.synced.extend(dirty),
        }
        self.synced_len = self.len;
        Ok(())
    }

    /// Brings the real file to the current length and contents, and syncs it.
    fn write_back(&self, real: &dyn DiskFile, pages: &Pages) -> Result<(), DiskError> {
        // If the file was truncated and has grown again, the truncated bytes must not reappear.
        if real.len()? > self.len_min {
            real.set_len(self.len_min)?;
        }
        if self.reserved_len.min(self.len) > real.len()? {
            real.allocate(self.reserved_len.min(self.len))?;
        }
        write_pages(real, pages, self.len)?;
        if real.len()? != self.len {
            real.set_len(self.len)?;
        }
        real.sync()
    }

    /// Creates the real file with the synced contents, once its name is durable.
    fn materialize(&mut self, real: Arc<dyn DiskFile>) -> Result<(), DiskError> {
        real.set_len(0)?;
        if self.reserved_len > 0 {
            real.allocate(self.reserved_len.min(self.synced_len))?;
        }
        write_pages(&*real, &self.synced, self.synced_len)?;
        real.set_len(self.synced_len)?;
        real.sync()?;
        self.synced.clear();
        self.len_min = self.synced_len.min(self.len);
        self.real = Some(real);
        Ok(())
    }
}

struct LossyFile {
    shared: Arc<Shared>,
    inode: Arc<Mutex<Inode>>,
    path: String,
}

impl fmt::Debug for LossyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LossyFile({})", self.path)
    }
}

impl DiskFile for LossyFile {
    fn len(&self) -> Result<u64, DiskError> {
        Ok(lock(&self.inode).len)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        lock(&self.inode).read(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        lock(&self.inode).write(offset, data)
    }

    fn set_len(&self, len: u64) -> Result<(), DiskError> {
        lock(&self.inode).set_len(len)
    }

    fn allocate(&self, len: u64) -> Result<(), DiskError> {
        let mut inode = lock(&self.inode);
        inode.reserved_len = inode.reserved_len.max(len);
        if len > inode.len { inode.set_len(len) } else { Ok(()) }
    }

    fn sync(&self) -> Result<(), DiskError> {
        if self.shared.count_sync(&self.path)? { lock(&self.inode).sync() } else { Ok(()) }
    }
}

/// Counts the syncs of a file on the underlying disk.
struct SyncCounter {
    shared: Arc<Shared>,
    path: String,
}

impl Guard for SyncCounter {
    fn sync(&self, file: &dyn DiskFile) -> Result<(), DiskError> {
        if self.shared.count_sync(&self.path)? { file.sync() } else { Ok(()) }
    }
}

fn lock(inode: &Mutex<Inode>) -> MutexGuard<'_, Inode> {
    inode.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The page that contains the byte at `offset`, and the byte's offset in that page.
const fn page_and_offset(offset: u64) -> (u64, usize) {
    (offset / PAGE_BYTES as u64, (offset % PAGE_BYTES as u64) as usize)
}

/// Writes the part of each page that lies below `len`.
fn write_pages(real: &dyn DiskFile, pages: &Pages, len: u64) -> Result<(), DiskError> {
    for (number, page) in pages {
        let start = number * PAGE_BYTES as u64;
        let count = usize::try_from(len.saturating_sub(start)).unwrap_or(usize::MAX).min(PAGE_BYTES);
        real.write_at(start, page.get(..count).unwrap_or(&[]))?;
    }
    Ok(())
}

const PAGE_BYTES: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemDisk;

    fn lossy(under: &MemDisk) -> LossyDisk {
        LossyDisk::new(Arc::new(under.clone()), DiskMode { lossy: true, ..DiskMode::default() })
    }

    #[test]
    fn modes_are_read_and_nonsense_is_named() {
        let mode = |text: &str| text.parse::<DiskMode>();
        assert_eq!(mode("lossy").unwrap(), DiskMode { lossy: true, ..DiskMode::default() });
        assert_eq!(mode("lossy,nosync").unwrap(), DiskMode { lossy: true, nosync: true, ..DiskMode::default() });
        assert_eq!(mode("fail-sync=7").unwrap().fail_sync, Some(7));
        for bad in ["", "loss", "nosync", "fail-sync", "fail-sync=0", "fail-sync=x", "lossy=1"] {
            assert!(mode(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn unsynced_bytes_and_names_die_with_the_process() {
        let under = MemDisk::new();
        let disk = lossy(&under);
        let a = disk.open("a", OpenMode::Create).unwrap();
        a.write_at(0, b"one").unwrap();
        a.sync().unwrap();
        assert!(under.list("").unwrap().is_empty(), "no name without sync_dir");
        disk.sync_dir("").unwrap();
        a.write_at(0, b"two and more").unwrap();
        disk.rename("a", "b").unwrap();
        let mut buf = [0; 12];
        assert_eq!(disk.open("b", OpenMode::Read).unwrap().read_at(0, &mut buf).unwrap(), 12);
        assert_eq!(disk.list("").unwrap(), ["b"]);
        assert!(matches!(disk.open("a", OpenMode::Read), Err(DiskError::NotFound { .. })));
        // The process dies here.
        let disk = lossy(&under);
        assert_eq!(disk.list("").unwrap(), ["a"]);
        let n = disk.open("a", OpenMode::Read).unwrap().read_at(0, &mut buf).unwrap();
        assert_eq!(&buf[..n], b"one");
    }

    #[test]
    fn the_nth_sync_fails_and_all_after_it() {
        let under = MemDisk::new();
        let mode = DiskMode { fail_sync: Some(2), ..DiskMode::default() };
        let disk = mode.wrap(Arc::new(under));
        let file = disk.open("a", OpenMode::Create).unwrap();
        file.sync().unwrap();
        assert!(file.sync().is_err());
        assert!(disk.sync_dir("").is_err());
    }
}
