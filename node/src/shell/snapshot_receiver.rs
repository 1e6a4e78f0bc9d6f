//! Receives snapshots, on the store thread. Each goes into a successor of its group's store as it arrives.
//!
//! 1. The group's store changes only in the install, which replaces it atomically.
//! 2. A snapshot that fails, is dropped or is followed by another gives its disk space back at once.

use std::collections::BTreeMap;

use triune_consensus::{Position, SnapshotEvent, SnapshotMeta};
use triune_transport::GroupId;

use super::stores::{Stores, Successor};
use crate::member::transfer::{Incoming, ReceiveError, Received};

#[derive(Default)]
pub(super) struct SnapshotReceiver {
    by_group: BTreeMap<GroupId, (Incoming, Successor)>,
}

impl SnapshotReceiver {
    pub(super) fn write(
        &mut self,
        stores: &Stores,
        group: GroupId,
        meta: SnapshotMeta,
        (offset, piece): (u64, &[u8]),
    ) -> SnapshotEvent {
        let position = meta.mark.position;
        match self.push(stores, group, meta, (offset, piece)) {
            Ok(upto) => SnapshotEvent::Written { position, upto },
            Err(error) => {
                tracing::warn!(%group, %error, "cannot store a part of a snapshot; the transfer starts again");
                self.abandon(stores, group);
                SnapshotEvent::Failed { position }
            }
        }
    }

    pub(super) fn install(&mut self, stores: &mut Stores, group: GroupId, meta: SnapshotMeta) -> SnapshotEvent {
        match self.finish(stores, group, &meta) {
            Ok(Received { received_bytes, kept_bytes }) => {
                tracing::info!(%group, received_bytes, kept_bytes, "stored a snapshot");
                SnapshotEvent::Installed(meta.mark)
            }
            Err(error) => {
                tracing::warn!(%group, %error, "a snapshot could not be installed");
                SnapshotEvent::Failed { position: meta.mark.position }
            }
        }
    }

    /// Gives up the snapshot at `position`, if it is the one that is arriving.
    pub(super) fn discard(&mut self, stores: &Stores, group: GroupId, position: Position) {
        if self.by_group.get(&group).is_some_and(|(incoming, _)| incoming.meta().mark.position == position) {
            self.abandon(stores, group);
        }
    }

    fn push(
        &mut self,
        stores: &Stores,
        group: GroupId,
        meta: SnapshotMeta,
        (offset, piece): (u64, &[u8]),
    ) -> Result<u64, ReceiveError> {
        if offset == 0 {
            self.abandon(stores, group);
            self.by_group.insert(group, (Incoming::new(meta.clone(), COMMIT_BYTES), stores.successor(group)?));
        }
        let known = self.by_group.get_mut(&group).filter(|(incoming, _)| *incoming.meta() == meta);
        let (incoming, successor) = known.ok_or(ReceiveError::Gap)?;
        incoming.push(stores.pair(successor), offset, piece)
    }

    fn finish(&mut self, stores: &mut Stores, group: GroupId, meta: &SnapshotMeta) -> Result<Received, ReceiveError> {
        let (incoming, successor) = self.by_group.remove(&group).ok_or(ReceiveError::Gap)?;
        let is_offered = incoming.meta() == meta;
        match if is_offered { incoming.finish(stores.pair(&successor)) } else { Err(ReceiveError::Gap) } {
            Ok(received) => Ok(stores.replace(successor).map(|()| received)?),
            Err(error) => {
                stores.abandon(successor);
                Err(error)
            }
        }
    }

    fn abandon(&mut self, stores: &Stores, group: GroupId) {
        if let Some((_, successor)) = self.by_group.remove(&group) {
            stores.abandon(successor);
        }
    }
}

/// How much of a snapshot is committed at once.
pub(super) const COMMIT_BYTES: u64 = 4 << 20;
