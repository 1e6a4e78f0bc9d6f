//! What each group's leader serves outside the log, and how other members reach it.
//!
//! The leader holds the memory databases under a lease, relays pub/sub, schedules scripts and drives slot migration.
//! A durable command only looks up its group's leader here, and then goes through the log to `store/`.
//!
//! | directory | contents |
//! |---|---|
//! | `owner/` | one group's state for one term: values, key locks, subscriptions and queued scripts |
//! | `router/` | routing to each group's owner: a call on this member, or a link to another |
//! | `transfer/` | values in transit from one owner to another |
//!
//! Each directory uses only those above it. `api/server/` drives them all.

pub(crate) mod owner;
pub(crate) mod router;
pub(crate) mod transfer;
