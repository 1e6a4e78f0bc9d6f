//! The admin routes within an application's own HTTP server.
//!
//! The admin port listens on loopback unless it has authentication. An application's port is usually public, and the
//! member cannot know that. Even a client on loopback may be a reverse proxy or a tunnel, which need not add any header.
//! So each request needs a login. `node.insecure` does not lift that, because it describes the member's own ports.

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

/// What happens to requests while authentication is off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Anonymous {
    Denied,
    /// The application has its own check in front of the routes.
    Served,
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
    let client = Arc::new(client_of(&request));
    request.extensions_mut().insert(client);
    next.run(request).await
}

impl Guard {
    /// Whether the request may reach its handler, which then checks the login.
    fn admits(&self, request: &Request) -> bool {
        let is_probe = matches!(request.uri().path(), "/healthz" | "/readyz");
        is_probe || self.logins.accounts().is_enabled() || self.anonymous == Anonymous::Served
    }
}

fn client_of(request: &Request) -> Client {
    let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let remote = request.extensions().get::<ConnectInfo<SocketAddr>>().map_or(unknown, |addr| addr.0);
    Client { user: User::Anonymous, remote, local: unknown, slot: ConnectionSlot::default() }
}

const ADVICE: &str = "these routes need a login, but authentication is disabled. Enable it with \
    Config::root_password_file, or open the console on a loopback port with Config::admin_addr\n";
