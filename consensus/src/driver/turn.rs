//! A machine's turns and its shutdown, shared by `machine_thread` and `machine_task`.
//!
//! A turn steps a batch of inputs, submits all resulting writes together, and then executes the other effects. It does
//! so twice if the machine has postponed work. After a stop, turns continue until all accepted work is durable; this is
//! called draining.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use triune_storage::{Entry, Index, IoSeq, StreamBatch, StreamId};
use triune_transport::{GroupId, Nanos, Transport};

use super::handle::DriverExit;
use super::inbox::{Inbox, Phase, TurnLimit};
use super::inline_log::{LogSide, Written};
use super::log_thread::{LogEnd, panic_message};
use super::read_thread::{Fetch, ReadEnd, ReadThread};
use super::stats::Counters;
use super::{DriverConfig, OutputSink};
use crate::{Machine, MachineEffect, MachineInput};

/// Everything the machine's thread or task owns.
pub(crate) struct Runner<M: Machine> {
    pub(crate) config: DriverConfig,
    pub(crate) machine: M,
    pub(crate) inbox: Arc<Inbox<M::Request>>,
    pub(crate) log: LogSide,
    pub(crate) reads: ReadThread,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) outputs: Box<dyn OutputSink<M::Output>>,
    pub(crate) stats: Arc<Counters>,
}

/// How often a draining machine checks the log, which becomes idle just after its last completion.
const DRAIN_POLL: Duration = Duration::from_millis(1);

/// Why a machine runs no more turns.
pub(crate) enum TurnsEnd {
    Drained,
    DrainTimedOut,
    Aborted,
    IoFailed,
}

/// How the turns ended, or the panic that ended them.
pub(crate) type Turns = std::thread::Result<TurnsEnd>;

/// What follows a turn.
pub(crate) enum Next {
    Turn,
    /// The driver is draining. The next turn follows a completion or this delay.
    Drain(Duration),
    End(TurnsEnd),
}

/// Buffers reused across turns.
pub(crate) struct Buffers<M: Machine> {
    pub(crate) inputs: Vec<MachineInput<M::Request>>,
    effects: Vec<MachineEffect<M::Output>>,
    batches: Vec<StreamBatch>,
    releases: Vec<(StreamId, Index)>,
    /// The writes that an inline log has completed, and that are not yet reported to the machine.
    persisted: Vec<(GroupId, IoSeq)>,
    /// The entry vectors of completed writes, which go back to the machine for reuse.
    spent: Vec<(StreamId, Vec<Entry>)>,
    /// The deadline for draining. Set by the first turn after a stop.
    drain_until: Option<Nanos>,
}

impl<M: Machine> Buffers<M> {
    pub(crate) const fn new() -> Self {
        Self {
            inputs: Vec::new(),
            effects: Vec::new(),
            batches: Vec::new(),
            releases: Vec::new(),
            persisted: Vec::new(),
            spent: Vec::new(),
            drain_until: None,
        }
    }
}

impl<M: Machine> Runner<M> {
    /// Runs one turn over `buffers.inputs`, which were taken while the inbox was in `phase`.
    pub(crate) fn turn(&mut self, phase: Phase, buffers: &mut Buffers<M>) -> Next {
        if phase >= Phase::Aborting {
            return Next::End(TurnsEnd::Aborted);
        }
        let has_log_failed = self.step_all(buffers);
        if has_log_failed {
            return Next::End(TurnsEnd::IoFailed);
        }
        if phase == Phase::Open {
            return Next::Turn;
        }

        let now = (self.config.clock)();
        let until = *buffers.drain_until.get_or_insert(now.after(self.config.drain_max));
        // Check the inbox last: an idle log has already delivered its last completion there.
        if self.log.is_idle() && self.reads.backlog() == 0 && self.inbox.is_empty() {
            return Next::End(TurnsEnd::Drained);
        }
        if now >= until {
            return Next::End(TurnsEnd::DrainTimedOut);
        }
        // The disk is behind or nothing is queued, so only a completion can bring progress.
        if self.turn_limit().is_none() || self.inbox.is_empty() {
            return Next::Drain(DRAIN_POLL.min(until.since(now).into()));
        }
        Next::Turn
    }

    /// Steps the inputs and executes their effects. Returns whether the log has failed.
    fn step_all(&mut self, buffers: &mut Buffers<M>) -> bool {
        let now = (self.config.clock)();
        let mut failed = false;
        self.stats.turn(buffers.inputs.len() as u64);
        for input in buffers.inputs.drain(..) {
            // After a log failure, only requests are processed, so that they get a response.
            if failed && !matches!(input, MachineInput::Request(_)) {
                continue;
            }
            if matches!(input, MachineInput::IoFailed) {
                failed = true;
            }
            self.machine.step(now, input, &mut buffers.effects);
        }

        if !failed {
            if self.machine.next_deadline().is_some_and(|deadline| deadline <= now) {
                self.machine.step(now, MachineInput::Timeout, &mut buffers.effects);
            }
            if self.machine.has_postponed_work() {
                failed = self.write(now, buffers, failed);
                self.execute(buffers, failed);
                if failed {
                    return true;
                }
            }
            self.machine.idle(now, &mut buffers.effects);
        }
        failed = self.write(now, buffers, failed);
        self.execute(buffers, failed);
        failed
    }

