//! The timestamps of a call's stages, as observed by this member.
//!
//! ```text
//! call ─ waiting ─▶ sent_at ─┬─ syncing: this member's log ─┬─▶ committed_at ─ applying ─▶ reply
//!                            └─ replicating: the others ────┘
//! ```
//! The core records the time of its current turn, and reads no clock for this. No decision depends on a timeline.

use triune_transport::Nanos;

/// The points that a call has passed, on this member's monotonic clock. It is empty if the call has passed none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    /// When a write first went to the leader of its last term, or a read last requested its index.
    pub sent_at: Option<Nanos>,
    /// When this member learnt that the write is committed, or which index the read must see.
    pub committed_at: Option<Nanos>,
    /// How long this member's log took to write and sync the entry, until the commit at most. Of several entries that
    /// are committed together, each has the time of the slowest.
    pub sync: Nanos,
}

impl Timeline {
    /// Returns the timeline of a read that needs no quorum.
    pub(crate) const fn local(now: Nanos) -> Self {
        Self { sent_at: Some(now), committed_at: Some(now), sync: Nanos::ZERO }
    }
}
