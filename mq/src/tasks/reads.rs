//! Finishes the queue's reads for the API.
//!
//! The member responds to a read with a [`Plan`]. A plan that needs segment files or the bucket runs on a thread that
//! may block, and semaphores bound the number of these threads.

use tokio::sync::Semaphore;

use crate::{FetchPlan, Fetched, Plan, QueueError};

/// Bounds the threads and open files that consumers of old records take in this process.
static READERS: Semaphore = Semaphore::const_new(8);
/// Bounds the reads from the bucket separately, so that a slow bucket does not block local reads.
static BUCKET_READERS: Semaphore = Semaphore::const_new(32);

/// Returns the plan's results, without yielding if they are all in memory.
///
/// # Cancel safety
/// A read that has begun runs to its end, and its results are dropped.
pub(crate) async fn finish<P: Plan>(plan: P) -> Vec<Result<P::Item, QueueError>> {
    if !plan.is_slow() {
        return plan.finish();
    }
    blocking(readers(&plan), || plan.finish()).await
}

/// Like [`finish`], and starts to download what the consumer will probably fetch next from the bucket.
pub(crate) async fn finish_fetch(plan: FetchPlan) -> Vec<Result<Fetched, QueueError>> {
    if !plan.is_slow() {
        return plan.finish();
    }
    blocking(readers(&plan), || plan.finish_and_prefetch()).await
}

fn readers(plan: &impl Plan) -> &'static Semaphore {
    if plan.reads_bucket() { &BUCKET_READERS } else { &READERS }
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
