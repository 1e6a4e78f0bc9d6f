//! A page request with its user and parameters, and the layout around the response.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse as _, Response};
use maud::{DOCTYPE, Markup, html};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use triune_listener::Client;
use triune_listener::escapes::{escape, unescape};
use triune_listener::http::{self, Visitor};
use triune_member::{MemberClient, Reader};

use super::Site;
use super::sections::{Section, Viewer};
use crate::markup::{prose, short_name};
use crate::text::count;

/// The extractor of every page. It admits any user, and each page checks the permissions that it needs.
pub(super) struct PageRequest {
    pub(super) site: Site,
    pub(super) visitor: Visitor,
    pub(super) client: Arc<Client>,
    /// The parameters of the URL. A store's keys can be any bytes, so a value is written as the pages show keys.
    parameters: BTreeMap<String, Vec<u8>>,
    /// Whether the member's user table was current before the login was checked. See [`PageRequest::require_current_users`].
    had_current_users: bool,
}

/// What surrounds a page's content.
pub(super) struct Page {
    /// The link of its section.
    tab: &'static str,
    title: String,
    /// Whether the browser keeps fetching the content, or the part of it that has the attribute `data-live`.
    is_live: bool,
    /// The file of a script that only this page needs.
    script: Option<&'static str>,
    /// The fields of a form. They stay while the content is replaced.
    fields: Option<Markup>,
}

/// A status and a message, shown in place of a page's content.
pub(super) struct Failure(pub(super) StatusCode, pub(super) String);

impl FromRequestParts<Site> for PageRequest {
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, site: &Site) -> Result<Self, Response> {
        let had_current_users = site.logins.is_ready();
        let visitor = Visitor::from_request_parts(request, site).await?;
        let client = Arc::clone(http::client(&request.extensions).expect("the listener adds the client"));
        // Another site's page can point its own host name at this port (DNS rebinding). Without users, no login would
        // stop it.
        if visitor.may_be_rebound(&site.logins, request) {
            return Err((
                StatusCode::FORBIDDEN,
                "with authentication disabled, open the console as localhost, by IP address, or by the member's advertised host\n",
            )
                .into_response());
        }
        let decode = |name: &str, text: &str| {
            let typed = Vec::from_iter(percent_decode_str(&text.replace('+', " ")));
            if name == LITERAL_PARAMETER { typed } else { unescape(&typed) }
        };
        let pairs = request.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
        let parameters = pairs.map(|(name, value)| (name.to_owned(), decode(name, value))).collect();
        Ok(Self { site: site.clone(), visitor, client, parameters, had_current_users })
    }
}

impl PageRequest {
    pub(super) fn member_client(&self) -> &MemberClient {
        self.site.logins.member_client()
    }

    /// Whether this member knows a leader of group 0.
    pub(super) fn has_leader(&self) -> bool {
        self.member_client().topology().borrow().leader.is_some()
    }

    /// Returns this connection's access to the memory for responses.
    pub(super) fn reader(&self) -> Reader {
        self.member_client().responses().reader("console", Some(self.client.remote))
    }

    /// Returns a parameter of the URL, or nothing if it is missing.
    pub(super) fn bytes(&self, name: &str) -> &[u8] {
        self.parameters.get(name).map_or(&[], Vec::as_slice)
    }

