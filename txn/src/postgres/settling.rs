//! Splits a settlement into steps, each of which is one call of `triune.settle`. It does no I/O.
//!
//! A settlement usually has one batch, and takes one step. After a rollback of the database it can have 100,000 parts,
//! which no `statement_timeout` allows. The steps share one transaction, and the last one moves the position.

use std::collections::BTreeMap;

use super::parts::PartEnd;
use crate::source::Settlement;

/// The array arguments of `triune.settle`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// Each transaction once, with the end of its last part in this step.
    pub(super) txns: Vec<i64>,
    pub(super) last_ns: Vec<i64>,
    pub(super) ends: Vec<bool>,
    pub(super) rejected: Ranges,
}

/// Calls that go to `triune.rejected`: those of a transaction after one `n`, and up to another.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges {
    pub(super) txns: Vec<i64>,
    pub(super) after_ns: Vec<i64>,
    pub(super) last_ns: Vec<i64>,
    pub(super) reasons: Vec<String>,
}

/// Returns at least one step, each with at most `parts_max` parts.
pub(super) fn steps(settlement: &Settlement, parts_max: usize) -> Vec<Step> {
    let parts = in_order(settlement);
    if parts.is_empty() {
        return vec![Step::default()];
    }
    parts.chunks(parts_max).map(step).collect()
}

/// A part, and why it was rejected, if it was.
type Outcome<'a> = (PartEnd, Option<&'a str>);

/// Keeps the order of the transactions, which the history needs. Settling a part takes all earlier calls of its
/// transaction along, so a rejected part must come before the later ones.
fn in_order(settlement: &Settlement) -> Vec<Outcome<'_>> {
    let applied = settlement.applied.iter().map(|id| (PartEnd::from(*id), None));
    let rejected = settlement.rejected.iter().map(|(id, reason)| (PartEnd::from(*id), Some(reason.as_str())));
    let mut parts = Vec::from_iter(applied.chain(rejected));
    let mut first_places = BTreeMap::new();
    for (place, (end, _)) in parts.iter().enumerate() {
        first_places.entry(end.txn).or_insert(place);
    }
    parts.sort_by_key(|(end, _)| (first_places.get(&end.txn).copied(), end.n));
    parts
}

fn step(parts: &[Outcome<'_>]) -> Step {
    let mut step = Step::default();
    for parts in parts.chunk_by(|(first, _), (second, _)| first.txn == second.txn) {
        let mut after_n = i64::MIN;
        for (end, rejection) in parts {
            if let Some(reason) = rejection {
                step.rejected.push(end.txn, after_n, end.n, reason);
            }
            after_n = end.n;
        }
        if let Some((end, _)) = parts.last() {
            step.txns.push(end.txn);
            step.last_ns.push(end.n);
            step.ends.push(end.is_last);
        }
    }
    step
}

impl Ranges {
    fn push(&mut self, txn: i64, after_n: i64, last_n: i64, reason: &str) {
        self.txns.push(txn);
        self.after_ns.push(after_n);
        self.last_ns.push(last_n);
        self.reasons.push(printable(reason));
    }
}

/// Escapes all but printable ASCII. A reason can quote a key, and a character that the database's encoding lacks
/// would make every attempt to settle fail.
fn printable(reason: &str) -> String {
    reason
        .chars()
        .map(|c| if matches!(c, ' '..='~') { c.to_string() } else { c.escape_default().to_string() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::TxnId;

    fn id(txn: i64, n: i64, is_last: bool) -> TxnId {
        PartEnd { txn, n, is_last }.into()
    }

    #[test]
    fn a_rejected_part_is_settled_between_its_neighbours() {
        let settlement = Settlement {
            applied: vec![id(9, 10, false), id(9, 30, true), id(2, 5, true)],
            rejected: vec![(id(9, 20, false), "ü".into())],
            ..Settlement::default()
        };
        let ranges = |txn, after_n, last_n, reason: &str| Ranges {
            txns: vec![txn],
            after_ns: vec![after_n],
            last_ns: vec![last_n],
            reasons: vec![reason.into()],
        };
        let expected = [
            Step { txns: vec![9], last_ns: vec![20], ends: vec![false], rejected: ranges(9, 10, 20, r"\u{fc}") },
            Step { txns: vec![9, 2], last_ns: vec![30, 5], ends: vec![true; 2], rejected: Ranges::default() },
        ];
        assert_eq!(steps(&settlement, 2), expected);
    }
}
