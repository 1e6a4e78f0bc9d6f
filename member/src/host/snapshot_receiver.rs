//! Receives snapshots from leaders, on the store thread. `format/transfer` has their format.
//!
//! The replica passes on each block with `write`, and requests `install` after the last. The blocks go into a
//! successor: an empty state file next to the group's own.
//!
//! 1. The group's store changes only in the install, which replaces it atomically.
//! 2. A snapshot that fails, is dropped or is followed by another frees its disk space immediately.
//! 3. So does one that has stalled. A new leader may send log entries instead, and never mention the snapshot.
//! 4. A snapshot that does not fit is rejected before its records arrive. The failure is reported only after a pause,
//!    because the leader starts again immediately.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use triune_consensus::{Position, SnapshotEvent, SnapshotMeta};
use triune_storage::{DiskError, StoreError, layout};
use triune_transport::GroupId;

use crate::format::transfer::{Incoming, ReceiveError, Received};
use crate::ids::is_data_group;
use crate::state_files::{StateFiles, Successor};

/// The snapshots that are arriving, at most one for each group.
#[derive(Default)]
pub(super) struct SnapshotReceiver {
    by_group: BTreeMap<GroupId, Transfer>,
    /// The snapshots that did not fit, each with the end of its pause.
    paused: BTreeMap<GroupId, (Position, Instant)>,
    /// When each group's last snapshot did not fit, unless one was installed since.
    rejected_at: BTreeMap<GroupId, Instant>,
}

struct Transfer {
    incoming: Incoming,
    successor: Successor,
    /// When the last block arrived.
    written_at: Instant,
    /// Whether the free space was checked. That is possible once the snapshot has listed its records.
    is_known_to_fit: bool,
}

impl SnapshotReceiver {
    /// Stores a block, and returns the event for the replica. Returns `None` during a pause.
    pub(super) fn write(
        &mut self,
        files: &StateFiles,
        group: GroupId,
        meta: SnapshotMeta,
        offset: u64,
        block: &[u8],
    ) -> Option<SnapshotEvent> {
        let position = meta.descriptor.position;
        // This snapshot did not fit, and the rest of its blocks is still arriving. Offset 0 begins a new attempt.
        if offset > 0 && self.paused.get(&group).is_some_and(|(paused, _)| *paused == position) {
            return None;
        }
        let error = match self.push(files, group, meta, offset, block) {
            Ok(upto) => return Some(SnapshotEvent::Written { position, upto }),
            Err(error) => error,
        };
        // The blocks that were in flight when a transfer failed need no warning of their own.
        if self.by_group.contains_key(&group) || offset == 0 {
            tracing::warn!(%group, %error, "cannot store a snapshot; the transfer will start again");
        }
        self.abandon(files, group);
        if matches!(error, ReceiveError::Store(StoreError::Disk(DiskError::NoSpace { .. }))) {
            self.paused.insert(group, (position, Instant::now() + PAUSE));
            // `rejected_at` makes the whole member count as short of space. A data group does not cause that: a member
            // that cannot store one still serves the others.
            if !is_data_group(group) {
                self.rejected_at.insert(group, Instant::now());
            }
            return None;
        }
        Some(SnapshotEvent::Failed { position })
    }

    /// Whether a snapshot did not fit recently. This lasts beyond the pause, until the next attempt is due.
    pub(super) fn lacks_space(&self, now: Instant) -> bool {
        self.rejected_at.values().any(|at| now.duration_since(*at) < STALL_MAX)
    }

    /// Returns the failures whose pause has ended.
    pub(super) fn end_pauses(&mut self, now: Instant) -> Vec<(GroupId, SnapshotEvent)> {
        let ended = self.paused.extract_if(.., |_, (_, until)| *until <= now);
        ended.map(|(group, (position, _))| (group, SnapshotEvent::Failed { position })).collect()
    }

    /// Replaces the group's state with the snapshot that has arrived. It fails only if the old state file is corrupt,
    /// because another attempt would keep the same files. Any other error becomes an event, and the transfer starts
    /// again.
    pub(super) fn install(
        &mut self,
        files: &mut StateFiles,
        group: GroupId,
        meta: SnapshotMeta,
    ) -> Result<SnapshotEvent, StoreError> {
        match self.finish(files, group, &meta) {
            Ok(Received { received_bytes, kept_bytes }) => {
                tracing::info!(%group, received_bytes, kept_bytes, "stored a snapshot");
                self.rejected_at.remove(&group);
                Ok(SnapshotEvent::Installed(meta.descriptor))
            }
            Err(ReceiveError::Store(error @ StoreError::Corrupt { .. })) => Err(error),
            Err(error) => {
                tracing::warn!(%group, %error, "a snapshot could not be installed");
                Ok(SnapshotEvent::Failed { position: meta.descriptor.position })
            }
        }
    }

