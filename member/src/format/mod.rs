//! What a member writes to its log, its state files and its snapshots. `docs/internals/formats.md` describes the bytes.

pub(crate) mod command;
pub mod mark;
pub mod restore;
pub mod shared;
pub mod snapshot;
pub mod transfer;
