//! Protects the pages that show names or counts. Health checks stay open, because probes cannot log in.
//!
//! While authentication is enabled, `GET` needs the role `monitor` or `root`, and any other method the role `root`.
//! A client may use HTTP basic authentication, a token of the etcd port, or a client certificate.

use std::sync::Arc;

use axum::extract::{FromRef, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use triune_member::api::AuthError;
use triune_member::users::{Account, Principal};

use super::audience::{Audience, remote_ip};
use crate::client::Client;
use crate::login::Logins;

/// A handler that takes this runs only for a client with the right. The router's state must yield [`Logins`].
#[derive(Debug)]
pub struct Authorized;

/// A handler that takes this runs for any user, and checks the rights itself. The router's state must yield [`Logins`].
#[derive(Clone, Debug, Default)]
pub struct Visitor {
    /// For calls that the member checks.
    pub principal: Principal,
    /// `None` while authentication is off.
    pub account: Option<Arc<Account>>,
}

impl Visitor {
    /// Whether it may see the names and counts of the whole cluster.
    pub fn may_monitor(&self) -> bool {
        self.account.as_ref().is_none_or(|account| account.is_root() || account.has_role("monitor"))
    }
}

impl<S: Sync> FromRequestParts<S> for Visitor
where
    Logins: FromRef<S>,
{
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self, Response> {
        identify(&Logins::from_ref(state), request).await.map_err(|error| reject(error, "log in as one of the users\n"))
    }
}

impl<S: Sync> FromRequestParts<S> for Authorized
where
    Logins: FromRef<S>,
{
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self, Response> {
        let visitor = identify(&Logins::from_ref(state), request).await.map_err(|error| reject(error, ADVICE))?;
        let is_root = visitor.account.as_ref().is_none_or(|account| account.is_root());
        let is_allowed = is_root || (request.method == Method::GET && visitor.may_monitor());
        is_allowed.then_some(Self).ok_or_else(|| reject(AuthError::PermissionDenied, ADVICE))
    }
}

async fn identify(logins: &Logins, request: &Parts) -> Result<Visitor, AuthError> {
    if !logins.accounts().is_enabled() {
        return Ok(Visitor::default());
    }
    let principal = match basic_credentials(request).as_deref().and_then(|text| text.split_once(':')) {
        Some((name, password)) => {
            let principal = logins.login(remote_ip(&request.extensions), name.as_bytes(), password.as_bytes()).await?;
            request.extensions.get::<Arc<Client>>().inspect(|client| client.place.log_in());
            principal
        }
        None => Audience::Users.admit(logins, &request.headers, &request.extensions).await?.unwrap_or_default(),
    };
    let accounts = logins.accounts();
    let account = accounts.is_enabled().then(|| accounts.resolve(&principal).cloned()).transpose()?;
    Ok(Visitor { principal, account })
}

fn reject(error: AuthError, advice: &'static str) -> Response {
    match error {
        AuthError::NotReady => (StatusCode::SERVICE_UNAVAILABLE, "no leader\n").into_response(),
        AuthError::PermissionDenied => (StatusCode::FORBIDDEN, advice).into_response(),
        _ => (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Basic realm=\"triune\"")], advice).into_response(),
    }
}

fn basic_credentials(request: &Parts) -> Option<String> {
    let encoded = request.headers.get(header::AUTHORIZATION)?.as_bytes().strip_prefix(b"Basic ")?;
    String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()
}

const ADVICE: &str = "log in as a user with the role root, or for reading with the role monitor\n";
