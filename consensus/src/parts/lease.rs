//! Decides the length of the lease that a leader requests from its followers.
//!
//! A follower keeps a promise even after a crash hint (see `failover`), so every promise delays the election that
//! follows a crash. A leader therefore asks only for a lease that is used, and for little more than it takes to renew
//! it. Each heartbeat names the length:
//!
//! | the lease is needed | renewed every | length, by default |
//! |--|--|--|
//! | not at all | | 0 |
//! | for all reads, with [`ReadMode::Lease`] | heartbeat interval | 250 ms and a round trip |
//! | briefly, after an [`Input::Lease`](crate::Input::Lease) or a `LeaseRead` | third of that interval | 83 ms and a round trip |
//!
//! Safety does not depend on this file. A lease is computed from what the followers have granted (see `reads`).

use triune_transport::Nanos;

use super::Progress;
use crate::{Config, LEASE_RENEWED_FOR, ReadMode};

/// The number of rounds in a heartbeat interval while a brief lease is needed.
const BRIEF_ROUNDS: u64 = 3;

/// The lease that the application has requested from one leader with [`Input::Lease`](crate::Input::Lease).
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseDemand {
    /// A brief lease is renewed until this time.
    brief_until: Nanos,
}

impl LeaseDemand {
    /// Records a request. Returns whether the heartbeats so far have requested less, so that a round is due
    /// immediately.
    pub(crate) fn add(&mut self, now: Nanos, cfg: &Config) -> bool {
        let before = self.renewal_interval(now, cfg);
        self.brief_until = now.after(LEASE_RENEWED_FOR);
        self.renewal_interval(now, cfg) != before
    }

    /// Whether a brief lease is still being renewed.
    pub(crate) fn needs_brief(&self, now: Nanos) -> bool {
        now < self.brief_until
    }

    /// When the heartbeat after this one is due.
    pub(crate) fn next_heartbeat(&self, now: Nanos, cfg: &Config) -> Nanos {
        now.after(self.renewal_interval(now, cfg).unwrap_or(cfg.heartbeat))
    }

    /// The promise that a heartbeat requests from `peer`. It outlasts the loss of one round, even on a slow link.
    pub(crate) fn length(&self, peer: &Progress, now: Nanos, cfg: &Config) -> Nanos {
        let length = |interval: Nanos| Nanos(interval.0 / 2 * 5).after(peer.round_trip);
        self.renewal_interval(now, cfg).map_or(Nanos::ZERO, length)
    }

    /// The time between two rounds that renew the lease. `None` if no lease is needed.
    fn renewal_interval(&self, now: Nanos, cfg: &Config) -> Option<Nanos> {
        if cfg.read == ReadMode::Lease {
            return Some(cfg.heartbeat);
        }
        self.needs_brief(now).then_some(Nanos(cfg.heartbeat.0 / BRIEF_ROUNDS))
    }
}
