//! `triune restore`: checks a backup, and fills a data directory from it. It needs no running member.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use triune_member::format::restore::Rewind;
use triune_member::system::founding::Share;
use triune_storage::bucket::BucketUrl;

use super::input::Backup;
use super::location::Location;
use crate::backup::restore;
use crate::backup::tiered::TieredCheck;
use crate::cli::output::print_line;
use crate::encryption::Identities;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// What `triune backup` or `etcdctl snapshot save` has written: a file, - for standard input, or s3://BUCKET/KEY
    backup: PathBuf,
    /// The empty data directory of one member of the new cluster
    #[arg(long, value_name = "DIR", required_unless_present = "check")]
    data_dir: Option<PathBuf>,
    /// Only verify the backup and describe it
    #[arg(long, conflicts_with_all = ["data_dir", "exact"])]
    check: bool,
    /// Keep the revision, the history and the offsets as they are. Use it only if no client has seen a later write
    #[arg(long)]
    exact: bool,
    /// The member's name. With --initial-cluster, it gets only its own data groups and needs no room for the others
    #[arg(long, value_name = "NAME", requires_all = ["initial_cluster", "data_dir"])]
    name: Option<String>,
    /// The founding members, as for `triune start`. Their names are enough
    #[arg(long, value_name = "NAME=HOST:PORT,...", value_delimiter = ',', requires = "name")]
    initial_cluster: Vec<String>,
    /// The file with the secret age key of an encrypted backup
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// The bucket of tiered topics, as for `triune start`. Fail unless it has each object that the backup refers to
    #[arg(long, value_name = "URL", value_parser = parse_bucket)]
    mq_bucket: Option<BucketUrl>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let founders = options.initial_cluster.iter().filter_map(|member| member.split('=').next()).map(str::trim);
    let share_of = |name: &String| Share::of(name, founders).with_context(|| format!("--initial-cluster lacks {name}"));
    let share = options.name.as_ref().map(share_of).transpose()?;

    let location = Location::of_input(&options.backup)?;
    let identities = options.identity.as_deref().map(Identities::read).transpose()?;
    let spool_dir = options.data_dir.clone().unwrap_or_else(std::env::temp_dir);
    match Backup::open(&location, identities.as_ref(), &spool_dir)? {
        Some(backup) => restore_backup(options, &location, backup, share),
        None => anyhow::bail!("there is no backup at {location}"),
    }
}

fn restore_backup(
    options: &Options,
    location: &Location,
    mut input: Backup,
    share: Option<Share>,
) -> anyhow::Result<ExitCode> {
    let backup = input.verified;
    print_line(&format!("{location} is {backup}"));
    report_tiered(&input.check_tiered(options.mq_bucket.as_ref())?);

    if let Some(dir) = &options.data_dir {
        let rewind = Rewind { is_exact: options.exact, is_promotion: false };
        let restored = input.read("restoring", |file| restore::run(file, backup, rewind, share, dir));
        let groups = if backup.groups() > 1 { format!(" with --groups {}", backup.groups()) } else { String::new() };
        let revision = restored.with_context(|| format!("cannot restore into {}", dir.display()))?;
        let jump = if options.exact { "" } else { "; revisions and offsets jump ahead at the first start" };
        print_line(&format!(
            "restored {} at revision {revision}{jump}\nnext: restore the same file for every member in --initial-cluster, then \
             start them all{groups}",
            dir.display()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Without `--mq-bucket` the command goes on: the bucket may be lost, or out of this machine's reach.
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
