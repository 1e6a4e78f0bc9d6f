//! The driver runs any [`Machine`] and executes its effects with threads, a log and a network.
//!
//! It contains no protocol logic. It owns the clock, the threads and the queues:
//!
//! ```text
//!  requests ──┐                    ┌── Persist ──▶ log thread: take all that waits, one append, one sync ──┐
//!  frames ────┼▶ inbox ▶ machine ──┼── Send ─────▶ transport (never waits)                                 │
//!  deadline ──┘    ▲      thread   ├── Fetch ────▶ read thread ───────────────────────────────┐            │
//!                  │               └── Output ───▶ sink, on the machine thread                │            │
//!                  └──────────────────────────────── Fetched ─────────────────────────────────┴─ Persisted ┘
//! ```
//!
//! In one turn the driver dequeues a bounded number of inputs, reads the clock, steps each input and any expired
//! deadline, and calls [`Machine::idle`]. It then passes all writes to the log thread as one batch and executes the
//! other effects in order. A batch costs two wake-ups regardless of its size: one for the machine and one for the log
//! thread. If the machine has [postponed work](Machine::has_postponed_work), the effects of the steps are a batch of
//! their own, before `idle`.
//!
//! The machine runs on its own thread ([`Driver::start`]) or, if its turns are short, as a tokio task
//! ([`Driver::start_on`]). A log that never blocks ([`LogWrite::is_immediate`]) is written inline.
//!
//! 1. `now` is read after the inputs of a turn are dequeued, so every input arrived before `now`.
//! 2. Writes reach the log in request order. [`MachineInput::Persisted`] follows the sync that covers the write.
//! 3. A failed write or sync stops all writing. The machine receives [`MachineInput::IoFailed`], its last outputs are
//!    delivered, and the driver exits with [`DriverExit::Poisoned`].
//! 4. A panic of the machine terminates the driver with [`DriverExit::Panicked`]; no further write starts.
//! 5. Every queue is bounded, see [`DriverConfig`].

mod clock;
mod handle;
mod hosted;
mod inbox;
mod inline_log;
mod log;
mod log_thread;
mod machine_task;
mod machine_thread;
mod mem_log;
mod neighbours;
mod read_thread;
mod stats;
mod turn;
mod wal_log;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use triune_transport::{Nanos, Transport};

use crate::{Machine, MachineInput};

pub use clock::boot_time;
pub use handle::{DriverExit, DriverHandle, RequestError};
pub use hosted::{CallError, ExitError, Hosted, HostedConfig, LeaderWatch, OpenError, Start};
pub use inbox::EventSink;
pub use log::{DriverLog, LogError, LogRead, LogWrite, Space};
pub use mem_log::MemLog;
pub use stats::DriverStats;

/// Reads a monotonic clock.
pub type ClockFn = Arc<dyn Fn() -> Nanos + Send + Sync>;

/// Receives the duration of one append and sync of the log.
pub type SyncObserver = Arc<dyn Fn(Duration) + Send + Sync>;

/// Queue limits and timing of one driver.
#[derive(Clone)]
pub struct DriverConfig {
    /// Names the threads: `<name>-machine`, `<name>-log`, `<name>-read`.
    pub name: String,
    /// Maximum queued requests. At the limit, [`DriverHandle::request`] returns [`RequestError::Busy`] and
    /// [`DriverHandle::request_wait`] waits. Default 65,536.
    pub requests_max: usize,
    /// Maximum queued frames from peers. At the limit, the network is not read. Default 16,384.
    pub frames_max: usize,
    /// Bytes of those frames; one frame may exceed it. Default 64 MiB.
    pub frame_bytes_max: usize,
    /// Maximum frames, and maximum requests, in one turn. Larger values save syncs; smaller values keep timers
    /// accurate. Default 1024.
    pub turn_inputs_max: usize,
    /// Maximum payload bytes waiting to become durable. Above it, the machine receives only completions and timeouts
    /// until the disk catches up. Default 128 MiB.
    pub log_bytes_max: usize,
    /// Maximum log reads in progress, with the same backpressure as `log_bytes_max`. Default 1024.
    pub fetches_max: usize,
    /// Delay before retrying a write on a full disk. Default 250 ms.
    pub space_retry: Nanos,
    /// How long a stop waits for accepted requests and unsynced writes. Default 10 s.
    pub drain_max: Nanos,
    /// The machine's clock. Default: time since this configuration was created, measured with [`boot_time`].
    pub clock: ClockFn,
    /// Called on the log thread after each sync, for a latency histogram. It must not block. Default: does nothing.
    pub on_sync: SyncObserver,
}

impl Default for DriverConfig {
    fn default() -> Self {
        let origin = boot_time();
        Self {
            name: "driver".to_owned(),
            requests_max: 65_536,
            frames_max: 16_384,
            frame_bytes_max: 64 << 20,
            turn_inputs_max: 1024,
            log_bytes_max: 128 << 20,
            fetches_max: 1024,
            space_retry: Nanos::from_millis(250),
            drain_max: Nanos::from_secs(10),
            clock: Arc::new(move || boot_time().since(origin)),
            on_sync: Arc::new(|_| {}),
        }
    }
}

impl fmt::Debug for DriverConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DriverConfig").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Receives a machine's outputs on the machine thread. It must not block.
pub trait OutputSink<O>: Send + 'static {
    /// Called for each output, in order.
    fn output(&mut self, output: O);

    /// Called after the last output of a batch of effects, so once or twice in a turn. Use it to batch wake-ups.
    fn turn_end(&mut self) {}
}

