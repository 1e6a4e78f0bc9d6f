//! What the host measures about its disk.

use std::sync::atomic::{AtomicBool, AtomicU64};

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

/// The figures of one member's disk. Histograms are in seconds.
#[derive(Debug)]
pub struct Metrics {
    /// The time to append to the log and sync it.
    pub wal_sync: Histogram,
    /// The time to commit a flush.
    pub store_commit: Histogram,
    /// The time to prepare a snapshot for a peer.
    pub snapshot: Histogram,
    /// The time of a whole defragmentation.
    pub defragmentation: Histogram,
    /// The size of group 0's store file.
    pub store_bytes: AtomicU64,
    /// Of the data directory's file system.
    pub disk_free_bytes: AtomicU64,
    pub(super) snapshot_lacks_space: AtomicBool,
}

impl Default for Metrics {
    fn default() -> Self {
        // The buckets are etcd's: queries may name a bound.
        let histogram = |first, count| Histogram::new(exponential_buckets(first, 2.0, count));
        Self {
            wal_sync: histogram(0.001, 14),
            store_commit: histogram(0.001, 14),
            snapshot: histogram(0.01, 17),
            defragmentation: histogram(0.1, 13),
            store_bytes: AtomicU64::new(0),
            disk_free_bytes: AtomicU64::new(0),
            snapshot_lacks_space: AtomicBool::new(false),
        }
    }
}
