//! Deletes the keys of a range or a lease, in time slices.
//!
//! Every later entry waits for a deletion, so it does only what they need: one walk over the index, which marks the
//! keys in place and copies their names into shared rows. It reads nothing from the disk. If the client wants the
//! previous KVs, [`DeletedKvs`] reads them afterwards. Most keys of a large deletion are detached from their leases
//! afterwards too.
//!
//! Adjacent keys are deleted in one index scan, without a seek. A scan ends when a row is full or the `Budget` is
//! spent.

use std::collections::VecDeque;
use std::hint::black_box;
use std::ops::Bound;

use bytes::Bytes;
use triune_storage::StoreError;

use super::budget::{Budget, cost};
use super::history::OpenDeletions;
use super::index::{Point, Span};
use super::lease::DeletedKeys;
use super::op::{DeleteRangeOp, KeyValue, LeaseId};
use super::outcome::{DeleteRangeResult, OpResult, TxnResult};
use super::range::RowBatch;
use super::store::{DeletedBytes, Store, Write, tombstone_bytes};

/// One deletion in progress, alone or as a step of a transaction.
#[derive(Debug)]
pub(super) struct Deletion {
    /// The first key not visited yet. `None` at the end.
    next: Option<Bytes>,
    /// The end of the range, in etcd's notation.
    range_end: Bytes,
    /// Restricts the deletion to the keys of this lease.
    lease: Option<LeaseId>,
    row: OpenDeletions,
    deleted: i64,
    /// The deleted versions, if the client wants their pairs.
    versions: Option<VecDeque<Point>>,
}

/// Reads the pairs that the deletions of one entry have removed, for the response's `prev_kvs`. Later entries may be
/// applied meanwhile, if a [`HistoryPin`](super::HistoryPin) keeps the rows.
#[derive(Debug, Default)]
pub(crate) struct DeletedKvs {
    /// The versions that are not in `batch` yet, with one list for each deletion that is not complete.
    unread: VecDeque<VecDeque<Point>>,
    /// The size of the rows of all pairs, read or not.
    bytes: u64,
    batch: RowBatch,
    /// The pairs of the first deletion in `unread` so far.
    pairs: Vec<KeyValue>,
    /// The pairs of each complete deletion, in the order of the steps.
    complete: VecDeque<Vec<KeyValue>>,
}

impl Deletion {
    pub(super) fn of_range(DeleteRangeOp { key, range_end, prev_kv }: DeleteRangeOp) -> Self {
        let versions = prev_kv.then(VecDeque::new);
        Self { next: Some(key), range_end, lease: None, row: OpenDeletions::default(), deleted: 0, versions }
    }

    pub(super) fn of_lease(store: &Store, id: LeaseId) -> Self {
        let all = DeleteRangeOp { range_end: Bytes::from_static(&[0]), ..DeleteRangeOp::default() };
        Self { next: next_leased(store, id, &[]), lease: Some(id), ..Self::of_range(all) }
    }

    /// Runs the next slice. Returns whether all keys are deleted.
    pub(super) fn step(&mut self, store: &mut Store, write: &mut Write, budget: &mut Budget) -> bool {
        while let Some(from) = self.next.take_if(|_| !budget.is_spent()) {
            self.delete_adjacent(store, write, from, budget);
            // Rows end at the same keys wherever the slices end, because they are part of the digest.
            if (self.row.is_full() || self.next.is_none())
                && let Some(row) = self.row.close(write.next())
            {
                store.write_row(write, row);
            }
        }
        self.next.is_none()
    }

    /// Returns the result of a complete deletion. Its `prev_kvs` are left to `pairs`.
    pub(super) fn finish(&mut self, write: &Write, pairs: &mut DeletedKvs) -> DeleteRangeResult {
        let versions = self.versions.take().unwrap_or_default();
        pairs.bytes += versions.iter().map(|version| version.bytes()).sum::<u64>();
        pairs.unread.push_back(versions);
        DeleteRangeResult { revision: write.current(), deleted: self.deleted, prev_kvs: Vec::new() }
    }

