//! Fills a data directory from the [archive](triune_member::recovery::archive).

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use triune_member::host::StateFiles;
use triune_member::recovery::archive::{
    Archive, ArchiveError, Catalog, Codec, Manifest, Progress, Restorer, Succession, WallTime,
};
use triune_member::recovery::restore::{Destination, Origin};

use super::phase::{Meter, Phase, ShowPhase};
use crate::config::ArchiveUrl;
use crate::encryption::Identities;

/// One cluster's archive, with the list of its cuts.
pub(crate) struct Source {
    pub(crate) archive: Archive,
    pub(crate) catalog: Catalog,
    show: ShowPhase,
}

impl Source {
    /// Opens the archive that the URL names, or else that of the cluster that ran at the time `at`.
    pub(crate) fn open(
        url: &ArchiveUrl,
        at: Option<WallTime>,
        identity: Option<&Path>,
        show: ShowPhase,
    ) -> anyhow::Result<Self> {
        let decrypt = identity.map(decryption).transpose()?;
        let _meter = show(Phase::ListingArchive);
        let mut archive = choose(url, at)?;
        archive.decrypt = decrypt;
        archive.concurrency = Archive::DOWNLOADS_MAX;
        archive.retries = DOWNLOAD_RETRIES;
        Ok(Self { catalog: Catalog::read(&archive)?, archive, show })
    }

    /// Reads the manifest of the last cut up to the time `at`, or of the newest.
    pub(crate) fn target(&self, at: Option<WallTime>) -> anyhow::Result<Manifest> {
        self.catalog.target(&self.archive, at).map_err(|error| self.explain(error))
    }

    /// Restores the cut `target`, and returns its revision. `check` sees the rows before
    /// they are detached. A failed attempt removes what it wrote.
    pub(crate) fn restore(
        &self,
        target: &Manifest,
        destination: Destination<'_>,
        check: impl FnOnce(&StateFiles) -> anyhow::Result<()>,
    ) -> anyhow::Result<i64> {
        let revision = destination.fill(&Origin::of_cut(self.archive.cluster(), target), |files| {
            let mut restorer = Restorer::new(self.archive.clone(), destination.stores, destination.scope);
            self.advance(&mut restorer, target, files)?;
            restorer.flush()?;
            drop(restorer);
            Ok(check(files)?)
        })?;
        Ok(revision)
    }

    /// Brings the rows to `target`, and shows the progress.
    pub(crate) fn advance(
        &self,
        restorer: &mut Restorer,
        target: &Manifest,
        files: &mut StateFiles,
    ) -> anyhow::Result<()> {
        let mut meters = Meters::default();
        let advanced = restorer.advance(target, &mut |group| files.rows(group), &mut |progress| {
            meters.update(progress, self.show);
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

/// Returns the archive that the URL names, or else that of the cluster that is current, or was at the time `at`.
pub(crate) fn choose(url: &ArchiveUrl, at: Option<WallTime>) -> anyhow::Result<Archive> {
    let store = url.connect("the URL")?;
    let archive = match url.cluster {
        Some(cluster) => Ok(Archive::new(store, cluster)),
        None => Succession::read(&store).and_then(|succession| succession.choose(at)),
    };
    let checked = archive.and_then(|archive| archive.check_format().map(|()| archive));
    checked.with_context(|| format!("cannot use {url}"))
}

/// Reads the private keys in a file.
pub(crate) fn decryption(identity: &Path) -> anyhow::Result<Codec> {
    let identities = Identities::read(identity)?;
    Ok(Arc::new(move |bytes| identities.decrypt(bytes)))
}

/// One meter for the base snapshots, and then one for the cuts.
#[derive(Default)]
struct Meters {
    bases: Option<Meter>,
    cuts: Option<Meter>,
}

impl Meters {
    fn update(&mut self, progress: Progress, show: ShowPhase) {
        match progress {
            Progress::Bases { done, total } => {
                let meter = self.bases.get_or_insert_with(|| show(Phase::Importing { bytes: total }));
                meter(done);
            }
            Progress::Cuts { done, total } => {
                self.bases = None;
                let meter = self.cuts.get_or_insert_with(|| show(Phase::Replaying { cuts: total }));
                meter(done);
            }
        }
    }
}

/// A restore can take hours, and should outlast a short outage of the bucket.
const DOWNLOAD_RETRIES: u32 = 30;
