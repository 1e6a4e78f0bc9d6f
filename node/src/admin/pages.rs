//! The admin port's pages about this one member. The admin API, in contrast, covers the whole cluster.
//!
//! | path | reports | login |
//! |---|---|---|
//! | `GET /healthz` | whether the process is live | none, because probes cannot log in |
//! | `GET /readyz` | whether the member serves, or why not | none |
//! | `GET /groups` | the state of each replica here | the role `monitor` or `root` |
//! | `POST /groups/N/probe` | whether a group's log commits | the role `root` |

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use triune_listener::http::Authorized;
use triune_listener::login::Logins;
use triune_member::api::RequestError;
use triune_member::{CallError, calls};

/// How long a page waits for the member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for an election in the probed group.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn routes(logins: Logins) -> Router {
    Router::new()
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/groups", get(groups))
        .route("/groups/{group}/probe", post(probe))
        .with_state(logins)
}

async fn healthz(State(logins): State<Logins>) -> Response {
    verdict(logins.member_client().watchdog().not_live())
}

async fn readyz(State(logins): State<Logins>) -> Response {
    let member_client = logins.member_client();
    if member_client.is_paused() {
        return verdict(Some("paused by a promotion".into()));
    }
    verdict(member_client.not_ready().await.map(String::from).or_else(|| member_client.watchdog().not_serving()))
}

fn verdict(failure: Option<String>) -> Response {
    match failure {
        None => (StatusCode::OK, "ok\n").into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

/// Lists this member's view of every group as a JSON array, one group per line.
async fn groups(_: Authorized, State(logins): State<Logins>) -> Response {
    match logins.member_client().call(calls::groups()).timeout(STATUS_TIMEOUT).await {
        Ok((_, groups)) => {
            let lines: Vec<String> = groups.iter().flat_map(serde_json::to_string).collect();
            let text = format!("[\n{}\n]\n", lines.join(",\n"));
            ([(header::CONTENT_TYPE, "application/json")], text).into_response()
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "the member is not responding\n").into_response(),
    }
}

/// Replicates a no-op through a group's log, and responds once it is applied locally.
async fn probe(_: Authorized, State(logins): State<Logins>, Path(group): Path<u32>) -> Response {
    match logins.member_client().call(calls::probe(group)).timeout(PROBE_TIMEOUT).await {
        Ok((_, index)) => {
            let text = format!("{{\"group\":{group},\"index\":{index}}}\n");
            ([(header::CONTENT_TYPE, "application/json")], text).into_response()
        }
        Err(CallError { rejection, .. }) => {
            let unknown = matches!(rejection, RequestError::NoSuchGroup { .. });
            let code = if unknown { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE };
            (code, format!("{rejection}\n")).into_response()
        }
    }
}
