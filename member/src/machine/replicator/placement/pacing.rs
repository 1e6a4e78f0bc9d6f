//! Throttles the snapshots of data groups to the configured rate.
//!
//! The replicator passes each read of such a snapshot to `delay`, and calls `release` at the end of each turn.
//!
//! A replica has a limit of its own, but that is fixed at its start and differs between members.

use std::collections::BTreeMap;

use triune_consensus::SnapshotOp;
use triune_transport::{GroupId, Nanos};

/// The snapshots of data groups that this member sends.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    copies: BTreeMap<GroupId, Copying>,
}

#[derive(Debug, Default)]
struct Copying {
    /// The time at which the bytes read so far are within the rate. The next read waits until then.
    next_read_at: Nanos,
    /// The reads that wait. Each receiver has at most one.
    delayed: Vec<SnapshotOp>,
}

impl Pacing {
    pub(crate) fn delay(&mut self, group: GroupId, read: SnapshotOp) {
        self.copies.entry(group).or_default().delayed.push(read);
    }

    pub(crate) fn forget(&mut self, group: GroupId) {
        self.copies.remove(&group);
    }

    pub(crate) fn next_deadline(&self) -> Option<Nanos> {
        self.copies.values().filter(|copy| !copy.delayed.is_empty()).map(|copy| copy.next_read_at).min()
    }

    /// Passes on the reads that are due.
    pub(crate) fn release(&mut self, now: Nanos, bytes_per_s: u64, mut read: impl FnMut(GroupId, SnapshotOp)) {
        for (group, copy) in self.copies.iter_mut().filter(|(_, copy)| copy.next_read_at <= now) {
            for op in copy.delayed.drain(..) {
                if let SnapshotOp::Read { len_max, .. } = op {
                    let cost = Nanos(len_max as u64 * 1_000_000_000 / bytes_per_s.max(1));
                    let earliest = Nanos(now.0.saturating_sub(BURST.0));
                    copy.next_read_at = copy.next_read_at.max(earliest).after(cost);
                }
                read(*group, op);
            }
        }
    }
}

/// The unused time that a copy may make up for, because timers fire late.
const BURST: Nanos = Nanos::from_millis(50);
