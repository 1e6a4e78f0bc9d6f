//! Entries that can touch any number of keys, applied in time slices: deletions, transactions and lease revocations.
//!
//! The caller invokes `step` until it returns the result.
//!
//! 1. The outcome, the events and the digest do not depend on where the slices end.
//! 2. Between two slices the entry is half applied. The caller must not use the store for anything else until the last
//!    slice, and [`Store::take_flush`] asserts that. It is free for other work, such as heartbeats.
//! 3. A result omits the `prev_kvs` of its deletions. It comes with the [`DeletedKvs`] that read them.

use triune_storage::Index;

use super::budget::{Budget, cost};
use super::deletion::{DeletedKvs, Deletion};
use super::error::{ApplyError, LeaseRevokeError, TxnError};
use super::op::{DeleteRangeOp, LeaseRevokeOp, TxnOp};
use super::outcome::{DeleteRangeResult, LeaseRevokeResult, OpResult, TxnResult};
use super::store::{Store, Write};
use super::txn::{Next, TxnRun};

/// The outcome of one slice of a write. `None`: the budget is spent; call again before any other use of the store.
/// After `Some`, call [`WatcherHub::publish`](super::WatcherHub::publish).
pub(crate) type WriteStep<T, E> = Result<Option<T>, ApplyError<E>>;

/// A range deletion that is applied in slices.
#[derive(Debug)]
pub(crate) struct DeleteWrite {
    write: Write,
    deletion: Deletion,
}

/// A transaction that is applied in slices.
#[derive(Debug)]
pub(crate) struct TxnWrite {
    write: Write,
    run: TxnRun,
    deletion: Option<Deletion>,
    pairs: DeletedKvs,
}

/// A lease revocation that is applied in slices.
#[derive(Debug)]
pub(crate) struct RevokeWrite {
    write: Write,
    op: LeaseRevokeOp,
    deletion: Deletion,
}

impl DeleteWrite {
    /// Prepares the entry at `index`, which must be the next one for `store`.
    #[must_use]
    pub(crate) fn new(store: &Store, index: Index, op: DeleteRangeOp) -> Self {
        Self { write: store.begin(index), deletion: Deletion::of_range(op) }
    }

    /// Runs the next slice. Returns `None` if the budget is spent.
    pub(crate) fn step(&mut self, store: &mut Store, budget: &mut Budget) -> Option<(DeleteRangeResult, DeletedKvs)> {
        self.deletion.step(store, &mut self.write, budget).then(|| {
            store.end(&self.write);
            let mut pairs = DeletedKvs::default();
            (self.deletion.finish(&self.write, &mut pairs), pairs)
        })
    }
}

impl TxnWrite {
    /// Prepares the entry at `index`, which must be the next one for `store`.
    #[must_use]
    pub(crate) fn new(store: &Store, index: Index, op: TxnOp) -> Self {
        Self { write: store.begin(index), run: TxnRun::new(store, op), deletion: None, pairs: DeletedKvs::default() }
    }

    /// Like [`TxnWrite::new`], but takes the branch that `succeeded` selects instead of evaluating the compares.
    #[must_use]
    pub(crate) fn decided(store: &Store, index: Index, op: TxnOp, succeeded: bool) -> Self {
        Self {
            write: store.begin(index),
            run: TxnRun::decided(store, op, succeeded),
            deletion: None,
            pairs: DeletedKvs::default(),
        }
    }

    /// Runs the next slice.
    ///
    /// # Errors
    /// [`TxnError`], always before the first change, or a storage error.
    pub(crate) fn step(
        &mut self,
        store: &mut Store,
        budget: &mut Budget,
    ) -> WriteStep<(TxnResult, DeletedKvs), TxnError> {
        loop {
            if let Some(deletion) = &mut self.deletion {
                if !deletion.step(store, &mut self.write, budget) {
                    return Ok(None);
                }
                self.run.record(OpResult::DeleteRange(deletion.finish(&self.write, &mut self.pairs)));
                self.deletion = None;
            }
            let next = self.run.advance(store, self.write.current(), budget);
            if let Err(ApplyError::Rejected(_)) = next {
                store.reject(self.write.index);
            }
            match next? {
                Next::Paused => return Ok(None),
                Next::Put(op) => {
                    budget.spend(cost::WRITE + if op.prev_kv { cost::SEEK } else { 0 });
                    let result = store.put_in(&mut self.write, &op)?;
                    self.run.record(OpResult::Put(result));
                }
                Next::DeleteRange(op) => self.deletion = Some(Deletion::of_range(op)),
                Next::Done(result) => {
                    store.end(&self.write);
                    return Ok(Some((result, std::mem::take(&mut self.pairs))));
                }
            }
        }
    }
}

impl RevokeWrite {
    /// Prepares the entry at `index`, which must be the next one for `store`.
    #[must_use]
    pub(crate) fn new(store: &Store, index: Index, op: LeaseRevokeOp) -> Self {
        Self { write: store.begin(index), op, deletion: Deletion::of_lease(store, op.id) }
    }

    /// Runs the next slice. The lease's keys are deleted in key order, all in one revision.
    ///
    /// # Errors
    /// [`LeaseRevokeError`], always before the first change.
    pub(crate) fn step(
        &mut self,
        store: &mut Store,
        budget: &mut Budget,
    ) -> WriteStep<LeaseRevokeResult, LeaseRevokeError> {
        let LeaseRevokeOp { id, granted } = self.op;
        if !store.leases.get(id).is_some_and(|lease| lease.is_of(granted)) {
            store.reject(self.write.index);
            return Err(ApplyError::Rejected(LeaseRevokeError::LeaseNotFound));
        }
        if !self.deletion.step(store, &mut self.write, budget) {
            return Ok(None);
        }
        store.remove_lease(self.write.index, id);
        store.end(&self.write);
        Ok(Some(LeaseRevokeResult { revision: store.revision, deleted: self.write.changes.into() }))
    }
}
