//! The owner's side of a transaction: its keys are fenced from before its entry until after its outcome.

use super::{Owner, Stage, Task};
use crate::memory::messages::{Reading, TxnId};
use crate::store::txn::Txn;

impl Owner {
    pub(crate) fn prepare(&mut self, time: &Reading, id: TxnId, txn: Txn) {
        // Before `begin` it is left over from an earlier term, and nobody would lift its fences.
        if self.begun {
            self.queue.push_back((time.now, Task::Prepare(id, txn)));
        }
    }

    pub(crate) fn conclude(&mut self, time: &Reading, id: TxnId, held: Option<bool>) {
        self.retry_held();
        match (self.fences.remove(id), held) {
            (Some(txn), Some(held)) => {
                self.drain_changes(None);
                self.keyspace.commit(&txn, held, time.unix_ms);
                self.drain_changes(txn.tracker);
                self.serve_fill_waiters(time);
                if self.transfer.stage == Stage::Starting {
                    self.transfer.early_commits.push((txn, held, time.unix_ms));
                }
            }
            (Some(_), None) => {}
            (None, _) => self.queue.retain(|(_, task)| !matches!(task, Task::Prepare(queued, _) if *queued == id)),
        }
    }

    /// Fences the keys of a transaction that has voted under an earlier owner. That one has not passed their values
    /// on, so they have none until the transaction commits.
    pub(crate) fn restore_fence(&mut self, id: TxnId, txn: Txn) {
        self.fences.insert(id, txn);
    }

    /// Whether the transaction would have to wait for others. A handover waits for all fences, so it counts too.
    pub(super) fn must_queue(&self, txn: &Txn) -> bool {
        self.txns_wait || self.fences.blocks_txn(txn) || self.transfer.stage == Stage::Frozen
    }
}
