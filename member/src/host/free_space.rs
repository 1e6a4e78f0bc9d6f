//! A task that reports the free disk space to the member, and whether a snapshot did not fit.
//!
//! The member's core cannot inspect the disk itself. It decides from these reports which writes to reject.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use triune_storage::Disk;

use super::metrics::Metrics;
use super::port::MemberPort;
use crate::api::Request;
use crate::handle::Port as _;

/// Reports every change until it is dropped.
pub(super) async fn run(disk: Arc<dyn Disk>, port: MemberPort, metrics: Arc<Metrics>) {
    let mut reported = None;
    let mut was_rejected = false;
    loop {
        let disk = Arc::clone(&disk);
        if let Ok(Ok(Some(space))) = tokio::task::spawn_blocking(move || disk.space()).await {
            metrics.disk_free_bytes.store(space.free, Ordering::Relaxed);
            // A report that a busy member rejects is retried in the next round.
            if reported != Some(space) && port.request(Request::DiskSpace(space)).is_ok() {
                reported = Some(space);
            }
        }
        let is_rejected = metrics.snapshot_lacks_space.load(Ordering::Relaxed);
        if is_rejected != was_rejected && port.request(Request::SnapshotRejected(is_rejected)).is_ok() {
            was_rejected = is_rejected;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The time between two measurements. A member that is short of space flushes as often.
const INTERVAL: Duration = Duration::from_millis(100);
