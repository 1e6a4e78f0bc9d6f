//! What the atomic commit protocols share: the trait, its types, the durability gate and the codec.
//!
//! **A protocol** is an enum of its roles' machines that implements [`Protocol`]: `two_phase::TwoPhase`, and likewise
//! `three_phase`, `e3pc` and `paxos_commit`. One driver, one simulator and one model checker run every protocol through
//! that trait alone.
//!
//! ```text
//!  client ── Input::Commit ─▶ ┌─────────────┐ Effect::Send ─▶ machines of other roles, here or at other nodes
//!         ◀─ Effect::Reply ── │  a machine  │ Effect::Persist ─▶ its log ── Input::Persisted(n)
//!                             │ of one role │ Effect::Resource ─▶ its resource ── Input::Resource(answer)
//!  time   ── Input::Timeout ▶ └─────────────┘ Effect::Event ─▶ the operator
//! ```
//!
//! **To add a protocol** to this crate:
//! 1. Write a module with one file per role, each starting with its state table. Add a `Msg` that implements [`Wire`],
//!    and an enum of the roles that implements [`Protocol`].
//! 2. Build the participant on `Cohort` and the coordinator on `Ledger`. They keep one small state and one timer per
//!    [`TxnId`], and write the log through a `Journal`, which numbers writes and says when a checkpoint is due.
//! 3. Set `after` to the journal's [`IoSeq`] on every effect that must wait for a write.
//! 4. Count retries in attempts (`Config::vote_attempts`), not in elapsed time. Future behaviour must depend only on
//!    what [`Protocol::digest`] hashes.
//! 5. Make `step` total. A late, duplicate, misdirected or invalid message changes nothing or emits
//!    [`Event::Misbehaved`], and never affects another transaction.
//!
//! An [`Address`] identifies a site, which is one state machine, by node and role. One node may run several roles.
//! Messages between them still go through `Send`.

#![cfg_attr(
    not(all(feature = "two-phase", feature = "three-phase", feature = "e3pc", feature = "paxos-commit")),
    allow(dead_code, unused_imports, reason = "each protocol uses a part of what they share")
)]

mod address;
mod base;
pub(crate) mod codec;
pub(crate) mod cohort;
mod config;
mod digest;
mod error;
mod frame;
mod gate;
mod journal;
pub(crate) mod ledger;
mod marks;
mod protocol;
mod timers;
mod transaction;
mod types;

#[cfg(feature = "mutants")]
mod mutants;

pub use address::{Address, LowWaterMark, Role, TxnId};
pub use base::Base;
pub(crate) use base::OWN_KINDS;
pub use codec::{Wire, WireError};
pub use config::{Config, Heuristic, Limits, PaxosOptions, Presumption, TwoPhaseOptions};
pub use digest::Digest;
pub use error::{Advice, CommitError, ConfigError, RecoverError, ResolveError};
pub use frame::Frame;
pub use gate::Gate;
pub use journal::Recovered;
pub(crate) use journal::{Journal, Urgency};
pub(crate) use marks::LowWaterMarks;
#[cfg(feature = "mutants")]
pub use mutants::Mutant;
pub use protocol::Protocol;
pub(crate) use timers::Timers;
pub use transaction::{Branch, Outcome, Redo, Request, Vote};
pub use triune_storage::IoSeq;
pub use types::{Effect, Effects, Event, Input, LogWrite, Phase, ResourceOp, ResourceResponse, TxnView, View};
