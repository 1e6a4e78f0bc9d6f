//! Maps each `RequestError` to a gRPC code and etcd's text. Client libraries compare the texts, so they must match
//! `api/v3rpc/rpctypes/error.go` of etcd 3.5 exactly.

use std::error::Error as _;
use std::sync::Arc;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use triune_member::api::{AuthError, RequestError, TokenError};

use crate::store::KvError;

/// Returns the status that etcd's clients expect for this error. The error is kept as its `source`, which is not sent.
pub fn status_of(error: &RequestError) -> Status {
    caused_by(wire_status(error), error.clone())
}

/// Whether a status that a client has received represents this error. etcd's protocol has no error numbers: the code
/// and the exact text together identify an error.
pub fn is_status_of(status: &Status, error: impl Into<RequestError>) -> bool {
    let expected = wire_status(&error.into());
    status.code() == expected.code() && status.message() == expected.message()
}

/// Returns the error from which this server created `status`.
pub(crate) fn rejection_of(status: &Status) -> Option<&RequestError> {
    status.source()?.downcast_ref()
}

fn caused_by(mut status: Status, error: RequestError) -> Status {
    status.set_source(Arc::new(error));
    status
}

fn wire_status(rejection: &RequestError) -> Status {
    if let RequestError::Auth(error) = rejection {
        return auth_status(error.clone());
    }
    if let RequestError::Denied(_) = rejection {
        return auth_status(AuthError::PermissionDenied);
    }
    if let RequestError::Reserved { .. } | RequestError::Invalid(_) | RequestError::NoSuchGroup(_) = rejection {
        return Status::invalid_argument(format!("etcdserver: {rejection}"));
    }
    if let RequestError::Exhausted(_) = rejection {
        return Status::resource_exhausted(format!("etcdserver: {rejection}"));
    }
    if let RequestError::Defragment(_) = rejection {
        return Status::failed_precondition(format!("etcdserver: {rejection}"));
    }
    let (code, text) = code_and_text(rejection);
    Status::new(code, text)
}

/// Like [`status_of`], for `map_err`.
pub fn status(error: impl Into<RequestError>) -> Status {
    status_of(&error.into())
}

fn auth_status(error: AuthError) -> Status {
    use AuthError::{Conflict, Failed, InvalidChange, InvalidToken, PermissionDenied, RoleEmpty, UserEmpty};
    let code = match error {
        AuthError::NotReady => Code::Unavailable,
        AuthError::Token(reason) => return token_status(reason),
        InvalidToken => Code::Unauthenticated,
        PermissionDenied => Code::PermissionDenied,
        UserEmpty | RoleEmpty | Failed | InvalidChange | Conflict => Code::InvalidArgument,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, format!("etcdserver: {error}"))
}

/// The status for a rejected OIDC token.
fn token_status(reason: TokenError) -> Status {
    match reason {
        // etcd's clients log in again only after this exact text, so the reason goes into the metadata.
        TokenError::Expired => {
            let mut status = auth_status(AuthError::InvalidToken);
            status.metadata_mut().insert("triune-reason", MetadataValue::from_static("the token has expired"));
            status
        }
        TokenError::KeysUnavailable => Status::unavailable(format!("etcdserver: {reason}")),
        _ => Status::unauthenticated(format!("etcdserver: invalid auth token: {reason}")),
    }
}

/// Like [`status_of`], for `Authenticate`. There a token is the password, and another login would not help.
pub(super) fn login_status(error: RequestError) -> Status {
    match error {
        RequestError::Auth(AuthError::Token(reason)) if reason != TokenError::KeysUnavailable => {
            let status = Status::invalid_argument(format!("etcdserver: authentication failed: {reason}"));
            caused_by(status, AuthError::Failed.into())
        }
        error => status_of(&error),
    }
}

