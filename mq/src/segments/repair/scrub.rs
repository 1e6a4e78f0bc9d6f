//! The scrub reads every chunk periodically, so that corruption is found while the other replicas still have the
//! records. It reads the device, because an intact copy in the page cache would hide that.
//!
//! A pass covers the stores of all groups in order. The `Repairer` advances it by one slice in each tick.

use std::ops::Bound::{Excluded, Unbounded};

use triune_storage::{Direction, StoreError};
use triune_transport::Nanos;

use super::{AnySegmentStore, GroupStores, RepairStats};
use crate::segments::files::Source;

#[derive(Debug)]
pub(super) struct Scrub {
    /// The time from the start of one pass to the next. `None` turns the scrub off.
    interval: Option<Nanos>,
    next_pass_at: Nanos,
    /// The group and the last key that the running pass has read. `None` between two passes.
    cursor: Option<(u32, Vec<u8>)>,
}

impl Scrub {
    pub(super) const fn new(interval: Option<Nanos>) -> Self {
        Self { interval, next_pass_at: Nanos::ZERO, cursor: None }
    }

    /// Reads one slice. Corruption is reported like that which any other read finds.
    pub(super) fn step(&mut self, now: Nanos, stores: &GroupStores<'_>, stats: &mut RepairStats) {
        let is_pass_due = self.cursor.is_none() && self.next_pass_at <= now;
        if is_pass_due && let Some(interval) = self.interval {
            self.next_pass_at = now.after(interval);
            self.cursor = Some((0, Vec::new()));
        }
        let Some((first, mut last_key)) = self.cursor.take() else { return };
        // This member no longer has a replica of the group, so the pass continues at the start of the next one.
        if !stores.contains_key(&first) {
            last_key.clear();
        }
        let mut budget = SLICE_BYTES;
        for (&group, store) in stores.range(first..) {
            if let Err(error) = read_slice(store, &mut last_key, &mut budget, stats) {
                tracing::error!(group, %error, "failed to scrub the queue's index; restart this member to check its files");
            } else if budget == 0 {
                self.cursor = Some((group, last_key));
                return;
            }
            last_key.clear();
        }
        stats.scrubs += 1;
    }
}

/// Verifies the chunks after `last_key` until the budget is 0 or the store ends.
fn read_slice(
    store: &AnySegmentStore,
    last_key: &mut Vec<u8>,
    budget: &mut u64,
    stats: &mut RepairStats,
) -> Result<(), StoreError> {
    let after = last_key.clone();
    let mut reader = store.files.reader();
    store.locations()?.scan_locations((Excluded(&after), Unbounded), Direction::Forward, &mut |key, id, location| {
        match reader.read_unchecked(id, location, Source::Device) {
            Ok((_, true)) => {}
            Ok((_, false)) => store.files.report_corruption(key),
            Err(error) => {
                tracing::error!(%error, "failed to open a segment file; restart this member to check its files")
            }
        }
        key.clone_into(last_key);
        stats.scrubbed_bytes += location.len;
        *budget = budget.saturating_sub(location.len.max(CHUNK_COST_BYTES_MIN));
        Ok(*budget > 0)
    })
}

/// What one step reads. With five ticks a second, a terabyte takes about two days.
const SLICE_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 1 << 20 };
/// The least that a chunk costs. Each is a request to the device, for which the next flush may have to wait.
const CHUNK_COST_BYTES_MIN: u64 = if cfg!(test) { 4 << 10 } else { 32 << 10 };
