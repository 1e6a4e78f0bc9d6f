//! What a store implements to run on a member, and the messages that carry its types through it.
//!
//! ```text
//! write ─ admit ─▶ leader: prepare? ─▶ log ─▶ every member: apply, or compares_hold + check + execute ─▶ answer
//! read ── admit_query ─▶ read index? ─▶ this member: read ─▶ answer
//! ask ──▶ leader: read index ─▶ request ─▶ response
//! ```
//! The simplest way to write a store is [`PlainStore`], as in `examples/map.rs`. Any other store implements
//! [`Operation`] for what it logs, and [`Engine`] for its replicated state, as in `examples/counter.rs`.

pub mod conformance;
mod engine;
mod groups;
mod kept_replies;
pub(crate) mod list;
mod messages;
mod plain;
pub(crate) mod status;

pub use self::engine::{
    Branch, Context, Deferrable, Effect, Engine, Failure, FlushOutcome, FlushPriority, Job, Notice, Operation, Origin,
    Outcome, Properties, Setup, Space, Step, Weight,
};
pub use self::groups::{BackupGuard, Groups};
pub use self::kept_replies::KeptReplies;
pub(crate) use self::messages::id_of;
pub use self::messages::{Event, Input, LeaderReply, LeaderRequest, Op, Ops, Query, Reply};
pub use self::plain::{
    Draft, Plain, PlainOp, PlainQuery, PlainRejection, PlainReply, PlainRun, PlainStore, PlainWrites, RowError, Rows,
};
pub use crate::error::{OlderFormat, StateError, StoresMismatch};
pub use crate::format::command::{Body, CommandError, Payload, take_field};
pub use crate::format::rewind::{Jump, Rewound};
pub use crate::ids::Ticket;
pub use crate::random::Rng;
pub use crate::value::{Message, Value};
