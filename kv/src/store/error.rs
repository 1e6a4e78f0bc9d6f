//! The errors with which the key-value store rejects a request.

use triune_member::api::RequestError;

use crate::mvcc;

/// The errors of all key-value operations, collected from `mvcc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum KvError {
    /// etcd: `etcdserver: key is not provided`.
    #[error("key is not provided")]
    EmptyKey,
    /// No such key, or an empty step of a transaction. etcd: `etcdserver: key not found`.
    #[error("key not found")]
    KeyNotFound,
    /// etcd: `etcdserver: value is provided`.
    #[error("value is provided together with ignore_value")]
    ValueProvided,
    /// etcd: `etcdserver: lease is provided`.
    #[error("lease is provided together with ignore_lease")]
    LeaseProvided,
    /// etcd: `etcdserver: too many operations in txn request`.
    #[error("too many operations in the transaction, at most {max}")]
    TooManyOps { max: usize },
    /// etcd: `etcdserver: duplicate key given in txn request`.
    #[error("a key is written twice, or written and deleted, in one branch of the transaction")]
    DuplicateKey,
    /// etcd: `etcdserver: invalid sort option`.
    #[error("invalid sort option")]
    InvalidSortOption,
    /// etcd: `etcdserver: mvcc: required revision has been compacted`.
    #[error("the revision has been compacted; the oldest available revision is {compacted}")]
    Compacted { compacted: mvcc::Revision },
    /// etcd: `etcdserver: mvcc: required revision is a future revision`.
    #[error("the revision is in the future; the current revision is {current}")]
    FutureRev { current: mvcc::Revision },
    /// etcd: `etcdserver: requested lease not found`.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// etcd: `etcdserver: lease already exists`.
    #[error("lease already exists")]
    LeaseExists,
    /// etcd: `etcdserver: too large lease TTL`.
    #[error("the lease's time to live exceeds {max} s")]
    LeaseTtlTooLarge { max: i64 },
    /// Unlike after the other errors, the write is applied. Do not retry it; read the pairs at an earlier revision.
    #[error("the write was applied, but its previous key-value pairs are too large to return")]
    DeletedPairsTooLarge,
    /// An error of the store that has no variant here.
    #[error("invalid request")]
    Unnamed,
}

impl From<KvError> for RequestError {
    fn from(error: KvError) -> Self {
        Self::own(error)
    }
}

impl From<mvcc::RequestError> for KvError {
    fn from(e: mvcc::RequestError) -> Self {
        match e {
            mvcc::RequestError::EmptyKey => Self::EmptyKey,
            mvcc::RequestError::ValueProvided => Self::ValueProvided,
            mvcc::RequestError::LeaseProvided => Self::LeaseProvided,
            mvcc::RequestError::TooManyOps { max } => Self::TooManyOps { max },
            mvcc::RequestError::DuplicateKey => Self::DuplicateKey,
            mvcc::RequestError::InvalidSortOption => Self::InvalidSortOption,
            mvcc::RequestError::KeyNotFound => Self::KeyNotFound,
        }
    }
}

impl From<mvcc::NoRejection> for KvError {
    fn from(never: mvcc::NoRejection) -> Self {
        match never {}
    }
}

impl From<mvcc::PutError> for KvError {
    fn from(e: mvcc::PutError) -> Self {
        match e {
            mvcc::PutError::LeaseNotFound => Self::LeaseNotFound,
            mvcc::PutError::KeyNotFound => Self::KeyNotFound,
        }
    }
}

impl From<mvcc::TxnError> for KvError {
    fn from(e: mvcc::TxnError) -> Self {
        match e {
            mvcc::TxnError::LeaseNotFound => Self::LeaseNotFound,
            mvcc::TxnError::KeyNotFound => Self::KeyNotFound,
            mvcc::TxnError::Compacted { compacted } => Self::Compacted { compacted },
            mvcc::TxnError::FutureRev { current } => Self::FutureRev { current },
        }
    }
}

impl From<mvcc::CompactError> for KvError {
    fn from(e: mvcc::CompactError) -> Self {
        match e {
            mvcc::CompactError::Compacted { compacted } => Self::Compacted { compacted },
            mvcc::CompactError::FutureRev { current } => Self::FutureRev { current },
        }
    }
}

impl From<mvcc::LeaseGrantError> for KvError {
    fn from(e: mvcc::LeaseGrantError) -> Self {
        match e {
            mvcc::LeaseGrantError::LeaseNotFound => Self::LeaseNotFound,
            mvcc::LeaseGrantError::LeaseExists => Self::LeaseExists,
            mvcc::LeaseGrantError::LeaseTtlTooLarge { max } => Self::LeaseTtlTooLarge { max },
        }
    }
}

impl From<mvcc::LeaseRevokeError> for KvError {
    fn from(e: mvcc::LeaseRevokeError) -> Self {
        match e {
            mvcc::LeaseRevokeError::LeaseNotFound => Self::LeaseNotFound,
        }
    }
}
