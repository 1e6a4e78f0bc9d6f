//! Keeps the console's own work off the runtime that it shares with the member.

/// Runs work that takes milliseconds on another thread.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down and will drop this task.
        Err(Err(_)) => std::future::pending().await,
    }
}
