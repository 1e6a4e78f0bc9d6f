//! The randomized election timer, which is the core's only use of randomness.
//!
//! Each timeout is chosen independently, which breaks ties. A replica with a low [`Config::priority`] waits longer, by
//! at most the width of the timeout range. Priority does not affect votes.

use triune_transport::Nanos;

use crate::Config;

/// When to campaign, unless a leader makes contact first.
#[derive(Clone, Debug)]
pub(crate) struct ElectionTimer {
    /// The state of the random generator.
    rng: u64,
    /// The deadline.
    at: Nanos,
}

impl ElectionTimer {
    /// Creates an expired timer, seeded from the group, the node and the boot.
    pub(crate) fn new(cfg: &Config) -> Self {
        Self { rng: cfg.boot ^ cfg.node.0.rotate_left(32) ^ u64::from(cfg.group.0), at: Nanos::ZERO }
    }

    pub(crate) const fn at(&self) -> Nanos {
        self.at
    }

    pub(crate) const fn set(&mut self, at: Nanos) {
        self.at = at;
    }

    /// Draws the next timeout.
    pub(crate) fn restart(&mut self, now: Nanos, cfg: &Config) {
        let span = cfg.election_max.since(cfg.election_min).0;
        let extra = self.random() % span.max(1);
        self.at = now.after(cfg.election_min).after(Nanos(extra)).after(cfg.priority_delay());
    }

    /// Skips the minimum timeout, which has already passed, and leaves only the random part.
    #[cfg(feature = "raft")]
    pub(crate) fn skip_min_timeout(&mut self, now: Nanos, cfg: &Config) {
        self.restart(now, cfg);
        self.at = Nanos(self.at.0 - cfg.election_min.0);
    }

    /// The next number of the generator (splitmix64).
    fn random(&mut self) -> u64 {
        self.rng = self.rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.rng;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}
