//! Transactions: choosing the path, checking it, and running its reads. `write` runs the writes.
//!
//! The execution path is the sequence of steps of the chosen branches, with nested transactions flattened.
//!
//! All compares, including those of nested transactions, see the state before the outermost transaction. The whole
//! path is chosen and checked before the first write. So a rejected transaction has changed nothing, and every member
//! rejects it in the same way.
//!
//! A running transaction keeps its nesting in explicit stacks instead of recursion, so that the work can pause anywhere.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::mem::take;

use triune_storage::StoreError;

use super::budget::Budget;
use super::cursor::KeyCursor;
use super::error::{ApplyError, PutError, TxnError};
use super::op::{
    Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeOp, KeyValue, PutOp, RangeOp, Request, RequestOp,
    Revision, TxnOp,
};
use super::outcome::{OpResult, TxnResult};
use super::range::{RangeScan, RangeStep};
use super::reader::Reader;
use super::store::Store;

/// A read-only transaction that runs in slices. It sees the revision at which it began.
#[derive(Debug)]
pub(crate) struct TxnScan(TxnRun);

/// A transaction in progress.
#[derive(Debug)]
pub(super) struct TxnRun {
    /// The store's revision and compaction when the transaction began.
    revision: Revision,
    compacted: Revision,
    /// The transaction whose compares are being evaluated. `None` once the path is complete.
    choice: Option<Choice>,
    /// The rest of each chosen branch that is not in `path` yet, outermost first.
    branches: Vec<std::vec::IntoIter<RequestOp>>,
    /// The steps that are chosen and have not run yet.
    path: VecDeque<Step>,
    /// The range read that is in progress.
    scan: Option<Box<RangeScan>>,
    /// The size of the ranges that are complete, and the limit on all of them. See [`RangeScan::limit_bytes`].
    read_bytes: u64,
    bytes_max: Option<u64>,
    /// The responses of the transactions that have begun and not ended, outermost first.
    open: Vec<TxnResult>,
}

/// Why [`TxnRun::advance`] returned. The caller executes a write and passes its result to [`TxnRun::record`].
pub(super) enum Next {
    Paused,
    Put(PutOp),
    DeleteRange(DeleteRangeOp),
    Done(TxnResult),
}

/// One step of the path. `Begin` and `End` enclose the steps of one transaction, outermost or nested.
#[derive(Debug)]
enum Step {
    Begin { succeeded: bool, steps: usize },
    Range(RangeOp),
    Put(PutOp),
    DeleteRange(DeleteRangeOp),
    End,
}

/// Evaluates the compares of one transaction.
#[derive(Debug)]
struct Choice {
    op: TxnOp,
    /// Set in a transaction across stores, where the compares of all stores have chosen the branch already.
    verdict: Option<bool>,
    /// The number of compares that are known to be true.
    passed: usize,
    /// The next compare, if it has begun.
    scan: Option<CompareScan>,
}

/// Evaluates one compare. It can pause in the middle of its range.
#[derive(Debug)]
struct CompareScan {
    cursor: KeyCursor,
    /// Whether the range had a key so far.
    has_key: bool,
}

impl TxnScan {
    /// Begins the transaction. Returns `None` if any of its branches writes.
    #[must_use]
    pub(crate) fn new(store: &Store, op: TxnOp) -> Option<Self> {
        op.is_read_only().then(|| Self(TxnRun::new(store, op)))
    }

    /// Limits the size of all ranges together.
    pub(crate) const fn limit_bytes(&mut self, bytes_max: u64) {
        self.0.bytes_max = Some(bytes_max);
    }

    /// The least size of the response, once that exceeds the limit. The scan has then ended.
    pub(crate) fn excess_bytes(&self) -> Option<u64> {
        self.0.bytes_max.filter(|bytes_max| self.0.read_bytes > *bytes_max).map(|_| self.0.read_bytes)
    }

