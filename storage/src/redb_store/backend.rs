//! The adapter through which redb reads and writes a [`DiskFile`].
//!
//! redb doubles its file and then fills it from the front. Reserving all of it would take up to twice the space in use,
//! and would report a full disk too early. So the file is sparse, and only a margin beyond the written part is
//! reserved. The margin lets a store on a full disk commit the deletes that free space.
//!
//! A plain sync would queue all pages of a commit at the device, and a sync of the log would wait behind them. So a
//! sync first sends them in small sequential bursts. That must not begin earlier: redb writes most pages of a large
//! commit twice, and only the page cache keeps the first copy from the device.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io, mem};

use redb::StorageBackend;

use crate::{DiskError, DiskFile};

pub(super) struct Backend {
    file: Arc<dyn DiskFile>,
    /// How much space is reserved beyond the written part.
    margin_bytes: u64,
    /// The offset at which the last reservation ended, or would have ended in a longer file.
    reserved: AtomicU64,
    /// The lowest write since the last sync whose margin did not fit on the disk, or `u64::MAX`.
    rejected: AtomicU64,
    /// The offset and length of each write since the last sync.
    unsynced: Mutex<BTreeMap<u64, u64>>,
}

impl Backend {
    /// Creates a backend that reserves only the margin.
    pub(super) fn sparse(file: &Arc<dyn DiskFile>) -> Self {
        Self { margin_bytes: 16 << 20, ..Self::dense(Arc::clone(file)) }
    }

    /// Creates a backend that reserves all growth up front, so that `file` can reject it.
    pub(super) const fn dense(file: Arc<dyn DiskFile>) -> Self {
        Self {
            file,
            margin_bytes: u64::MAX,
            reserved: AtomicU64::new(0),
            rejected: AtomicU64::new(u64::MAX),
            unsynced: Mutex::new(BTreeMap::new()),
        }
    }

