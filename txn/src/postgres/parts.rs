//! Splits the rows that `triune.read` returns into parts, and assembles the parts into a page. It does no I/O.
//!
//! A part holds as many consecutive rows of one transaction as fit into an entry of Triune's log. The reader treats it
//! as a transaction, and recognizes one that it has applied by its id, which names its last row. So the same rows must
//! always give the same parts, whatever else is in the page and whatever its limits are.

use std::collections::BTreeSet;

use crate::source::{Call, PendingTxn, TxnId};

/// One row of `triune.calls`, or of the history if it is replayed.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    pub(super) txn: i64,
    /// Ascends within the transaction. The one row of a transaction without calls has [`END`].
    pub(super) n: i64,
    pub(super) seq: u64,
    /// Equal for changes of one key that one client command made, until `triune.order_changes` has run.
    pub(super) subject: Option<u64>,
    /// Whether `triune.order_changes` must still see it: it updates a key, or its table has a deferrable constraint.
    pub(super) needs_order: bool,
    pub(super) is_replay: bool,
    /// What the row was rendered to.
    pub(super) calls: Vec<Call>,
    /// The size of the calls, without what can differ between two reads.
    pub(super) bytes: usize,
    /// Why it has no record, if the database does not know that yet.
    pub(super) problem: Option<String>,
}

/// The first pending rows of one snapshot.
#[derive(Clone, Debug)]
pub(super) struct Prefix {
    pub(super) rows: Vec<Row>,
    /// Whether the last transaction may have more rows.
    pub(super) is_cut: bool,
    /// The highest `seq` in the snapshot, if rows were left out.
    pub(super) more_until: Option<u64>,
}

impl Prefix {
    /// The transactions whose changes may be in a wrong order, because triggers need not fire in the order of writes.
    pub(super) fn unordered(&self) -> Vec<i64> {
        let mut unordered = Vec::new();
        let mut transactions = self.rows.chunk_by(Row::shares_transaction).peekable();
        while let Some(rows) = transactions.next() {
            // Any subject may recur among the rows that were not read.
            let has_more = self.is_cut && transactions.peek().is_none();
            let mut seen = BTreeSet::new();
            let repeats = rows.iter().filter_map(|row| row.subject).any(|subject| has_more || !seen.insert(subject));
            if repeats || rows.iter().any(|row| row.needs_order) {
                unordered.extend(rows.first().map(|row| row.txn));
            }
        }
        unordered
    }

    /// Leaves out this transaction and all after it.
    pub(super) fn end_before(&mut self, txn: i64) {
        if let Some(position) = self.rows.iter().position(|row| row.txn == txn) {
            self.more_until = self.more_until.or(self.rows.last().map(|last| last.seq));
            self.rows.truncate(position);
            self.is_cut = false;
        }
    }

    /// Returns the first parts within the limits, but at least one, and the page's `more_until`.
    pub(super) fn into_page(self, parts_max: usize, bytes_max: usize) -> (Vec<PendingTxn>, Option<u64>) {
        let highest = self.rows.last().map(|last| last.seq);
        let mut parts = cut(self.rows);
        // The last part could be longer in a later read, and would then have another id. If it is the only part, every
        // read that starts with it ends at the same row.
        let complete = parts.len().saturating_sub(usize::from(self.is_cut));
        // The database can settle the end of a transaction without looking for further rows.
        let mut next_txn = parts.last().filter(|_| self.is_cut).map(|last| last.merged.txn);
        for Part { merged, .. } in parts.iter_mut().rev() {
            if next_txn != Some(merged.txn) && !merged.is_replay {
                merged.n = END;
            }
            next_txn = Some(merged.txn);
        }
        let totals = parts.iter().scan(0_usize, |total, part| {
            *total += part.bytes;
            Some(*total)
        });
        let kept = totals.take_while(|&total| total <= bytes_max).count().min(complete).min(parts_max).max(1);
        let more_until = self.more_until.or(highest.filter(|_| self.is_cut || kept < parts.len()));
        parts.truncate(kept);
        (parts.into_iter().map(Part::into_pending).collect(), more_until)
    }
}

impl Row {
    fn shares_transaction(&self, other: &Self) -> bool {
        (self.txn, self.is_replay) == (other.txn, other.is_replay)
    }
}

/// The id of the part that ends with this row. A replayed part has the transaction 0.
fn id(txn: i64, n: i64) -> TxnId {
    TxnId((u128::from(txn.cast_unsigned()) << 64) | u128::from(n.cast_unsigned()))
}

/// The transaction and the last row of a part, as `triune.settle` takes them.
pub(super) fn split(id: TxnId) -> (i64, i64) {
    ((id.0 >> 64) as i64, id.0 as i64)
}

struct Part {
    /// The part's last row, with the calls of all its rows.
    merged: Row,
    rows: usize,
    bytes: usize,
}

