//! The directory of segment files: appends and syncs, reads of chunks, and the removal of files.
//!
//! This is the part of `SegmentStore` that touches the disk. It knows nothing of rows: the store decides where each
//! chunk goes, and passes its [`Location`] to read it. A read that fails its checksum is recorded for `repair`.
//!
//! Writes and consumers' reads go through the page cache, so consumers of the same records share them, and the kernel
//! reads ahead. Only `repair` and its scrub bypass it.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};
use std::thread;

use bytes::Bytes;
use triune_storage::{Disk, DiskError, DiskFile, OpenMode, StoreError};

use super::location::{CORRUPT, Location, SegmentId};
use super::lock::lock;

/// Chunks to write to one file.
pub(super) struct Append<'a> {
    pub(super) id: SegmentId,
    /// Where the first chunk goes. 0 creates the file.
    pub(super) position: u64,
    pub(super) chunks: &'a [Bytes],
}

#[derive(Debug)]
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    dir: String,
    /// The keys of the chunks that have failed a read since the last `take_corrupt`.
    corrupt: Mutex<BTreeSet<Bytes>>,
}

impl Files {
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &str) -> Result<Self, DiskError> {
        disk.create_dir_all(dir)?;
        Ok(Self { disk, dir: dir.to_owned(), corrupt: Mutex::default() })
    }

    pub(super) fn list(&self) -> Result<BTreeSet<SegmentId>, DiskError> {
        Ok(self.disk.list(&self.dir)?.iter().filter_map(|name| SegmentId::from_name(name)).collect())
    }

    /// Writes and syncs. Many files are synced concurrently, so that the file system can merge the waits.
    pub(super) fn append_all(&self, appends: &[Append<'_>]) -> Result<(), DiskError> {
        let run = |share: &[Append<'_>]| share.iter().try_for_each(|append| self.append(append));
        let mut shares = appends.chunks(appends.len().div_ceil(SYNC_THREADS_MAX).max(FILES_PER_THREAD_MIN));
        let own = shares.next().unwrap_or_default();
        let errors: Vec<DiskError> = thread::scope(|scope| {
            let spawn = |share| thread::Builder::new().spawn_scoped(scope, move || run(share)).map_err(|_| share);
            let others: Vec<_> = shares.map(spawn).collect();
            let mut results = vec![run(own)];
            for other in others {
                results.push(match other {
                    Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                    Err(not_started) => run(not_started),
                });
            }
            results.into_iter().filter_map(Result::err).collect()
        });
        // Any other error takes precedence over a full disk. The caller retries after a full disk, which must not
        // happen after a failed sync.
        errors.into_iter().min_by_key(|error| matches!(error, DiskError::NoSpace { .. })).map_or(Ok(()), Err)
    }

    fn append(&self, &Append { id, position, chunks }: &Append<'_>) -> Result<(), DiskError> {
        let file = self.disk.open(&self.path(id), if position == 0 { OpenMode::Create } else { OpenMode::Write })?;
        let mut burst = Vec::new();
        let mut range = position..position;
        for chunk in chunks {
            // A sync of the log would otherwise wait at the device behind all chunks of the commit.
            if range.end - range.start >= BURST_BYTES {
                file.write_vectored_at(range.start, &burst)?;
                file.write_back(range.clone())?;
                burst.clear();
                range.start = range.end;
            }
            burst.push(chunk.as_ref());
            range.end += chunk.len() as u64;
        }
        file.write_vectored_at(range.start, &burst)?;
        file.sync()
    }

    /// Makes the names of the files and of the directory itself durable.
    pub(super) fn sync_names(&self) -> Result<(), DiskError> {
        self.disk.sync_dir(self.dir.rsplit_once('/').map_or("", |(parent, _)| parent))?;
        self.disk.sync_dir(&self.dir)
    }

    /// Fails unless the file has at least `len` bytes.
    pub(super) fn require(&self, id: SegmentId, len: u64) -> Result<(), StoreError> {
        let path = self.path(id);
        let found = match self.disk.open(&path, OpenMode::Read) {
            Err(DiskError::NotFound { .. }) => 0,
            file => file?.len()?,
        };
        if found < len {
            tracing::error!(path, found, expected = len, "a segment file is missing or truncated");
            return Err(CORRUPT);
        }
        Ok(())
    }

    /// Shortens a file to `len`, or removes it if that is 0.
    pub(super) fn trim(&self, id: SegmentId, len: u64) -> Result<(), DiskError> {
        if len == 0 {
            return match self.disk.remove(&self.path(id)) {
                Err(DiskError::NotFound { .. }) => Ok(()),
                Err(error) => Err(error),
                Ok(()) => self.disk.sync_dir(&self.dir),
            };
        }
        let file = self.disk.open(&self.path(id), OpenMode::Write)?;
        if file.len()? > len { file.set_len(len) } else { Ok(()) }
    }

    /// Returns the free space of the disk, or `u64::MAX` if it reports none.
    pub(super) fn free_bytes(&self) -> Result<u64, DiskError> {
        Ok(self.disk.space()?.map_or(u64::MAX, |space| space.free))
    }

    pub(super) const fn reader(&self) -> Reader<'_> {
        Reader { files: self, open: None }
    }

    /// Records a corrupt chunk for `repair`, by its key.
    pub(super) fn report_corruption(&self, key: &[u8]) {
        let mut corrupt = lock(&self.corrupt);
        if corrupt.len() < CORRUPT_MAX {
            corrupt.insert(Bytes::copy_from_slice(key));
        }
    }

    pub(super) fn take_corrupt(&self) -> BTreeSet<Bytes> {
        std::mem::take(&mut lock(&self.corrupt))
    }

    pub(super) fn path(&self, id: SegmentId) -> String {
        id.path(&self.dir)
    }
}

