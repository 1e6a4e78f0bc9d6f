//! Log time and the wall-clock time, as values. `machine/replicator/clock.rs` explains how the members agree on them.
//!
//! Log time measures elapsed time, and never steps. Deadlines use it. The wall-clock time is what a majority of the
//! members' system clocks shows.

use triune_transport::Nanos;

/// One moment on both clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time {
    /// Log time, which measures elapsed time. It is near the wall-clock time until that is stepped.
    pub log_ms: u64,
    /// The wall-clock time minus log time.
    pub wall_offset_ms: i64,
}

impl Time {
    /// Far beyond any real time, and small enough to be added and subtracted freely.
    pub(crate) const MS_MAX: i64 = 1 << 56;

    /// Returns the Unix time in ms.
    pub const fn wall_time_ms(self) -> u64 {
        self.log_ms.saturating_add_signed(self.wall_offset_ms)
    }
}

/// Converts this member's monotonic time into the cluster's [`Time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterClock {
    /// The log time when the monotonic clock showed 0.
    pub(crate) origin_ms: i64,
    pub(crate) wall_offset_ms: i64,
    /// Whether the clock stays at its origin, as on a read-only member.
    pub(crate) is_stopped: bool,
}

impl ClusterClock {
    /// Returns the time at which the monotonic clock shows `now`.
    pub const fn at(self, now: Nanos) -> Time {
        let elapsed_ms = if self.is_stopped { 0 } else { now.as_millis() };
        Time { log_ms: elapsed_ms.saturating_add_signed(self.origin_ms), wall_offset_ms: self.wall_offset_ms }
    }
}

/// A member's report of its clocks to its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    /// The sender's system clock, as Unix time in ms.
    pub(crate) wall_ms: u64,
    /// The cluster's time at the sender, or `None` while it does not know that.
    pub(crate) time: Option<Time>,
}
