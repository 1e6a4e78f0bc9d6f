//! Authenticates an HTTP or gRPC request, and denies the methods that its caller may not use at all.
//!
//! Permissions for keys and leases are not checked here. The member checks them in the order of the log.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, HeaderName, header};
use triune_member::api::AuthError;
use triune_member::users::{Accounts, Principal};

use crate::client::{Client, User};
use crate::login::Logins;

/// Who may call a method while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// The handler deals with callers that are not logged in.
    Anyone,
    /// Every logged-in user.
    Users,
    /// Only users with the role `root`.
    Root,
}

impl Audience {
    /// Returns the caller, or `None` if it is anonymous or authentication is off.
    ///
    /// # Errors
    /// If the caller is not in this audience, or its token is invalid.
    pub async fn admit(
        self,
        logins: &Logins,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Option<Principal>, AuthError> {
        if let Ok(principal) = self.identify(logins, &logins.accounts(), headers, extensions) {
            return Ok(principal);
        }

        // This member's copy of the users and tokens may lag, so a denial first waits for it to catch up. An address
        // with too many such calls in progress (`admit_anonymous`) does not get to wait.
        let mut login = Ok(());
        if let Some(_permit) = logins.admit_anonymous(remote_ip(extensions)) {
            // Boxed, so that the future of an ordinary request stays small.
            login = Box::pin(catch_up(logins, token(headers), remote_ip(extensions))).await;
        }
        let accounts = logins.accounts();
        match login.and_then(|()| self.identify(logins, &accounts, headers, extensions)) {
            Ok(principal) => Ok(principal),
            // If the copy has never been current, `if_ready` turns the denial into an error that the client retries.
            Err(error) if accounts.is_enabled() => Err(logins.if_ready(error)),
            // Without authentication, an invalid token does no harm.
            Err(_) => Ok(None),
        }
    }

    /// Checks the caller against one version of the user table. On success, its connection counts as logged in, so that
    /// it is not closed to admit a new one.
    fn identify(
        self,
        logins: &Logins,
        accounts: &Accounts,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Option<Principal>, AuthError> {
        let client = client(extensions);
        let principal = match (token(headers), client.map(|client| &client.user)) {
            // A token counts even while authentication is off here: this member may not have applied the change yet.
            (Some(token), _) => Some(logins.find_token(token).ok_or(AuthError::InvalidToken)?),
            (None, Some(User::Certificate(name))) => Some(Principal::of_certificate(name)),
            _ if accounts.is_enabled() && self != Self::Anyone => return Err(AuthError::UserEmpty),
            _ => None,
        };
        if let Some(principal) = &principal {
            // `root` always passes. The closure indicates whether other valid users do.
            accounts.authorize(principal, |_| self != Self::Root)?;
        }

        let counts_as_login = principal.is_some() || !accounts.is_enabled();
        if counts_as_login && let Some(client) = client {
            client.slot.log_in();
        }
        Ok(principal)
    }
}

/// Brings this member's users up to date, and verifies a token of the issuer that it does not know yet.
async fn catch_up(logins: &Logins, token: Option<&[u8]>, from: IpAddr) -> Result<(), AuthError> {
    match token.filter(|token| logins.is_new_token_of_issuer(token)) {
        Some(token) => logins.login_with_token(from, token).await.map(drop),
        None => {
            logins.catch_up().await;
            Ok(())
        }
    }
}

/// The address that a request came from.
pub fn remote_ip(extensions: &Extensions) -> IpAddr {
    client(extensions).map_or(Ipv4Addr::UNSPECIFIED.into(), |client| client.remote.ip())
}

/// The connection that a request came on.
pub fn client(extensions: &Extensions) -> Option<&Arc<Client>> {
    extensions.get()
}

/// Returns the token of a request: etcd's header `token`, or else `Authorization`, with or without `Bearer`.
fn token(headers: &HeaderMap) -> Option<&[u8]> {
    static TOKEN: HeaderName = HeaderName::from_static("token");
    let value = headers.get(&TOKEN).or_else(|| headers.get(header::AUTHORIZATION))?.as_bytes();
    Some(strip_scheme(value, "Bearer").unwrap_or(value)).filter(|token| !token.is_empty())
}

/// Returns the credentials of an `Authorization` header with this scheme, whose case does not matter (RFC 9110, 11.1).
pub(super) fn strip_scheme<'a>(value: &'a [u8], scheme: &str) -> Option<&'a [u8]> {
    let (name, rest) = value.split_at_checked(scheme.len())?;
    let credentials = rest.strip_prefix(b" ")?.trim_ascii_start();
    name.eq_ignore_ascii_case(scheme.as_bytes()).then_some(credentials)
}
