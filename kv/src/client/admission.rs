//! Where the callers of a lock wait before they have a lease. Without it, a burst begins more acquisitions than the
//! member can complete within a TTL, and renewing their leases leaves no time to complete any.
//!
//! ```text
//! take a place ─▶ take a turn ─▶ grant, join ─▶ return the turn ─▶ wait for older keys ─▶ return the place ─▶ hold
//! ```
//! 1. Each name has a few *places*, and all names share the *turns*. Both are given out in FIFO order.
//! 2. A candidate with a turn waits for no holder, and a holder has neither. So nested locks cannot deadlock here.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep, timeout};
use triune_member::{Error, ErrorKind};

use super::connection::Connection;
use super::range;

/// The waiting callers of all the member's typed clients.
pub(super) struct Admission {
    /// Has a name only while a [`Place`] exists for it.
    queues: Mutex<BTreeMap<String, Queue>>,
    turns: Semaphore,
    /// Lets one caller at a time probe the cluster, on behalf of all.
    prober: Semaphore,
    /// When a probe last succeeded.
    reached_at: watch::Sender<Instant>,
}

struct Queue {
    places: Arc<Semaphore>,
    callers: usize,
}

/// The right to wait in the replicated queue of one name.
pub(super) struct Place<'a> {
    admission: &'a Admission,
    name: &'a str,
    permit: Option<OwnedSemaphorePermit>,
}

/// The right to grant a lease and to write its key.
pub(super) type Turn<'a> = SemaphorePermit<'a>;

impl Admission {
    pub(super) fn new() -> Self {
        Self {
            queues: Mutex::default(),
            turns: Semaphore::new(TURNS),
            prober: Semaphore::new(1),
            reached_at: watch::Sender::new(Instant::now()),
        }
    }

    pub(super) async fn place<'a>(&'a self, name: &'a str) -> Place<'a> {
        let places = self.add_caller(name);
        // It is created before the wait, so that a cancelled caller is removed too.
        let mut place = Place { admission: self, name, permit: None };
        place.permit = Some(places.acquire_owned().await.expect("it is never closed"));
        place
    }

    pub(super) async fn turn(&self) -> Turn<'_> {
        self.turns.acquire().await.expect("it is never closed")
    }

    /// Waits until the cluster has not responded for one to two timeouts. Otherwise the callers would notice an outage
    /// only a few at a time, each after a timeout of its own.
    pub(super) async fn outage(&self, connection: &Connection, name: &str) -> Error {
        let limit = connection.session.timeout();
        loop {
            let since = Instant::now();
            sleep(limit).await;
            match timeout(limit, self.confirm_reached(since, connection, name)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return error,
                Err(_) => return Error::new(ErrorKind::Unavailable, "lost the cluster during the wait for the lock"),
            }
        }
    }

    async fn confirm_reached(&self, since: Instant, connection: &Connection, name: &str) -> Result<(), Error> {
        let mut reached_at = self.reached_at.subscribe();
        let _permit = tokio::select! {
            biased;
            _ = reached_at.wait_for(|at| *at > since) => return Ok(()),
            permit = self.prober.acquire() => permit,
        };
        range::get(connection, format!("{name}/")).await?;
        self.reached_at.send_replace(Instant::now());
        Ok(())
    }

    fn add_caller(&self, name: &str) -> Arc<Semaphore> {
        let mut queues = self.queues.lock();
        let empty = || Queue { places: Arc::new(Semaphore::new(PLACES)), callers: 0 };
        let queue = queues.entry(name.to_owned()).or_insert_with(empty);
        queue.callers += 1;
        Arc::clone(&queue.places)
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission").finish_non_exhaustive()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        drop(self.permit.take());
        let mut queues = self.admission.queues.lock();
        let Some(queue) = queues.get_mut(self.name) else { return };
        queue.callers -= 1;
        if queue.callers == 0 {
            queues.remove(self.name);
        }
    }
}

/// More than one, so that the next holder already has its key, and moderate contention is FIFO across all members.
const PLACES: usize = 8;
/// Enough for batches in the log, and few enough for a slow member to complete them before a renewal is due.
const TURNS: usize = 128;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn places_pass_on_in_order_and_an_unused_name_is_forgotten() {
        let admission = Admission::new();
        let mut taken: Vec<_> = (0..PLACES).map(|_| admission.place("a").now_or_never().unwrap()).collect();
        let mut earlier = Box::pin(admission.place("a"));
        assert!(earlier.as_mut().now_or_never().is_none());
        assert!(admission.place("b").now_or_never().is_some());

        taken.pop();
        assert!(admission.place("a").now_or_never().is_none());
        assert!(earlier.now_or_never().is_some());
        drop(taken);
        assert!(admission.queues.lock().is_empty());
    }
}
