//! The page that finds records in all partitions of a topic.
//!
//! Each request runs one bounded step of the search, and ends with a link to the next. `search.js` follows those links
//! until it has enough, or until the user stops it. The link carries all state, so the member keeps none.

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, html};
use triune_mq::api::{Cursor, Findings, Search};

use super::queue::{inspector, records_table, topic_link};
use super::request::{Failure, Page, PageRequest, text_field};
use crate::blocking::blocking;
use crate::markup::Details;
use crate::text::{count, parse_utc, preview};

pub(super) async fn search(visit: PageRequest) -> Response {
    let page = Page::still("topics", &format!("Search in {}", preview(visit.bytes("name"))));
    visit.respond(page.with_fields(fields(&visit)).with_script("search.js"), content(&visit).await)
}

/// Renders the fields of a search in the topic that the URL names.
pub(super) fn fields(visit: &PageRequest) -> Markup {
    html! {
        input type="hidden" name="name" value=(visit.text("name"));
        (text_field(visit, "Exact key", "key"))
        (text_field(visit, "Contains text", "text"))
        @for (label, name) in [("From (UTC)", "from"), ("Until (UTC)", "until")] {
            label { span { (label) } input type="datetime-local" step="1" name=(name) value=(visit.text(name)); }
        }
    }
}

async fn content(visit: &PageRequest) -> Result<Markup, Failure> {
    let name = visit.text("name");
    let search = parse(visit)?;
    let cursor = Cursor {
        partition: visit.number::<u16>("partition").unwrap_or(0).into(),
        offset: visit.number("offset").unwrap_or(0),
    };
    let findings = inspector(visit)?.search(&visit.visitor, &name, &search, cursor).await?;
    let progress = progress(visit, &name, &findings);
    let details = if search.key.is_some() || search.text.is_some() { Details::Expanded } else { Details::Collapsed };
    let table = blocking(move || records_table(&name, &findings.matches, details)).await;
    Ok(html! { (progress) div id="found" { (table) } })
}

fn parse(visit: &PageRequest) -> Result<Search, Failure> {
    let bytes = |name| Some(Bytes::copy_from_slice(visit.bytes(name))).filter(|bytes| !bytes.is_empty());
    let invalid = || Failure(StatusCode::BAD_REQUEST, "Invalid time. Use the format 2026-12-31T16:23:24.".into());
    let time_ms = |name| match visit.text(name).as_str() {
        "" => Ok(None),
        text => parse_utc(text).map(Some).ok_or_else(invalid),
    };
    // The range includes its whole last second.
    let until_ms = time_ms("until")?.map(|ms| ms + 999);
    Ok(Search { key: bytes("key"), text: bytes("text"), from_ms: time_ms("from")?, until_ms })
}

/// Summarizes the steps so far, and links to the next.
fn progress(visit: &PageRequest, name: &str, findings: &Findings) -> Markup {
    let so_far = |name, more: u64| visit.number::<u64>(name).unwrap_or(0).saturating_add(more);
    let found = so_far("found", findings.matches.len() as u64);
    let compared = so_far("compared", findings.compared);
    let blocked = so_far("blocked", findings.blocked);
    let next_url = |Cursor { partition, offset }| {
        visit.link_with_all([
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
