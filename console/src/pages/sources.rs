//! The page of the SQL sources: the state and lag of each, its tracked tables, and why it has rejected transactions.
//!
//! Only root gets the lists of tables and reasons, because they quote keys. The role `monitor` sees the source's
//! problems, as on the first page, and one of those names the first failing table and its failure.

use axum::response::Response;
use futures_util::future::join;
use maud::{Markup, Render as _, html};
use triune_txn::source::{Details, Rejection, Report, Track};

use super::request::{Failure, Page, PageRequest};
use crate::blocking::blocking;
use crate::cluster::Cluster;
use crate::figures::tone_of_source;
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{Figure, Row, Tone, figures, key, prose, table};
use crate::plot::Plotter;
use crate::problems;
use crate::text::{count, delay, utc, visible};

pub(super) async fn sources(request: PageRequest) -> Response {
    request.respond(Page::live("sources", "Sources").with_script("plots.js"), content(&request).await)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    request.require_current_users()?;
    request.require_monitor()?;
    let is_root = request.is_root();
    let sources = &request.site.sources;
    let reports = async { if is_root { sources.detailed_reports().await } else { sources.reports().await } };
    let (reports, cluster) = join(reports, request.site.status_poll.recent()).await;
    let reports =
        reports.map_err(|_| Failure::unavailable("Cannot list the sources: the leader is not responding."))?;
    let render = move || {
        html! {
            @for report in &reports {
                (source(report, &cluster))
                @if is_root && report.is_configured { (details(report.details.as_ref())) }
            }
            @if reports.is_empty() {
                p.dim { "No sources. Add one with " code { "--source NAME=URL" } "." }
            } @else if !is_root {
                p.dim { "The lists of tracked tables and of reasons for rejections require the root role." }
            }
        }
    };
    Ok(blocking(render).await)
}

fn source(report: &Report, cluster: &Cluster) -> Markup {
    html! {
        h2 { (report.name) }
        div.source {
            (figures(figures_of(report)))
            div.panel { (Plotter::new(cluster).source_lag(&report.name)) }
        }
        @for problem in problems::of_source(&cluster.seen_from, report) {
            div.problem { strong { (problem.text) } br; (prose(&problem.advice)) }
        }
    }
}

fn details(details: Option<&Result<Details, String>>) -> Markup {
    html! {
        @match details {
            Some(Ok(details)) => { (rejections(&details.rejections)) (tracks(&details.tracks)) }
            Some(Err(reason)) => { div.problem { "Cannot list the tracked tables and rejections: " (prose(reason)) } }
            None => { p.dim { "The database has not listed its tracked tables and rejections yet." } }
        }
    }
}

fn figures_of(report: &Report) -> [Figure<'static>; 5] {
    let (state, _) = report.state();
    let backlog = report.backlog.as_ref();
    let lag_ms = backlog.map(|backlog| backlog.oldest_ms);
    let rejected = backlog.map(|backlog| backlog.rejected);
    let figure = |label, value: Option<String>, tone, note: &str| Figure {
        label,
        value: value.unwrap_or_else(|| "Unknown".into()),
        tone,
        note: (!note.is_empty()).then(|| note.render()),
    };
    let state_tone = if state == "running" { Tone::Good } else { tone_of_source(state, lag_ms) };
    let rejected_tone = if rejected > Some(0) { Tone::Bad } else { Tone::Plain };
    let applied = report.cursor.as_ref().map_or(0, |cursor| cursor.applied);
    [
        figure("State", Some(state.into()), state_tone, ""),
        figure("Lag", lag_ms.map(delay), tone_of_source(state, lag_ms), "The wait of the oldest transaction."),
        figure("Backlog", backlog.map(|it| count(it.transactions)), Tone::Plain, "Transactions not yet applied."),
        figure("Applied", Some(count(applied)), Tone::Plain, "Transactions since the source was added."),
        figure("Rejected", rejected.map(count), rejected_tone, "Transactions in triune.rejected."),
    ]
}

fn rejections(rejections: &[Rejection]) -> Markup {
    let row = |it: &Rejection| [utc(it.last_at_ms), count(it.transactions), visible(&it.reason)].map(|it| it.render());
    let columns = [Name("Last rejected (UTC)"), Number("Transactions"), Text("Reason")];
    html! {
        @if !rejections.is_empty() { h3 { "Reasons for rejections" } }
        (table("rejections", columns, rejections.iter().map(row)))
        @if rejections.len() == Details::REJECTIONS_MAX {
            p.dim { "These are the newest reasons. The table " code { "triune.rejected" } " has all." }
        }
    }
}

fn tracks(tracks: &[Track]) -> Markup {
    let row = |track: &Track| {
        let cells = [
            key(track.table.as_bytes()),
            key(track.invalidate.as_bytes()),
            html! { @if let Some(failure) = &track.failure { "failing: " (visible(failure)) } @else { "ok" } },
        ];
        Row { cells, is_bad: track.failure.is_some() }
    };
    let columns = [Name("Table"), Name("Invalidates"), Text("State")];
    html! {
        h3 { "Tracked tables" }
        (table("tracks", columns, tracks.iter().map(row)))
        @if tracks.is_empty() { p.dim { "No table is tracked." } }
        @if tracks.len() == Details::TRACKS_MAX {
            p.dim { "Those with a problem come first. The view " code { "triune.tracked" } " has all." }
        }
    }
}
