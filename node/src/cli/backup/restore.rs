//! `triune restore`: checks a backup or an archive, and fills a data directory from it. It needs no running member.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use triune_member::format::restore::Rewind;
use triune_member::recovery::archive::{Succession, Timeline, WallTime};
use triune_member::recovery::check_format;
use triune_member::recovery::restore::Destination;
use triune_member::recovery::standby::Standby;
use triune_member::system::initial_placement::{RestoreScope, Share};
use triune_storage::FileDisk;
use triune_storage::bucket::BucketUrl;

use super::input::Backup;
use super::location::Location;
use super::show_phase;
use crate::backup::archive::Source;
use crate::backup::tiered::TieredCheck;
use crate::cli::output::print_line;
use crate::encryption::Identities;
use crate::stores;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Output of `triune backup` or `etcdctl snapshot save` (a file, - for stdin, or s3://BUCKET/KEY), or an archive
    /// URL
    backup: PathBuf,
    /// Target time of a point-in-time recovery, in RFC 3339 format, such as 2026-12-29T14:03:07Z. Selects the last
    /// restore point up to that time [default: the newest]
    #[arg(long, value_name = "TIME")]
    at: Option<WallTime>,
    /// Empty data directory for one member of the new cluster
    #[arg(long, value_name = "DIR", required_unless_present = "check")]
    data_dir: Option<PathBuf>,
    /// Do nothing if the data directory already holds data, so that the command can run before each start
    #[arg(long, requires = "data_dir")]
    if_empty: bool,
    /// Verify and describe the backup without restoring it
    #[arg(long, conflicts_with_all = ["data_dir", "exact"])]
    check: bool,
    /// Preserve the revision, history and offsets instead of bumping them. Safe only if no client has seen a later
    /// write
    #[arg(long)]
    exact: bool,
    /// Member name. With --initial-cluster, only this member's data groups are restored
    #[arg(long, value_name = "NAME", requires_all = ["initial_cluster", "data_dir"])]
    name: Option<String>,
    /// Initial members, as for `triune start`. Addresses are optional
    #[arg(long, value_name = "NAME=HOST:PORT,...", requires = "name")]
    #[arg(value_delimiter = ',', value_parser = crate::cli::trimmed)]
    initial_cluster: Vec<String>,
    /// File with the age private key of an encrypted backup or archive
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Tiered storage bucket, as for `triune start`. Fail unless it contains every object that the backup references
    #[arg(long, value_name = "URL", value_parser = parse_bucket)]
    mq_bucket: Option<BucketUrl>,
}

impl Options {
    const fn rewind(&self) -> Rewind {
        Rewind { is_exact: self.exact, is_promotion: false }
    }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    if let Some(dir) = &options.data_dir
        && options.if_empty
        && !is_empty(dir)?
    {
        print_line(&format!("{} already holds data, so nothing is restored", dir.display()));
        return Ok(ExitCode::SUCCESS);
    }
    let initial_members = options.initial_cluster.iter().filter_map(|member| member.split('=').next()).map(str::trim);
    let share_of = |name: &String| {
        Share::of(name, initial_members).with_context(|| format!("--initial-cluster does not list {name}"))
    };
    let scope = options.name.as_ref().map(share_of).transpose()?.map_or(RestoreScope::AllGroups, RestoreScope::Member);

    let location = Location::of_input(&options.backup, options.at)?;
    let identities = options.identity.as_deref().map(Identities::read).transpose()?;
    let spool_dir = options.data_dir.clone().unwrap_or_else(std::env::temp_dir);
    match Backup::open(&location, identities.as_ref(), &spool_dir)? {
        Some(_) if options.at.is_some() => bail!("--at needs an archive, and {location} is a backup"),
        Some(backup) => restore_backup(options, &location, backup, scope),
        None => restore_archive(options, &location, scope),
    }
}

/// A standby is a restore that does not end, so it needs the same: a directory with at most an unfinished restore.
fn is_empty(dir: &Path) -> anyhow::Result<bool> {
    check_format(dir).with_context(|| format!("data directory {}", dir.display()))?;
    Ok(Standby::is_needed(&FileDisk::open(dir)?)?)
}

