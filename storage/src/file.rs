//! [`FileDisk`], the real disk: files below one directory, owned by one process at a time.
//!
//! `fallocate` reserves space, `pwritev` writes a batch without copying it, and `fdatasync` makes it durable. `flock` on
//! the file `LOCK` keeps a second process out. Direct I/O is in `direct.rs`, and the calls that only Linux has are in `os`.
//!
//! A removed or replaced file is freed by the thread in `freeing.rs`, which has the invariants. So every descriptor here
//! has a [`Hold`], and every call that takes space is retried while that thread has more to free. Apart from that, only
//! `EINTR` is retried, and a sync never is.
//!
//! Syncs must go through the standard library. On macOS it uses `F_FULLFSYNC`, whereas `fsync` leaves the data in the
//! drive's cache.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::direct::{self, BlockFile};
use crate::freeing::{self, FreeQueue, FreeThread, Hold};
use crate::headroom::Headroom;
use crate::private::{DIR_MODE, FILE_MODE, restrict_existing};
use crate::{DirectWriter, Disk, DiskError, DiskFile, DiskSpace, Identity, OpenMode, layout, os};

/// A data directory on the real disk, locked until this value is dropped.
///
/// A thread of its own frees the space of removed files, once their last handle is dropped. An operation that needs
/// that space waits for it, and so does dropping the disk.
///
/// Only Linux can reserve space reliably. On macOS, any write to a full disk may fail with [`DiskError::NoSpace`].
#[derive(Debug)]
pub struct FileDisk {
    root: PathBuf,
    uses_direct_io: bool,
    /// Whether `sync_file_range` works. Some sandboxes lack the call or forbid it, and a sync then does all the work.
    can_write_back: bool,
    freeing: Arc<FreeQueue>,
    /// It ends before the lock is released, so that the directory's next user finds the space free.
    _free_thread: FreeThread,
    /// The file `LOCK`, which stays locked while it is open.
    headroom: Headroom,
}

/// Why the data directory cannot be locked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum LockError {
    /// Another process is using it. Stop that process, or choose another directory.
    #[error("{path}: in use by another process")]
    InUse { path: String },
    /// The directory cannot be created or opened.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// Creates the data directory, and syncs the name of each new directory. Otherwise a power failure could lose one with
