//! The queue's pages: topics with their records, and consumer groups with their lag.
//!
//! The queue's [`Inspector`] supplies the data, and checks the visitor's rights as the Kafka port does.

use std::cmp::Reverse;
use std::ops::Range;

use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use triune_mq::api::{InspectError, Inspector};
use triune_mq::consumer_group::{ConsumerGroupLag, LagReport};
use triune_mq::{Countback, QueueError, Record, Setting, TopicDescription};

use super::visit::{Failure, Page, Visit, link};
use crate::text::{count, preview, utc};

pub(super) async fn topics(visit: Visit) -> Response {
    let content = async {
        let mut report = inspector(&visit)?.lag(&visit.visitor).await?;
        let filter = visit.text("filter");
        report.topics.retain(|(name, _)| name.contains(&filter));
        let (topics, pager) = visit.paginate(&report.topics);
        Ok(html! {
            (truncation(&report))
            @if report.is_truncated && !filter.is_empty() { p { "Try the whole name: " (topic_link(&filter)) } }
            table {
                tr { th { "Topic" } th.number { "Partitions" } th.number { "Offsets held" } th.number { "Offsets written" } }
                @for (name, partitions) in topics {
                    tr {
                        td { (topic_link(name)) }
                        td.number { (count(partitions.len() as u64)) }
                        td.number { (sum(partitions.iter().map(|offsets| offsets.end - offsets.start))) }
                        td.number { (sum(partitions.iter().map(|offsets| offsets.end))) }
                    }
                }
            }
            @if topics.is_empty() { p.dim { "No topics." } }
            (pager)
        })
    };
    visit.respond(Page::live("topics", "Topics").with_fields(filter_field(&visit)), content.await)
}

pub(super) async fn topic(visit: Visit) -> Response {
    let name = visit.text("name");
    let partition = visit.number::<u16>("partition").unwrap_or(0);
    let content = async {
        let (topic, offsets) = inspector(&visit)?.topic(&visit.visitor, &name).await?;
        let stored = offsets.get(usize::from(partition)).cloned();
        let records = records(&visit, &topic, partition, stored).await.unwrap_or_else(|failure| failure.markup());
        let settings = Setting::ALL.iter().filter(|setting| topic.settings.overrides(**setting));
        let offsets = Vec::from_iter(offsets.into_iter().enumerate());
        let (offsets, pager) = visit.paginate(&offsets);
        Ok(html! {
            p.dim { @for setting in settings { code { (setting.name()) "=" (topic.settings.text(*setting)) } " " } }
            h2 { "Committed records of partition " (partition) }
            (records)
            h2 { "Partitions" }
            table {
                tr { th { "Partition" } th.number { "First offset" } th.number { "Next offset" } }
                @for (index, offsets) in offsets {
                    @let index = index.to_string();
                    tr {
                        td { a href=(link("", [("name", name.as_bytes()), ("partition", index.as_bytes())])) { (index) } }
                        td.number { (count(offsets.start)) }
                        td.number { (count(offsets.end)) }
                    }
                }
            }
            (pager)
        })
    };
    let fields = html! {
        input type="hidden" name="name" value=(name);
        label { "Partition " input type="number" name="partition" min="0" value=(partition); }
        label { "From offset " input type="number" name="offset" min="0" value=(visit.text("offset")) placeholder="newest"; }
    };
    let page = Page::still("topics", &format!("Topic {}", preview(name.as_bytes())));
    visit.respond(page.with_fields(fields), content.await)
}

/// Shows some records of a partition, by default the newest. `stored` has its offsets, or `None` if it does not exist.
async fn records(
    visit: &Visit,
    topic: &TopicDescription,
    partition: u16,
    stored: Option<Range<i64>>,
) -> Result<Markup, Failure> {
    let stored = stored.ok_or(InspectError::Queue(QueueError::UnknownTopicOrPartition))?;
    // The offset comes from the URL, so it is limited to the stored range.
    let chosen = visit.number::<i64>("offset").map(|offset| offset.min(stored.end).max(stored.start));
    let inspector = inspector(visit)?;
    let page_before = |end| {
        let countback = Countback::new(stored.start..end, RECORDS_MAX.unsigned_abs());
        inspector.count_back(&visit.visitor, topic, partition.into(), countback)
    };
    let first = match chosen {
        Some(offset) => offset,
        None => page_before(stored.end).await?,
    };
    let earlier = page_before(first).await?;
    let (records, next) =
        inspector.records(&visit.visitor, topic, partition.into(), first..first + RECORDS_MAX).await?;
    let nullable = |bytes: Option<&[u8]>| {
        html! {
            @if let Some(bytes) = bytes { code { (preview(bytes)) } } @else { span.dim { "null" } }
        }
    };
    Ok(html! {
        table id="records" {
            tr { th.number { "Offset" } th { "Time (UTC)" } th { "Key" } th { "Value" } th { "Headers" } }
            @for Record { offset, timestamp_ms, key, value, headers } in &records {
                tr {
                    td.number { (offset) }
                    td.whole { (utc(*timestamp_ms)) }
                    td { (nullable(key.as_deref())) }
                    td { (nullable(value.as_deref())) }
                    td {
                        @for (name, value) in headers { div { code { (preview(name)) "=" } (nullable(value.as_deref())) } }
                        @if headers.len() == Inspector::HEADERS_MAX { "…" }
                    }
                }
            }
        }
        @if records.is_empty() { p.dim { "No committed records here." } }
        p.pager {
            @if earlier < first { a href=(visit.link_with("offset", earlier.to_string())) { "Earlier" } }
            @if (first + 1..stored.end).contains(&next) { a href=(visit.link_with("offset", next.to_string())) { "Later" } }
        }
    })
}

