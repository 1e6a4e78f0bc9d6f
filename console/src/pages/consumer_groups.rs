//! The pages of consumer groups and share groups: the list with their lag, and one with its members and offsets.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, Render as _, html};
use tokio::time::{Instant, timeout_at};
use triune_mq::internal::api::Inspector;
use triune_mq::internal::consumer_group::{
    ConsumerGroupDescription, ConsumerGroupLag, LagReport, MemberDescription, PartitionLag,
};

use super::queue::{RecordsAt, consumer_group_link, inspector, records_url, topic_link, truncation};
use super::request::{Failure, Page, PageRequest, ROWS_MAX, empty_list, text_field};
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{key, optional, stats, table};
use crate::text::{count, duration, preview};

/// The age in ms of the oldest unread record, by topic and partition.
type Ages<'a> = BTreeMap<(&'a str, i32), u64>;

pub(super) async fn list(request: PageRequest) -> Response {
    let content = async {
        let mut report = inspector(&request)?.lag(&request.visitor).await?;
        let filter = request.text("filter");
        report.groups.retain(|group| group.id.contains(&filter));
        report.groups.sort_by_cached_key(|group| (Reverse(lag(group)), group.id.clone()));
        let (groups, pager) = request.paginate(&report.groups);
        let rows = groups.iter().map(|group| {
            [
                consumer_group_link(&group.id),
                kind(group).render(),
                count(lag(group)).render(),
                group.members.render(),
                group.topics.len().render(),
            ]
        });
        Ok(html! {
            (truncation(&report))
            (table("consumer-groups", [Name("Consumer group"), Name("Type"), Number("Lag"), Number("Members"), Number("Topics")], rows))
            @if groups.is_empty() { (empty_list(&request, "consumer group")) }
            (pager)
        })
    };
    let fields = text_field(&request, "Name contains", "filter");
    request.respond(Page::live("consumer-groups", "Consumer groups").with_fields(fields), content.await)
}

pub(super) async fn one(request: PageRequest) -> Response {
    let id = request.text("id");
    let page = Page::live("consumer-groups", &format!("Consumer group {}", preview(id.as_bytes())));
    request.respond(page, content(&request, &id).await)
}

async fn content(request: &PageRequest, id: &str) -> Result<Markup, Failure> {
    let inspector = inspector(request)?;
    let report = inspector.lag(&request.visitor).await?;
    let unknown = || Failure(StatusCode::NOT_FOUND, "Consumer group not found.".into());
    let group = report.groups.iter().find(|group| group.id == id).ok_or_else(unknown)?;
    // The role `monitor` sees the offsets, but not the members.
    let description = inspector.describe_consumer_group(&request.visitor, id).await.map_err(Failure::from);

    let partitions = by_lag(&report, group);
    let ages = ages(request, inspector, &partitions).await;

    let mut summary = vec![("Type", kind(group).to_owned()), ("Lag", count(lag(group)))];
    if let Some(oldest) = ages.values().max() {
        let is_exact = ages.len() == partitions.iter().filter(|(_, at)| at.lag > 0).count();
        summary.push(("Age of the lag", format!("{}{}", if is_exact { "" } else { "≥ " }, duration(*oldest))));
    }
    let discarded = partitions.iter().map(|(_, at)| i128::from(at.discarded)).sum::<i128>();
    if group.is_share_group {
        summary.push(("Discarded records", count(discarded)));
    } else if discarded > 0 {
        summary.push(("Deleted unread", count(discarded)));
    }
    summary.push(("Members", count(group.members as u64)));
    // All members of a share group read all partitions.
    let readers = description.as_ref().ok().filter(|_| !group.is_share_group).map_or(&[][..], |it| &it.members);
    if let Ok(ConsumerGroupDescription { state, assignor, .. }) = &description {
        summary.push(("State", state.clone()));
        summary.extend((!assignor.is_empty()).then(|| ("Assignor", preview(assignor.as_bytes()))));
    }
    Ok(html! {
        (stats(summary))
        h2 { "Members" }
        @match &description {
            Ok(description) => (members(&description.members)),
            Err(failure) => (failure.markup()),
        }
        h2 { @if group.is_share_group { "Oldest unfinished offsets" } @else { "Committed offsets" } }
        (offsets(request, &partitions, &ages, readers))
    })
}

