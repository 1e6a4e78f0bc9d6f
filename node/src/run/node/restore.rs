//! Restores the directory of a [`Node`](super::Node), as `triune restore` does.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use triune_member::format::restore::Rewind;
use triune_member::recovery::archive::WallTime;
use triune_member::recovery::check_format;
use triune_member::recovery::restore::Destination;
use triune_member::recovery::standby::Standby;
use triune_member::system::initial_placement::{RestoreScope, Share};
use triune_storage::FileDisk;

use crate::backup::tiered::TieredCheck;
use crate::backup::{ReadSeek, Verified, archive, phase};
use crate::config::ArchiveUrl;
use crate::encryption::{self, Identities};
use crate::run::assembly::Plan;

/// The data that a new cluster begins with. Pass it to [`NodeBuilder::restore`](super::NodeBuilder::restore).
///
/// The node needs every store that has rows in the data. Its other stores begin empty. Revisions and offsets jump
/// ahead, so that no fencing token or offset that a client has seen is issued again.
#[derive(Clone, Debug)]
#[must_use]
pub struct Restore {
    source: Source,
    identity: Option<PathBuf>,
    is_only_if_empty: bool,
}

#[derive(Clone, Debug)]
enum Source {
    Backup(PathBuf),
    Archive { url: String, at: Option<String> },
}

impl Restore {
    /// Restores a file of [`Node::backup`](super::Node::backup), `triune backup` or `etcdctl snapshot save`.
    pub fn backup(path: impl AsRef<Path>) -> Self {
        Self::of(Source::Backup(path.as_ref().to_owned()))
    }

    /// Restores the newest state in the archive that the old cluster had as `archive.url`. Several members could find
    /// different states, so they need [`Self::archive_at`].
    pub fn archive(url: &str) -> Self {
        Self::of(Source::Archive { url: url.into(), at: None })
    }

    /// Restores an archive to its last restore point up to `time`, an RFC 3339 time such as `2026-12-29T14:03:07Z`.
    pub fn archive_at(url: &str, time: &str) -> Self {
        Self::of(Source::Archive { url: url.into(), at: Some(time.into()) })
    }

    /// Decrypts the data with the age private key in this file. It needs the feature `age`.
    pub fn identity(self, path: impl AsRef<Path>) -> Self {
        Self { identity: Some(path.as_ref().to_owned()), ..self }
    }

    /// Skips the restore if the directory holds data, so that the program can restart with the same settings. By
    /// default, that is an error. Existing data is never overwritten.
    ///
    /// Remove the restore once the cluster runs. A member that loses its disk would restore again, and could not rejoin.
    pub fn if_empty(self) -> Self {
        Self { is_only_if_empty: true, ..self }
    }

    /// Fills the member's directory. It blocks its thread.
    pub(super) fn run(&self, plan: &Plan) -> anyhow::Result<()> {
        let Plan { config, member, .. } = plan;
        let dir = member.data_dir.as_path();
        check_format(dir).with_context(|| format!("data directory {}", dir.display()))?;
        // A standby needs the same as a restore: a directory with at most an unfinished restore.
        if self.is_only_if_empty && !Standby::is_needed(&FileDisk::open(dir)?)? {
            return Ok(());
        }
        let share = Share::of(&member.name, member.initial_cluster.iter().map(|(name, _)| name.as_str()));
        let share = share.filter(|_| member.join.is_empty() || member.join_or_form);
        let share = share.context("a restored member forms a new cluster, so it cannot join one; remove node.join")?;
        let rewind = Rewind { is_exact: false, is_promotion: false };
        let destination =
            Destination { dir, stores: &crate::stores::list(), scope: RestoreScope::Member(share), rewind };

        let mut tiered = TieredCheck::new(config.mq.bucket.as_ref(), phase::hidden)?;
        let restored = match &self.source {
            Source::Backup(path) => self.restore_backup(path, destination, &mut tiered),
            Source::Archive { url, at } => {
                ensure!(
                    at.is_some() || member.initial_cluster.len() == 1,
                    "the members could restore different times; use Restore::archive_at with the same time on all"
                );
                self.restore_archive(url, at.as_deref(), destination, &mut tiered)
            }
        };
        let revision = restored.with_context(|| format!("cannot restore into {}", dir.display()))?;
        tracing::info!(revision, "restored the data directory");
        if tiered.has_objects() && !tiered.has_bucket() {
            tracing::warn!("{tiered}; set the old cluster's mq.bucket to read them");
        }
        Ok(())
    }

    const fn of(source: Source) -> Self {
        Self { source, identity: None, is_only_if_empty: false }
    }

    fn restore_backup(
        &self,
        path: &Path,
        destination: Destination<'_>,
        tiered: &mut TieredCheck,
    ) -> anyhow::Result<i64> {
        let mut file = self.open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let backup = Verified::check(&mut *file)?;
        tiered.check_file(&mut *file, backup, destination.stores)?;
        backup.restore(&mut *file, destination)
    }

    fn open(&self, path: &Path) -> anyhow::Result<Box<dyn ReadSeek>> {
        let mut file = File::open(path)?;
        let mut start = Vec::new();
        file.by_ref().take(encryption::MAGIC.len() as u64).read_to_end(&mut start)?;
        file.rewind()?;
        if !encryption::is_encrypted(&start) {
            return Ok(Box::new(file));
        }
        let identity =
            self.identity.as_deref().context("it is encrypted; name its private key with Restore::identity")?;
        let decrypted = Identities::read(identity)?.open(file).map_err(anyhow::Error::msg)?;
        Ok(Box::new(decrypted))
    }

    fn restore_archive(
        &self,
        url: &str,
        at: Option<&str>,
        destination: Destination<'_>,
        tiered: &mut TieredCheck,
    ) -> anyhow::Result<i64> {
        let url = url.parse::<ArchiveUrl>().map_err(|expected| anyhow!("the archive's URL: expected {expected}"))?;
        let at = at.map(str::parse::<WallTime>).transpose().map_err(anyhow::Error::msg)?;
        let source = archive::Source::open(&url, at, self.identity.as_deref(), phase::hidden)?;
        source.restore(&source.target(at)?, destination, |files| tiered.check_groups(files))
    }
}
