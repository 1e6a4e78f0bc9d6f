//! Polling for a condition. A test never sleeps for a fixed time, because the machine may be slow or busy.

use std::time::{Duration, Instant};

/// How long a test waits before it fails. It is far more than a slow machine needs.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Retries `attempt` until it returns a value. `what` completes the sentence "timed out waiting until".
#[track_caller]
pub fn until<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(PAUSE);
    }
}

/// The async form of [`until`], which lets the test's other tasks run meanwhile.
pub async fn until_async<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let attempts = async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}

/// The time between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
