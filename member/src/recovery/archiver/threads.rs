//! Runs the blocking requests to a bucket outside the member's runtime.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::recovery::archive::{Archive, ArchiveError};

/// Runs requests to the archive on a thread.
pub(crate) async fn on_archive<T: Send + 'static>(
    archive: &Archive,
    work: impl FnOnce(&Archive) -> Result<T, ArchiveError> + Send + 'static,
) -> Result<T, ArchiveError> {
    let archive = archive.clone();
    on_thread(move || work(&archive)).await
}

/// Runs `work` on a new thread, which continues if the future is dropped. A panic there is a panic of the future.
pub(super) async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, result) = oneshot::channel();
    // A failed start drops the thread's closure, so the work is handed over afterwards.
    let hand_over = loop {
        let (hand_over, handed) = oneshot::channel::<Box<dyn FnOnce() + Send>>();
        let run = move || handed.blocking_recv().map(|work| work());
        match std::thread::Builder::new().name("archive".into()).spawn(run) {
            Ok(_) => break hand_over,
            Err(error) => tracing::warn!(%error, "cannot start a thread for the archive; retrying"),
        }
        sleep(RETRY_INTERVAL).await;
    };
    let _thread_waits_for_it = hand_over.send(Box::new(move || drop(sender.send(work()))));
    result.await.expect("the work on the archive does not panic")
}

/// Turns a panic into an error for `triune status`. A bug in the archive must neither stop the member nor go unnoticed.
pub(super) async fn contain<T>(work: impl Future<Output = T>) -> Result<T, String> {
    AssertUnwindSafe(work).catch_unwind().await.or(Err("internal error (please report it with the log)".into()))
}

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
