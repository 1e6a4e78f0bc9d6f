//! Remembers which topics a consumer group was reading when a rewind removed its members.
//!
//! Many clients commit nothing for a partition until they get a record from it. With `auto.offset.reset=latest`, they
//! would skip what is produced between the rewind and their return. So OffsetFetch reports the first offset of such a
//! partition, if all its records are from after the rewind.
//!
//! A partition with older records gets no offset. The broker does not know the client's setting: the end of the gap
//! would make `earliest` lose those records, and the first offset would make `latest` process them all.
//!
//! Nothing is committed, because a consumer group that never commits would return to that offset at every restart.

use std::collections::BTreeSet;

use super::rows::{Key, Rows};
use crate::wire::messages;

messages! {
    /// The row of an interrupted consumer group.
    pub(super) struct Interruption {
        /// The topics that its members subscribed to.
        topics: BTreeSet<String>,
        /// The log time from which the next operation deletes this row. 0 until the first member is back.
        ends_ms: u64,
    }
}

impl Interruption {
    /// Records that the consumer group has a member. The first call sets the deadline for the others.
    pub(super) fn on_member_back(&mut self, rows: &mut Rows, group_id: &str, stamp_ms: u64) {
        if self.ends_ms == 0 {
            self.ends_ms = stamp_ms.saturating_add(REJOIN_MS);
            rows.put(group_id, Key::Interruption, &*self);
        }
    }

    pub(super) const fn has_ended(&self, stamp_ms: u64) -> bool {
        self.ends_ms != 0 && self.ends_ms <= stamp_ms
    }
}

/// Twice the default of `max.poll.interval.ms`, which bounds a rebalance.
pub(super) const REJOIN_MS: u64 = 600_000;
