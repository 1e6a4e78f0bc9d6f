//! Overlaps the requests to a bucket, each of which mostly waits.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

/// Runs `work` on up to `width` items concurrently, and passes the results to `consume` in the order of the items.
///
/// It takes an item only when a worker is free, and stops at the first error. With a width of 1 it starts no thread.
pub(super) fn in_order<T: Send, R: Send, E>(
    width: usize,
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
    mut consume: impl FnMut(R) -> Result<(), E>,
) -> Result<(), E> {
    if width <= 1 {
        return items.into_iter().map(work).try_for_each(consume);
    }
    let work = &work;
    thread::scope(|scope| {
        let mut running = VecDeque::new();
        for item in items {
            running.push_back(scope.spawn(move || work(item)));
            if running.len() == width
                && let Some(oldest) = running.pop_front()
            {
                consume(join(oldest))?;
            }
        }
        running.into_iter().map(join).try_for_each(consume)
    })
}

fn join<R>(thread: ScopedJoinHandle<'_, R>) -> R {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Blocks for the second between two attempts.
pub(super) fn pause() {
    thread::sleep(Duration::from_secs(1));
}
