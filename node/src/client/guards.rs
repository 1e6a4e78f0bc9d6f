//! The conditions of a [`Txn`](crate::Txn): how they become compares, and which of them has failed.
//!
//! The member reports only that some compare was false. So each guard also reads its key, cursor or offset in the failure
//! branch. Those reads run in the same log entry, and see exactly what the compares saw.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_kv::internal::mvcc::{Compare, CompareOperand, CompareResult, CompareTarget, OpResult, RangeOp, Request};
use triune_kv::internal::store::Sequence;
use triune_mq::Record;
use triune_mq::internal::{self as mq, Checkpoint, GroupPartition, OffsetCompare};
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
    /// The consumer group has moved past the record, or its offset was reset. Drop the record and take the next one.
    /// After a reset, the stream continues at `next_offset`, which is -1 if the offset was deleted.
    #[error("consume: the group's offset in {topic}/{partition} has moved to {next_offset}; take the next record")]
    Consume { topic: String, partition: i32, next_offset: i64 },
}

#[derive(Debug, Default)]
pub(super) struct Guards {
    pub(super) idempotency_key: Option<String>,
    /// By the partition and the id of its topic.
    consumed: BTreeMap<(GroupPartition, u128), Consumed>,
    pub(super) keys: Vec<KeyGuard>,
}

/// The records of one partition that a transaction consumes.
#[derive(Debug)]
struct Consumed {
    checkpoint: Checkpoint,
    /// Set if other records come from another run of the stream over the partition.
    other_run: Option<Checkpoint>,
    first_offset: i64,
    /// The offset after the last record.
    next_offset: i64,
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

/// The committed offset that one attempt requires, for each consumed partition.
pub(super) struct ExpectedOffsets(Vec<Option<i64>>);

/// Why a transaction has taken its failure branch.
pub(super) enum Diagnosis {
    Repeat,
    /// A committed offset has advanced, but not past the records. Another attempt expects the new one.
    Outdated,
    Failed(FailedGuard),
}

impl Guards {
    pub(super) fn consume<T>(&mut self, record: &Record<T>) {
        let first_offset = record.offset();
        let next_offset = first_offset + 1;
        let of = GroupPartition {
            consumer_group: record.group().to_owned(),
            topic: record.topic().to_owned(),
            partition: record.partition(),
        };
        let new = Consumed { checkpoint: record.into(), other_run: None, first_offset, next_offset };
        let all = self.consumed.entry((of, record.topic_id())).or_insert(new);
        all.other_run = Some(record.into()).filter(|run| *run != all.checkpoint).or(all.other_run.take());
        all.first_offset = all.first_offset.min(first_offset);
        all.next_offset = all.next_offset.max(next_offset);
    }

    pub(super) fn count(&self) -> usize {
        usize::from(self.idempotency_key.is_some()) + self.consumed.len() + self.keys.len()
    }

    /// Whether a guard certainly fails once the transaction has committed, so that it is safe to send again.
    pub(super) fn prevent_repeats(&self) -> bool {
        self.idempotency_key.is_some() || !self.consumed.is_empty()
    }

    /// Fails if a record was read before a reset that its consumer has noticed. No compare could tell, because the replay
    /// passes the same offsets again.
    pub(super) fn check_records(&self) -> Result<(), FailedGuard> {
        for ((of, _), Consumed { checkpoint, other_run, .. }) in &self.consumed {
            if checkpoint.is_replaced() || other_run.is_some() {
                // The caller drops the newer records too, so they must come again.
                other_run.iter().chain([checkpoint]).for_each(|run| run.restart_at(run.stored()));
                let next_offset = other_run.as_ref().unwrap_or(checkpoint).stored().unwrap_or(-1);
                return Err(FailedGuard::Consume { topic: of.topic.clone(), partition: of.partition, next_offset });
            }
        }
        Ok(())
    }

    pub(super) fn add_to(&self, transaction: &mut Transaction) -> ExpectedOffsets {
        if let Some(key) = &self.idempotency_key {
            transaction.part::<CursorTxn>().guards.push(CursorGuard { name: key.clone(), at_most: 0 });
            transaction.push::<CursorTxn>(Branch::Failure, CursorStep::new(key.clone(), None, None));
            transaction.push::<CursorTxn>(Branch::Success, CursorStep::evictable_key(key.clone()));
        }
        let mut offsets = Vec::new();
        for ((of, topic_id), consumed) in &self.consumed {
            let expected = consumed.checkpoint.expected(consumed.first_offset);
            offsets.push(expected);
            let queue = transaction.part::<mq::Txn>();
            queue.consumed_topics.push(*topic_id);
            queue.compares.push(OffsetCompare { of: of.clone(), expected });
            queue.success.push(of.clone().commit(consumed.next_offset).into());
            queue.failure.push(mq::Step::ReadOffset(of.clone()));
        }
        for guard in &self.keys {
            guard.add_to(transaction);
        }
        ExpectedOffsets(offsets)
    }

    /// Tells the consumers that the transaction has moved their offsets.
    pub(super) fn on_commit(&self) {
        for consumed in self.consumed.values() {
            consumed.checkpoint.advance(consumed.next_offset);
        }
    }

    /// Interprets the results of the failure branch. Returns `None` if they do not belong to these guards.
    pub(super) fn diagnose(&self, mut committed: Committed, expected: ExpectedOffsets) -> Option<Diagnosis> {
        let offsets = committed.take::<mq::Txn>().unwrap_or_default().offsets;
        let mut lost = None;
        let mut is_outdated = false;
        for ((((of, _), consumed), expected), &next_offset) in self.consumed.iter().zip(expected.0).zip(&offsets) {
            let found = Some(next_offset).filter(|offset| *offset >= 0);
            if found == expected {
                continue;
            }
            let was_reset = found < expected;
            if was_reset {
                consumed.checkpoint.restart_at(found);
            } else {
                consumed.checkpoint.advance(next_offset);
            }
            if !was_reset && next_offset <= consumed.first_offset {
                is_outdated = true;
            } else {
                lost.get_or_insert(FailedGuard::Consume {
                    topic: of.topic.clone(),
                    partition: of.partition,
                    next_offset,
                });
            }
        }

        // A repeat comes first, because the first attempt has usually made the other guards false.
        let is_repeat = match self.idempotency_key {
            Some(_) => *committed.take::<CursorTxn>()?.first()? > 0,
            None => lost.is_some() && self.is_last_consumed(&offsets),
        };
        if is_repeat {
            return Some(Diagnosis::Repeat);
        }
        let reads = committed.take::<Sequence>().map_or_else(Vec::new, |result| result.responses);
        let failed = lost.or_else(|| self.keys.iter().zip(&reads).find_map(|(guard, read)| guard.failure(read)));
        failed.map(Diagnosis::Failed).or(is_outdated.then_some(Diagnosis::Outdated))
    }

    /// Whether each offset is exactly where this transaction would leave it. A higher one proves nothing: the record
    /// may have been skipped.
    fn is_last_consumed(&self, offsets: &[i64]) -> bool {
        self.consumed.values().map(|consumed| &consumed.next_offset).eq(offsets)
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
