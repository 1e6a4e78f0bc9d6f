//! Deletes the objects that no restore within the window needs.
//!
//! The anchor is the last cut before the retention window that can be restored. It stays, with its base snapshots and
//! the entries since then, and so does everything later. So an idle cluster keeps its last state, however old that is.

use std::collections::BTreeSet;

use triune_transport::GroupId;

use super::base::{BASES, parse_dir, part_key};
use super::entries::ENTRIES;
use super::error::{ArchiveError, WallTime};
use super::manifest::{CUTS, CutKey, Manifest};
use super::objects::{Archive, timed_key};
use super::parallel::in_order;
use super::succession::{RUNNING_MS_MAX, Succession};

/// Deletes what only the times before the log time `window_start_ms` need. It can be retried after any failure.
///
/// # Errors
/// If the bucket fails, or the manifest of the anchor or of the next cut is corrupt.
pub fn prune(archive: &Archive, window_start_ms: u64) -> Result<(), ArchiveError> {
    let Some(anchor) = archive.newest_cut_until(window_start_ms, CutKey::is_restorable)? else { return Ok(()) };
    // Later cuts may need older base snapshots than a bypassed one does. A later call finds another anchor.
    if is_bypassed(archive, anchor)? {
        return Ok(());
    }
    let anchor = archive.manifest(anchor)?;
    // Earlier cuts stay for their entries, but may lose their base snapshots. They must no longer be offered.
    let put_start = || archive.put_message(START, &anchor.key.log_ms);
    // A full bucket rejects that until the objects are deleted.
    let is_start_due = archive.start_ms()? < anchor.key.log_ms && put_start().is_err();
    delete_before(archive, CUTS, (anchor.horizon_ms() + 1).min(anchor.key.log_ms))?;
    delete_before(archive, ENTRIES, anchor.horizon_ms() + 1)?;
    for directory in archive.directories(BASES)? {
        if is_replaced(&directory, &anchor) {
            delete_all(archive, archive.list(&format!("{BASES}{directory}/"), "")?)?;
        }
    }
    if is_start_due { put_start() } else { Ok(()) }
}

/// Deletes the data of each former cluster that has neither run nor been current for `retention_ms`, or for its own
/// retention if that is longer. It does nothing unless `archive` is current, and can be retried after any failure.
///
/// The objects of a promotion stay, because they keep the former cluster's members from starting.
pub(crate) fn prune_former(archive: &Archive, now: WallTime, retention_ms: u64) -> Result<(), ArchiveError> {
    let succession = Succession::read(archive.store())?;
    if succession.current() != Some(archive.cluster()) {
        return Ok(());
    }
    for (cluster, replaced_at) in succession.former() {
        let mut former = succession.archive(cluster);
        former.concurrency = archive.concurrency;
        let Some(newest) = former.newest_cut(|_| true)? else { continue };
        let own_retention_ms = match former.intact_manifest(newest) {
            // The archive of an earlier build is left to the operator.
            Err(ArchiveError::Older { .. }) => continue,
            manifest => manifest?.map_or(0, |manifest| manifest.retention_ms),
        };
        let used_at = replaced_at.max(WallTime(newest.wall_time_ms)).max(former.running_at()?);
        if now.0.saturating_sub(used_at.0) <= retention_ms.max(own_retention_ms).max(RUNNING_MS_MAX) {
            continue;
        }

        tracing::info!(%cluster, "deleting the expired archive of a former cluster");
        former.put_message(START, &(newest.log_ms + 1))?;
        delete_all(&former, former.list(BASES, "")?)?;
        delete_before(&former, ENTRIES, u64::MAX)?;
        // The cuts go last, so that a retry finds the cluster.
        delete_before(&former, CUTS, u64::MAX)?;
    }
    Ok(())
}

impl Archive {
    /// Whether the bucket still has this manifest, and the oldest objects that it needs: both ends of each base
    /// snapshot, and the first cut after them. That is false if the bucket was emptied or has a lifecycle rule, or if a
    /// directory has lost its volume.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn still_has(&self, manifest: &Manifest) -> Result<bool, ArchiveError> {
        let mut keys = BTreeSet::from([manifest.key.to_string()]);
        for base in manifest.groups.iter().flat_map(|group| &group.base).filter(|base| base.parts > 0) {
            keys.extend([0, base.parts - 1].map(|part| part_key(&base.directory, part)));
        }
        let horizon_ms = manifest.horizon_ms();
        if manifest.key.is_restorable() && horizon_ms < manifest.key.log_ms {
            let Some(first) = self.first_manifest_after(horizon_ms)? else { return Ok(false) };
            keys.extend(first.objects.into_iter().map(|object| object.key));
        }
        for key in keys {
            if !self.exists(&key)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns `None` if the manifest is missing or corrupt.
    pub(super) fn intact_manifest(&self, cut: CutKey) -> Result<Option<Manifest>, ArchiveError> {
        match self.manifest(cut) {
            Err(ArchiveError::Missing { .. } | ArchiveError::Corrupt { .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Reads the first manifest that was written after this log time. Returns `None` if it is lost.
    fn first_manifest_after(&self, log_ms: u64) -> Result<Option<Manifest>, ArchiveError> {
        let Some(cut) = self.first_cuts_after(log_ms, 1)?.first().copied() else { return Ok(None) };
        let is_first = |manifest: &Manifest| manifest.previous.is_none_or(|previous| previous.log_ms <= log_ms);
        Ok(self.intact_manifest(cut)?.filter(is_first))
    }

    /// Returns the log time of the oldest cut that has not expired, or 0.
    pub(super) fn start_ms(&self) -> Result<u64, ArchiveError> {
        Ok(self.find_message(START)?.unwrap_or(0))
    }
}

/// Whether the next cut continues another one. That happens if a deposed leader's manifest reaches the bucket after
/// its successor has read the chain.
fn is_bypassed(archive: &Archive, cut: CutKey) -> Result<bool, ArchiveError> {
    let Some(next) = archive.first_cuts_after(cut.log_ms, 1)?.first().copied() else { return Ok(false) };
    Ok(archive.manifest(next)?.previous != Some(cut))
}

/// Whether a base snapshot, complete or not, was requested before the one that the anchor names for its group.
fn is_replaced(directory: &str, anchor: &Manifest) -> bool {
    let Some((ordered_ms, group)) = parse_dir(directory) else { return false };
    let kept = anchor.group(GroupId(group)).and_then(|group| parse_dir(&group.base.as_ref()?.directory));
    kept.is_some_and(|(kept_ms, _)| ordered_ms < kept_ms)
}

/// Deletes the objects in the directory `kind` whose time is less than `log_ms`.
fn delete_before(archive: &Archive, kind: &str, log_ms: u64) -> Result<(), ArchiveError> {
    let end = timed_key(kind, log_ms);
    for hour in archive.directories(kind)? {
        let directory = format!("{kind}{hour}/");
        if directory < end {
            let mut keys = archive.list(&directory, "")?;
            keys.retain(|key| *key < end);
            delete_all(archive, keys)?;
        }
    }
    Ok(())
}

fn delete_all(archive: &Archive, keys: Vec<String>) -> Result<(), ArchiveError> {
    in_order(archive.concurrency, keys, |key| archive.delete(&key), |deleted| deleted)
}

const START: &str = "start";
