//! The machine as a task of a tokio runtime: for machines whose turns are short and whose requests come from tasks
//! there.
//!
//! A wake-up then costs a slot in the runtime's queue instead of a thread switch, which on few cores costs more than
//! the work. The machine must not block its worker.
//!
//! **Neighbours.** Machines in one process would wake each other's tasks for every message, and each such wake-up also
//! wakes a thread. So a task that gives a sleeping neighbour a small input runs the neighbour's turn right after its
//! own, when it has no transport lock. If the neighbour is locked, the task only wakes it.
//!
//! **Contention.** The runtime runs the most recently woken task first, so each of many proposers would get a separate
//! turn. While turns contain several requests, the task therefore yields once before each turn, and one turn serves all
//! ready proposers.

use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use triune_transport::Nanos;

use super::ClockFn;
use super::handle::DriverExit;
use super::inbox::{Inbox, Phase, Sleeper, Taken};
use super::neighbours::{Help, Neighbours};
use super::turn::{Buffers, Next, Runner, Turns, TurnsEnd};
use crate::Machine;

/// The task yields before this many turns after one with several requests.
const CONTENDED_TURNS: u32 = 32;

/// The task yields at least this often, to detect contention and let other tasks run.
const TURNS_MAX: u32 = 64;

/// The limit on turns that a task runs for a neighbour before it wakes the neighbour's own task.
const HELP_TURNS_MAX: u32 = 8;

pub(crate) fn spawn<M: Machine + 'static>(
    runner: Runner<M>,
    exit: watch::Sender<Option<DriverExit>>,
    runtime: &Handle,
) {
    let inbox = Arc::clone(&runner.inbox);
    let core = Core {
        running: Some((runner, exit)),
        ended: None,
        buffers: Buffers::new(),
        yield_policy: YieldPolicy::default(),
        alarm: Alarm::default(),
    };
    let task = Task(Arc::new(Shared { core: Mutex::new(core), inbox }));
    runtime.spawn(async move {
        let turns = poll_fn(|cx| task.0.poll(cx)).await;
        let running = task.0.lock().running.take();
        if let Some((runner, exit)) = running {
            // The shutdown may block on a write in progress, so it must not run on a worker of the runtime.
            tokio::task::spawn_blocking(move || runner.end(turns, &exit));
        }
    });
}

/// The task's reference to its machine. Dropping it stops the driver, even if the runtime shuts down first.
struct Task<M: Machine + 'static>(Arc<Shared<M>>);

impl<M: Machine + 'static> Drop for Task<M> {
    fn drop(&mut self) {
        let running = self.0.lock().running.take();
        if let Some((runner, exit)) = running {
            runner.end(Ok(TurnsEnd::Aborted), &exit);
        }
    }
}

/// A machine between its turns. Only its own task waits for the lock, and has no other lock then. A neighbour that
/// finds it locked wakes the task instead.
struct Shared<M: Machine> {
    core: Mutex<Core<M>>,
    inbox: Arc<Inbox<M::Request>>,
}

struct Core<M: Machine> {
    /// The machine and the sender of its exit status. `None` once it has ended.
    running: Option<(Runner<M>, watch::Sender<Option<DriverExit>>)>,
    /// The result of the last turn, until the task takes it.
    ended: Option<Turns>,
    buffers: Buffers<M>,
    yield_policy: YieldPolicy,
    alarm: Alarm,
}

/// What the task does after a turn.
enum TurnOutcome {
    /// The turn ran, and another may follow.
    Continue,
    /// There was nothing to take: the machine sleeps.
    Asleep,
    /// The task yields and will be polled again.
    Paused,
    /// The driver is stopping. The next turn follows a completion or this delay.
    Drain(Duration),
    /// The result is in [`Core::ended`].
    Ended,
}