impl<O, F: FnMut(O) + Send + 'static> OutputSink<O> for F {
    fn output(&mut self, output: O) {
        self(output);
    }
}

/// A driver that has queues but has not started, so that a transport can be given its sink first.
pub struct Driver<M: Machine> {
    config: DriverConfig,
    inbox: Arc<inbox::Inbox<M::Request>>,
}

impl<M: Machine> fmt::Debug for Driver<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("config", &self.config).finish_non_exhaustive()
    }
}

impl<M: Machine + 'static> Driver<M> {
    /// Creates the queues without starting any thread.
    pub fn new(config: DriverConfig) -> Self {
        let inbox = Arc::new(inbox::Inbox::new(&config));
        Self { config, inbox }
    }

    /// Returns a sink that a transport can push events into from its own tasks, instead of being polled.
    pub fn event_sink(&self) -> EventSink {
        EventSink::new(Arc::clone(&self.inbox) as Arc<dyn inbox::PushEvent>)
    }

    /// Sets the callback that resumes a transport after [`EventSink::push_all`] reported a full queue. It runs on the
    /// machine thread and must not block. Only the first call has an effect.
    pub fn on_capacity(&self, room: impl Fn() + Send + Sync + 'static) {
        self.inbox.on_capacity(inbox::CapacityFn(Box::new(room)));
    }

    /// Starts the threads. The application feeds [`Driver::event_sink`], or spawns [`DriverHandle::pump`] on a runtime.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    pub fn start(
        self,
        machine: M,
        log: DriverLog,
        transport: Arc<dyn Transport>,
        outputs: impl OutputSink<M::Output>,
    ) -> std::io::Result<DriverHandle<M::Request>> {
        let (exit, exited) = watch::channel(None);
        let runner = self.runner(machine, log, transport, outputs)?;
        let handle = DriverHandle::new(Arc::clone(&runner.inbox), exited, Arc::clone(&runner.stats));
        machine_thread::spawn(runner, exit)?;
        Ok(handle)
    }

    /// As [`Driver::start`], with the machine as a task of `runtime` instead of a thread: for machines whose turns are
    /// short and whose requests come from tasks there. Neither the machine nor `outputs` may block.
    ///
    /// # Errors
    /// If a log thread cannot be spawned.
    pub fn start_on(
        self,
        runtime: &tokio::runtime::Handle,
        machine: M,
        log: DriverLog,
        transport: Arc<dyn Transport>,
        outputs: impl OutputSink<M::Output>,
    ) -> std::io::Result<DriverHandle<M::Request>> {
        let (exit, exited) = watch::channel(None);
        let runner = self.runner(machine, log, transport, outputs)?;
        let handle = DriverHandle::new(Arc::clone(&runner.inbox), exited, Arc::clone(&runner.stats));
        machine_task::spawn(runner, exit, runtime);
        Ok(handle)
    }

    /// Starts the log and read threads, and collects what the machine's thread or task owns.
    fn runner(
        self,
        machine: M,
        log: DriverLog,
        transport: Arc<dyn Transport>,
        outputs: impl OutputSink<M::Output>,
    ) -> std::io::Result<turn::Runner<M>> {
        let Self { config, inbox } = self;
        let stats = Arc::new(stats::Counters::default());
        let completions = Arc::clone(&inbox);
        let deliver: log_thread::Deliver = Arc::new(move |completion| completions.complete(completion.into()));
        let log_stats = Arc::clone(&stats);
        let log_side = if log.writer.is_immediate() {
            inline_log::LogSide::Inline(inline_log::InlineLog::new(log.writer, log_stats, inbox.aborted()))
        } else {
            let thread =
                log_thread::LogThread::spawn(&config, log.writer, Arc::clone(&deliver), log_stats, inbox.aborted())?;
            inline_log::LogSide::Thread(thread)
        };
        let reads = read_thread::ReadThread::spawn(&config, log.reader, deliver)?;
        let outputs = Box::new(outputs);
        Ok(turn::Runner { config, machine, inbox, log: log_side, reads, transport, outputs, stats })
    }

    /// Creates the queues, starts the threads, and pumps `transport` on the current tokio runtime.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn spawn(
        machine: M,
        log: DriverLog,
        transport: Arc<dyn Transport>,
        outputs: impl OutputSink<M::Output>,
        config: DriverConfig,
    ) -> std::io::Result<DriverHandle<M::Request>> {
        let handle = Self::new(config).start(machine, log, Arc::clone(&transport), outputs)?;
        tokio::spawn(handle.clone().pump(transport));
        Ok(handle)
    }
}

/// A result from the log thread or the read thread.
#[derive(Debug)]
pub(crate) enum Completion {
    Persisted { group: triune_transport::GroupId, seq: crate::IoSeq },
    Fetched { group: triune_transport::GroupId, req: crate::FetchId, entries: Option<Vec<crate::Entry>> },
    NoSpace,
    SpaceAvailable,
    IoFailed,
}

impl<R> From<Completion> for MachineInput<R> {
    fn from(completion: Completion) -> Self {
        match completion {
            Completion::Persisted { group, seq } => Self::Persisted { group, seq },
            Completion::Fetched { group, req, entries } => Self::Fetched { group, req, entries },
            Completion::NoSpace => Self::NoSpace,
            Completion::SpaceAvailable => Self::SpaceAvailable,
            Completion::IoFailed => Self::IoFailed,
        }
    }
}
