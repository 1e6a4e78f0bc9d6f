//! The machine's inbox: three bounded queues under one lock. The log threads, the transport and the application fill
//! it, and the machine's thread or task takes one batch per turn.
//!
//! Completions of writes and reads are always accepted, because the machine's own requests bound them. Frames are
//! bounded by count and bytes; the pump waits, and a push is rejected. Requests are bounded by a semaphore, which
//! serves waiters in order.
//!
//! 1. Each queue keeps its order.
//! 2. The sleeping machine is woken once, by the first input after it began to wait.
//! 3. A closed inbox accepts nothing. Accepted inputs are processed unless the driver fails.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use triune_transport::Event;

use super::DriverConfig;
use super::neighbours::{Help, Neighbours};
use crate::MachineInput;

/// Why a request was not queued. Each variant returns the request.
pub(crate) enum Rejected<R> {
    Full(R),
    Closed(R),
}

/// Which inputs are still accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// All inputs are accepted.
    Open,
    /// Only completions are accepted, while the machine finishes the queued inputs.
    Stopping,
    /// Only completions are accepted, and the queued inputs are dropped.
    Aborting,
    /// No input is accepted.
    Closed,
}

pub(crate) struct Inbox<R> {
    state: Mutex<State<R>>,
    /// Wakes the machine's thread.
    wake: Condvar,
    /// One permit per free slot in the request queue.
    permits: Semaphore,
    /// Wakes the pump when there is capacity again after a rejected push.
    frames_taken: Notify,
    frames_max: usize,
    frame_bytes_max: usize,
    /// Set by an abort. The log checks it before each write.
    aborted: Arc<AtomicBool>,
    /// Called when frames are taken again after a push was rejected.
    on_capacity: OnceLock<CapacityFn>,
}

/// Notifies a pushing transport that capacity is available.
pub(crate) struct CapacityFn(pub(crate) Box<dyn Fn() + Send + Sync>);

impl fmt::Debug for CapacityFn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CapacityFn").finish_non_exhaustive()
    }
}

struct State<R> {
    completions: VecDeque<MachineInput<R>>,
    frames: VecDeque<Event>,
    /// Invariant: the sum of the frames' lengths.
    frame_bytes: usize,
    requests: VecDeque<R>,
    /// Whether a push was rejected by a full queue since frames were last dequeued.
    frames_rejected: bool,
    /// Set while the machine sleeps and has not been woken.
    sleeper: Option<Sleeper>,
    phase: Phase,
}

/// How a sleeping machine is woken.
pub(crate) enum Sleeper {
    /// A thread that waits on [`Inbox::wake`].
    Thread,
    /// A task, whose turns another machine's task may run instead (see [`Neighbours`]).
    Task { waker: Waker, help: Arc<dyn Help> },
    /// A task that is stopping, and waits for a completion.
    Drainer(Waker),
}

/// The result of [`Inbox::take_or_sleep`].
pub(crate) enum Taken {
    /// The inbox is empty, and the sleeper is registered.
    Nothing,
    /// Inputs are waiting, but the task yields first.
    Paused,
    /// Inputs were taken, of which `requests` are requests.
    Inputs { phase: Phase, requests: usize },
}

/// With more queued frame bytes than this, the machine's own task is woken, and no neighbour runs its turn.
const NEIGHBOUR_BYTES_MAX: usize = 4 << 10;

impl<R> fmt::Debug for Inbox<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("permits", &self.permits.available_permits()).finish_non_exhaustive()
    }
}

/// How much a turn may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TurnLimit {
    /// The limit on frames, and separately on requests.
    pub(crate) each_max: usize,
}

