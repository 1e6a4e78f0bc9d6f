//! One timer per transaction, for the state machines of the commit protocols.
//!
//! Nothing fires by itself: the machine reports `next_deadline` to its driver, and calls `pop_due` on a timeout. A
//! timer that belongs to no transaction uses an id that is never issued.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::Nanos;

use super::{Digest, TxnId};

/// The armed timers of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timers {
    by_txn: BTreeMap<TxnId, Nanos>,
    /// The same pairs as `by_txn`, ordered by deadline.
    by_deadline: BTreeSet<(Nanos, TxnId)>,
}

impl Timers {
    /// Arms or resets the timer of `txn`.
    pub(crate) fn arm(&mut self, txn: TxnId, deadline: Nanos) {
        self.disarm(txn);
        self.by_txn.insert(txn, deadline);
        self.by_deadline.insert((deadline, txn));
    }

    /// Disarms the timer of `txn`, if it is armed.
    pub(crate) fn disarm(&mut self, txn: TxnId) {
        if let Some(deadline) = self.by_txn.remove(&txn) {
            let was_there = self.by_deadline.remove(&(deadline, txn));
            debug_assert!(was_there, "both maps hold the same pairs");
        }
    }

    /// Whether the timer of `txn` is armed.
    pub(crate) fn is_armed(&self, txn: TxnId) -> bool {
        self.by_txn.contains_key(&txn)
    }

    /// Disarms and returns one timer that is due at `now`, the earliest first.
    pub(crate) fn pop_due(&mut self, now: Nanos) -> Option<TxnId> {
        let (deadline, txn) = *self.by_deadline.first()?;
        if deadline > now {
            return None;
        }
        self.disarm(txn);
        Some(txn)
    }

    /// The earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Nanos> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Hashes the armed timers in deadline order, without their deadlines.
    pub(crate) fn digest(&self, to: &mut Digest<'_>) {
        to.ordered(&self.by_deadline, |to, (_, txn)| to.txn(*txn));
    }
}

#[cfg(test)]
mod tests {
    use triune_transport::NodeId;

    use super::*;

    #[test]
    fn the_earliest_is_due_first_and_a_timer_is_armed_once() {
        let txn = |seq| TxnId::new(NodeId(1), 1, seq);
        let mut timers = Timers::default();
        timers.arm(txn(1), Nanos(30));
        timers.arm(txn(2), Nanos(20));
        timers.arm(txn(1), Nanos(10));
        assert_eq!(timers.next_deadline(), Some(Nanos(10)));
        assert_eq!(timers.pop_due(Nanos(5)), None);
        assert_eq!(timers.pop_due(Nanos(25)), Some(txn(1)));
        timers.disarm(txn(2));
        assert_eq!((timers.pop_due(Nanos(25)), timers.next_deadline()), (None, None));
    }
}