/// everything in it.
fn create_root(root: &Path) -> io::Result<()> {
    let root = std::path::absolute(root)?;
    let missing = root.ancestors().take_while(|dir| !dir.exists()).count();
    std::fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(&root)?;
    for parent in root.ancestors().skip(1).take(missing) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Reserves in `file` what the file system of `root` needs on a full disk.
fn reserve_headroom(root: &Path, file: File) -> Headroom {
    if os::is_xfs(root) {
        Headroom::new(file, XFS_RENAME_BYTES, XFS_SPARE_BYTES)
    } else {
        Headroom::new(file, 0, SPARE_BYTES)
    }
}

impl FileDisk {
    /// Reads the identity in `root` without locking or creating that. Returns `None` if it has no valid one.
    pub fn peek_identity(root: &Path) -> Option<Identity> {
        Identity::decode_file(&std::fs::read(root.join(layout::IDENTITY)).ok()?).ok()
    }

    /// Locks `root`, and creates it if it is missing. Only the owner has access to the data, also to what exists already.
    ///
    /// # Errors
    /// [`LockError::InUse`] if another process holds the lock. A lock is released when its process exits.
    pub fn open(root: impl AsRef<Path>) -> Result<Self, LockError> {
        let root = root.as_ref().to_path_buf();
        let shown = root.display().to_string();
        create_root(&root).map_err(|e| disk_error(&shown, "create directory", &e))?;
        if let Err(error) = os::disable_copy_on_write(&root) {
            tracing::warn!(%error, dir = shown, "cannot disable copy-on-write, which a full disk needs; run `chattr +C`");
        }
        let path = root.join(layout::LOCK);
        let lock = OpenOptions::new().write(true).create(true).truncate(false).mode(FILE_MODE).open(&path);
        let lock = lock.map_err(|e| disk_error(&shown, "open LOCK", &e))?;
        // `freeing.rs` would take every file for a removed one.
        if lock.metadata().is_ok_and(|metadata| metadata.nlink() == 0) {
            let error = io::Error::other("the file system does not count a file's links; use ext4, XFS or Btrfs");
            return Err(disk_error(&shown, "open LOCK", &error).into());
        }
        match lock.try_lock() {
            Ok(()) => {
                restrict_existing(&root).map_err(|e| disk_error(&shown, "restrict the permissions", &e))?;
                // Nothing has been written yet, so an error here cannot be that of a lost write.
                let can_write_back = os::sync_file_range(&lock, 0, 1).is_ok();
                let headroom = reserve_headroom(&root, lock);
                let freeing = Arc::default();
                let thread = FreeThread::spawn(&freeing).map_err(|e| disk_error(&shown, "start a thread", &e))?;
                Ok(Self { root, uses_direct_io: true, can_write_back, freeing, _free_thread: thread, headroom })
            }
            Err(TryLockError::WouldBlock) => Err(LockError::InUse { path: shown }),
            Err(TryLockError::Error(e)) => Err(disk_error(&shown, "lock", &e).into()),
        }
    }

    /// Sets whether [`DiskFile::read_direct_at`] bypasses the page cache, and whether files have a [`DirectWriter`]. By
    /// default both hold, if the file system has direct I/O.
    #[must_use]
    pub fn with_direct_io(self, uses_direct_io: bool) -> Self {
        Self { uses_direct_io, ..self }
    }

    /// The path of the locked data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// How many descriptors a disk may keep for removed files that wait to be freed. It is a share of the process's
    /// limit on open files. Further files are freed by the thread that removes them.
    pub fn removed_files_max() -> u64 {
        freeing::queued_files_max()
    }

    /// Removes the files in `path` and below it, but not the directories. It does not follow symbolic links.
    fn remove_files(&self, path: &Path) -> io::Result<()> {
        if !path.symlink_metadata()?.is_dir() {
            return self.freeing.unlink(path, || std::fs::remove_file(path));
        }
        for entry in path.read_dir()? {
            ignore_absent(self.remove_files(&entry?.path()))?;
        }
        Ok(())
    }

    fn full_path(&self, path: &str) -> PathBuf {
        debug_assert!(!path.split('/').any(|part| part == ".."), "paths stay below the root");
        self.root.join(path)
    }
}

impl Disk for FileDisk {
    fn open(&self, path: &str, mode: OpenMode) -> Result<Arc<dyn DiskFile>, DiskError> {
        let mut options = OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::Create => options.write(true).create(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
        };
        let open = || Hold::open(&options, &self.full_path(path));
        let (file, hold) = self.freeing.retry_while_full(open).map_err(|e| disk_error(path, "open", &e))?;
        let freeing = Arc::clone(&self.freeing);
        let Self { uses_direct_io, can_write_back, .. } = *self;
        Ok(Arc::new(OpenFile { file, hold, freeing, path: path.to_owned(), mode, uses_direct_io, can_write_back }))
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        let entries = match std::fs::read_dir(self.full_path(dir)) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(disk_error(dir, "list", &e)),
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|e| disk_error(dir, "list", &e))?;
            // Skip names that are not UTF-8. We never create them.
            if let Ok(name) = entry.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        let create = || std::fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(self.full_path(dir));
        self.freeing.retry_while_full(create).map_err(|e| disk_error(dir, "create directory", &e))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let target = self.full_path(to);
        let rename = || self.freeing.retry_while_full(|| std::fs::rename(self.full_path(from), &target));
        self.freeing.unlink(&target, || self.headroom.lend(rename)).map_err(|e| disk_error(from, "rename", &e))
    }

    fn release_spare(&self) -> Result<(), DiskError> {
        self.headroom.release_spare().map_err(|e| disk_error("LOCK", "truncate", &e))
    }

    fn reserve_spare(&self) {
        let _rest_is_reserved_later = self.freeing.retry_while_full(|| self.headroom.reserve_spare());
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        let full_path = self.full_path(path);
        self.freeing.unlink(&full_path, || std::fs::remove_file(&full_path)).map_err(|e| disk_error(path, "remove", &e))
    }

    fn remove_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        let path = self.full_path(dir);
        let remove = || {
            // The standard library rejects a file, and removes a symbolic link without following it.
            if path.symlink_metadata()?.is_dir() {
                self.remove_files(&path)?;
            }
            std::fs::remove_dir_all(&path)
        };
        ignore_absent(remove()).map_err(|e| disk_error(dir, "remove directory", &e))
    }

    fn space(&self) -> Result<Option<DiskSpace>, DiskError> {
        // In this order, a concurrent step is counted twice. In the other it would be missed, and the disk could seem full.
        let queued_bytes = self.freeing.bytes();
        let found = rustix::fs::statvfs(&self.root).map_err(|e| disk_error("", "statvfs", &e.into()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        // Some network and user-space file systems report a size of 0.
        let known = found.f_blocks > 0;
        let total = bytes(found.f_blocks);
        let free = bytes(found.f_bavail).saturating_add(queued_bytes).min(total);
        Ok(known.then_some(DiskSpace { total, free }))
    }

    fn used_bytes(&self) -> Result<Vec<(String, u64)>, DiskError> {
        let measure = |name: String| match tree_bytes(&self.full_path(&name)) {
            Ok(bytes) => Ok((name, bytes)),
            Err(e) => Err(disk_error(&name, "measure", &e)),
        };
        self.list("")?.into_iter().map(measure).collect()
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        let opened = File::open(self.full_path(dir)).map_err(|e| disk_error(dir, "open directory", &e))?;
        opened.sync_all().map_err(|e| disk_error(dir, "sync directory", &e))
    }
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    hold: Hold,
    freeing: Arc<FreeQueue>,
    path: String,
    mode: OpenMode,
    uses_direct_io: bool,
    can_write_back: bool,
}

impl OpenFile {
    fn error(&self, op: &'static str, e: &io::Error) -> DiskError {
        disk_error(&self.path, op, e)
    }
}

impl DiskFile for OpenFile {
    fn len(&self) -> Result<u64, DiskError> {
        self.file.metadata().map(|m| m.len()).map_err(|e| self.error("stat", &e))
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        let mut done = 0;
        while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(rest, offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(self.error("read", &e)),
            }
        }
        Ok(done)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.freeing.retry_while_full(|| self.file.write_all_at(data, offset)).map_err(|e| self.error("write", &e))
    }

    fn write_vectored_at(&self, offset: u64, parts: &[&[u8]]) -> Result<(), DiskError> {
        let mut at = offset;
        for chunk in parts.chunks(IOV_MAX) {
            let mut slices: Vec<IoSlice<'_>> = chunk.iter().map(|part| IoSlice::new(part)).collect();
            let mut left = slices.as_mut_slice();
            while left.iter().any(|slice| !slice.is_empty()) {
                match self.freeing.retry_while_full(|| Ok(rustix::io::pwritev(&self.file, left, at)?)) {
                    Ok(0) => return Err(self.error("write", &io::ErrorKind::WriteZero.into())),
                    Ok(n) => {
                        at += n as u64;
                        IoSlice::advance_slices(&mut left, n);
                    }
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(self.error("write", &e)),
                }
            }
        }
        Ok(())
    }

    fn read_direct_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        if self.uses_direct_io
            && let Some(read) = direct::read(&self.file, offset, buf)
        {
            return read.map_err(|e| self.error("read", &e));
        }
        self.read_at(offset, buf)
    }

    fn open_direct(&self) -> Option<Box<dyn DirectWriter>> {
        if !self.uses_direct_io || self.mode == OpenMode::Read {
            return None;
        }
        let file = BlockFile::open(&self.file)?;
        let freeing = Arc::clone(&self.freeing);
        Some(Box::new(DirectPages { file, _hold: self.hold.clone(), freeing, path: self.path.clone() }))
    }

    fn set_len(&self, len: u64) -> Result<(), DiskError> {
        // redb cuts off the unused end of a file that it closes, which after a defragmentation can be most of the old one.
        if self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0 && len < metadata.len()) {
            return Ok(());
        }
        self.freeing.retry_while_full(|| self.file.set_len(len)).map_err(|e| self.error("set length", &e))
    }

    fn allocate(&self, len: u64) -> Result<(), DiskError> {
        if len == 0 {
            return Ok(());
        }
        self.freeing.retry_while_full(|| self.try_allocate(len)).map_err(|e| self.error("allocate", &e))
    }

    fn write_back(&self, range: Range<u64>) -> Result<(), DiskError> {
        if !self.can_write_back {
            return Ok(());
        }
        // No error may be ignored. The call consumes the file's pending write error, and the sync would then succeed.
        os::sync_file_range(&self.file, range.start, range.end - range.start).map_err(|e| self.error("sync", &e))
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.file.sync_data().map_err(|e| self.error("sync", &e))
    }
}