impl<R: Send + 'static> Inbox<R> {
    pub(crate) fn new(config: &DriverConfig) -> Self {
        Self {
            state: Mutex::new(State {
                completions: VecDeque::new(),
                frames: VecDeque::new(),
                frame_bytes: 0,
                requests: VecDeque::new(),
                frames_rejected: false,
                sleeper: None,
                phase: Phase::Open,
            }),
            wake: Condvar::new(),
            permits: Semaphore::new(config.requests_max.clamp(1, Semaphore::MAX_PERMITS)),
            frames_taken: Notify::new(),
            frames_max: config.frames_max.max(1),
            frame_bytes_max: config.frame_bytes_max.max(1),
            aborted: Arc::default(),
            on_capacity: OnceLock::new(),
        }
    }

    /// The flag that is set once no further write may begin.
    pub(crate) fn aborted(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.aborted)
    }

    /// Sets the callback that notifies a pushing transport that there is capacity again. Only the first call has an
    /// effect.
    pub(crate) fn on_capacity(&self, room: CapacityFn) {
        drop(self.on_capacity.set(room));
    }

    pub(crate) fn request(&self, request: R) -> Result<(), Rejected<R>> {
        match self.permits.try_acquire() {
            Ok(place) => place.forget(),
            Err(tokio::sync::TryAcquireError::NoPermits) => return Err(Rejected::Full(request)),
            Err(tokio::sync::TryAcquireError::Closed) => return Err(Rejected::Closed(request)),
        }
        self.enqueue(request).map_err(Rejected::Closed)
    }

    pub(crate) async fn request_wait(&self, request: R) -> Result<(), R> {
        match self.permits.acquire().await {
            Ok(place) => place.forget(),
            Err(_) => return Err(request),
        }
        self.enqueue(request)
    }

    /// Queues a request for which the caller holds a permit.
    fn enqueue(&self, request: R) -> Result<(), R> {
        let mut state = self.lock();
        if state.phase != Phase::Open {
            return Err(request);
        }
        state.requests.push_back(request);
        self.unlock_and_wake(state);
        Ok(())
    }

    /// Queues the completion of a write or read. A closed inbox drops it.
    pub(crate) fn complete(&self, input: MachineInput<R>) {
        let mut state = self.lock();
        if state.phase != Phase::Closed {
            state.completions.push_back(input);
            self.unlock_and_wake(state);
        }
    }

    /// Rejects further requests and frames.
    pub(crate) fn stop(&self) {
        self.end(Phase::Stopping);
    }

    /// Rejects further requests and frames, skips the queued ones, and prevents further writes.
    pub(crate) fn abort(&self) {
        self.aborted.store(true, Ordering::Release);
        self.end(Phase::Aborting);
    }

    fn end(&self, phase: Phase) {
        let mut state = self.lock();
        // The phase never goes back, so a stop does not undo an abort.
        state.phase = state.phase.max(phase);
        self.unlock_and_wake(state);
        self.permits.close();
        self.frames_taken.notify_one();
    }

    /// Rejects further inputs and drops the queued ones.
    pub(crate) fn close(&self) {
        self.stop();
        let mut state = self.lock();
        state.phase = Phase::Closed;
        state.completions.clear();
        state.frames.clear();
        state.frame_bytes = 0;
        let forgotten = std::mem::take(&mut state.requests);
        drop(state);
        // Dropping a request may run the application's code: not under the lock.
        drop(forgotten);
    }

    /// Moves all completions to `batch`, then frames and requests up to `turn_limit`. Without a limit it moves only
    /// completions. Sleeps up to `timeout` if there is nothing to take.
    pub(crate) fn take(
        &self,
        turn_limit: Option<TurnLimit>,
        timeout: Option<Duration>,
        batch: &mut Vec<MachineInput<R>>,
    ) -> Phase {
        let mut state = self.lock();
        let phase = state.phase;
        if state.has_nothing_to_take(turn_limit) && phase == Phase::Open && timeout != Some(Duration::ZERO) {
            state = self.sleep(state, timeout);
        }
        self.take_from(state, turn_limit, batch).0
    }

    /// A non-blocking [`Inbox::take`] for a task: if there is nothing to take, it registers `sleeper`. `pause` says
    /// that the task wants to let other tasks add requests first. Waiting inputs then stay queued, and the flag is
    /// cleared.
    pub(crate) fn take_or_sleep(
        &self,
        turn_limit: Option<TurnLimit>,
        sleeper: impl FnOnce() -> Sleeper,
        pause: &mut bool,
        batch: &mut Vec<MachineInput<R>>,
    ) -> Taken {
        let mut state = self.lock();
        if state.has_nothing_to_take(turn_limit) && state.phase == Phase::Open {
            state.sleeper = Some(sleeper());
            return Taken::Nothing;
        }
        state.sleeper = None;
        if std::mem::take(pause) {
            return Taken::Paused;
        }
        let (phase, requests) = self.take_from(state, turn_limit, batch);
        Taken::Inputs { phase, requests }
    }

    /// Ready once a completion is queued. For a task that is stopping.
    pub(crate) fn poll_completion(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if !state.completions.is_empty() {
            return Poll::Ready(());
        }
        state.sleeper = Some(Sleeper::Drainer(cx.waker().clone()));
        Poll::Pending
    }

    /// Moves inputs to `batch`. Returns the phase and the number of requests among them.
    fn take_from(
        &self,
        mut state: MutexGuard<'_, State<R>>,
        turn_limit: Option<TurnLimit>,
        batch: &mut Vec<MachineInput<R>>,
    ) -> (Phase, usize) {
        batch.extend(state.completions.drain(..));
        // `None` means that the disk is behind. Frames and requests stay queued, because they would add writes.
        let Some(TurnLimit { each_max }) = turn_limit else { return (state.phase, 0) };
        let frames = state.frames.len().min(each_max);
        for _ in 0..frames {
            let Some(event) = state.frames.pop_front() else { break };
            state.frame_bytes -= event_bytes(&event);
            if let Some(input) = input_of(event) {
                batch.push(input);
            }
        }

        let requests = state.requests.len().min(each_max);
        batch.extend(state.requests.drain(..requests).map(MachineInput::Request));
        let phase = state.phase;
        let has_capacity_again = frames > 0 && state.frames_rejected;
        if has_capacity_again {
            state.frames_rejected = false;
        }
        drop(state);
        if requests > 0 {
            self.permits.add_permits(requests);
        }

        if has_capacity_again {
            self.frames_taken.notify_one();
            if let Some(room) = self.on_capacity.get() {
                room.0();
            }
        }
        (phase, requests)
    }

    /// Whether all queues are empty.
    pub(crate) fn is_empty(&self) -> bool {
        let state = self.lock();
        state.completions.is_empty() && state.frames.is_empty() && state.requests.is_empty()
    }

    /// Sleeps until a completion is queued, at most for `timeout`. For a thread that is stopping.
    pub(crate) fn wait_completion(&self, timeout: Duration) {
        let state = self.lock();
        if state.completions.is_empty() {
            drop(self.sleep(state, Some(timeout)));
        }
    }

    fn is_full(&self, state: &State<R>) -> bool {
        state.frames.len() >= self.frames_max || state.frame_bytes >= self.frame_bytes_max
    }

    fn sleep<'a>(&'a self, mut state: MutexGuard<'a, State<R>>, timeout: Option<Duration>) -> MutexGuard<'a, State<R>> {
        state.sleeper = Some(Sleeper::Thread);
        let mut state = match timeout {
            Some(timeout) => self.wake.wait_timeout(state, timeout).map_or_else(|e| e.into_inner().0, |woken| woken.0),
            None => self.wake.wait(state).unwrap_or_else(PoisonError::into_inner),
        };
        state.sleeper = None;
        state
    }

    fn unlock_and_wake(&self, mut state: MutexGuard<'_, State<R>>) {
        let sleeper = state.sleeper.take();
        let is_small = state.frame_bytes <= NEIGHBOUR_BYTES_MAX;
        drop(state);
        match sleeper {
            Some(Sleeper::Thread) => self.wake.notify_one(),
            Some(Sleeper::Task { waker, help }) if is_small => {
                // If this thread is running another machine's task, that task takes the offer and runs the turn.
                // Otherwise the offer comes back, and the machine's own task is woken.
                if let Some((_, waker)) = Neighbours::offer((help, waker)) {
                    waker.wake();
                }
            }
            Some(Sleeper::Task { waker, .. } | Sleeper::Drainer(waker)) => waker.wake(),
            None => {}
        }
    }

    /// Locks the queues. Ignores poisoning, because a panic would leave them consistent.
    fn lock(&self) -> MutexGuard<'_, State<R>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<R> State<R> {
    /// Whether a turn with this limit would get no input.
    fn has_nothing_to_take(&self, turn_limit: Option<TurnLimit>) -> bool {
        self.completions.is_empty() && (turn_limit.is_none() || (self.frames.is_empty() && self.requests.is_empty()))
    }
}

