//! Renders the console's overview page from a [`Cluster`]: its main figures, problems, members, cross-store
//! transactions, plots and events.

use maud::{Markup, Render as _, html};

use crate::cluster::{Cluster, Member};
use crate::commits::CommitCounts;
use crate::figures::of_cluster;
use crate::markup::Column::{Name, Number, Text};
use crate::markup::{Row, figures, prose, table};
use crate::plot::{Plotter, Quantity};
use crate::report::{COMMIT, Event, LOG, Restart, Role};
use crate::text::{count, utc};

/// Renders the content of the overview page. It takes some milliseconds, so keep it off the member's runtime.
pub fn overview_html(cluster: &Cluster) -> String {
    let plotter = Plotter::new(cluster);
    let page = html! {
        // `live.js` shows these when this member stops responding.
        span id="consoles" hidden {
            @for member in cluster.members.iter().filter(|member| member.name != cluster.seen_from) {
                @if let Some(url) = &member.console_url { " " a href=(url) { (member.name) " (" (url) ")" } }
            }
        }
        div.headline { (figures(of_cluster(cluster))) }
        @for problem in &cluster.problems {
            div.problem { strong { (problem.text) } " " span.dim { "reported by " (problem.members.join(", ")) @if problem.restart != Restart::Safe { "; a restart is unsafe" } } br; (prose(&problem.advice)) }
        }
        h2 { "Members" }
        (members(&cluster.members))

        h2 { "Cross-store transactions" }
        p.dim { "Transactions that change several stores atomically, since each member started. The page " a href="sources" { "Sources" } " counts those of SQL databases. In the charts, a batch of them counts as one." }
        (plotter.legend())
        div.commits {
            (commits(&cluster.commits))
            div.panel { (plotter.plot("Transactions per second", COMMIT, Quantity::Rate)) }
            div.panel { (plotter.plot(LATENCY, COMMIT, Quantity::Latency)) }
        }

        h2 { "Last " (plotter.span_ms / 60_000) " minutes" }
        p.dim { "Latency charts show p99 as a thick line and p50 as a thin line." }
        (plotter.legend())
        div.plots {
            @for (series, rate) in PLOTS {
                div.panel {
                    (plotter.plot(rate, series, Quantity::Rate))
                    (plotter.plot(LATENCY, series, Quantity::Latency))
                }
            }
        }
        h2 { "Events" }
        (events(&cluster.events))
    };
    page.into_string()
}

fn members(members: &[Member]) -> Markup {
    let columns = Member::COLUMNS.map(|heading| match heading {
        "Name" | "Role" | "Zone" | "Version" | "Peer address" => Name(heading),
        _ => Number(heading),
    });
    let row = |member: &Member| Row {
        cells: member.cells().map(|cell| cell.render()),
        is_bad: member.role == Role::Unreachable,
    };
    table("members", columns, members.iter().map(row))
}

fn commits(commits: &[CommitCounts]) -> Markup {
    let row = |CommitCounts { origin, committed, guard_failed, rejected, unknown }: &CommitCounts| {
        let origin = match origin.as_str() {
            "etcd" => "etcd clients",
            "redis" => "Redis clients",
            "embedded" => "Embedded clients",
            other => other,
        };
        [origin.to_owned(), count(*committed), count(*guard_failed), count(*rejected), count(*unknown)]
            .map(|it| it.render())
    };
    let columns = [Name("Origin"), Number("Committed"), Number("Guard failed"), Number("Rejected"), Number("Unknown")];
    // A batch commits even if transactions in it are rejected, so its counts would contradict those of the source.
    table("commits", columns, commits.iter().filter(|counts| counts.origin != "source").map(row))
}

fn events(events: &[Event]) -> Markup {
    let row = |event: &Event| [utc(event.at_ms).render(), event.text.render(), event.members.join(", ").render()];
    table("events", [Name("Time (UTC)"), Text("Event"), Name("Reported by")], events.iter().take(EVENTS_MAX).map(row))
}

/// The name of each series, with the caption of its rate.
const PLOTS: [(&str, &str); 4] = [
    ("etcd", "etcd requests per second"),
    ("redis", "Redis commands per second"),
    ("kafka", "Kafka requests per second"),
    (LOG, "Log syncs per second"),
];
const LATENCY: &str = "Latency (ms), p99 and p50";
const EVENTS_MAX: usize = 50;