    /// Runs the next slice. `None`: call again, unless there are [`Self::excess_bytes`].
    ///
    /// # Errors
    /// [`TxnError`], or a storage error. Without a [`HistoryPin`](super::HistoryPin), a compaction between two slices
    /// can end the transaction with [`TxnError::Compacted`].
    pub(crate) fn step(
        &mut self,
        store: &Store,
        budget: &mut Budget,
    ) -> Result<Option<TxnResult>, ApplyError<TxnError>> {
        // The rows of a later compaction are being removed, and this transaction may need them.
        if self.0.compacted < store.intact_from() {
            return Err(ApplyError::Rejected(TxnError::Compacted { compacted: store.compacted }));
        }
        match self.0.advance(store, self.0.revision, budget)? {
            Next::Paused => Ok(None),
            Next::Done(result) => Ok(Some(result)),
            Next::Put(_) | Next::DeleteRange(_) => unreachable!("the transaction is read-only"),
        }
    }
}

/// For a transaction that is part of a larger one. These calls are not sliced: a compare over a range visits all its
/// keys.
impl Store {
    /// Returns whether all of `compares` hold at the current revision.
    ///
    /// # Errors
    /// A storage error.
    pub(crate) fn compares_hold(&self, compares: &[Compare]) -> Result<bool, StoreError> {
        let mut reader = self.reader();
        for compare in compares {
            let mut scan = CompareScan::new(compare, self.revision);
            if scan.step(compare, self, &mut reader, &mut Budget::unlimited())? != Some(true) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Checks that [`TxnWrite::decided`](super::TxnWrite::decided) can run `branch` now. Changes nothing.
    ///
    /// # Errors
    /// The error with which the branch would be rejected, or a storage error.
    pub(crate) fn check_branch(&self, branch: &[RequestOp]) -> Result<(), ApplyError<TxnError>> {
        // etcd checks all puts first, then all ranges.
        let mut range_error = None;
        self.check_steps(branch, &mut range_error)?;
        range_error.map_or(Ok(()), |error| Err(ApplyError::Rejected(error)))
    }

    /// Fails at the first put of the path that cannot run, and records the error of the first such range. The depth of
    /// nesting is limited when the request is decoded.
    fn check_steps(&self, steps: &[RequestOp], range_error: &mut Option<TxnError>) -> Result<(), ApplyError<TxnError>> {
        for request in steps.iter().filter_map(|step| step.request.as_ref()) {
            match request {
                Request::Put(op) => check_put(op, self).map_err(ApplyError::Rejected)?,
                Request::Range(op) => {
                    *range_error = range_error.or(check_range(op, self.revision, self.compacted).err());
                }
                Request::DeleteRange(_) => {}
                Request::Txn(op) => {
                    let branch = if self.compares_hold(&op.compares)? { &op.success } else { &op.failure };
                    self.check_steps(branch, range_error)?;
                }
            }
        }
        Ok(())
    }
}

impl TxnRun {
    pub(super) const fn new(store: &Store, op: TxnOp) -> Self {
        Self {
            revision: store.revision,
            compacted: store.compacted,
            choice: Some(Choice::new(op)),
            branches: Vec::new(),
            path: VecDeque::new(),
            scan: None,
            read_bytes: 0,
            bytes_max: None,
            open: Vec::new(),
        }
    }

    /// Runs up to the next write or the end. `current` is the revision that includes the writes so far.
    pub(super) fn advance(
        &mut self,
        store: &Store,
        current: Revision,
        budget: &mut Budget,
    ) -> Result<Next, ApplyError<TxnError>> {
        self.choose_path(store, budget)?;
        Ok(if self.choice.is_some() { Next::Paused } else { self.follow_path(store, current, budget)? })
    }

    /// Takes the branch that `succeeded` selects, regardless of the outermost compares.
    pub(super) fn decided(store: &Store, op: TxnOp, succeeded: bool) -> Self {
        let choice = Choice { verdict: Some(succeeded), ..Choice::new(op) };
        Self { choice: Some(choice), ..Self::new(store, TxnOp::default()) }
    }

    /// Evaluates compares until the path is complete and checked, or the budget is spent.
    fn choose_path(&mut self, store: &Store, budget: &mut Budget) -> Result<(), ApplyError<TxnError>> {
        while let Some(choice) = &mut self.choice {
            let Some(succeeded) = choice.decide(store, self.revision, budget)? else { break };
            let branch = take(if succeeded { &mut choice.op.success } else { &mut choice.op.failure });
            self.path.push_back(Step::Begin { succeeded, steps: branch.len() });
            self.branches.push(branch.into_iter());
            self.choice = self.extend_path();
            if self.choice.is_none() {
                self.check_path(store).map_err(ApplyError::Rejected)?;
            }
        }
        Ok(())
    }

    /// Adds the result of a step to the response of the innermost open transaction.
    pub(super) fn record(&mut self, result: OpResult) {
        self.open.last_mut().expect("a step is inside a transaction").responses.push(result);
    }

    /// Adds steps to the path up to the next nested transaction, and returns that one.
    fn extend_path(&mut self) -> Option<Choice> {
        while let Some(branch) = self.branches.last_mut() {
            // A step without a request is rejected before it is proposed.
            let step = match branch.find_map(|step| step.request) {
                Some(Request::Txn(op)) => return Some(Choice::new(op)),
                Some(Request::Range(op)) => Step::Range(op),
                Some(Request::Put(op)) => Step::Put(op),
                Some(Request::DeleteRange(op)) => Step::DeleteRange(op),
                None => {
                    self.branches.pop();
                    Step::End
                }
            };
            self.path.push_back(step);
        }
        None
    }

    /// Checks all puts first and then all ranges, as etcd does.
    fn check_path(&self, store: &Store) -> Result<(), TxnError> {
        for step in &self.path {
            if let Step::Put(op) = step {
                check_put(op, store)?;
            }
        }
        for step in &self.path {
            if let Step::Range(op) = step {
                check_range(op, self.revision, self.compacted)?;
            }
        }
        Ok(())
    }

    /// Runs the steps of the chosen path up to the next write, the end, or the end of the budget.
    fn follow_path(&mut self, store: &Store, current: Revision, budget: &mut Budget) -> Result<Next, StoreError> {
        loop {
            if let Some(scan) = &mut self.scan {
                let step = scan.advance(store, budget)?;
                if matches!(step, RangeStep::Done(_) | RangeStep::TooLarge(_)) {
                    self.read_bytes += scan.needed_bytes();
                }
                let RangeStep::Done(result) = step else { return Ok(Next::Paused) };
                self.scan = None;
                self.record(OpResult::Range(result));
            }
            // An `End` costs nothing, so a transaction that has done all its work does not pause before it.
            if budget.is_spent() && !matches!(self.path.front(), Some(Step::End)) {
                return Ok(Next::Paused);
            }
            match self.path.pop_front().expect("a finished transaction is not run again") {
                Step::Begin { succeeded, steps } => {
                    self.open.push(TxnResult { revision: 0, succeeded, responses: Vec::with_capacity(steps) });
                }
                Step::Range(op) => {
                    let scan = self.scan.insert(Box::new(RangeScan::new(op, current, usize::MAX)));
                    if let Some(bytes_max) = self.bytes_max {
                        scan.limit_bytes(bytes_max - self.read_bytes);
                    }
                }
                Step::Put(op) => return Ok(Next::Put(op)),
                Step::DeleteRange(op) => return Ok(Next::DeleteRange(op)),
                Step::End => {
                    let result = self.open.pop().expect("every end has a beginning");
                    if self.open.is_empty() {
                        return Ok(Next::Done(TxnResult { revision: current, ..result }));
                    }
                    self.record(OpResult::Txn(result));
                }
            }
        }
    }
}

impl Choice {
    const fn new(op: TxnOp) -> Self {
        Self { op, verdict: None, passed: 0, scan: None }
    }

    /// Returns whether all compares hold, or `None` if the budget ran out first.
    fn decide(&mut self, store: &Store, revision: Revision, budget: &mut Budget) -> Result<Option<bool>, StoreError> {
        if self.verdict.is_some() {
            return Ok(self.verdict);
        }
        let mut reader = store.reader();
        while let Some(compare) = self.op.compares.get(self.passed) {
            let scan = self.scan.get_or_insert_with(|| CompareScan::new(compare, revision));
            let holds = scan.step(compare, store, &mut reader, budget)?;
            if holds != Some(true) {
                return Ok(holds);
            }
            self.passed += 1;
            self.scan = None;
        }
        Ok(Some(true))
    }
}

impl CompareScan {
    fn new(compare: &Compare, revision: Revision) -> Self {
        Self { cursor: KeyCursor::new(compare.key.clone(), compare.range_end.clone(), revision), has_key: false }
    }

    /// Returns whether `compare` holds, or `None` if the budget ran out first.
    fn step(
        &mut self,
        compare: &Compare,
        store: &Store,
        reader: &mut Reader<'_>,
        budget: &mut Budget,
    ) -> Result<Option<bool>, StoreError> {
        let needs_row = matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease);
        let mut holds = true;
        self.cursor.walk(store, budget, |found, budget| {
            let kv = match needs_row {
                true => reader.charged(found.point, budget)?.kv,
                false => found.numbers(reader, budget)?,
            };
            self.has_key = true;
            holds = relates(compare, &kv);
            Ok(holds)
        })?;

        // The budget is spent in the middle of the range.
        if holds && !self.cursor.is_done() {
            return Ok(None);
        }

        if !self.has_key {
            // An empty value and a missing one look the same on the wire, so a value compare needs a key.
            holds = compare.target() != CompareTarget::Value && relates(compare, &KeyValue::default());
        }
        Ok(Some(holds))
    }
}

/// Checks a put of the path against the state before the transaction.
fn check_put(op: &PutOp, store: &Store) -> Result<(), TxnError> {
    // In a transaction, etcd looks for the key before the lease.
    if (op.ignore_value || op.ignore_lease) && !store.exists(&op.key) {
        return Err(TxnError::KeyNotFound);
    }
    store.check_put_state(op).map_err(|error| match error {
        PutError::LeaseNotFound => TxnError::LeaseNotFound,
        PutError::KeyNotFound => TxnError::KeyNotFound,
    })
}

/// Checks that a range of the path reads a revision from `compacted` to `current`.
const fn check_range(op: &RangeOp, current: Revision, compacted: Revision) -> Result<(), TxnError> {
    if op.revision > current {
        return Err(TxnError::FutureRev { current });
    }
    // Unlike in a range alone, a negative revision counts as compacted here.
    if op.revision != 0 && op.revision < compacted {
        return Err(TxnError::Compacted { compacted });
    }
    Ok(())
}

/// Whether `kv` satisfies `compare`.
fn relates(compare: &Compare, kv: &KeyValue) -> bool {
    let operand = compare.operand.as_ref();
    let number = |stored: i64, asked: Option<i64>| stored.cmp(&asked.unwrap_or(0));
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => match operand {
            Some(CompareOperand::Value(asked)) => kv.value.cmp(asked),
            _ => kv.value.as_ref().cmp(b"".as_slice()),
        },
        Ok(CompareTarget::Version) => number(kv.version, operand.and_then(CompareOperand::version)),
        Ok(CompareTarget::Create) => number(kv.create_revision, operand.and_then(CompareOperand::create_revision)),
        Ok(CompareTarget::Mod) => number(kv.mod_revision, operand.and_then(CompareOperand::mod_revision)),
        Ok(CompareTarget::Lease) => number(kv.lease, operand.and_then(CompareOperand::lease)),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

impl CompareOperand {
    const fn version(&self) -> Option<i64> {
        if let Self::Version(asked) = self { Some(*asked) } else { None }
    }

    const fn create_revision(&self) -> Option<i64> {
        if let Self::CreateRevision(asked) = self { Some(*asked) } else { None }
    }

    const fn mod_revision(&self) -> Option<i64> {
        if let Self::ModRevision(asked) = self { Some(*asked) } else { None }
    }

    const fn lease(&self) -> Option<i64> {
        if let Self::Lease(asked) = self { Some(*asked) } else { None }
    }
}