pub(super) async fn consumer_groups(visit: Visit) -> Response {
    let content = async {
        let mut report = inspector(&visit)?.lag(&visit.visitor).await?;
        let filter = visit.text("filter");
        report.groups.retain(|group| group.id.contains(&filter));
        report.groups.sort_by_cached_key(|group| (Reverse(lag(group)), group.id.clone()));
        let (groups, pager) = visit.paginate(&report.groups);
        Ok(html! {
            (truncation(&report))
            table {
                tr { th { "Consumer group" } th.number { "Lag" } th.number { "Consumers" } th.number { "Topics" } }
                @for group in groups {
                    tr {
                        td { a href=(link("consumer-group", [("id", group.id.as_bytes())])) { (preview(group.id.as_bytes())) } }
                        td.number { (count(lag(group))) }
                        td.number { (group.members) }
                        td.number { (group.topics.len()) }
                    }
                }
            }
            @if groups.is_empty() { p.dim { "No consumer groups." } }
            (pager)
        })
    };
    visit.respond(Page::live("consumer-groups", "Consumer groups").with_fields(filter_field(&visit)), content.await)
}

pub(super) async fn consumer_group(visit: Visit) -> Response {
    let id = visit.text("id");
    let content = async {
        let report = inspector(&visit)?.lag(&visit.visitor).await?;
        let unknown = || Failure(StatusCode::NOT_FOUND, "The list of consumer groups does not have this one.".into());
        let group = report.groups.iter().find(|group| group.id == id).ok_or_else(unknown)?;
        let rows = group.topics.iter().flat_map(|(topic, partitions)| partitions.iter().map(move |at| (topic, at)));
        let mut rows = Vec::from_iter(rows);
        rows.sort_by_key(|(_, at)| Reverse(at.lag));
        let (rows, pager) = visit.paginate(&rows);
        Ok(html! {
            p.dim { "Consumers: " (group.members) ". Lag: " (count(lag(group))) "." }
            table {
                tr { th { "Topic" } th.number { "Partition" } th.number { "Committed offset" } th.number { "Lag" } }
                @for (topic, at) in rows {
                    @let partition = at.partition.to_string();
                    @let offset = at.committed.to_string();
                    @let place = [("name", *topic), ("partition", &partition), ("offset", &offset)];
                    tr {
                        td { (topic_link(topic)) }
                        td.number { (partition) }
                        td.number { a href=(link("topic", place.map(|(name, text)| (name, text.as_bytes())))) { (count(at.committed)) } }
                        td.number { (count(at.lag)) }
                    }
                }
            }
            (pager)
        })
    };
    visit.respond(Page::live("consumer-groups", &format!("Consumer group {}", preview(id.as_bytes()))), content.await)
}

fn inspector(visit: &Visit) -> Result<&Inspector, Failure> {
    visit.require_current_users()?;
    Ok(&visit.site.queue)
}

fn lag(group: &ConsumerGroupLag) -> i128 {
    group.topics.iter().flat_map(|(_, partitions)| partitions).map(|at| i128::from(at.lag)).sum()
}

fn sum(numbers: impl Iterator<Item = i64>) -> String {
    count(numbers.map(i128::from).sum::<i128>())
}

fn topic_link(name: &str) -> Markup {
    html! { a href=(link("topic", [("name", name.as_bytes())])) { (name) } }
}

fn filter_field(visit: &Visit) -> Markup {
    html! { label { "Name contains " input type="search" name="filter" value=(visit.text("filter")); } }
}

fn truncation(report: &LagReport) -> Markup {
    html! { @if report.is_truncated { div.problem { "There are too many partitions or offsets to list all of them, or no replica of a partition answers." } } }
}

impl From<InspectError> for Failure {
    fn from(error: InspectError) -> Self {
        let status = match error {
            InspectError::Denied => StatusCode::FORBIDDEN,
            InspectError::Queue(QueueError::UnknownTopicOrPartition) => StatusCode::NOT_FOUND,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, format!("Cannot show this: {error}."))
    }
}

const RECORDS_MAX: i64 = 20;
