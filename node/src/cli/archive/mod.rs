//! `triune archive` and `triune promote`. They work on the bucket alone, and need no cluster.

pub(super) mod promote;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::Subcommand;
use triune_member::recovery;
use triune_member::recovery::archive::{Archive, Catalog, Restorer, Span, Timeline, WallTime, check_base};
use triune_member::system::initial_placement::RestoreScope;

use super::backup::show_phase;
use super::output::print_line;
use crate::backup::archive::Source;
use crate::config::ArchiveUrl;
use crate::progress::{self, Unit};
use crate::stores;

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// List the recovery windows, gaps and standbys
    List {
        /// Archive URL, as passed to --archive
        #[arg(value_parser = parse_url)]
        url: ArchiveUrl,
    },
    /// Replay the whole archive and verify every object and digest
    Verify {
        /// Archive URL, as passed to --archive
        #[arg(value_parser = parse_url)]
        url: ArchiveUrl,
        /// File with the age private key of an encrypted archive
        #[arg(long, value_name = "FILE")]
        identity: Option<PathBuf>,
        /// Scratch directory with space for one copy of the data; the copy is deleted afterwards [default: the
        /// temporary directory]
        #[arg(long, value_name = "DIR")]
        work_dir: Option<PathBuf>,
    },
}

pub(super) fn run(action: Action) -> anyhow::Result<ExitCode> {
    match action {
        Action::List { url } => list(&url)?,
        Action::Verify { url, identity, work_dir } => {
            verify_all(&url, identity.as_deref(), &work_dir.unwrap_or_else(std::env::temp_dir))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The error of clap repeats the text, so this one only says what is valid.
pub(super) fn parse_url(text: &str) -> Result<ArchiveUrl, String> {
    text.parse().map_err(|expected| format!("expected {expected}"))
}

/// Finds the clusters at the URL. Each restore and each promotion adds one.
fn timelines(url: &ArchiveUrl) -> anyhow::Result<Vec<Timeline>> {
    let mut timelines = Timeline::list(&url.connect("the URL")?).with_context(|| format!("cannot use {url}"))?;
    timelines.retain(|timeline| url.cluster.is_none_or(|cluster| cluster == timeline.archive.cluster()));
    ensure!(!timelines.is_empty(), "there is no archive at {url}; check that it matches the members' --archive");
    Ok(timelines)
}

fn list(url: &ArchiveUrl) -> anyhow::Result<()> {
    for Timeline { archive, newest, parent } in &timelines(url)? {
        let parent = parent.map(|parent| format!(", restored from cluster-{parent}")).unwrap_or_default();
        print_line(&format!("{}{parent}", archive.directory()));
        list_spans(&Catalog::read(archive)?.spans());
        if !newest.is_restorable() {
            print_line(&format!(
                "  gap      until a new base snapshot is complete; archived up to {}",
                WallTime(newest.wall_time_ms)
            ));
        }
        list_successors(archive, newest.log_ms)?;
    }
    Ok(())
}

fn list_spans(spans: &[Span]) {
    let mut end = None;
    for Span { first, last } in spans {
        let first = WallTime(first.wall_time_ms);
        if let Some(end) = end.replace(WallTime(last.wall_time_ms)) {
            print_line(&format!("  gap      {end} to {first}"));
        }
        print_line(&format!("  restore  {first} to {}", WallTime(last.wall_time_ms)));
    }
}

fn list_successors(archive: &Archive, newest_ms: u64) -> anyhow::Result<()> {
    if let Some(end) = archive.end()? {
        print_line(&format!(
            "  ended    {}, when standby {:016x} was promoted",
            WallTime(end.cut.wall_time_ms),
            end.standby
        ));
        return Ok(());
    }
    for record in archive.standbys()? {
        let state = match (&record.error, record.cut) {
            (Some(error), _) => format!("is failing: {error}"),
            (None, Some(cut)) => format!("is {} s behind", newest_ms.saturating_sub(cut.log_ms) / 1_000),
            (None, None) => "is importing base snapshots".into(),
        };
        print_line(&format!("  standby  {:016x}: {} {state}", record.standby, record.member));
    }
    if archive.is_fenced()? {
        print_line("  fenced   a promotion is incomplete; run `triune promote` again");
    }
    Ok(())
}

/// Verifies every cluster at the URL. It continues after one that cannot be restored, because the others do not need
/// it. It stops if the bucket cannot be listed.
fn verify_all(url: &ArchiveUrl, identity: Option<&Path>, work_dir: &Path) -> anyhow::Result<()> {
    let timelines = timelines(url)?;
    let newest_ms = timelines.iter().map(|timeline| timeline.newest.wall_time_ms).max();
    let mut failures = Vec::new();
    for Timeline { archive, newest, .. } in &timelines {
        print_line(&archive.directory());
        let mut url = url.clone();
        url.cluster = Some(archive.cluster());
        let has_successor = Some(newest.wall_time_ms) < newest_ms;
        let verified =
            Source::open(&url, None, identity, show_phase).and_then(|source| verify(&source, has_successor, work_dir));
        if let Err(error) = verified {
            failures.push(format!("{}: {error:#}", archive.directory()));
        }
    }
    let advice = if timelines.len() > 1 { "\nto verify only one cluster, add its directory to the URL" } else { "" };
    ensure!(failures.is_empty(), "{}{advice}", failures.join("\n"));
    Ok(())
}

/// Verifies one cluster. `has_successor` says that another one at the URL has a later cut.
fn verify(source: &Source, has_successor: bool, work_dir: &Path) -> anyhow::Result<()> {
    let spans = source.catalog.spans();
    // An abandoned restore leaves such a directory, and nothing removes it.
    if spans.is_empty() && has_successor {
        print_line("  it ended before its first base snapshots were complete");
        return Ok(());
    }
    ensure!(!spans.is_empty(), "nothing can be restored yet, because the first base snapshots are not complete");
    let dir = work_dir.join(format!("triune-verify-{}", std::process::id()));
    for span in spans {
        // It must be new, because it is removed with all that it holds.
        std::fs::create_dir(&dir).with_context(|| format!("cannot create {}; check --work-dir", dir.display()))?;
        let verified = verify_span(source, span, &dir);
        std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        verified?;
        print_line(&format!(
            "  {} to {} can be restored",
            WallTime(span.first.wall_time_ms),
            WallTime(span.last.wall_time_ms)
        ));
    }
    Ok(())
}

/// Restores the first cut, follows the archive to the last, and reads the bases from which the others would start.
fn verify_span(source: &Source, span: Span, dir: &Path) -> anyhow::Result<()> {
    let stores = stores::list();
    let manifest = |cut| source.archive.manifest(cut).map_err(|error| source.explain(error));
    let first = manifest(span.first)?;
    let last = manifest(span.last)?;
    let mut restorer = Restorer::new(source.archive.clone(), &stores, RestoreScope::AllGroups);
    recovery::restore::restore(dir, &stores, first.global_groups(), RestoreScope::AllGroups, |files| {
        source.advance(&mut restorer, &first, files)?;
        source.advance(&mut restorer, &last, files)?;
        Ok(String::new())
    })?;

    let bases = restorer.passed_bases();
    let bar = progress::bar("reading base snapshots", Unit::Bytes, Some(bases.clone().map(|base| base.bytes).sum()));
    for base in bases {
        check_base(&source.archive, base, stores.state_tables()).map_err(|error| source.explain(error))?;
        bar.inc(base.bytes);
    }
    Ok(())
}
