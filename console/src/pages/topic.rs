//! The page of one topic: its size, rate and consumers, its newest records or those of one partition, its partitions
//! and its settings.
//!
//! Only the activity at its top is live, so that records do not move while they are being read.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::Response;
use futures_util::future::join_all;
use maud::{Markup, Render as _, html};
use triune_mq::internal::api::{InspectError, Inspector, PageAt, RecordPage};
use triune_mq::internal::consumer_group::LagReport;
use triune_mq::internal::{QueueError, Setting, TopicDescription};

use super::queue::{RecordsAt, consumer_group_link, inspector, records_table, records_url};
use super::request::{Failure, Page, PageRequest, ROWS_MAX, link};
use super::search;
use crate::blocking::blocking;
use crate::markup::Column::{Name, Number};
use crate::markup::{key, optional, stats, table};
use crate::text::{count, decimal, preview, size};
use crate::value::Details;

pub(super) async fn topic(request: PageRequest) -> Response {
    let name = request.text("name");
    let page = Page::live("topics", &format!("Topic {}", preview(name.as_bytes())));
    request.respond(page, content(&request, &name).await)
}

/// Serves only the live part of the page.
pub(super) async fn activity(request: PageRequest) -> Response {
    let name = request.text("name");
    let content = async { activity_of(&request, &name, &sizes(&request, &name).await?).await };
    request.respond(Page::still("topics", "Activity"), content.await)
}

async fn content(request: &PageRequest, name: &str) -> Result<Markup, Failure> {
    let (topic, offsets) = match inspector(request)?.topic(&request.visitor, name).await {
        Err(InspectError::Queue(QueueError::UnknownTopicOrPartition)) => return Err(unknown()),
        found => found?,
    };
    let sizes = sizes(request, name).await?;
    let activity = activity_of(request, name, &sizes).await?;
    let has_offset = request.has("offset") || request.has("before");
    let partition = request.number::<u16>("partition").or(has_offset.then_some(0));
    let records = match partition {
        Some(partition) => {
            records(request, &topic, partition.into(), offsets.get(usize::from(partition)).cloned()).await
        }
        None => newest_records(request, &topic, &offsets).await,
    };
    let records = records.unwrap_or_else(|failure| failure.markup());
    Ok(html! {
        div data-live=(link("topic-activity", [("name", name.as_bytes())])) { (activity) }
        @if Inspector::may_read(&request.visitor, name) {
            h2 { "Search all partitions" }
            form action="search" { (search::fields(request)) button { "Search" } }
        }
        @if let Some(partition) = partition {
            h2 id="records-title" { "Committed records of partition " (partition) }
            form action="#records-title" {
                input type="hidden" name="name" value=(name);
                input type="hidden" name="partition" value=(partition);
                label { span { "From offset" } input type="number" name="offset" min="0" value=(request.text("offset")) placeholder="newest"; }
                button { "Show" }
                a href=(link("topic", [("name", name.as_bytes())])) { "All partitions" }
            }
        } @else {
            h2 { "Newest records" }
        }
        (records)
        h2 { "Partitions" }
        (partitions(request, &topic, offsets, &sizes).await?)
        @if Inspector::may_see_settings(&request.visitor, name) {
            h2 { "Settings" }
            (settings(&topic))
        }
    })
}

/// Returns the size of each partition.
async fn sizes(request: &PageRequest, name: &str) -> Result<Vec<u64>, Failure> {
    inspector(request)?.sizes(&request.visitor, vec![name.into()]).await?.remove(name).ok_or_else(unknown)
}

fn unknown() -> Failure {
    let text = "This topic does not exist. If it was deleted, the audit log shows by whom.";
    Failure(StatusCode::NOT_FOUND, text.into())
}

async fn activity_of(request: &PageRequest, name: &str, sizes: &[u64]) -> Result<Markup, Failure> {
    let inspector = inspector(request)?;
    let report = inspector.lag(&request.visitor).await?;
    let rate = inspector.rate(&request.visitor, name).await;
    let consumers = consumers(&report, name);
    Ok(html! {
        (stats([
            ("Size", size(sizes.iter().sum())),
            ("Records per second", rate.map_or("…".into(), decimal)),
            ("Partitions", count(sizes.len() as u64)),
            ("Consumer groups", count(consumers.len() as u64)),
        ]))
        (table("consumers", [Name("Consumer group"), Number("Members"), Number("Lag")], consumers.into_iter().take(ROWS_MAX)))
    })
}

/// Returns a row for each consumer group that reads the topic.
fn consumers(report: &LagReport, topic: &str) -> Vec<[Markup; 3]> {
    let rows = report.groups.iter().filter_map(|group| {
        let lag = group.topics.iter().find(|it| it.name == topic)?.lag;
        Some([consumer_group_link(&group.id), group.members.render(), count(lag).render()])
    });
    rows.collect()
}

