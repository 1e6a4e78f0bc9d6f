//! Lets a task run the turns of machines that it sent inputs to, instead of waking their tasks.
//!
//! 1. Only a task that gathers is offered neighbours, and only on its own thread.
//! 2. Every neighbour taken is helped or woken.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

/// A sleeping machine whose turns another task may run.
pub(crate) trait Help: Send + Sync {
    /// Runs its turns until it sleeps again, or wakes its task.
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

/// Machines helped in one go.
const HELPED_MAX: usize = 32;

/// A guard that collects this thread's wake-ups instead of executing them.
pub(crate) struct Neighbours(());

impl Neighbours {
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
        left.drain(..).for_each(|(_, waker)| waker.wake());
        SPARE.set(left);
    }
}
