//! A task that measures how much space the data directory takes.
//!
//! It queries the file system and not the stores, so it also counts files that the member has forgotten or never knew.

use std::sync::Arc;
use std::time::{Duration, Instant};

use triune_storage::{Disk, layout};

use super::metrics::Metrics;

/// Keeps [`Metrics::disk_used_bytes`] up to date until it is dropped.
pub(super) async fn run(disk: Arc<dyn Disk>, metrics: Arc<Metrics>) {
    loop {
        let began = Instant::now();
        let disk = Arc::clone(&disk);
        if let Ok(Ok(by_name)) = tokio::task::spawn_blocking(move || disk.used_bytes()).await {
            let bytes_of =
                |part| by_name.iter().filter(|(name, _)| part_of(name) == part).map(|(_, bytes)| bytes).sum();
            metrics.set_disk_used_bytes(PARTS.into_iter().map(|part| (part, bytes_of(part))).collect());
        }
        // With many files, the pause grows so that measuring takes only a hundredth of the time.
        tokio::time::sleep((began.elapsed() * 100).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Returns the one of [`PARTS`] that a name in the data directory belongs to.
fn part_of(name: &str) -> &'static str {
    match name {
        layout::WAL => "log",
        layout::GROUPS => "state",
        layout::MQ => "records",
        _ if name.starts_with(layout::RETIRED) => "retired",
        _ => "other",
    }
}

const PARTS: [&str; 5] = ["log", "state", "records", "retired", "other"];
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
