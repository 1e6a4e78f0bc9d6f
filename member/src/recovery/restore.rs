//! Fills an empty data directory from a backup or an archive, and hands it to a new cluster at its first start.
//!
//! The file `restored` records the progress:
//!
//! ```text
//! absent ── triune restore ──► empty ── rows durable and checked ──► names the backup ── formed ──► absent
//!                              cannot start                          can only form a cluster
//! ```
//! 1. Members form a cluster only if their files `restored` are equal, so they all begin with the same rows.
//! 2. A restored directory never joins an existing cluster, whose log belongs to other rows.
//! 3. The file is removed after the log exists and before the first vote. From then on a missing log is corruption.
//! 4. The file's first line gives the format of the rows, and the second names the backup.
//! 5. A third line says that the directory has only one initial member's data groups. It differs between members.
//!    Without it, the directory has all of them until the cluster has formed.
//!
//! [`Destination::fill`] runs before the member is opened. The first start calls `check_share` and `pending`, and
//! `finish` once the cluster has formed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use triune_consensus::Configuration;
use triune_storage::{Disk, DiskError, FileDisk, Identity, LockError, OpenMode, OrderedStore, StoreError, layout};
use triune_transport::{ClusterId, GroupId, NodeId};

use super::StartError;
use super::archive::Manifest;
use super::directory::{FORMAT_LABEL, MARKER, check_format};
use crate::api::FIRST_GROUP;
use crate::error::{BoxError, OlderFormat, StateError, with_causes};
use crate::format::restore::{self, Rewind};
use crate::state_files::StateFiles;
use crate::store::list::{StoreList, StoredState};
use crate::system::initial_placement::{self, RestoreScope, Share};
use crate::version::ClusterVersion;

/// The data directory that a restore fills, and how.
#[derive(Clone, Copy, Debug)]
pub struct Destination<'a> {
    /// It must be empty or absent.
    pub dir: &'a Path,
    /// The member's stores. Rows of any other store are an error.
    pub stores: &'a StoreList,
    /// The groups to import.
    pub scope: RestoreScope,
    /// How the new cluster continues.
    pub rewind: Rewind,
}

impl<'a> Destination<'a> {
    /// Imports all groups. Revisions and offsets jump ahead, so that none that a client has seen is issued again.
    pub fn new(dir: &'a Path, stores: &'a StoreList) -> Self {
        Self { dir, stores, scope: RestoreScope::AllGroups, rewind: Rewind::default() }
    }

    /// Lets `import` write the rows of the groups in scope, detaches and checks them, and returns their revision.
    ///
    /// # Errors
    /// If the directory is in use or holds data, `import` fails, or the stores cannot load the rows. A failed attempt
    /// removes what it wrote.
    pub fn fill(
        self,
        origin: &Origin,
        import: impl FnOnce(&mut StateFiles) -> Result<(), BoxError>,
    ) -> Result<i64, RestoreError> {
        let scope = self.scope.for_data_groups(origin.data_groups.iter().copied());
        let mut revision = 0;
        restore(self.dir, self.stores, scope, |files| {
            import(files)?;
            revision = detach_all(files, origin, self.rewind)?;
            // Loading the rows only checks them, so that a bad backup fails here and not at the first start.
            for (group, rows) in files.by_group() {
                StoredState::read(self.stores, group, rows.clone())
                    .map_err(|error| format!("the restored rows cannot be loaded: {}", with_causes(&error)))?;
            }
            Ok(origin.describe(revision, self.rewind))
        })?;
        Ok(revision)
    }
}

/// Where restored rows are from.
#[derive(Clone, Debug)]
pub struct Origin {
    /// Names the backup, or the cut of an archive.
    pub name: String,
    /// `None` for data of another system, such as an etcd snapshot.
    pub cluster: Option<ClusterId>,
    /// All data groups, also those that this initial member does not get.
    pub data_groups: Vec<GroupId>,
    /// The log time of a cut, or else 0. The last entry of group 0 can be much older than those of the data groups.
    pub cut_log_ms: u64,
}

impl Origin {
    /// Describes the rows that a [`Restorer`](super::archive::Restorer) has brought to this cut of a cluster.
    pub fn of_cut(cluster: ClusterId, cut: &Manifest) -> Self {
        Self {
            name: format!("archive {cluster} cut {}", cut.key.log_ms),
            cluster: Some(cluster),
            data_groups: cut.data_groups().collect(),
            cut_log_ms: cut.key.log_ms,
        }
    }

