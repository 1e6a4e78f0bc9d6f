//! Fills an empty data directory from a backup, for `triune restore`.
//!
//! Each group's rows are imported, and then *detached* from their old cluster. [`triune_member::host::restore`] says how
//! the directories of several members then form a new one.
//!
//! A *group* is one replicated log with its rows. A *data group* has only queue partitions, and only its voters store
//! it. A *founder* is a member of the new cluster, and its *share* is the data groups that it will vote in.

use std::path::Path;

use anyhow::Context as _;
use triune_member::StoredState;
use triune_member::api::FIRST_GROUP;
use triune_member::format::restore::{self, Rewind};
use triune_member::host::{self, End};
use triune_member::store::StateError;
use triune_member::system::founding::{self, Share};
use triune_mq::GLOBAL_GROUPS_MAX;
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use super::{ReadSeek, Verified, kv_metadata};
use crate::stores;

/// Restores `backup` into the empty directory `dir`, and returns its revision. A failed attempt removes what it wrote.
///
/// With a `share`, only the data groups that this founder will vote in are imported.
pub(crate) fn run(
    file: &mut dyn ReadSeek,
    backup: Verified,
    rewind: Rewind,
    share: Option<Share>,
    dir: &Path,
) -> anyhow::Result<i64> {
    let stores = stores::list();
    let groups = backup.groups();
    let mut revision = 0;
    let data_groups = backup.data_groups().count();
    // `restore` prepares the directory, and passes the store of each group in `files`. The closure fills them, and
    // returns a line that describes the backup.
    host::restore::restore(dir, &stores, groups, share.filter(|_| data_groups > 0), |files| {
        for group in backup.data_groups().filter(|group| share.is_none_or(|share| share.has(*group))) {
            files.add(group)?;
        }
        for (group, rows) in files.by_group() {
            backup.import(file, group, &**rows)?;
            detach(group, &**rows, rewind)?;
            if group == FIRST_GROUP {
                revision = kv_metadata(&*rows.view()?)?.revision;
                // Group 0 must list all data groups of the backup, also those that this founder does not import.
                founding::reserve(&**rows, backup.data_groups())?;
            }
            // Loading the rows only checks them, so that a bad backup fails here and not at the first start.
            StoredState::read(&stores, group, rows.clone()).context("the backup's rows cannot be loaded")?;
        }

        // The directory keeps this line until its first start, where `check_groups` reads it.
        let data = if data_groups > 0 { format!("{DATA_LABEL}{data_groups}") } else { String::new() };
        // Founders that differ in this would compute different results, so their lines must keep them apart.
        let exact = if rewind.is_exact { " exact" } else { "" };
        Ok(format!("sha256 {} revision {revision}{exact}{data}{GROUPS_LABEL}{groups}", backup.checksum))
    })?;
    Ok(revision)
}

/// Removes what ties imported rows to their old cluster, and notes how the new one continues from them.
pub(crate) fn detach(group: GroupId, rows: &dyn OrderedStore, rewind: Rewind) -> Result<(), StateError> {
    let view = rows.view()?;
    // A group has a row of metadata with the last log index that its rows include. An etcd snapshot lacks that row, so
    // for group 0 the index comes from the key-value store's own metadata.
    let index = if group == FIRST_GROUP { Some(kv_metadata(&*view)?.applied) } else { None };
    let batch = restore::detach(&*view, index, rewind)?;
    drop(view);
    Ok(rows.commit(batch)?)
}

/// Fails if the restored data does not fit the `configured` number of groups. `backup` is the line that [`run`] wrote.
///
/// Partitions never change their group, so a backup of several groups needs as many again.
pub(crate) fn check_groups(backup: &str, configured: u32) -> Result<(), End> {
    let groups = backup.rsplit_once(GROUPS_LABEL).and_then(|(_, groups)| groups.trim().parse::<u32>().ok());
    let Some(groups) = groups else { return Ok(()) };
    // With one global group and no data group, the queue has not spread over groups yet, so any number fits.
    let is_spread = groups > 1 || backup.contains(DATA_LABEL);
    if is_spread && groups != configured.min(GLOBAL_GROUPS_MAX) {
        return Err(End::refused(format!(
            "this data directory was restored from a backup with {groups} groups; start it with --groups {groups}"
        )));
    }
    Ok(())
}

const DATA_LABEL: &str = " data ";
const GROUPS_LABEL: &str = " groups ";
