//! Maps Kafka's error codes to the kinds of [`Error`], and paces the retries of background tasks.

use std::time::Duration;

use triune_member::{Error, ErrorKind};

use crate::wire::ErrorCode;

/// An error code in a response.
#[derive(Debug, thiserror::Error)]
#[error("{subject}: {message}")]
struct Rejected {
    code: ErrorCode,
    subject: String,
    message: String,
}

/// The pauses between the attempts of a background task.
#[derive(Default)]
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) fn after(&mut self, error: &Error) -> Duration {
        tracing::debug!(%error, "the queue's client retries a request");
        self.0 = if is_transient(error) { (2 * self.0).clamp(BACKOFF_MIN, BACKOFF_MAX) } else { LASTING_ERROR_PAUSE };
        self.0
    }
}

/// Converts a code, with the member's message if it has sent one. `subject` is the name of the topic or the group.
pub(super) fn check(subject: &str, code: ErrorCode, message: Option<String>) -> Result<(), Error> {
    code.into_result().map_err(|code| {
        let message = message.unwrap_or_else(|| code.to_string());
        Error::new(kind_of(code), Rejected { code, subject: subject.into(), message })
    })
}

/// Returns the code that [`check`] has converted.
pub(super) fn code_of(error: &Error) -> Option<ErrorCode> {
    error.downcast_ref::<Rejected>().map(|rejected| rejected.code)
}

/// Returns the result for the one topic or partition that a request has named.
pub(super) fn only<T>(mut results: Vec<T>) -> Result<T, Error> {
    results.pop().ok_or_else(|| Error::new(ErrorKind::OutcomeUnknown, "the response is incomplete"))
}

/// Whether an idempotent request should be sent again soon.
pub(super) const fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown)
}

/// Whether a stream yields this error. It hides those that end without the program's help, such as a lost quorum or a
/// repair: a loop with `?` must survive them.
pub(super) const fn needs_attention(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Invalid | ErrorKind::Decode)
}

const fn kind_of(code: ErrorCode) -> ErrorKind {
    match code {
        // A coordinator reports a timeout as NOT_COORDINATOR too.
        ErrorCode::REQUEST_TIMED_OUT | ErrorCode::NOT_COORDINATOR | ErrorCode::UNKNOWN_SERVER_ERROR => {
            ErrorKind::OutcomeUnknown
        }
        // A partition's group learns of a new topic later than group 0 does.
        ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
        | ErrorCode::UNKNOWN_TOPIC_ID
        | ErrorCode::OFFSET_OUT_OF_RANGE
        | ErrorCode::LEADER_NOT_AVAILABLE
        | ErrorCode::NOT_LEADER_OR_FOLLOWER
        | ErrorCode::NOT_CONTROLLER
        | ErrorCode::COORDINATOR_LOAD_IN_PROGRESS
        | ErrorCode::COORDINATOR_NOT_AVAILABLE
        | ErrorCode::UNSTABLE_OFFSET_COMMIT
        | ErrorCode::STALE_MEMBER_EPOCH
        | ErrorCode::SHARE_SESSION_NOT_FOUND
        | ErrorCode::INVALID_SHARE_SESSION_EPOCH => ErrorKind::Unavailable,
        ErrorCode::KAFKA_STORAGE_ERROR
        | ErrorCode::POLICY_VIOLATION
        | ErrorCode::GROUP_MAX_SIZE_REACHED
        | ErrorCode::INVALID_COMMIT_OFFSET_SIZE
        | ErrorCode::SHARE_SESSION_LIMIT_REACHED => ErrorKind::Exhausted,
        ErrorCode::TOPIC_AUTHORIZATION_FAILED
        | ErrorCode::GROUP_AUTHORIZATION_FAILED
        | ErrorCode::CLUSTER_AUTHORIZATION_FAILED => ErrorKind::PermissionDenied,
        ErrorCode::UNKNOWN_MEMBER_ID
        | ErrorCode::FENCED_MEMBER_EPOCH
        | ErrorCode::INVALID_RECORD_STATE
        | ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER
        | ErrorCode::INVALID_PRODUCER_EPOCH => ErrorKind::Conflict,
        _ => ErrorKind::Invalid,
    }
}

const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
const LASTING_ERROR_PAUSE: Duration = Duration::from_secs(1);
