//! Turns the rows of a backup into the first state of a new cluster.
//!
//! ```text
//! imported rows ── detach ──► data without a cluster ── formation, attach ──► the state at (epoch 0, index of the backup)
//! ```
//! Every founding member starts with these rows and an empty log, as if it had just installed a snapshot. The first
//! leader then writes the member table, as in any new cluster.
//!
//! 1. The index stays, and is above 0. A member that joins later therefore gets a snapshot and not only the log.
//! 2. The epoch is 0, which precedes every term, ballot and epoch. The new cluster can use any protocol.

use std::ops::Bound::Unbounded;

use bytes::Bytes;
use triune_consensus::Configuration;
use triune_storage::{OrderedStore, Position, StoreBatch, StoreView};
use triune_txn::mvcc::MarkRow;

use super::error::StateError;
use super::mark::{MARK_KEY, MARK_TABLE, Mark, SESSION_TABLE};
use super::stores::kv;

/// Removes the old cluster's members, alarms, sessions and configuration from group 0.
///
/// A `revision_bump` above 0 is added to the key-value store's revision, and compacts all history.
///
/// # Errors
/// If the store fails or a mark is invalid.
pub fn detach(store: &dyn OrderedStore, revision_bump: i64) -> Result<(), StateError> {
    let view = store.view()?;
    let mut kv = kv_mark(&*view)?;
    if kv.applied == 0 {
        return Err(missing_mark());
    }
    if revision_bump > 0 {
        kv.revision = kv.revision.saturating_add(revision_bump);
        kv.compacted = kv.revision;
    }
    let mut batch = detaching_rows(&*view, kv.applied)?;
    batch.ops.push(kv.row(kv::TABLES));
    Ok(store.commit(batch)?)
}

/// Like [`detach`], for any other group.
pub(crate) fn detach_other(store: &dyn OrderedStore) -> Result<(), StateError> {
    let view = store.view()?;
    let index = Mark::read(&*view)?.ok_or_else(missing_mark)?.position.index;
    Ok(store.commit(detaching_rows(&*view, index.0)?)?)
}

/// Records the founding voters in detached rows. It can be repeated until the member first runs.
pub(crate) fn attach(store: &dyn OrderedStore, voters: Configuration) -> Result<(), StateError> {
    let mark = Mark::read(&*store.view()?)?.ok_or_else(missing_mark)?;
    Ok(store.commit(StoreBatch { ops: vec![Mark { config: voters.into(), ..mark }.row()] })?)
}

/// Returns the log index, revision and compaction of the rows.
pub(crate) fn kv_mark(view: &dyn StoreView) -> Result<MarkRow, StateError> {
    Ok(MarkRow::read(view, kv::TABLES)?)
}

fn detaching_rows(view: &dyn StoreView, index: u64) -> Result<StoreBatch, StateError> {
    let mut batch = StoreBatch::default();
    for table in [MARK_TABLE, SESSION_TABLE] {
        view.scan_keys(table, (Unbounded, Unbounded), &mut |key| {
            batch.ops.push((table, Bytes::copy_from_slice(key), None));
            true
        })?;
    }
    triune_mq::Queue::skip_producer_ids(view, &mut batch)?;
    // Deadlines are in log time, so it goes on as if the cluster had been down since the backup.
    let Mark { stamp_ms, day_offset_ms, .. } = Mark::read(view)?.unwrap_or_default();
    batch.ops.push(Mark { position: Position::new(0, index), stamp_ms, day_offset_ms, ..Mark::default() }.row());
    Ok(batch)
}

fn missing_mark() -> StateError {
    StateError::Corrupt { key: MARK_KEY.to_vec() }
}
