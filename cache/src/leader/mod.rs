//! What each group's leader serves outside the log, and how other members reach it.
//!
//! The leader relays pub/sub, schedules scripts and drives slot migration. A command on keys only looks up its group's
//! leader here, and then goes through the log to `store/`.
//!
//! | directory | contents |
//! |---|---|
//! | `local/` | one group's state for one term: subscriptions, queued scripts and forwarded requests |
//! | `router/` | routing to each group's leader: a call on this member, or a link to another |
//! | `transfer/` | the start of a term, its planned end, and slot migration |
//!
//! Each directory uses only those above it. `api/server/` drives them all.

pub(crate) mod local;
pub(crate) mod router;
pub(crate) mod transfer;
