//! Why a standby stops.

use std::io;

use triune_storage::{DiskError, IdentityError, StoreError};

use crate::error::StateError;
use crate::recovery::archive::ArchiveError;

/// Why a standby cannot continue until the operator acts.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StandbyError {
    /// The archive under this prefix belongs to the cluster that this standby became.
    #[error(
        "a standby with this --initial-cluster was promoted already. To rejoin it, empty the data directory and start \
         without --standby. To follow it as a new standby, add /{0} to the URL"
    )]
    ClusterPromoted(String),
    /// The new cluster knows this member under another disk ID.
    #[error(
        "this standby was promoted already, without this data directory. To rejoin it, empty the directory and start \
         without --standby"
    )]
    MemberPromoted,
    /// The primary has another successor.
    #[error("another standby was promoted; to follow it, empty the data directory and start again")]
    OtherStandbyPromoted,
    /// Start the member under this name, or with another directory.
    #[error("the data directory belongs to member {0}: check --name and --data-dir")]
    OtherMember(String),
    /// The archive cannot be decrypted or applied. Transient errors are retried instead.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The identity file is unreadable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The disk failed or is full.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The state files cannot be opened.
    #[error(transparent)]
    State(#[from] StateError),
    /// The state files cannot be written or compacted.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The operating system supplied no random numbers.
    #[error(transparent)]
    Random(io::Error),
}

impl StandbyError {
    /// Returns the text of an error that a retry may cure, and fails with any other.
    pub(super) fn into_transient(self) -> Result<String, Self> {
        use ArchiveError::{Bucket, Corrupt, Diverged, Interrupted, Missing, Unavailable};
        match &self {
            Self::Archive(
                Bucket { .. } | Missing { .. } | Corrupt { .. } | Diverged { .. } | Unavailable(_) | Interrupted,
            ) => Ok(self.to_string()),
            _ => Err(self),
        }
    }

    /// See [`ArchiveError::bad_object_ms`].
    pub(super) fn bad_object_ms(&self) -> Option<u64> {
        if let Self::Archive(error) = self { error.bad_object_ms() } else { None }
    }
}
