//! Checks a consumer that keeps its position twice: in a cursor, and in its group's committed offset.
//!
//! Such a transaction has a `TXN.ADVANCE` and an `MQ.COMMIT` that set the same number, and its client takes null to mean
//! that the record is done. A reset of the offsets, or a recreated topic, changes only one of the two. The client would
//! then skip records, so it gets an error instead.
//!
//! Each attempt also compares the offset, and its failure branch reads both positions in the same entry.

use std::collections::BTreeMap;

use triune_mq::internal::{GroupPartition, OffsetCompare, Step, Txn};
use triune_txn::global::{Branch, Committed, CursorStep, CursorTxn, Transaction};

/// The positions that one transaction moves.
#[derive(Debug)]
pub(super) struct Positions(Vec<Position>);

/// A cursor and an offset that must agree.
#[derive(Debug)]
struct Position {
    cursor: String,
    /// The bound of `TXN.ADVANCE`.
    at_most: u64,
    /// What the next attempt expects of the offset.
    offset: OffsetCompare,
}

/// Why an attempt has taken its failure branch.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// A guard of the client has failed.
    GuardFailed,
    /// The positions agree, but lie before a gap or do not exist yet. Another attempt expects that.
    Retry,
    /// The positions disagree. The text is a Redis error with the remedy.
    Disagreement(String),
}

impl Positions {
    /// Pairs each `TXN.ADVANCE` with the `MQ.COMMIT` that sets the same number, if only one of each does.
    pub(super) fn find(transaction: &Transaction) -> Option<Self> {
        let cursors = transaction.get::<CursorTxn>()?;
        // With `IF`, the offset guards itself, and the cursors are positions in something else.
        let queue = transaction.get::<Txn>().filter(|queue| queue.compares.is_empty())?;
        let bounds = BTreeMap::from_iter(cursors.guards.iter().map(|guard| (&guard.name, guard.at_most)));

        let mut by_value = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        // `TXN.ONCE` sets a cursor that expires.
        for step in cursors.branch(Branch::Success).iter().filter(|step| step.ttl_ms.is_none()) {
            if let Some((value, at_most)) = step.value.zip(bounds.get(&step.name)) {
                by_value.entry(value.cast_signed()).or_default().0.push((&step.name, *at_most));
            }
        }
        for commit in queue.success.iter().filter_map(Step::as_commit) {
            by_value.entry(commit.offset).or_default().1.push(commit);
        }

        let mut positions = Vec::new();
        for (advances, commits) in by_value.values() {
            if let (&[(cursor, at_most)], [commit]) = (&advances[..], &commits[..]) {
                let offset = OffsetCompare { of: commit.target(), expected: Some(at_most.cast_signed()) };
                positions.push(Position { cursor: cursor.clone(), at_most, offset });
            }
        }
        (!positions.is_empty()).then_some(Self(positions))
    }

    /// Adds the compares and the reads to one attempt.
    pub(super) fn add_to(&self, transaction: &mut Transaction) {
        for Position { cursor, offset, .. } in &self.0 {
            transaction.part::<Txn>().compares.push(offset.clone());
            transaction.push::<Txn>(Branch::Failure, Step::ReadOffset(offset.of.clone()));
            transaction.push::<CursorTxn>(Branch::Failure, CursorStep::new(cursor.clone(), None, None));
        }
    }

    /// Interprets the results of the failure branch.
    pub(super) fn diagnose(&mut self, mut committed: Committed) -> Finding {
        let cursors = committed.take::<CursorTxn>().unwrap_or_default();
        let offsets = committed.take::<Txn>().unwrap_or_default().offsets;
        let mut is_done = false;
        let mut has_moved = false;
        for ((position, cursor), offset) in self.0.iter_mut().zip(cursors).zip(offsets) {
            // A missing cursor follows the offset, unless the group has passed the record.
            let agree =
                if cursor == 0 { offset <= position.at_most.cast_signed() } else { offset == cursor.cast_signed() };
            if !agree {
                return Finding::Disagreement(position.describe(cursor, offset));
            }
            is_done |= cursor > position.at_most;
            let found = Some(offset).filter(|offset| *offset >= 0);
            has_moved |= std::mem::replace(&mut position.offset.expected, found) != found;
        }
        if has_moved && !is_done { Finding::Retry } else { Finding::GuardFailed }
    }
}

impl Position {
    fn describe(&self, cursor: u64, offset: i64) -> String {
        let name = &self.cursor;
        let GroupPartition { consumer_group, topic, partition } = &self.offset.of;
        let offset = if offset < 0 { "missing".into() } else { offset.to_string() };
        format!(
            "REJECTED the cursor {name:?} and the offset of the group {consumer_group:?} in {topic}/{partition} disagree: \
             {cursor} and {offset}. To continue at the offset, as after a reset or for a recreated topic, stop the \
             consumer, delete the cursor with TXN.FORGET, and start it again. To continue at the cursor, set the offset \
             with MQ.COMMIT"
        )
    }
}