fn restore_archive(options: &Options, location: &Location, scope: RestoreScope) -> anyhow::Result<ExitCode> {
    let source = Source::open(&location.archive_url()?, options.at, options.identity.as_deref(), show_phase);
    let source = source.with_context(|| format!("there is no backup at {location}, and no archive to restore"))?;
    let Some(dir) = &options.data_dir else { bail!("{location} is an archive; check it with `triune archive verify`") };
    if let Err(error) = warn_of_other_clusters(&source) {
        eprintln!("warning: cannot read the other clusters at this URL: {error:#}");
    }
    let target = source.target(options.at)?;
    let time = WallTime(target.key.wall_time_ms);
    // The other initial members run the same command independently, a little earlier or later. With different cuts they
    // could not form a cluster, and `--if-empty` would keep those cuts.
    let is_unattended = options.if_empty && options.initial_cluster.len() > 1;
    if is_unattended && options.at.is_none() {
        bail!("the members could restore different times; pass the same --at to all of them. The newest is {time}");
    }
    print_line(&format!("restoring {} as of {time}", source.archive.directory()));

    let mut tiered = TieredCheck::new(options.mq_bucket.as_ref(), show_phase)?;
    let destination = Destination { dir, stores: &stores::list(), scope, rewind: options.rewind() };
    let revision = source.restore(&target, destination, |files| tiered.check_groups(files));
    let revision = revision.with_context(|| format!("cannot restore into {}", dir.display()))?;
    report_tiered(&tiered);
    report_restored(options, dir, revision, &format!("with --at {time}"));
    print_line("if they replace production, start them with --archive, and then run `triune archive make-current`");
    Ok(ExitCode::SUCCESS)
}

/// Names a cluster that the operator may want instead of the current one.
fn warn_of_other_clusters(source: &Source) -> anyhow::Result<()> {
    let chosen = &source.archive;
    let succession = Succession::read(chosen.store())?;
    if succession.current() != Some(chosen.cluster()) {
        return Ok(());
    }
    // A promoted cluster is current before its first restore point.
    if let Some(previous) = succession.previous().filter(|_| source.catalog.spans().is_empty()) {
        eprintln!("warning: the current cluster has replaced cluster-{previous}; to restore that, add it to the URL");
    }
    // After an earlier restore, the operator may have forgotten to make the new cluster current.
    if let Some(Timeline { archive, newest, .. }) = Timeline::list(chosen.store())?.pop()
        && archive.cluster() != chosen.cluster()
    {
        eprintln!(
            "warning: {} is not current, but has archived until {}. If it was production, add its directory to the URL",
            archive.directory(),
            WallTime(newest.wall_time_ms)
        );
    }
    Ok(())
}

fn restore_backup(
    options: &Options,
    location: &Location,
    mut input: Backup,
    scope: RestoreScope,
) -> anyhow::Result<ExitCode> {
    let backup = input.verified;
    print_line(&format!("{location} is {backup}"));
    report_tiered(&input.check_tiered(options.mq_bucket.as_ref())?);

    if let Some(dir) = &options.data_dir {
        let destination = Destination { dir, stores: &stores::list(), scope, rewind: options.rewind() };
        let restored = input.read("restoring", |file| backup.restore(file, destination));
        let revision = restored.with_context(|| format!("cannot restore into {}", dir.display()))?;
        report_restored(options, dir, revision, "the same file");
    }
    Ok(ExitCode::SUCCESS)
}

/// `same` says how the other initial members get the same state.
fn report_restored(options: &Options, dir: &Path, revision: i64, same: &str) {
    let jump = if options.exact { "" } else { "; revisions and offsets jump ahead at the first start" };
    print_line(&format!(
        "restored {} at revision {revision}{jump}\nnext: restore {same} for every member in --initial-cluster, then start \
         them all",
        dir.display()
    ));
}

/// Without `--mq-bucket` the command continues: the bucket may be lost, or out of this machine's reach.
fn report_tiered(check: &TieredCheck) {
    match (check.has_objects(), check.has_bucket()) {
        (false, _) => {}
        (true, true) => print_line(&check.to_string()),
        (true, false) => eprintln!("warning: {check}; pass --mq-bucket to check them, and start the members with it"),
    }
}

fn parse_bucket(text: &str) -> Result<BucketUrl, String> {
    text.parse().map_err(|expected| format!("expected {expected}"))
}
