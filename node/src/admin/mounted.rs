//! The admin routes within an application's own HTTP server.
//!
//! The admin port listens on loopback unless it has authentication. An application's port is usually public, and the
//! member cannot know that. So the same rule is applied to each request: it needs a login, or a client on loopback.
//! `node.insecure` does not lift that, because it describes the network of the member's own ports.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, NestedPath, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Redirect, Response};
use triune_listener::login::Logins;
use triune_listener::{Client, ConnectionSlot, Exporter, LocalSession, User};

use super::api::AdminApi;

/// The clients that are served while authentication is off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Anonymous {
    LoopbackOnly,
    /// The application has its own check in front of the routes.
    All,
}

#[derive(Clone)]
struct Guard {
    logins: Logins,
    session: LocalSession,
    anonymous: Anonymous,
}

pub(crate) fn routes(api: &AdminApi, exporter: &Exporter, session: &LocalSession, anonymous: Anonymous) -> Router {
    let guard = Guard { logins: api.logins.clone(), session: session.clone(), anonymous };
    // The guard replaces the check of an unprotected admin port.
    let api = AdminApi { is_unprotected: false, ..api.clone() };
    super::routes(&api, exporter).route_layer(from_fn_with_state(guard, admit))
}

async fn admit(State(guard): State<Guard>, mut request: Request, next: Next) -> Response {
    // The routes outlive the member, whose copy of the users then misses all changes.
    if guard.session.is_closed() {
        return (StatusCode::SERVICE_UNAVAILABLE, "the member has stopped\n").into_response();
    }
    if !guard.admits(&request) {
        return (StatusCode::FORBIDDEN, ADVICE).into_response();
    }
    // axum serves the first page as `/prefix`, from where its relative links would leave the prefix.
    if request.uri().path() == "/"
        && let Some(prefix) = request.extensions().get::<NestedPath>()
    {
        return Redirect::temporary(&format!("{}/cluster", prefix.as_str().trim_end_matches('/'))).into_response();
    }
    let client = Arc::new(guard.client_of(&request));
    request.extensions_mut().insert(client);
    next.run(request).await
}

impl Guard {
    /// Whether the request may reach its handler, which then checks the login.
    fn admits(&self, request: &Request) -> bool {
        let is_probe = matches!(request.uri().path(), "/healthz" | "/readyz");
        is_probe || self.logins.accounts().is_enabled() || self.anonymous == Anonymous::All || is_local(request)
    }

    fn client_of(&self, request: &Request) -> Client {
        let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let local = match self.anonymous {
            // On a loopback port, the handlers also check the host name against DNS rebinding.
            Anonymous::LoopbackOnly => SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            Anonymous::All => unknown,
        };
        let remote = remote_addr(request).unwrap_or(unknown);
        Client { user: User::Anonymous, remote, local, slot: ConnectionSlot::default() }
    }
}

/// Whether the request comes from this machine, and shows no sign of a reverse proxy.
fn is_local(request: &Request) -> bool {
    let is_proxied = PROXY_HEADERS.into_iter().any(|name| request.headers().contains_key(name));
    !is_proxied && remote_addr(request).is_some_and(|addr| addr.ip().to_canonical().is_loopback())
}

fn remote_addr(request: &Request) -> Option<SocketAddr> {
    request.extensions().get::<ConnectInfo<SocketAddr>>().map(|addr| addr.0)
}

const PROXY_HEADERS: [&str; 5] = ["forwarded", "via", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"];
const ADVICE: &str = "authentication is disabled, and this request is not known to come from the member's machine. \
    Enable authentication with Config::root_password_file. For development, serve the router with \
    into_make_service_with_connect_info::<SocketAddr>() and connect to localhost\n";
