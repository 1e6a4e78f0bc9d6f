//! Fills an empty data directory from a backup.
//!
//! Each group's rows are imported, and then detached from their old cluster. [`triune_member::recovery::restore`] says
//! how the directories of several members then form a new one.
//!
//! Each initial member of the new cluster needs only the data groups that it will vote in.

use std::path::Path;

use anyhow::Context as _;
use triune_member::api::FIRST_GROUP;
use triune_member::format::restore::{self, Rewind};
use triune_member::host::{End, StateFiles};
use triune_member::store::StateError;
use triune_member::system::initial_placement::{self, RestoreScope};
use triune_member::{StoreList, StoredState, recovery};
use triune_mq::GLOBAL_GROUPS_MAX;
use triune_storage::OrderedStore;
use triune_transport::{ClusterId, GroupId};

use super::{ReadSeek, Verified, kv_metadata};

/// The data directory that a restore fills, and how.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    /// It must be empty.
    pub(crate) dir: &'a Path,
    /// The member's stores. Rows of any other store are an error.
    pub(crate) stores: &'a StoreList,
    /// The groups to import.
    pub(crate) scope: RestoreScope,
    pub(crate) rewind: Rewind,
}

/// Restores `backup`, and returns its revision. A failed attempt removes what it wrote.
pub(crate) fn run(file: &mut dyn ReadSeek, backup: Verified, destination: Destination<'_>) -> anyhow::Result<i64> {
    let Destination { dir, stores, scope, rewind } = destination;
    let origin = Origin {
        name: format!("sha256 {}", backup.checksum),
        cluster: backup.header.map(|header| header.cluster),
        groups: backup.groups(),
        data_groups: backup.data_groups().collect(),
    };
    let mut revision = 0;
    // `restore` prepares the directory, and passes the store of each group in `files`. The closure fills them, and
    // returns a line that describes the backup.
    recovery::restore::restore(dir, stores, origin.groups, scope.for_data_groups(backup.data_groups()), |files| {
        for group in backup.data_groups().filter(|group| scope.has(*group)) {
            files.add(group)?;
        }
        for (group, rows) in files.by_group() {
            backup.import(file, stores, group, &**rows)?;
        }
        revision = detach_all(files, &origin, rewind)?;
        // Loading the rows only checks them, so that a bad backup fails here and not at the first start.
        for (group, rows) in files.by_group() {
            StoredState::read(stores, group, rows.clone()).context("the backup's rows cannot be loaded")?;
        }
        Ok(origin.describe(revision, rewind))
    })?;
    Ok(revision)
}

/// Where restored rows are from.
pub(crate) struct Origin {
    /// Names the backup, or the cut of an archive.
    pub(crate) name: String,
    /// `None` for an etcd snapshot.
    pub(crate) cluster: Option<ClusterId>,
    /// The number of global groups.
    pub(crate) groups: u32,
    /// All data groups, also those that this initial member does not get.
    pub(crate) data_groups: Vec<GroupId>,
}

impl Origin {
    /// Returns the line that the directory keeps until its first start, where [`check_groups`] reads it. Only initial
    /// members with equal lines form a cluster, so it has all that their results depend on.
    pub(crate) fn describe(&self, revision: i64, rewind: Rewind) -> String {
        let Self { name, groups, data_groups, .. } = self;
        let exact = if rewind.is_exact { " exact" } else { "" };
        let promoted = if rewind.is_promotion { PROMOTED_LABEL } else { "" };
        let data = if data_groups.is_empty() { String::new() } else { format!("{DATA_LABEL}{}", data_groups.len()) };
        format!("{name} revision {revision}{exact}{promoted}{data}{GROUPS_LABEL}{groups}")
    }
}

/// Detaches the rows of all groups in `files`, and returns their revision.
pub(crate) fn detach_all(files: &StateFiles, origin: &Origin, rewind: Rewind) -> Result<i64, StateError> {
    let mut revision = 0;
    for (group, rows) in files.by_group() {
        detach(group, &**rows, rewind)?;
        if group == FIRST_GROUP {
            revision = kv_metadata(&*rows.view()?)?.revision;
            initial_placement::reserve(&**rows, origin.data_groups.iter().copied())?;
            if let Some(parent) = origin.cluster {
                initial_placement::set_parent(&**rows, parent)?;
            }
        }
    }
    Ok(revision)
}

/// Removes what ties imported rows to their old cluster, and records how the new one continues from them.
pub(crate) fn detach(group: GroupId, rows: &dyn OrderedStore, rewind: Rewind) -> Result<(), StateError> {
    let view = rows.view()?;
    // A group has a row of metadata with the last log index that its rows include. An etcd snapshot lacks that row, so
    // for group 0 the index comes from the key-value store's own metadata.
    let index = if group == FIRST_GROUP { Some(kv_metadata(&*view)?.applied) } else { None };
    let batch = restore::detach(&*view, index, rewind)?;
    drop(view);
    Ok(rows.commit(batch)?)
}

/// Fails if the restored data does not fit the `configured` number of groups. `backup` is from [`Origin::describe`].
///
/// Partitions never change their group, so a backup of several groups needs as many again.
pub(crate) fn check_groups(backup: &str, configured: u32) -> Result<(), End> {
    let groups = backup.rsplit_once(GROUPS_LABEL).and_then(|(_, groups)| groups.trim().parse::<u32>().ok());
    let Some(groups) = groups else { return Ok(()) };
    // With one global group and no data group, the queue has not spread over groups yet, so any number fits.
    let is_spread = groups > 1 || backup.contains(DATA_LABEL);
    // A backup leaves out the groups that hold no data, and an archive has all.
    if is_spread && groups != configured && groups != configured.min(GLOBAL_GROUPS_MAX) {
        return Err(End::rejected(format!(
            "this data directory was restored from a backup with {groups} groups; start it with --groups {groups}"
        )));
    }
    Ok(())
}

/// Whether the data is that of a promoted standby. `backup` is from [`Origin::describe`].
pub(crate) fn is_promotion(backup: &str) -> bool {
    backup.contains(PROMOTED_LABEL)
}

const PROMOTED_LABEL: &str = " promoted";
const DATA_LABEL: &str = " data ";
const GROUPS_LABEL: &str = " groups ";
