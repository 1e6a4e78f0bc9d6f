//! Holds other durable writes back after a round of scripts has lost against them, so that its next attempt succeeds.
//!
//! ```text
//! open ─ a commit of scripts fails ─▶ closed ─ one succeeds, or the time is up ─▶ open
//! ```
//! Only the leader's gate has an effect, and only on progress: each commit checks what its scripts have read. A script
//! that never ends never fails, so it cannot close the gate.

use triune_member::api::CommandId;
use triune_transport::Nanos;

use super::{CacheReply, Op};
use crate::End;

#[derive(Debug, Default)]
pub(super) struct Gate {
    pub(super) opens_at: Option<Nanos>,
    /// Bounded by the group's limit on preparations.
    pub(super) held: Vec<(CommandId, Op)>,
    /// Set while a commit of scripts is applied.
    hold_ms: Option<u64>,
}

impl Gate {
    pub(super) fn applying(&mut self, op: &Op) {
        self.hold_ms =
            if let Op::Batch(batch) = op { batch.speculation.as_ref().and_then(|basis| basis.hold_ms) } else { None };
    }

    pub(super) fn applied(&mut self, now: Nanos, answer: &CacheReply) {
        match (self.hold_ms.take(), answer) {
            // A second failure does not extend the wait.
            (Some(hold_ms), CacheReply::Replies(replies)) if replies.end == End::WatchFailed => {
                self.opens_at.get_or_insert(now.after(Nanos::from_millis(hold_ms.min(HOLD_MS_MAX))));
            }
            (Some(_), _) => self.opens_at = self.opens_at.and(Some(now)),
            (None, _) => {}
        }
    }
}

/// Well below the time after which a write is given up.
const HOLD_MS_MAX: u64 = 2_000;
