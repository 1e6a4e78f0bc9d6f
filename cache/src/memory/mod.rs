//! The memory class: values that live only in the memory of each group's leader, which serves them under a lease.
//!
//! The *memory class* is the databases that `--cache-memory-databases` names. The other databases, the *durable class*,
//! are replicated through the log. A *group* is one replicated log with a share of the hash slots, and its leader is
//! the *owner* of the memory-class values in those slots.
//!
//! | folder | contents |
//! |---|---|
//! | `messages/` | the types that this folder and `api/` share, and those that travel between members |
//! | `owner/` | the values of one group for one term, with their key locks and rounds of scripts |
//! | `router/` | the way to each group's owner: a call on this member, or a link to another |
//! | `transfer/` | values on their way from one owner to another |
//!
//! Each folder uses only those above it. `api/server/` drives them all.

pub(crate) mod messages;
pub(crate) mod owner;
pub(crate) mod router;
pub(crate) mod transfer;