    fn delete_adjacent(&mut self, store: &mut Store, write: &mut Write, from: Bytes, budget: &mut Budget) {
        let keys = store.index.range_mut(Span::new(&from, &self.range_end)).map(|(key, versions)| (&**key, versions));
        let mut bytes = DeletedBytes::default();
        let mut last_deleted = None;
        let mut leases = Vec::new();
        let mut skipped = 0;
        for (key, versions) in prefetched(keys) {
            if budget.is_spent() || self.row.is_full() || skipped > SKIPPED_MAX {
                self.next = Some(Bytes::copy_from_slice(key));
                break;
            }
            // Deleted keys count too: a range may hold millions of them and nothing else.
            budget.spend(cost::KEY);
            let lease = versions.lease();
            if self.lease.is_some_and(|revoked| revoked != lease) {
                skipped += 1;
                continue;
            }
            let old = versions.head();
            if old.is_tombstone() {
                continue;
            }

            budget.spend(cost::DELETE + key.len() / 64);
            let point = Point::tombstone(write.next(), tombstone_bytes(key));
            versions.push(point, [0; 2], 0);
            if lease != 0 && leases.last() != Some(&lease) {
                leases.push(lease);
            }
            write.changes += 1;
            self.row.push(key);
            self.deleted += 1;
            if let Some(versions) = &mut self.versions {
                versions.push_back(old);
            }
            bytes.tombstones += point.bytes();
            if old.rev().main == write.main() {
                bytes.own_puts += old.bytes();
            } else {
                bytes.earlier_puts += old.bytes();
            }
            last_deleted = Some(key);
            skipped = 0;
        }
        budget.spend(cost::TREE);

        if let Some(last) = last_deleted.map(Bytes::copy_from_slice) {
            store.account_deletions(write, bytes);
            if !leases.is_empty() {
                self.detach(store, write, DeletedKeys { range: from..=last, leases }, budget);
            }
        }
        if let Some(id) = self.lease {
            self.next = self.next.take().and_then(|next| next_leased(store, id, &next));
        }
    }

    /// Detaches the keys of one scan from their leases, immediately or lazily.
    fn detach(&self, store: &mut Store, write: &Write, deleted: DeletedKeys, budget: &mut Budget) {
        // Detaching a key takes several times as long as deleting it. A small entry does it immediately anyway, so that
        // stale keys are rare.
        if write.changes <= EAGER_DETACH_MAX {
            store.leases.detach(deleted, &store.index, budget);
        } else if self.lease.is_none() {
            // A revocation needs no such search: all keys that are left in its lease are freed later.
            store.leases.detach_later(deleted);
        }
    }
}

impl DeletedKvs {
    /// Returns the size of all pairs, as the quota counts it. It is known before they are read.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Runs the next slice. Returns whether all pairs are read.
    ///
    /// # Errors
    /// A storage error.
    pub(crate) fn step(&mut self, store: &Store, budget: &mut Budget) -> Result<bool, StoreError> {
        while let Some(unread) = self.unread.front_mut() {
            if unread.is_empty() && self.batch.is_empty() {
                self.unread.pop_front();
                self.complete.push_back(std::mem::take(&mut self.pairs));
            } else if budget.is_spent() {
                return Ok(false);
            } else if self.batch.is_sealed() {
                self.pairs.extend(self.batch.next(store, budget)?);
            } else if let Some(point) = unread.pop_front_if(|_| self.batch.bytes() < BATCH_BYTES) {
                self.batch.add(point, budget);
            } else {
                self.batch.seal();
            }
        }
        Ok(true)
    }

    /// Puts the pairs into the result of the entry's next deletion.
    pub(crate) fn fill(&mut self, result: &mut DeleteRangeResult) {
        result.prev_kvs = self.complete.pop_front().expect("every deletion has a list of pairs");
    }

    /// Puts the pairs into the results of all deletions of a transaction.
    pub(crate) fn fill_txn(&mut self, result: &mut TxnResult) {
        for response in &mut result.responses {
            match response {
                OpResult::DeleteRange(result) => self.fill(result),
                OpResult::Txn(nested) => self.fill_txn(nested),
                OpResult::Range(_) | OpResult::Put(_) => {}
            }
        }
    }
}

/// The first key of a lease at or after `from`. It may be stale.
fn next_leased(store: &Store, lease: LeaseId, from: &[u8]) -> Option<Bytes> {
    store.leases.get(lease)?.keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).next().cloned()
}

/// Yields the same items, but touches their keys in batches first.
///
/// Each key is a separate allocation, so a walk mostly waits for memory. In a tight loop these waits overlap.
fn prefetched<'a, T>(mut items: impl Iterator<Item = (&'a [u8], T)>) -> impl Iterator<Item = (&'a [u8], T)> {
    let mut batch: VecDeque<(&'a [u8], T)> = VecDeque::new();
    std::iter::from_fn(move || {
        if batch.is_empty() {
            batch.extend(items.by_ref().take(PREFETCHED_KEYS));
            for (key, _) in &batch {
                black_box(key.first().copied());
            }
        }
        batch.pop_front()
    })
}

/// The number of changes in an entry above which deleted keys are detached from their leases lazily.
const EAGER_DETACH_MAX: u32 = 4_096;
/// The keys in one batch of `prefetched`: a few times the number of reads that a processor can overlap.
const PREFETCHED_KEYS: usize = 32;
/// After this many consecutive keys of other leases, seeking the lease's next key is cheaper than scanning.
const SKIPPED_MAX: usize = 16;
/// The rows that are read together, in the order of the disk.
const BATCH_BYTES: usize = 16 << 20;
