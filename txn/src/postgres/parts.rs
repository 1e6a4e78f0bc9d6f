//! Splits the rows that `triune.read` returns into parts, and assembles the parts into a page. It does no I/O.
//!
//! A part holds as many consecutive rows of one transaction as fit into an entry of Triune's log. The reader treats it
//! as a transaction, and recognizes one that it has applied by its id, which names its last row. So the same rows must
//! always give the same parts, whatever else is in the page and whatever its limits are.

use bytes::Bytes;

use crate::source::{Call, PendingTxn, TxnId};

/// One row of `triune.calls`, or of the history if it is replayed.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) end: PartEnd,
    pub(super) seq: u64,
    pub(super) call: Call,
}

/// The last row of a part, which a [`TxnId`] encodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PartEnd {
    /// The row's transaction, or 0 for the history.
    pub(super) txn: i64,
    /// Ascends within `txn`. It is a position in the WAL or in the history, and so below 2^62.
    pub(super) n: i64,
    /// Whether the row is the last of its transaction.
    pub(super) is_last: bool,
}

/// Returns the first parts within the limits, but at least one. If it leaves rows out, it also returns their highest `seq`.
pub(super) fn assemble(rows: Vec<Row>, parts_max: usize, bytes_max: usize) -> (Vec<PendingTxn>, Option<u64>) {
    let highest = rows.last().map(|last| last.seq);
    let mut parts = cut(rows);
    // The last part could be longer in a later read, and would then have another id. If it is the only part, every
    // read that starts with it ends at the same row.
    let may_grow = parts.last().is_some_and(|last| !last.end.is_last && last.calls.len() < ROWS_MAX);
    let complete = parts.len() - usize::from(may_grow);
    let totals = parts.iter().scan(0_usize, |total, part| {
        *total += part.bytes;
        Some(*total)
    });
    let kept = totals.take_while(|&total| total <= bytes_max).count().min(complete).min(parts_max).max(1);
    let more_until = highest.filter(|_| kept < parts.len());
    parts.truncate(kept);
    (parts.into_iter().map(Part::into_pending).collect(), more_until)
}

impl From<PartEnd> for TxnId {
    fn from(PartEnd { txn, n, is_last }: PartEnd) -> Self {
        let low = if is_last { n | IS_LAST } else { n };
        Self((u128::from(txn.cast_unsigned()) << 64) | u128::from(low.cast_unsigned()))
    }
}

impl From<TxnId> for PartEnd {
    fn from(id: TxnId) -> Self {
        let low = id.0 as i64;
        Self { txn: (id.0 >> 64) as i64, n: low & !IS_LAST, is_last: low & IS_LAST != 0 }
    }
}

struct Part {
    end: PartEnd,
    seq: u64,
    calls: Vec<Call>,
    bytes: usize,
}

impl Part {
    fn has_capacity(&self, bytes: usize) -> bool {
        !self.end.is_last && self.calls.len() < ROWS_MAX && self.bytes + bytes <= BYTES_MAX
    }

    fn into_pending(self) -> PendingTxn {
        PendingTxn { id: self.end.into(), seq: self.seq, calls: self.calls }
    }
}

fn cut(rows: Vec<Row>) -> Vec<Part> {
    let mut parts = Vec::<Part>::new();
    for Row { end, seq, call } in rows {
        let bytes = size(&call);
        match parts.last_mut() {
            Some(part) if part.has_capacity(bytes) => {
                part.end = end;
                part.calls.push(call);
                part.bytes += bytes;
            }
            _ => parts.push(Part { end, seq, calls: vec![call], bytes }),
        }
    }
    parts
}

/// The bytes of the arguments, without the identity of a record.
fn size(call: &Call) -> usize {
    let all: usize = call.args.iter().map(Bytes::len).sum();
    match &call.args[..] {
        [name, _, _, _, .., option, id, _, _timestamp] if name == "MQ.PRODUCE" && option == "ID" => {
            all - option.len() - id.len()
        }
        _ => all,
    }
}

const IS_LAST: i64 = 1 << 62;

// A release that changes these, or the size of a call, gives other ids to parts that are not yet settled.
pub(super) const ROWS_MAX: usize = 1_000;
pub(super) const BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows 1 to `count` of a transaction, whose `seq` is ten times its number.
    fn rows(txn: i64, count: i64, bytes: usize) -> Vec<Row> {
        let call = || Call { db: 0, args: vec![vec![0_u8; bytes].into()], invalidates: false };
        let seq = txn.cast_unsigned() * 10;
        (1..=count).map(|n| Row { end: PartEnd { txn, n, is_last: n == count }, seq, call: call() }).collect()
    }

    /// Shows each part as its transaction and last row. A full stop marks the end of a transaction.
    fn page(rows: &[Row], parts_max: usize, bytes_max: usize) -> (String, Option<u64>) {
        let (parts, more_until) = assemble(rows.to_vec(), parts_max, bytes_max);
        let ends = parts.iter().map(|part| PartEnd::from(part.id));
        let shown = ends.map(|end| format!("{}/{}{}", end.txn, end.n, if end.is_last { "." } else { "" }));
        (Vec::from_iter(shown).join(" "), more_until)
    }

    #[test]
    fn a_part_ends_with_its_transaction_or_at_a_limit_but_has_at_least_one_row() {
        let all = [rows(1, 2_001, 1), rows(2, 3, BYTES_MAX / 2), rows(3, 2, BYTES_MAX + 1)].concat();
        assert_eq!(page(&all, usize::MAX, usize::MAX), ("1/1000 1/2000 1/2001. 2/2 2/3. 3/1 3/2.".into(), None));
    }

    #[test]
    fn the_limits_of_a_page_drop_whole_parts_but_never_the_first() {
        let all = [rows(1, 2, 5), rows(2, 2, 5), rows(3, 1, 1)].concat();
        assert_eq!(page(&all, 3, 21), ("1/2. 2/2. 3/1.".into(), None));
        assert_eq!(page(&all, 2, 21), ("1/2. 2/2.".into(), Some(30)));
        assert_eq!(page(&all, 3, 19), ("1/2.".into(), Some(30)));
        assert_eq!(page(&all, 3, 1), ("1/2.".into(), Some(30)));
        assert_eq!(page(&[], 3, 1), (String::new(), None));
    }

    #[test]
    fn a_part_that_may_grow_is_dropped_unless_it_is_alone() {
        let all = rows(1, 3_000, 1);
        assert_eq!(page(&all[..1_001], 9, 9_999), ("1/1000".into(), Some(10)));
        assert_eq!(page(&all[..2_000], 9, 9_999), ("1/1000 1/2000".into(), None));
        assert_eq!(page(&all[..7], 9, 9_999), ("1/7".into(), None));
    }

    #[test]
    fn an_id_keeps_the_negative_transaction_of_a_retry() {
        let end = PartEnd { txn: -1, n: IS_LAST - 1, is_last: true };
        assert_eq!(PartEnd::from(TxnId::from(end)), end);
    }
}
