//! Fills an empty data directory from a backup, and hands it to a new cluster at its first start.
//!
//! The file `restored` records the progress:
//!
//! ```text
//! absent ── triune restore ──► empty ── rows durable and checked ──► names the backup ── formed ──► absent
//!                              cannot start                          can only form a cluster
//! ```
//! 1. Members form a cluster only if their files `restored` are equal, so they all begin with the same rows.
//! 2. A restored directory never joins an existing cluster, whose log belongs to other rows.
//! 3. The file is removed after the log exists and before the first vote. From then on a missing log is damage.

use std::path::Path;
use std::sync::Arc;

use anyhow::ensure;
use triune_consensus::Configuration;
use triune_storage::{Disk, DiskError, FileDisk, Identity, OpenMode, StoreError, layout};
use triune_transport::NodeId;

use super::end::End;
use super::state_files::StateFiles;
use crate::error::StateError;
use crate::format::mark::applied_mark;
use crate::format::restore;
use crate::list::StoreList;

/// Creates the state files of `groups` groups in `dir`, and lets `fill` import and [detach](restore::detach) their rows.
///
/// `fill` returns one line that describes the backup. Only directories with equal lines form a cluster.
///
/// # Errors
/// If the directory is in use or holds data, or `fill` fails. A failed attempt removes what it wrote.
pub fn restore(
    dir: &Path,
    stores: &StoreList,
    groups: u32,
    fill: impl FnOnce(&StateFiles) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(dir)?);
    let interrupted = read_marker(&*disk)?.is_some_and(|text| text.is_empty());
    let is_data = |name: &String| {
        [layout::IDENTITY, layout::WAL].contains(&name.as_str())
            || name.starts_with(RETIRED)
            || (!interrupted && [layout::GROUPS, layout::MQ, MARKER].contains(&name.as_str()))
    };
    ensure!(
        !disk.list("")?.iter().any(is_data),
        "the directory already holds data; move its contents away, or choose another --data-dir"
    );
    remove_rows(&*disk)?;
    let attempt = || -> anyhow::Result<()> {
        let marker = disk.open(MARKER, OpenMode::Create)?;
        disk.sync_dir("")?;
        let text = fill(&StateFiles::open(&disk, stores, groups)?)?;
        [layout::GROUPS, ""].into_iter().try_for_each(|dir| disk.sync_dir(dir))?;
        marker.write_at(0, format!("{text}\n").as_bytes())?;
        Ok(marker.sync()?)
    };
    attempt().inspect_err(|_| _ = remove_rows(&*disk))
}

/// Names the backup, if the directory was restored and has not run yet.
pub(super) fn pending(disk: &dyn Disk) -> Result<Option<String>, End> {
    match read_marker(disk).map_err(|error| End::Poisoned(error.to_string()))? {
        Some(text) if text.is_empty() => {
            Err(End::refused("the restore of this data directory did not finish; run `triune restore` again".into()))
        }
        backup => Ok(backup),
    }
}

/// Call this before asking an existing cluster for a place.
pub(super) fn forbid_joining(disk: &dyn Disk) -> Result<(), End> {
    let message = "this data directory was restored from a backup, so it can only form a new cluster. Stop the old \
                   cluster and use --initial-cluster, or empty the directory to join the running cluster";
    pending(disk)?.map_or(Ok(()), |_| Err(End::refused(message.into())))
}

/// Makes the restored rows the state of the cluster that has just formed.
pub(super) fn finish(disk: &dyn Disk, files: &StateFiles, identity: &Identity) -> Result<(), StateError> {
    assert!(!identity.listed.is_empty(), "a restored directory never joins");
    let voters = Configuration::of(identity.listed.iter().map(|member| NodeId(member.disk)));
    for store in files.iter() {
        // The groups that the backup does not have begin empty.
        if applied_mark(&*store.view()?)?.is_some() {
            restore::attach(&**store, voters.clone())?;
        }
    }
    disk.remove(MARKER).and_then(|()| disk.sync_dir("")).map_err(StoreError::from)?;
    tracing::info!("starting a new cluster from a restored backup");
    Ok(())
}

fn read_marker(disk: &dyn Disk) -> Result<Option<String>, DiskError> {
    let mut text = vec![0; 256];
    match disk.open(MARKER, OpenMode::Read).and_then(|file| file.read_at(0, &mut text)) {
        Ok(len) => text.truncate(len),
        Err(DiskError::NotFound { .. }) => return Ok(None),
        Err(error) => return Err(error),
    }
    Ok(Some(String::from_utf8_lossy(&text).into()))
}

/// The marker stays, so that the directory cannot start as an empty cluster.
fn remove_rows(disk: &dyn Disk) -> Result<(), DiskError> {
    [layout::GROUPS, layout::MQ].into_iter().try_for_each(|dir| disk.remove_dir_all(dir))
}

const MARKER: &str = "restored";
/// What [`layout::retire`] calls the directories it makes.
pub(super) const RETIRED: &str = "retired-";
