//! The five figures with which the first page opens. Each describes the whole cluster, whichever member shows it.

use maud::{Render as _, html};

use crate::cluster::Cluster;
use crate::history::METER_WINDOW;
use crate::markup::{Figure, Tone};
use crate::problems::{ARCHIVE_AGE_MS_MAX, SOURCE_DELAY_MS_MAX};
use crate::report::{Role, Source};
use crate::text::{count, counted, decimal, delay, duration};

pub(crate) fn of_cluster(cluster: &Cluster) -> [Figure<'static>; 5] {
    [health(cluster), fault_tolerance(cluster), commits(cluster), source_lag(cluster), recovery_point(cluster)]
}

/// Returns the tone of a source in this state, whose oldest transaction has waited for `lag_ms`.
pub(crate) fn tone_of_source(state: &str, lag_ms: Option<u64>) -> Tone {
    match (state, lag_ms) {
        ("running", Some(..=SOURCE_DELAY_MS_MAX)) => Tone::Plain,
        ("running", None) | ("starting", _) => Tone::Warning,
        _ => Tone::Bad,
    }
}

fn health(cluster: &Cluster) -> Figure<'static> {
    let (value, tone) = match (&cluster.leader, cluster.problems.len()) {
        (None, _) => ("No leader".into(), Tone::Bad),
        (_, 0) => ("Healthy".into(), Tone::Good),
        (_, problems) => (counted(problems as u64, "problem"), Tone::Bad),
    };
    let running = cluster
        .members
        .iter()
        .filter(|member| !matches!(member.role, Role::Unreachable | Role::Unstarted | Role::Unknown));
    let note = html! {
        (running.count()) " of " (counted(cluster.members.len() as u64, "member")) " running."
        @if let Some(leader) = &cluster.leader { " The leader is " (leader) "." }
    };
    Figure { label: "Health", value, tone, note: Some(note) }
}

fn fault_tolerance(cluster: &Cluster) -> Figure<'static> {
    let (value, tone) = match &cluster.fault_tolerance {
        None => ("Unknown".into(), Tone::Warning),
        Some(it) if !it.stopped_groups.is_empty() => ("No quorum".into(), Tone::Bad),
        Some(it) if it.members == 0 => ("None".into(), Tone::Warning),
        Some(it) => (counted(it.members as u64, "member"), Tone::Plain),
    };
    let note = cluster.fault_tolerance.as_ref().map(|it| it.summary().render());
    Figure { label: "Fault tolerance", value, tone, note }
}

fn commits(cluster: &Cluster) -> Figure<'static> {
    let from_sql: Option<f64> = cluster.sources.iter().map(|source| source.applied_per_s).sum();
    // A new leader needs two checks of the sources.
    let lacks_sql = from_sql.is_none() || (cluster.has_sources && cluster.sources.is_empty());
    let from_sql = from_sql.unwrap_or(0.0);
    let note = html! {
        "Cross-store transactions in the last " (METER_WINDOW.as_secs()) " seconds"
        @if lacks_sql { ", without SQL, which is not measured yet" }
        @if from_sql > 0.0 { ", with " (decimal(from_sql)) "/s from SQL" }
        "."
    };
    let value = format!("{}/s", decimal(cluster.client_commits_per_s + from_sql));
    Figure { label: "Commits", value, tone: Tone::Plain, note: Some(note) }
}

/// Shows the source that is worst off. An unknown lag may be the longest.
fn source_lag(cluster: &Cluster) -> Figure<'static> {
    let tone = |source: &Source| tone_of_source(&source.state, source.lag_ms);
    let worst = cluster.sources.iter().max_by_key(|source| (tone(source), source.lag_ms.unwrap_or(u64::MAX)));
    let (value, note) = match worst {
        None if cluster.has_sources => ("Unknown".into(), html! { "No leader has checked the sources yet." }),
        None => ("No sources".into(), html! { "No SQL database is connected." }),
        Some(source) => {
            let note = html! {
                a href="sources" { (source.name) } " is " (source.state)
                @if let Some(backlog) = source.backlog { ", with a backlog of " (count(backlog)) }
                "."
            };
            (source.lag_ms.map_or("Unknown".into(), delay), note)
        }
    };
    Figure { label: "Source lag", value, tone: worst.map_or(Tone::Absent, tone), note: Some(note) }
}

fn recovery_point(cluster: &Cluster) -> Figure<'static> {
    let (value, tone, note) = match &cluster.archive {
        None => ("No archive".into(), Tone::Absent, "Continuous archiving is off.".into()),
        Some(archive) if archive.is_current == Some(false) => {
            ("Not current".into(), Tone::Bad, "A restore would not use this cluster's archive.".into())
        }
        Some(archive) if !archive.has_restore_point() => ("None yet".into(), Tone::Warning, archive.summary()),
        Some(archive) => {
            // A member that has started during a gap counts the age only from its start.
            let gap_ms = archive.open_gap_ms().map(|from_ms| cluster.at_ms.saturating_sub(from_ms));
            let age_ms = archive.age_ms.max(gap_ms.unwrap_or(0));
            let tone = if gap_ms.is_some() || age_ms > ARCHIVE_AGE_MS_MAX { Tone::Bad } else { Tone::Plain };
            let note = format!("The archive has all writes until then.{}", archive.details());
            (format!("{} ago", duration(age_ms)), tone, note)
        }
    };
    Figure { label: "Recovery point", value, tone, note: Some(note.render()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::Archive;

    #[test]
    fn after_a_restart_in_a_gap_the_recovery_point_is_the_start_of_the_gap() {
        let archive = Archive { age_ms: 3_000, last_gap: Some((60_000, None)), ..Archive::default() };
        let figure = recovery_point(&Cluster { at_ms: 660_000, archive: Some(archive), ..Cluster::default() });
        assert!(figure.value == "10 min ago" && figure.tone == Tone::Bad, "{}", figure.value);
    }

    #[test]
    fn a_stopped_source_is_shown_before_one_with_more_lag() {
        let source = |state: &str, lag_ms| Source { state: state.into(), lag_ms: Some(lag_ms), ..Source::default() };
        let sources = vec![source("stopped", 0), source("running", 5)];
        let figure = source_lag(&Cluster { sources, ..Cluster::default() });
        assert!(figure.value == "0 ms" && figure.tone == Tone::Bad, "{}", figure.value);
    }
}
