//! The admin API and the audit log: the handler that reads it, and the entries for the API's own requests.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Extensions, Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use triune_listener::http;
use triune_listener::requests::{AuditFrom, AuditKind, AuditLog, AuditQuery, Caller, Name, Outcome, Record, Subject};
use triune_member::clock::boot_time;

use super::AdminApi;
use super::access::Root;
use super::error::{Answer, ApiError, Json};
use super::notes::Notes;
use super::types::{AuditEntries, AuditEntry};

/// Returns the latest entries that match the query. Without a leader, they come from this member's replica.
pub(super) async fn list(root: Root, uri: Uri) -> Answer<AuditEntries> {
    let filter = Filter::parse(uri.query().unwrap_or_default())?;
    // This waits only briefly for a quorum.
    root.api.logins.catch_up().await;
    let mut entries = Vec::new();
    for kind in AuditKind::ALL.into_iter().filter(|kind| filter.kind.is_none_or(|wanted| wanted == *kind)) {
        entries.extend(latest(&root, kind, &filter).await?);
    }
    entries.sort_by_key(|entry| entry.time_ms);
    entries.reverse();
    entries.truncate(filter.limit);
    Ok(Json(AuditEntries { entries }))
}

/// Reads one kind in pages, so that the member is never held up for long. Returns the latest matches, oldest first.
async fn latest(root: &Root, kind: AuditKind, filter: &Filter) -> Result<Vec<AuditEntry>, ApiError> {
    let mut matches = VecDeque::new();
    let mut offset = 0;
    loop {
        let query = AuditQuery { kind, from: AuditFrom::Offset(offset), bytes_max: PAGE_BYTES };
        let linearizable = false;
        let page = AuditLog::read(root.bridge(), query, linearizable).await.map_err(ApiError::of_read)?;
        let Some((last, _)) = page.entries.last() else { return Ok(matches.into()) };
        offset = last + 1;
        let entries =
            page.entries.iter().filter_map(|(_, entry)| serde_json::from_slice::<AuditEntry>(&entry.json).ok());
        matches.extend(entries.filter(|entry| filter.matches(entry)));
        matches.drain(..matches.len().saturating_sub(filter.limit));
    }
}

/// The parameters of a request for entries.
struct Filter {
    kind: Option<AuditKind>,
    /// In lower case.
    text: String,
    limit: usize,
}

impl Filter {
    fn parse(query: &str) -> Result<Self, ApiError> {
        let invalid = || ApiError::bad_request(PARAMETERS);
        let mut filter = Self { kind: None, text: String::new(), limit: 100 };
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=').ok_or_else(invalid)? {
                ("kind", name) => {
                    filter.kind = Some(AuditKind::ALL.into_iter().find(|it| it.name() == name).ok_or_else(invalid)?);
                }
                ("find", text) => filter.text = percent_decode_str(text).decode_utf8_lossy().to_lowercase(),
                ("limit", number) => filter.limit = number.parse().map_err(|_| invalid())?,
                _ => return Err(invalid()),
            }
        }
        Ok(filter)
    }

    fn matches(&self, entry: &AuditEntry) -> bool {
        let fields = [&entry.target, &entry.user, &entry.host, &entry.client_name].into_iter().flatten();
        fields.chain([&entry.operation]).any(|field| field.to_lowercase().contains(&self.text))
    }
}

/// Runs around each handler, and makes an entry for a change or a refusal.
pub(super) async fn record(State(api): State<AdminApi>, mut request: Request, next: Next) -> Response {
    let mut open = OpenRequest::new(api.logins.audit_log().clone(), request.method(), request.uri());
    open.begin(request.extensions_mut());
    let response = next.run(request).await;
    open.record.outcome = match response.status() {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Outcome::Denied,
        StatusCode::GATEWAY_TIMEOUT => Outcome::Unanswered,
        status if status.is_success() => Outcome::Ok,
        _ => Outcome::Failed,
    };
    response
}

/// A request that is being served. Its entry is made when this is dropped, so also if its client hangs up.
struct OpenRequest {
    log: AuditLog,
    record: Record,
    path: String,
    notes: Arc<Mutex<Notes>>,
}

impl OpenRequest {
    fn new(log: AuditLog, method: &Method, uri: &Uri) -> Self {
        let operation = if method == Method::POST { "POST" } else { "GET" };
        let record = Record { outcome: Outcome::Unanswered, ..Record::new(operation, Caller::default(), boot_time()) };
        Self { log, record, path: uri.path().to_owned(), notes: Arc::default() }
    }

    fn begin(&mut self, extensions: &mut Extensions) {
        if let Some(client) = http::client(extensions) {
            self.record.caller.addr = client.remote;
        }
        extensions.insert(Arc::clone(&self.notes));
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let Notes { user, body } = &*self.notes.lock();
        let (kind, target) = match body {
            _ if self.record.outcome == Outcome::Denied => (AuditKind::Refusal, self.path.clone()),
            // Only the body of a change is read, and only after its client was admitted.
            Some(body) => (AuditKind::Administration, format!("{} {}", self.path, compact(body))),
            None => return,
        };
        self.record.caller.user = Name::new(user);
        self.record.subject = Some(Subject::Text(Name::new(target.as_bytes())));
        self.log.add(kind, Some("admin"), &self.record);
    }
}

/// Writes JSON without its white space, which could push all that matters beyond the end of an entry.
fn compact(body: &[u8]) -> String {
    serde_json::from_slice::<serde_json::Value>(body).map(|json| json.to_string()).unwrap_or_default()
}

const PAGE_BYTES: usize = 128 << 10;
const PARAMETERS: &str = "the parameters are find=TEXT, limit=NUMBER, and kind=administration, deletion or refusal";
