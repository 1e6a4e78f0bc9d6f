//! Finishes the queue's reads. Those that need segment files run on a thread that may block.

use tokio::sync::Semaphore;
use triune_mq::{Plan, QueueError};

/// Bounds the threads and open files that consumers of old records take in this process.
static READERS: Semaphore = Semaphore::const_new(8);

/// Returns the plan's results, without yielding if they are all in memory.
///
/// # Cancel safety
/// A read that has begun runs to its end, and its results are dropped.
pub async fn finish<P: Plan>(plan: P) -> Vec<Result<P::Item, QueueError>> {
    if !plan.is_slow() {
        return plan.finish();
    }
    blocking(&READERS, || plan.finish()).await
}

/// Runs `work` on a thread that may block. It holds a permit of `threads` until it ends.
pub(crate) async fn blocking<T: Send + 'static>(
    threads: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let permit = threads.acquire().await;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    match task.await {
        Ok(results) => results,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and will drop this task.
        Err(_) => std::future::pending().await,
    }
}
