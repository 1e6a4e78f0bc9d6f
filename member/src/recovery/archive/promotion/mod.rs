//! How a standby takes over from the primary, the cluster that writes the archive.
//!
//! The command, the primary and the standby communicate only through the bucket. Each try is a numbered *attempt*:
//!
//! ```text
//! roll call ─ fence ─ catch up ─ decide ─┬─ `end` ──── the primary stops, the standby starts ─ first write
//!               └─ failure ─┴──────┘     └─ `aborted` ─ the primary resumes, the standby follows again
//! ```
//! 1. An attempt has at most one decision, and the next attempt begins only after an abort. So there is one `end`.
//! 2. The primary logs the [fence](crate::format::cut::Fence), and lifts it only when it has read `aborted`. No timeout does.
//! 3. A switchover proposes only a cut in which each group has the fence of its attempt. If that is decided, the fence
//!    is never lifted, so the cut has every acknowledged write.
//! 4. A standby serves only after `end`, which names the disks of the new cluster. So there is one successor.
//!
//! These need only that a listing or a read shows every upload that has returned. The roll call and the catch-up are for
//! availability: they show that the standby can serve, while the attempt can still be aborted.

mod command;
mod decision;
mod quorum;
mod records;
#[cfg(test)]
mod tests;

pub use command::{Promotion, PromotionError, PromotionIo, PromotionMode, PromotionStep};
pub use decision::Proposer;
pub use records::{End, StandbyRecord};
pub(crate) use records::{PrimaryRecord, Target};