    /// Returns the line that the directory keeps until its first start. Only initial members with equal lines form a
    /// cluster, so it has all that their results depend on.
    pub fn describe(&self, revision: i64, rewind: Rewind) -> String {
        let Self { name, data_groups, .. } = self;
        let exact = if rewind.is_exact { " exact" } else { "" };
        let promoted = if rewind.is_promotion { PROMOTED_LABEL } else { "" };
        let data = if data_groups.is_empty() { String::new() } else { format!("{DATA_LABEL}{}", data_groups.len()) };
        format!("{name} revision {revision}{exact}{promoted}{data}")
    }

    /// Removes what ties a group's imported rows to their old cluster, and records how the new one continues from them.
    ///
    /// # Errors
    /// If the store fails, or the applied state is corrupt.
    pub fn detach(&self, group: GroupId, rows: &dyn OrderedStore, rewind: Rewind) -> Result<(), StateError> {
        let changes = restore::detach(&*rows.view()?, None, rewind)?;
        rows.commit(changes)?;
        if group == FIRST_GROUP {
            restore::raise_time(rows, self.cut_log_ms)?;
            initial_placement::reserve(rows, self.data_groups.iter().copied())?;
            if let Some(parent) = self.cluster {
                initial_placement::set_parent(rows, parent)?;
            }
        }
        Ok(())
    }
}

/// Detaches the rows of all groups in `files`, and returns their revision.
///
/// # Errors
/// As [`Origin::detach`].
pub fn detach_all(files: &StateFiles, origin: &Origin, rewind: Rewind) -> Result<i64, StateError> {
    for (group, rows) in files.by_group() {
        origin.detach(group, &**rows, rewind)?;
    }
    files.stores.stored_revision(&*files.get(FIRST_GROUP).view()?)
}

/// Whether the data is that of a promoted standby. `description` is from [`Origin::describe`].
pub fn is_promotion(description: &str) -> bool {
    description.contains(PROMOTED_LABEL)
}

/// Why [`restore()`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The directory is in use, or cannot be created.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Nothing was changed. Choose another directory.
    #[error("the directory already holds data; move its contents away, or choose another --data-dir")]
    NotEmpty,
    /// Nothing was changed. Choose another directory, or recover this one.
    #[error(
        "the directory holds a standby's data, which may be the last copy; run `triune recover --force-new-cluster` on \
         it, move its contents away, or choose another --data-dir"
    )]
    Standby,
    /// Nothing was changed. Choose another directory.
    #[error(transparent)]
    OlderFormat(#[from] OlderFormat),
    /// The disk failed or is full. Retry when it works.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The state files cannot be created.
    #[error(transparent)]
    State(#[from] StateError),
    /// The caller's `fill` failed.
    #[error(transparent)]
    Import(BoxError),
}

/// Creates the state files in `dir`, and lets `fill` import and [detach](restore::detach) their rows.
///
/// `fill` returns one line that describes the backup. Only directories with equal lines form a cluster. `fill` may
/// leave out the groups outside `scope`.
///
/// # Errors
/// If the directory is in use or holds data, or `fill` fails. A failed attempt removes what it wrote.
pub fn restore(
    dir: &Path,
    stores: &StoreList,
    scope: RestoreScope,
    fill: impl FnOnce(&mut StateFiles) -> Result<String, BoxError>,
) -> Result<(), RestoreError> {
    check_format(dir)?;
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(dir)?);
    if has_data(&*disk)? {
        return Err(RestoreError::NotEmpty);
    }
    if disk.list("")?.iter().any(|name| name == layout::STANDBY) {
        return Err(RestoreError::Standby);
    }
    let attempt = || -> Result<(), RestoreError> {
        begin(&*disk)?;
        // The directory may be that of a standby whose first import did not finish.
        remove_if_present(&*disk, layout::IDENTITY)?;
        let text = fill(&mut StateFiles::open(&disk, stores)?).map_err(RestoreError::Import)?;
        Ok(complete(&*disk, &text, scope)?)
    };
    let result = attempt();
    if result.is_err() {
        // The caller needs the error of the attempt, not this one.
        let _ = remove_rows(&*disk);
    }
    result
}

/// Whether the directory holds anything that a restore must not overwrite.
pub(super) fn has_data(disk: &dyn Disk) -> Result<bool, DiskError> {
    // An empty file `restored` is left by an attempt that did not finish. Its rows are not data, and may be removed.
    // A standby is such an attempt, and has an identity that has never voted.
    let interrupted = read_marker(disk)?.is_some_and(|text| text.is_empty());
    let is_data = |name: &String| {
        name == layout::WAL
            || name.starts_with(RETIRED)
            || (!interrupted && [layout::IDENTITY, layout::GROUPS, layout::MQ, MARKER].contains(&name.as_str()))
    };
    Ok(disk.list("")?.iter().any(is_data))
}

