//! The page that lists the latest entries of the audit log.

use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, Render as _, html};
use triune_listener::requests::AuditKind;
use triune_mq::AUDIT_TOPIC;
use triune_mq::internal::api::Inspector;

use super::clients::explain_outcomes;
use super::request::{Failure, Page, PageRequest, text_field};
use crate::audit::{AuditEntry, AuditFilter};
use crate::markup::Column::{Name, Text};
use crate::markup::{Row, escaped_key, optional, short_name, table};
use crate::text::{count, utc};

pub(super) async fn audit(request: PageRequest) -> Response {
    let kind = AuditKind::ALL.into_iter().find(|kind| kind.name() == request.text("kind"));
    let fields = html! {
        (text_field(&request, "Contains text", "find"))
        label {
            span { "Kind" }
            select name="kind" {
                option value="" { "all" }
                @for it in AuditKind::ALL { option selected[Some(it) == kind] { (it.name()) } }
            }
        }
    };
    request.respond(Page::still("audit", "Audit log").with_fields(fields), content(&request, kind).await)
}

async fn content(request: &PageRequest, kind: Option<AuditKind>) -> Result<Markup, Failure> {
    request.require_current_users()?;
    if !Inspector::may_read(&request.visitor, AUDIT_TOPIC) {
        return Err(Failure(StatusCode::FORBIDDEN, "This page requires the auditor or root role.".into()));
    }
    let filter = AuditFilter { kind, text: request.text("find"), limit: ENTRIES_MAX };
    let audit = filter.read(&request.site.logins).await;
    let audit = audit.map_err(|error| Failure::unavailable(format!("Cannot read the audit log: {error}.")))?;
    let entries = &audit.entries;
    let (shown, pager) = request.paginate(entries);
    let columns =
        [Name("Time (UTC)"), Name("User"), Name("Operation"), Text("Target"), Name("Outcome"), Name("Client")];
    Ok(html! {
        (explain_outcomes(shown.iter().map(|entry| entry.outcome.as_str())))
        (table("audit", columns, shown.iter().map(row)))
        @if entries.is_empty() { p.dim { "No matching audit log entries." } }
        (pager)
        @if let Some(notice) = audit.eviction_notice() { p.dim { (notice) } }
        @if entries.len() == ENTRIES_MAX { p.dim { "Only the latest matches are shown. Narrow the search to find earlier ones." } }
    })
}

fn row(entry: &AuditEntry) -> Row<6> {
    let client = html! {
        (optional(entry.host.as_ref()))
        @if let Some(name) = &entry.client_name { " " (short_name(name)) }
    };
    // A target can be a sentence, which may break between its words.
    let words = entry.target.iter().flat_map(|target| target.split(' '));
    let cells = [
        utc(entry.time_ms).render(),
        entry.user.as_deref().map_or_else(|| html! { span.dim { "anonymous" } }, short_name),
        html! { span.dim { (optional(entry.port.as_ref())) } " " (entry.operation) },
        html! { @for word in words { (escaped_key(word)) " " } },
        html! { (entry.outcome) @if entry.count > 1 { " × " (count(entry.count)) } },
        client,
    ];
    Row { cells, is_bad: entry.outcome != "ok" }
}

const ENTRIES_MAX: usize = 1_000;
