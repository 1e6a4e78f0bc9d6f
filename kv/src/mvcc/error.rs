//! One error enum per operation. The rejection of a logged operation is the same on every member.

use triune_storage::StoreError;

use super::op::Revision;

/// An invalid client request. It must not be proposed, and a retry does not help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// etcd: `etcdserver: key is not provided`.
    #[error("key is not provided")]
    EmptyKey,
    /// A step of a transaction is empty. etcd: `etcdserver: key not found`.
    #[error("a step of the transaction is empty")]
    KeyNotFound,
    /// A value was given with `ignore_value`. etcd: `etcdserver: value is provided`.
    #[error("value is provided together with ignore_value")]
    ValueProvided,
    /// A lease was given with `ignore_lease`. etcd: `etcdserver: lease is provided`.
    #[error("lease is provided together with ignore_lease")]
    LeaseProvided,
    /// etcd: `etcdserver: too many operations in txn request`.
    #[error("too many operations in the transaction, at most {max}")]
    TooManyOps {
        /// The limit of this level.
        max: usize,
    },
    /// etcd: `etcdserver: duplicate key given in txn request`.
    #[error("a key is written twice, or written and deleted, in one branch of the transaction")]
    DuplicateKey,
    /// etcd: `etcdserver: invalid sort option`.
    #[error("invalid sort option")]
    InvalidSortOption,
}

/// Why a revision cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum RangeError {
    /// The revision is below the compaction; read a later one.
    /// etcd: `etcdserver: mvcc: required revision has been compacted`.
    #[error("the revision has been compacted; the oldest available revision is {compacted}")]
    Compacted {
        /// The oldest revision that can be read.
        compacted: Revision,
    },
    /// The revision does not exist yet. etcd: `etcdserver: mvcc: required revision is a future revision`.
    #[error("the revision is in the future; the current revision is {current}")]
    FutureRev { current: Revision },
    /// The underlying store failed. Stop.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Why a put was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PutError {
    /// etcd: `etcdserver: requested lease not found`.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// `ignore_value` or `ignore_lease` on a key that does not exist. etcd: `etcdserver: key not found`.
    #[error("key not found")]
    KeyNotFound,
}

/// Why a transaction was rejected. It had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum TxnError {
    /// As [`PutError::LeaseNotFound`].
    #[error("requested lease not found")]
    LeaseNotFound,
    /// As [`PutError::KeyNotFound`].
    #[error("key not found")]
    KeyNotFound,
    /// As [`RangeError::Compacted`].
    #[error("the revision has been compacted; the oldest available revision is {compacted}")]
    Compacted {
        /// The oldest revision that can be read.
        compacted: Revision,
    },
    /// As [`RangeError::FutureRev`].
    #[error("the revision is in the future; the current revision is {current}")]
    FutureRev { current: Revision },
}

/// Why a compaction was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum CompactError {
    /// The history is already compacted this far. etcd: `etcdserver: mvcc: required revision has been compacted`.
    #[error("already compacted at {compacted}")]
    Compacted { compacted: Revision },
    /// etcd: `etcdserver: mvcc: required revision is a future revision`.
    #[error("the revision is in the future; the current revision is {current}")]
    FutureRev { current: Revision },
}

/// Why a lease was not granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseGrantError {
    /// The id is 0; choose one first. etcd: `etcdserver: requested lease not found`.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// etcd: `etcdserver: lease already exists`.
    #[error("lease already exists")]
    LeaseExists,
    /// etcd: `etcdserver: too large lease TTL`.
    #[error("the lease TTL exceeds the limit of {max} s")]
    LeaseTtlTooLarge {
        /// The limit.
        max: i64,
    },
}

/// Why a lease was not revoked or checkpointed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum LeaseRevokeError {
    /// etcd: `etcdserver: requested lease not found`.
    #[error("requested lease not found")]
    LeaseNotFound,
}

/// The error type of operations that are never rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoRejection {}

/// Why an operation of the log had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError<E: std::error::Error + 'static> {
    /// Every member rejects it in the same way. Respond to the client and continue with the log.
    #[error(transparent)]
    Rejected(E),
    /// The underlying store failed on this member. Stop; recover by opening again.
    #[error(transparent)]
    Store(StoreError),
}

impl<E: std::error::Error + 'static> From<StoreError> for ApplyError<E> {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

/// Why a store could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum OpenError {
    /// The underlying store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store was written by a newer release. Upgrade.
    #[error("mvcc: unsupported format version {found} (newest supported: {known}); use a newer release")]
    Newer { found: u32, known: u32 },
    /// A row is corrupt. Discard this disk ID and rejoin as a replacement member.
    #[error("mvcc: cannot decode a row of table {table}")]
    Corrupt { table: u8 },
}
