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
//! A batch ends when the source's thread has run its other ready tasks, so a single waker waits for no timer.

use std::mem;
use std::sync::Arc;
use std::task::Waker;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::yield_now;

/// The wakers on their way from one runtime to another. It needs a task for [`Self::announce`] on the first, and one
/// for [`Self::deliver`] on the second.
#[derive(Default)]
pub(super) struct WakeQueue {
    wakers: Mutex<Vec<Waker>>,
    has_begun: Notify,
    is_complete: Notify,
}

impl WakeQueue {
    pub(super) fn push(&self, waker: Waker) {
        let mut wakers = self.wakers.lock();
        wakers.push(waker);
        let count = wakers.len();
        drop(wakers);
        match count {
            1 => self.has_begun.notify_one(),
            BATCH_WAKERS => self.is_complete.notify_one(),
            _ => {}
        }
    }

    /// Ends each batch. It never returns.
    pub(super) async fn announce(self: Arc<Self>) {
        loop {
            self.has_begun.notified().await;
            yield_now().await;
            let is_delivered = self.wakers.lock().is_empty();
            if !is_delivered {
                self.is_complete.notify_one();
            }
        }
    }

    /// Wakes the tasks of each batch. It never returns.
    pub(super) async fn deliver(self: Arc<Self>) {
        let mut batch = Vec::new();
        loop {
            self.is_complete.notified().await;
            mem::swap(&mut batch, &mut *self.wakers.lock());
            for waker in batch.drain(..) {
                waker.wake();
            }
        }
    }
}

/// A batch of this size ends at once. Both sides then work in parallel, even if `announce` waits behind a long task.
const BATCH_WAKERS: usize = 64;
