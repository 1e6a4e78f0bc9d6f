//! The owner's side of a transaction across stores or groups: its memory-class keys are locked from before its log
//! entry until after its outcome.
//!
//! Only the owner can evaluate a compare on such a key, so it does that first, and the result travels in the log entry.
//!
//! `prepare` queues it, `Owner::start_txn` locks and evaluates it, and `conclude` commits and unlocks. If it has
//! scripts, they run after the evaluation (`txn_scripts.rs`).

use super::{Owner, Stage, Task};
use crate::Class;
use crate::messages::{Reading, TxnId};
use crate::store::txn::Txn;

impl Owner {
    /// Queues a transaction whose keys are to be locked, or whose scripts are to run.
    pub(crate) fn prepare(&mut self, time: &Reading, id: TxnId, txn: Txn) {
        // `begun` is set once the leader has applied all entries of earlier terms. A request that arrives before that
        // is left over from an earlier term. Its locks would never be released.
        if !self.begun {
            return;
        }
        let has_only_scripts = txn.scripts.is_some() && !txn.uses(Class::Memory);
        let task = if has_only_scripts { Task::Scripts(id, txn) } else { Task::Prepare(id, txn) };
        self.queue.push_back((time.now, task));
    }

    /// Unlocks a transaction's keys, and runs the branch that its compares have selected. `succeeded` says whether they
    /// were true. It is `None` if the transaction was not executed, and then nothing runs.
    pub(crate) fn conclude(&mut self, time: &Reading, id: TxnId, succeeded: Option<bool>) {
        self.retry_deferred();
        match (self.key_locks.remove(id), succeeded) {
            (Some(txn), Some(succeeded)) => {
                // Changed keys are reported to clients with `CLIENT TRACKING`, together with their writer. Earlier
                // changes go first, so that they do not count as those of this transaction's client.
                self.drain_changes(None);
                self.keyspace.commit(&txn, succeeded, time.unix_ms);
                self.drain_changes(txn.tracker);
                // Commands may wait for another client to store one of these keys after a miss.
                self.serve_fill_waiters(time);
                // The previous owner's values may still replace this keyspace. `inherit` then replays the commit.
                if self.transfer.stage == Stage::Starting {
                    self.transfer.early_commits.push((txn, succeeded, time.unix_ms));
                }
            }
            // The transaction may have ended before it got its locks or its round.
            _ => self.queue.retain(
                |(_, task)| !matches!(task, Task::Prepare(queued, _) | Task::Scripts(queued, _) if *queued == id),
            ),
        }
    }

    /// Locks the keys of a transaction that was prepared under an earlier owner and has no outcome yet. That owner has
    /// not passed on the values of locked keys, so they are missing here until the transaction commits.
    pub(crate) fn restore_locks(&mut self, id: TxnId, txn: Txn) {
        self.key_locks.insert(id, txn);
    }

    /// Whether the transaction would have to wait for others: for their locks, or behind an older task that new locks
    /// could starve (`txns_wait`). A frozen owner, which is handing its values to a successor, counts too, because the
    /// handover waits until all key locks are gone.
    pub(super) fn must_queue(&self, txn: &Txn) -> bool {
        self.txns_wait || self.key_locks.blocks_txn(txn) || self.transfer.stage == Stage::Frozen
    }
}
