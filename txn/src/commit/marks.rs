//! What a site knows of each coordinator's low-water mark. Transactions below it are finished and can be forgotten.
//!
//! Coordinators send their mark with their messages, which can arrive out of order, so participants, acceptors and
//! leaders keep only the highest.
//!
//! The participant of two-phase commit uses the same type for another bound: the end of the ids that it has reserved
//! for read-only votes.

use std::collections::BTreeMap;

use triune_transport::NodeId;

use super::{Digest, LowWaterMark, TxnId};

/// The highest low-water mark received from each coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LowWaterMarks(BTreeMap<NodeId, LowWaterMark>);

impl LowWaterMarks {
    /// Records a low-water mark; returns whether it is higher than what was known.
    pub(crate) fn raise(&mut self, coordinator: NodeId, mark: LowWaterMark) -> bool {
        let is_higher = mark > self.of(coordinator);
        if is_higher {
            self.0.insert(coordinator, mark);
        }
        is_higher
    }

    /// The highest low-water mark received from `coordinator`. If there is none, the result is below every id.
    pub(crate) fn of(&self, coordinator: NodeId) -> LowWaterMark {
        self.0.get(&coordinator).copied().unwrap_or_default()
    }

    /// Whether `txn` is below its coordinator's mark. Below a low-water mark, it is finished everywhere.
    pub(crate) fn covers(&self, txn: TxnId) -> bool {
        txn.position() < self.of(txn.coordinator)
    }

    /// Iterates over the marks by coordinator.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, LowWaterMark)> + '_ {
        self.0.iter().map(|(node, mark)| (*node, *mark))
    }

    /// Hashes the marks.
    pub(crate) fn digest(&self, to: &mut Digest<'_>) {
        to.unordered(self.iter(), |to, (node, mark)| {
            to.node(node);
            to.mark(mark);
        });
    }
}