fn members(members: &[MemberDescription]) -> Markup {
    let row = |member: &MemberDescription| {
        let assignment = html! {
            @for (topic, partitions) in member.assignment.iter().take(ROWS_MAX) {
                div { (topic_link(topic)) " " (runs(partitions)) }
            }
            @if member.assignment.len() > ROWS_MAX { "…" }
        };
        let id = html! {
            (key(member.id.as_bytes()))
            @if let Some(instance_id) = &member.instance_id { div.dim { "instance " (key(instance_id.as_bytes())) } }
        };
        [key(member.client_id.as_bytes()), member.host.trim_start_matches('/').render(), assignment, id]
    };
    let columns = [Name("Client"), Name("Host"), Text("Assigned partitions"), Name("Member ID")];
    html! {
        (table("members", columns, members.iter().take(ROWS_MAX).map(row)))
        @if members.is_empty() { p.dim { "No active members." } }
        @if members.len() > ROWS_MAX { p.dim { "Showing the first " (ROWS_MAX) " members." } }
    }
}

/// Formats partitions as in `0-3, 7`.
fn runs(partitions: &[i32]) -> String {
    let mut sorted = partitions.to_vec();
    sorted.sort_unstable();
    let runs = sorted.chunk_by(|a, b| a.abs_diff(*b) <= 1).filter_map(|run| match run {
        [first, .., last] => Some(format!("{first}-{last}")),
        _ => run.first().map(i32::to_string),
    });
    Vec::from_iter(runs).join(", ")
}

/// Lists the partitions with the most lag first.
fn by_lag<'a>(report: &LagReport, group: &'a ConsumerGroupLag) -> Vec<(&'a String, PartitionLag)> {
    let all = group.topics.iter().flat_map(|it| report.partitions(group, it).into_iter().map(|at| (&it.name, at)));
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, at)| Reverse(at.lag));
    all
}

/// Reads the ages of the first partitions that have lag. Each costs a read from the disk or the bucket.
async fn ages<'a>(request: &PageRequest, inspector: &Inspector, partitions: &[(&'a String, PartitionLag)]) -> Ages<'a> {
    let deadline = Instant::now() + AGES_TIMEOUT;
    let mut ages = Ages::new();
    for &(topic, at) in partitions.iter().filter(|(_, at)| at.lag > 0).take(AGES_MAX) {
        let age = inspector.age_ms(&request.visitor, topic, at.partition, at.first_unread);
        let Ok(age_ms) = timeout_at(deadline, age).await else { break };
        ages.extend(age_ms.map(|age_ms| ((topic.as_str(), at.partition), age_ms)));
    }
    ages
}

/// Shows each partition with the member that reads it.
fn offsets(
    request: &PageRequest,
    all: &[(&String, PartitionLag)],
    ages: &Ages<'_>,
    members: &[MemberDescription],
) -> Markup {
    let mut readers = BTreeMap::new();
    for member in members {
        for (topic, partitions) in &member.assignment {
            readers.extend(partitions.iter().map(|partition| ((topic, *partition), &member.client_id)));
        }
    }
    let (shown, pager) = request.paginate(all);

    let rows = shown.iter().map(|&(topic, PartitionLag { partition, committed, first_unread, lag, .. })| {
        let url = records_url(topic, partition, RecordsAt::Offset(first_unread));
        [
            topic_link(topic),
            partition.render(),
            html! { a href=(url) { (committed.map_or("never committed".into(), count)) } },
            count(lag).render(),
            optional(ages.get(&(topic.as_str(), partition)).map(|age_ms| duration(*age_ms))),
            optional(readers.get(&(topic, partition)).map(|client_id| key(client_id.as_bytes()))),
        ]
    });
    let columns =
        [Name("Topic"), Number("Partition"), Number("Offset"), Number("Lag"), Number("Age"), Name("Consumer")];
    html! {
        (table("offsets", columns, rows))
        @if all.is_empty() { p.dim { "No offsets." } }
        (pager)
    }
}

fn lag(group: &ConsumerGroupLag) -> i128 {
    group.topics.iter().map(|topic| i128::from(topic.lag)).sum()
}

const fn kind(group: &ConsumerGroupLag) -> &'static str {
    if group.is_share_group { "share" } else { "consumer" }
}

/// The most partitions for which a page reads the age of the lag.
const AGES_MAX: usize = 32;
const AGES_TIMEOUT: Duration = Duration::from_secs(2);
