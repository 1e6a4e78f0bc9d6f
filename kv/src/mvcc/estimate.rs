//! Estimates what a writing transaction will read, before it changes anything.
//!
//! The result may reject a log entry, so it depends only on replicated state. It must not depend on what is in memory,
//! or on which compacted rows this member has already removed. `KvStore` calls it before it applies the transaction.

use super::budget::cost;
use super::index::Span;
use super::op::{CompareTarget, RangeOp, Request, RequestOp, Revision, SortOrder, SortTarget, TxnOp};
use super::store::Store;

/// The number with which a request selects the current revision.
const CURRENT_REVISION: Revision = 0;

/// The running total for one path through a transaction.
struct Estimate<'a> {
    store: &'a Store,
    /// In the units of [`Budget`](super::Budget).
    work: usize,
    work_max: usize,
    /// The work that earlier puts add to any later read of rows. They are not in the index yet.
    written_work: usize,
    /// Whether an earlier step deleted a range.
    has_deleted: bool,
}

impl Store {
    /// Estimates the work of the compares and of the more expensive branch, in the units of [`Budget`](super::Budget).
    /// It stops a little above `work_max`.
    ///
    /// Each key counts four times what its visit here costs, so the estimate takes at most a quarter of the work that
    /// it reports. The first deletion of a range is not counted.
    #[must_use]
    pub(crate) fn reading_work(&self, op: &TxnOp, work_max: usize) -> usize {
        let mut estimate = Estimate { store: self, work: 0, work_max, written_work: 0, has_deleted: false };
        estimate.txn(op);
        estimate.work
    }
}

impl Estimate<'_> {
    /// Adds the compares and the more expensive branch. The depth of nesting is limited when the request is decoded.
    fn txn(&mut self, op: &TxnOp) {
        for compare in &op.compares {
            let needs_rows = matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease);
            let rows = if needs_rows { usize::MAX } else { 0 };
            self.walk(Span::new(&compare.key, &compare.range_end), CURRENT_REVISION, rows);
        }
        let mut other = Self { ..*self };
        self.branch(&op.success);
        other.branch(&op.failure);
        self.work = self.work.max(other.work);
        self.written_work = self.written_work.max(other.written_work);
        self.has_deleted |= other.has_deleted;
    }

    fn branch(&mut self, steps: &[RequestOp]) {
        for request in steps.iter().filter_map(|step| step.request.as_ref()) {
            match request {
                Request::Txn(op) => self.txn(op),
                Request::Range(op) => self.walk(Span::new(&op.key, &op.range_end), op.revision, rows_read(op)),
                Request::Put(op) => {
                    self.written_work += (op.key.len() + op.value.len()) / 64;
                    let rows = usize::from(op.prev_kv || op.ignore_value);
                    self.walk(Span::Point(&op.key), CURRENT_REVISION, rows);
                }
                Request::DeleteRange(op) if op.range_end.is_empty() => {}
                // Later deletions may visit the same keys again.
                Request::DeleteRange(op) if self.has_deleted => {
                    let rows = 0;
                    self.walk(Span::new(&op.key, &op.range_end), CURRENT_REVISION, rows);
                }
                Request::DeleteRange(_) => self.has_deleted = true,
            }
        }
    }

    /// Visits a range, of which up to `rows` pairs are read. `revision` 0 is the current one.
    fn walk(&mut self, span: Span<'_>, revision: Revision, mut rows: usize) {
        let Store { index, compacted, revision: current, .. } = self.store;
        // A revision outside the readable history either selects the current one or makes the request fail.
        let revision = if (*compacted.max(&1)..=*current).contains(&revision) { revision } else { *current };
        self.work += cost::TREE + if rows > 0 { self.written_work } else { 0 };
        // A single key counts as if it existed, which saves a search for each put and for most compares.
        if rows == 0 && matches!(span, Span::Point(_)) {
            self.work += 4 * cost::KEY;
            return;
        }
        for (_, versions) in index.range(span) {
            if self.work > self.work_max {
                return;
            }
            let head = versions.head();
            // A tombstone below the compaction is gone on some members and not yet on others, so it must not count.
            if !head.is_tombstone() || head.rev().main >= *compacted {
                self.work += 4 * cost::KEY;
            }
            if rows > 0
                && let Some(point) = versions.live_at(revision)
            {
                rows -= 1;
                self.work += cost::SEEK + cost::row(point.bytes() as usize);
            }
        }
    }
}

/// The maximum number of pairs that a range reads. Its limit helps only if the response is the first keys in key order.
fn rows_read(op: &RangeOp) -> usize {
    let filters = [op.min_mod_revision, op.max_mod_revision, op.min_create_revision, op.max_create_revision];
    let reads_the_first =
        op.sort_target() == SortTarget::Key && op.sort_order() != SortOrder::Descend && filters == [0; 4];
    match usize::try_from(op.limit) {
        _ if op.count_only => 0,
        Ok(limit @ 1..) if reads_the_first => limit,
        _ => usize::MAX,
    }
}