/// Reads chunks, and keeps the last file open for the next one.
pub(super) struct Reader<'a> {
    files: &'a Files,
    open: Option<(SegmentId, Arc<dyn DiskFile>)>,
}

/// Where a [`Reader`] gets a chunk.
#[derive(Clone, Copy)]
pub(super) enum Source {
    /// The page cache, and the device for what that lacks.
    PageCache,
    /// The device alone, if it has direct I/O.
    Device,
}

impl Reader<'_> {
    /// Returns the chunk with this key, if it matches its checksum. Otherwise it logs and reports the corruption.
    pub(super) fn read(&mut self, key: &[u8], id: SegmentId, location: Location) -> Result<Bytes, StoreError> {
        let Location { position, len, .. } = location;
        let (chunk, is_intact) = self.read_unchecked(id, location, Source::PageCache)?;
        if !is_intact {
            tracing::error!(path = self.files.path(id), position, len, "checksum mismatch in segment file");
            self.files.report_corruption(key);
            return Err(CORRUPT);
        }
        Ok(chunk.into())
    }

    /// Returns whatever is at the location, and whether it is the chunk. Fails only if the file is removed or cannot be
    /// opened.
    pub(super) fn read_unchecked(
        &mut self,
        id: SegmentId,
        location: Location,
        source: Source,
    ) -> Result<(Vec<u8>, bool), DiskError> {
        let (_, file) = match self.open.take() {
            Some(open) if open.0 == id => self.open.insert(open),
            _ => self.open.insert((id, self.files.disk.open(&self.files.path(id), OpenMode::Read)?)),
        };
        let mut bytes = vec![0; location.len as usize];
        let read = match source {
            Source::PageCache => file.read_at(location.position, &mut bytes),
            Source::Device => file.read_direct_at(location.position, &mut bytes),
        };
        // An unreadable sector is corruption like any other.
        if let Err(error) = read {
            tracing::error!(%error, "failed to read segment file");
        }
        let is_intact = location.matches(&bytes);
        Ok((bytes, is_intact))
    }
}

/// Whether the key of a chunk names one that compaction wrote. Those have the highest bit of the partition's index set.
pub(super) fn is_compacted(key: &[u8]) -> bool {
    key.get(8).is_some_and(|byte| byte & 0x80 != 0)
}

/// The maximum number of threads of one commit, and so of its open files.
const SYNC_THREADS_MAX: usize = 64;
const FILES_PER_THREAD_MIN: usize = 4;
/// An append sends its chunks to the device whenever they reach this size.
const BURST_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// The maximum number of corrupt chunks that are remembered. Further corruption is found again by a later read or
/// scrub.
pub(super) const CORRUPT_MAX: usize = 1 << 16;
