//! Runs a branch whose steps are all plain: a read, a write or a deletion of one key.
//!
//! A transaction must know that a branch can run before any store changes. So [`Txn::preview`] computes the results
//! without changing a key, and [`Txn::write`] later applies only the writes. A branch with a Redis command runs as a
//! batch instead, in `commit.rs`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{StepResult, Txn, TxnError};
use crate::model::keyspace::{Access, Keyspace};

/// What a step finds at its key.
#[derive(Clone, Copy)]
enum Found<'a> {
    Nothing,
    String(&'a [u8]),
    OtherType,
}

impl Txn {
    /// Returns what the steps of a branch would return.
    pub(super) fn preview(
        &self,
        keyspace: &Keyspace,
        succeeded: bool,
        now_ms: u64,
    ) -> Result<Vec<StepResult>, TxnError> {
        // What the earlier steps have left at the keys that they write.
        let mut written = BTreeMap::new();
        let mut bytes_left = READ_BYTES_MAX;
        let mut results = Vec::new();
        for (db, step) in self.steps(succeeded) {
            let stored = || match keyspace.peek(db, &step.key, now_ms) {
                Some(entry) => entry.string().map_or(Found::OtherType, Found::String),
                None => Found::Nothing,
            };
            let found = written.get(&(db, &step.key)).copied().unwrap_or_else(stored);
            let value = match found {
                Found::String(value) if step.reads => Some(value),
                Found::OtherType if step.reads => return Err(TxnError::WrongType),
                _ => None,
            };
            bytes_left = bytes_left.checked_sub(value.map_or(0, <[u8]>::len)).ok_or(TxnError::TooLarge)?;
            if step.writes {
                written.insert((db, &step.key), step.value.as_deref().map_or(Found::Nothing, Found::String));
            }
            let existed = !matches!(found, Found::Nothing);
            results.push(StepResult { existed, value: value.map(Bytes::copy_from_slice), reply: Bytes::new() });
        }
        Ok(results)
    }

    /// Applies the changes of a branch.
    pub(super) fn write(&self, keyspace: &mut Keyspace, succeeded: bool, now_ms: u64) {
        for (db, step) in self.steps(succeeded).filter(|(_, step)| step.writes) {
            let mut db = keyspace.view(db, now_ms, Access::Write);
            db.freshness = self.freshness();
            // This names only the notification of a stored value. A deletion always notifies as `del`.
            db.report_as(('$', "set"));
            match &step.value {
                Some(value) => db.set(&step.key, value, step.deadline(now_ms)),
                None => _ = db.delete(&step.key),
            }
        }
    }
}

/// The limit on the values that a branch reads, which every member copies.
const READ_BYTES_MAX: usize = 32 << 20;
