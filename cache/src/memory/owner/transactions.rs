//! The owner's side of a transaction across stores or groups: its memory-class keys are locked from before its log
//! entry until after its outcome.
//!
//! `prepare` queues it, `Owner::start_txn` locks and evaluates it, and `conclude` commits and unlocks.

use super::{Owner, Stage, Task};
use crate::memory::messages::{Reading, TxnId};
use crate::store::txn::Txn;

impl Owner {
    /// Queues a transaction whose keys are to be locked.
    pub(crate) fn prepare(&mut self, time: &Reading, id: TxnId, txn: Txn) {
        // Before `begin` it is left over from an earlier term, and nobody would release its locks.
        if self.begun {
            self.queue.push_back((time.now, Task::Prepare(id, txn)));
        }
    }

    /// Unlocks a transaction's keys. If it was executed, runs the branch that its compares have selected.
    pub(crate) fn conclude(&mut self, time: &Reading, id: TxnId, succeeded: Option<bool>) {
        self.retry_deferred();
        match (self.key_locks.remove(id), succeeded) {
            (Some(txn), Some(succeeded)) => {
                self.drain_changes(None);
                self.keyspace.commit(&txn, succeeded, time.unix_ms);
                self.drain_changes(txn.tracker);
                self.serve_fill_waiters(time);
                if self.transfer.stage == Stage::Starting {
                    self.transfer.early_commits.push((txn, succeeded, time.unix_ms));
                }
            }
            (Some(_), None) => {}
            (None, _) => self.queue.retain(|(_, task)| !matches!(task, Task::Prepare(queued, _) if *queued == id)),
        }
    }

    /// Locks the keys of a transaction that has voted under an earlier owner. That one has not passed their values
    /// on, so they have none until the transaction commits.
    pub(crate) fn restore_locks(&mut self, id: TxnId, txn: Txn) {
        self.key_locks.insert(id, txn);
    }

    /// Whether the transaction would have to wait for others. A handover waits for all key locks, so it counts too.
    pub(super) fn must_queue(&self, txn: &Txn) -> bool {
        self.txns_wait || self.key_locks.blocks_txn(txn) || self.transfer.stage == Stage::Frozen
    }
}
