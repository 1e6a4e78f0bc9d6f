//! The conditions of a [`Txn`](crate::Txn): how they become compares, and which of them has failed.
//!
//! The member reports only that some compare was false. So each guard also reads its key or cursor in the failure
//! branch. Those reads run in the same log entry, and see exactly what the compares saw.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_kv::internal::mvcc::{Compare, CompareOperand, CompareResult, CompareTarget, OpResult, RangeOp, Request};
use triune_kv::internal::store::Sequence;
use triune_mq::Record;
use triune_mq::internal::CommitOffset;
use triune_txn::global::{Branch, Committed, CursorGuard, CursorStep, CursorTxn, Transaction};

/// The guard that has stopped a transaction. It is the [cause](crate::Error::downcast_ref) of a `Conflict` that is not
/// a store's veto. Keys include their prefix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum FailedGuard {
    /// Stop the work that the lock protects.
    #[error("while_holding: the lock with the key {key:?} is no longer held")]
    WhileHolding { key: String },
    /// Read the key again, and build a new transaction.
    #[error("if_unchanged: the key {key:?} has changed")]
    IfUnchanged { key: String },
    /// Use the existing entry, or another key.
    #[error("if_absent: the key {key:?} exists")]
    IfAbsent { key: String },
    /// The consumer group has moved past the record. Drop it and take the next one. To process records again after a
    /// reset of the offsets, call [`Client::forget_consumed`](crate::Client::forget_consumed).
    #[error(
        "consume: {topic}/{partition} is already consumed up to offset {next_offset}; skip the record, or to process \
         it again, call Client::forget_consumed or run TXN.FORGET {cursor:?}"
    )]
    Consume { topic: String, partition: i32, next_offset: i64, cursor: String },
}

#[derive(Debug, Default)]
pub(super) struct Guards {
    pub(super) idempotency_key: Option<String>,
    /// By the name of the partition's cursor.
    consumed: BTreeMap<String, Consumed>,
    pub(super) keys: Vec<KeyGuard>,
}

/// The records of one partition that a transaction consumes.
#[derive(Debug)]
struct Consumed {
    topic_id: u128,
    first_offset: i64,
    /// Has the offset after the last record.
    commit: CommitOffset,
}

#[derive(Debug)]
pub(super) struct KeyGuard {
    pub(super) key: Bytes,
    pub(super) expected: Expected,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Expected {
    Absent,
    /// The key has this mod revision.
    Unchanged(i64),
    /// The key of a lock has this create revision.
    Held(i64),
}

/// Why a transaction has taken its failure branch.
pub(super) enum Diagnosis {
    Repeat,
    Failed(FailedGuard),
}

impl Guards {
    pub(super) fn consume<T>(&mut self, record: &Record<T>) {
        let first_offset = record.offset();
        let next_offset = first_offset + 1;
        let commit = CommitOffset {
            consumer_group: record.group().to_owned(),
            topic: record.topic().to_owned(),
            partition: record.partition(),
            offset: next_offset,
        };
        let new = Consumed { topic_id: record.topic_id(), first_offset, commit };
        let all = self.consumed.entry(cursor_of(record)).or_insert(new);
        all.first_offset = all.first_offset.min(first_offset);
        all.commit.offset = all.commit.offset.max(next_offset);
    }

    pub(super) fn count(&self) -> usize {
        usize::from(self.idempotency_key.is_some()) + self.consumed.len() + self.keys.len()
    }

    /// Whether a guard certainly fails once the transaction has committed, so that it is safe to send again.
    pub(super) fn prevent_repeats(&self) -> bool {
        self.idempotency_key.is_some() || !self.consumed.is_empty()
    }

    pub(super) fn add_to(&self, transaction: &mut Transaction) {
        if let Some(key) = &self.idempotency_key {
            add_cursor(transaction, 0, CursorStep::evictable_key(key.clone()));
        }
        for (cursor, Consumed { topic_id, first_offset, commit }) in &self.consumed {
            // The cursor may be below the first offset, because compaction and Kafka transactions leave gaps.
            let advance = CursorStep::new(cursor.clone(), Some(commit.offset.cast_unsigned()), None);
            add_cursor(transaction, first_offset.cast_unsigned(), advance);
            let queue = transaction.part::<triune_mq::internal::Txn>();
            queue.consumed_topics.push(*topic_id);
            queue.success.push(commit.clone().into());
        }
        for guard in &self.keys {
            guard.add_to(transaction);
        }
    }

