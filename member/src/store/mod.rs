//! What a store implements to run on a member, and the messages that carry its types through it.
//!
//! ```text
//! write ─ admit ─▶ leader: prepare? ─▶ log ─▶ every member: apply, or compares_hold + check + execute ─▶ answer
//! read ── admit_query ─▶ read index? ─▶ this member: read ─▶ answer
//! ask ──▶ leader: read index ─▶ request ─▶ response
//! ```
//! The simplest way to write a store is [`PlainStore`], as in `examples/map.rs`. Any other store is three
//! implementations: [`Operation`] for what it logs, [`Engine`] for its replicated state, and [`LeaderState`] for what
//! only the leader holds. Most methods have defaults. `examples/counter.rs` is such a store.

pub mod conformance;
mod engine;
pub(crate) mod list;
mod messages;
mod plain;
pub(crate) mod status;

pub use self::engine::{
    BackupGuard, Branch, Context, Deferrable, Effect, Engine, Failure, FlushOutcome, FlushPriority, Groups, Job,
    LeaderReply, LeaderState, Notice, Operation, Origin, Outcome, RestoredGroup, Setup, Space, Step, Weight,
};
pub(crate) use self::messages::id_of;
pub use self::messages::{Event, Input, LeaderRequest, Op, Ops, Query, Reply};
pub use self::plain::{Plain, PlainOp, PlainReply, PlainStore, PlainWrite, RowError, Rows};
pub use crate::error::{GlobalGroups, OlderFormat, StateError, StoresMismatch};
pub use crate::format::command::{Body, CommandError, Payload, take_field};
pub use crate::format::rewind::{Jump, Rewound};
pub use crate::ids::Ticket;
pub use crate::random::Rng;
pub use crate::value::{Message, Value};
