//! Share groups (KIP-932): consumers take single records under a lock, and a record that fails moves to a dead-letter
//! topic (KIP-1191).
//!
//! ```text
//!               ┌── release, or the lock ends ──┐
//!               ▼                               │
//! appended ─▶ available ────── acquire ─────▶ locked ─ accept ──────────────────────────▶ done
//!               │                               ├─ reject, or release of the last delivery ─▶ done, and a dead letter
//!               └─ marker, aborted, gone ─▶ done └─ the last lock ends ─▶ exhausted ─────────▶ done, and a dead letter
//! ```
//! The state is part of the [`Queue`](crate::Queue). A group's members and settings are in the shard of its name, and
//! its progress in a partition is in the shard of that partition.
//!
//! 1. The state depends only on the [`Op`]s and their log times. Locks end by log time, so no timer is needed.
//! 2. A record has at most one lock that has not ended, and only its holder can acknowledge the record.
//! 3. With a dead-letter topic, a failed record becomes done in the entry that appends its letter, and in no other.
//! 4. Applying reads no records. The proposer reads them, and logs what it has found.
//! 5. Every member gets every partition of its topics, so membership has no effect on records.
//!
//! To serve a consumer, the embedder asks [`Queue::share_outlook`](crate::Queue::share_outlook), which changes nothing.
//! It logs the [`Claim`]s that result, and sends the records that [`Op::Acquire`] has locked. It logs acknowledgements
//! as [`Op::Settle`], and repeats that with [copies](crate::Queue::share_copies) until no [`Rest`] is left.

mod members;
mod offer;
mod op;
mod settings;
mod settle;
mod state;
#[cfg(test)]
mod tests;
mod window;

pub use members::are_valid_ids;
pub use offer::{Copies, CopyPlan, Offer, OfferPlan, Outlook, Poll};
pub use op::{
    Ack, Acquire, Claim, Configure, Heartbeat, Holder, Op, Partition, Piece, Query, Reset, Rest, Settle, Settlement,
    ShareReply, Start, Verdict,
};
pub use settings::{GroupSetting, GroupSettings, Rules};
pub(crate) use state::Shares;
