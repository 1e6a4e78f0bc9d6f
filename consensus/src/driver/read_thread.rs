//! The read thread: fetches old entries from the log, so that the machine never waits for a disk to read.
//!
//! Requests are served in order. A disk error terminates the driver. So does a corrupt entry, because a replica must
//! not continue as if that entry had never existed.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{
    AtomicUsize,
    Ordering::{AcqRel, Acquire, Relaxed},
};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use triune_storage::{Index, StreamId};
use triune_transport::GroupId;

use super::log::{LogError, LogRead};
use super::log_thread::{Deliver, panic_message};
use super::{Completion, DriverConfig};
use crate::FetchId;

/// A request for entries `first ..= last`.
#[derive(Debug)]
pub(crate) struct Fetch {
    pub(crate) group: GroupId,
    pub(crate) req: FetchId,
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) bytes_max: usize,
}

/// Why the read thread failed.
#[derive(Debug)]
pub(crate) enum ReadEnd {
    Failed(LogError),
    Panicked(String),
}

/// The machine thread's end of the read thread.
#[derive(Debug)]
pub(crate) struct ReadThread {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Option<ReadEnd>>>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
    /// The number of pending requests.
    backlog: AtomicUsize,
}

#[derive(Debug, Default)]
struct Queue {
    fetches: VecDeque<Fetch>,
    ended: bool,
}

impl ReadThread {
    pub(crate) fn spawn(config: &DriverConfig, reader: Box<dyn LogRead>, deliver: Deliver) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let worker = Worker { shared: Arc::clone(&shared), reader, deliver };
        let thread = std::thread::Builder::new().name(format!("{}-read", config.name)).spawn(move || worker.run())?;
        Ok(Self { shared, thread: Some(thread) })
    }

    pub(crate) fn submit(&self, fetch: Fetch) {
        self.shared.backlog.fetch_add(1, Relaxed);
        self.shared.lock().fetches.push_back(fetch);
        self.shared.wake.notify_one();
    }

    /// The number of pending requests.
    pub(crate) fn backlog(&self) -> usize {
        self.shared.backlog.load(Acquire)
    }

    /// Stops the thread after the read in progress, and waits for it. Returns its failure, if it had one.
    pub(crate) fn end(&mut self) -> Option<ReadEnd> {
        self.shared.lock().ended = true;
        self.shared.wake.notify_one();
        match self.thread.take()?.join() {
            Ok(end) => end,
            Err(panic) => Some(ReadEnd::Panicked(panic_message(panic.as_ref()))),
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the next request, or `None` at shutdown.
    fn next(&self) -> Option<Fetch> {
        let mut queue = self.lock();
        loop {
            if queue.ended {
                return None;
            }
            if let Some(fetch) = queue.fetches.pop_front() {
                return Some(fetch);
            }
            queue = self.wake.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

struct Worker {
    shared: Arc<Shared>,
    reader: Box<dyn LogRead>,
    deliver: Deliver,
}

impl Worker {
    fn run(mut self) -> Option<ReadEnd> {
        let end = catch_unwind(AssertUnwindSafe(|| self.serve().err().map(ReadEnd::Failed)))
            .unwrap_or_else(|panic| Some(ReadEnd::Panicked(panic_message(panic.as_ref()))));
        if let Some(end) = &end {
            tracing::error!(?end, "log read failed");
            (self.deliver)(Completion::IoFailed);
        }
        end
    }

    fn serve(&mut self) -> Result<(), LogError> {
        while let Some(Fetch { group, req, first, last, bytes_max }) = self.shared.next() {
            let entries = self.reader.entries(StreamId(group.0), first, last, bytes_max)?;
            (self.deliver)(Completion::Fetched { group, req, entries });
            // Decrement after delivery, so that an empty backlog means that all responses have arrived.
            self.shared.backlog.fetch_sub(1, AcqRel);
        }
        Ok(())
    }
}
