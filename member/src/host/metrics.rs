//! The host's disk metrics.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use super::timer::Timer;
use crate::recovery::archiver::{ArchiveStatus, SharedStatus};

/// The disk metrics of one member. Histograms are in seconds.
#[derive(Debug)]
pub struct Metrics {
    /// The time to append to the log and sync it.
    pub wal_sync: Histogram,
    /// The same times, in a form that this process can read without a scrape.
    pub wal_sync_timer: Timer,
    /// The time to commit a flush.
    pub store_commit: Histogram,
    /// The time to prepare a snapshot for a peer.
    pub snapshot: Histogram,
    /// The time of a whole defragmentation.
    pub defragmentation: Histogram,
    /// The size of group 0's store file.
    pub store_bytes: AtomicU64,
    /// The free space of the data directory's file system.
    pub disk_free_bytes: AtomicU64,
    disk_used_bytes: Mutex<Vec<(&'static str, u64)>>,
    /// The size of the deleted chunks that are still in the stores' own files.
    pub dead_bytes: AtomicU64,
    /// By how many seconds the purge of deleted data is late.
    pub purge_overdue_s: AtomicU64,
    /// The length of the snapshot that is arriving, or 0.
    pub(super) incoming_snapshot_bytes: AtomicU64,
    /// How much of the arriving snapshot is here.
    pub(super) incoming_snapshot_offset: AtomicU64,
    /// Whether a recent snapshot did not fit on the disk. The store thread sets it, and `free_space` reports it.
    pub(super) snapshot_lacks_space: AtomicBool,
    pub(super) archive: Arc<SharedStatus>,
}

impl Metrics {
    /// Returns the progress and the length of the incoming snapshot, both in bytes. If several arrive, it describes the
    /// one with the latest block.
    pub fn incoming_snapshot(&self) -> Option<(u64, u64)> {
        let offset = self.incoming_snapshot_offset.load(Ordering::Relaxed);
        let bytes = self.incoming_snapshot_bytes.load(Ordering::Relaxed);
        (bytes > 0).then_some((offset, bytes))
    }

    /// Returns `None` if the member has no archive.
    pub fn archive(&self) -> Option<ArchiveStatus> {
        self.archive.get()
    }

    /// Returns the parts of the data directory, each with the space that it takes. Empty before the first measurement.
    pub fn disk_used_bytes(&self) -> Vec<(&'static str, u64)> {
        self.disk_used_bytes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_disk_used_bytes(&self, parts: Vec<(&'static str, u64)>) {
        *self.disk_used_bytes.lock().unwrap_or_else(PoisonError::into_inner) = parts;
    }
}

impl Default for Metrics {
    fn default() -> Self {
        // The buckets are etcd's: queries may name a bound.
        let histogram = |first, count| Histogram::new(exponential_buckets(first, 2.0, count));
        Self {
            wal_sync: histogram(0.001, 14),
            wal_sync_timer: Timer::default(),
            store_commit: histogram(0.001, 14),
            snapshot: histogram(0.01, 17),
            defragmentation: histogram(0.1, 13),
            archive: Arc::default(),
            store_bytes: AtomicU64::new(0),
            disk_free_bytes: AtomicU64::new(0),
            disk_used_bytes: Mutex::default(),
            dead_bytes: AtomicU64::new(0),
            purge_overdue_s: AtomicU64::new(0),
            incoming_snapshot_bytes: AtomicU64::new(0),
            incoming_snapshot_offset: AtomicU64::new(0),
            snapshot_lacks_space: AtomicBool::new(false),
        }
    }
}
