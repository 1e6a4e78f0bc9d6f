//! Turns the rows of a backup into the first state of a new cluster.
//!
//! ```text
//! imported rows ── detach ──► data without a cluster ── bootstrap, attach ──► the state at (epoch 0, index of the backup)
//! ```
//! Every initial member starts with these rows and an empty log, as if it had just installed a snapshot. The first
//! leader then writes the member table, as in any new cluster.
//!
//! 1. The index stays, and is above 0. A member that joins later therefore gets a snapshot and not only the log.
//! 2. The epoch is 0, which precedes every term, ballot and epoch. The new cluster can use any protocol.
//! 3. The cluster version never falls, so a binary that is too old for the rows rejects them.
//! 4. The stores' rows stay as they are, so all initial members get equal ones. The applied state only records the
//!    [`Rewind`]. The stores learn of it with the group's first command, whose time determines how far their revisions
//!    and offsets jump.

use std::ops::Bound::Unbounded;

use bytes::Bytes;
use triune_consensus::Configuration;
use triune_storage::{OrderedStore, Position, StoreBatch, StoreView};

use super::applied_state::{APPLIED_STATE_KEY, AppliedState, META_TABLE, RECIPIENTS_KEY, SESSION_TABLE};
use crate::error::StateError;
use crate::format::rewind::PendingRewind;

/// How a new cluster continues from restored rows. All initial members must use the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rewind {
    /// Clients continue as after a restart of all members: revisions and offsets do not jump, and no client is fenced.
    /// That is safe only if no client has seen a write that the rows lack.
    pub is_exact: bool,
    /// The old cluster is fenced and permanently retired, so the new one takes over its SQL sources and its tiered
    /// objects.
    pub is_promotion: bool,
}

/// Records the initial voters in detached rows. It is idempotent until the member first runs.
///
/// # Errors
/// If the store fails, or the rows have no applied state.
pub(crate) fn attach(store: &dyn OrderedStore, voters: Configuration) -> Result<(), StateError> {
    let applied = AppliedState::read(&*store.view()?)?.ok_or_else(missing_applied_state)?;
    Ok(store.commit(StoreBatch { ops: vec![AppliedState { config: voters.into(), ..applied }.row()] })?)
}

/// Returns the changes that remove the old cluster's members, alarms, sessions and configuration from a group's rows.
///
/// `index` is the log index of the rows. By default it is read from their applied state.
///
/// # Errors
/// If the rows cannot be read, or `index` is 0.
pub fn detach(view: &dyn StoreView, index: Option<u64>, rewind: Rewind) -> Result<StoreBatch, StateError> {
    // A snapshot that etcd wrote has no applied state, and counts as a new cluster.
    let AppliedState { version, position, stamp_ms, wall_offset_ms, rewind: earlier, .. } =
        AppliedState::read(view)?.unwrap_or_default();
    // With Multi-Paxos, a group can have a leader and still no entry. It needs an applied state too, or its numbers
    // would not jump.
    let index = index.unwrap_or(position.index.0.max(1));
    if index == 0 {
        return Err(missing_applied_state());
    }
    let mut batch = StoreBatch::default();
    for table in [META_TABLE, SESSION_TABLE] {
        view.scan_keys(table, (Unbounded, Unbounded), &mut |key| {
            if table != META_TABLE || key != RECIPIENTS_KEY {
                batch.ops.push((table, Bytes::copy_from_slice(key), None));
            }
            true
        })?;
    }
    // Deadlines are in log time, so it continues as if the cluster had been down since the backup.
    let position = Position::new(0, index);
    // The rows may be from just after an earlier rewind, whose jump is still pending.
    let rewind = Some(PendingRewind {
        is_exact: rewind.is_exact && earlier.is_none_or(|earlier| earlier.is_exact),
        is_promotion: rewind.is_promotion,
        is_forced: earlier.is_some_and(|earlier| earlier.is_forced),
    });
    let applied = AppliedState { version, position, stamp_ms, wall_offset_ms, rewind, ..AppliedState::default() };
    batch.ops.push(applied.row());
    Ok(batch)
}

/// Lets the clock of detached rows start at `log_ms` or later.
pub(crate) fn raise_time(rows: &dyn OrderedStore, log_ms: u64) -> Result<(), StateError> {
    let mut applied = AppliedState::read(&*rows.view()?)?.ok_or_else(missing_applied_state)?;
    applied.stamp_ms = applied.stamp_ms.max(log_ms);
    Ok(rows.commit(StoreBatch { ops: vec![applied.row()] })?)
}

fn missing_applied_state() -> StateError {
    StateError::Corrupt { key: APPLIED_STATE_KEY.to_vec() }
}
