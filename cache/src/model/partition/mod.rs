//! Which group holds which slots, and the logged steps that move them.
//!
//! One database is sharded. Each of its keys belongs to one of 16,384 hash slots, and a [`SlotMap`] assigns each slot to
//! a group. The other databases are always in group 0. Operators set a goal, and the cluster approaches it by moving one
//! [`Span`] at a time from a source group to a target group.
//!
//! A move is a sequence of [`Layout`]s. Each is written to the log of one group, after the one before it has committed.
//! The keys are copied while the source still serves them, and the rest is those that changed meanwhile. During garbage
//! collection, the source deletes its copies.
//!
//! ```text
//! group 0   Planned                                                        ┌─▶ Settled
//! target       └─▶ Importing ◀── copy ─┐       ┌─ the rest ─▶ Acquired     │
//! source                               └─ Released               └─▶ GC ───┘
//! ```
//! 1. A group serves the slots that the last layout in its own log gives it. The source releases them before the target
//!    acquires them, so a slot never has two groups.
//! 2. Every layout after `Planned` follows from the one before, and a group ignores old ones. A step can therefore be
//!    retried, by any member and at any time.
//! 3. The source keeps its keys until `Acquired`. An interrupted copy restarts.
//!
//! `keyspace/transfer.rs` copies keys, `durable/steps.rs` applies the steps, and `leader/transfer/` proposes them.

mod layout;
mod map;
mod routing;
mod step;

pub use layout::{Layout, Ownership, Phase};
pub(crate) use map::{GROUP_LIMIT, SlotSet};
pub use map::{SlotMap, Span};
pub use routing::Routing;
pub use step::{Chunk, Export, Import, Step, StepResult};