/// The code and the text of an error that carries no text of its own.
fn code_and_text(error: &RequestError) -> (Code, &'static str) {
    match error {
        // `Own` carries the error of a store, which on this port is a `KvError`.
        RequestError::Own(_) => kv(error.as_own().unwrap_or(&KvError::Unnamed)),
        RequestError::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
        // The write timed out before it reached a leader, and has no effect. etcd's Go client retries a write after
        // this code, so it must never be used for an unknown outcome.
        RequestError::NeverProposed => (Code::DeadlineExceeded, "context deadline exceeded"),
        RequestError::NotLeader => (Code::FailedPrecondition, "etcdserver: not leader"),
        RequestError::Busy => (Code::ResourceExhausted, "etcdserver: too many requests"),
        RequestError::NoSpace => (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        // With the text of `NoSpace`, an operator would look for an alarm and a full disk.
        RequestError::NoMemory => {
            (Code::ResourceExhausted, "etcdserver: a member is near its memory budget; delete and compact keys")
        }
        RequestError::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
        RequestError::TooLarge { .. } => (Code::InvalidArgument, "etcdserver: request is too large"),
        RequestError::BadTransferee => (Code::FailedPrecondition, "etcdserver: bad leader transferee"),
        RequestError::TransferTimedOut => {
            (Code::Unavailable, "etcdserver: request timed out, leader transfer took too long")
        }
        RequestError::MemberNotFound => (Code::NotFound, "etcdserver: member not found"),
        RequestError::NotAdded => (Code::NotFound, "etcdserver: member not found"),
        RequestError::MemberExists => (Code::FailedPrecondition, "etcdserver: member ID already exist"),
        RequestError::PeerUrlExists => (Code::FailedPrecondition, "etcdserver: Peer URLs already exists"),
        RequestError::BadPeerUrl => (Code::InvalidArgument, "etcdserver: given member URLs are invalid"),
        RequestError::TooManyLearners { .. } => {
            (Code::FailedPrecondition, "etcdserver: too many learner members in cluster")
        }
        // etcd has no such error, because it does not limit the number of voters.
        RequestError::TooManyVoters { .. } => (
            Code::FailedPrecondition,
            "etcdserver: too many voting members in cluster: at most five vote; remove one first",
        ),
        RequestError::NotLearner => (Code::FailedPrecondition, "etcdserver: can only promote a learner member"),
        RequestError::LearnerNotReady => {
            (Code::FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader")
        }
        RequestError::NotEnoughStarted => {
            (Code::FailedPrecondition, "etcdserver: re-configuration failed due to not enough started members")
        }
        RequestError::Unhealthy => (Code::Unavailable, "etcdserver: unhealthy cluster"),
        RequestError::DiskIsGone => (Code::FailedPrecondition, "etcdserver: this disk was removed from the cluster"),
        // After `Ended` the outcome is unknown, which is what `Unavailable` means to etcd clients.
        RequestError::Stopped | RequestError::Ended => (Code::Unavailable, "etcdserver: server stopped"),
        // The outcome is unknown, so the text must not suggest that the request had no effect.
        _ => (Code::Unavailable, "etcdserver: request timed out"),
    }
}

const fn kv(error: &KvError) -> (Code, &'static str) {
    match error {
        KvError::EmptyKey => (Code::InvalidArgument, "etcdserver: key is not provided"),
        KvError::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        KvError::ValueProvided => (Code::InvalidArgument, "etcdserver: value is provided"),
        KvError::LeaseProvided => (Code::InvalidArgument, "etcdserver: lease is provided"),
        KvError::TooManyOps { .. } => (Code::InvalidArgument, "etcdserver: too many operations in txn request"),
        KvError::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        KvError::InvalidSortOption => (Code::InvalidArgument, "etcdserver: invalid sort option"),
        KvError::Compacted { .. } => (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        KvError::FutureRev { .. } => (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
        KvError::LeaseNotFound => (Code::NotFound, "etcdserver: requested lease not found"),
        KvError::LeaseExists => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        KvError::LeaseTtlTooLarge { .. } => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        // etcd has no such error. Its clients get this code too when the response to an applied write is too large.
        KvError::DeletedPairsTooLarge => (
            Code::ResourceExhausted,
            "etcdserver: the keys were deleted, but their prev_kv exceeds an eighth of the memory budget; \
             read them at an earlier revision",
        ),
        KvError::Unnamed => (Code::InvalidArgument, "etcdserver: invalid request"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(error: RequestError, code: Code, text: &str) {
        let status = status_of(&error);
        assert_eq!(status.code(), code);
        assert_eq!(status.message(), text);
        assert_eq!(rejection_of(&status), Some(&error));
        assert!(is_status_of(&Status::new(code, text), error));
    }

    #[test]
    fn rejections_have_the_codes_and_texts_of_etcd() {
        check(RequestError::from(KvError::EmptyKey), Code::InvalidArgument, "etcdserver: key is not provided");
        check(
            RequestError::from(KvError::Compacted { compacted: 7 }),
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        );
        check(RequestError::from(KvError::LeaseNotFound), Code::NotFound, "etcdserver: requested lease not found");
        check(RequestError::denied("read the key", b"k"), Code::PermissionDenied, "etcdserver: permission denied");
        check(RequestError::NoSpace, Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    }

    #[test]
    fn an_unknown_outcome_never_maps_to_a_definite_failure() {
        for error in [RequestError::Unknown, RequestError::TimedOut] {
            check(error, Code::Unavailable, "etcdserver: request timed out");
        }
        check(RequestError::Ended, Code::Unavailable, "etcdserver: server stopped");
    }

    #[test]
    fn membership_rejections_have_the_codes_and_texts_of_etcd() {
        let rejected = Code::FailedPrecondition;
        check(RequestError::MemberNotFound, Code::NotFound, "etcdserver: member not found");
        check(RequestError::MemberExists, rejected, "etcdserver: member ID already exist");
        check(RequestError::PeerUrlExists, rejected, "etcdserver: Peer URLs already exists");
        check(RequestError::BadPeerUrl, Code::InvalidArgument, "etcdserver: given member URLs are invalid");
        check(RequestError::TooManyLearners { max: 1 }, rejected, "etcdserver: too many learner members in cluster");
        check(RequestError::NotLearner, rejected, "etcdserver: can only promote a learner member");
        let lags = "etcdserver: can only promote a learner member which is in sync with leader";
        check(RequestError::LearnerNotReady, rejected, lags);
        let few = "etcdserver: re-configuration failed due to not enough started members";
        check(RequestError::NotEnoughStarted, rejected, few);
        check(RequestError::Unhealthy, Code::Unavailable, "etcdserver: unhealthy cluster");
        check(RequestError::Stopped, Code::Unavailable, "etcdserver: server stopped");
    }
}