    /// Submits the writes so far as one batch. An inline log, which has no thread because it never blocks, completes
    /// them within this turn. `failed` says whether the log had already failed, and the result whether it has now.
    fn write(&mut self, now: Nanos, buffers: &mut Buffers<M>, failed: bool) -> bool {
        // Completing a write can cause further writes, so the loop runs until none is left.
        let mut scanned = 0;
        loop {
            for effect in buffers.effects.iter_mut().skip(scanned) {
                match effect {
                    MachineEffect::Persist(batch) => buffers.batches.push(std::mem::take(batch)),
                    MachineEffect::Release { group, upto } => buffers.releases.push((StreamId(group.0), *upto)),
                    MachineEffect::Send { .. }
                    | MachineEffect::Fetch { .. }
                    | MachineEffect::Purge
                    | MachineEffect::Output(_) => {}
                }
            }
            scanned = buffers.effects.len();
            if failed {
                buffers.batches.clear();
                buffers.releases.clear();
            }
            match &mut self.log {
                LogSide::Thread(thread) => {
                    thread.submit(&mut buffers.batches, &mut buffers.releases, &mut buffers.spent);
                }
                LogSide::Inline(inline) => {
                    let written = inline.write(&mut buffers.batches, &mut buffers.releases);
                    if written == Written::Failed {
                        buffers.batches.clear();
                        self.machine.step(now, MachineInput::IoFailed, &mut buffers.effects);
                        return true;
                    }
                    if written == Written::Aborted {
                        // Nothing was written, so nothing may be reported as durable.
                        buffers.batches.clear();
                    }
                    for batch in buffers.batches.drain(..) {
                        buffers.persisted.push((GroupId(batch.stream.0), batch.seq));
                        buffers.spent.push((batch.stream, batch.entries));
                    }
                }
            }
            for (stream, mut entries) in buffers.spent.drain(..) {
                entries.clear();
                self.machine.recycle(GroupId(stream.0), entries);
            }
            if buffers.persisted.is_empty() {
                return failed;
            }
            for (group, seq) in buffers.persisted.drain(..) {
                self.machine.step(now, MachineInput::Persisted { group, seq }, &mut buffers.effects);
            }
        }
    }

    /// Executes everything but the writes, in order.
    fn execute(&mut self, buffers: &mut Buffers<M>, failed: bool) {
        let mut has_output = false;
        for effect in buffers.effects.drain(..) {
            match effect {
                MachineEffect::Persist(_) | MachineEffect::Release { .. } => {}
                MachineEffect::Purge => {
                    // An inline log has no disk.
                    if let LogSide::Thread(thread) = &self.log {
                        thread.purge();
                    }
                }
                MachineEffect::Send { to, channel, frame } => {
                    if let Err(rejection) = self.transport.send_parts(to, channel, frame) {
                        self.stats.send_rejected();
                        tracing::trace!(?to, ?channel, %rejection, "frame not sent");
                    }
                }
                MachineEffect::Fetch { group, req, first, last, bytes_max } => {
                    if !failed {
                        self.reads.submit(Fetch { group, req, first, last, bytes_max });
                    }
                }
                MachineEffect::Output(output) => {
                    self.outputs.output(output);
                    has_output = true;
                }
            }
        }

        if has_output {
            self.outputs.turn_end();
        }
    }

    /// The limit on frames and requests in the next turn. `None` while the disk is behind: the turn then takes only
    /// completions.
    pub(crate) fn turn_limit(&self) -> Option<TurnLimit> {
        let behind =
            self.log.backlog_bytes() > self.config.log_bytes_max || self.reads.backlog() > self.config.fetches_max;
        (!behind).then_some(TurnLimit { each_max: self.config.turn_inputs_max.max(1) })
    }

    /// How long the machine may sleep. `None`: until an input comes.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        let deadline = self.machine.next_deadline()?;
        let now: Nanos = (self.config.clock)();
        Some(deadline.since(now).into())
    }

    /// Shuts down after the last turn and sends the exit status. Waits for a write in progress and for the driver's
    /// other threads.
    pub(crate) fn end(mut self, turns: Turns, exit: &watch::Sender<Option<DriverExit>>) {
        self.inbox.stop();
        let reads = self.reads.end();
        let finish = matches!(turns, Ok(TurnsEnd::Drained));
        let log = self.log.end(finish);
        self.inbox.close();
        let Self { machine, outputs, .. } = self;
        // A panic in the application's destructors must not hide the exit status.
        let dropped = catch_unwind(AssertUnwindSafe(move || drop((machine, outputs))));
        // Several things may have gone wrong. A panic is reported in preference to an I/O error.
        let end = match (turns, log, reads) {
            (Err(panic), _, _) => DriverExit::Panicked(panic_message(panic.as_ref())),
            (_, LogEnd::Panicked(message), _) | (_, _, Some(ReadEnd::Panicked(message))) => {
                DriverExit::Panicked(message)
            }
            (_, LogEnd::Failed(error), _) | (_, _, Some(ReadEnd::Failed(error))) => DriverExit::Poisoned(error),
            (_, LogEnd::Closed | LogEnd::Abandoned, None) => match dropped {
                Err(panic) => DriverExit::Panicked(panic_message(panic.as_ref())),
                Ok(()) if finish => DriverExit::Stopped,
                Ok(()) => DriverExit::StoppedEarly,
            },
        };
        match &end {
            DriverExit::Stopped | DriverExit::StoppedEarly => tracing::debug!(?end, "driver exited"),
            DriverExit::Poisoned(_) | DriverExit::Panicked(_) => tracing::error!(?end, "driver exited"),
        }
        exit.send_replace(Some(end));
    }
}
