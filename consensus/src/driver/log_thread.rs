//! The log thread appends all queued writes, syncs once and reports per group (group commit). The machine submits
//! writes through [`LogThread`], and [`Worker`] is the thread itself.
//!
//! 1. Writes are made in the order of submission. A `Persisted` follows the sync that covers it.
//! 2. After any error except "no space" nothing more is written, and [`super::DriverExit::Poisoned`] follows.
//! 3. On a full disk the thread uses the log's reserve. When that is full too, it keeps the writes and retries after
//!    `space_retry`, or when a release may have freed a segment. Nothing is lost, and nothing is acknowledged.
//!
//! ```text
//!             ordinary fails: NoSpace         reserve fails
//!  Ordinary ───────────────────────▶ Reserve ◀────────────▶ wait, try again
//!     ▲                                 │
//!     └── ordinary succeeds: SpaceAvailable ┘   (tried with each write, and every `space_retry` while idle)
//! ```

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{
    AtomicBool, AtomicUsize,
    Ordering::{AcqRel, Acquire, Relaxed},
};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use triune_storage::{Entry, Index, IoSeq, StreamBatch, StreamId};
use triune_transport::GroupId;

use super::log::{LogError, LogWrite, Space};
use super::stats::Counters;
use super::{Completion, DriverConfig};

/// Delivers a completion to the machine.
pub(crate) type Deliver = Arc<dyn Fn(Completion) + Send + Sync>;

/// The limit on the payload of one commit, unless a single write is larger. It is below any log's own batch limit.
const COMMIT_BYTES_MAX: usize = 32 << 20;

/// How the log thread ended.
#[derive(Debug)]
pub(crate) enum LogEnd {
    /// All submitted writes are durable and the log is closed.
    Closed,
    /// The thread was aborted, or could not finish.
    Abandoned,
    Failed(LogError),
    Panicked(String),
}

/// The machine thread's end of the log thread.
#[derive(Debug)]
pub(crate) struct LogThread {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<LogEnd>>,
}

impl LogThread {
    pub(crate) fn spawn(
        config: &DriverConfig,
        writer: Box<dyn LogWrite>,
        deliver: Deliver,
        stats: Arc<Counters>,
        aborted: Arc<AtomicBool>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let worker = Worker {
            shared: Arc::clone(&shared),
            writer,
            deliver,
            stats,
            aborted,
            on_sync: Arc::clone(&config.on_sync),
            space: Space::Ordinary,
            space_retry: config.space_retry.into(),
        };
        let thread = std::thread::Builder::new().name(format!("{}-log", config.name)).spawn(move || worker.run())?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Drains `batches` and releases into the queue. Returns the vectors of completed writes in `spent`.
    pub(crate) fn submit(
        &self,
        batches: &mut Vec<StreamBatch>,
        releases: &mut Vec<(StreamId, Index)>,
        spent: &mut Vec<(StreamId, Vec<Entry>)>,
    ) {
        if batches.is_empty() && releases.is_empty() {
            return;
        }
        let bytes = batches.iter().map(batch_bytes).sum::<usize>();
        self.shared.bytes.fetch_add(bytes, Relaxed);
        self.shared.writes.fetch_add(batches.len(), Relaxed);
        let mut queue = self.shared.lock();
        queue.batches.append(batches);
        spent.append(&mut queue.spent);
        for (stream, upto) in releases.drain(..) {
            let released = queue.releases.entry(stream).or_default();
            *released = upto.max(*released);
        }
        self.shared.unlock_and_wake(queue);
    }

    /// Lets the thread purge the log, after the releases that were submitted.
    pub(crate) fn purge(&self) {
        let mut queue = self.shared.lock();
        queue.wants_purge = true;
        self.shared.unlock_and_wake(queue);
    }

    /// The payload bytes that were submitted and are not durable yet.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.shared.bytes.load(Relaxed)
    }

    /// Whether all submitted writes are durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.shared.writes.load(Acquire) == 0
    }

    /// Stops the thread and waits for it. With `finish` it first writes its queue; otherwise only the write in
    /// progress.
    pub(crate) fn end(&mut self, finish: bool) -> LogEnd {
        let mut queue = self.shared.lock();
        queue.run_mode = if finish { RunMode::Finish } else { RunMode::Abandon };
        self.shared.unlock_and_wake(queue);
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(end)) => end,
            Some(Err(panic)) => LogEnd::Panicked(panic_message(panic.as_ref())),
            None => LogEnd::Abandoned,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RunMode {
    #[default]
    Serve,
    /// Write the queue, then close the log.
    Finish,
    /// End without another write.
    Abandon,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
    /// The payload bytes that were submitted and are not durable yet.
    bytes: AtomicUsize,
    /// The number of writes that were submitted and are not reported yet.
    writes: AtomicUsize,
}

