//! What a cluster has written, committed and applied so far, for the checks of [`super::Observer`].

use std::collections::BTreeMap;

use triune_storage::{Epoch, Index, Position};
use triune_transport::NodeId;

/// The protocol-independent history of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// What is committed, by index - 1: the entry's epoch, and that of the leader that committed it.
    pub(super) committed: Vec<(Epoch, Epoch)>,
    /// What was applied, by index - 1: a hash of the entry.
    pub(super) applied: Vec<u64>,
    /// Every entry ever written: a hash of its content, and the epoch before it.
    pub(super) entries: BTreeMap<Position, (u64, Epoch)>,
    pub(super) leaders: BTreeMap<Epoch, NodeId>,
}

impl Ledger {
    /// The leader of `epoch`, if it had one.
    pub fn leader_of(&self, epoch: Epoch) -> Option<NodeId> {
        self.leaders.get(&epoch).copied()
    }

    /// The number of later epochs that had a leader.
    pub fn leaders_after(&self, epoch: Epoch) -> usize {
        self.leaders.range(epoch.next()..).count()
    }

    /// The epoch of the entry committed at `index`.
    pub fn committed_epoch(&self, index: Index) -> Option<Epoch> {
        let at = usize::try_from(index.0).ok()?.checked_sub(1)?;
        self.committed.get(at).map(|(epoch, _)| *epoch)
    }

    /// Everything ≤ this is committed.
    pub fn committed_max(&self) -> Index {
        Index(self.committed.len() as u64)
    }
}
