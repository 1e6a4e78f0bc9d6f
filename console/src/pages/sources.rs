//! The page that lists the SQL sources with their state and backlog.

use axum::response::Response;
use maud::{Markup, Render as _, html};
use triune_txn::source::Report;

use super::request::{Failure, Page, PageRequest};
use crate::markup::Column::{Name, Number};
use crate::markup::table;
use crate::problems;
use crate::text::{count, duration};

pub(super) async fn sources(request: PageRequest) -> Response {
    request.respond(Page::live("sources", "Sources"), content(&request).await)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    request.require_current_users()?;
    request.require_monitor()?;
    let no_leader = |_| Failure::unavailable("Cannot list the sources: the leader is not responding.");
    let reports = request.site.sources.reports().await.map_err(no_leader)?;
    let own_name = &request.site.status_poll.recorder.name;
    let columns =
        [Name("Source"), Name("State"), Number("Applied"), Number("Backlog"), Number("Oldest"), Number("Rejected")];
    Ok(html! {
        @for problem in reports.iter().flat_map(|report| problems::of_source(own_name, report)) {
            div.problem { strong { (problem.text) } br; (problem.advice) }
        }
        (table("sources", columns, reports.iter().map(row)))
        @if reports.is_empty() { p.dim { "No sources. Add one with " code { "--source NAME=URL" } "." } }
    })
}

fn row(report: &Report) -> [Markup; 6] {
    let applied = count(report.cursor.as_ref().map_or(0, |cursor| cursor.applied));
    let backlog =
        report.backlog.as_ref().map(|it| [count(it.transactions), duration(it.oldest_ms), count(it.rejected)]);
    let [waiting, oldest, rejected] = backlog.unwrap_or_else(|| ["-"; 3].map(String::from));
    [report.name.clone(), report.state().0.to_string(), applied, waiting, oldest, rejected].map(|cell| cell.render())
}
