//! Authorizes requests to the admin API. A handler takes a [`Root`] or a [`Monitor`], and a change also a [`Body`]; these extractors
//! make all checks, so a handler cannot forget one.
//!
//! 1. While authentication is on, the client needs the role `root`, or `monitor` for what the console shows to that role. It logs in as for the console: with HTTP basic
//!    authentication, a token of the etcd port or of the issuer, or a client certificate.
//! 2. A web page cannot cause a change. A browser adds its stored password or certificate to any request, so the login
//!    alone would not prevent that.
//! 3. No byte of the body is read before the client has passed these checks.

use std::net::IpAddr;
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};
use triune_listener::http::{self, Visitor};
use triune_member::api::{Call, Reply, RequestError};
use triune_member::calls::TypedCall;
use triune_member::users::Principal;
use triune_member::{MemberClient, Topology};

use super::AdminApi;
use super::audit_context::AuditContext;
use super::error::ApiError;

/// A client that may use the admin API. Its calls to the member carry its name.
pub(super) struct Root {
    pub(super) api: AdminApi,
    principal: Principal,
}

impl FromRequestParts<AdminApi> for Root {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, api: &AdminApi) -> Result<Self, ApiError> {
        let visitor = identify(request, api).await?;
        Self::admit(api.clone(), visitor)
    }
}

/// A client that may see the names and counts of the whole cluster.
pub(super) struct Monitor {
    pub(super) api: AdminApi,
    visitor: Visitor,
}

impl FromRequestParts<AdminApi> for Monitor {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, api: &AdminApi) -> Result<Self, ApiError> {
        let visitor = identify(request, api).await?;
        if !visitor.may_monitor() {
            return Err(forbidden("this request requires the role monitor or root"));
        }
        Ok(Self { api: api.clone(), visitor })
    }
}

impl Monitor {
    /// Fails unless the client has the role `root` too.
    pub(super) fn into_root(self) -> Result<Root, ApiError> {
        Root::admit(self.api, self.visitor)
    }
}

/// Makes all checks but that of the role.
async fn identify(request: &Parts, api: &AdminApi) -> Result<Visitor, ApiError> {
    let client = http::client(&request.extensions).expect("the listener adds the client");
    let etcd_ip = api.etcd_addr.map(|addr| addr.ip());
    if api.is_unprotected && !is_admitted_unprotected(client.remote.ip(), client.local.ip(), etcd_ip) {
        return Err(forbidden(
            "without TLS and authentication, the admin API serves only clients on the member's machine, or at the IP address \
             of the etcd port",
        ));
    }
    if request.method == Method::POST {
        reject_web_pages(&request.headers)?;
    }

    let visitor = Visitor::identify(&api.logins, request).await?;
    // Another site's page can point its own host name at this port (DNS rebinding), and then read the responses.
    if visitor.may_be_rebound(&api.logins, request) {
        return Err(forbidden(
            "with authentication disabled, address the admin API as localhost, by IP address, or by the member's advertised host",
        ));
    }
    AuditContext::of(&request.extensions).lock().user = visitor.principal.name.clone();
    Ok(visitor)
}

impl Root {
    fn admit(api: AdminApi, visitor: Visitor) -> Result<Self, ApiError> {
        let root = Self { api, principal: visitor.principal };
        root.check_permissions()?;
        Ok(root)
    }

    pub(super) fn member_client(&self) -> &MemberClient {
        self.api.logins.member_client()
    }

    /// Returns a copy of this member's view of the cluster.
    pub(super) fn topology(&self) -> Topology {
        self.member_client().topology().borrow().clone()
    }

    /// Waits until this member has applied every earlier change. A member plans by its own tables, so each change
    /// begins with this.
    pub(super) async fn catch_up(&self) -> Result<(), ApiError> {
        self.read(Call::Health).await?;
        // The first check may have used an old user table, and a client can delay its body until after a revocation.
        self.check_permissions()
    }

    /// Waits until the member table has the addresses and zones of all initial members. The choice of voters for new
    /// groups depends on them. Only a member that has just started has to wait.
    pub(super) async fn await_member_table(&self) -> Result<(), ApiError> {
        let is_complete = async || self.member_client().status().await.is_some_and(|(_, status)| status.is_announced);
        let completion = async {
            while !is_complete().await {
                sleep(MEMBER_TABLE_POLL).await;
            }
        };
        let waited = timeout(MEMBER_TABLE_TIMEOUT, completion).await;
        waited.map_err(|_| ApiError::unavailable("the member is still waiting for its peers' addresses"))
    }

    /// Makes a call that changes nothing.
    pub(super) async fn read<T>(&self, call: impl Into<TypedCall<T>>) -> Result<T, ApiError> {
        self.call(call).await.map_err(ApiError::of_read)
    }

