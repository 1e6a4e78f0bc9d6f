//! The application's handle to a running driver: it submits requests, stops the driver and reports its exit status.
//!
//! Requests go into the driver's `inbox`. The exit arrives through a watch channel, after the log is closed.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use tokio::sync::watch;
use triune_transport::Transport;

use super::inbox::{EventSink, Inbox, PushEvent, Rejected};
use super::log::LogError;
use super::stats::{Counters, DriverStats};

/// The limit on events that [`DriverHandle::pump`] moves in one batch.
const PUMP_EVENTS: usize = 256;

/// A driver's exit status.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum DriverExit {
    /// The driver was stopped, and everything that it accepted was processed and made durable.
    Stopped,
    /// The driver was aborted, or the drain timeout expired. Durable state is intact.
    StoppedEarly,
    /// The log failed, and nothing was written afterwards. Restart and reopen the log to recover.
    Poisoned(LogError),
    /// The machine or the log panicked with this message. Recover as after a crash.
    Panicked(String),
}

/// Why a request was rejected. The request is returned to the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError<R> {
    /// The queue is full. Shed load, or wait with [`DriverHandle::request_wait`].
    #[error("too many pending requests; retry later")]
    Busy(R),
    /// The driver is stopping or has exited. Do not retry.
    #[error("the driver has stopped")]
    Stopped(R),
}

/// A running driver. Clones share it; dropping all of them does not stop it.
pub struct DriverHandle<R> {
    inbox: Arc<Inbox<R>>,
    exited: watch::Receiver<Option<DriverExit>>,
    stats: Arc<Counters>,
}

impl<R: Send + 'static> DriverHandle<R> {
    pub(crate) const fn new(
        inbox: Arc<Inbox<R>>,
        exited: watch::Receiver<Option<DriverExit>>,
        stats: Arc<Counters>,
    ) -> Self {
        Self { inbox, exited, stats }
    }

    /// Submits `request` to the machine without waiting.
    ///
    /// # Errors
    /// [`RequestError`]; the request was not and will not be stepped.
    pub fn request(&self, request: R) -> Result<(), RequestError<R>> {
        self.inbox.request(request).map_err(|rejected| match rejected {
            Rejected::Full(request) => RequestError::Busy(request),
            Rejected::Closed(request) => RequestError::Stopped(request),
        })
    }

    /// Submits `request` to the machine, waiting while the queue is full. Waiters are served in order.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] only.
    ///
    /// # Cancel safety
    /// A cancelled call has not submitted the request.
    pub async fn request_wait(&self, request: R) -> Result<(), RequestError<R>> {
        self.inbox.request_wait(request).await.map_err(RequestError::Stopped)
    }

    /// As [`DriverHandle::request_wait`], for threads outside any runtime: blocks this thread while the queue is full.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] only.
    pub fn request_blocking(&self, request: R) -> Result<(), RequestError<R>> {
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let mut context = Context::from_waker(&waker);
        let mut taken = pin!(self.request_wait(request));
        loop {
            if let Poll::Ready(result) = taken.as_mut().poll(&mut context) {
                return result;
            }
            std::thread::park();
        }
    }

    /// Returns a sink that a transport can push events into.
    pub fn event_sink(&self) -> EventSink {
        EventSink::new(Arc::clone(&self.inbox) as Arc<dyn PushEvent>)
    }

    /// Moves events from `transport` to the machine until either stops. While the machine's queue is full, the
    /// transport is not read.
    pub async fn pump(self, transport: Arc<dyn Transport>) {
        let sink = self.event_sink();
        let mut exited = self.exited.clone();
        let mut events = Vec::with_capacity(PUMP_EVENTS);
        loop {
            let received = tokio::select! {
                received = transport.recv_many(&mut events, PUMP_EVENTS) => received,
                // Cancel safe, because it only reads a value.
                _ = exited.wait_for(Option::is_some) => 0,
            };
            if received == 0 || !sink.push_all_wait(&mut events).await {
                return;
            }
        }
    }

    /// Starts a graceful stop: rejects new input, finishes accepted work and makes it durable. Returns immediately; see
    /// [`DriverHandle::exited`].
    pub fn stop(&self) {
        self.inbox.stop();
    }

    /// Stops like a crash: queued input is dropped, and no write starts after the current one.
    pub fn abort(&self) {
        self.inbox.abort();
    }

    /// Waits until the driver has exited: its log is closed and may be opened again.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn exited(&self) -> DriverExit {
        let mut exited = self.exited.clone();
        match exited.wait_for(Option::is_some).await {
            Ok(exit) => exit.clone().unwrap_or(DriverExit::StoppedEarly),
            Err(_) => DriverExit::Panicked("the driver thread exited without reporting a reason".to_owned()),
        }
    }

    /// The exit status, or `None` while the driver runs.
    pub fn exit(&self) -> Option<DriverExit> {
        self.exited.borrow().clone()
    }

    /// Returns the current counters.
    pub fn stats(&self) -> DriverStats {
        self.stats.read()
    }
}

/// Wakes a thread that blocks.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<R> Clone for DriverHandle<R> {
    fn clone(&self) -> Self {
        Self { inbox: Arc::clone(&self.inbox), exited: self.exited.clone(), stats: Arc::clone(&self.stats) }
    }
}

impl<R> fmt::Debug for DriverHandle<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DriverHandle").field("exit", &*self.exited.borrow()).finish_non_exhaustive()
    }
}
