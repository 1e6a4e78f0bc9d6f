//! Runs `async` code without a runtime. Its I/O becomes requests, and the simulation decides when each completes.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// The tasks of a simulated process. They make progress only in [`Self::poll`]. Dropping it simulates a crash.
pub struct Executor<'a, S, R> {
    /// What the tasks share with the simulation.
    pub io: Arc<SimIo<S, R>>,
    tasks: Vec<Pin<Box<dyn Future<Output = ()> + 'a>>>,
    is_woken: Arc<WakeFlag>,
}

/// The I/O of an [`Executor`]'s tasks. Implement their I/O trait for it, with a request `R` for each slow operation.
pub struct SimIo<S, R> {
    /// What the tasks access without waiting, such as the time or the result of a request.
    pub state: S,
    requests: Mutex<Vec<R>>,
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl<'a, S, R> Executor<'a, S, R> {
    /// Creates an executor without tasks.
    pub fn new(state: S) -> Self {
        Self { io: Arc::new(SimIo { state, requests: Mutex::default() }), tasks: Vec::new(), is_woken: Arc::default() }
    }

    /// Adds a task, which begins at the next poll.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + 'a) {
        self.tasks.push(Box::pin(task));
        self.is_woken.wake_by_ref();
    }

    /// Polls each task once, woken or not, in the order of their spawning. Returns their new requests.
    pub fn poll(&mut self) -> Vec<R> {
        self.is_woken.0.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&self.is_woken));
        self.tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        std::mem::take(&mut self.io.requests.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether a task was spawned or woken since the last poll began.
    pub fn is_woken(&self) -> bool {
        self.is_woken.0.load(Ordering::Relaxed)
    }

    /// Whether all tasks have ended.
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Drops each task at its current `await`.
    pub fn cancel(&mut self) {
        self.tasks.clear();
    }
}

impl<S, R> SimIo<S, R> {
    /// Hands `request` to the caller of [`Executor::poll`]. It can contain a channel for its result.
    pub fn submit(&self, request: R) {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).push(request);
    }

    /// Submits `request`, and returns during the next poll. The simulation puts any result into the state before that.
    pub async fn suspend(&self, request: R) {
        self.submit(request);
        let mut was_polled = false;
        poll_fn(|_| if std::mem::replace(&mut was_polled, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}
