//! The page that finds records in all partitions of a topic.
//!
//! Each request runs one bounded step of the search, and ends with a link to the next. `search.js` follows those links
//! until it has enough, or until the user stops it. The link carries all state, so the member keeps none.

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, html};
use triune_mq::internal::api::{Cursor, Findings, Search};

use super::queue::{inspector, records_table, topic_link};
use super::request::{Failure, Page, PageRequest, text_field};
use crate::blocking::blocking;
use crate::text::{count, parse_utc, preview};
use crate::value::Details;

pub(super) async fn search(request: PageRequest) -> Response {
    let page = Page::still("topics", &format!("Search in {}", preview(request.bytes("name"))));
    request.respond(page.with_fields(fields(&request)).with_script("search.js"), content(&request).await)
}

/// Renders the fields of a search in the topic that the URL names.
pub(super) fn fields(request: &PageRequest) -> Markup {
    html! {
        input type="hidden" name="name" value=(request.text("name"));
        (text_field(request, "Exact key", "key"))
        (text_field(request, "Contains text", "text"))
        @for (label, name) in [("From (UTC)", "from"), ("Until (UTC)", "until")] {
            label { span { (label) } input type="datetime-local" step="1" name=(name) value=(request.text(name)); }
        }
    }
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    let name = request.text("name");
    let search = parse(request)?;
    let cursor = Cursor {
        partition: request.number::<u16>("partition").unwrap_or(0).into(),
        offset: request.number("offset").unwrap_or(0),
    };
    let findings = inspector(request)?.search(&request.visitor, &name, &search, cursor).await?;
    let progress = progress(request, &name, &findings);
    let details = if search.key.is_some() || search.text.is_some() { Details::Expanded } else { Details::Collapsed };
    let table = blocking(move || records_table(&name, &findings.matches, details)).await;
    Ok(html! { (progress) div id="found" { (table) } })
}

fn parse(request: &PageRequest) -> Result<Search, Failure> {
    let bytes = |name| Some(Bytes::copy_from_slice(request.bytes(name))).filter(|bytes| !bytes.is_empty());
    let invalid = || Failure(StatusCode::BAD_REQUEST, "Invalid time. Use the format 2026-12-31T16:23:24.".into());
    let time_ms = |name| match request.text(name).as_str() {
        "" => Ok(None),
        text => parse_utc(text).map(Some).ok_or_else(invalid),
    };
    // The range includes its whole last second.
    let until_ms = time_ms("until")?.map(|ms| ms + 999);
    Ok(Search { key: bytes("key"), text: bytes("text"), from_ms: time_ms("from")?, until_ms })
}

/// Summarizes the steps so far, and links to the next.
fn progress(request: &PageRequest, name: &str, findings: &Findings) -> Markup {
    let so_far = |name, more: u64| request.number::<u64>(name).unwrap_or(0).saturating_add(more);
    let found = so_far("found", findings.matches.len() as u64);
    let compared = so_far("compared", findings.compared);
    let blocked = so_far("blocked", findings.blocked);
    let next_url = |Cursor { partition, offset }| {
        request.link_with_all([
            ("partition", partition.to_string()),
            ("offset", offset.to_string()),
            ("found", found.to_string()),
            ("compared", compared.to_string()),
            ("blocked", blocked.to_string()),
        ])
    };
    html! {
        p.pager id="progress" role="status" {
            span {
                "Found " strong { (count(found)) } " among " (count(compared)) " records of " (topic_link(name)) ". "
                @if blocked > 0 { "Open transactions hide the newest records of " (count(blocked)) " of its partitions." }
                @else if findings.next.is_none() { "The search is complete." }
            }
            @if let Some(next) = findings.next {
                span.dim { "Partitions searched: " (next.partition) " of " (findings.partitions) "." }
                a id="continue" href=(next_url(next)) { "Continue" }
            }
        }
    }
}
