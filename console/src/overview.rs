//! Renders the console's first page from a [`Cluster`]: problems, members, plots and events.

use maud::{Markup, html};

use crate::cluster::{Cluster, Member};
use crate::plot::{plot, swatch};
use crate::report::{LOG, Role};
use crate::text::utc;

/// Renders the content of the first page. It takes some milliseconds, so keep it off the member's runtime.
pub fn overview_html(cluster: &Cluster) -> String {
    let page = html! {
        p.dim { (cluster.summary()) }
        @if cluster.problems.is_empty() { p.well { "No problems." } }
        @for problem in &cluster.problems {
            div.problem { strong { (problem.text) } " " span.dim { "reported by " (problem.members.join(", ")) } br; (problem.advice) }
        }
        h2 { "Members" }
        (members(&cluster.members))
        h2 { "The last five minutes" }
        div.plots {
            @for (series, rate, latency) in PLOTS {
                div {
                    (plot(cluster, rate, series, |point| Some(point.rate)))
                    (plot(cluster, latency, series, |point| point.mean_ms))
                }
            }
        }
        h2 { "Events" }
        table id="events" {
            tr { th { "Time (UTC)" } th { "Event" } th { "Noticed by" } }
            @for event in cluster.events.iter().take(EVENTS_MAX) {
                tr { td.whole { (utc(event.at_ms)) } td { (event.text) } td.dim { (event.members.join(", ")) } }
            }
        }
    };
    page.into_string()
}

fn members(members: &[Member]) -> Markup {
    // These are the columns from "Groups led" to "Disk free" in `Member::COLUMNS`.
    let is_number = |column| (3..=8).contains(&column);
    html! {
        table id="members" {
            tr { @for (at, heading) in Member::COLUMNS.iter().enumerate() { th.number[is_number(at)] { (heading) } } }
            @for (index, member) in members.iter().enumerate() {
                tr.bad[member.role == Role::Unreachable] {
                    @for (at, cell) in member.cells().iter().enumerate() {
                        td.whole.number[is_number(at)] { @if at == 0 { (swatch(index)) } (cell) }
                    }
                }
            }
        }
    }
}

/// The name of each series, with the captions of its two plots.
const PLOTS: [(&str, &str, &str); 4] = [
    ("kv", "Key-value requests per second", "Mean time of a request, in ms"),
    ("cache", "Cache commands per second", "Mean time of a command, in ms"),
    ("mq", "Produce requests per second", "Mean time to produce, in ms"),
    (LOG, "Log syncs per second", "Mean time of a sync, in ms"),
];
const EVENTS_MAX: usize = 50;
