//! A keyspace that is driven by a replicated log.
//!
//! | directory | contents |
//! |---|---|
//! | `durable/` | the state machine: applies batches of commands, and saves and loads rows |
//! | `txn/` | the cache's part of a transaction over several stores or groups |
//! | `engine/` | `CacheStore`, which plugs both into `triune-member` |

pub(crate) mod durable;
mod engine;
pub(crate) mod txn;

pub use self::engine::KeyspaceSize;
pub use self::engine::{
    CacheDecisions, CacheReply, CacheStore, CurrentMaxMemory, Event, Finish, Finished, Forwarder, Input, Limits,
    LoanControl, Op, Query, Report, Stored, limits, rejection, rules_of,
};
pub(crate) use self::engine::{DatabaseSizes, ReplicaSizes};