/// Converts an event to an input. Returns `None` for unknown kinds.
fn input_of<R>(event: Event) -> Option<MachineInput<R>> {
    match event {
        Event::Up { peer, lane, session } => Some(MachineInput::Link { peer, lane, session, up: true }),
        Event::Down { peer, lane, session } => Some(MachineInput::Link { peer, lane, session, up: false }),
        Event::CrashHint { peer } => Some(MachineInput::CrashHint { peer }),
        Event::Frame { from, session, channel, frame } => Some(MachineInput::Frame { from, session, channel, frame }),
        _ => None,
    }
}

const fn event_bytes(event: &Event) -> usize {
    match event {
        Event::Frame { frame, .. } => frame.len(),
        _ => 0,
    }
}

/// The side of an inbox that a transport uses. It hides the machine's request type.
pub(crate) trait PushEvent: Send + Sync + fmt::Debug {
    fn push_all(&self, events: &mut Vec<Event>) -> bool;
    fn is_open(&self) -> bool;
    fn frames_taken(&self) -> &Notify;
}

impl<R: Send + 'static> PushEvent for Inbox<R> {
    fn push_all(&self, events: &mut Vec<Event>) -> bool {
        let mut state = self.lock();
        if state.phase != Phase::Open {
            events.clear();
            return true;
        }
        if self.is_full(&state) {
            state.frames_rejected = true;
            return false;
        }
        state.frame_bytes += events.iter().map(event_bytes).sum::<usize>();
        state.frames.extend(events.drain(..));
        self.unlock_and_wake(state);
        true
    }

    fn is_open(&self) -> bool {
        self.lock().phase == Phase::Open
    }

    fn frames_taken(&self) -> &Notify {
        &self.frames_taken
    }
}

