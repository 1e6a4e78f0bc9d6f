//! The console's routes. Each page takes a [`PageRequest`], checks the permissions that it needs, and renders its
//! content on the server. All links are relative, so a proxy may add a prefix.

mod audit;
mod cache;
mod clients;
mod consumer_groups;
mod groups;
mod keys;
mod queue;
mod request;
mod search;
mod sections;
mod slow;
mod sources;
mod topic;
mod topics;
mod whole;

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRef, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use axum::routing::get;
use maud::{DOCTYPE, PreEscaped, html};
use triune_cache::internal::service::CacheService;
use triune_listener::http::{ReservedBody, client};
use triune_listener::login::Logins;
use triune_member::ResponsePool;
use triune_mq::internal::api::Inspector;
use triune_txn::source::Sources;

use self::request::{Page, PageRequest};
use crate::blocking::blocking;
use crate::overview::overview_html;
use crate::requests::RequestPoll;
use crate::status_poll::StatusPoll;

/// What the pages read from.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    pub(crate) status_poll: Arc<StatusPoll>,
    pub(crate) requests: Arc<RequestPoll>,
    pub(crate) logins: Logins,
    pub(crate) queue: Arc<Inspector>,
    pub(crate) cache: CacheService,
    pub(crate) sources: Sources,
}

impl FromRef<Site> for Logins {
    fn from_ref(site: &Site) -> Self {
        site.logins.clone()
    }
}

pub(crate) fn routes(site: Site) -> Router {
    let file = |kind: &'static str, text: &'static str| get(async move || ([(header::CONTENT_TYPE, kind)], text));
    Router::new()
        .route("/topic", get(topic::topic))
        .route("/search", get(search::search))
        .route("/keys", get(keys::keys))
        .route("/cache", get(cache::cache))
        .route("/audit", get(audit::audit))
        // The pages below show no user data. They must open even while the memory for responses is used up.
        .route_layer(from_fn_with_state(site.logins.member_client().responses().clone(), reserve_memory))
        // This one reserves what its value needs.
        .route("/value", get(whole::whole))
        .route("/", get(overview))
        // The link of the first tab. `./` would not work in a nested router, where axum has no route with a final slash.
        .route("/cluster", get(overview))
        .route("/placement", get(groups::groups))
        .route("/topics", get(topics::topics))
        .route("/topic-activity", get(topic::activity))
        .route("/consumer-groups", get(consumer_groups::list))
        .route("/consumer-group", get(consumer_groups::one))
        .route("/sources", get(sources::sources))
        .route("/clients", get(clients::clients))
        .route("/slow", get(slow::slow))
        .route("/console.css", file("text/css", include_str!("assets/console.css")))
        .route("/live.js", file("text/javascript", include_str!("assets/live.js")))
        .route("/plots.js", file("text/javascript", include_str!("assets/plots.js")))
        .route("/search.js", file("text/javascript", include_str!("assets/search.js")))
        .with_state(site)
}

/// Responds to a path that no route has. Make it the fallback of a port that serves the console.
pub async fn not_found(uri: Uri) -> Response {
    let segments = Vec::from_iter(uri.path().split('/').skip(1));
    if let [page, ""] = segments.as_slice()
        && !page.is_empty()
    {
        return Redirect::temporary(&format!("../{page}{}", uri.query().map_or(String::new(), |it| format!("?{it}"))))
            .into_response();
    }
    let root = "../".repeat(segments.len().saturating_sub(1));
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head { meta charset="utf-8"; title { "Not found · Triune" } link rel="stylesheet" href={ (root) "console.css" }; }
            body { main { h1 { "Not found" } p { "This page does not exist. " a href={ (root) "cluster" } { "Open the console" } } } }
        }
    };
    (StatusCode::NOT_FOUND, Html(page.into_string())).into_response()
}

async fn overview(request: PageRequest) -> Response {
    if !request.visitor.may_monitor() {
        return request.respond(Page::still("cluster", "Your data"), Ok(request.viewer().index()));
    }
    let content = async {
        let cluster = request.site.status_poll.recent().await;
        Ok(PreEscaped(blocking(move || overview_html(&cluster)).await))
    };
    request.respond(Page::live("cluster", "Cluster").with_script("plots.js"), content.await)
}

/// Builds a page in memory from the member's pool, and keeps that until the page is sent.
async fn reserve_memory(State(pool): State<ResponsePool>, request: Request, next: Next) -> Response {
    let reader = pool.reader("console", client(request.extensions()).map(|client| client.remote));
    let reserved = reader.reserve(PAGE_MEMORY_BYTES.min(reader.bytes_max())).await;
    let mut reservation = reserved.expect("it is within the connection's share");
    next.run(request).await.map(|page| {
        reservation.shrink_to(page.size_hint().lower() as usize);
        Body::new(ReservedBody::new(page, reservation))
    })
}

/// The most that a page reads: one step of a search.
const PAGE_MEMORY_BYTES: usize = 16 << 20;
