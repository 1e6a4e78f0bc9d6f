//! Turns the results of the admin API's handlers into HTTP responses with JSON bodies.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use triune_member::api::{AuthError, RequestError, TokenError};

use super::types::ErrorBody;

/// The result of most handlers.
pub(super) type ApiResult<T> = Result<Json<T>, ApiError>;

/// A response with status 200 and this body.
pub(super) struct Json<T>(pub(super) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let headers = [
            (header::CONTENT_TYPE, "application/json"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-store"),
        ];
        let text = serde_json::to_string(&self.0).expect("the keys of all maps are strings");
        (headers, text + "\n").into_response()
    }
}

/// A failed request. Status 504 means that the outcome is unknown; after any other, nothing was changed.
#[derive(Debug)]
pub(super) struct ApiError {
    status: StatusCode,
    message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    /// The request is malformed, and can never succeed.
    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// The request conflicts with the current state of the cluster.
    pub(super) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// The member is temporarily unavailable. A retry is safe.
    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// The change may have taken effect, or still may.
    pub(super) fn outcome_unknown(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, message)
    }

    /// The member's reply has the wrong type for the call, which is a bug in Triune.
    pub(super) fn unexpected_reply() -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "unexpected reply from the member")
    }

    /// Converts the error of a read.
    pub(super) fn of_read(error: RequestError) -> Self {
        if error.is_outcome_unknown() {
            return Self::unavailable("the member did not respond in time; the cluster may have no leader");
        }
        Self::of_change(error)
    }

    /// Converts the error of a change.
    pub(super) fn of_change(rejection: RequestError) -> Self {
        let message = rejection.to_string();
        match rejection {
            _ if rejection.is_outcome_unknown() => Self::outcome_unknown(message),
            RequestError::Auth(error) => error.into(),
            RequestError::Denied(_) => AuthError::PermissionDenied.into(),
            RequestError::MemberNotFound | RequestError::NoSuchGroup { .. } => {
                Self::new(StatusCode::NOT_FOUND, message)
            }
            RequestError::NoLeader
            | RequestError::NotLeader
            | RequestError::NeverProposed
            | RequestError::Busy
            | RequestError::Stopped => Self::unavailable(message),
            RequestError::Unhealthy => Self::conflict(format!("{message}; start or remove the stopped members first")),
            _ => Self::conflict(message),
        }
    }

    /// Restates the failure of a request whose first part is `done`, and stays in effect.
    pub(super) fn after(self, done: &str) -> Self {
        Self::outcome_unknown(format!("{done}, but the rest failed: {}", self.message))
    }

    /// Restates the failure of a step that follows a successful change. The client must not mistake it for a rejection.
    pub(super) fn after_change(self) -> Self {
        Self::outcome_unknown(format!("the change was made, but its result cannot be read: {}", self.message))
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::NotReady => Self::unavailable("no leader, so this member cannot authenticate users yet"),
            AuthError::Token(TokenError::KeysUnavailable) => Self::unavailable(error.to_string()),
            AuthError::PermissionDenied => {
                Self::new(StatusCode::FORBIDDEN, "permission denied; this request requires the root role")
            }
            _ => Self::new(StatusCode::UNAUTHORIZED, error.to_string()),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = ErrorBody { error: self.message, is_outcome_unknown: self.status == StatusCode::GATEWAY_TIMEOUT };
        let mut response = (self.status, Json(body)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"triune\""));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_have_changed_the_cluster_has_an_unknown_outcome() {
        for error in [RequestError::TimedOut, RequestError::Unknown, RequestError::Ended] {
            assert_eq!(ApiError::of_change(error.clone()).status, StatusCode::GATEWAY_TIMEOUT);
            assert_eq!(ApiError::of_read(error).status, StatusCode::SERVICE_UNAVAILABLE);
        }
        assert_eq!(ApiError::of_change(RequestError::NeverProposed).status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(ApiError::of_read(RequestError::NoLeader).after_change().status, StatusCode::GATEWAY_TIMEOUT);
    }
}
