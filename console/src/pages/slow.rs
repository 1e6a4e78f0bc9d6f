//! The page that lists the slow requests of all members, with a latency breakdown.

use axum::response::Response;
use maud::{Markup, Render as _, html};

use super::clients::{explain_outcomes, missing_members, subject};
use super::request::{Failure, Page, PageRequest, text_field};
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{Row, optional, short_name, table};
use crate::requests::{SlowRequest, SlowRequests};
use crate::text::{decimal, utc};

/// A component of a request's latency.
struct Stage {
    /// Also the class that gives it its colour.
    name: &'static str,
    micros: fn(&SlowRequest) -> u64,
    /// What the request has waited for, and what to do if this is the longest stage.
    advice: &'static str,
}

pub(super) async fn slow(request: PageRequest) -> Response {
    let fields = text_field(&request, "Operation, key, topic, user or client", "filter");
    request.respond(Page::live("slow", "Slow requests").with_fields(fields), content(&request).await)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    request.require_root()?;
    let SlowRequests { mut requests, unreachable } = request.site.requests.slow().await;
    let filter = request.text("filter").to_lowercase();
    requests.retain(|slow| has_text(slow, &filter));
    let (shown, pager) = request.paginate(&requests);
    let columns = [
        Name("Started (UTC)"),
        Name("Member"),
        Name("Request"),
        Number("ms"),
        Text("Latency breakdown (ms)"),
        Name("Key or topic"),
        Name("Client"),
    ];
    Ok(html! {
        (missing_members(&unreachable))
        @if shown.is_empty() {
            p.dim { "No matching slow requests since the members started. The threshold is " code { "--slow-request-threshold" } "." }
        } @else {
            dl.legend { @for stage in &STAGES { div { dt { span class={ "dot " (stage.name) } {} (stage.name) } dd { (stage.advice) } } } }
        }
        (explain_outcomes(shown.iter().map(|slow| slow.outcome.as_str())))
        (table("slow", columns, shown.iter().map(row)))
        (pager)
    })
}

/// `text` is in lower case.
fn has_text(request: &SlowRequest, text: &str) -> bool {
    let fields = [&request.name, &request.user, &request.client_name].into_iter().flatten();
    fields.chain([&request.operation, &request.client]).any(|field| field.to_lowercase().contains(text))
}

fn row(request: &SlowRequest) -> Row<7> {
    let is_bad = request.outcome != "ok";
    let operation = html! {
        span.dim { (request.port) } " " (request.operation)
        @if request.count > 1 { " +" (request.count - 1) }
        @if is_bad { div { (request.outcome) } }
    };
    let client = html! {
        @if let Some(user) = &request.user { div { (short_name(user)) } }
        // A SQL source and an embedding program have no address.
        @if !request.client.ends_with(":0") {
            div.dim { (request.client) @if let Some(name) = &request.client_name { " " (short_name(name)) } }
        }
    };
    let cells = [
        utc(request.began_ms).render(),
        request.member.render(),
        operation,
        ms(request.duration_us).render(),
        stages(request),
        optional(request.name.as_ref().map(|name| subject(&request.port, request.database, name))),
        client,
    ];
    Row { cells, is_bad }
}

/// Draws the stages as one bar, and names those that took at least 5 % of the time. The longest comes first.
fn stages(request: &SlowRequest) -> Markup {
    let mut bars = Vec::new();
    let mut total = 0_u64;
    for stage in &STAGES {
        let micros = (stage.micros)(request);
        bars.push((stage.name, total, micros));
        total = total.saturating_add(micros);
    }
    bars.sort_by_key(|(.., micros)| std::cmp::Reverse(*micros));
    let percent = |micros: u64| format!("{:.1}%", 100.0 * micros as f64 / total.max(1) as f64);
    html! {
        svg.bar aria-hidden="true" {
            @for (name, start, micros) in &bars { rect class=(name) x=(percent(*start)) width=(percent(*micros)) height="100%" {} }
        }
        @for (place, (name, _, micros)) in bars.iter().enumerate().filter(|(_, (.., micros))| *micros >= total / 20) {
            span.stage.dim[place > 0] { (name) " " (ms(*micros)) } " "
        }
    }
}

fn ms(micros: u64) -> String {
    decimal(micros as f64 / 1_000.0)
}

const STAGES: [Stage; 4] = [
    Stage {
        name: "wait",
        micros: |request| request.waiting_us,
        advice: "Waiting for a leader, authentication, a locked key or CPU. Check for elections and high load.",
    },
    Stage {
        name: "replicate",
        micros: |request| request.replicating_us,
        advice: "Waiting for the network and the other members' disks. Check for a slow member.",
    },
    Stage {
        name: "sync",
        micros: |request| request.syncing_us,
        advice: "Waiting for this member's disk. Check its log sync latency and other disk activity.",
    },
    Stage {
        name: "apply",
        micros: |request| request.applying_us,
        advice: "Applying earlier writes and this request. Check for a preceding slow command or large range.",
    },
];