#[derive(Debug, Default)]
struct Queue {
    batches: Vec<StreamBatch>,
    /// The highest release per stream.
    releases: BTreeMap<StreamId, Index>,
    wants_purge: bool,
    run_mode: RunMode,
    /// Whether the thread waits on `wake`. Saves a notification while it is busy.
    asleep: bool,
    /// Empty vectors that the machine can reuse. At most [`SPENT_MAX`].
    spent: Vec<(StreamId, Vec<Entry>)>,
}

impl Queue {
    fn has_work(&self) -> bool {
        !self.batches.is_empty() || !self.releases.is_empty() || self.wants_purge
    }
}

/// The limit on emptied vectors that wait to go back to the machine.
const SPENT_MAX: usize = 64;

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unlock_and_wake(&self, mut queue: MutexGuard<'_, Queue>) {
        let asleep = std::mem::take(&mut queue.asleep);
        drop(queue);
        if asleep {
            self.wake.notify_one();
        }
    }

    /// Sleeps until woken, at most for `timeout`.
    fn sleep<'a>(&'a self, mut queue: MutexGuard<'a, Queue>, timeout: Option<Duration>) -> MutexGuard<'a, Queue> {
        queue.asleep = true;
        let mut queue = match timeout {
            Some(timeout) => self.wake.wait_timeout(queue, timeout).map_or_else(|e| e.into_inner().0, |woken| woken.0),
            None => self.wake.wait(queue).unwrap_or_else(PoisonError::into_inner),
        };
        queue.asleep = false;
        queue
    }
}

struct Worker {
    shared: Arc<Shared>,
    writer: Box<dyn LogWrite>,
    deliver: Deliver,
    stats: Arc<Counters>,
    aborted: Arc<AtomicBool>,
    on_sync: super::SyncObserver,
    space: Space,
    space_retry: Duration,
}

impl Worker {
    fn run(mut self) -> LogEnd {
        let end = catch_unwind(AssertUnwindSafe(|| self.serve()))
            .unwrap_or_else(|panic| Err(LogEnd::Panicked(panic_message(panic.as_ref()))));
        let (Ok(end) | Err(end)) = end;
        if matches!(end, LogEnd::Failed(_) | LogEnd::Panicked(_)) {
            tracing::error!(?end, "log write failed; all further writes are rejected");
            (self.deliver)(Completion::IoFailed);
        }
        end
    }

    /// Writes until the thread must end. An `Err` is an early end, so that `?` can return it.
    fn serve(&mut self) -> Result<LogEnd, LogEnd> {
        let mut batches = Vec::new();
        loop {
            let mut queue = self.shared.lock();
            while !queue.has_work() && queue.run_mode == RunMode::Serve {
                queue = self.shared.sleep(queue, (self.space == Space::Reserve).then_some(self.space_retry));
                // On a full disk the thread also runs without work, to check for free space.
                if self.space == Space::Reserve {
                    break;
                }
            }
            let run_mode = queue.run_mode;
            std::mem::swap(&mut queue.batches, &mut batches);
            let releases = std::mem::take(&mut queue.releases);
            let wants_purge = std::mem::take(&mut queue.wants_purge);
            drop(queue);
            match run_mode {
                RunMode::Abandon => return Ok(LogEnd::Abandoned),
                RunMode::Finish if batches.is_empty() => {
                    self.release(releases)?;
                    self.writer.close().map_err(LogEnd::Failed)?;
                    return Ok(LogEnd::Closed);
                }
                RunMode::Serve | RunMode::Finish => {}
            }
            let mut rest = batches.as_slice();
            while !rest.is_empty() {
                let (now, later) = rest.split_at(commit_len(rest));
                self.commit(now)?;
                rest = later;
            }
            let is_idle = batches.is_empty();
            self.recycle_vectors(&mut batches);
            self.release(releases)?;
            if wants_purge {
                self.writer.purge().map_err(LogEnd::Failed)?;
            }
            // The machine rejects most writes while the disk is full, so there may be no write to detect free space.
            // The idle thread therefore checks for it.
            if is_idle && self.space == Space::Reserve {
                match self.writer.find_space() {
                    Ok(()) => self.set_space(Space::Ordinary),
                    Err(LogError::NoSpace) => {}
                    Err(error) => return Err(LogEnd::Failed(error)),
                }
            }
        }
    }

