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

use anyhow::{Context as _, ensure};
use triune_consensus::Configuration;
use triune_mq::SHARDS_MAX;
use triune_storage::{Disk, DiskError, FileDisk, Identity, OpenMode, OrderedStore, StoreError, layout};
use triune_transport::{GroupId, NodeId};

use super::data_dir::{self, GROUP};
use super::end::End;
use super::group_stores::GroupStores;
use crate::backup::{Source, Verified};
use crate::member::mark::applied_mark;
use crate::member::{StateError, StoredState, restore};

/// One run of `triune restore`.
pub(crate) struct Restore<'a> {
    pub(crate) file: &'a mut dyn Source,
    pub(crate) backup: Verified,
    pub(crate) revision_bump: i64,
}

impl Restore<'_> {
    /// Returns the restored revision. A failed attempt removes what it wrote.
    pub(crate) fn run(mut self, dir: &Path) -> anyhow::Result<i64> {
        let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(dir)?);
        let interrupted = read_marker(&*disk)?.is_some_and(|text| text.is_empty());
        let is_data = |name: &String| {
            [layout::IDENTITY, layout::WAL].contains(&name.as_str())
                || name.starts_with(data_dir::RETIRED)
                || (!interrupted && [layout::GROUPS, layout::MQ, MARKER].contains(&name.as_str()))
        };
        ensure!(
            !disk.list("")?.iter().any(is_data),
            "the directory already holds data; move its contents away, or choose another --data-dir"
        );
        remove_rows(&*disk)?;
        self.fill(&disk).inspect_err(|_| _ = remove_rows(&*disk))
    }

    fn fill(&mut self, disk: &Arc<dyn Disk>) -> anyhow::Result<i64> {
        let marker = disk.open(MARKER, OpenMode::Create)?;
        disk.sync_dir("")?;
        disk.create_dir_all(&layout::group_dir(GROUP.0))?;
        let store = data_dir::open_main_store(disk)?;
        self.backup.import(self.file, GROUP, &*store)?;
        restore::detach(&*store, self.revision_bump)?;
        let revision = restore::kv_mark(&*store.view()?)?.revision;
        StoredState::read(GROUP, store).context("the backup's rows cannot be loaded")?;
        let groups = self.backup.groups();
        if groups > 1 {
            self.fill_others(&GroupStores::open(disk, data_dir::open_store(disk, layout::SHARED_STATE)?, groups)?)?;
        }
        [layout::GROUPS, ""].into_iter().try_for_each(|dir| disk.sync_dir(dir))?;
        let text = format!("sha256 {} revision {revision}{GROUPS_LABEL}{groups}\n", self.backup.checksum);
        marker.write_at(0, text.as_bytes())?;
        marker.sync()?;
        Ok(revision)
    }

    fn fill_others(&mut self, stores: &GroupStores) -> anyhow::Result<()> {
        for (group, store) in (1..).map(GroupId).zip(stores.iter()) {
            self.backup.import(self.file, group, &**store)?;
            restore::detach_other(&**store)?;
            StoredState::read(group, store.clone()).context("the backup's rows cannot be loaded")?;
        }
        Ok(())
    }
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

/// Partitions never move, so a backup of several groups needs as many again. `backup` is the result of [`pending`].
pub(super) fn check_groups(backup: &str, configured: u32) -> Result<(), End> {
    match backup.rsplit_once(GROUPS_LABEL).and_then(|(_, groups)| groups.trim().parse::<u32>().ok()) {
        Some(groups @ 2..) if groups != configured.min(SHARDS_MAX) => Err(End::refused(format!(
            "this data directory was restored from a backup with {groups} groups; start it with --groups {groups}"
        ))),
        _ => Ok(()),
    }
}

/// Call this before asking an existing cluster for a place.
pub(super) fn forbid_joining(disk: &dyn Disk) -> Result<(), End> {
    let message = "this data directory was restored from a backup, so it can only form a new cluster. Stop the old \
                   cluster and use --initial-cluster, or empty the directory to join the running cluster";
    pending(disk)?.map_or(Ok(()), |_| Err(End::refused(message.into())))
}

/// Makes the restored rows the state of the cluster that has just formed.
pub(super) fn finish(disk: &dyn Disk, stores: &[Arc<dyn OrderedStore>], identity: &Identity) -> Result<(), StateError> {
    assert!(!identity.listed.is_empty(), "a restored directory never joins");
    let voters = Configuration::of(identity.listed.iter().map(|member| NodeId(member.disk)));
    for store in stores {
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
const GROUPS_LABEL: &str = " groups ";
