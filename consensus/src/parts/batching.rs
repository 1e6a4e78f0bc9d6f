//! Decides when a busy leader may delay a message to one peer, so that it can share a frame with the next one.
//!
//! An entry normally costs three frames for each peer: the append, its acknowledgement and the commit index. While
//! entries follow each other closely, two things can wait for up to [`Config::batch_delay`]:
//!
//! - A commit index without entries. The next append carries it.
//! - The entries for a spare peer, which is one that the last commit did not need. If the other peers are late, its
//!   batch completes the next quorum. It is then no longer spare, and the late ones are.
//!
//! ```text
//!              `batch_after` consecutive commits were soon followed by entries
//! immediate ─────────────────────────────────────────────────────────────────▶ batching
//!    ▲─────── a commit is not, the peer waits for one, or an append is large ─────┘
//! ```
//! 1. Nothing waits for longer than the delay. To the protocol, that is like a slower link.
//! 2. A single write is never delayed, and neither is a peer whose own clients write or read.
//! 3. If committed entries did not fit into a peer's last append, the next one does not wait.

use triune_storage::Index;
use triune_transport::Nanos;

use crate::Config;

/// An append of this size gains nothing from a delay, because its bytes cost far more than its frame.
const LARGE_APPEND_BYTES: usize = 256 << 10;

/// The current indexes of the leader's log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogEnds {
    pub(crate) last: Index,
    pub(crate) commit: Index,
    /// The index of the newest configuration.
    pub(crate) config: Index,
}

/// What a leader could send to a peer now.
#[derive(Clone, Copy, Debug)]
pub(super) enum Unsent {
    Entries,
    Commit,
}

/// The state of batching for one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batching {
    /// The leader's log at the previous step.
    seen: LogEnds,
    /// When the commit index first rose after the newest entry was appended.
    committed_at: Option<Nanos>,
    /// The number of consecutive commits that were followed by entries within the delay.
    streak: u32,
    /// Whether the last commit came before the peer's acknowledgement.
    is_spare: bool,
    /// Whether the last append ended before the commit index. It is not compared with the end of the log, because
    /// Zab's observers get only committed entries.
    is_behind: bool,
    /// When the wait for the next frame ends. `None` if nothing waits.
    deadline: Option<Nanos>,
}

impl Batching {
    /// Stops batching until a new streak is long enough.
    pub(crate) const fn interrupt(&mut self) {
        self.streak = 0;
    }

    /// When the leader must step again to send the delayed messages.
    pub(crate) const fn deadline(&self) -> Option<Nanos> {
        self.deadline
    }

    /// Records new entries and commits. `matched` is what the peer has acknowledged.
    pub(super) fn observe(&mut self, ends: LogEnds, matched: Index, now: Nanos, cfg: &Config) {
        if self.committed_at.is_some_and(|at| now.since(at) >= cfg.batch_delay) {
            self.committed_at = None;
            self.interrupt();
        }
        if ends.last > self.seen.last && self.committed_at.is_some() {
            self.committed_at = None;
            self.streak = self.streak.saturating_add(1);
        }
        if ends.commit > self.seen.commit {
            self.committed_at.get_or_insert(now);
            self.is_spare = matched < ends.commit;
        }
        self.seen = ends;
    }

    /// Records an append that ends at `last`.
    pub(super) fn on_append(&mut self, last: Index, bytes: usize) {
        self.is_behind = last < self.seen.commit;
        if bytes >= LARGE_APPEND_BYTES {
            self.interrupt();
        }
    }

    /// Returns whether what is `unsent` waits, and sets or clears the deadline.
    pub(super) fn hold(&mut self, unsent: Option<Unsent>, now: Nanos, cfg: &Config) -> bool {
        let may_wait = match unsent {
            // A peer that is behind is always spare. With one window for each delay, it might never catch up.
            Some(Unsent::Entries) => self.is_spare && !self.is_behind,
            Some(Unsent::Commit) => true,
            None => false,
        };
        let deadline = self.deadline.unwrap_or(now.after(cfg.batch_delay));
        let waits = may_wait && self.streak >= cfg.batch_after && now < deadline;
        self.deadline = waits.then_some(deadline);
        waits
    }
}
