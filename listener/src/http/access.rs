//! Protects the pages that show names or counts. Health checks stay open, because probes cannot log in.
//!
//! A handler takes one of two extractors: [`Authorized`] checks a role, and [`Visitor`] leaves the check to the
//! handler. A client may use HTTP basic authentication, a token of the etcd port or of the issuer, or a client certificate.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{FromRef, FromRequestParts};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use triune_member::api::{AuthError, TokenError};
use triune_member::users::{Account, Principal};

use super::audience::{Audience, client, remote_ip, strip_scheme};
use crate::client::User;
use crate::login::Logins;

/// An extractor that admits the role `root`, and for `GET` also the role `monitor`. While authentication is off, it
/// admits everyone. The router's state must yield [`Logins`].
#[derive(Debug)]
pub struct Authorized;

/// An extractor that admits any user; the handler checks the permissions. The router's state must yield [`Logins`].
#[derive(Clone, Debug, Default)]
pub struct Visitor {
    /// The identity for calls whose permissions the member checks.
    pub principal: Principal,
    /// The user with its roles, or `None` while authentication is off.
    pub account: Option<Arc<Account>>,
}

impl Visitor {
    /// Authenticates the request. Use it in place of the extractor to give a failure another format.
    ///
    /// # Errors
    /// If authentication is on, and the request has no valid login.
    pub async fn identify(logins: &Logins, request: &Parts) -> Result<Self, AuthError> {
        if !logins.accounts().is_enabled() {
            return Ok(Self::default());
        }
        let principal = match basic_credentials(request).as_deref().and_then(|text| text.split_once(':')) {
            Some((name, password)) => {
                let from = remote_ip(&request.extensions);
                let principal = logins.login(from, name.as_bytes(), password.as_bytes()).await?;
                if let Some(client) = client(&request.extensions) {
                    // A connection that has logged in is not closed to admit a new one.
                    client.slot.log_in();
                }
                principal
            }
            None => Audience::Users.admit(logins, &request.headers, &request.extensions).await?.unwrap_or_default(),
        };

        // The login may have waited for a newer table, in which authentication is off.
        let accounts = logins.accounts();
        let account = if accounts.is_enabled() { Some(accounts.resolve(&principal)?.into_owned()) } else { None };
        Ok(Self { principal, account })
    }

    /// Whether the visitor may see the names and counts of the whole cluster.
    pub fn may_monitor(&self) -> bool {
        self.account.as_ref().is_none_or(|account| account.is_root() || account.has_role("monitor"))
    }

    /// Whether the request may come from another site's page, which has pointed its own name at this port (DNS rebinding).
    /// Such a page has no password and no certificate, and sends its own name as the host.
    pub fn may_be_rebound(&self, logins: &Logins, request: &Parts) -> bool {
        let Some(client) = client(&request.extensions) else { return false };
        // Routes that an application has mounted have no address of their own. It guards them, under its own names.
        if self.account.is_some() || client.user != User::Anonymous || client.local.ip().is_unspecified() {
            return false;
        }
        let host = request.headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        !host.is_some_and(|host| is_known_host(logins, host.host()))
    }
}

/// Whether a host needs no DNS, or is one that the operator has given to a member.
fn is_known_host(logins: &Logins, host: &str) -> bool {
    if host.eq_ignore_ascii_case("localhost") || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return true;
    }
    let topology = logins.member_client().topology();
    let topology = topology.borrow();
    let mut addresses = topology.members.iter().flat_map(|member| member.client_urls.iter().chain([&member.peer_addr]));
    addresses.any(|address| {
        address.parse::<Uri>().is_ok_and(|uri| uri.host().is_some_and(|it| it.eq_ignore_ascii_case(host)))
    })
}

impl<S: Sync> FromRequestParts<S> for Visitor
where
    Logins: FromRef<S>,
{
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self, Response> {
        let logins = Logins::from_ref(state);
        identify_for_page(&logins, request, "log in as one of the users\n").await
    }
}

impl<S: Sync> FromRequestParts<S> for Authorized
where
    Logins: FromRef<S>,
{
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self, Response> {
        let logins = Logins::from_ref(state);
        let visitor = identify_for_page(&logins, request, ADVICE).await?;
        let is_root = visitor.account.as_ref().is_none_or(|account| account.is_root());
        let is_allowed = is_root || (request.method == Method::GET && visitor.may_monitor());
        if is_allowed { Ok(Self) } else { Err(reject(AuthError::PermissionDenied, ADVICE)) }
    }
}

/// Authenticates the request for a page, or returns the error response.
async fn identify_for_page(logins: &Logins, request: &Parts, advice: &'static str) -> Result<Visitor, Response> {
    let identified = Visitor::identify(logins, request).await;
    // A page has no record from which the audit log could learn of the denial.
    if let Err(AuthError::Token(reason)) = &identified {
        logins.audit_failure(remote_ip(&request.extensions), Some(&reason.to_string()));
    }
    identified.map_err(|error| reject(error, advice))
}

fn reject(error: AuthError, advice: &'static str) -> Response {
    let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"triune\"")];
    match error {
        AuthError::NotReady => (StatusCode::SERVICE_UNAVAILABLE, "no leader\n").into_response(),
        AuthError::PermissionDenied => (StatusCode::FORBIDDEN, advice).into_response(),
        AuthError::Token(TokenError::KeysUnavailable) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response()
        }
        AuthError::Token(reason) => (StatusCode::UNAUTHORIZED, challenge, format!("{reason}\n")).into_response(),
        AuthError::Failed => {
            (StatusCode::UNAUTHORIZED, challenge, "the user name or the password is wrong\n").into_response()
        }
        _ => (StatusCode::UNAUTHORIZED, challenge, advice).into_response(),
    }
}

/// Returns `name:password` from the header of HTTP basic authentication.
fn basic_credentials(request: &Parts) -> Option<String> {
    let encoded = strip_scheme(request.headers.get(header::AUTHORIZATION)?.as_bytes(), "Basic")?;
    String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()
}

const ADVICE: &str = "log in as a user with the role root, or for reading with the role monitor\n";