impl<M: Machine + 'static> Shared<M> {
    fn lock(&self) -> MutexGuard<'_, Core<M>> {
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs all pending turns. Ready once the machine has ended.
    fn poll(self: &Arc<Self>, cx: &mut Context<'_>) -> Poll<Turns> {
        let neighbours = Neighbours::gather();
        let mut core = self.lock();
        let mut pause = core.yield_policy.should_yield();
        for _ in 0..TURNS_MAX {
            // `Ready` means that another turn may follow immediately, and `Pending` that the task waits for a wake-up.
            let woken = match core.turn(self, cx.waker(), &mut pause) {
                TurnOutcome::Continue => Poll::Ready(()),
                TurnOutcome::Asleep if core.has_backlog() => {
                    core.run(Phase::Open);
                    Poll::Ready(())
                }
                TurnOutcome::Asleep => core.poll_alarm(cx),
                TurnOutcome::Drain(timeout) if self.inbox.poll_completion(cx).is_pending() => {
                    core.alarm.poll_in(cx, timeout)
                }
                TurnOutcome::Drain(_) | TurnOutcome::Ended => Poll::Ready(()),
                TurnOutcome::Paused => return Poll::Pending,
            };
            if let Some(turns) = core.ended.take() {
                return Poll::Ready(turns);
            }
            if woken.is_pending() {
                return Poll::Pending;
            }
            neighbours.help();
            if core.has_backlog() {
                // Polling `yield_now` once schedules this task again. Unlike a plain wake-up, it lets the runtime poll
                // its sockets first, so long work does not starve them.
                let _pending = std::pin::pin!(tokio::task::yield_now()).poll(cx);
                return Poll::Pending;
            }
        }
        // `TURNS_MAX` consecutive turns have run. Let other tasks run, and continue afterwards.
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<M: Machine + 'static> Core<M> {
    /// Processes the queued inputs, or goes to sleep. If `pause` is set, the task yields once instead of processing
    /// them.
    fn turn(&mut self, shared: &Arc<Shared<M>>, waker: &Waker, pause: &mut bool) -> TurnOutcome {
        let Some((runner, _)) = &self.running else { return TurnOutcome::Ended };
        if self.ended.is_some() {
            return TurnOutcome::Ended;
        }

        let turn_limit = runner.turn_limit();
        let sleeper = || Sleeper::Task { waker: waker.clone(), help: Arc::clone(shared) as Arc<dyn Help> };
        match shared.inbox.take_or_sleep(turn_limit, sleeper, pause, &mut self.buffers.inputs) {
            Taken::Nothing => TurnOutcome::Asleep,
            Taken::Paused => {
                self.yield_policy.paused = true;
                waker.wake_by_ref();
                TurnOutcome::Paused
            }
            Taken::Inputs { phase, requests } => {
                self.yield_policy.record_turn(requests);
                self.run(phase)
            }
        }
    }

    /// Runs one turn over the inputs in the buffers, which may be none.
    fn run(&mut self, phase: Phase) -> TurnOutcome {
        let Some((runner, _)) = &mut self.running else { return TurnOutcome::Ended };
        let ended = match guarded(|| runner.turn(phase, &mut self.buffers)) {
            Ok(Next::Turn) => return TurnOutcome::Continue,
            Ok(Next::Drain(timeout)) => return TurnOutcome::Drain(timeout),
            Ok(Next::End(end)) => Ok(end),
            Err(panic) => Err(panic),
        };
        self.ended = Some(ended);
        TurnOutcome::Ended
    }

    /// Waits for the deadline and runs a turn.
    fn poll_alarm(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((runner, _)) = &self.running else { return Poll::Pending };
        match guarded(|| runner.machine.next_deadline()) {
            Ok(deadline) => match self.alarm.poll(cx, deadline, &runner.config.clock) {
                Poll::Ready(()) => {
                    self.run(Phase::Open);
                    Poll::Ready(())
                }
                Poll::Pending => Poll::Pending,
            },
            Err(panic) => {
                self.ended = Some(Err(panic));
                Poll::Ready(())
            }
        }
    }

    fn has_backlog(&self) -> bool {
        self.running.as_ref().is_some_and(|(runner, _)| runner.machine.has_backlog())
    }

    /// Whether the deadline has moved before the alarm. Only the machine's own task can reset the alarm.
    fn needs_earlier_alarm(&self) -> bool {
        let deadline = self.running.as_ref().map(|(runner, _)| guarded(|| runner.machine.next_deadline()));
        match deadline {
            Some(Ok(deadline)) => deadline.is_some_and(|deadline| self.alarm.at.is_none_or(|at| deadline < at)),
            // The machine panicked. Its own task must run to end the driver.
            Some(Err(_)) => true,
            None => false,
        }
    }
}

