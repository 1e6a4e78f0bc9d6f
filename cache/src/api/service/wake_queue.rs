//! Wakes the tasks of another runtime in batches.
//!
//! To wake a task of a parked thread costs a system call, and that thread a context switch. That is more than a command
//! costs. So one task on each side crosses over for many:
//!
//! ```text
//!  source runtime                             │  target runtime
//!  tasks ── push ─▶ wakers ─▶ announce ── notify ─▶ deliver ── wake ─▶ tasks
//! ```
//!
//! A batch ends when the source's thread has run its other ready tasks. One of those may be long, and no other thread
//! can take `announce` over. So a waker is left to `announce` only while `deliver` also polls the queue. It does that
//! for as long as wakers keep coming. The first waker after a quiet time is delivered at once.

use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::sleep;

/// The wakers on their way from one runtime to another. It needs a task for [`Self::announce`] on the first, and one
/// for [`Self::deliver`] on the second.
#[derive(Default)]
pub(super) struct WakeQueue {
    batch: Mutex<Batch>,
    has_begun: Notify,
    is_complete: Notify,
}

#[derive(Default)]
struct Batch {
    wakers: Vec<Waker>,
    /// Whether `deliver` takes the wakers within [`POLL_INTERVAL`], even without a notification.
    is_polled: bool,
}

impl WakeQueue {
    pub(super) fn push(&self, waker: Waker) {
        let mut batch = self.batch.lock();
        batch.wakers.push(waker);
        let (count, is_polled) = (batch.wakers.len(), batch.is_polled);
        drop(batch);
        match count {
            1 if is_polled => self.has_begun.notify_one(),
            1 | BATCH_WAKERS => self.is_complete.notify_one(),
            _ => {}
        }
    }

    /// Ends each batch. It never returns.
    pub(super) async fn announce(self: Arc<Self>) {
        loop {
            self.has_begun.notified().await;
            yield_now().await;
            let is_delivered = self.batch.lock().wakers.is_empty();
            if !is_delivered {
                self.is_complete.notify_one();
            }
        }
    }

    /// Wakes the tasks of each batch. It never returns.
    pub(super) async fn deliver(self: Arc<Self>) {
        let mut spare = Vec::new();
        loop {
            self.is_complete.notified().await;
            while self.wake_batch(&mut spare) {
                let mut timer = pin!(sleep(POLL_INTERVAL));
                loop {
                    tokio::select! {
                        biased;
                        () = self.is_complete.notified() => self.wake_batch(&mut spare),
                        () = &mut timer => break,
                    };
                }
            }
        }
    }

    /// Returns whether there were wakers. If so, the caller must call it again within [`POLL_INTERVAL`].
    fn wake_batch(&self, spare: &mut Vec<Waker>) -> bool {
        let mut batch = self.batch.lock();
        mem::swap(spare, &mut batch.wakers);
        let had_wakers = !spare.is_empty();
        batch.is_polled = had_wakers;
        drop(batch);
        for waker in spare.drain(..) {
            waker.wake();
        }
        had_wakers
    }
}

/// A batch of this size ends at once, so that both sides work in parallel.
const BATCH_WAKERS: usize = 64;
/// The resolution of tokio's timers.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use tokio::time::timeout;

    use super::*;

    #[derive(Default)]
    struct Woken(Notify);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.notify_one();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wakers_are_delivered_while_the_announcing_thread_is_blocked() {
        let queue = Arc::<WakeQueue>::default();
        tokio::spawn(Arc::clone(&queue).deliver());
        let woken = Arc::<Woken>::default();
        for pause in [0, 0, 1, 0, 2, 100, 0] {
            sleep(Duration::from_millis(pause)).await;
            queue.push(Waker::from(Arc::clone(&woken)));
            timeout(3 * POLL_INTERVAL, woken.0.notified()).await.expect("the waker is delivered");
        }
    }
}