/// Where a transport's events enter a driver.
#[derive(Clone, Debug)]
pub struct EventSink {
    inbox: Arc<dyn PushEvent>,
}

impl EventSink {
    pub(crate) fn new(inbox: Arc<dyn PushEvent>) -> Self {
        Self { inbox }
    }

    /// Takes all of `events` and returns true, or takes none and returns false if the queue is full. In that case,
    /// retry when the [`super::Driver::on_capacity`] callback runs. A stopped driver discards the events. The limit
    /// applies to what is already queued, so a batch of any size is eventually accepted.
    pub fn push_all(&self, events: &mut Vec<Event>) -> bool {
        events.is_empty() || self.inbox.push_all(events)
    }

    /// Like [`EventSink::push_all`], but waits while the queue is full. Returns false if the driver has stopped.
    ///
    /// # Cancel safety
    /// Cancel safe: events that were not queued remain in `events`.
    pub(super) async fn push_all_wait(&self, events: &mut Vec<Event>) -> bool {
        loop {
            let taken = self.inbox.frames_taken().notified();
            if self.push_all(events) {
                break;
            }
            taken.await;
        }
        if self.inbox.is_open() {
            return true;
        }
        // A stop notifies only one waiting pusher, so each passes the notification on to the next.
        self.inbox.frames_taken().notify_one();
        false
    }
}

impl triune_transport::EventSink for EventSink {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        self.push_all(events)
    }
}
