//! The `Disk` trait: the few file operations a log and a store need, so that a simulator can stand in for the real one.
//!
//! Paths are relative to the member's data directory, use `/`, and never contain `..`.
//!
//! 1. A write is durable only after a later `sync` of the same file returned `Ok`. Until then a crash may keep any
//!    subset of the written sectors.
//! 2. A created, renamed or removed name is durable only after `sync_dir` of its directory returned `Ok`.
//! 3. After a failed `sync`, the state of unsynced bytes is unknown, even if a later `sync` succeeds. Callers must stop
//!    writing instead of retrying.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

/// How a file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for writing.
    Write,
    /// Opens the file for writing, and creates it if needed.
    Create,
    /// Creates the file, and fails if it exists.
    CreateNew,
}

/// Why a disk operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum DiskError {
    /// There is no such file or directory.
    #[error("{path}: not found")]
    NotFound { path: String },
    /// The file already exists.
    #[error("{path}: exists")]
    Exists { path: String },
    /// The disk is full. Earlier writes are intact; free space and retry.
    #[error("{path}: no space left on device")]
    NoSpace { path: String },
    /// The device failed, for example with EIO. Unsynced data may be lost.
    #[error("{path}: {op}: {reason}")]
    Io { path: String, op: &'static str, reason: String },
}

/// An open file. All methods may be called from any thread.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// The file's length in bytes.
    ///
    /// # Errors
    /// When the device fails.
    fn len(&self) -> Result<u64, DiskError>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// When the device fails.
    fn is_empty(&self) -> Result<bool, DiskError> {
        Ok(self.len()? == 0)
    }

    /// Reads up to `buf.len()` bytes at `offset`, and returns how many. They are fewer only at the end of the file.
    ///
    /// # Errors
    /// When the device fails.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError>;

    /// Writes all of `data` at `offset`, growing the file as needed.
    ///
    /// # Errors
    /// [`DiskError::NoSpace`] or [`DiskError::Io`]; any part of `data` may have been written.
    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError>;

    /// Writes `parts` contiguously at `offset`, as one operation where the system can.
    ///
    /// # Errors
    /// As [`DiskFile::write_at`].
    fn write_vectored_at(&self, offset: u64, parts: &[&[u8]]) -> Result<(), DiskError> {
        let mut at = offset;
        for part in parts {
            self.write_at(at, part)?;
            at += part.len() as u64;
        }
        Ok(())
    }

    /// Like [`DiskFile::read_at`], into a new buffer of at most `len` bytes.
    ///
    /// # Errors
    /// When the device fails.
    fn read_bytes_at(&self, offset: u64, len: usize) -> Result<Bytes, DiskError> {
        let mut buffer = vec![0; len];
        let count = self.read_at(offset, &mut buffer)?;
        buffer.truncate(count);
        Ok(buffer.into())
    }

    /// Like [`DiskFile::read_at`], but bypasses the page cache if the disk has direct I/O. So it shows what the device
    /// holds, and evicts nothing.
    ///
    /// # Errors
    /// When the device fails.
    fn read_direct_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        self.read_at(offset, buf)
    }

    /// Opens a writer that bypasses the page cache. `None` if the disk has no direct I/O.
    fn open_direct(&self) -> Option<Box<dyn DirectWriter>> {
        None
    }

    /// Sets the length; new bytes read as zero. A disk need not shorten a file that has been removed.
    ///
    /// # Errors
    /// When the device fails.
    fn set_len(&self, len: u64) -> Result<(), DiskError>;

    /// Reserves space so that later writes below `len` cannot fail with [`DiskError::NoSpace`]. A shorter file grows to
    /// `len`.
    ///
    /// # Errors
    /// [`DiskError::NoSpace`] when it does not fit. The file then keeps its length.
    fn allocate(&self, len: u64) -> Result<(), DiskError>;

    /// Sends the written bytes in `range` to the device and waits for that, so that the next `sync` has less to send.
    /// It makes nothing durable.
    ///
    /// # Errors
    /// As [`DiskFile::sync`], which will not report the same error again.
    fn write_back(&self, _range: Range<u64>) -> Result<(), DiskError> {
        Ok(())
    }

    /// Makes every byte written so far durable (fdatasync, with the length).
    ///
    /// # Errors
    /// After an error the caller must not rely on any byte that was not durable before.
    fn sync(&self) -> Result<(), DiskError>;
}

