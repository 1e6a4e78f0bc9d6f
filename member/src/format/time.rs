//! Log time and the wall-clock time, as values. `machine/replicator/clock/` explains how the members agree on them.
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

/// Converts this member's monotonic time into the cluster's [`Time`], for as long as that clock can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterClock {
    /// The log time when the monotonic clock showed 0.
    pub(crate) origin_ms: i64,
    pub(crate) wall_offset_ms: i64,
    /// The log time when this was made. A clock that was set back shows it until it has caught up.
    pub(crate) floor_ms: u64,
    /// The monotonic time at which the cluster's time becomes unknown, unless the member renews this.
    pub(crate) until: Nanos,
    /// Whether the clock stays at its floor, as on a read-only member.
    pub(crate) is_stopped: bool,
}

impl ClusterClock {
    pub(crate) const fn stopped_at(Time { log_ms, wall_offset_ms }: Time) -> Self {
        Self { origin_ms: 0, wall_offset_ms, floor_ms: log_ms, until: Nanos::MAX, is_stopped: true }
    }

    /// Returns the time at which the monotonic clock shows `now`, or `None` if that clock may have jumped.
    pub fn at(self, now: Nanos) -> Option<Time> {
        (now < self.until).then(|| self.extrapolate(now))
    }

    /// Like [`Self::at`], but trusts the monotonic clock.
    pub(crate) fn extrapolate(self, now: Nanos) -> Time {
        let running_ms = if self.is_stopped { 0 } else { now.as_millis().saturating_add_signed(self.origin_ms) };
        Time { log_ms: running_ms.max(self.floor_ms), wall_offset_ms: self.wall_offset_ms }
    }

    /// The time when this was made.
    pub(crate) const fn last_known(self) -> Time {
        Time { log_ms: self.floor_ms, wall_offset_ms: self.wall_offset_ms }
    }
}

/// A member's report of its clocks to one peer.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Report {
    /// The sender's monotonic clock.
    #[prost(uint64, tag = "1")]
    pub(crate) sent_at_ns: u64,
    /// `None` until the sender has had a report from the receiver on this link.
    #[prost(message, optional, tag = "2")]
    pub(crate) echo: Option<Echo>,
    /// The sender's system clock, as Unix time in ms.
    #[prost(uint64, tag = "3")]
    pub(crate) wall_ms: u64,
    /// Log time by the sender's monotonic clock, or `None` if it has not known the time since its start.
    #[prost(uint64, optional, tag = "4")]
    pub(crate) log_ms: Option<u64>,
    /// See [`Time::wall_offset_ms`].
    #[prost(sint64, tag = "5")]
    pub(crate) wall_offset_ms: i64,
    /// Whether the sender knows the time. If not, `log_ms` is only a vote.
    #[prost(bool, tag = "6")]
    pub(crate) is_known: bool,
    /// Whether the receiver must report immediately.
    #[prost(bool, tag = "7")]
    pub(crate) wants_reply: bool,
    /// A log time that a majority has reached.
    #[prost(uint64, tag = "8")]
    pub(crate) reached_ms: u64,
}

/// Identifies the last [`Report`] that a member has received from a peer.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Echo {
    /// That report's [`Report::sent_at_ns`].
    #[prost(uint64, tag = "1")]
    pub(crate) sent_at_ns: u64,
    /// The time since it arrived.
    #[prost(uint64, tag = "2")]
    pub(crate) held_ns: u64,
}