    fn lock_unsynced(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.unsynced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn resize(&self, len: u64) -> Result<(), DiskError> {
        let before = self.file.len()?;
        if before < len {
            let reserve = |margin: u64| self.file.allocate(len.min(before.saturating_add(margin)));
            match reserve(self.margin_bytes) {
                // A file that was compacted in place has no free page, so even a commit that deletes rows must grow it.
                // A file that is smaller than the margin does not renew it, and so must reserve all of its growth.
                Err(DiskError::NoSpace { .. }) if before >= self.margin_bytes => reserve(MARGIN_BYTES_MIN)?,
                reserved => reserved?,
            }
        }
        // Space beyond a truncation is gone, and space beyond the old end may not be reserved, so a write there must
        // renew the margin.
        self.reserved.fetch_min(before.min(len), Ordering::Relaxed);
        self.file.set_len(len)
    }

    /// Reserves a new margin beyond the offset `written`, once half of the old one is used.
    fn renew_margin(&self, written: u64) -> Result<(), DiskError> {
        let margin = self.margin_bytes;
        // No renewal is needed within the first margin of the file. That includes every write of a dense backend, whose
        // margin is `u64::MAX`.
        if written < margin || written + margin / 2 <= self.reserved.load(Ordering::Relaxed) {
            return Ok(());
        }
        // A failed reservation costs several system calls, and a commit on a full disk may write thousands of pages.
        if written >= self.rejected.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.file.allocate((written + margin).min(self.file.len()?)) {
            Ok(()) => self.reserved.store(written + margin, Ordering::Relaxed),
            // The write continues, into what is left of the old margin or into free blocks.
            Err(DiskError::NoSpace { .. }) => self.rejected.store(written, Ordering::Relaxed),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.file.len().map_err(io::Error::other)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let got = self.file.read_at(offset, out).map_err(io::Error::other)?;
        if got < out.len() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.resize(len).map_err(io::Error::other)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.rejected.store(u64::MAX, Ordering::Relaxed);
        let unsynced = mem::take(&mut *self.lock_unsynced());
        for burst in bursts(unsynced) {
            self.file.write_back(burst).map_err(io::Error::other)?;
        }
        self.file.sync().map_err(io::Error::other)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.renew_margin(offset + data.len() as u64).map_err(io::Error::other)?;
        self.lock_unsynced().insert(offset, data.len() as u64);
        self.file.write_at(offset, data).map_err(io::Error::other)
    }
}

/// Divides the file into ranges that each have about [`BURST_BYTES`] of these writes. A smaller remainder is left out.
fn bursts(writes: BTreeMap<u64, u64>) -> Vec<Range<u64>> {
    let mut bursts = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (offset, len) in writes {
        bytes += len;
        // A page can be freed and reused in parts, so a write may lie within the burst before.
        if bytes >= BURST_BYTES && offset + len > start {
            bursts.push(start..offset + len);
            start = offset + len;
            bytes = 0;
        }
    }
    bursts
}

/// What a sync of the log may have to wait for. Smaller bursts would leave the device idle for much of the time.
const BURST_BYTES: u64 = 512 << 10;
/// The margin with which a large file still grows on an almost full disk.
const MARGIN_BYTES_MIN: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarded::{Guard, GuardedFile};
    use crate::testdir::TestDir;
    use crate::{Disk as _, FileDisk, OpenMode};

    /// Rejects reservations beyond this many bytes.
    struct SpaceLimit(u64);

    impl Guard for SpaceLimit {
        fn allocate(&self, file: &dyn DiskFile, len: u64) -> Result<(), DiskError> {
            if len > self.0 { Err(DiskError::NoSpace { path: "state".to_owned() }) } else { file.allocate(len) }
        }
    }

    fn with_space_limit(dir: &TestDir, bytes: u64) -> Backend {
        let file = FileDisk::open(dir.path()).unwrap().open("state", OpenMode::Create).unwrap();
        let guarded: Arc<dyn DiskFile> = Arc::new(GuardedFile { file, guard: SpaceLimit(bytes) });
        Backend::sparse(&guarded)
    }

    #[cfg(all(target_os = "linux", not(triune_portable)))]
    fn taken_mib(dir: &TestDir) -> u64 {
        use std::os::unix::fs::MetadataExt as _;

        (std::fs::metadata(dir.path().join("state")).unwrap().blocks() * 512) >> 20
    }

    /// Records what would reach the device. `None` is a sync.
    #[derive(Debug, Default)]
    struct Device {
        calls: Mutex<Vec<Option<Range<u64>>>>,
        is_broken: bool,
    }

    impl DiskFile for Device {
        fn len(&self) -> Result<u64, DiskError> {
            Ok(0)
        }

        fn read_at(&self, _: u64, _: &mut [u8]) -> Result<usize, DiskError> {
            Ok(0)
        }

        fn write_at(&self, _: u64, _: &[u8]) -> Result<(), DiskError> {
            Ok(())
        }

        fn set_len(&self, _: u64) -> Result<(), DiskError> {
            Ok(())
        }

        fn allocate(&self, _: u64) -> Result<(), DiskError> {
            Ok(())
        }

        fn write_back(&self, range: Range<u64>) -> Result<(), DiskError> {
            if self.is_broken {
                return Err(DiskError::Io { path: "state".to_owned(), op: "sync", reason: "broken".to_owned() });
            }
            self.calls.lock().unwrap().push(Some(range));
            Ok(())
        }

        fn sync(&self) -> Result<(), DiskError> {
            self.calls.lock().unwrap().push(None);
            Ok(())
        }
    }

    #[test]
    fn a_sync_sends_scattered_pages_in_bursts_and_each_only_once() {
        let device = Arc::new(Device::default());
        let backend = Backend::dense(device.clone());
        let page = vec![0; BURST_BYTES as usize / 2];
        for mib in [9, 1, 7, 3, 5, 1, 3] {
            backend.write(mib << 20, &page).unwrap();
        }
        backend.sync_data().unwrap();
        backend.sync_data().unwrap();
        let [first, second] = [3, 7].map(|mib: u64| (mib << 20) + BURST_BYTES / 2);
        assert_eq!(*device.calls.lock().unwrap(), [Some(0..first), Some(first..second), None, None]);
    }

    #[test]
    fn a_failed_burst_fails_the_sync() {
        let backend = Backend::dense(Arc::new(Device { is_broken: true, ..Device::default() }));
        backend.write(0, &vec![0; BURST_BYTES as usize]).unwrap();
        assert!(backend.sync_data().is_err());
    }

    #[test]
    fn a_write_in_the_middle_of_a_reopened_file_keeps_the_rest() {
        let dir = TestDir::new("backend");
        let backend = with_space_limit(&dir, u64::MAX);
        backend.set_len(100 << 20).unwrap();
        let offsets = [0, 30 << 20, 99 << 20];
        for offset in offsets {
            backend.write(offset, b"kept").unwrap();
        }
        drop(backend);

        // The new backend knows of no reservation, so this write reserves the first 36 MiB.
        let backend = with_space_limit(&dir, u64::MAX);
        backend.write(20 << 20, b"page").unwrap();
        assert_eq!(backend.len().unwrap(), 100 << 20);
        for offset in offsets {
            let mut found = [0; 4];
            backend.read(offset, &mut found).unwrap();
            assert_eq!(&found, b"kept", "at {offset}");
        }
    }

    #[test]
    #[cfg(all(target_os = "linux", not(triune_portable)))]
    fn only_a_margin_beyond_the_written_part_takes_space() {
        let dir = TestDir::new("backend");
        let backend = with_space_limit(&dir, u64::MAX);
        backend.set_len(256 << 20).unwrap();
        assert_eq!((backend.len().unwrap(), taken_mib(&dir)), (256 << 20, 16));
        backend.write(20 << 20, b"page").unwrap();
        assert_eq!((backend.len().unwrap(), taken_mib(&dir)), (256 << 20, 36));
    }

    #[test]
    #[cfg(all(target_os = "linux", not(triune_portable)))]
    fn a_rejected_reservation_at_the_far_end_does_not_stop_those_at_the_front() {
        let dir = TestDir::new("backend");
        let backend = with_space_limit(&dir, 40 << 20);
        backend.set_len(256 << 20).unwrap();
        backend.write(255 << 20, b"page").unwrap();
        backend.write(20 << 20, b"page").unwrap();
        assert_eq!(taken_mib(&dir), 36);
    }

    #[test]
    #[cfg(all(target_os = "linux", not(triune_portable)))]
    fn a_large_file_grows_without_room_for_a_whole_margin() {
        let dir = TestDir::new("backend");
        let backend = with_space_limit(&dir, 20 << 20);
        backend.set_len(16 << 20).unwrap();
        backend.set_len(32 << 20).unwrap();
        assert_eq!((backend.len().unwrap(), taken_mib(&dir)), (32 << 20, 17));
        assert!(backend.set_len(64 << 20).is_err(), "not even the least margin fits");
    }
}
