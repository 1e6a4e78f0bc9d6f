//! A file wrapper that intercepts allocations and syncs, and forwards everything else.
//!
//! `redb_store/defrag.rs` uses it so that its copy of a store cannot take the disk's last free space. `lossy.rs` uses
//! it to make syncs fail in tests.

use std::{fmt, ops::Range, sync::Arc};

use crate::{DirectWriter, DiskError, DiskFile};

/// The operations that a [`GuardedFile`] intercepts. Both are forwarded by default.
pub(crate) trait Guard: Send + Sync {
    fn allocate(&self, file: &dyn DiskFile, len: u64) -> Result<(), DiskError> {
        file.allocate(len)
    }

    fn sync(&self, file: &dyn DiskFile) -> Result<(), DiskError> {
        file.sync()
    }
}

/// A file whose allocations and syncs go through `guard`.
pub(crate) struct GuardedFile<G> {
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) guard: G,
}

impl<G> fmt::Debug for GuardedFile<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl<G: Guard> DiskFile for GuardedFile<G> {
    fn len(&self) -> Result<u64, DiskError> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        self.file.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.file.write_at(offset, data)
    }

    fn write_vectored_at(&self, offset: u64, parts: &[&[u8]]) -> Result<(), DiskError> {
        self.file.write_vectored_at(offset, parts)
    }

    fn read_direct_at(&self, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        self.file.read_direct_at(offset, buf)
    }

    fn open_direct(&self) -> Option<Box<dyn DirectWriter>> {
        self.file.open_direct()
    }

    fn set_len(&self, len: u64) -> Result<(), DiskError> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> Result<(), DiskError> {
        self.guard.allocate(&*self.file, len)
    }

    fn write_back(&self, range: Range<u64>) -> Result<(), DiskError> {
        self.file.write_back(range)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.guard.sync(&*self.file)
    }
}