impl<M: Machine + 'static> Help for Shared<M> {
    fn help(self: Arc<Self>, waker: Waker) {
        if let Ok(mut core) = self.core.try_lock() {
            // Only the machine's own task can yield.
            let mut pause = false;
            for _ in 0..HELP_TURNS_MAX {
                match core.turn(&self, &waker, &mut pause) {
                    TurnOutcome::Continue => {}
                    TurnOutcome::Asleep if !core.needs_earlier_alarm() => return,
                    TurnOutcome::Asleep | TurnOutcome::Paused | TurnOutcome::Drain(_) | TurnOutcome::Ended => break,
                }
            }
        }
        waker.wake();
    }
}

/// Catches the application's panics, which terminate the driver.
fn guarded<T>(work: impl FnOnce() -> T) -> std::thread::Result<T> {
    catch_unwind(AssertUnwindSafe(work))
}

/// Decides whether to yield to other tasks before the next turn.
#[derive(Default)]
struct YieldPolicy {
    /// The remaining turns that count as contended.
    turns_left: u32,
    turns_since_pause: u32,
    /// The task is yielding now.
    paused: bool,
}

impl YieldPolicy {
    /// Whether to yield before the next turn. Called once each time the task is polled.
    const fn should_yield(&mut self) -> bool {
        // The task has just come back from a yield, so its turn runs now.
        if self.paused {
            self.paused = false;
            return false;
        }
        self.turns_since_pause += 1;
        let is_contended = self.turns_left > 0;
        let must_yield = is_contended || self.turns_since_pause >= TURNS_MAX;
        if must_yield {
            self.turns_since_pause = 0;
        }
        must_yield
    }

    /// Records how many requests a turn had. More than one indicates contention.
    const fn record_turn(&mut self, requests: usize) {
        self.turns_left = if requests > 1 { CONTENDED_TURNS } else { self.turns_left.saturating_sub(1) };
    }
}

/// Wakes the task at the machine's deadline. A postponed deadline, such as a follower's after each message, does not
/// reset the timer. The alarm fires early once and is then set again.
#[derive(Default)]
struct Alarm {
    sleep: Option<Pin<Box<Sleep>>>,
    /// When the alarm goes off, by the machine's clock. `None` if it is not set.
    at: Option<Nanos>,
}

impl Alarm {
    fn poll(&mut self, cx: &mut Context<'_>, deadline: Option<Nanos>, clock: &ClockFn) -> Poll<()> {
        let Some(deadline) = deadline else { return Poll::Pending };
        if self.at.is_none_or(|at| at > deadline) {
            let until = Instant::now() + Duration::from(deadline.since(clock()));
            match &mut self.sleep {
                Some(sleep) => sleep.as_mut().reset(until),
                None => self.sleep = Some(Box::pin(tokio::time::sleep_until(until))),
            }
            self.at = Some(deadline);
        }
        let woken = self.sleep.as_mut().map_or(Poll::Pending, |sleep| sleep.as_mut().poll(cx));
        if woken.is_ready() {
            self.at = None;
        }
        woken
    }

    /// Sets the alarm to go off after `timeout`, in place of any deadline, and polls it.
    fn poll_in(&mut self, cx: &mut Context<'_>, timeout: Duration) -> Poll<()> {
        let mut sleep = Box::pin(tokio::time::sleep(timeout));
        let woken = sleep.as_mut().poll(cx);
        self.sleep = Some(sleep);
        self.at = None;
        woken
    }
}
