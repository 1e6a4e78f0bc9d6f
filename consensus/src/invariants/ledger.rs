//! The history of a simulated cluster: what it has written, committed and applied so far, and who led.
//!
//! The [`super::Observer`] records the first observation of each fact here, and checks that no replica contradicts it
//! later.

use std::collections::BTreeMap;

use triune_storage::{Epoch, Index, Position};
use triune_transport::NodeId;

/// The protocol-independent history of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// For each committed index, from 1: the entry's epoch, and that of the leader that committed it.
    pub(super) committed: Vec<(Epoch, Epoch)>,
    /// For each applied index, from 1: a hash of the entry.
    pub(super) applied: Vec<u64>,
    /// Every entry ever written: a hash of its content, and the epoch before it.
    pub(super) entries: BTreeMap<Position, (u64, Epoch)>,
    pub(super) leaders: BTreeMap<Epoch, NodeId>,
}

impl Ledger {
    /// The leader of `epoch`, if it had one.
    pub(super) fn leader_of(&self, epoch: Epoch) -> Option<NodeId> {
        self.leaders.get(&epoch).copied()
    }

    /// The number of later epochs that had a leader.
    #[cfg(feature = "zab")]
    pub(super) fn leaders_after(&self, epoch: Epoch) -> usize {
        self.leaders.range(epoch.next()..).count()
    }

    /// The epoch of the entry committed at `index`.
    pub(super) fn committed_epoch(&self, index: Index) -> Option<Epoch> {
        self.committed_at(index).map(|(epoch, _)| epoch)
    }

    /// The epoch of the leader that committed the entry at `position`, if one has.
    #[cfg(feature = "zab")]
    pub(super) fn committer_of(&self, position: Position) -> Option<Epoch> {
        self.committed_at(position.index).filter(|(epoch, _)| *epoch == position.epoch).map(|(_, by)| by)
    }

    /// The highest committed index.
    #[cfg(feature = "zab")]
    pub(super) fn committed_max(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    fn committed_at(&self, index: Index) -> Option<(Epoch, Epoch)> {
        let at = usize::try_from(index.0).ok()?.checked_sub(1)?;
        self.committed.get(at).copied()
    }
}
