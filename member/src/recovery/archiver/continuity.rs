//! Keeps an empty location from passing as the archive that it has replaced.
//!
//! The mount point of a volume that is not mounted is an empty directory. A member would fill it, and report a healthy
//! archive that is hidden as soon as the volume returns. So a member records in its data directory where it has seen its
//! cluster's archive. From then on, it uses that location only if the archive is still there.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use triune_storage::bucket::{ObjectError, ObjectStore};
use triune_storage::{Disk, DiskError, OpenMode};
use triune_transport::ClusterId;

use super::ArchiveSettings;
use crate::recovery::archive::Archive;

/// A bucket whose requests all fail while the archive that it had is missing.
pub(super) struct ContinuedBucket {
    store: Arc<dyn ObjectStore>,
    disk: Arc<dyn Disk>,
    /// The cluster's directory in the bucket.
    directory: String,
    /// The empty file in the data directory that says that the archive was here.
    marker: String,
    is_marked: AtomicBool,
    /// Whether the archive was seen in S3, where nothing can be unmounted and each look has a price.
    is_found: AtomicBool,
    is_s3: bool,
}

impl ContinuedBucket {
    pub(super) fn new(settings: &ArchiveSettings, cluster: ClusterId, disk: Arc<dyn Disk>) -> Self {
        let store = Arc::clone(&settings.store);
        let directory = format!("{}/", Archive::new(Arc::clone(&store), cluster).directory());
        let marker = format!("archived-{cluster}-{:08x}", crc32c::crc32c(settings.url.as_bytes()));
        let is_marked = AtomicBool::new(!matches!(disk.open(&marker, OpenMode::Read), Err(DiskError::NotFound { .. })));
        let is_s3 = settings.url.starts_with("s3:");
        Self { store, disk, directory, marker, is_marked, is_found: false.into(), is_s3 }
    }

    pub(super) fn is_marked(&self) -> bool {
        self.is_marked.load(Ordering::Relaxed)
    }

    /// Records that the archive is here, if it is. This blocks.
    pub(super) fn mark(&self) -> Result<(), DiskError> {
        if self.has_archive().is_ok_and(|is_found| is_found) {
            self.disk.open(&self.marker, OpenMode::Create)?;
            self.disk.sync_dir("")?;
            self.is_marked.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn has_archive(&self) -> Result<bool, ObjectError> {
        let is_found = self.is_found.load(Ordering::Relaxed) || !self.store.directories(&self.directory)?.is_empty();
        self.is_found.store(is_found && self.is_s3, Ordering::Relaxed);
        Ok(is_found)
    }

    fn checked(&self) -> Result<&dyn ObjectStore, ObjectError> {
        if self.is_marked() && !self.has_archive()? {
            Err(ObjectError::Failed(ARCHIVE_MISSING.into()))
        } else {
            Ok(&*self.store)
        }
    }
}

impl ObjectStore for ContinuedBucket {
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.checked()?.put(key, object)
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.checked()?.publish(key, object)
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        self.checked()?.get_range(key, range)
    }

    fn get(&self, key: &str) -> Result<Bytes, ObjectError> {
        self.checked()?.get(key)
    }

    fn size(&self, key: &str) -> Result<u64, ObjectError> {
        self.checked()?.size(key)
    }

    fn delete(&self, key: &str) -> Result<(), ObjectError> {
        self.checked()?.delete(key)
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError> {
        self.checked()?.list(directory, after)
    }

    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        self.checked()?.directories(directory)
    }
}

/// The cause of each failure while the archive is missing.
pub const ARCHIVE_MISSING: &str = "this cluster has archived there before, but its archive is gone; mount the volume, or start a new \
    archive with another path in --archive";