    pub(super) fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(self.bytes(name)).into_owned()
    }

    pub(super) fn number<N: FromStr>(&self, name: &str) -> Option<N> {
        self.text(name).parse().ok()
    }

    /// Whether the URL has this parameter, even an empty one.
    pub(super) fn has(&self, name: &str) -> bool {
        self.parameters.contains_key(name)
    }

    /// Links to this page with one parameter changed.
    pub(super) fn link_with(&self, name: &str, value: impl AsRef<[u8]>) -> String {
        self.link_with_all([(name, value)])
    }

    pub(super) fn link_with_all<const N: usize>(&self, changes: [(&str, impl AsRef<[u8]>); N]) -> String {
        let mut parameters = BTreeMap::from_iter(self.parameters.iter().map(|(name, value)| (&**name, &**value)));
        parameters.extend(changes.iter().map(|(name, value)| (*name, value.as_ref())));
        link("", parameters)
    }

    /// Returns the requested page of a long table, and the links to its other pages.
    pub(super) fn paginate<'a, T>(&self, rows: &'a [T]) -> (&'a [T], Markup) {
        let first = self.number("skip").filter(|skip| *skip < rows.len()).unwrap_or(0);
        let end = rows.len().min(first + ROWS_MAX);
        let links = html! {
            @if end - first < rows.len() {
                p.pager {
                    span.dim { (count(first as u64 + 1)) " to " (count(end as u64)) " of " (count(rows.len() as u64)) }
                    @if first > 0 { a href=(self.link_with("skip", first.saturating_sub(ROWS_MAX).to_string())) { "Previous" } }
                    @if end < rows.len() { a href=(self.link_with("skip", end.to_string())) { "Next" } }
                }
            }
        };
        (rows.get(first..end).unwrap_or_default(), links)
    }

    pub(super) fn require_monitor(&self) -> Result<(), Failure> {
        let text = "This page requires the monitor or root role. Other pages show what your roles allow.";
        if self.visitor.may_monitor() { Ok(()) } else { Err(Failure(StatusCode::FORBIDDEN, text.into())) }
    }

    /// Also true while authentication is off.
    pub(super) fn is_root(&self) -> bool {
        self.viewer().is_root()
    }

    pub(super) fn viewer(&self) -> Viewer<'_> {
        Viewer { visitor: &self.visitor, logins: &self.site.logins }
    }

    /// Pages that name the keys and users of all clients need this, as the admin API does.
    pub(super) fn require_root(&self) -> Result<(), Failure> {
        self.require_current_users()?;
        let text = "This page requires the root role, because it shows users and keys.";
        if self.is_root() { Ok(()) } else { Err(Failure(StatusCode::FORBIDDEN, text.into())) }
    }

    /// Fails unless the permissions were checked against a current user table. Pages that show stored data need this.
    ///
    /// A member that has had no leader since its start may not know that authentication is on, or that a permission was
    /// revoked.
    pub(super) fn require_current_users(&self) -> Result<(), Failure> {
        let text =
            "This member cannot check permissions until it has reached a leader. Open the console of another member.";
        if self.had_current_users { Ok(()) } else { Err(Failure::unavailable(text)) }
    }

    pub(super) fn respond(&self, page: Page, content: Result<Markup, Failure>) -> Response {
        let (status, content) = match content {
            Ok(content) => (StatusCode::OK, content),
            Err(failure) => (failure.0, failure.markup()),
        };
        let headers = [
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-store"),
        ];
        (status, headers, Html(self.frame(page, &content).into_string())).into_response()
    }

    fn frame(&self, Page { tab, title, is_live, script, fields }: Page, content: &Markup) -> Markup {
        let cluster_name = self.site.status_poll.recorder.cluster_name.lock().clone();
        let has_data_groups = self.member_client().topology().borrow().placement.has_data_groups();
        let tabs = self.viewer().sections().filter(|it| has_data_groups || it.href == tab || it.href != "placement");
        let may_be_stale = LOCAL_SECTIONS.contains(&tab) && !self.has_leader();
        html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (title) @if !cluster_name.is_empty() { " · " (cluster_name) } " · Triune" }
                    link rel="icon" href="data:,";
                    link rel="stylesheet" href="console.css";
                    @if is_live { script type="module" src="live.js" {} }
                    @if let Some(script) = script { script type="module" src=(script) {} }
                }
                body {
                    header {
                        strong { "Triune" }
                        @if !cluster_name.is_empty() { span.cluster title=(cluster_name) { (cluster_name) } }
                        nav { @for Section { href, name, .. } in tabs { a href=(href) aria-current=[(href == tab).then_some("page")] { (name) } } }
                        span.dim.user {
                            @if let Some(account) = &self.visitor.account { (short_name(&account.user.name)) " at " }
                            (self.site.status_poll.recorder.name)
                        }
                        @if is_live { label { input id="live" type="checkbox" checked; " Live" } }
                    }
                    main {
                        div id="stale" role="alert" {}
                        div id="leaderless" role="status" {
                            @if may_be_stale { "The cluster has no leader. This page shows the member's own copy, which may be stale." }
                        }
                        h1 { (title) }
                        @if let Some(fields) = fields { form { (fields) button { "Show" } } }
                        div id="content" { (content) }
                    }
                }
            }
        }
    }
}

impl Page {
    pub(super) fn live(tab: &'static str, title: &str) -> Self {
        Self { is_live: true, ..Self::still(tab, title) }
    }

    pub(super) fn still(tab: &'static str, title: &str) -> Self {
        Self { tab, title: title.into(), is_live: false, script: None, fields: None }
    }

    pub(super) fn with_script(self, script: &'static str) -> Self {
        Self { script: Some(script), ..self }
    }

    pub(super) fn with_fields(self, fields: Markup) -> Self {
        Self { fields: Some(fields), ..self }
    }
}

impl Failure {
    pub(super) fn unavailable(text: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, text.to_string())
    }

    pub(super) fn markup(&self) -> Markup {
        html! { div.problem { (prose(&self.1)) } }
    }
}

/// Says why a list is empty: there is no `item`, or none matches the filter.
pub(super) fn empty_list(request: &PageRequest, item: &str) -> Markup {
    html! { p.dim { @if request.bytes("filter").is_empty() { "No " (item) "s." } @else { "No " (item) " matches." } } }
}

pub(super) fn link<'a>(path: &str, parameters: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> String {
    let encode = |text: &str| percent_encode(text.as_bytes(), NON_ALPHANUMERIC).to_string();
    let pairs =
        parameters.into_iter().map(|(name, value)| format!("{}={}", encode(name), encode(&as_typed(name, value))));
    format!("{path}?{}", Vec::from_iter(pairs).join("&"))
}

/// Returns the URL of a whole value that has this size. `place` is what the page of `store` needs to find it.
pub(super) fn value_link<'a>(store: &str, bytes: u64, place: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> String {
    format!("{}&store={store}&bytes={bytes}", link("value", place))
}

/// Renders a form field that retains its submitted value.
pub(super) fn text_field(request: &PageRequest, label: &str, name: &str) -> Markup {
    html! { label { span { (label) } input type="search" name=(name) value=(as_typed(name, request.bytes(name))); } }
}

fn as_typed(name: &str, value: &[u8]) -> String {
    if name == LITERAL_PARAMETER { String::from_utf8_lossy(value).into_owned() } else { escape(value) }
}

/// The part of a value to search for. It has no escapes, because a value is shown with its backslashes as they are.
const LITERAL_PARAMETER: &str = "text";
/// The sections that show this member's own replicas.
const LOCAL_SECTIONS: [&str; 5] = ["placement", "topics", "consumer-groups", "keys", "audit"];
/// The content security policy: only the console's own script and style sheet, and no frames.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
pub(super) const ROWS_MAX: usize = 100;
