//! Entries that can touch any number of keys, applied in slices: deletions, transactions and lease revocations.
//!
//! A *slice* is the work of one call, bounded by a `Budget`. The caller repeats `step` until it returns the result.
//!
//! 1. The outcome, the events and the digest do not depend on where the slices end.
//! 2. Between two slices the entry is half applied. The caller must not use the store for anything else until the last
//!    slice, and [`Store::take_flush`] asserts that. It is free for other work, such as heartbeats.

use bytes::Bytes;
use triune_storage::{Index, StoreError};

use super::budget::{Budget, cost};
use super::cursor::KeyCursor;
use super::error::{ApplyError, LeaseRevokeError, NoRefusal, TxnError};
use super::op::{DeleteRangeOp, KeyValue, LeaseRevokeOp, RangeOp, TxnOp};
use super::outcome::{DeleteRangeResult, LeaseRevokeResult, OpResult, TxnResult};
use super::range::{RangeScan, RangeStep};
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
}

/// A lease revocation that is applied in slices.
#[derive(Debug)]
pub(crate) struct RevokeWrite {
    write: Write,
    op: LeaseRevokeOp,
}

/// Deletes one range, alone or as a step of a transaction.
#[derive(Debug)]
struct Deletion {
    /// Reads the previous pairs first, if the request wants them.
    scan: Option<Box<RangeScan>>,
    prev_kvs: Vec<KeyValue>,
    cursor: KeyCursor,
    deleted: i64,
}

impl DeleteWrite {
    /// Prepares the entry at `index`, which must be the next one for `store`.
    #[must_use]
    pub(crate) fn new(store: &Store, index: Index, op: DeleteRangeOp) -> Self {
        let write = store.begin(index);
        Self { deletion: Deletion::new(&write, op), write }
    }

    /// Runs the next slice.
    ///
    /// # Errors
    /// A failure of the disk.
    pub(crate) fn step(&mut self, store: &mut Store, budget: &mut Budget) -> WriteStep<DeleteRangeResult, NoRefusal> {
        let result = self.deletion.step(store, &mut self.write, budget)?;
        if result.is_some() {
            store.end(&self.write);
        }
        Ok(result)
    }
}

impl TxnWrite {
    /// Prepares the entry at `index`, which must be the next one for `store`.
    #[must_use]
    pub(crate) fn new(store: &Store, index: Index, op: TxnOp) -> Self {
        Self { write: store.begin(index), run: TxnRun::new(store, op), deletion: None }
    }

    /// Like [`TxnWrite::new`], but takes the branch that `succeeded` selects instead of evaluating the compares.
    #[must_use]
    pub(crate) fn decided(store: &Store, index: Index, op: TxnOp, succeeded: bool) -> Self {
        Self { write: store.begin(index), run: TxnRun::decided(store, op, succeeded), deletion: None }
    }

    /// Runs the next slice.
    ///
    /// # Errors
    /// [`TxnError`], always before the first change, or a failure of the disk.
    pub(crate) fn step(&mut self, store: &mut Store, budget: &mut Budget) -> WriteStep<TxnResult, TxnError> {
        loop {
            if let Some(deletion) = &mut self.deletion {
                let Some(result) = deletion.step(store, &mut self.write, budget)? else { return Ok(None) };
                self.deletion = None;
                self.run.record(OpResult::DeleteRange(result));
            }
            let next = self.run.advance(store, self.write.current(), budget);
            if let Err(ApplyError::Refused(_)) = next {
                store.refuse(self.write.index);
            }
            match next? {
                Next::Paused => return Ok(None),
                Next::Put(op) => {
                    budget.spend(cost::WRITE + if op.prev_kv { cost::SEEK } else { 0 });
                    let result = store.put_in(&mut self.write, &op)?;
                    self.run.record(OpResult::Put(result));
                }
                Next::DeleteRange(op) => self.deletion = Some(Deletion::new(&self.write, op)),
                Next::Done(result) => {
                    store.end(&self.write);
                    return Ok(Some(result));
                }
            }
        }
    }
}

impl RevokeWrite {
    /// Prepares the entry at `index`, which must be the next one for `store`.
    #[must_use]
    pub(crate) const fn new(store: &Store, index: Index, op: LeaseRevokeOp) -> Self {
        Self { write: store.begin(index), op }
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
            store.refuse(self.write.index);
            return Err(ApplyError::Refused(LeaseRevokeError::LeaseNotFound));
        }
        // Deleting a key detaches it from its lease.
        while let Some(key) = store.leases.get(id).and_then(|lease| lease.keys.first()).cloned() {
            if budget.is_spent() {
                return Ok(None);
            }
            budget.spend(cost::WRITE + 2 * cost::TREE);
            store.write_delete(&mut self.write, key);
        }
        store.remove_lease(self.write.index, id);
        store.end(&self.write);
        Ok(Some(LeaseRevokeResult { revision: store.revision, deleted: self.write.changes.into() }))
    }
}

impl Deletion {
    fn new(write: &Write, op: DeleteRangeOp) -> Self {
        let DeleteRangeOp { key, range_end, prev_kv } = op;
        let scan = prev_kv.then(|| {
            let range = RangeOp { key: key.clone(), range_end: range_end.clone(), ..RangeOp::default() };
            Box::new(RangeScan::new(range, write.current(), usize::MAX))
        });
        Self { scan, prev_kvs: Vec::new(), cursor: KeyCursor::new(key, range_end, write.current()), deleted: 0 }
    }

    fn step(
        &mut self,
        store: &mut Store,
        write: &mut Write,
        budget: &mut Budget,
    ) -> Result<Option<DeleteRangeResult>, StoreError> {
        if let Some(scan) = &mut self.scan {
            let RangeStep::Done(previous) = scan.advance(store, budget)? else { return Ok(None) };
            self.scan = None;
            self.prev_kvs = previous.kvs;
        }
        // The walk borrows the store, so the keys of this slice are collected first and deleted afterwards.
        let mut keys = Vec::new();
        self.cursor.walk(store, budget, |found, budget| {
            budget.spend(cost::WRITE);
            keys.push(Bytes::copy_from_slice(found.key));
            Ok(true)
        })?;
        for key in keys {
            self.deleted += 1;
            store.write_delete(write, key);
        }

        if !self.cursor.is_done() {
            return Ok(None);
        }
        let prev_kvs = std::mem::take(&mut self.prev_kvs);
        Ok(Some(DeleteRangeResult { revision: write.current(), deleted: self.deleted, prev_kvs }))
    }
}
