//! Shared parts of the queue's pages: access to the [`Inspector`], links, and the table of records.
//!
//! The inspector supplies the data, and checks the user's permissions as the Kafka port does.

use axum::http::StatusCode;
use bytes::Bytes;
use maud::{Markup, Render as _, html};
use triune_mq::RawRecord;
use triune_mq::internal::QueueError;
use triune_mq::internal::api::{InspectError, Inspector, PageAt};
use triune_mq::internal::consumer_group::LagReport;

use super::request::{Failure, PageRequest, link, value_link};
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{key, table};
use crate::text::{PREVIEW_BYTES_MAX, utc};
use crate::value::{Details, Value};

pub(super) fn inspector(request: &PageRequest) -> Result<&Inspector, Failure> {
    request.require_current_users()?;
    Ok(&request.site.queue)
}

pub(super) fn topic_link(name: &str) -> Markup {
    html! { a href=(link("topic", [("name", name.as_bytes())])) { (key(name.as_bytes())) } }
}

pub(super) fn consumer_group_link(id: &str) -> Markup {
    html! { a href=(link("consumer-group", [("id", id.as_bytes())])) { (key(id.as_bytes())) } }
}

/// Selects a page of a partition's records.
#[derive(Clone, Copy)]
pub(super) enum RecordsAt {
    /// The newest records.
    End,
    /// The page starts at this offset.
    Offset(i64),
    /// The page ends before this offset.
    Before(i64),
}

/// Returns the URL of a page of a partition's records.
pub(super) fn records_url(topic: &str, partition: i32, at: RecordsAt) -> String {
    let mut parameters = vec![("name", topic.to_owned()), ("partition", partition.to_string())];
    match at {
        RecordsAt::End => {}
        RecordsAt::Offset(offset) => parameters.push(("offset", offset.to_string())),
        RecordsAt::Before(offset) => parameters.push(("before", offset.to_string())),
    }
    link("topic", parameters.iter().map(|(name, text)| (*name, text.as_bytes()))) + "#records-title"
}

/// Reads the value, the key or the header of a record that a link of [`records_table`] names.
pub(super) async fn value(request: &PageRequest) -> Result<Option<Bytes>, Failure> {
    let inspector = inspector(request)?;
    let (topic, _) = inspector.topic(&request.visitor, &request.text("name")).await?;
    let (Some(partition), Some(offset)) =
        (request.number::<u16>("partition"), request.number::<i64>("offset").filter(|it| *it >= 0))
    else {
        return Ok(None);
    };
    let at = PageAt::StartOf(offset..offset.saturating_add(1));
    let page = inspector.records(&request.visitor, &topic, partition.into(), at).await?;
    let Some(record) = page.records.into_iter().next() else { return Ok(None) };
    Ok(match request.number::<usize>("part") {
        Some(index) => record.headers.into_iter().nth(index).and_then(|(_, content)| content),
        None if request.text("part") == "key" => record.key,
        None => record.value,
    })
}

pub(super) fn truncation(report: &LagReport) -> Markup {
    html! { @if report.is_truncated { div.problem { "The list is incomplete: a partition has no reachable replica." } } }
}

/// Renders records, each with its partition. It takes some milliseconds, so keep it off the member's runtime.
pub(super) fn records_table(topic: &str, records: &[(i32, RawRecord)], details: Details) -> Markup {
    let null = || html! { span.dim { "null" } };
    let row = |(partition, record): &(i32, RawRecord)| {
        let url = |part: &str, bytes: &[u8]| {
            let [partition, offset] = [partition.to_string(), record.offset.to_string()];
            let place = [("name", topic), ("partition", &partition), ("offset", &offset), ("part", part)];
            value_link("topics", bytes.len() as u64, place.map(|(name, text)| (name, text.as_bytes())))
        };
        let name = |part: &str, bytes: &[u8]| {
            html! { (key(bytes)) @if bytes.len() > PREVIEW_BYTES_MAX { " " a href=(url(part, bytes)) { "Open" } } }
        };
        let headers = html! {
            @for (index, (header, content)) in record.headers.iter().enumerate() {
                div { (name(&index.to_string(), &[&header[..], b"=", content.as_deref().unwrap_or(b"null")].concat())) }
            }
            @if record.headers.len() == Inspector::HEADERS_MAX { "…" }
        };
        [
            partition.render(),
            html! { a href=(records_url(topic, *partition, RecordsAt::Offset(record.offset))) { (record.offset) } },
            utc(record.timestamp_ms).render(),
            record.key.as_deref().map_or_else(null, |bytes| name("key", bytes)),
            record.value.as_deref().map_or_else(null, |bytes| Value::of(bytes).render(details, || url("value", bytes))),
            headers,
        ]
    };
    let columns =
        [Number("Partition"), Number("Offset"), Name("Time (UTC)"), Name("Key"), Text("Value"), Name("Headers")];
    table("records", columns, records.iter().map(row))
}

impl From<InspectError> for Failure {
    fn from(error: InspectError) -> Self {
        let status = match error {
            InspectError::Denied | InspectError::ConsumerGroupDenied => StatusCode::FORBIDDEN,
            InspectError::Queue(QueueError::UnknownTopicOrPartition) => StatusCode::NOT_FOUND,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, format!("Cannot load this page: {error}."))
    }
}