    /// Makes a call that changes the cluster. Report any later failure with [`ApiError::after_change`].
    pub(super) async fn change(&self, call: Call) -> Result<Reply, ApiError> {
        self.call(call).await.map_err(ApiError::of_change)
    }

    /// Makes any call, and leaves the meaning of a failure to the caller.
    pub(super) async fn call<T>(&self, call: impl Into<TypedCall<T>>) -> Result<T, RequestError> {
        self.member_client().execute(call.into().by(self.principal.clone())).await
    }

    fn check_permissions(&self) -> Result<(), ApiError> {
        let allows_other_than_root = |_: &_| false;
        Ok(self.api.logins.accounts().authorize(&self.principal, allows_other_than_root)?)
    }
}

/// The JSON body of a change. An empty body counts as `{}`.
pub(super) struct Body<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequest<AdminApi> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &AdminApi) -> Result<Self, ApiError> {
        let context = AuditContext::of(request.extensions());
        let bytes = match timeout(BODY_TIMEOUT, axum::body::to_bytes(request.into_body(), BODY_BYTES_MAX)).await {
            Ok(Ok(bytes)) => bytes,
            Ok(Err(_)) => {
                let message = format!("the body is larger than {BODY_BYTES_MAX} bytes, or is incomplete");
                return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
            }
            Err(_) => return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body")),
        };
        context.lock().body = Some(bytes.clone());
        let json: &[u8] = if bytes.is_empty() { b"{}" } else { &bytes };
        serde_json::from_slice(json).map(Self).map_err(|error| ApiError::bad_request(format!("invalid body: {error}")))
    }
}

fn reject_web_pages(headers: &HeaderMap) -> Result<(), ApiError> {
    // Browsers send this header with every POST. Even the port's own origin is rejected: the console changes nothing,
    // and a page that has pointed its name at this port (DNS rebinding) would pass a comparison with the host.
    if headers.contains_key(header::ORIGIN) {
        return Err(forbidden("the admin API does not accept changes from a browser"));
    }
    // A form cannot send this type, and a script of another site needs a permission that this port never gives.
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    if !media_type.eq_ignore_ascii_case("application/json") {
        return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "POST requires Content-Type: application/json"));
    }
    Ok(())
}

/// Whether an admin port without TLS and authentication serves a client at `remote` that has connected to `local`.
///
/// An operator may expose that port alone, for probes and metrics, and that must not let others change the cluster.
/// A client that reaches the address of the etcd port can change it there anyway.
fn is_admitted_unprotected(remote: IpAddr, local: IpAddr, etcd: Option<IpAddr>) -> bool {
    let is_on_this_machine = remote.to_canonical().is_loopback() || remote == local;
    let local = local.to_canonical();
    let reaches_etcd_port = match etcd {
        // `0.0.0.0` accepts no IPv6 clients.
        Some(etcd) if etcd.is_unspecified() => etcd.is_ipv6() || local.is_ipv4(),
        Some(etcd) => etcd.to_canonical() == local,
        None => false,
    };
    is_on_this_machine || reaches_etcd_port
}

fn forbidden(message: &str) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, message)
}

/// The largest real request names five members.
const BODY_BYTES_MAX: usize = 16 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const MEMBER_TABLE_POLL: Duration = Duration::from_millis(20);
/// Longer than a member of a new cluster waits for the addresses of another initial member that does not run.
const MEMBER_TABLE_TIMEOUT: Duration = Duration::from_secs(6);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unprotected_port_serves_only_clients_that_also_reach_the_etcd_port() {
        let ip = |text: &str| text.parse().unwrap();
        let is_admitted =
            |remote, local, etcd: Option<&str>| is_admitted_unprotected(ip(remote), ip(local), etcd.map(ip));
        assert!(is_admitted("127.0.0.1", "127.0.0.1", None));
        assert!(is_admitted("192.0.2.1", "192.0.2.1", Some("127.0.0.1")));
        assert!(is_admitted("192.0.2.7", "192.0.2.1", Some("192.0.2.1")));
        assert!(is_admitted("192.0.2.7", "192.0.2.1", Some("0.0.0.0")));

        assert!(!is_admitted("192.0.2.7", "192.0.2.1", None));
        assert!(!is_admitted("192.0.2.7", "192.0.2.1", Some("127.0.0.1")));
        assert!(!is_admitted("192.0.2.7", "192.0.2.1", Some("198.51.100.1")), "etcd is on another network");
        assert!(!is_admitted("2001:db8::7", "2001:db8::1", Some("0.0.0.0")));
    }
}
