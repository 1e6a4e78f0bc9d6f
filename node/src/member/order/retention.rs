//! Bounds the log that several groups keep for lagging followers.
//!
//! Each replica bounds its own entries. But all groups share the log's segments, which are freed in order, so one old
//! entry of an idle group would hold everything that the busy groups write after it. Entries therefore also age with the
//! bytes that all groups together apply.

use std::collections::BTreeMap;

use triune_consensus::{Entry, Index};
use triune_transport::GroupId;

#[derive(Debug)]
pub(super) struct Retention {
    step_bytes: u64,
    /// Since the last step.
    applied_bytes: u64,
    /// How far each group's state was durable at the last steps, oldest first, and how far it is now.
    durable: BTreeMap<GroupId, [Index; STEPS]>,
}

impl Retention {
    pub(super) const fn new(keep_bytes: u64) -> Self {
        let keep_bytes = if keep_bytes == 0 { KEEP_BYTES_DEFAULT } else { keep_bytes };
        Self { step_bytes: keep_bytes / STEPS as u64, applied_bytes: 0, durable: BTreeMap::new() }
    }

    pub(super) fn on_durable(&mut self, group: GroupId, upto: Index) {
        let [.., newest] = self.durable.entry(group).or_default();
        *newest = upto;
    }

    /// The receiver needs the entries after its snapshot, so their age starts again.
    pub(super) fn on_snapshot_read(&mut self, group: GroupId) {
        let [older @ .., _] = self.durable.entry(group).or_default();
        older.fill(Index::ZERO);
    }

    /// Calls `release` for the groups whose entries have become too old.
    pub(super) fn on_applied(&mut self, entries: &[Entry], mut release: impl FnMut(GroupId, Index)) {
        self.applied_bytes += entries.iter().map(|entry| entry.payload_bytes() as u64).sum::<u64>();
        if self.applied_bytes < self.step_bytes {
            return;
        }
        self.applied_bytes = 0;
        for (group, indexes) in &mut self.durable {
            release(*group, indexes[0]);
            indexes.copy_within(1.., 0);
        }
    }
}

const STEPS: usize = 8;
/// For a replica that bounds only the number of its entries.
const KEEP_BYTES_DEFAULT: u64 = 512 << 20;