impl Part {
    fn has_capacity(&self, row: &Row, bytes: usize) -> bool {
        self.merged.shares_transaction(row) && self.rows < ROWS_MAX && self.bytes + bytes <= BYTES_MAX
    }

    fn into_pending(self) -> PendingTxn {
        let Row { txn, n, seq, is_replay, calls, .. } = self.merged;
        PendingTxn { id: id(if is_replay { 0 } else { txn }, n), seq, calls }
    }
}

fn cut(rows: Vec<Row>) -> Vec<Part> {
    let mut parts = Vec::<Part>::new();
    for row in rows {
        let bytes = row.bytes;
        match parts.last_mut() {
            Some(part) if part.has_capacity(&row, bytes) => {
                part.merged.n = row.n;
                part.merged.calls.extend(row.calls);
                part.rows += 1;
                part.bytes += bytes;
            }
            _ => parts.push(Part { merged: row, rows: 1, bytes }),
        }
    }
    parts
}

/// Stands for the last row of a transaction.
pub(super) const END: i64 = i64::MAX;

// A release that changes these, or the size of a rendered call, gives other ids to parts that are not yet settled.
pub(super) const ROWS_MAX: usize = 1_000;
pub(super) const BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows 1 to `count` of a transaction, whose `seq` is ten times its number.
    fn rows(txn: i64, count: i64, bytes: usize) -> Vec<Row> {
        let call = |number| Call { db: 0, args: vec![vec![0_u8; bytes].into()], invalidates: false, number };
        let seq = txn.cast_unsigned() * 10;
        (1..=count).map(|n| Row { txn, n, seq, calls: vec![call(n)], bytes, ..Row::default() }).collect()
    }

    fn prefix(transactions: &[Vec<Row>], is_cut: bool) -> Prefix {
        Prefix { rows: transactions.concat(), is_cut, more_until: is_cut.then_some(99) }
    }

    fn page(prefix: Prefix, parts_max: usize, bytes_max: usize) -> (Vec<(i64, i64)>, Option<u64>) {
        let (parts, more_until) = prefix.into_page(parts_max, bytes_max);
        (parts.iter().map(|part| split(part.id)).collect(), more_until)
    }

    #[test]
    fn a_part_ends_with_its_transaction_or_at_a_limit_but_has_at_least_one_row() {
        let all = prefix(&[rows(1, 2_001, 1), rows(2, 3, BYTES_MAX / 2), rows(3, 2, BYTES_MAX + 1)], false);
        let ids = vec![(1, 1_000), (1, 2_000), (1, END), (2, 2), (2, END), (3, 1), (3, END)];
        assert_eq!(page(all, usize::MAX, usize::MAX), (ids, None));
    }

    #[test]
    fn the_limits_of_a_page_drop_whole_parts_but_never_the_first() {
        let all = prefix(&[rows(1, 2, 5), rows(2, 2, 5), rows(3, 1, 1)], false);
        assert_eq!(page(all.clone(), 3, 21), (vec![(1, END), (2, END), (3, END)], None));
        assert_eq!(page(all.clone(), 2, 21), (vec![(1, END), (2, END)], Some(30)));
        assert_eq!(page(all.clone(), 3, 19), (vec![(1, END)], Some(30)));
        assert_eq!(page(all, 3, 1), (vec![(1, END)], Some(30)));
        assert_eq!(page(prefix(&[], false), 3, 1), (vec![], None));
    }

    #[test]
    fn a_part_that_may_grow_is_dropped_unless_it_is_alone() {
        assert_eq!(page(prefix(&[rows(1, 1_001, 1)], true), 9, 9_999), (vec![(1, 1_000)], Some(99)));
        assert_eq!(page(prefix(&[rows(1, 7, 1)], true), 9, 9_999), (vec![(1, 7)], Some(99)));
    }

    #[test]
    fn replayed_transactions_keep_their_bounds_and_get_other_ids() {
        let mut all = prefix(&[rows(1, 2, 1), rows(2, 1, 1), rows(2, 1, 1)], false);
        for (row, n) in all.rows.iter_mut().zip(1..=3) {
            row.is_replay = true;
            row.n = n;
        }
        assert_eq!(page(all, 9, 99), (vec![(0, 2), (0, 3), (2, END)], None));
        assert_eq!(split(id(-1, i64::MAX)), (-1, i64::MAX));
    }

    #[test]
    fn a_transaction_is_unordered_if_a_subject_repeats_or_may_repeat() {
        let mut all = prefix(&[rows(1, 2, 1), rows(2, 2, 1), rows(3, 2, 1), rows(4, 1, 1)], false);
        for (row, subject) in all.rows.iter_mut().zip([None, None, Some(7), Some(8), Some(8), Some(8), Some(8)]) {
            row.subject = subject;
        }
        assert_eq!(all.unordered(), [3]);
        all.is_cut = true;
        assert_eq!(all.unordered(), [3, 4]);
        all.end_before(3);
        assert_eq!(page(all, 9, 99), (vec![(1, END), (2, END)], Some(40)));
    }
}
