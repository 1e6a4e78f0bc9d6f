//! [`Headroom`]: a little disk space that is reserved for renames, deletions and a defragmentation.
//!
//! On a full disk, XFS fails a rename if the directory must grow, which it does as early as at its seventh name. The
//! log renames a file whenever it begins a segment, even its reserve. It could then not record the deletions that free
//! the disk.
//!
//! The spare is the part of the headroom that its user releases temporarily. It has two uses. A state file is sparse,
//! so on any file system a commit that deletes rows, or a merge that drops them, may need a few new blocks. And XFS
//! needs several MiB to create a file, such as the copy that shrinks a state file.
//!
//! Without `fallocate`, as on macOS, there is no headroom.

use std::fs::File;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::os;

/// A ballast file, whose space is released for an operation that finds the disk full.
#[derive(Debug)]
pub(crate) struct Headroom {
    state: Mutex<State>,
    rename_bytes: u64,
    spare_bytes: u64,
}

#[derive(Debug)]
struct State {
    file: File,
    /// The length that the file has if the disk has enough space.
    bytes: u64,
}

impl Headroom {
    /// Reserves both amounts in `file`, or as much as fits.
    pub(crate) fn new(file: File, rename_bytes: u64, spare_bytes: u64) -> Self {
        let state = State { file, bytes: rename_bytes + spare_bytes };
        let _rest_is_reserved_later = state.fill();
        Self { state: Mutex::new(state), rename_bytes, spare_bytes }
    }

    /// Runs `operation`. If it finds the disk full, retries once with the reserved space free.
    pub(crate) fn lend(&self, operation: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut result = operation();
        let state = self.lock();
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            // Truncation frees the blocks immediately. XFS frees those of a removed file in the background.
            state.file.set_len(0)?;
            result = operation();
        }
        let _rest_is_reserved_later = state.fill();
        result
    }

    /// Frees the spare until [`Self::reserve_spare`]. The space for renames stays reserved.
    pub(crate) fn release_spare(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.bytes = self.rename_bytes;
        if state.file.metadata()?.len() > state.bytes {
            state.file.set_len(state.bytes)?;
        }
        Ok(())
    }

    /// Reserves the spare again. After an error, the part that has fitted stays reserved.
    pub(crate) fn reserve_spare(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.bytes = self.rename_bytes + self.spare_bytes;
        state.fill()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Reserves what is missing. It proceeds in steps, because an operation may have kept a part of the space.
    fn fill(&self) -> io::Result<()> {
        let len = self.file.metadata().map_or(self.bytes, |metadata| metadata.len());
        for offset in (len..self.bytes).step_by(STEP_BYTES as usize) {
            os::fallocate(&self.file, offset, STEP_BYTES)?;
        }
        Ok(())
    }
}

const STEP_BYTES: u64 = 64 << 10;

#[cfg(test)]
#[cfg(all(target_os = "linux", not(triune_portable)))]
mod tests {
    use super::*;
    use crate::testdir::TestDir;

    #[test]
    fn an_operation_that_finds_the_disk_full_gets_the_space_and_returns_it() {
        let dir = TestDir::new("headroom");
        std::fs::create_dir_all(dir.path()).unwrap();
        let path = dir.path().join("headroom");
        let len = || path.metadata().unwrap().len();
        let headroom = Headroom::new(File::create(&path).unwrap(), STEP_BYTES, STEP_BYTES);
        assert_eq!(len(), 2 * STEP_BYTES);

        let needs_the_space = || if len() == 0 { Ok(()) } else { Err(io::Error::from(io::ErrorKind::StorageFull)) };
        headroom.lend(needs_the_space).unwrap();
        assert_eq!(len(), 2 * STEP_BYTES);

        let rejected = headroom.lend(|| Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(rejected.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(len(), 2 * STEP_BYTES);
    }

    #[test]
    fn a_rename_does_not_take_back_the_released_spare() {
        let dir = TestDir::new("headroom-spare");
        std::fs::create_dir_all(dir.path()).unwrap();
        let path = dir.path().join("headroom");
        let len = || path.metadata().unwrap().len();
        let headroom = Headroom::new(File::create(&path).unwrap(), STEP_BYTES, 2 * STEP_BYTES);

        headroom.release_spare().unwrap();
        headroom.lend(|| Ok(())).unwrap();
        assert_eq!(len(), STEP_BYTES);
        headroom.reserve_spare().unwrap();
        assert_eq!(len(), 3 * STEP_BYTES);
    }
}
