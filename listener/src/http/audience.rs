//! Finds out who sent an HTTP or gRPC request, and rejects what that caller may not ask at all.
//!
//! Rights to keys and leases are not checked here. The member checks them in the order of the log.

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
        let identify = |accounts: &Accounts| -> Result<_, AuthError> {
            let principal = match (token(headers), client(extensions).map(|client| &client.user)) {
                // This member may not have applied the entry that enabled authentication yet.
                (Some(token), _) => logins.find_token(token).ok_or(AuthError::InvalidToken)?,
                (None, Some(User::Certificate(name))) => Principal::of_certificate(name),
                _ if accounts.is_enabled() && self != Self::Anyone => return Err(AuthError::UserEmpty),
                _ => return Ok(None),
            };
            accounts.authorize(&principal, |_| self != Self::Root)?;
            Ok(Some(principal))
        };
        let identify = |accounts: &Accounts| {
            let principal = identify(accounts)?;
            if let Some(client) = client(extensions).filter(|_| principal.is_some() || !accounts.is_enabled()) {
                client.place.log_in();
            }
            Ok(principal)
        };
        if let Ok(principal) = identify(&logins.accounts()) {
            return Ok(principal);
        }
        if let Some(_guest) = logins.admit_guest(remote_ip(extensions)) {
            // Boxed, so that the future of an ordinary request stays small.
            Box::pin(logins.catch_up()).await;
        }
        let accounts = logins.accounts();
        identify(&accounts).or_else(|error| if accounts.is_enabled() { Err(logins.if_ready(error)) } else { Ok(None) })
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

fn token(headers: &HeaderMap) -> Option<&[u8]> {
    static TOKEN: HeaderName = HeaderName::from_static("token");
    let value = headers.get(&TOKEN).or_else(|| headers.get(header::AUTHORIZATION))?.as_bytes();
    Some(value.strip_prefix(b"Bearer ").unwrap_or(value)).filter(|token| !token.is_empty())
}