#[derive(Debug)]
struct DirectPages {
    file: BlockFile,
    _hold: Hold,
    freeing: Arc<FreeQueue>,
    path: String,
}

impl DirectWriter for DirectPages {
    fn write_at(&mut self, offset: u64, parts: &[&[u8]]) -> Result<(), DiskError> {
        self.freeing
            .retry_while_full(|| self.file.write(offset, parts))
            .map_err(|e| disk_error(&self.path, "write", &e))
    }
}

/// Whether an attempt to reserve the first `len` bytes of a file would fail, and leave the `free` space in its holes.
///
/// ext4 keeps the blocks of a failed `fallocate`, and truncating the file returns only those beyond its end. redb
/// writes to the far end of a file that it has doubled. That write would find no block, even in a commit that deletes
/// rows.
fn would_strand_space(len: u64, file_len: u64, taken: u64, free: u64) -> bool {
    let has_holes = taken < len.min(file_len);
    has_holes && len - taken > free
}

impl OpenFile {
    /// Reserves the first `len` bytes. On a full disk, the file keeps its length.
    fn try_allocate(&self, len: u64) -> io::Result<()> {
        let len_before = self.file.metadata()?.len();
        let reserved = match self.reserve(len) {
            Err(rustix::io::Errno::OPNOTSUPP) => self.fill_to(len),
            reserved => reserved.map_err(io::Error::from),
        };
        // When the space runs out, ext4 keeps the blocks that it has found, and extends the file over them. That would
        // take all free space, and can leave a length at which the state file cannot be opened.
        if reserved.as_ref().is_err_and(freeing::is_full) {
            self.file.set_len(len_before)?;
        }
        reserved
    }