    /// Empties the entry vectors of completed writes, and leaves them for the machine to reuse.
    fn recycle_vectors(&self, batches: &mut Vec<StreamBatch>) {
        for batch in batches.iter_mut() {
            batch.entries.clear();
        }
        let mut queue = self.shared.lock();
        let room = SPENT_MAX.saturating_sub(queue.spent.len());
        let filled = batches.drain(..).filter(|batch| batch.entries.capacity() > 0);
        queue.spent.extend(filled.take(room).map(|batch| (batch.stream, batch.entries)));
    }

    /// Commits `batches` and reports them, waiting for space if necessary.
    fn commit(&mut self, batches: &[StreamBatch]) -> Result<(), LogEnd> {
        if self.aborted.load(Acquire) {
            return Err(LogEnd::Abandoned);
        }

        let began = Instant::now();
        while !self.try_commit(batches)? {
            self.wait_for_space()?;
        }

        let bytes = batches.iter().map(batch_bytes).sum::<usize>();
        let nanos = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.stats.sync(batches.len() as u64, bytes as u64, nanos);
        (self.on_sync)(Duration::from_nanos(nanos));
        let mut durable = BTreeMap::<StreamId, IoSeq>::new();
        for batch in batches {
            let seq = durable.entry(batch.stream).or_default();
            assert!(*seq < batch.seq, "a group's write numbers must increase");
            *seq = batch.seq;
        }

        // Lower the backlog before the report, so that a machine that waits for the disk sees it when it wakes.
        self.shared.bytes.fetch_sub(bytes, Relaxed);
        for (stream, seq) in durable {
            (self.deliver)(Completion::Persisted { group: GroupId(stream.0), seq });
        }

        // Count the writes as done after the report, so that an idle log has nothing left to report.
        self.shared.writes.fetch_sub(batches.len(), AcqRel);
        Ok(())
    }

    /// Tries ordinary space, then the reserve. Returns false if both are full.
    fn try_commit(&mut self, batches: &[StreamBatch]) -> Result<bool, LogEnd> {
        match self.writer.commit(batches, Space::Ordinary) {
            Ok(()) => {
                self.set_space(Space::Ordinary);
                return Ok(true);
            }
            Err(LogError::NoSpace) => self.set_space(Space::Reserve),
            Err(error) => return Err(LogEnd::Failed(error)),
        }
        match self.writer.commit(batches, Space::Reserve) {
            Ok(()) => Ok(true),
            Err(LogError::NoSpace) => Ok(false),
            Err(error) => Err(LogEnd::Failed(error)),
        }
    }

    fn set_space(&mut self, space: Space) {
        if self.space == space {
            return;
        }
        self.space = space;
        match space {
            Space::Reserve => {
                tracing::warn!("the disk is full; the log is using its reserved space");
                (self.deliver)(Completion::NoSpace);
            }
            Space::Ordinary => {
                tracing::info!("disk space is available again; the log has stopped using its reserve");
                (self.deliver)(Completion::SpaceAvailable);
            }
        }
    }

    /// Waits while even the reserve is full, then executes pending releases.
    fn wait_for_space(&mut self) -> Result<(), LogEnd> {
        let mut queue = self.shared.lock();
        if queue.releases.is_empty() && queue.run_mode == RunMode::Serve {
            queue = self.shared.sleep(queue, Some(self.space_retry));
        }
        let releases = std::mem::take(&mut queue.releases);
        // Writes that are blocked by a full disk were never acknowledged, so a stop need not wait for space.
        let stopped = queue.run_mode != RunMode::Serve;
        drop(queue);
        self.release(releases)?;
        if stopped { Err(LogEnd::Abandoned) } else { Ok(()) }
    }

    fn release(&mut self, releases: BTreeMap<StreamId, Index>) -> Result<(), LogEnd> {
        for (stream, upto) in releases {
            match self.writer.release(stream, upto) {
                // Freeing space needs a little space itself. The next release retries.
                Ok(()) | Err(LogError::NoSpace) => {}
                Err(error) => return Err(LogEnd::Failed(error)),
            }
        }
        Ok(())
    }
}

/// How many of `batches` go into one commit: at least one.
fn commit_len(batches: &[StreamBatch]) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for batch in batches {
        bytes += batch_bytes(batch);
        if bytes > COMMIT_BYTES_MAX {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Payload bytes of a write.
pub(crate) fn batch_bytes(batch: &StreamBatch) -> usize {
    batch.entries.iter().map(Entry::payload_bytes).sum::<usize>() + batch.state.as_ref().map_or(0, bytes::Bytes::len)
}

/// Extracts the message of a panic.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().map(|message| (*message).to_owned());
    message.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "panic without a message".to_owned())
}
