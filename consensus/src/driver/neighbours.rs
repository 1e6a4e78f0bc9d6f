//! Lets a task run the turns of machines that it sent inputs to, instead of waking their tasks. Such machines in the
//! same process are its neighbours. This saves a thread switch per message (see `machine_task`).
//!
//! While a task runs its own machine, it has a [`Neighbours`] guard. An inbox that would wake another machine's task
//! offers that machine to the guard of the current thread instead.
//!
//! 1. A neighbour is collected only on a thread that has a guard.
//! 2. Every collected neighbour is either run or woken.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

/// A sleeping machine whose turns another task may run.
pub(crate) trait Help: Send + Sync {
    /// Runs the machine's turns until it sleeps again, or wakes its task.
    fn help(self: Arc<Self>, waker: Waker);
}

/// A machine and its task.
type Neighbour = (Arc<dyn Help>, Waker);

thread_local! {
    /// `None` unless this thread is collecting neighbours.
    static GATHERED: RefCell<Option<VecDeque<Neighbour>>> = const { RefCell::new(None) };
    /// An empty queue, kept for reuse.
    static SPARE: RefCell<VecDeque<Neighbour>> = const { RefCell::new(VecDeque::new()) };
}

/// The limit on machines that one call of [`Neighbours::help`] runs.
const HELPED_MAX: usize = 32;

/// A guard that collects this thread's wake-ups instead of executing them.
pub(crate) struct Neighbours(());

impl Neighbours {
    /// Starts to collect neighbours on this thread.
    pub(crate) fn gather() -> Self {
        let ring = SPARE.take();
        GATHERED.with_borrow_mut(|gathered| *gathered = Some(ring));
        Self(())
    }

    /// Queues the machine if this thread is collecting, and returns it otherwise.
    pub(crate) fn offer(neighbour: Neighbour) -> Option<Neighbour> {
        GATHERED.with_borrow_mut(|gathered| match gathered {
            Some(gathered) => {
                gathered.push_back(neighbour);
                None
            }
            None => Some(neighbour),
        })
    }

    /// Runs the collected machines, and those that they wake in turn.
    pub(crate) fn help(&self) {
        for _ in 0..HELPED_MAX {
            let next = GATHERED.with_borrow_mut(|gathered| gathered.as_mut().and_then(VecDeque::pop_front));
            match next {
                Some((help, waker)) => help.help(waker),
                None => return,
            }
        }
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        let Some(mut left) = GATHERED.take() else { return };
        for (_, waker) in left.drain(..) {
            waker.wake();
        }
        SPARE.set(left);
    }
}
