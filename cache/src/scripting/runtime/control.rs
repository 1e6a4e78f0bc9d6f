//! Lets the thread that serves Redis commands watch and stop a script that runs on another thread.
//!
//! Both threads share one [`Control`]. A script can always be stopped, because its writes are undone until their commit.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::catalog::CatalogSize;
use crate::model::error::Error;

#[derive(Debug, Default)]
pub(crate) struct Control {
    /// Whether the running script has a reason to stop. The interpreter reads it often.
    stopped: AtomicBool,
    /// Set once the results of this and all later scripts are no longer needed.
    abandoned: AtomicBool,
    running: Mutex<Option<Running>>,
}

/// The script that is running.
#[derive(Clone, Debug, Default)]
pub(crate) struct Running {
    /// The position of the script's job in its round.
    pub(crate) job: usize,
    /// `None` for a script that is not a function.
    pub(crate) function: Option<RunningFunction>,
    /// Why the script must stop.
    pub(crate) stop: Option<Error>,
}

/// What `FUNCTION STATS` reports while a function runs.
#[derive(Clone, Debug)]
pub(crate) struct RunningFunction {
    pub(crate) name: String,
    /// The request that called it, in RESP.
    pub(crate) command: Vec<u8>,
    pub(crate) catalog_size: CatalogSize,
}

impl Control {
    pub(crate) fn begin(&self, running: Running) {
        *self.running() = Some(running);
    }

    /// Records the end of the script, and returns why it was stopped, if it was.
    pub(crate) fn end(&self) -> Option<Error> {
        let mut running = self.running();
        self.stopped.store(false, Relaxed);
        running.take()?.stop
    }

    /// Stops the running script. Returns false if there is none.
    pub(crate) fn stop(&self, reason: Error) -> bool {
        let mut running = self.running();
        let Some(script) = running.as_mut() else { return false };
        script.stop.get_or_insert(reason);
        self.stopped.store(true, Relaxed);
        true
    }

    /// Interrupts the running script so that it can restart. It leaves no reason, so [`Self::end`] still reports a
    /// kill.
    pub(crate) fn interrupt(&self) {
        self.stopped.store(true, Relaxed);
    }

    /// Stops this script and all later ones. The serving thread calls it when it no longer waits
    /// for them, and so will never use what they have changed.
    pub(crate) fn abandon(&self) {
        self.abandoned.store(true, Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Relaxed) || self.abandoned.load(Relaxed)
    }

    pub(crate) fn current(&self) -> Option<Running> {
        self.running().clone()
    }

    fn running(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
