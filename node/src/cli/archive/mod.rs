//! `triune archive` and `triune promote`. They work on the bucket alone, and need no cluster.

pub(super) mod promote;

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::Subcommand;
use triune_member::clock::wall_ms;
use triune_member::recovery;
use triune_member::recovery::archive::{
    Archive, Catalog, CutKey, Restorer, Span, Succession, Timeline, WallTime, check_base,
};
use triune_member::system::initial_placement::RestoreScope;
use triune_transport::ClusterId;

use super::backup::show_phase;
use super::output::print_line;
use crate::backup::archive::Source;
use crate::config::ArchiveUrl;
use crate::progress::{self, Unit};
use crate::stores;

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// List the clusters with their recovery windows, gaps and standbys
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
    /// Choose the cluster that restores, standbys and promotions use. Run it after a restore of production
    MakeCurrent {
        /// Archive URL, as passed to --archive
        #[arg(value_parser = parse_url)]
        url: ArchiveUrl,
        /// The cluster, as its `triune status` names it, such as cluster-5f1c02a9d7e3b844
        #[arg(value_parser = parse_cluster)]
        cluster: ClusterId,
    },
}

pub(super) fn run(action: Action) -> anyhow::Result<ExitCode> {
    match action {
        Action::List { url } => list(&url)?,
        Action::MakeCurrent { url, cluster } => make_current(&url, cluster)?,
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

fn parse_cluster(text: &str) -> Result<ClusterId, &'static str> {
    let cluster = Archive::cluster_of(text).or_else(|| u64::from_str_radix(text, 16).ok().map(ClusterId));
    cluster.ok_or("expected a cluster as `triune archive list` prints it, such as cluster-5f1c02a9d7e3b844")
}

fn make_current(url: &ArchiveUrl, cluster: ClusterId) -> anyhow::Result<()> {
    let store = url.connect("the URL")?;
    let mut succession = Succession::read(&store).with_context(|| format!("cannot use {url}"))?;
    let archive = Archive::new(store, cluster);
    let name = archive.directory();
    archive.check_format()?;
    ensure!(archive.end()?.is_none(), "nothing was changed, because a standby has taken over from {name}");
    ensure!(
        !Catalog::read(&archive)?.checked_spans(&archive)?.is_empty(),
        "nothing was changed, because {name} has no restore point at {url}. Check that its members have this \
         --archive, and wait for their first base snapshots; see `triune archive list`"
    );

    let replaced = succession.current().filter(|current| *current != cluster);
    succession.make_current(cluster, WallTime(wall_ms()))?;
    print_line(&format!("{name} is the current cluster"));
    if let Some(replaced) = replaced {
        print_line(&format!(
            "it replaces cluster-{replaced}, whose archive is deleted after its retention\nnext: keep the members of \
             that cluster stopped, and restart its standbys with empty data directories"
        ));
    }
    Ok(())
}

/// Finds the clusters at the URL. Each restore and each promotion adds one.
fn timelines(url: &ArchiveUrl) -> anyhow::Result<Vec<Timeline>> {
    let mut timelines = Timeline::list(&url.connect("the URL")?).with_context(|| format!("cannot use {url}"))?;
    timelines.retain(|timeline| url.cluster.is_none_or(|cluster| cluster == timeline.archive.cluster()));
    ensure!(!timelines.is_empty(), "there is no archive at {url}; check that it matches the members' --archive");
    Ok(timelines)
}

fn list(url: &ArchiveUrl) -> anyhow::Result<()> {
    let timelines = timelines(url)?;
    let succession = Succession::read(&url.connect("the URL")?)?;
    for Timeline { archive, newest, parent } in &timelines {
        let role = match succession.former().get(&archive.cluster()) {
            Some(time) => format!("replaced at {time}"),
            None if succession.current() == Some(archive.cluster()) => "current".into(),
            None => "not current".into(),
        };
        let parent = parent.map(|parent| format!(", restored from cluster-{parent}")).unwrap_or_default();
        print_line(&format!("{}, {role}{parent}", archive.directory()));
        let catalog = Catalog::read(archive)?;
        let spans = catalog.checked_spans(archive)?;
        list_spans(&spans);
        if spans != catalog.spans() {
            print_line("  damaged  times with missing or corrupt objects are left out; check the lifecycle rules");
        }
        if !newest.is_restorable() {
            print_line(&format!(
                "  gap      until a new base snapshot is complete; archived up to {}",
                WallTime(newest.wall_time_ms)
            ));
        }
        list_successors(archive, *newest)?;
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

fn list_successors(archive: &Archive, newest: CutKey) -> anyhow::Result<()> {
    if let Some(end) = archive.end()? {
        print_line(&format!(
            "  ended    {}, when standby {:016x} was promoted",
            WallTime(end.cut.wall_time_ms),
            end.standby
        ));
        return Ok(());
    }
    for record in archive.standbys()? {
        let state = match (&record.error, record.lag_ms(newest)) {
            (Some(error), _) => format!("is failing: {error}"),
            (None, Some(lag_ms)) => format!("is {} s behind", lag_ms / 1_000),
            (None, None) => "is importing base snapshots".into(),
        };
        print_line(&format!("  standby  {:016x}: {} {state}", record.standby, record.member));
    }
    if archive.is_fenced()? {
        print_line("  fenced   a promotion is incomplete; run `triune promote` again, or with --abort");
    }
    Ok(())
}

/// Verifies the current and the former clusters. It continues after one that cannot be restored, because the others do
/// not need it. It stops if the bucket cannot be listed.
fn verify_all(url: &ArchiveUrl, identity: Option<&Path>, work_dir: &Path) -> anyhow::Result<()> {
    let timelines = timelines(url)?;
    let succession = Succession::read(&url.connect("the URL")?)?;
    let mut failures = Vec::new();
    for Timeline { archive, .. } in &timelines {
        print_line(&archive.directory());
        let is_required = url.cluster.or(succession.current()).is_none_or(|cluster| cluster == archive.cluster());
        if !is_required && let Some(reason) = reason_to_skip(archive, &succession) {
            print_line(&format!("  skipped, because {reason}"));
            continue;
        }
        let mut url = url.clone();
        url.cluster = Some(archive.cluster());
        let verified = Source::open(&url, None, identity, show_phase).and_then(|source| verify(&source, work_dir));
        if let Err(error) = verified {
            failures.push(format!("{}: {error:#}", archive.directory()));
        }
    }
    let advice = if timelines.len() > 1 { "\nto verify only one cluster, add its directory to the URL" } else { "" };
    ensure!(failures.is_empty(), "{}{advice}", failures.join("\n"));
    Ok(())
}

/// Says why a cluster that is not current must not fail the verification of production.
fn reason_to_skip(archive: &Archive, succession: &Succession) -> Option<&'static str> {
    if succession.replacement_of(archive.cluster()).is_none() {
        return Some("it was never current; add its directory to the URL to verify it");
    }
    let is_empty = Catalog::read(archive).is_ok_and(|catalog| catalog.spans().is_empty());
    is_empty.then_some("it was replaced, and has no restore point")
}

fn verify(source: &Source, work_dir: &Path) -> anyhow::Result<()> {
    let spans = source.catalog.spans();
    ensure!(!spans.is_empty(), "nothing can be restored yet, because the first base snapshots are not complete");
    let dir = work_dir.join(format!("triune-verify-{}", std::process::id()));
    for span in spans {
        // It must be new, because it is removed with all that it holds.
        std::fs::DirBuilder::new()
            .mode(0o700)
            .create(&dir)
            .with_context(|| format!("cannot create {}; check --work-dir", dir.display()))?;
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
    recovery::restore::restore(dir, &stores, RestoreScope::AllGroups, |files| {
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
