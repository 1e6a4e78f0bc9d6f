//! Decides which versions a range returns, and in which order.
//!
//! The index suffices for almost everything. A row is read here only to sort by value, or for the creation revision or
//! the version number of a key that has changed since the scan's revision.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem::take;

use triune_storage::StoreError;

use super::PAIR_BYTES;
use crate::mvcc::budget::{Budget, cost};
use crate::mvcc::cursor::{Found, KeyCursor};
use crate::mvcc::index::Point;
use crate::mvcc::op::{RangeOp, Revision, SortOrder, SortTarget};
use crate::mvcc::reader::Reader;
use crate::mvcc::store::Store;

/// The first stage of a range read: walks the index, and counts, filters, sorts and limits the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Selection {
    cursor: KeyCursor,
    /// The request, without its keys.
    op: RangeOp,
    /// Keys visited.
    count: i64,
    /// Keys that passed the filters.
    matched: i64,
    /// The best `limit` matches so far and their sizes, when the response is not in key order. Ties keep key order.
    sorted: BTreeMap<(Rank, i64), (Point, u64)>,
    /// The memory that the response needs for the matches so far.
    pub(super) needed_bytes: u64,
    /// Once `needed_bytes` exceeds this, no more versions are emitted, and the rest is only measured.
    pub(super) bytes_max: u64,
}

/// A match's position in the response. All matches of one scan use the same variant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Number(i64),
    Value(bytes::Bytes),
    ValueDescending(Reverse<bytes::Bytes>),
}

impl Selection {
    pub(super) fn new(mut op: RangeOp, current: Revision) -> Self {
        let revision = if op.revision <= 0 { current } else { op.revision };
        let cursor = KeyCursor::new(take(&mut op.key), take(&mut op.range_end), revision);
        if op.limit <= 0 {
            op.limit = i64::MAX;
        }
        Self { cursor, op, count: 0, matched: 0, sorted: BTreeMap::new(), needed_bytes: 0, bytes_max: u64::MAX }
    }

    pub(super) const fn revision(&self) -> Revision {
        self.cursor.revision()
    }

    pub(super) fn is_done(&self) -> bool {
        self.cursor.is_done() && self.sorted.is_empty()
    }

    /// Whether the response is too large, and its size is known as well as it can be without building it.
    pub(super) fn has_overflowed(&self) -> bool {
        self.needed_bytes > self.bytes_max && (self.cursor.is_done() || self.has_more() || !is_in_key_order(&self.op))
    }

    pub(super) const fn count(&self) -> i64 {
        self.count
    }

    pub(super) const fn has_more(&self) -> bool {
        self.matched > self.op.limit
    }

    /// Passes versions to `emit` in the order of the response, until it returns false or the budget is spent.
    pub(super) fn step(
        &mut self,
        store: &Store,
        budget: &mut Budget,
        mut emit: impl FnMut(Point, &mut Budget) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let Self { cursor, op, count, matched, sorted, needed_bytes, bytes_max } = self;
        let in_key_order = is_in_key_order(op);
        // With a sort target but no order and no filter, etcd sorts only the first `limit + 1` keys.
        let stops_at_limit = in_key_order || (op.sort_order() == SortOrder::None && !has_filter(op));

        let mut reader = store.reader();
        cursor.walk(store, budget, |found, budget| {
            *count += 1;
            let only_counting = op.count_only || (stops_at_limit && *matched > op.limit);
            if only_counting || !passes(op, found, &mut reader, budget)? {
                return Ok(true);
            }
            *matched += 1;
            // A rank by value has a copy of the value.
            let has_value = !op.keys_only || op.sort_target() == SortTarget::Value;
            let bytes = if has_value { found.point.bytes() } else { found.key_bytes as u64 };
            if in_key_order {
                // Past the limit nothing is emitted, but the walk continues: `count` covers the whole range.
                if *matched > op.limit {
                    return Ok(*needed_bytes <= *bytes_max);
                }
                *needed_bytes += PAIR_BYTES as u64 + bytes;
                return if *needed_bytes > *bytes_max { Ok(true) } else { emit(found.point, budget) };
            }
            budget.spend(cost::TREE);
            sorted.insert((rank(op, found, *matched, &mut reader, budget)?, *matched), (found.point, bytes));
            *needed_bytes += SORTED_PAIR_BYTES + bytes;
            if *matched > op.limit
                && let Some((_, (_, worst_bytes))) = sorted.pop_last()
            {
                *needed_bytes -= SORTED_PAIR_BYTES + worst_bytes;
            }
            Ok(*needed_bytes <= *bytes_max)
        })?;

        // A sorted response can begin only when every key has been seen.
        while cursor.is_done()
            && *needed_bytes <= *bytes_max
            && !budget.is_spent()
            && let Some((_, (point, _))) = sorted.pop_first()
        {
            if !emit(point, budget)? {
                break;
            }
        }
        Ok(())
    }
}

fn is_in_key_order(op: &RangeOp) -> bool {
    op.sort_target() == SortTarget::Key && op.sort_order() != SortOrder::Descend
}

fn has_filter(op: &RangeOp) -> bool {
    [op.min_mod_revision, op.max_mod_revision, op.min_create_revision, op.max_create_revision] != [0; 4]
}

/// Whether a key passes the request's filters on its revisions.
fn passes(op: &RangeOp, found: Found<'_>, reader: &mut Reader<'_>, budget: &mut Budget) -> Result<bool, StoreError> {
    let within = |revision, min, max| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    if !within(found.point.rev().main, op.min_mod_revision, op.max_mod_revision) {
        return Ok(false);
    }
    let min = op.min_create_revision;
    let max = op.max_create_revision;
    let has_no_create_filter = min == 0 && max == 0;
    Ok(has_no_create_filter || within(found.numbers(reader, budget)?.create_revision, min, max))
}

/// Returns the sort key of a match. `position` counts the matches in key order.
fn rank(
    op: &RangeOp,
    found: Found<'_>,
    position: i64,
    reader: &mut Reader<'_>,
    budget: &mut Budget,
) -> Result<Rank, StoreError> {
    let descending = op.sort_order() == SortOrder::Descend;
    let number = match op.sort_target() {
        SortTarget::Key => position,
        SortTarget::Mod => found.point.rev().main,
        SortTarget::Create => found.numbers(reader, budget)?.create_revision,
        SortTarget::Version => found.numbers(reader, budget)?.version,
        SortTarget::Value => {
            let value = reader.charged(found.point, budget)?.kv.value;
            return Ok(if descending { Rank::ValueDescending(Reverse(value)) } else { Rank::Value(value) });
        }
    };
    Ok(Rank::Number(if descending { number.saturating_neg() } else { number }))
}

/// What a pair costs in addition to its bytes, if it waits to be sorted.
const SORTED_PAIR_BYTES: u64 = 128;
