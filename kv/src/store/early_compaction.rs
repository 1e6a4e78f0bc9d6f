//! Keeps the history from filling the quota, while auto-compaction is on.
//!
//! Only live data then counts against the quota, so history never causes a rejection, however fast it grows. In return,
//! the leader compacts the older half of the history whenever that takes half of the quota, and the store is near it. So a
//! quarter of the quota always stays. `compactor` decides the regular compactions.

use triune_transport::Nanos;

use super::Op;
use crate::mvcc::{CompactOp, Revision, Store};

/// Decides when the leader compacts before the retention has passed.
#[derive(Debug)]
pub(super) struct EarlyCompaction {
    quota_bytes: u64,
    /// The revision of the last proposal, and when that counts as lost.
    proposed: Option<(Revision, Nanos)>,
}

impl EarlyCompaction {
    pub(super) const fn new(quota_bytes: u64) -> Self {
        Self { quota_bytes, proposed: None }
    }

    /// Returns when the next compaction is due, or `None` if the history fits.
    pub(super) fn due_at(&self, store: &Store) -> Option<Nanos> {
        let is_near_quota = store.approx_bytes() >= self.quota_bytes / 4 * 3;
        // However much the live data takes, a paged list or a watch needs its revision for a while.
        let is_worthwhile = store.history_bytes() >= self.quota_bytes / 2 && store.can_free_history();
        let pending = self.proposed.filter(|(revision, _)| *revision > store.compacted());
        (is_near_quota && is_worthwhile).then(|| pending.map_or(Nanos::ZERO, |(_, lost_at)| lost_at))
    }

    /// Returns the compaction to propose, if one is due.
    pub(super) fn tick(&mut self, now: Nanos, store: &Store) -> Option<Op> {
        if self.due_at(store).is_none_or(|due_at| now < due_at) {
            return None;
        }
        let revision = store.revision_that_frees(store.history_bytes() / 2);
        self.proposed = Some((revision, now.after(RETRY_INTERVAL)));
        tracing::info!(revision, "compacting the history early, because the store nears --etcd-quota");
        Some(Op::Compact(CompactOp { revision, physical: false }))
    }
}

const RETRY_INTERVAL: Nanos = Nanos::from_secs(1);
