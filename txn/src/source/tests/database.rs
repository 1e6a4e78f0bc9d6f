//! A model of a database with an outbox. A clone is a backup, or a standby.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Mark, Page, Settlement, TxnId, Waiting};

#[derive(Clone, Debug, Default)]
pub(super) struct Database {
    pub(super) mark: Mark,
    /// The outbox, by `seq`.
    pub(super) waiting: BTreeMap<u64, TxnId>,
    pub(super) rejected: BTreeSet<TxnId>,
    /// The transactions whose own rows exist.
    pub(super) committed: Vec<TxnId>,
    /// These have drawn their `seq`, and are not visible yet.
    pub(super) committing: Vec<Committing>,
    last_seq: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Committing {
    pub(super) id: TxnId,
    pub(super) seq: u64,
    /// It survives a crash.
    pub(super) is_prepared: bool,
}

impl Database {
    pub(super) const fn draw_seq(&mut self) -> u64 {
        self.last_seq += 1;
        self.last_seq
    }

    pub(super) fn finish_commit(&mut self, at: usize) {
        let Committing { id, seq, .. } = self.committing.swap_remove(at);
        self.waiting.insert(seq, id);
        self.committed.push(id);
    }

    /// Reads the transactions above `seq_min`, which a correct reader leaves at 0.
    pub(super) fn read(&self, seq_min: u64, max: usize, load: impl Fn(TxnId, u64) -> Waiting) -> Page {
        let mut rows = self.waiting.range(seq_min + 1..);
        let transactions = rows.by_ref().take(max).map(|(seq, id)| load(*id, *seq)).collect();
        Page { mark: self.mark.clone(), transactions, more_until: rows.next_back().map(|(seq, _)| *seq) }
    }

    pub(super) fn settle(&mut self, from: &Mark, to: Mark, settlement: &Settlement) -> bool {
        if self.mark != *from {
            return false;
        }
        self.mark = to;
        self.waiting.retain(|_, id| {
            let is_rejected = settlement.rejected.iter().any(|(rejected, _)| rejected == id);
            self.rejected.extend(is_rejected.then_some(*id));
            !is_rejected && !settlement.applied.contains(id)
        });
        true
    }
}