    /// Abandons the snapshot at `position`, if it is the one that is arriving.
    pub(super) fn discard(&mut self, files: &StateFiles, group: GroupId, position: Position) {
        if self.by_group.get(&group).is_some_and(|transfer| transfer.incoming.meta().descriptor.position == position) {
            self.abandon(files, group);
        }
    }

    pub(super) fn discard_stalled(&mut self, files: &StateFiles, now: Instant) {
        let stalled = self.by_group.extract_if(.., |_, transfer| now.duration_since(transfer.written_at) >= STALL_MAX);
        for (_, transfer) in stalled {
            files.abandon(transfer.successor);
        }
    }

    /// Abandons all arriving snapshots, and returns whether there were any.
    pub(super) fn discard_all(&mut self, files: &StateFiles) -> bool {
        let had_any = !self.by_group.is_empty();
        for transfer in std::mem::take(&mut self.by_group).into_values() {
            files.abandon(transfer.successor);
        }
        had_any
    }

    /// Passes a block to its transfer, which begins at offset 0. Returns the next offset that is needed.
    fn push(
        &mut self,
        files: &StateFiles,
        group: GroupId,
        meta: SnapshotMeta,
        offset: u64,
        block: &[u8],
    ) -> Result<u64, ReceiveError> {
        if offset == 0 {
            self.abandon(files, group);
            self.paused.remove(&group);
            let incoming = Incoming::new(meta.clone(), &**files.get(group), files.stores.state_tables(), COMMIT_BYTES);
            let successor = files.successor(group)?;
            let transfer = Transfer { incoming, successor, written_at: Instant::now(), is_known_to_fit: false };
            self.by_group.insert(group, transfer);
        }
        let known = self.by_group.get_mut(&group).filter(|transfer| *transfer.incoming.meta() == meta);
        let Transfer { incoming, successor, written_at, is_known_to_fit } = known.ok_or(ReceiveError::Gap)?;
        *written_at = Instant::now();
        let upto = incoming.push(files.pair(successor), offset, block)?;
        if !*is_known_to_fit && let Some(missing_bytes) = incoming.missing_bytes() {
            check_space(files, group, missing_bytes)?;
            *is_known_to_fit = true;
        }
        Ok(upto)
    }

    fn finish(
        &mut self,
        files: &mut StateFiles,
        group: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<Received, ReceiveError> {
        let Transfer { incoming, successor, .. } = self.by_group.remove(&group).ok_or(ReceiveError::Gap)?;
        let is_offered = incoming.meta() == meta;
        let finished = if is_offered { incoming.finish(files.pair(&successor)) } else { Err(ReceiveError::Gap) };
        match finished {
            Ok(received) => {
                files.replace(successor)?;
                Ok(received)
            }
            Err(error) => {
                files.abandon(successor);
                Err(error)
            }
        }
    }

    pub(super) fn abandon(&mut self, files: &StateFiles, group: GroupId) {
        if let Some(transfer) = self.by_group.remove(&group) {
            files.abandon(transfer.successor);
        }
    }
}

fn check_space(files: &StateFiles, group: GroupId, missing_bytes: u64) -> Result<(), StoreError> {
    let free_bytes = files.disk.space()?.map_or(u64::MAX, |space| space.free);
    if missing_bytes > free_bytes {
        tracing::error!(
            %group, missing_bytes, free_bytes,
            "the leader's records do not fit on this disk; enlarge it, or delete retired-* in the data directory"
        );
        return Err(DiskError::NoSpace { path: layout::group_dir(group.0) }.into());
    }
    tracing::info!(%group, missing_bytes, "receiving a snapshot");
    Ok(())
}

/// How much of a snapshot is committed at a time.
pub(super) const COMMIT_BYTES: u64 = 4 << 20;
/// A transfer without a block for this long is abandoned. A sender keeps an unread snapshot for a shorter time.
pub(super) const STALL_MAX: Duration = Duration::from_secs(60);
/// How long the failure of a snapshot that does not fit is withheld from the leader, as a backoff.
pub(super) const PAUSE: Duration = Duration::from_secs(10);