/// Whether the directory has the rows of a finished restore, and no log yet.
pub(super) fn awaits_first_start(disk: &dyn Disk) -> Result<bool, DiskError> {
    let is_restored = read_marker(disk)?.is_some_and(|text| !text.is_empty());
    Ok(is_restored && disk.list("")?.iter().all(|name| name != layout::WAL))
}

/// Removes the rows of an earlier attempt, and keeps the directory from starting until [`complete`].
pub(super) fn begin(disk: &dyn Disk) -> Result<(), DiskError> {
    remove_rows(disk)?;
    disk.open(MARKER, OpenMode::Create)?;
    disk.sync_dir("")
}

/// Undoes [`begin`], and removes the identity. The marker goes last, so that a crash leaves nothing that could start.
pub(super) fn cancel(disk: &dyn Disk) -> Result<(), DiskError> {
    remove_rows(disk)?;
    remove_if_present(disk, layout::IDENTITY)?;
    disk.sync_dir("")?;
    remove_if_present(disk, MARKER)?;
    disk.sync_dir("")
}

/// Makes the detached rows durable, and lets the directory form a cluster with those that have the same `text`.
pub(super) fn complete(disk: &dyn Disk, text: &str, scope: RestoreScope) -> Result<(), DiskError> {
    disk.sync_dir(layout::GROUPS)?;
    disk.sync_dir("")?;
    let share = match scope {
        RestoreScope::AllGroups => String::new(),
        RestoreScope::Member(share) => format!("{share}\n"),
    };
    let marker = disk.open(MARKER, OpenMode::Create)?;
    marker.write_at(0, format!("{FORMAT_LABEL}{}\n{text}\n{share}", ClusterVersion::OLDEST).as_bytes())?;
    marker.sync()
}

fn remove_if_present(disk: &dyn Disk, path: &str) -> Result<(), DiskError> {
    match disk.remove(path) {
        Err(DiskError::NotFound { .. }) => Ok(()),
        result => result.and_then(|()| disk.sync_dir("")),
    }
}

/// Names the backup, if the directory was restored and has not run yet.
pub(crate) fn pending(disk: &dyn Disk) -> Result<Option<String>, StartError> {
    let Some(text) = read_marker(disk)? else { return Ok(None) };
    let description = text.split_inclusive('\n').nth(1).ok_or(StartError::RestoreUnfinished)?;
    Ok(Some(description.to_owned()))
}

/// Rejects a directory that has another initial member's data groups.
pub(crate) fn check_share(disk: &dyn Disk, own: Option<Share>) -> Result<(), StartError> {
    let text = read_marker(disk)?.unwrap_or_default();
    match text.lines().nth(2) {
        Some(share) if own.is_none_or(|own| own.to_string() != share) => {
            Err(StartError::RestoredForOtherMember { share: share.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Fails if the directory was restored and has not run yet. Call it before joining an existing cluster.
pub(crate) fn forbid_joining(disk: &dyn Disk) -> Result<(), StartError> {
    if pending(disk)?.is_some() { Err(StartError::RestoredCannotJoin) } else { Ok(()) }
}

/// Makes the restored rows the state of the cluster that has just formed. It closes the files, because a member
/// opens its data groups by itself.
pub(crate) fn finish(disk: &dyn Disk, mut files: StateFiles, identity: &Identity) -> Result<(), StateError> {
    assert!(!identity.listed.is_empty(), "a restored directory never joins");
    let by_name: BTreeMap<_, _> = identity.listed.iter().map(|member| (&member.name, NodeId(member.disk))).collect();
    let initial_members = Vec::from_iter(by_name.into_values());
    let voters = Configuration::of(initial_members.iter().copied());

    restore::attach(&**files.get(FIRST_GROUP), voters)?;
    let table = initial_placement::place(&**files.get(FIRST_GROUP), &initial_members)?;
    for (group, row) in table.data_rows() {
        if row.names(NodeId(identity.disk)) {
            restore::attach(&**files.add(group)?, row.initial_configuration())?;
        } else {
            files.remove(group)?;
        }
    }

    disk.remove(MARKER).map_err(StoreError::from)?;
    disk.sync_dir("").map_err(StoreError::from)?;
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

/// Removes the imported data. The marker stays, so that the directory cannot start as an empty cluster.
fn remove_rows(disk: &dyn Disk) -> Result<(), DiskError> {
    // This invalidates the rows of a standby, so it comes first.
    remove_if_present(disk, layout::STANDBY)?;
    disk.remove_dir_all(SPOOL)?;
    disk.remove_dir_all(layout::GROUPS)?;
    disk.remove_dir_all(layout::MQ)
}

pub(super) const SPOOL: &str = "spool";
const PROMOTED_LABEL: &str = " promoted";
const DATA_LABEL: &str = " data ";
/// What [`layout::retire`] calls the directories it makes.
pub(crate) const RETIRED: &str = "retired-";
