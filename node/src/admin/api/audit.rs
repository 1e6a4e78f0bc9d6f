//! The admin API and the audit log: the handler that reads it, and the entries for the API's own requests.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Extensions, Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use triune_console::{AuditEntries, AuditFilter};
use triune_listener::http;
use triune_listener::requests::{AuditKind, AuditLog, Caller, Name, Outcome, Record, Subject};
use triune_member::clock::boot_time;

use super::AdminApi;
use super::access::Root;
use super::audit_context::AuditContext;
use super::error::{ApiError, ApiResult, Json};

/// Returns the latest entries that match the query.
pub(super) async fn list(root: Root, uri: Uri) -> ApiResult<AuditEntries> {
    let filter = parse_filter(uri.query().unwrap_or_default())?;
    root.api.console.audit(&filter).await.map(Json).map_err(ApiError::of_read)
}

fn parse_filter(query: &str) -> Result<AuditFilter, ApiError> {
    let invalid = || ApiError::bad_request(PARAMETERS);
    let mut filter = AuditFilter { kind: None, text: String::new(), limit: 100 };
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=').ok_or_else(invalid)? {
            ("kind", name) => {
                filter.kind = Some(AuditKind::ALL.into_iter().find(|it| it.name() == name).ok_or_else(invalid)?);
            }
            ("find", text) => filter.text = percent_decode_str(text).decode_utf8_lossy().into_owned(),
            ("limit", number) => filter.limit = number.parse().map_err(|_| invalid())?,
            _ => return Err(invalid()),
        }
    }
    Ok(filter)
}

/// Middleware that records an audit entry for each change and each denial.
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

/// An in-flight request. Its entry is recorded on drop, so also if the client disconnects.
struct OpenRequest {
    log: AuditLog,
    record: Record,
    path: String,
    context: Arc<Mutex<AuditContext>>,
}

impl OpenRequest {
    fn new(log: AuditLog, method: &Method, uri: &Uri) -> Self {
        let operation = if method == Method::POST { "POST" } else { "GET" };
        let record = Record { outcome: Outcome::Unanswered, ..Record::new(operation, Caller::default(), boot_time()) };
        Self { log, record, path: uri.path().to_owned(), context: Arc::default() }
    }

    fn begin(&mut self, extensions: &mut Extensions) {
        if let Some(client) = http::client(extensions) {
            self.record.caller.addr = client.remote;
        }
        extensions.insert(Arc::clone(&self.context));
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let AuditContext { user, body } = &*self.context.lock();
        let (kind, target) = match body {
            _ if self.record.outcome == Outcome::Denied => (AuditKind::Denial, self.path.clone()),
            // Only the body of a change is read, and only after its client was admitted.
            Some(body) => (AuditKind::Administration, format!("{} {}", self.path, compact(body))),
            None => return,
        };
        self.record.caller.user = Name::new(user);
        self.record.subject = Some(Subject::Text(Name::new(target.as_bytes())));
        self.log.add(kind, Some("admin"), &self.record);
    }
}

/// Minifies JSON, so that padding cannot push its content beyond the size limit of an entry.
fn compact(body: &[u8]) -> String {
    serde_json::from_slice::<serde_json::Value>(body).map(|json| json.to_string()).unwrap_or_default()
}

const PARAMETERS: &str = "the parameters are find=TEXT, limit=NUMBER, and kind=administration, deletion or denial";