    /// Reserves the first `len` bytes with `fallocate`.
    fn reserve(&self, len: u64) -> rustix::io::Result<()> {
        let stat = rustix::fs::fstat(&self.file)?;
        let taken = stat.st_blocks as u64 * 512;
        let space = rustix::fs::fstatvfs(&self.file)?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        // An attempt after each step of freeing would take all free space each time, and then free it on this thread.
        let is_too_early = len.saturating_sub(taken) > free && self.freeing.bytes() > 0;
        // A file system that reports no size reports no free space either.
        if space.f_blocks > 0 && (is_too_early || would_strand_space(len, stat.st_size as u64, taken, free)) {
            return Err(rustix::io::Errno::NOSPC);
        }
        match os::fallocate(&self.file, 0, len) {
            Err(rustix::io::Errno::NOSPC) => {}
            done => return done,
        }

        // XFS needs as much free space as the range is long, even if the file already has nearly all of it. A state
        // file could then never grow beyond half of the disk. So if the missing part fits, request shorter ranges.
        let missing = len.saturating_sub(rustix::fs::fstat(&self.file)?.st_blocks as u64 * 512);
        let space = rustix::fs::fstatvfs(&self.file)?;
        let step = space.f_bavail.saturating_mul(space.f_frsize).saturating_sub(missing) / 2;
        if step < ALLOCATE_STEP_BYTES_MIN {
            return Err(rustix::io::Errno::NOSPC);
        }
        for offset in (0..len).step_by(step as usize) {
            os::fallocate(&self.file, offset, step.min(len - offset))?;
        }
        Ok(())
    }

    /// Reserves space by writing zeros, where `fallocate` is missing. Holes in the file stay unreserved.
    fn fill_to(&self, len: u64) -> io::Result<()> {
        let zeros = vec![0; 1 << 16];
        let mut at = self.file.metadata()?.len();
        while at < len {
            let n = usize::try_from(len - at).unwrap_or(usize::MAX).min(zeros.len());
            self.file.write_all_at(zeros.get(..n).unwrap_or(&[]), at)?;
            at += n as u64;
        }
        Ok(())
    }
}

/// Returns the space that a file takes, or a directory with all below it. It does not follow symbolic links.
fn tree_bytes(path: &Path) -> io::Result<u64> {
    let measure = || -> io::Result<u64> {
        let metadata = path.symlink_metadata()?;
        let mut bytes = metadata.blocks() * 512;
        if metadata.is_dir() {
            for entry in path.read_dir()? {
                bytes += tree_bytes(&entry?.path())?;
            }
        }
        Ok(bytes)
    };
    match measure() {
        // Files may be removed concurrently, and `lost+found` belongs to root.
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => Ok(0),
        result => result,
    }
}

