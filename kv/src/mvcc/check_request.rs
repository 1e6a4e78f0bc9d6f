//! Validates requests in etcd's order. A request that fails here never reaches the log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::error::RequestError;
use super::op::{DeleteRangeOp, LeaseGrantOp, PutOp, RangeOp, Request, RequestOp, SortOrder, SortTarget, TxnOp};

/// Limits checked before a request is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// The limit on compares and on steps per branch. A nested transaction gets the remainder. Default 128.
    pub txn_ops_max: usize,
    /// Levels of a nested transaction, the outermost included. Default 48. Do not raise it: each level is two nested
    /// messages in the log, and the decoder bounds its stack by rejecting more than 100.
    pub txn_depth_max: usize,
    /// Shortest lease in seconds: 1.5 × the election timeout, rounded up, so that a lease outlives an election.
    /// Default 2.
    pub lease_ttl_min_s: i64,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self { txn_ops_max: 128, txn_depth_max: 48, lease_ttl_min_s: 2 }
    }
}

/// Checks a range.
///
/// # Errors
/// [`RequestError::EmptyKey`], [`RequestError::InvalidSortOption`].
pub fn check_range(op: &RangeOp) -> Result<(), RequestError> {
    if op.key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    if SortOrder::try_from(op.sort_order).is_err() || SortTarget::try_from(op.sort_target).is_err() {
        return Err(RequestError::InvalidSortOption);
    }
    Ok(())
}

/// Checks a put.
///
/// # Errors
/// [`RequestError::EmptyKey`], [`RequestError::ValueProvided`], [`RequestError::LeaseProvided`].
pub fn check_put(op: &PutOp) -> Result<(), RequestError> {
    if op.key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    if op.ignore_value && !op.value.is_empty() {
        return Err(RequestError::ValueProvided);
    }
    if op.ignore_lease && op.lease != 0 {
        return Err(RequestError::LeaseProvided);
    }
    Ok(())
}

