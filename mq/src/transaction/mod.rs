//! Kafka transactions: one producer writes to several partitions and commits offsets, all or nothing (KIP-98).
//!
//! ```text
//!        Init                a participant is added              End
//! ─────────────▶ Empty ───────────────────────────────▶ Ongoing ─────▶ CompleteCommit or CompleteAbort
//!                  ▲                                     │   ▲  Expire               │
//!                  └──────────── Init aborts ────────────┘   └─ the next transaction ┘
//! ```
//!
//! 1. A transactional id has one current producer. Requests of any other change nothing.
//! 2. A batch or an offset is accepted only as part of an ongoing transaction, so each one gets a marker.
//! 3. The coordinator decides. The partitions and consumer groups learn the decision only through markers.
//! 4. With [`Op::v2`], each transaction has its own epoch, so a delayed request cannot enter the next one (KIP-890).
//!
//! The entry that decides also writes the markers of its own [group](crate::GroupLayout). It puts those for other
//! groups into the outbox. The next transaction queues behind them, so Kafka's states PrepareCommit and PrepareAbort
//! are not needed.
//!
//! These are not the cross-store transactions ([`Txn`](crate::Txn)), which take one entry and need no markers.

mod branches;
pub(crate) mod coordinator;
mod cross_group;
mod op;
pub(crate) mod participants;
mod state;
#[cfg(test)]
mod tests;
mod timers;

pub use crate::branch::Producer;
pub(crate) use coordinator::Coordinator;
pub(crate) use cross_group::RewindCause;
pub use op::{Action, Op, Query, Sender, TransactionReply};
pub(crate) use participants::LocalState;
pub(crate) use timers::Timers;
