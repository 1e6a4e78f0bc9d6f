//! Reserved space, direct I/O and early write-back on Linux.

use std::ffi::{c_int, c_uint};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{FallocateFlags, IFlags, OFlags};

use crate::OpenMode;

/// Reserves `len` bytes at `offset`. The file grows if necessary, and never shrinks.
pub(crate) fn fallocate(file: &File, offset: u64, len: u64) -> rustix::io::Result<()> {
    rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), offset, len))
}

/// Opens `file` a second time, for direct I/O.
pub(crate) fn reopen_direct(file: &File, mode: OpenMode) -> io::Result<File> {
    // The file's own name may have been removed or given to another file.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let flags = OFlags::DIRECT.bits().cast_signed();
    OpenOptions::new().read(true).write(mode != OpenMode::Read).custom_flags(flags).open(path)
}

/// Writes the dirty pages among `len` bytes at `offset` to the device, and waits for them.
#[expect(unsafe_code, reason = "rustix does not wrap this function")]
pub(crate) fn sync_file_range(file: &File, offset: u64, len: u64) -> io::Result<()> {
    /// `SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER`
    const WRITE_AND_WAIT: c_uint = 7;
    // SAFETY: this is its signature in fcntl.h, and it takes no pointer.
    unsafe extern "C" {
        safe fn sync_file_range(fd: c_int, offset: i64, len: i64, flags: c_uint) -> c_int;
    }
    let status = sync_file_range(file.as_raw_fd(), offset as i64, len as i64, WRITE_AND_WAIT);
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes Btrfs overwrite in place the files that are created below `root` from now on, as `chattr +C` does.
///
/// By default it copies on every write. Reserving space then guarantees nothing, and on a full disk a member could
/// neither start nor delete.
pub(crate) fn disable_copy_on_write(root: &Path) -> io::Result<()> {
    if rustix::fs::statfs(root)?.f_type as u32 != BTRFS_SUPER_MAGIC {
        return Ok(());
    }
    let dir = File::open(root)?;
    let flags = rustix::fs::ioctl_getflags(&dir)?;
    if !flags.contains(IFlags::NOCOW) {
        // Btrfs rejects this flag in combination with the compression flag.
        rustix::fs::ioctl_setflags(&dir, flags.difference(IFlags::COMPRESSED) | IFlags::NOCOW)?;
    }
    Ok(())
}

pub(crate) fn is_xfs(root: &Path) -> bool {
    rustix::fs::statfs(root).is_ok_and(|found| found.f_type as u32 == XFS_SUPER_MAGIC)
}

/// The type of Btrfs in `statfs(2)`.
const BTRFS_SUPER_MAGIC: u32 = 0x9123_683E;
/// The type of XFS in `statfs(2)`.
const XFS_SUPER_MAGIC: u32 = 0x5846_5342;