/// Checks a deletion.
///
/// # Errors
/// [`RequestError::EmptyKey`].
pub fn check_delete_range(op: &DeleteRangeOp) -> Result<(), RequestError> {
    if op.key.is_empty() { Err(RequestError::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction: first every step, then that no path writes a key twice or writes what it deletes.
///
/// # Errors
/// Each of [`RequestError`].
pub fn check_txn(op: &TxnOp, limits: &RequestLimits) -> Result<(), RequestError> {
    check_txn_steps(op, limits.txn_ops_max, limits.txn_depth_max)?;
    check_overlaps(&op.success)?;
    check_overlaps(&op.failure)?;
    Ok(())
}

/// Checks the steps of a transaction that may be of any length and write a key several times, but is not nested.
///
/// # Errors
/// Each of [`RequestError`] but [`RequestError::DuplicateKey`].
pub(crate) fn check_sequence(op: &TxnOp) -> Result<(), RequestError> {
    check_txn_steps(op, usize::MAX, 1)
}

/// Raises a lease's TTL to the minimum. The proposer does this, so that members with different settings apply the same
/// value.
pub(crate) fn floor_ttl(op: &mut LeaseGrantOp, limits: &RequestLimits) {
    op.ttl_s = op.ttl_s.max(limits.lease_ttl_min_s);
}

fn check_txn_steps(op: &TxnOp, ops_max: usize, depth_left: usize) -> Result<(), RequestError> {
    let ops = op.compares.len().max(op.success.len()).max(op.failure.len());
    if ops > ops_max || depth_left == 0 {
        return Err(RequestError::TooManyOps { max: ops_max });
    }
    if op.compares.iter().any(|compare| compare.key.is_empty()) {
        return Err(RequestError::EmptyKey);
    }
    for step in op.success.iter().chain(&op.failure) {
        match &step.request {
            Some(Request::Range(range)) => check_range(range)?,
            Some(Request::Put(put)) => check_put(put)?,
            Some(Request::DeleteRange(delete)) => check_delete_range(delete)?,
            Some(Request::Txn(txn)) => check_txn_steps(txn, ops_max - ops, depth_left - 1)?,
            None => return Err(RequestError::KeyNotFound),
        }
    }
    Ok(())
}

/// What the paths through a branch write and delete.
#[derive(Default)]
struct Footprint {
    puts: BTreeSet<Bytes>,
    /// Disjoint ranges: from the key up to, but not including, the value.
    deletes: BTreeMap<Bytes, Bytes>,
}

impl Footprint {
    /// Adds a deleted range, and merges it with the ranges that it touches.
    ///
    /// etcd compares the range end literally, so an open-ended deletion overlaps nothing. We also allow such a
    /// transaction, and apply its steps in order.
    fn delete(&mut self, mut from: Bytes, end: Bytes) {
        let mut end = if end.is_empty() { [&from[..], &[0]].concat().into() } else { end };
        if end <= from {
            return;
        }
        while let Some((first, last)) = self.deletes.range::<Bytes, _>(..=&end).next_back()
            && *last >= from
        {
            let first = first.clone();
            from = from.min(first.clone());
            end = end.max(last.clone());
            self.deletes.remove(&first);
        }
        self.deletes.insert(from, end);
    }

    fn deletes(&self, key: &Bytes) -> bool {
        self.deletes.range::<Bytes, _>(..=key).next_back().is_some_and(|(_, end)| key < end)
    }

    fn put(&mut self, key: &Bytes) -> Result<(), RequestError> {
        if self.deletes(key) || !self.puts.insert(key.clone()) {
            return Err(RequestError::DuplicateKey);
        }
        Ok(())
    }
}

/// Rejects a branch in which one path writes a key twice, or writes a key that it deletes. Returns its footprint.
///
/// The cost is O(n log n) for each level, because nested transactions can hold tens of thousands of steps.
fn check_overlaps(steps: &[RequestOp]) -> Result<Footprint, RequestError> {
    let mut all = Footprint::default();
    for step in steps {
        if let Some(Request::DeleteRange(delete)) = &step.request {
            all.delete(delete.key.clone(), delete.range_end.clone());
        }
    }
    for step in steps {
        if let Some(Request::Txn(txn)) = &step.request {
            let then = check_overlaps(&txn.success)?;
            let otherwise = check_overlaps(&txn.failure)?;
            for key in &then.puts {
                all.put(key)?;
            }
            // Only one of the two branches is taken: a key in both is written once.
            for key in otherwise.puts.difference(&then.puts) {
                all.put(key)?;
            }
            for (from, end) in then.deletes.into_iter().chain(otherwise.deletes) {
                all.delete(from, end);
            }
        }
    }
    for step in steps {
        if let Some(Request::Put(put)) = &step.request {
            all.put(&put.key)?;
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::op::Compare;

    fn key(key: &str) -> Bytes {
        Bytes::copy_from_slice(key.as_bytes())
    }

    fn put(k: &str) -> RequestOp {
        Request::Put(PutOp { key: key(k), ..PutOp::default() }).into()
    }

    fn delete(k: &str, end: &str) -> RequestOp {
        Request::DeleteRange(DeleteRangeOp { key: key(k), range_end: key(end), prev_kv: false }).into()
    }

    fn txn(success: &[RequestOp], failure: &[RequestOp]) -> TxnOp {
        TxnOp { compares: Vec::new(), success: success.to_vec(), failure: failure.to_vec() }
    }

    fn nested(success: &[RequestOp], failure: &[RequestOp]) -> RequestOp {
        Request::Txn(txn(success, failure)).into()
    }

    fn check(op: &TxnOp, expected: Result<(), RequestError>) {
        assert_eq!(check_txn(op, &RequestLimits::default()), expected, "{op:?}");
    }

    #[test]
    fn overlapping_deletions_cover_exactly_their_union() {
        for (k, deleted) in
            [("a", false), ("b", true), ("e", true), ("g", true), ("h", false), ("k", true), ("k0", false)]
        {
            let steps =
                [delete("c", "d"), delete("f", "h"), delete("b", "g"), delete("d", ""), delete("k", ""), put(k)];
            assert_eq!(check_overlaps(&steps).is_err(), deleted, "{k}");
        }
    }

    #[test]
    fn a_path_writes_a_key_once() {
        let duplicate = Err(RequestError::DuplicateKey);
        check(&txn(&[put("a"), put("b")], &[put("a")]), Ok(()));
        check(&txn(&[put("a"), put("a")], &[]), duplicate);
        check(&txn(&[], &[put("a"), put("a")]), duplicate);
        check(&txn(&[put("a"), nested(&[put("a")], &[])], &[]), duplicate);
        check(&txn(&[nested(&[put("a")], &[]), nested(&[put("a")], &[])], &[]), duplicate);
    }

    #[test]
    fn nested_branches_exclude_each_other() {
        check(&txn(&[nested(&[put("a")], &[put("a")])], &[]), Ok(()));
        check(&txn(&[nested(&[put("a")], &[put("a")]), put("a")], &[]), Err(RequestError::DuplicateKey));
    }

    #[test]
    fn a_path_does_not_write_what_it_deletes() {
        let duplicate = Err(RequestError::DuplicateKey);
        check(&txn(&[delete("a", ""), put("a")], &[]), duplicate);
        check(&txn(&[put("a"), delete("a", "")], &[]), duplicate);
        check(&txn(&[delete("a", "c"), put("b")], &[]), duplicate);
        check(&txn(&[delete("a", "c"), put("c")], &[]), Ok(()));
        check(&txn(&[delete("a", "c"), delete("b", "d")], &[]), Ok(()));
        check(&txn(&[delete("a", "c"), nested(&[], &[put("b")])], &[]), duplicate);
        check(&txn(&[nested(&[delete("a", "c")], &[]), put("b")], &[]), duplicate);
        check(&txn(&[delete("a", "\0"), put("b")], &[]), Ok(()));
    }

    #[test]
    fn a_level_has_128_steps_and_leaves_the_rest_to_nested_ones() {
        let puts = |n: usize| (0..n).map(|i| put(&format!("k{i}"))).collect::<Vec<_>>();
        check(&txn(&puts(128), &[]), Ok(()));
        check(&txn(&puts(129), &[]), Err(RequestError::TooManyOps { max: 128 }));
        let compares = vec![Compare { key: key("k"), ..Compare::default() }; 129];
        check(&TxnOp { compares, ..TxnOp::default() }, Err(RequestError::TooManyOps { max: 128 }));
        check(&txn(&[nested(&puts(127), &[])], &[]), Ok(()));
        check(&txn(&[nested(&puts(128), &[])], &[]), Err(RequestError::TooManyOps { max: 127 }));
    }

    #[test]
    fn nesting_is_bounded_below_what_the_encoding_carries() {
        let deep = |n: usize| (1..n).fold(txn(&[], &[]), |inner, _| txn(&[Request::Txn(inner).into()], &[]));
        check(&deep(48), Ok(()));
        check(&deep(49), Err(RequestError::TooManyOps { max: 80 }));
        let encoded = prost::Message::encode_to_vec(&deep(48));
        assert!(<TxnOp as prost::Message>::decode(encoded.as_slice()).is_ok());
    }

    #[test]
    fn the_first_error_in_etcds_order_is_reported() {
        let empty = txn(&[RequestOp { request: None }], &[]);
        check(&empty, Err(RequestError::KeyNotFound));
        check(&txn(&[put("")], &[]), Err(RequestError::EmptyKey));
        check(&txn(&[put("a"), put("a"), put("")], &[]), Err(RequestError::EmptyKey));
        let compare = Compare::default();
        check(&TxnOp { compares: vec![compare], ..empty }, Err(RequestError::EmptyKey));
        let range = RangeOp { key: key("k"), sort_order: 3, ..RangeOp::default() };
        check(&txn(&[Request::Range(range).into()], &[]), Err(RequestError::InvalidSortOption));
    }

    #[test]
    fn single_requests_are_checked() {
        assert_eq!(check_put(&PutOp::default()), Err(RequestError::EmptyKey));
        let value = PutOp { key: key("k"), value: key("v"), ignore_value: true, lease: 1, ..PutOp::default() };
        assert_eq!(check_put(&value), Err(RequestError::ValueProvided));
        let lease = PutOp { key: key("k"), lease: 1, ignore_lease: true, ..PutOp::default() };
        assert_eq!(check_put(&lease), Err(RequestError::LeaseProvided));
        assert_eq!(check_delete_range(&DeleteRangeOp::default()), Err(RequestError::EmptyKey));
        assert_eq!(check_range(&RangeOp::default()), Err(RequestError::EmptyKey));
        let sort = RangeOp { key: key("k"), sort_target: 5, ..RangeOp::default() };
        assert_eq!(check_range(&sort), Err(RequestError::InvalidSortOption));
    }

    #[test]
    fn a_short_lease_is_raised_to_the_floor() {
        let check = |ttl_s: i64, expected: i64| {
            let mut op = LeaseGrantOp { ttl_s, id: 1 };
            floor_ttl(&mut op, &RequestLimits::default());
            assert_eq!(op.ttl_s, expected);
        };
        check(-5, 2);
        check(0, 2);
        check(2, 2);
        check(60, 60);
    }
}
