//! [`MemDisk`]: a disk in memory for tests, which choose exactly where it fails.
//!
//! The model in `image` knows which bytes and names are durable. This file adds a lock, a capacity, and a count of the
//! operations that change or sync something, so that a test can fail each of them in turn. Unlike the simulator's
//! disk, it has no seed and no random faults.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::image::{DiskImage, Fate, Inode, io_error};
use crate::{Disk, DiskError, DiskFile, DiskSpace, OpenMode};

/// A disk in memory that can fill up, fail and lose power. Clones share it.
#[derive(Clone, Default)]
pub struct MemDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    image: DiskImage,
    /// The number of operations so far that change or sync something.
    ops: u64,
    /// The operation with this number fails, and so do all later ones.
    power_ends_at: Option<u64>,
    /// Only the operation with this number fails.
    fail_at: Option<u64>,
    capacity_bytes: Option<u64>,
    /// Space beyond the capacity, which files can take only while it is released.
    spare_bytes: u64,
    is_spare_released: bool,
}

impl MemDisk {
    /// Creates an empty disk without a limit.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the disk as it would be after a power loss. `fate` is called for each unsynced sector, change
    /// of length and change of a name, with a number that counts from 0.
    #[must_use]
    pub fn power_loss(&self, fate: &mut dyn FnMut(u64) -> Fate) -> Self {
        let state = self.lock();
        let mut image = state.image.clone();
        let mut asked = 0;
        image.lose_power(&mut || {
            asked += 1;
            fate(asked - 1)
        });
        let after = State { image, capacity_bytes: state.capacity_bytes, ..State::default() };
        Self { state: Arc::new(Mutex::new(after)) }
    }

    /// The number of operations so far that write, sync or change names, including failed ones.
    #[cfg(test)]
    pub(crate) fn ops(&self) -> u64 {
        self.lock().ops
    }

    /// Lets `n` more operations that write, sync or change names succeed, and fails all later ones.
    pub fn cut_power_after(&self, n: u64) {
        let mut state = self.lock();
        state.power_ends_at = Some(state.ops + n);
    }

    /// Lets `n` more operations that write, sync or change names succeed, and fails the next one without any effect.
    pub fn fail_op(&self, n: u64) {
        let mut state = self.lock();
        state.fail_at = Some(state.ops + n);
    }

    /// Limits the total length of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity_bytes = bytes;
    }

    /// Sets how far files can grow beyond the capacity after [`Disk::release_spare`]. The default is 0.
    pub fn set_spare(&self, bytes: u64) {
        self.lock().spare_bytes = bytes;
    }

    /// The total length of all files, in bytes. Holes count.
    pub fn used(&self) -> u64 {
        self.lock().image.length_bytes()
    }

    /// Flips the bits of `mask` in a synced byte of a file. Returns `false` if there is no such byte.
    pub fn flip(&self, path: &str, offset: usize, mask: u8) -> bool {
        self.lock().image.flip(path, offset as u64, mask)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts an operation, and locks the disk for it unless it is to fail.
    fn begin(&self, path: &str, op: &'static str) -> Result<MutexGuard<'_, State>, DiskError> {
        let mut state = self.lock();
        state.count(path, op)?;
        Ok(state)
    }
}

impl State {
    /// Counts an operation, and returns the error that the test has scheduled for it.
    fn count(&mut self, path: &str, op: &'static str) -> Result<(), DiskError> {
        let number = self.ops;
        self.ops += 1;
        if self.power_ends_at.is_some_and(|end| number >= end) {
            return Err(io_error(path, op, "simulated power loss"));
        }
        if self.fail_at == Some(number) {
            return Err(io_error(path, op, "injected"));
        }
        Ok(())
    }
}

impl fmt::Debug for MemDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemDisk").field("ops", &self.lock().ops).finish_non_exhaustive()
    }
}

impl Disk for MemDisk {
    fn open(&self, path: &str, mode: OpenMode) -> Result<Arc<dyn DiskFile>, DiskError> {
        let mut state = self.lock();
        let may_create = matches!(mode, OpenMode::Create | OpenMode::CreateNew);
        if may_create && state.image.lookup(path).is_none() {
            state.count(path, "create")?;
        }
        let inode = state.image.open(path, mode)?;
        Ok(Arc::new(MemFile { disk: self.clone(), inode, path: path.to_owned() }))
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        Ok(self.lock().image.list(dir))
    }

    fn create_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        self.begin(dir, "mkdir")?.image.create_dir_all(dir)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.begin(from, "rename")?.image.rename(from, to)
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.begin(path, "remove")?.image.remove(path)
    }

    fn remove_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        self.begin(dir, "remove_dir_all")?.image.remove_dir_all(dir)
    }

    fn space(&self) -> Result<Option<DiskSpace>, DiskError> {
        let state = self.lock();
        let space = |total: u64| DiskSpace { total, free: total.saturating_sub(state.image.length_bytes()) };
        Ok(state.capacity_bytes.map(space))
    }

    fn release_spare(&self) -> Result<(), DiskError> {
        self.lock().is_spare_released = true;
        Ok(())
    }

    fn reserve_spare(&self) {
        self.lock().is_spare_released = false;
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        self.begin(dir, "sync_dir")?.image.sync_dir(dir, &mut || Fate::Kept)
    }
}

struct MemFile {
    disk: MemDisk,
    inode: Inode,
    /// The path at the time of opening, for errors.
    path: String,
}

impl MemFile {
    /// Like [`MemDisk::begin`], for an operation that makes the file at least `end` bytes long.
    fn begin_growing(&self, op: &'static str, end: u64) -> Result<MutexGuard<'_, State>, DiskError> {
        let state = self.disk.begin(&self.path, op)?;
        let growth = end.saturating_sub(state.image.file_len(self.inode));
        let spare = if state.is_spare_released { state.spare_bytes } else { 0 };
        let exceeds =
            |capacity: u64| state.image.length_bytes().saturating_add(growth) > capacity.saturating_add(spare);
        if growth > 0 && state.capacity_bytes.is_some_and(exceeds) {
            return Err(DiskError::NoSpace { path: self.path.clone() });
        }
        Ok(state)
    }
}

impl fmt::Debug for MemFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemFile({})", self.path)
    }
}

impl DiskFile for MemFile {
    fn len(&self) -> Result<u64, DiskError> {
        Ok(self.disk.lock().image.file_len(self.inode))
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        Ok(self.disk.lock().image.read(self.inode, offset, buf))
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let mut state = self.begin_growing("write", offset + data.len() as u64)?;
        state.image.write(self.inode, offset, data, offset);
        Ok(())
    }

    fn write_vectored_at(&self, offset: u64, parts: &[&[u8]]) -> Result<(), DiskError> {
        self.write_at(offset, &parts.concat())
    }

    fn set_len(&self, len: u64) -> Result<(), DiskError> {
        self.begin_growing("set_len", len)?.image.set_len(self.inode, len);
        Ok(())
    }

    fn allocate(&self, len: u64) -> Result<(), DiskError> {
        self.begin_growing("allocate", len)?.image.allocate(self.inode, len);
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.disk.begin(&self.path, "sync")?.image.sync(self.inode);
        Ok(())
    }
}
