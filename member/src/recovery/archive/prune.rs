//! Deletes the objects that no restore within the window needs.
//!
//! The anchor is the last cut before the retention window that can be restored. It stays, with its base snapshots and
//! the entries since then, and so does everything later. So an idle cluster keeps its last state, however old that is.

use triune_transport::GroupId;

use super::base::{BASES, parse_dir, part_key};
use super::entries::ENTRIES;
use super::error::ArchiveError;
use super::manifest::{CUTS, CutKey, Manifest};
use super::objects::{Archive, timed_key};
use super::parallel::in_order;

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

impl Archive {
    /// Whether the bucket still has this manifest, and the last part of each of its base snapshots. That is false if
    /// the bucket was emptied, or a directory has lost its volume.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn still_has(&self, manifest: &Manifest) -> Result<bool, ArchiveError> {
        let bases = manifest.groups.iter().flat_map(|group| &group.base);
        let last_parts = bases.filter_map(|base| Some(part_key(&base.directory, base.parts.checked_sub(1)?)));
        for key in last_parts.chain([manifest.key.to_string()]) {
            if !self.exists(&key)? {
                return Ok(false);
            }
        }
        Ok(true)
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