    /// Interprets the results of the failure branch. Returns `None` if they do not belong to these guards.
    pub(super) fn diagnose(&self, mut committed: Committed) -> Option<Diagnosis> {
        let mut cursors = committed.take::<CursorTxn>().unwrap_or_default().into_iter();
        // A repeat comes first, because the first attempt has usually made the other guards false.
        let is_repeat = match self.idempotency_key {
            Some(_) => cursors.next()? > 0,
            None => self.is_last_consumed(cursors.as_slice()),
        };
        if is_repeat {
            return Some(Diagnosis::Repeat);
        }

        for ((cursor, consumed), value) in self.consumed.iter().zip(cursors) {
            let next_offset = value.cast_signed();
            if next_offset > consumed.first_offset {
                let CommitOffset { topic, partition, .. } = consumed.commit.clone();
                let cursor = cursor.clone();
                return Some(Diagnosis::Failed(FailedGuard::Consume { topic, partition, next_offset, cursor }));
            }
        }
        let reads = committed.take::<Sequence>()?.responses;
        self.keys.iter().zip(&reads).find_map(|(guard, read)| guard.failure(read)).map(Diagnosis::Failed)
    }

    /// Whether each cursor is exactly where this transaction would leave it. A higher one proves nothing: the record
    /// may have been skipped.
    fn is_last_consumed(&self, cursors: &[u64]) -> bool {
        let ends = self.consumed.values().map(|consumed| consumed.commit.offset.cast_unsigned());
        !cursors.is_empty() && ends.eq(cursors.iter().copied())
    }
}

impl KeyGuard {
    fn add_to(&self, transaction: &mut Transaction) {
        let equals = |target: CompareTarget, operand| Compare {
            key: self.key.clone(),
            target: target.into(),
            result: CompareResult::Equal.into(),
            operand: Some(operand),
            range_end: Bytes::new(),
        };
        let compare = match self.expected {
            Expected::Absent => equals(CompareTarget::Create, CompareOperand::CreateRevision(0)),
            Expected::Unchanged(revision) => equals(CompareTarget::Mod, CompareOperand::ModRevision(revision)),
            Expected::Held(token) => equals(CompareTarget::Create, CompareOperand::CreateRevision(token)),
        };
        transaction.part::<Sequence>().0.compares.push(compare);
        let read = RangeOp { key: self.key.clone(), keys_only: true, ..RangeOp::default() };
        transaction.push::<Sequence>(Branch::Failure, Request::Range(read).into());
    }

    /// Returns `None` if this guard has held.
    fn failure(&self, read: &OpResult) -> Option<FailedGuard> {
        let OpResult::Range(range) = read else { return None };
        let created = range.kvs.first().map_or(0, |pair| pair.create_revision);
        let modified = range.kvs.first().map_or(0, |pair| pair.mod_revision);
        let key = String::from_utf8_lossy(&self.key).into_owned();
        match self.expected {
            Expected::Absent if created != 0 => Some(FailedGuard::IfAbsent { key }),
            Expected::Unchanged(revision) if modified != revision => Some(FailedGuard::IfUnchanged { key }),
            Expected::Held(token) if created != token => Some(FailedGuard::WhileHolding { key }),
            _ => None,
        }
    }
}

/// Names the cursor that guards the record's partition.
///
/// The committed offset cannot be the guard. It may be in another group, which gets it only after the commit. It also
/// expires, and a plain commit of an earlier record moves it back.
pub(super) fn cursor_of<T>(record: &Record<T>) -> String {
    // A recreated topic has another id, and so starts with new cursors. The consumer group comes first, so that a
    // permission for a prefix covers its cursors.
    format!("{}/{:032x}/{}", record.group(), record.topic_id(), record.partition())
}

/// Adds `step`, and the guard that its cursor is `at_most` this value before.
fn add_cursor(transaction: &mut Transaction, at_most: u64, step: CursorStep) {
    transaction.part::<CursorTxn>().guards.push(CursorGuard { name: step.name.clone(), at_most });
    transaction.push::<CursorTxn>(Branch::Failure, CursorStep::new(step.name.clone(), None, None));
    transaction.push::<CursorTxn>(Branch::Success, step);
}
