//! Detects a consumer's cursor that has outlived its topic.
//!
//! A consumer guards its work with `TXN.ADVANCE`, and takes a failed guard to mean that the record is done. If the topic
//! is deleted and created again, its offsets start over, but the cursor stays. The consumer would then skip each new
//! record. A cursor beyond the end of its partition shows this, so such a transaction gets an error in place of null.
//!
//! The check runs only after a guard has failed, and changes nothing.

use std::sync::Arc;

use triune_member::{Handle, MemberClient};
use triune_mq::internal::store::end_offset;
use triune_mq::internal::{CommitOffset, Step};
use triune_txn::global::{Branch, CursorQuery, CursorTxn, Cursors, Transaction};

/// A cursor that holds a consumer's position in one partition.
#[derive(Debug)]
pub(super) struct Position {
    cursor: String,
    commit: CommitOffset,
}

impl Position {
    /// Pairs a transaction's only `TXN.ADVANCE` with its only `MQ.COMMIT`, if both set the same number. With several of
    /// them, equal numbers would not tell which cursor belongs to which partition.
    pub(super) fn find(transaction: &Transaction) -> Option<Self> {
        let cursor_steps = transaction.get::<CursorTxn>()?.branch(Branch::Success);
        let queue_steps = &transaction.get::<triune_mq::internal::Txn>()?.success;
        // `TXN.ONCE` sets a cursor that expires.
        let advance = only(cursor_steps.iter().filter(|step| step.value.is_some() && step.ttl_ms.is_none()))?;
        let commit = only(queue_steps.iter().filter_map(Step::as_commit))?;
        let is_pair = advance.value == u64::try_from(commit.offset).ok();
        is_pair.then(|| Self { cursor: advance.name.clone(), commit: commit.clone() })
    }

    /// Returns a Redis error if the cursor is stale. `None` also means that this member cannot tell.
    pub(super) async fn diagnose(&self, member_client: &Arc<MemberClient>) -> Option<String> {
        let Self { cursor, commit: CommitOffset { topic, partition, offset, .. } } = self;
        // This cursor does not expire, so the time of the read does not matter.
        let now_ms = 0;
        // Both reads are linearizable, and the end is read last. A valid cursor is therefore never beyond it.
        let query = CursorQuery { name: cursor.clone(), now_ms };
        let values = Handle::<Cursors>::new(Arc::clone(member_client)).read(query).await.ok()?;
        let value = values.first()?.cast_signed();
        // Another guard has failed, or the last transaction was retried.
        if value <= *offset {
            return None;
        }
        let end = end_offset(member_client, topic, *partition).await.ok()??;
        let has_record = *offset <= end;
        (has_record && value > end).then(|| {
            format!(
                "REJECTED the cursor {cursor:?} is beyond the end of partition {partition} of the topic {topic}. If the \
                 topic was recreated, delete the cursor with TXN.FORGET"
            )
        })
    }
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}
