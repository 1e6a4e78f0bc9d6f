//! Measures the free space of the data directory's file system for the member.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use triune_storage::{Disk, DiskSpace};

use super::metrics::Metrics;
use super::port::MemberPort;
use crate::doors::Port as _;
use crate::member::api::Request;

/// Reports every change until it is dropped.
pub(super) async fn run(disk: Arc<dyn Disk>, port: MemberPort, metrics: Arc<Metrics>) {
    let mut reported = None;
    loop {
        let disk = Arc::clone(&disk);
        if let Ok(Ok(Some(space))) = tokio::task::spawn_blocking(move || disk.space()).await {
            metrics.disk_free_bytes.store(space.free, Ordering::Relaxed);
            // A member that cannot store the snapshot it needs is of no use to a quorum, whatever is free.
            let free = if metrics.snapshot_lacks_space.load(Ordering::Relaxed) { 0 } else { space.free };
            let space = DiskSpace { free, ..space };
            if reported != Some(space) && port.request(Request::DiskSpace(space)).is_ok() {
                reported = Some(space);
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// As often as the stores are flushed.
const INTERVAL: Duration = Duration::from_millis(100);
