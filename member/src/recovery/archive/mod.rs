//! Continuous archiving and point-in-time recovery: the logs of all groups in a bucket, from which the cluster can be
//! restored to any second.
//!
//! Once a second, the leader of group 0 takes a [cut](crate::format::cut). The leaders upload the entries since the last cut,
//! and a [`Manifest`] then lists them. From time to time a leader also uploads a base snapshot of its group. A restore
//! imports the base snapshots that a manifest names, and applies the entries up to its cut.
//!
//! ```text
//! current/NUMBER-WALL_MS-cluster-ID              which cluster is the current one                    succession.rs
//! cluster-ID/cuts/HOUR/LOG_MS-WALL_MS-SINCE_MS   a manifest; its key shows what can be restored      manifest.rs
//!            entries/HOUR/LOG_MS-JOB-N           entries of some groups, about 8 MiB at most         entries.rs
//!            bases/LOG_MS-GROUP-JOB/N            a part of a snapshot                                base.rs
//!            running                             when a former cluster last ran                      succession.rs
//!            probe                               shows that a member can write                       objects.rs
//!            start                               the oldest cut that is kept                         prune.rs
//!            attempts/, end, standbys/, ...      the change to another cluster                       promotion/
//! ```
//! 1. A manifest is uploaded after everything that it names. Other objects without a manifest are never read.
//! 2. Entries, base snapshots and manifests are written once, each under a new key. No upload is conditional.
//! 3. Committed entries are the same on all members, so objects of different leaders may overlap.
//! 4. A gap, in which a group's entries were lost, is never bridged. The group starts again from a new base snapshot.
//! 5. Each object has a checksum, and a restore compares each group's digest at each cut.
//!
//! Entries are archived instead of rows, because any leader can continue them: replicas end their chunks at different
//! offsets. This module has no timers and makes no calls to a member. `recovery/archiver/` runs it.
//!
//! Sources: base snapshots at any time with a log (FoundationDB's backups), a timeline for each cluster and a bounded
//! queue (PostgreSQL, pgBackRest), objects that never change (Litestream).

mod base;
mod catalog;
mod chain;
mod entries;
mod error;
mod manifest;
mod objects;
mod parallel;
mod promotion;
mod prune;
mod restorer;
mod spool;
mod succession;
#[cfg(test)]
mod tests;

pub use base::{BaseRequest, check_base, put_base};
pub use catalog::{Catalog, Span, Timeline};
pub use chain::{Chain, ChainSettings, remaining};
pub use entries::put_entries;
pub use error::{ArchiveError, WallTime};
pub use manifest::{Base, CutKey, EntriesObject, EntryRange, Gap, GroupManifest, Manifest};
pub use objects::{Archive, Codec, Upload};
pub use promotion::{
    End, Promotion, PromotionError, PromotionIo, PromotionMode, PromotionStep, Proposer, StandbyRecord,
};
pub(crate) use promotion::{PrimaryRecord, Target};
pub use prune::prune;
pub(crate) use prune::prune_former;
pub use restorer::{OpenRows, Progress, Restorer};
pub(crate) use spool::Spool;
pub use succession::{ClusterRole, Succession};
