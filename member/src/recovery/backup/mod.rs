//! Backups: one file with the rows of all stores in all groups.
//!
//! [`Backups`] takes one from a running member, and [`BackupFile`] restores it into the data directories of a new
//! cluster. The crate's README has an example, and `member/docs/backup-format.md` describes the bytes.
//!
//! ```text
//! linearizable read ─ freeze ─ flush and view each group ─ release ─ measure ─ header, groups, checksum
//! ```
//! 1. A backup has every write that was acknowledged before it began.
//! 2. Each group is in the state after one of its entries, but the groups are not from one instant. A store whose state
//!    in one group refers to another needs a [`BackupGuard`](crate::store::BackupGuard). One group needs no freeze.
//! 3. The member makes no copy, and its store thread never waits for a backup.
//! 4. No row is imported before the file's checksum has been verified.
//! 5. Memory use depends on the largest row, not on the size of the file.
//!
//! | files | responsibility |
//! |---|---|
//! | `file`, `checksum` | the format, and the restore |
//! | `writer`, `pause`, `views` | taking the views, and encoding them |
//! | `parts`, `source` | fetching data groups from their voters |
//! | `io`, `shell`, `simulated` | the I/O of those two rows, in a running member and in a simulator |

mod checksum;
mod error;
mod file;
mod io;
mod part_file;
mod parts;
mod pause;
mod shell;
#[cfg(feature = "testing")]
pub(crate) mod simulated;
mod source;
#[cfg(test)]
mod tests;
mod views;
mod writer;

pub use self::checksum::{Checksum, ReadSeek, TRAILER_BYTES, Verifier};
pub use self::error::{BackupError, FileError};
pub use self::file::{BackupFile, Header, Importer, Row};
pub use self::part_file::PartFile;
pub use self::shell::Backups;
pub(crate) use self::shell::SERVICE;
pub use self::writer::{Backup, Chunk, Freshness};
