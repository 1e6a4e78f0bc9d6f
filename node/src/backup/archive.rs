//! Fills a data directory from the [archive](triune_member::recovery::archive), for `triune restore` and `triune dev --from`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use indicatif::ProgressBar;
use triune_member::format::restore::Rewind;
use triune_member::host::StateFiles;
use triune_member::recovery;
use triune_member::recovery::archive::{
    Archive, ArchiveError, Catalog, Codec, Manifest, Progress, Restorer, Timeline, WallTime,
};
use triune_member::system::initial_placement::RestoreScope;
use triune_transport::ClusterId;

use super::restore::{self, Origin};
use crate::config::ArchiveUrl;
use crate::encryption::Identities;
use crate::progress::{self, Unit};
use crate::stores;

/// One cluster's archive, with the list of its cuts.
pub(crate) struct Source {
    pub(crate) archive: Archive,
    pub(crate) catalog: Catalog,
}

impl Source {
    /// Opens the archive that the URL names, or else that of the cluster that ran at the time `at`.
    pub(crate) fn open(url: &ArchiveUrl, at: Option<WallTime>, identity: Option<&Path>) -> anyhow::Result<Self> {
        let decrypt = identity.map(decryption).transpose()?;
        let _bar = progress::bar("listing the archive", Unit::None, None);
        let mut archive = choose(url, at)?;
        archive.decrypt = decrypt;
        archive.concurrency = Archive::DOWNLOADS_MAX;
        archive.retries = DOWNLOAD_RETRIES;
        Ok(Self { catalog: Catalog::read(&archive)?, archive })
    }

    /// Reads the manifest of the last cut up to the time `at`, or of the newest.
    pub(crate) fn target(&self, at: Option<WallTime>) -> anyhow::Result<Manifest> {
        self.catalog.target(&self.archive, at).map_err(|error| self.explain(error))
    }

    /// Restores the cut `target` into the empty directory `dir`, and returns its revision. `check` sees the rows before
    /// they are detached. A failed attempt removes what it wrote.
    pub(crate) fn restore(
        &self,
        target: &Manifest,
        rewind: Rewind,
        scope: RestoreScope,
        dir: &Path,
        check: impl FnOnce(&StateFiles) -> anyhow::Result<()>,
    ) -> anyhow::Result<i64> {
        let stores = stores::list();
        let scope = scope.for_data_groups(target.data_groups());
        let mut revision = 0;
        recovery::restore::restore(dir, &stores, target.global_groups(), scope, |files| {
            let mut restorer = Restorer::new(self.archive.clone(), &stores, scope);
            self.advance(&mut restorer, target, files)?;
            restorer.flush()?;
            drop(restorer);
            check(files)?;
            let origin = origin(self.archive.cluster(), target);
            revision = restore::detach_all(files, &origin, rewind)?;
            Ok(origin.describe(revision, rewind))
        })?;
        Ok(revision)
    }

    /// Brings the rows to `target`, with a progress bar.
    pub(crate) fn advance(
        &self,
        restorer: &mut Restorer,
        target: &Manifest,
        files: &mut StateFiles,
    ) -> anyhow::Result<()> {
        let mut bars = Bars::default();
        let advanced = restorer.advance(target, &mut |group| files.rows(group), &mut |progress| {
            bars.show(progress);
            true
        });
        advanced.map_err(|error| self.explain(error))
    }

    /// Adds recovery advice to an error.
    pub(crate) fn explain(&self, error: ArchiveError) -> anyhow::Error {
        if matches!(error, ArchiveError::Encrypted { .. }) {
            return anyhow!("{error}; pass the private key with --identity");
        }
        let Some(bad_ms) = error.bad_object_ms() else { return error.into() };
        match self.catalog.last_before(bad_ms) {
            Some(cut) => anyhow!("{error}. The last restore point before it is --at {}", WallTime(cut.wall_time_ms)),
            None => anyhow!("{error}. The archive has no earlier restore point"),
        }
    }
}

/// Returns the archive that the URL names, or else that of the cluster that ran at the time `at`, or ran last.
pub(crate) fn choose(url: &ArchiveUrl, at: Option<WallTime>) -> anyhow::Result<Archive> {
    let store = url.connect("the URL")?;
    let archive = match url.cluster {
        Some(cluster) => Ok(Archive::new(store, cluster)),
        None => Timeline::list(&store).and_then(|all| Timeline::choose(all, at)).map(|timeline| timeline.archive),
    };
    archive.with_context(|| format!("cannot use {url}"))
}

/// Reads the private keys in a file.
pub(crate) fn decryption(identity: &Path) -> anyhow::Result<Codec> {
    let identities = Identities::read(identity)?;
    Ok(Arc::new(move |bytes| identities.decrypt(bytes)))
}

/// Describes rows that are at this cut of a cluster.
pub(crate) fn origin(cluster: ClusterId, cut: &Manifest) -> Origin {
    Origin {
        name: format!("archive {cluster} cut {}", cut.key.log_ms),
        cluster: Some(cluster),
        groups: cut.global_groups(),
        data_groups: cut.data_groups().collect(),
    }
}

/// One bar for the base snapshots, and then one for the cuts.
#[derive(Default)]
struct Bars {
    bases: Option<ProgressBar>,
    cuts: Option<ProgressBar>,
}

impl Bars {
    fn show(&mut self, progress: Progress) {
        match progress {
            Progress::Bases { done, total } => {
                let bar = self.bases.get_or_insert_with(|| progress::bar("importing", Unit::Bytes, Some(total)));
                bar.set_position(done);
            }
            Progress::Cuts { done, total } => {
                self.bases = None;
                let bar = self.cuts.get_or_insert_with(|| progress::bar("replaying", Unit::Count("cuts"), Some(total)));
                bar.set_position(done);
            }
        }
    }
}

/// A restore can take hours, and should outlast a short outage of the bucket.
const DOWNLOAD_RETRIES: u32 = 30;
