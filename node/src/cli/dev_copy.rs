//! `triune dev --from`: serves a read-only copy of a backup or of a restore point in an archive.
//!
//! The copy is a restored cluster whose members are [read-only](triune_member::host::Host::is_read_only). It lives in
//! the directory `copy` under the data directory of `triune dev`, and each run replaces the last one.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use triune_member::format::restore::Rewind;
use triune_member::host::StateFiles;
use triune_member::recovery::archive::WallTime;
use triune_member::recovery::restore::Destination;
use triune_member::system::initial_placement::RestoreScope;

use super::backup::input::Backup;
use super::backup::location::Location;
use super::backup::show_phase;
use crate::backup::archive::Source;
use crate::backup::tiered::TieredCheck;
use crate::config::{Dev, Layers, Resolved};
use crate::encryption::Identities;
use crate::run::dev::Fill;
use crate::stores;

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Serve a backup read-only, with expiry paused: a file, - for stdin, s3://BUCKET/KEY or an archive URL
    #[arg(long, value_name = "BACKUP")]
    pub(super) from: Option<PathBuf>,
    /// Recovery target time in an archive, in RFC 3339 format, such as 2026-12-29T14:03:07Z [default: the newest]
    #[arg(long, value_name = "TIME", requires = "from", hide_short_help = true)]
    at: Option<WallTime>,
    /// File with the age private key of an encrypted backup or archive
    #[arg(long, value_name = "FILE", requires = "from", hide_short_help = true)]
    identity: Option<PathBuf>,
}

/// Moves the data directory aside from that of a normal run, and turns off what would change the copy.
pub(super) fn adjust(layers: &mut Layers) {
    let root = format!("{}/copy", Dev::root_in(layers).trim_end_matches('/'));
    layers.set_flag("node.data_dir", root);
    for (key, text) in OVERRIDES {
        if layers.find(key).is_some_and(|written| written.text != text) {
            eprintln!("warning: --from ignores the setting {key}");
        }
        layers.set_flag(key, text.into());
    }
}

/// Reads and verifies the backup `from`, for the members of `dev`.
pub(super) fn open(from: &Path, options: &Options, dev: &Dev) -> anyhow::Result<Fill> {
    let location = Location::of_input(from, options.at)?;
    let identities = options.identity.as_deref().map(Identities::read).transpose()?;
    // Without this setting, `triune dev` has an empty directory as its bucket.
    let has_bucket = |member: &&Resolved| member.is_set("mq.bucket");
    let bucket = dev.members.first().filter(has_bucket).and_then(|member| member.mq.bucket.as_ref());
    let backup = Backup::open(&location, identities.as_ref(), Path::new(&dev.root))?;
    let Some(mut backup) = backup else {
        return open_archive(&location, options, TieredCheck::new(bucket, show_phase)?);
    };
    ensure!(options.at.is_none(), "--at needs an archive, and {location} is a backup");
    let verified = backup.verified;
    eprintln!("{location} is {verified}");
    warn_of_tiered(backup.check_tiered(bucket).as_ref());

    let fill = move |dir: &Path| {
        let destination = Destination { dir, stores: &stores::list(), scope: RestoreScope::AllGroups, rewind: EXACT };
        backup.read("restoring", |file| verified.restore(file, destination)).map(drop)
    };
    Ok(Box::new(fill))
}

fn open_archive(location: &Location, options: &Options, mut tiered: TieredCheck) -> anyhow::Result<Fill> {
    let source = Source::open(&location.archive_url()?, options.at, options.identity.as_deref(), show_phase);
    let source = source.with_context(|| format!("there is no backup at {location}, and no archive to restore"))?;
    let target = source.target(options.at)?;
    eprintln!("copying {} as of {}", source.archive.directory(), WallTime(target.key.wall_time_ms));
    let fill = move |dir: &Path| {
        let check = |files: &StateFiles| {
            let checked = tiered.check_groups(files);
            warn_of_tiered(checked.as_ref().map(|()| &tiered));
            Ok(())
        };
        let destination = Destination { dir, stores: &stores::list(), scope: RestoreScope::AllGroups, rewind: EXACT };
        source.restore(&target, destination, check).map(drop)
    };
    Ok(Box::new(fill))
}

/// An old backup may have lost objects, and all its other data is still useful.
fn warn_of_tiered(check: Result<&TieredCheck, &anyhow::Error>) {
    match check {
        Ok(check) if check.has_objects() && !check.has_bucket() => {
            eprintln!("warning: {check}; pass --mq-bucket to read them");
        }
        Ok(_) => {}
        Err(error) => eprintln!("warning: {error:#}"),
    }
}

/// A copy shows the revisions and offsets that the original had.
const EXACT: Rewind = Rewind { is_exact: true, is_promotion: false };

/// The settings that a copy has, whatever the configuration says.
const OVERRIDES: [(&str, &str); 6] = [
    // A copy must not appear as the successor of its original.
    ("archive.url", ""),
    ("archive.lag_max", "0"),
    ("archive.recipients", ""),
    // A source would write to its database, and take transactions from the original cluster.
    ("source.urls", ""),
    // These would only be rejected repeatedly.
    ("mq.auto_create_topics", "false"),
    ("etcd.auto_compaction_retention", "0"),
];
