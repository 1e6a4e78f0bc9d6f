//! Delays other writes after a commit of Lua scripts has failed because of them, so that its next attempt succeeds.
//!
//! ```text
//! open ─ a commit of scripts fails ─▶ closed ─ one succeeds, or the time is up ─▶ open
//! ```
//! Scripts run at the leader on copies of keys, and their *commit* is the log entry with their writes. It fails if a
//! key that they have read has changed. While the gate is closed, `leader.rs` proposes nothing that could change one.
//! The store calls `applying` before each operation, and `applied` after it.
//!
//! Only the leader's gate has an effect, and only on progress: each commit checks what its scripts have read. A script
//! that never ends never fails, so it cannot close the gate.

use triune_member::api::CommandId;
use triune_transport::Nanos;

use super::{CacheReply, Op};
use crate::End;

#[derive(Debug, Default)]
pub(super) struct Gate {
    /// Set while the gate is closed.
    pub(super) opens_at: Option<Nanos>,
    /// The operations that wait for the gate to open. The member limits how many a leader may hold back.
    pub(super) waiting: Vec<(CommandId, Op)>,
    /// While a commit of scripts is applied: how long to close the gate if it fails.
    close_ms: Option<u64>,
}

impl Gate {
    /// Notes the operation that the store begins to apply.
    pub(super) fn applying(&mut self, op: &Op) {
        self.close_ms = match op {
            Op::Batch(batch) => batch.speculation.as_ref().and_then(|speculation| speculation.delay_writes_ms),
            _ => None,
        };
    }

    /// Closes or opens the gate, if the operation that has finished was a commit of scripts.
    pub(super) fn applied(&mut self, now: Nanos, answer: &CacheReply) {
        let Some(close_ms) = self.close_ms.take() else { return };
        let has_failed = matches!(answer, CacheReply::Replies(replies) if replies.end == End::WatchFailed);
        if has_failed {
            // A second failure does not extend the wait.
            self.opens_at.get_or_insert(now.after(Nanos::from_millis(close_ms.min(CLOSED_MS_MAX))));
        } else if self.opens_at.is_some() {
            // The leader's next tick opens the gate and proposes what has waited.
            self.opens_at = Some(now);
        }
    }
}

/// The longest time that the gate stays closed. It is well below the time after which a write is given up.
const CLOSED_MS_MAX: u64 = 2_000;
