//! Errors, with advice for the caller.

use triune_transport::NodeId;

use super::{Outcome, Role, WireError};

/// What to do about an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// Retry now with the same id.
    Retry,
    /// Retry later with the same id.
    Wait,
    /// Retrying will not help.
    DoNotRetry,
}

/// Why a request to commit has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum CommitError {
    /// The participant list is empty. Do not retry.
    #[error("the transaction has no participants")]
    Empty,
    /// A participant is listed twice. Merge its work into one branch.
    #[error("participant {node} is listed twice")]
    Duplicate { node: NodeId },
    /// More participants than [`Limits::participants_max`](crate::commit::Limits). Split the transaction.
    #[error("{count} participants exceed the limit of {count_max}")]
    TooManyParticipants {
        count: usize,
        /// The limit.
        count_max: usize,
    },
    /// Fewer participants than the protocol needs. Use another protocol.
    #[error("this protocol needs at least {count_min} participants; found {count}")]
    TooFewParticipants { count: usize, count_min: usize },
    /// More bytes than [`Limits::request_bytes_max`](crate::commit::Limits). Split the transaction.
    #[error("a request of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLarge {
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// [`Limits::transactions_max`](crate::commit::Limits) is reached. Nothing was started; wait and retry.
    #[error("the limit of {count_max} concurrent transactions is reached; retry later")]
    Busy {
        /// The limit.
        count_max: usize,
    },
    /// This coordinator cannot have issued the id: it names another node, or a future incarnation of this one. Send the
    /// request to the id's own coordinator.
    #[error("the transaction belongs to another coordinator")]
    Foreign,
    /// The id was already used for different work. Do not retry; the first request remains valid.
    #[error("the id was used for another request")]
    Conflict,
    /// The id is below the low-water mark, so its outcome is no longer stored here. Query a participant.
    #[error("the outcome is no longer stored on this node")]
    Forgotten,
    /// The machine stopped after a failed write. Wait for it to recover, then retry with the same id.
    #[error("storage failed; the outcome is not known")]
    Stopped,
}

impl CommitError {
    /// Returns whether and when to retry.
    pub const fn advice(&self) -> Advice {
        match self {
            Self::Busy { .. } | Self::Stopped => Advice::Wait,
            _ => Advice::DoNotRetry,
        }
    }
}

/// Why a transaction cannot be resolved or forgotten manually.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ResolveError {
    /// The transaction is unknown here. Check the other sites.
    #[error("unknown transaction")]
    Unknown,
    /// The transaction is already decided, and the decision is final.
    #[error("already decided: {outcome:?}")]
    Decided { outcome: Outcome },
    /// The transaction may still be decided normally. Wait.
    #[error("the transaction is not in doubt")]
    NotInDoubt,
    /// This role does not accept manual decisions. Resolve the transaction at the participants.
    #[error("this role cannot resolve transactions")]
    NotHere,
}

impl ResolveError {
    /// Returns whether and when to retry.
    pub const fn advice(&self) -> Advice {
        match self {
            Self::NotInDoubt => Advice::Wait,
            Self::Unknown | Self::Decided { .. } | Self::NotHere => Advice::DoNotRetry,
        }
    }
}

/// Why a machine cannot be rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum RecoverError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(#[from] ConfigError),
    /// This protocol has no such role.
    #[error("this protocol does not have the role {role:?}")]
    Role { role: Role },
    /// A record is corrupt or belongs to another role. Restore the log before starting.
    #[error("record {index} of the log: {source}")]
    Record {
        /// The record's position, from 0.
        index: usize,
        /// The decoding error.
        source: WireError,
    },
    /// The records are inconsistent. Restore the log before starting.
    #[error("log record {index} is inconsistent with earlier records")]
    Contradiction {
        /// The record's position, from 0.
        index: usize,
    },
}

/// Why a [`Config`](crate::commit::Config) is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ConfigError {
    /// Node id 0 is reserved.
    #[error("node id must not be 0")]
    NodeZero,
    /// A limit or duration of 0 would prevent progress.
    #[error("{field} must be at least 1")]
    Zero { field: &'static str },
    /// A value exceeds the limits of the formats.
    #[error("{field} must be at most {max}")]
    TooLarge { field: &'static str, max: usize },
    /// A value is smaller than another setting requires.
    #[error("{field} must be at least {min}")]
    TooSmall { field: &'static str, min: usize },
    /// The number of acceptors must be odd. An even number tolerates no additional failure.
    #[error("the acceptors must be distinct and odd in number; found {count}")]
    Acceptors { count: usize },
}
