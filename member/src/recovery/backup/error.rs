//! Why a backup cannot be taken, or cannot be read.

use std::{fmt, io};

use triune_storage::StoreError;

use crate::error::{RequestError, StateError};
use crate::format::snapshot;
use crate::handle::error::{Error, ErrorKind};

/// Why a member cannot take a backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A call to the member has failed, for example without a quorum. Retry, or use another member.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A data group has no leader, or the voter that sends it has failed. A retry chooses again.
    #[error("{0}")]
    DataGroup(String),
    /// Half of the disk's free space is gone since the views were taken. Free space, or read the backup faster.
    #[error("cannot back up this member: its disk is filling up")]
    DiskFillingUp,
    /// The member cannot get or read its views, for this reason. Retry later, or use another member.
    #[error("cannot back up this member: {0}")]
    Failed(String),
}

/// Why a file cannot be read or imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum FileError {
    /// The file or the connection failed. Remove the cause and retry.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The rows cannot be read or written. Use another disk.
    #[error(transparent)]
    State(#[from] StateError),
    /// Check the file's name.
    #[error("the file is not a Triune backup")]
    Unrecognized,
    /// The file has a format from before the oldest that this build reads.
    #[error(
        "the backup was written by an earlier build of Triune, in a format that this program cannot read; it was not \
         changed. `triune restore` converts a backup that was taken with 0.4.0"
    )]
    Older,
    /// This program cannot restore the file, for this reason.
    #[error("{0}")]
    Unsupported(String),
    /// Copy the file again, or use another backup.
    #[error("the file is incomplete: it has {found} of {expected} bytes")]
    Incomplete { found: u64, expected: u64 },
    /// Use another backup.
    #[error("the file is corrupt: {0}")]
    Corrupt(&'static str),
}

pub(super) fn failed(reason: impl fmt::Display) -> BackupError {
    BackupError::Failed(reason.to_string())
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        let kind = match &error {
            BackupError::Request(RequestError::Stopped) => ErrorKind::Stopped,
            BackupError::Request(RequestError::Exhausted(_)) | BackupError::DiskFillingUp => ErrorKind::Exhausted,
            // A backup changes no data, so even a timeout has a known outcome.
            _ => ErrorKind::Unavailable,
        };
        Self::new(kind, error)
    }
}

impl From<StoreError> for FileError {
    fn from(error: StoreError) -> Self {
        Self::State(error.into())
    }
}

impl From<prost::DecodeError> for FileError {
    fn from(_: prost::DecodeError) -> Self {
        Self::Corrupt("a record cannot be decoded")
    }
}

impl From<snapshot::ReadError> for FileError {
    fn from(error: snapshot::ReadError) -> Self {
        match error {
            snapshot::ReadError::Older(_) => Self::Older,
            snapshot::ReadError::UnknownTable(table) => Self::Unsupported(format!(
                "the backup has rows of a store that this program lacks (table {table}). Restore it with the \
                 application that has this store, or with a newer release"
            )),
            _ => Self::Unsupported(format!("{error}; a newer release may have written the file")),
        }
    }
}