/// Shows the committed records with the latest timestamps among the last page of each partition.
async fn newest_records(
    request: &PageRequest,
    topic: &TopicDescription,
    offsets: &[Range<i64>],
) -> Result<Markup, Failure> {
    let inspector = inspector(request)?;
    if !Inspector::may_read(&request.visitor, &topic.name) {
        return Err(InspectError::Denied.into());
    }
    let partitions = Vec::from_iter((0..).zip(offsets).filter(|(_, stored)| !stored.is_empty()));
    let mut is_complete = partitions.len() <= PARTITIONS_READ_MAX;
    let mut records = Vec::new();
    let mut failures = Vec::new();
    let deadline = Instant::now() + NEWEST_RECORDS_TIMEOUT;
    // One partition at a time, because a record keeps its whole batch in memory.
    for (partition, stored) in partitions.into_iter().take(PARTITIONS_READ_MAX) {
        if Instant::now() > deadline {
            is_complete = false;
            break;
        }
        let page = match inspector.records(&request.visitor, topic, partition, PageAt::EndOf(stored.clone())).await {
            Ok(page) => page,
            Err(error) => {
                failures.push(format!("Cannot read partition {partition}: {error}."));
                continue;
            }
        };
        is_complete &= page.offsets.end >= stored.end;
        records.extend(page.records.into_iter().map(|record| (partition, record)));
        records.sort_by_key(|(_, record)| Reverse((record.timestamp_ms, record.offset)));
        records.truncate(NEWEST_RECORDS_MAX);
    }

    let is_empty = records.is_empty();
    let name = topic.name.clone();
    let table = blocking(move || records_table(&name, &records, Details::Collapsed)).await;
    Ok(html! {
        @for failure in &failures { div.problem { (failure) } }
        @if !is_complete {
            p.dim {
                "Newer records may be missing, because the topic has many or slow partitions, large records or an open transaction. "
                "Choose a partition below to see all of its records."
            }
        }
        (table)
        @if is_empty && failures.is_empty() { p.dim { "No committed records here." } }
    })
}

/// Shows some records of a partition, by default the newest. `stored` has its offsets, or `None` if it does not exist.
async fn records(
    request: &PageRequest,
    topic: &TopicDescription,
    partition: i32,
    stored: Option<Range<i64>>,
) -> Result<Markup, Failure> {
    let stored = stored.ok_or(InspectError::Queue(QueueError::UnknownTopicOrPartition))?;
    // An offset comes from the URL, so it is limited to the stored range.
    let chosen = |name| request.number::<i64>(name).map(|offset| offset.min(stored.end).max(stored.start));
    let at = match chosen("offset") {
        Some(offset) => PageAt::StartOf(offset..stored.end),
        None => PageAt::EndOf(stored.start..chosen("before").unwrap_or(stored.end)),
    };
    let RecordPage { offsets, records } = inspector(request)?.records(&request.visitor, topic, partition, at).await?;

    let records = Vec::from_iter(records.into_iter().map(|record| (partition, record)));
    let is_empty = records.is_empty();
    let name = topic.name.clone();
    let url = |at| records_url(&topic.name, partition, at);
    let table = blocking(move || records_table(&name, &records, Details::Collapsed)).await;
    Ok(html! {
        (table)
        @if is_empty { p.dim { "No committed records here." } }
        p.pager {
            @if stored.start < offsets.start { a href=(url(RecordsAt::Before(offsets.start))) { "Earlier" } }
            @if !offsets.is_empty() && offsets.end < stored.end { a href=(url(RecordsAt::Offset(offsets.end))) { "Later" } }
        }
    })
}

async fn partitions(
    request: &PageRequest,
    topic: &TopicDescription,
    offsets: Vec<Range<i64>>,
    sizes: &[u64],
) -> Result<Markup, Failure> {
    let inspector = inspector(request)?;
    let partitions = Vec::from_iter((0..).zip(offsets));
    let (partitions, pager) = request.paginate(&partitions);
    let count_offsets = |(index, offsets): &(i32, Range<i64>)| {
        inspector.count_offsets(&request.visitor, topic, *index, offsets.clone())
    };
    let held = join_all(partitions.iter().map(count_offsets)).await;

    let rows = partitions.iter().zip(held).map(|((index, offsets), held)| {
        [
            html! { a href=(records_url(&topic.name, *index, RecordsAt::End)) { (index) } },
            count(offsets.start).render(),
            count(offsets.end).render(),
            optional(held.ok().map(count)),
            optional(sizes.get(*index as usize).copied().map(size)),
        ]
    });
    let columns =
        [Name("Partition"), Number("First offset"), Number("Next offset"), Number("Retained offsets"), Number("Size")];
    Ok(html! { (table("partitions", columns, rows)) (pager) })
}

fn settings(topic: &TopicDescription) -> Markup {
    let (own, defaults): (Vec<Setting>, _) = Setting::ALL.iter().partition(|it| topic.settings.overrides(**it));
    let list = |settings: &[Setting]| {
        let texts = settings.iter().map(|setting| format!("{}={}", setting.name(), topic.settings.text(*setting)));
        html! { ul.settings { @for text in texts { li { (key(text.as_bytes())) } } } }
    };
    html! {
        @if own.is_empty() { p.dim { "No overrides." } } @else { (list(&own)) }
        details { summary { "Defaults" } (list(&defaults)) }
    }
}

const NEWEST_RECORDS_MAX: usize = 20;
/// No further partition is read after this time. A read may have to wait for a bucket.
const NEWEST_RECORDS_TIMEOUT: Duration = Duration::from_secs(2);
/// Each partition costs a read of up to 1 MiB.
const PARTITIONS_READ_MAX: usize = 32;
