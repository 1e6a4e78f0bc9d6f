//! What a member writes to its log, its state files and its snapshots. `member/docs/formats.md` describes the bytes.
//!
//! `command` is the content of a log entry. `applied_state` records how far a group's other rows are applied. `shared`
//! is the layout of the state file that all groups but 0 share. `snapshot` encodes all rows of a group, `transfer`
//! sends that to a lagging member, and `restore` turns a backup into the first state of a new cluster.
//!
//! `time`, `cut` and `rewind` define what entries and applied states record about time, the archive and recoveries.

pub mod applied_state;
pub(crate) mod command;
pub mod cut;
pub mod restore;
pub(crate) mod rewind;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports it"))]
pub(crate) mod shared;
pub mod snapshot;
pub(crate) mod time;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports it"))]
pub(crate) mod transfer;
