//! Decides which peers a busy leader asks to confirm its reads.
//!
//! A round of reads needs the responses of a quorum only. While rounds end quickly, the leader sends the next one just
//! to the peers that have responded to the last. Such a round is thrifty (Moraru, Andersen and Kaminsky, EPaxos, 6.2).
//!
//! ```text
//!            `batch_after` consecutive rounds completed within `batch_delay`
//! all peers ───────────────────────────────────────────────────────────────▶ a quorum
//!     ▲───────────── a round has not, and is sent again to all ─────────────────┘
//! ```
//! 1. A peer that fails costs the reads one [`Config::batch_delay`].
//! 2. A thrifty round does not replace a heartbeat, so every peer still hears from its leader.
//!
//! Safety does not depend on this file. Only a quorum's responses confirm a read.

use triune_transport::Nanos;

use super::Progress;
use crate::Config;

/// The peers that a round of heartbeats goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    All,
    /// Those that have responded to this round or a later one.
    Responded(u64),
}

impl Audience {
    pub(crate) const fn includes(self, peer: &Progress) -> bool {
        match self {
            Self::All => true,
            Self::Responded(round) => peer.round >= round,
        }
    }
}

/// The latency of a leader's recent read rounds.
#[derive(Clone, Debug, Default)]
pub(super) struct Thrift {
    /// The number of consecutive rounds that were confirmed within the delay.
    streak: u32,
    /// The last round that was confirmed.
    confirmed: u64,
}

impl Thrift {
    /// Records that a quorum has responded to `round`, which took `duration`.
    pub(super) fn on_confirmed(&mut self, round: u64, duration: Nanos, cfg: &Config) {
        self.confirmed = round;
        self.streak = if duration < cfg.batch_delay { self.streak.saturating_add(1) } else { 0 };
    }

    /// The peers to ask, if no other round is in flight.
    pub(super) const fn audience(&self, cfg: &Config) -> Audience {
        let is_thrifty = cfg.batch_after > 0 && self.streak >= cfg.batch_after;
        if is_thrifty { Audience::Responded(self.confirmed) } else { Audience::All }
    }
}