fn ignore_absent(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Translates an error of the operating system.
fn disk_error(path: &str, op: &'static str, e: &io::Error) -> DiskError {
    let path = path.to_owned();
    match e.kind() {
        io::ErrorKind::NotFound => DiskError::NotFound { path },
        io::ErrorKind::AlreadyExists => DiskError::Exists { path },
        _ if freeing::is_full(e) => DiskError::NoSpace { path },
        _ => DiskError::Io { path, op, reason: e.to_string() },
    }
}

/// A rename keeps about one block, but XFS first sets aside enough for the worst case.
const XFS_RENAME_BYTES: u64 = 2 << 20;
/// Enough for the pages of a small commit, and for a step of a merge that rewrites a block in each of 32 runs.
pub(crate) const SPARE_BYTES: u64 = 4 << 20;
/// Enough for XFS to create a file, and for the copy of an emptied state file.
const XFS_SPARE_BYTES: u64 = 8 << 20;
/// The shortest range in which a large file is reserved. With less free space than that, the disk counts as full.
const ALLOCATE_STEP_BYTES_MIN: u64 = 1 << 20;
/// The limit on buffers per `pwritev` on Linux and macOS.
const IOV_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_that_cannot_fit_leaves_the_holes_of_a_file_alone() {
        let file_len = 400;
        let taken = 216;
        assert!(would_strand_space(316, file_len, taken, 99));
        assert!(!would_strand_space(316, file_len, taken, 100), "it fits");
        assert!(!would_strand_space(200, file_len, taken, 0), "the file has that space");
        assert!(!would_strand_space(500, file_len, file_len, 0), "truncation frees the blocks");
    }

    #[test]
    fn second_opening_of_a_directory_is_rejected_until_the_first_ends() {
        let dir = crate::testdir::TestDir::new("lock");
        let first = FileDisk::open(dir.path()).unwrap();
        assert!(matches!(FileDisk::open(dir.path()), Err(LockError::InUse { .. })));
        drop(first);
        FileDisk::open(dir.path()).unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_system_that_counts_no_links_is_rejected() {
        use std::os::fd::AsRawFd as _;

        let dir = crate::testdir::TestDir::new("links");
        drop(FileDisk::open(dir.path()).unwrap());
        // Through `/proc`, the name leads to a removed file, which has no links.
        let path = dir.path().join(layout::LOCK);
        let removed = File::open(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(format!("/proc/self/fd/{}", removed.as_raw_fd()), &path).unwrap();
        let error = FileDisk::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("does not count a file's links"), "{error}");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_system_without_a_size_has_no_known_space() {
        let dir = crate::testdir::TestDir::new("space");
        let disk = FileDisk::open(dir.path()).unwrap();
        assert!(disk.space().unwrap().is_some_and(|space| space.total > 0));
        assert_eq!(FileDisk { root: "/proc".into(), ..disk }.space().unwrap(), None);
    }

    #[test]
    fn a_write_back_reports_every_error_unless_the_probe_has_failed() {
        let dir = crate::testdir::TestDir::new("write-back");
        let disk = FileDisk::open(dir.path()).unwrap();
        // The kernel rejects this offset with `EINVAL`.
        let write_back = |disk: &FileDisk| disk.open("f", OpenMode::Create).unwrap().write_back(u64::MAX - 1..u64::MAX);
        let disk = FileDisk { can_write_back: true, ..disk };
        assert!(write_back(&disk).is_err());
        write_back(&FileDisk { can_write_back: false, ..disk }).unwrap();
    }

    #[test]
    fn many_parts_arrive_in_order() {
        let dir = crate::testdir::TestDir::new("parts");
        let disk = FileDisk::open(dir.path()).unwrap();
        let file = disk.open("f", OpenMode::CreateNew).unwrap();
        let parts: Vec<Vec<u8>> = (0..3000u32).map(|i| vec![i as u8; (i % 7) as usize]).collect();
        let slices: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
        file.write_vectored_at(5, &slices).unwrap();
        let mut back = vec![0; parts.concat().len() + 5];
        assert_eq!(file.read_at(0, &mut back).unwrap(), back.len());
        assert_eq!(back[5..], parts.concat());
        file.allocate(1 << 16).unwrap();
        assert_eq!(file.len().unwrap(), 1 << 16);
    }
}
