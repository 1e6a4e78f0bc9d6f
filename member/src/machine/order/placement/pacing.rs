//! Holds back the reads of a data group's snapshots, so that each copy runs at the operator's pace.
//!
//! A replica has a limit of its own, but that is fixed at its start and differs between members.

use std::collections::BTreeMap;

use triune_consensus::SnapshotOp;
use triune_transport::{GroupId, Nanos};

#[derive(Debug, Default)]
pub(crate) struct Pacing(BTreeMap<GroupId, Copying>);

#[derive(Debug, Default)]
struct Copying {
    /// When the bytes read so far are within the rate.
    paid_at: Nanos,
    /// At most one for each receiver, which waits for it.
    held: Vec<SnapshotOp>,
}

impl Pacing {
    pub(crate) fn hold(&mut self, group: GroupId, read: SnapshotOp) {
        self.0.entry(group).or_default().held.push(read);
    }

    pub(crate) fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    pub(crate) fn next_deadline(&self) -> Option<Nanos> {
        self.0.values().filter(|copy| !copy.held.is_empty()).map(|copy| copy.paid_at).min()
    }

    /// Passes on the reads that are due.
    pub(crate) fn release(&mut self, now: Nanos, bytes_per_s: u64, mut read: impl FnMut(GroupId, SnapshotOp)) {
        for (group, copy) in self.0.iter_mut().filter(|(_, copy)| copy.paid_at <= now) {
            for op in copy.held.drain(..) {
                if let SnapshotOp::Read { len_max, .. } = op {
                    let cost = Nanos(len_max as u64 * 1_000_000_000 / bytes_per_s.max(1));
                    copy.paid_at = copy.paid_at.max(Nanos(now.0.saturating_sub(BURST.0))).after(cost);
                }
                read(*group, op);
            }
        }
    }
}

/// Timers fire late, and a copy may make up for that much.
const BURST: Nanos = Nanos::from_millis(50);
