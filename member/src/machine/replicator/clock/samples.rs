//! What the peers' last reports say about their clocks.
//!
//! A report echoes the last one that went the other way, as in NTP. So it was made within a known round trip, and the
//! peer's clock is known within that. A report that has waited during a pause has an old echo, and does not count.

use std::collections::BTreeMap;

use triune_transport::{Nanos, NodeId};

use super::ROUNDING_MS;
use crate::format::time::{Echo, Report, Time};

/// The last report of each connected peer.
#[derive(Debug)]
pub(super) struct Samples {
    by_peer: BTreeMap<NodeId, Sample>,
    /// How long a report counts after the one that it echoes was sent.
    pub(super) age_max: Nanos,
    /// The own monotonic clock may have jumped before this time, so earlier readings of it mean nothing.
    trusted_since: Nanos,
    /// The latest echo so far, also of a peer that has disconnected since.
    last_echo: Nanos,
}

/// A report, and when it arrived.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) report: Report,
    received_at: Nanos,
}

/// The range in which the origin of a clock is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    pub(super) earliest: i64,
    pub(super) latest: i64,
}

impl Samples {
    pub(super) const fn new(now: Nanos, age_max: Nanos) -> Self {
        Self { by_peer: BTreeMap::new(), age_max, trusted_since: now, last_echo: now }
    }

    pub(super) fn insert(&mut self, now: Nanos, peer: NodeId, mut report: Report) {
        // An echo from the future is from before a reboot of this machine.
        report.echo = report.echo.filter(|echo| echo.sent_at_ns <= now.0);
        self.last_echo = self.last_echo.max(Nanos(report.echo.map_or(0, |echo| echo.sent_at_ns)));
        self.by_peer.insert(peer, Sample { report, received_at: now });
    }

    pub(super) fn remove(&mut self, peer: NodeId) {
        self.by_peer.remove(&peer);
    }

    pub(super) const fn distrust_before(&mut self, now: Nanos) {
        self.trusted_since = now;
    }

    /// When the last report stops counting, unless another arrives.
    pub(super) const fn valid_until(&self) -> Nanos {
        self.last_echo.after(self.age_max)
    }

    /// The samples that count.
    pub(super) fn recent(&self, now: Nanos) -> impl Iterator<Item = (NodeId, &Sample)> + Clone {
        let is_recent = move |asked_at| asked_at >= self.trusted_since && now.since(asked_at) < self.age_max;
        let samples = self.by_peer.iter().map(|(peer, sample)| (*peer, sample));
        samples.filter(move |(_, sample)| sample.report.echo.is_some_and(|echo| is_recent(Nanos(echo.sent_at_ns))))
    }

    pub(super) fn echo_for(&self, now: Nanos, peer: NodeId) -> Option<Echo> {
        let sample = self.by_peer.get(&peer)?;
        Some(Echo { sent_at_ns: sample.report.sent_at_ns, held_ns: now.since(sample.received_at).0 })
    }
}

impl Sample {
    /// The origin of the peer's log time, or `None` if it has not had one since its start.
    pub(super) fn log_origin(&self) -> Option<Bounds> {
        let shown = origin(self.report.log_ms?, self.received_at);
        let round_trip_ms = self.round_trip().as_millis().cast_signed();
        Some(Bounds { earliest: shown - ROUNDING_MS, latest: shown + round_trip_ms + 2 * ROUNDING_MS })
    }

    /// Like [`Self::log_origin`], but `None` if the peer doubts its clock.
    pub(super) fn known_log_origin(&self) -> Option<Bounds> {
        self.log_origin().filter(|_| self.report.is_known)
    }

    pub(super) fn wall_origin(&self) -> i64 {
        origin(self.report.wall_ms, self.received_at)
    }

    /// False if the report took so long that its system clock may look as if it were behind.
    pub(super) fn is_prompt(&self) -> bool {
        self.round_trip() <= DELAY_MAX
    }

    fn round_trip(&self) -> Nanos {
        let Echo { sent_at_ns, held_ns } = self.report.echo.unwrap_or_default();
        self.received_at.since(Nanos(sent_at_ns)).since(Nanos(held_ns))
    }
}

impl Bounds {
    pub(super) const fn exact(origin: i64) -> Self {
        Self { earliest: origin, latest: origin }
    }

    pub(super) fn nearest(self, origin: i64) -> i64 {
        origin.clamp(self.earliest, self.latest)
    }
}

/// The origin of a clock that showed `shown_ms` at the monotonic time `at`.
pub(super) fn origin(shown_ms: u64, at: Nanos) -> i64 {
    shown_ms.min(Time::MS_MAX.cast_unsigned()).cast_signed() - at.as_millis().cast_signed()
}

const DELAY_MAX: Nanos = Nanos::from_millis(500);
