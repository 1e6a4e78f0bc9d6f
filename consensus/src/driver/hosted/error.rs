//! Why a hosted replica did not open, did not complete a call, or stopped.

use triune_storage::{DiskError, IdentityError, LockError};
use triune_transport::NodeId;

use crate::driver::log::LogError;
use crate::replica::{RejectedError, ReplicaError};
use crate::{AdminError, ProposeError, ReadError};

/// Why a replica did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A setting is invalid. Correct it.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The directory is in use, or cannot be created.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// [`Start::Restart`](super::Start::Restart) found no replica.
    #[error("the directory has no replica; check the path, or join with a new node ID if the data is lost")]
    Empty,
    /// The directory of a new replica is not empty. Use [`Start::Restart`](super::Start::Restart).
    #[error("the directory already has a replica; bootstrap or join only at the first start")]
    Exists,
    /// The directory belongs to another node, group or protocol. Correct the path or the settings.
    #[error("the directory belongs to {found}, not to {expected}")]
    Mismatch {
        /// The owner that the directory records.
        found: String,
        /// The replica that tried to open it.
        expected: String,
    },
    /// Votes or acknowledged entries are lost. [Replace](crate::ConfigChange::Replace) the replica.
    #[error("{0}; replace this replica by one with a new node ID and an empty directory")]
    DataLost(&'static str),
    /// The snapshot fails its checksum. The votes are in the log, so the replica can keep its ID.
    #[error("the file `snapshot` is corrupt; move it aside, and the replica will get the state from a leader")]
    CorruptSnapshot,
    /// The file `identity` cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] triune_storage::OpenError),
    /// The protocol rejected the log, or the application rejected the snapshot.
    #[error(transparent)]
    Replica(ReplicaError),
    /// The disk failed or is full. Repair it, and retry.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A thread could not be spawned, or the application panicked while it restored the snapshot.
    #[error("cannot start the replica: {0}")]
    Thread(#[from] std::io::Error),
}

impl From<ReplicaError> for OpenError {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::Malformed => Self::CorruptSnapshot,
            error => Self::Replica(error),
        }
    }
}

/// Why a call failed. After any error except [`CallError::Unknown`], the state and the membership are not changed by
/// the call, now or later.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request was submitted, and may take effect, even later. Retry only if a duplicate is harmless.
    #[error("outcome unknown: the request may or may not take effect")]
    Unknown,
    /// This replica does not lead. Retry on the leader.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The command exceeds [`command_bytes_max`](super::HostedConfig::command_bytes_max). Do not retry.
    #[error("the command exceeds the limit of {bytes_max} bytes")]
    TooLarge {
        /// The configured limit.
        bytes_max: usize,
    },
    /// The command was rejected. The inner error says when to retry.
    #[error(transparent)]
    Rejected(RejectedError),
    /// The command was lost with its leader. Propose it again.
    #[error("the command was dropped in a leader change; retry it")]
    Lost,
    /// The read was rejected. Retry it.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The administrative request was rejected. The inner error says whether to retry.
    #[error(transparent)]
    Admin(AdminError),
    /// The timeout passed during a read, or before a write was submitted. Retry.
    #[error("timed out without effect: the replica has no leader, or is overloaded")]
    Unavailable,
    /// The replica has stopped. Use another one.
    #[error("the replica has stopped")]
    Stopped,
}

impl From<RejectedError> for CallError {
    fn from(error: RejectedError) -> Self {
        match error {
            RejectedError::Protocol(ProposeError::NotLeader { leader }) => Self::NotLeader { leader },
            RejectedError::Protocol(ProposeError::Stopped) => Self::Stopped,
            error => Self::Rejected(error),
        }
    }
}

impl From<AdminError> for CallError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::NotLeader { leader } => Self::NotLeader { leader },
            AdminError::Unknown => Self::Unknown,
            error => Self::Admin(error),
        }
    }
}

/// The failure that stopped a replica.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExitError {
    /// The log failed. Check the disk, and restart.
    #[error(transparent)]
    Log(LogError),
    /// A snapshot could not be written. Check the disk, and restart.
    #[error("cannot save a snapshot: {0}")]
    Snapshot(DiskError),
    /// The directory was emptied or restored from a copy, and will not open again.
    /// [Replace](crate::ConfigChange::Replace) the replica.
    #[error("the log lacks entries that it had acknowledged; replace this replica by one with a new node ID")]
    DataLost,
    /// The application or the replica panicked with this message. The directory is intact.
    #[error("the replica panicked: {0}")]
    Panicked(String),
}
