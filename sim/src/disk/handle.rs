//! [`SimDisk`]: a shared handle on one simulated device, which implements the `Disk` trait.
//!
//! The trait takes `&self` from any thread, so the device is behind a lock. A simulation uses it from one thread.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use triune_storage::testing::{CrashReport, DiskImage};
use triune_storage::{Disk, DiskError, DiskFile, OpenMode};

use super::device::{Device, DiskFaults, DiskOp, DiskStats, OpenFile, io_error};
use crate::Rng;

/// A simulated disk. Clones share it, as processes on one machine do.
#[derive(Clone)]
pub struct SimDisk {
    device: Arc<Mutex<Device>>,
}

impl SimDisk {
    /// A blank disk whose faults are drawn from `seed`.
    pub fn new(seed: &Rng) -> Self {
        Self::from_image(DiskImage::default(), seed)
    }

    /// Creates a disk from a [`snapshot`](Self::snapshot) of another one.
    pub fn from_image(image: DiskImage, seed: &Rng) -> Self {
        Self { device: Arc::new(Mutex::new(Device::new(image, seed))) }
    }

    /// Sets the probabilities of random faults.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.device().faults = faults;
    }

    /// Makes the `n`-th operation of this kind from now fail once; 1 is the next one.
    pub fn fail_nth(&self, op: DiskOp, n: u64) {
        self.device().fail_nth(op, n.max(1));
    }

    /// Makes the next write land at another sector of its file; reads before the next crash do not show it.
    pub fn misdirect_next(&self) {
        self.device().misdirect_next = true;
    }

    /// Limits [`used_bytes`](Self::used_bytes). `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.device().capacity_bytes = bytes;
    }

    /// The space that the files take, in bytes: each up to its highest byte that was written or allocated.
    pub fn used_bytes(&self) -> u64 {
        self.device().image.reserved_bytes()
    }

    /// Cuts the power: a random part of what was not synced is lost. All open files become invalid.
    pub fn crash(&self, rng: &mut Rng) -> CrashReport {
        self.device().crash(rng)
    }

    /// Cuts the power. The unsynced sectors, lengths and names are numbered from 0, and `keep` selects the survivors.
    pub fn crash_keeping(&self, keep: &mut dyn FnMut(usize) -> bool) -> CrashReport {
        self.device().crash_keeping(keep)
    }

    /// Kills the process but not the machine. No data is lost, and all handles become invalid.
    pub fn kill(&self) {
        self.device().kill();
    }

    /// A snapshot of the disk, unsynced writes included. Cheap: pages are shared.
    pub fn snapshot(&self) -> DiskImage {
        self.device().image.clone()
    }

    /// Flips bit `bit` (0 to 7) of the durable byte at `offset`; false when there is none.
    pub fn flip_bit(&self, path: &str, offset: u64, bit: u8) -> bool {
        self.device().flip(path, offset, bit)
    }

    /// Flips a random bit in `range` of a file's durable image, or of a random file if `path` is `None`. Returns the
    /// location.
    pub fn flip_random(&self, path: Option<&str>, range: std::ops::Range<u64>, rng: &mut Rng) -> Option<(String, u64)> {
        let mut device = self.device();
        let mut files = device.image.durable_lengths();
        files.retain(|(name, len)| path.is_none_or(|path| path == name) && *len > range.start);
        let (path, len) = rng.pick(&files)?.clone();
        let offset = rng.range(range.start, len.min(range.end).saturating_sub(1));
        let bit = rng.below(8) as u8;
        device.flip(&path, offset, bit).then_some((path, offset))
    }

    /// The operations and faults so far.
    pub fn stats(&self) -> DiskStats {
        self.device().stats
    }

    fn device(&self) -> MutexGuard<'_, Device> {
        // A panic elsewhere (an invariant that fired) must not be masked by a poisoned lock.
        self.device.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &str, mode: OpenMode) -> Result<Arc<dyn DiskFile>, DiskError> {
        check_path(path, "open")?;
        let file = self.device().open(path, mode)?;
        Ok(Arc::new(SimFile { disk: self.clone(), file }))
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        check_path(dir, "list")?;
        Ok(self.device().image.list(dir))
    }

    fn create_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        check_path(dir, "create_dir_all")?;
        self.device().image.create_dir_all(dir)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        check_path(from, "rename")?;
        check_path(to, "rename")?;
        self.device().image.rename(from, to)
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        check_path(path, "remove")?;
        self.device().image.remove(path)
    }

    fn remove_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        check_path(dir, "remove_dir_all")?;
        self.device().image.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        check_path(dir, "sync_dir")?;
        self.device().sync_dir(dir)
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

struct SimFile {
    disk: SimDisk,
    file: OpenFile,
}

impl DiskFile for SimFile {
    fn len(&self) -> Result<u64, DiskError> {
        self.disk.device().len(&self.file)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        self.disk.device().read(&self.file, offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.disk.device().write(&self.file, offset, data)
    }

    fn write_vectored_at(&self, offset: u64, parts: &[&[u8]]) -> Result<(), DiskError> {
        self.write_at(offset, &parts.concat())
    }

    fn set_len(&self, len: u64) -> Result<(), DiskError> {
        self.disk.device().set_len(&self.file, len)
    }

    fn allocate(&self, len: u64) -> Result<(), DiskError> {
        self.disk.device().allocate(&self.file, len)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.disk.device().sync(&self.file)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.disk.device().close(&self.file);
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimFile").field(&self.file.path).finish()
    }
}

/// Rejects a path that leaves the data directory.
fn check_path(path: &str, op: &'static str) -> Result<(), DiskError> {
    if path.split('/').any(|name| name == "..") {
        return Err(io_error(path, op, "the path is outside the data directory"));
    }
    Ok(())
}
