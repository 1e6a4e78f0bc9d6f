//! Runs the HTTP/2 calls of a connection inside the connection's task.
//!
//! With a task for each call, every response wakes the connection, which writes it alone. Here all requests of one read
//! reach the member together, and the responses that are ready together are sent in one write. In return a handler must
//! not compute for long, and one connection uses one core at a time.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::task::coop::unconstrained;

/// The open calls. Dropping it cancels them.
#[derive(Default)]
pub(super) struct Calls {
    running: FuturesUnordered<BoxFuture<'static, ()>>,
    executor: Executor,
}

impl Calls {
    /// Returns the executor for the HTTP library. That must run in the same task, before [`Calls::poll`], because
    /// adding a call wakes no task.
    pub(super) fn executor(&self) -> Executor {
        self.executor.clone()
    }

    /// Advances the calls that are new or were woken.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) {
        self.running.extend(self.executor.0.accepted.lock().drain(..));
        // Tokio's budget is meant for one call. Once it is spent, all others would be polled without making progress.
        while pin!(unconstrained(self.running.next())).poll(cx) == Poll::Ready(Some(())) {}
    }

    /// Whether every call has been polled at least once. If not, [`Calls::poll`] has woken the task again.
    pub(super) fn all_started(&self) -> bool {
        self.executor.0.unstarted.load(Relaxed) == 0
    }
}

/// Accepts new calls from the HTTP library.
#[derive(Clone, Default)]
pub(super) struct Executor(Arc<Shared>);

#[derive(Default)]
struct Shared {
    accepted: Mutex<Vec<BoxFuture<'static, ()>>>,
    unstarted: AtomicUsize,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, call: F) {
        // Weak, because the call is stored in what it points to.
        let shared = Arc::downgrade(&self.0);
        self.0.unstarted.fetch_add(1, Relaxed);
        self.0.accepted.lock().push(Box::pin(async move {
            if let Some(shared) = shared.upgrade() {
                shared.unstarted.fetch_sub(1, Relaxed);
            }
            call.await;
        }));
    }
}
