//! [`Headroom`]: a little disk space that is held back for renames.
//!
//! On a full disk, XFS refuses a rename if the directory must grow, which it does as early as at its seventh name. The
//! log renames a file whenever it begins a segment, even its reserve. It could then not record the deletions that free
//! the disk.

use std::fs::File;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::FallocateFlags;

/// A file without contents, whose space is given up for an operation that finds the disk full.
#[derive(Debug)]
pub(crate) struct Headroom {
    file: Mutex<File>,
    /// The length that the file has if the disk has room.
    bytes: u64,
}

impl Headroom {
    /// Reserves `bytes` in `file`, or as many as fit.
    pub(crate) fn new(file: File, bytes: u64) -> Self {
        let headroom = Self { file: Mutex::new(file), bytes };
        headroom.fill(&headroom.lock());
        headroom
    }

    /// Runs `operation`. If it finds the disk full, runs it once more with the reserved space free.
    pub(crate) fn lend(&self, operation: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut result = operation();
        let file = self.lock();
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            // A cut frees the blocks at once. XFS frees those of a removed file in the background.
            file.set_len(0)?;
            result = operation();
        }
        self.fill(&file);
        result
    }

    /// Reserves what is missing. It goes in steps, because an operation may have kept a part of the space.
    fn fill(&self, file: &File) {
        let len = file.metadata().map_or(self.bytes, |metadata| metadata.len());
        for offset in (len..self.bytes).step_by(STEP_BYTES as usize) {
            // The rest is reserved after a later operation.
            if rustix::fs::fallocate(file, FallocateFlags::empty(), offset, STEP_BYTES).is_err() {
                break;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, File> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const STEP_BYTES: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testdir::TestDir;

    #[test]
    fn an_operation_that_finds_the_disk_full_gets_the_space_and_returns_it() {
        let dir = TestDir::new("headroom");
        std::fs::create_dir_all(dir.path()).unwrap();
        let path = dir.path().join("headroom");
        let len = || path.metadata().unwrap().len();
        let headroom = Headroom::new(File::create(&path).unwrap(), 2 * STEP_BYTES);
        assert_eq!(len(), 2 * STEP_BYTES);

        let needs_the_space = || if len() == 0 { Ok(()) } else { Err(io::Error::from(io::ErrorKind::StorageFull)) };
        headroom.lend(needs_the_space).unwrap();
        assert_eq!(len(), 2 * STEP_BYTES);

        let refused = headroom.lend(|| Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(len(), 2 * STEP_BYTES);
    }
}
