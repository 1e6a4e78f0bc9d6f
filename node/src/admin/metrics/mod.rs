//! The metrics that this crate adds to those of the member's [`Exporter`](triune_listener::Exporter).

pub(crate) mod placement;
pub(crate) mod problems;
mod process;

use triune_listener::metrics::{Collector, MemberStatus, Page};

/// The metrics of the whole process.
pub(crate) struct ProcessMetrics;

#[tonic::async_trait]
impl Collector for ProcessMetrics {
    async fn collect(&self, page: &mut Page, _: Option<MemberStatus<'_>>) {
        #[cfg(feature = "cli")]
        page.counter(
            "triune_log_lines_dropped",
            "Log lines dropped because stderr was blocked",
            crate::stderr::dropped_lines(),
        );
        // Counting many open files takes long, and the member shares this runtime.
        let mut moved = std::mem::take(page);
        let export = move || {
            process::export(&mut moved);
            moved
        };
        *page = tokio::task::spawn_blocking(export).await.unwrap_or_default();
    }
}
