//! A model of a database with an outbox. A clone is a backup, or a standby.

use std::collections::BTreeSet;

use crate::source::{OutboxPosition, Page, PendingTxn, Settlement, TxnId};

#[derive(Clone, Debug, Default)]
pub(super) struct Database {
    pub(super) position: OutboxPosition,
    pub(super) is_probed: bool,
    /// The outbox, by `seq`.
    pub(super) waiting: BTreeSet<(u64, TxnId)>,
    /// The waiting transactions whose calls are missing.
    pub(super) missing: BTreeSet<TxnId>,
    /// The outbox's calls from the history. They come first, and share the `seq` 0.
    pub(super) replays: Vec<TxnId>,
    /// The applied transactions with their batches, if the database keeps them.
    pub(super) applied: Option<Vec<(u64, TxnId)>>,
    pub(super) rejected: BTreeSet<TxnId>,
    /// The transactions whose own rows exist.
    pub(super) committed: Vec<TxnId>,
    /// These have drawn their `seq`, and are not visible yet.
    pub(super) committing: Vec<Committing>,
    last_seq: u64,
    highest_visible_seq: u64,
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

    /// Returns the last `seq` once more, unless a transaction that has it is visible already.
    pub(super) fn shared_seq(&self) -> Option<u64> {
        (self.last_seq > self.highest_visible_seq).then_some(self.last_seq)
    }

    pub(super) fn finish_commit(&mut self, at: usize) {
        let Committing { id, seq, .. } = self.committing.swap_remove(at);
        self.waiting.insert((seq, id));
        self.highest_visible_seq = self.highest_visible_seq.max(seq);
        self.committed.push(id);
    }

    /// Reads the transactions above `seq_min`, which a correct reader leaves at 0.
    pub(super) fn read(&self, seq_min: u64, max: usize, load: impl Fn(TxnId, u64) -> PendingTxn) -> Page {
        let waiting = self.waiting.iter().copied().filter(|(seq, _)| *seq > seq_min);
        let rows = Vec::from_iter(self.replays.iter().map(|id| (0, *id)).chain(waiting));
        let readable = rows.iter().take(max).take_while(|(_, id)| !self.missing.contains(id));
        let transactions = Vec::from_iter(readable.map(|(seq, id)| load(*id, *seq)));
        let more_until = rows[transactions.len()..].last().map(|(seq, _)| *seq);
        let missing = self.first_missing().map(|(_, id)| format!("{id} is missing"));
        Page { position: self.position.clone(), transactions, more_until, is_probed: self.is_probed, missing }
    }

    /// Returns the transaction that it has given up.
    pub(super) fn skip_missing(&mut self, at: &OutboxPosition) -> Option<TxnId> {
        let (seq, id) = self.first_missing().filter(|_| self.position == *at)?;
        self.waiting.remove(&(seq, id));
        self.missing.remove(&id);
        self.rejected.insert(id);
        Some(id)
    }

    fn first_missing(&self) -> Option<(u64, TxnId)> {
        self.waiting.first().copied().filter(|(_, id)| self.missing.contains(id))
    }

    pub(super) fn settle(&mut self, from: &OutboxPosition, to: OutboxPosition, settlement: &Settlement) -> bool {
        if self.position.cluster != from.cluster || (self.position.batch != from.batch && !settlement.takes_over) {
            return false;
        }
        if let Some(applied) = &mut self.applied {
            if let Some(rewind) = &settlement.rewind {
                let missing = applied.iter().filter(|(batch, _)| *batch > rewind.batch);
                self.replays = missing.map(|(_, id)| TxnId(id.0 + REPLAYED)).collect();
            }
            let is_waiting = |id: &&TxnId| self.waiting.iter().any(|(_, waiting)| waiting == *id);
            applied.extend(settlement.applied.iter().filter(is_waiting).map(|id| (to.batch, *id)));
        }
        self.position = to;
        self.is_probed = false;
        self.replays.retain(|id| !settlement.applied.contains(id));
        self.waiting.retain(|(_, id)| {
            let is_rejected = settlement.rejected.iter().any(|(rejected, _)| rejected == id);
            self.rejected.extend(is_rejected.then_some(*id));
            !is_rejected && !settlement.applied.contains(id)
        });
        true
    }
}

/// Returns the transaction that `id` is, or is a replay of.
pub(super) const fn original(id: TxnId) -> TxnId {
    TxnId(id.0 % REPLAYED)
}

const REPLAYED: u128 = 1 << 64;
