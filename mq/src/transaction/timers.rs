//! Transaction timeouts. Only the leader of the log keeps them, on its monotonic clock.
//!
//! When one expires, the leader proposes [`Action::Expire`], and all replicas abort the transaction at that entry.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::Nanos;

use super::coordinator::Coordinator;
use super::op::{Action, Op};

/// Decides when transactions have timed out. Create it when a term begins and drop it when the term ends.
#[derive(Debug)]
pub(crate) struct Timers {
    /// The deadline and the number of each ongoing transaction.
    by_id: BTreeMap<String, (Nanos, u64)>,
    by_deadline: BTreeSet<(Nanos, String)>,
}

impl Timers {
    /// Starts all timeouts in full, so that an election aborts no transaction.
    pub(crate) fn new(now: Nanos, coordinator: &Coordinator) -> Self {
        let mut timers = Self { by_id: BTreeMap::new(), by_deadline: BTreeSet::new() };
        let ongoing = coordinator.by_id.iter().filter(|(_, transaction)| transaction.is_ongoing());
        for (id, _) in ongoing {
            timers.follow(now, coordinator, id);
        }
        timers
    }

    /// Starts or stops the timeout of a transactional id. Call it after each operation or append of that id.
    pub(crate) fn follow(&mut self, now: Nanos, coordinator: &Coordinator, id: &str) {
        match coordinator.by_id.get(id).filter(|transaction| transaction.is_ongoing()) {
            Some(_) if self.by_id.contains_key(id) => {}
            Some(transaction) => {
                let timeout = Nanos::from_millis(transaction.timeout_ms.unsigned_abs().into());
                self.start(id, now.after(timeout), transaction.number);
            }
            None => {
                self.stop(id);
            }
        }
    }

    /// Postpones all timeouts by a time that must not count against the clients.
    pub(crate) fn extend(&mut self, span: Nanos) {
        for (deadline, _) in self.by_id.values_mut() {
            *deadline = deadline.after(span);
        }
        self.by_deadline = self.by_id.iter().map(|(id, (deadline, _))| (*deadline, id.clone())).collect();
    }

    /// Returns when [`Timers::tick`] must run next.
    pub(crate) fn next_tick(&self) -> Option<Nanos> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Passes the operations that abort timed-out transactions to `propose`. One that is lost is proposed again.
    pub(crate) fn tick(&mut self, now: Nanos, mut propose: impl FnMut(Op)) {
        let due = self.by_deadline.iter().take_while(|(deadline, _)| *deadline <= now).take(ABORTS_PER_TICK);
        for (_, transactional_id) in due.cloned().collect::<Vec<_>>() {
            let number = self.stop(&transactional_id).expect("both indexes hold the same ids");
            self.start(&transactional_id, now.after(PROPOSAL_RETRY_INTERVAL), number);
            propose(Op { transactional_id, action: Action::Expire { number }, ..Op::default() });
        }
    }

    fn start(&mut self, id: &str, deadline: Nanos, number: u64) {
        self.by_id.insert(id.to_owned(), (deadline, number));
        self.by_deadline.insert((deadline, id.to_owned()));
    }

    /// Stops the timeout of `id`, and returns the number of its transaction.
    fn stop(&mut self, id: &str) -> Option<u64> {
        let (id, (deadline, number)) = self.by_id.remove_entry(id)?;
        self.by_deadline.remove(&(deadline, id));
        Some(number)
    }
}

const PROPOSAL_RETRY_INTERVAL: Nanos = Nanos::from_secs(1);
const ABORTS_PER_TICK: usize = 128;
