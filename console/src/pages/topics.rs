//! The page that lists the topics, with their sizes and rates.

use axum::response::Response;
use maud::{Markup, Render as _, html};

use super::queue::{inspector, topic_link, truncation};
use super::request::{Failure, Page, PageRequest, empty_list, text_field};
use crate::markup::Column::{Name, Number};
use crate::markup::{optional, table};
use crate::text::{count, decimal, size};

pub(super) async fn topics(request: PageRequest) -> Response {
    let page = Page::live("topics", "Topics").with_fields(text_field(&request, "Name contains", "filter"));
    request.respond(page, content(&request).await)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    let inspector = inspector(request)?;
    let mut report = inspector.lag(&request.visitor).await?;
    let filter = request.text("filter").trim().to_owned();
    report.topics.retain(|(name, _)| name.contains(&filter));
    let (topics, pager) = request.paginate(&report.topics);
    // The list is useful even without sizes.
    let names = topics.iter().map(|(name, _)| name.clone()).collect();
    let sizes = inspector.sizes(&request.visitor, names).await.unwrap_or_default();

    let mut rows = Vec::new();
    for (name, partitions) in topics {
        rows.push([
            topic_link(name),
            count(partitions.len() as u64).render(),
            optional(sizes.get(name).map(|sizes| size(sizes.iter().sum()))),
            optional(inspector.rate(&request.visitor, name).await.map(decimal)),
        ]);
    }
    Ok(html! {
        (truncation(&report))
        @if report.is_truncated && !filter.is_empty() { p { "Try the exact name: " (topic_link(&filter)) } }
        (table("topics", [Name("Topic"), Number("Partitions"), Number("Size"), Number("Records/s")], rows))
        @if topics.is_empty() { (empty_list(request, "topic")) }
        (pager)
    })
}