/// Writes whole pages of a file with direct I/O, falling back to the page cache if the system rejects that. They are
/// readable immediately, and durable after [`DiskFile::sync`].
pub trait DirectWriter: Send + Sync + fmt::Debug {
    /// Writes `parts` contiguously at `offset`. The offset and the total length are multiples of [`PAGE_BYTES`].
    ///
    /// # Errors
    /// As [`DiskFile::write_at`].
    fn write_at(&mut self, offset: u64, parts: &[&[u8]]) -> Result<(), DiskError>;
}

/// The unit of a [`DirectWriter`]. Many devices accept less, but must then read the rest of such a page first.
pub const PAGE_BYTES: usize = 4 << 10;

/// The directory that contains `path`. The root is `""`.
pub(crate) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

/// The size and free space of a disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Used and free space together.
    pub total: u64,
    /// The space that this process may use. Other processes may take it at any time. It includes removed files that
    /// are still being freed, because a write waits for those.
    pub free: u64,
}

/// A directory tree that belongs to one member.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Opens a file.
    ///
    /// # Errors
    /// [`DiskError::NotFound`] or [`DiskError::Exists`], depending on the mode, or an I/O error.
    fn open(&self, path: &str, mode: OpenMode) -> Result<Arc<dyn DiskFile>, DiskError>;

    /// The names (not paths) of the files and directories in `dir`, sorted. An absent directory is empty.
    ///
    /// # Errors
    /// When the device fails.
    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError>;

    /// Creates a directory and its parents.
    ///
    /// # Errors
    /// When the device fails.
    fn create_dir_all(&self, dir: &str) -> Result<(), DiskError>;

    /// Renames a file or directory, replacing a file at `to`.
    ///
    /// # Errors
    /// [`DiskError::NotFound`] or an I/O error.
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;

    /// Removes a file. Its open handles keep their data, and its space is available once they are dropped.
    ///
    /// # Errors
    /// [`DiskError::NotFound`] or an I/O error.
    fn remove(&self, path: &str) -> Result<(), DiskError>;

    /// Removes a directory and everything below it. An absent directory is not an error.
    ///
    /// # Errors
    /// When the device fails.
    fn remove_dir_all(&self, dir: &str) -> Result<(), DiskError>;

    /// Returns the disk's capacity, or `None` if it is unknown or unlimited.
    ///
    /// # Errors
    /// When the device fails.
    fn space(&self) -> Result<Option<DiskSpace>, DiskError> {
        Ok(None)
    }

    /// Returns each name in the root with its recursive disk usage, as `du` reports it. It visits every file. A disk
    /// that cannot measure usage returns no names.
    ///
    /// # Errors
    /// When the device fails.
    fn used_bytes(&self) -> Result<Vec<(String, u64)>, DiskError> {
        Ok(Vec::new())
    }

    /// Frees the space that is reserved so that a deletion can commit, or a defragmentation can begin, on a full disk.
    /// By default a disk reserves none.
    ///
    /// # Errors
    /// When the device fails.
    fn release_spare(&self) -> Result<(), DiskError> {
        Ok(())
    }

    /// Reserves again what [`Disk::release_spare`] has freed, or as much of it as fits.
    fn reserve_spare(&self) {}

    /// Makes the names in `dir` durable.
    ///
    /// # Errors
    /// As for [`DiskFile::sync`].
    fn sync_dir(&self, dir: &str) -> Result<(), DiskError>;
}
