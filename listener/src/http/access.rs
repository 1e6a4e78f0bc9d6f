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

use super::audience::{Audience, remote_ip};
use crate::client::Client;
use crate::login::Logins;

/// A handler that takes this runs only for a client with the right. The router's state must yield [`Logins`].
#[derive(Debug)]
pub struct Authorized;

impl<S: Sync> FromRequestParts<S> for Authorized
where
    Logins: FromRef<S>,
{
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self, Response> {
        let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"triune\"")];
        authorize(&Logins::from_ref(state), request).await.map(|()| Self).map_err(|error| match error {
            AuthError::NotReady => (StatusCode::SERVICE_UNAVAILABLE, "no leader\n").into_response(),
            AuthError::PermissionDenied => (StatusCode::FORBIDDEN, ADVICE).into_response(),
            _ => (StatusCode::UNAUTHORIZED, challenge, ADVICE).into_response(),
        })
    }
}

async fn authorize(logins: &Logins, request: &Parts) -> Result<(), AuthError> {
    if !logins.accounts().is_enabled() {
        return Ok(());
    }
    let principal = match basic_credentials(request).as_deref().and_then(|text| text.split_once(':')) {
        Some((name, password)) => {
            let principal = logins.login(remote_ip(&request.extensions), name.as_bytes(), password.as_bytes()).await?;
            request.extensions.get::<Arc<Client>>().inspect(|client| client.place.log_in());
            principal
        }
        None => Audience::Users.admit(logins, &request.headers, &request.extensions).await?.unwrap_or_default(),
    };
    logins.accounts().authorize(&principal, |account| request.method == Method::GET && account.has_role("monitor"))
}

fn basic_credentials(request: &Parts) -> Option<String> {
    let encoded = request.headers.get(header::AUTHORIZATION)?.as_bytes().strip_prefix(b"Basic ")?;
    String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()
}

const ADVICE: &str = "log in as a user with the role root, or for reading with the role monitor\n";
