//! What a member writes to its log, its state files and its snapshots. `docs/internals/formats.md` describes the bytes.

pub(crate) mod command;
pub mod mark;
pub mod restore;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports it"))]
pub(crate) mod shared;
pub mod snapshot;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports it"))]
pub(crate) mod transfer;
