//! Disaster recovery: backups, point-in-time recovery, standby clusters, and forced recovery after a lost majority.
//!
//! | module | responsibility |
//! |---|---|
//! | [`archive`] | the format of the log archive in a bucket, and its replay |
//! | `archiver` | the tasks that write the archive while a member runs |
//! | [`backup`] | takes a backup of all stores from a running member, and reads it |
//! | `directory` | recognizes the data directory of an earlier build |
//! | [`restore`] | fills an empty data directory from a backup or an archive |
//! | [`standby`] | follows an archive until it is promoted |
//! | [`forced`] | turns a surviving member into a new cluster |
//!
//! Two steps run inside the member's core: it takes the archive's [cuts](crate::format::cut), and makes revisions and offsets
//! [jump](crate::store::Jump) after a recovery.

pub mod archive;
pub(crate) mod archiver;
pub mod backup;
mod directory;
pub mod forced;
pub mod restore;
pub mod standby;
mod start_error;

pub use self::archiver::{ARCHIVE_GAP, ARCHIVE_MISSING, ArchiveSettings, ArchiveStatus};
pub use self::directory::check_format;
pub(crate) use self::start_error::StartError;
