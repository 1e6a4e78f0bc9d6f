//! The rows of one member of a standby.
//!
//! After the import, entries reach them only through the [`Spool`]. So whenever the process or the bucket fails, the
//! disk alone leads to a whole cut.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use triune_storage::bucket::{self, BucketUrl};
use triune_storage::{Disk, layout};
use triune_transport::ClusterId;

use super::error::StandbyError;
use super::position::Position;
use crate::recovery::archive::{Archive, ArchiveError, CutKey, Manifest, Restorer, Spool};
use crate::recovery::restore::{self, SPOOL};
use crate::state_files::StateFiles;
use crate::store::list::StoreList;

/// The locked data directory of a standby.
#[derive(Clone, Copy)]
pub(crate) struct Directory<'a> {
    pub(crate) disk: &'a Arc<dyn Disk>,
    pub(crate) path: &'a Path,
    pub(crate) stores: &'a StoreList,
}

/// The rows, while they are open. After an error of [`Self::apply`] or [`Self::save`], it must be dropped.
pub(crate) struct Replica {
    disk: Arc<dyn Disk>,
    spool: Spool,
    /// Reads from the spool.
    restorer: Restorer,
    files: StateFiles,
    /// The cut that the rows are at in memory.
    position: Position,
    /// Since when the file `standby` is behind `position`.
    unsaved_since: Option<Instant>,
}

impl Directory<'_> {
    /// Replaces the rows with those at `position`, from the base snapshots in `archive`.
    pub(super) fn import(
        self,
        archive: Archive,
        position: &Position,
        is_stopped: &dyn Fn() -> bool,
    ) -> Result<(), StandbyError> {
        restore::begin(&**self.disk)?;
        let mut files = StateFiles::open(self.disk, self.stores)?;
        let mut restorer = Restorer::new(archive, self.stores, position.scope());
        restorer.advance(&position.manifest, &mut |group| files.rows(group), &mut |_| !is_stopped())?;
        restorer.flush()?;
        self.disk.sync_dir(layout::GROUPS)?;
        Ok(position.save(&**self.disk)?)
    }

    /// Opens the rows at their saved `position`, and brings them to the last whole cut on the disk.
    pub(crate) fn open(self, position: Position) -> Result<Replica, StandbyError> {
        self.disk.create_dir_all(SPOOL)?;
        self.disk.sync_dir("")?;
        let spool = self.spool(&position)?;
        let mut replica = Replica {
            disk: Arc::clone(self.disk),
            restorer: self.restorer(&spool, &position),
            files: StateFiles::open(self.disk, self.stores)?,
            spool,
            position,
            unsaved_since: None,
        };
        replica.apply()?;
        Ok(replica)
    }

    /// Returns the cut that [`Self::open`] would reach. It writes nothing.
    pub(crate) fn last_whole_cut(self, position: &Position) -> Result<Manifest, StandbyError> {
        if position.founding.is_some() || !self.path.join(SPOOL).is_dir() {
            return Ok(position.manifest.clone());
        }
        let spool = self.spool(position)?;
        Ok(last_reachable(&spool, &self.restorer(&spool, position), position)?)
    }

    fn spool(self, position: &Position) -> Result<Spool, ArchiveError> {
        let store = bucket::open(&BucketUrl::Directory(self.path.join(SPOOL)), "--data-dir");
        Ok(Spool::new(store.map_err(ArchiveError::Unavailable)?.into(), ClusterId(position.cluster)))
    }

    fn restorer(self, spool: &Spool, position: &Position) -> Restorer {
        Restorer::new(spool.archive().clone(), self.stores, position.scope()).resuming(Some(position.manifest.key))
    }
}

impl Replica {
    pub(super) const fn reached(&self) -> CutKey {
        self.position.manifest.key
    }

    pub(super) const fn files(&self) -> &StateFiles {
        &self.files
    }

    /// Whether the archive has no gap up to `target`.
    pub(super) fn can_reach(&self, target: &Manifest) -> bool {
        self.restorer.can_reach(target)
    }

    /// Downloads the next `cuts`, as far as they are whole.
    pub(super) fn fetch(&self, archive: &Archive, cuts: &[CutKey]) -> Result<(), ArchiveError> {
        self.spool.fetch(archive, self.reached(), cuts)
    }

    /// Applies what was fetched, up to any gap, and compares the digests.
    pub(super) fn apply(&mut self) -> Result<(), ArchiveError> {
        let target = last_reachable(&self.spool, &self.restorer, &self.position)?;
        let files = &mut self.files;
        self.restorer.advance(&target, &mut |group| files.rows(group), &mut |_| true)?;
        if target.key != self.reached() {
            self.position.manifest = target;
            self.unsaved_since.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Saves the rows if that is due, and frees some unused space.
    pub(super) fn tidy(&mut self) -> Result<(), StandbyError> {
        if self.unsaved_since.is_some_and(|since| since.elapsed() >= SAVE_INTERVAL) {
            self.save()?;
            self.spool.release(self.reached())?;
        }
        let began = Instant::now();
        while began.elapsed() < RECLAIM_TIME_MAX && self.files.reclaim()? {}
        Ok(())
    }

    /// Leaves the rows on the disk exactly at the position that it returns.
    pub(crate) fn close(mut self) -> Result<Position, StandbyError> {
        self.save()?;
        Ok(self.position)
    }

    fn save(&mut self) -> Result<(), StandbyError> {
        self.restorer.flush()?;
        self.disk.sync_dir(layout::GROUPS)?;
        self.position.save(&*self.disk)?;
        self.unsaved_since = None;
        Ok(())
    }
}

/// Returns the last cut in the spool that no gap separates from `position`, or else the cut of `position`.
fn last_reachable(spool: &Spool, restorer: &Restorer, position: &Position) -> Result<Manifest, ArchiveError> {
    let cuts = spool.archive().recent_cuts_after(position.manifest.key.log_ms)?;
    for cut in cuts.into_iter().rev().filter(|cut| cut.is_restorable()) {
        let manifest = spool.archive().manifest(cut)?;
        if restorer.can_reach(&manifest) {
            return Ok(manifest);
        }
    }
    Ok(position.manifest.clone())
}

/// Bounds the spool, which a restart applies again.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
const RECLAIM_TIME_MAX: Duration = Duration::from_millis(250);
