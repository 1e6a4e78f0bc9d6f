//! The error of all typed clients. Its kind says whether a write has happened.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{AuthError, BoxError, RequestError, Veto};

/// Why a call of a typed client failed. Decide what to do by its [`kind`](Self::kind).
///
/// A call that fails has had no effect, unless the kind is [`ErrorKind::OutcomeUnknown`].
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    /// Shared, because all writes of a batch fail with the same error.
    cause: Arc<dyn std::error::Error + Send + Sync>,
}

/// What a failed call has done, and what the caller can do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No effect. There is no leader, or the member is overloaded. The client has retried until its timeout.
    Unavailable,
    /// No effect. A quota or a limit is reached. Retry when usage has dropped.
    Exhausted,
    /// No effect. This member has stopped or is stopping. Retry on another one.
    Stopped,
    /// No effect. The user is unknown, is disabled or lacks a permission.
    PermissionDenied,
    /// No effect. The request or the configuration is wrong, so a retry would fail too.
    Invalid,
    /// No effect. A condition does not hold, or a store has vetoed the write. The message says which.
    Conflict,
    /// No effect. A stored value is not of the expected type; the cause is a [`DecodeError`]. A stream continues.
    Decode,
    /// No effect. The loader that you gave to a cache has failed; the [cause](Error::downcast_ref) is its error.
    Load,
    /// The write has taken effect completely or not at all, and may still do so later. Retry only if applying it twice
    /// is harmless, or with an idempotency key.
    OutcomeUnknown,
}

impl Error {
    /// Creates an error from its cause, which can also be a message.
    pub fn new(kind: ErrorKind, cause: impl Into<BoxError>) -> Self {
        Self { kind, cause: cause.into().into() }
    }

    /// Creates the error for a call to a member that has stopped.
    pub fn stopped() -> Self {
        Self::new(ErrorKind::Stopped, "the member has stopped")
    }

    /// Creates the error for a value that its [`Codec`](crate::codec::Codec) cannot encode.
    pub fn encode(cause: BoxError) -> Self {
        Self::new(ErrorKind::Invalid, format!("cannot encode the value: {cause}"))
    }

    /// Creates the error for a stored value that does not decode. See [`DecodeError`].
    pub fn decode(location: impl fmt::Display, bytes: Bytes, reason: BoxError) -> Self {
        Self::new(ErrorKind::Decode, DecodeError { location: location.to_string(), bytes, reason })
    }

    /// Returns what the call has done, and what the caller can do next.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Replaces the kind, and keeps the cause.
    #[must_use]
    pub fn with_kind(self, kind: ErrorKind) -> Self {
        Self { kind, ..self }
    }

    /// Returns the cause if it has the type `E`, such as a [`DecodeError`] or the veto of a store of your own.
    pub fn downcast_ref<E: std::error::Error + 'static>(&self) -> Option<&E> {
        let veto = self.cause.downcast_ref::<RequestError>().and_then(RequestError::as_own::<Veto>);
        veto.map_or(&self.cause, |veto| &veto.reason).downcast_ref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            // The cause may be that of a later attempt, which reads like a definite failure.
            ErrorKind::OutcomeUnknown => write!(f, "the write may have taken effect: {}", self.cause),
            _ => self.cause.fmt(f),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause.source()
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        Self::new(ErrorKind::from(&error), error)
    }
}

impl From<&RequestError> for ErrorKind {
    fn from(error: &RequestError) -> Self {
        use RequestError as E;
        match error {
            E::TimedOut | E::Unknown | E::Ended | E::TransferTimedOut => Self::OutcomeUnknown,
            E::NoLeader
            | E::NotLeader
            | E::NeverProposed
            | E::Late
            | E::Busy
            | E::NotHosted(_)
            | E::LearnerNotReady
            | E::Unhealthy
            | E::Auth(AuthError::NotReady) => Self::Unavailable,
            E::NoSpace | E::NoMemory | E::Exhausted(_) | E::TooManyLearners { .. } | E::TooManyVoters { .. } => {
                Self::Exhausted
            }
            E::Stopped => Self::Stopped,
            E::MemberExists
            | E::PeerUrlExists
            | E::StillHere { .. }
            | E::Overtaken { .. }
            | E::NotEnoughStarted
            | E::Auth(AuthError::Conflict | AuthError::UserExists | AuthError::RoleExists) => Self::Conflict,
            E::Own(_) if error.as_own::<Veto>().is_some() => Self::Conflict,
            E::Denied(_) | E::Auth(_) => Self::PermissionDenied,
            E::Own(_)
            | E::Invalid(_)
            | E::Reserved { .. }
            | E::TooLarge { .. }
            | E::Corrupt
            | E::Defragment(_)
            | E::BadTransferee
            | E::MemberNotFound
            | E::BadPeerUrl
            | E::NotLearner
            | E::NotAdded
            | E::DiskIsGone
            | E::NoSuchGroup(_) => Self::Invalid,
        }
    }
}

/// A stored value that does not decode. It is the [cause](Error::downcast_ref) of each [`ErrorKind::Decode`].
#[derive(Debug, thiserror::Error)]
#[error("cannot decode the value of {location}: {reason}")]
#[non_exhaustive]
pub struct DecodeError {
    /// The key with its prefix, or a record's `topic/partition@offset`.
    pub location: String,
    /// The value as it is stored.
    pub bytes: Bytes,
    /// The codec's error.
    pub reason: BoxError,
}
