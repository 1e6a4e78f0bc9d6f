//! Why a restore or the archive prevents a member from starting.

use triune_storage::DiskError;

use crate::error::Fatal;

/// A failed check at startup. Except after `Disk`, the operator must act before the member can start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(
        "this data directory is a standby's, or its restore did not finish. Start a standby with --standby, or run \
         `triune recover --force-new-cluster` if its bucket is lost. Otherwise run `triune restore` again"
    )]
    RestoreUnfinished,
    #[error(
        "this data directory has the data groups of {share}; start it with the --name and --initial-cluster that \
         `triune restore` was given, or empty it and restore it again"
    )]
    RestoredForOtherMember { share: String },
    #[error(
        "this data directory was restored from a backup, so it can only form a new cluster. Stop the old cluster and \
         use --initial-cluster, or empty the directory and start without --standby to join the running cluster"
    )]
    RestoredCannotJoin,
    #[error("cannot use --archive: {0}")]
    BucketUnusable(String),
    #[error("{}", Fatal::Fenced)]
    Fenced,
}
