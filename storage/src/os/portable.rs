//! Reports the calls of `linux.rs` as unsupported. Some file systems on Linux do the same, so each caller has a fallback.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::OpenMode;

/// This must not call rustix's `fallocate`. On macOS that ends with `ftruncate(offset + len)`, so reserving the front of
/// a state file would delete the rest.
pub(crate) fn fallocate(_file: &File, _offset: u64, _len: u64) -> rustix::io::Result<()> {
    Err(rustix::io::Errno::OPNOTSUPP)
}

pub(crate) fn reopen_direct(_file: &File, _mode: OpenMode) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn sync_file_range(_file: &File, _offset: u64, _len: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// APFS has no such setting, so there is nothing that an operator should be warned to change.
pub(crate) fn disable_copy_on_write(_root: &Path) -> io::Result<()> {
    Ok(())
}

pub(crate) fn is_xfs(_root: &Path) -> bool {
    false
}
