//! The state files of all groups, as the store thread uses them, and their replacement by a snapshot.
//!
//! Group 0 has a file of its own, and the data groups share one (`group_stores.rs`). A snapshot is imported into an
//! empty successor. For group 0 that is a second file, which is then renamed over the first.

mod group_stores;

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::{Index, SnapshotDescriptor};
use triune_storage::{
    Disk, DiskError, LsmConfig, LsmStore, OrderedStore, RecoveredStream, RedbConfig, RedbStore, StateFile, StoreError,
    StreamId, layout,
};
use triune_transport::GroupId;

use self::group_stores::{GroupStore, GroupStores};
use crate::api::{FIRST_GROUP, Flush, StoreFile};
use crate::error::StateError;
use crate::format::applied_state::applied_descriptor;
use crate::format::shared::GroupRows;
use crate::format::transfer::StorePair;
use crate::random::random_id;
use crate::store::list::StoreList;
use crate::system::{MemberRecord, member_table};

/// The open state files of a member, and the disk they are on.
#[derive(Debug)]
pub struct StateFiles {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) stores: StoreList,
    /// The state file of group 0, as its stores see it.
    first: Arc<dyn StateFile>,
    /// The store file beneath `first`.
    pub(crate) first_rows: Arc<RowStore>,
    /// The data groups. `None` until the first is opened.
    shared: Option<GroupStores>,
    shared_rows: Option<Arc<RowStore>>,
    /// The base of the log of each group in the shared file, as of the start.
    log_bases: BTreeMap<GroupId, Index>,
    on_lost_state: OnLostState,
}

/// What to do with a group that has no state, although its log cannot be replayed from the first entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnLostState {
    /// Fail, and leave its chunks in place.
    Reject,
    /// Move its chunks aside and open it, so that another member can send a snapshot.
    Repair,
}

/// The rows of one store file.
pub(crate) type RowStore = LsmStore<Arc<RedbStore>>;

/// A state file that is being filled to replace a group's. A group has at most one.
pub(crate) enum Successor {
    First(Arc<dyn StateFile>),
    Shared(GroupId, GroupStore),
}

impl StateFiles {
    /// Opens or creates the file of group 0 in a locked data directory.
    ///
    /// # Errors
    /// If the disk fails, or a file is corrupt.
    pub fn open(disk: &Arc<dyn Disk>, stores: &StoreList) -> Result<Self, StateError> {
        Self::open_first(disk, stores, &BTreeMap::new(), OnLostState::Reject)
    }

    /// Opens or creates the file of group 0. It is checked against `logs`, and so is the shared file when that is opened.
    pub(crate) fn open_first(
        disk: &Arc<dyn Disk>,
        stores: &StoreList,
        logs: &BTreeMap<StreamId, RecoveredStream>,
        on_lost_state: OnLostState,
    ) -> Result<Self, StateError> {
        disk.create_dir_all(&layout::group_dir(FIRST_GROUP.0)).map_err(StoreError::from)?;
        // The log is compacted once the file has its entries, so the whole path to the file must survive a power loss.
        disk.sync_dir(layout::GROUPS).map_err(StoreError::from)?;
        disk.sync_dir("").map_err(StoreError::from)?;
        let first_rows = open_rows(disk, stores, &layout::group_state(FIRST_GROUP.0))?;
        let mut log_bases: BTreeMap<_, _> = logs.iter().map(|(id, log)| (GroupId(id.0), log.base.index)).collect();
        if let Some(base) = log_bases.remove(&FIRST_GROUP)
            && is_state_lost(&*first_rows, base)?
        {
            preserve_chunks(&**disk, &[FIRST_GROUP.0], on_lost_state)?;
        }
        let first = stores.open_file(FIRST_GROUP, first_rows.clone(), disk)?;
        let disk = Arc::clone(disk);
        Ok(Self {
            disk,
            stores: stores.clone(),
            first,
            first_rows,
            shared: None,
            shared_rows: None,
            log_bases,
            on_lost_state,
        })
    }

    /// Opens or creates the file of a data group, unless it is open.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn add(&mut self, group: GroupId) -> Result<&Arc<dyn StateFile>, StateError> {
        if self.shared.is_none() {
            self.open_shared()?;
        }
        self.shared.as_mut().expect("it was opened").add(&self.disk, &self.stores, group)?;
        // A state file makes only the name of its own directory durable, not that of the directory above.
        self.disk.sync_dir("").map_err(StoreError::from)?;
        Ok(self.get(group))
    }

    /// Returns the rows of any group. Those of a data group are opened or created first.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn rows(&mut self, group: GroupId) -> Result<Arc<dyn OrderedStore>, StateError> {
        let file = if self.has(group) { self.get(group) } else { self.add(group)? };
        Ok(Arc::clone(file) as _)
    }

    /// Deletes the rows and the chunks of a data group, and closes its file.
    pub(crate) fn remove(&mut self, group: GroupId) -> Result<(), StateError> {
        self.add(group)?;
        Ok(self.shared.as_mut().expect("it was opened").remove(group)?)
    }

    /// Lists the open files in the order of their groups.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<dyn StateFile>> {
        self.by_group().map(|(_, file)| file)
    }

    /// Lists the open files with their groups, in the order of the groups.
    pub fn by_group(&self) -> impl Iterator<Item = (GroupId, &Arc<dyn StateFile>)> {
        [(FIRST_GROUP, &self.first)].into_iter().chain(self.shared.iter().flat_map(GroupStores::iter))
    }

    pub(crate) fn has(&self, group: GroupId) -> bool {
        group == FIRST_GROUP || self.shared.as_ref().is_some_and(|shared| shared.has(group))
    }

    /// Opens or creates the shared file, without any of its groups.
    fn open_shared(&mut self) -> Result<(), StateError> {
        let rows = open_rows(&self.disk, &self.stores, layout::SHARED_STATE)?;
        if applied_descriptor(&*rows.view()?)?.is_some() {
            return Err(StateError::Invalid(format!("{} is a state file of group 0", layout::SHARED_STATE)));
        }
        let file: Arc<dyn OrderedStore> = rows.clone();
        let mut lost = Vec::new();
        for (group, base) in &self.log_bases {
            if is_state_lost(&GroupRows::open(&file, *group, self.stores.all_tables())?, *base)? {
                lost.push(group.0);
            }
        }
        if !lost.is_empty() {
            preserve_chunks(&*self.disk, &lost, self.on_lost_state)?;
        }
        self.shared = Some(GroupStores::new(file));
        self.shared_rows = Some(rows);
        Ok(())
    }

    pub(crate) fn get(&self, group: GroupId) -> &Arc<dyn StateFile> {
        if group == FIRST_GROUP { &self.first } else { &self.shared().get(group).file }
    }

    /// Lists the store files: that of group 0, and the shared one if it is open.
    pub(crate) fn row_stores(&self) -> impl Iterator<Item = &Arc<RowStore>> {
        [&self.first_rows].into_iter().chain(&self.shared_rows)
    }

    /// Takes one step to free unused space, in the first file or group that has some. Returns whether there was one.
    pub(crate) fn reclaim(&self) -> Result<bool, StoreError> {
        for rows in self.row_stores() {
            if rows.merge_step() {
                return Ok(true);
            }
        }
        for file in self.iter() {
            if file.reclaim()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lends the disk's spare space to a merge that the full disk has paused. Returns whether that took a step. No
    /// defragmentation may be running, because that uses the spare space.
    ///
    /// Deleted rows keep their space until a merge drops them. Without the spare space, deleting them would free
    /// nothing.
    pub(crate) fn merge_with_spare(&self) -> Result<bool, StoreError> {
        let Some(rows) = self.row_stores().find(|rows| rows.can_retry_merge()) else { return Ok(false) };
        self.disk.release_spare()?;
        let has_stepped = rows.retry_merge();
        self.disk.reserve_spare();
        Ok(has_stepped)
    }

    /// Makes a flush durable.
    pub(crate) fn commit(&self, flush: &Flush) -> Result<(), StoreError> {
        if flush.file == StoreFile::Shared {
            return self.shared().commit(&flush.batches);
        }
        for (_, batch) in &flush.batches {
            self.first.commit(batch.clone())?;
        }
        Ok(())
    }

    /// Makes a flush durable, and lets it take the disk's spare space. No defragmentation may be running, because that
    /// uses the spare space.
    ///
    /// A failed commit can take the last free block for pages that it then abandons. The next commit may choose other
    /// free pages, which are holes in the sparse file. Without the spare space, no deletion could ever free such a
    /// disk.
    pub(crate) fn commit_with_spare(&self, flush: &Flush) -> Result<(), StoreError> {
        self.disk.release_spare()?;
        let result = self.commit(flush);
        self.disk.reserve_spare();
        result
    }

    /// Returns an empty file. Pass it to [`Self::replace`] or to [`Self::abandon`].
    pub(crate) fn successor(&self, group: GroupId) -> Result<Successor, StoreError> {
        if group != FIRST_GROUP {
            return Ok(Successor::Shared(group, self.shared().successor(group)?));
        }
        self.remove_successor_file()?;
        let rows = open_rows(&self.disk, &self.stores, &layout::group_successor(group.0))?;
        Ok(Successor::First(self.first.successor(rows)?))
    }

    /// Returns a successor together with the file that it is to replace.
    pub(crate) fn pair<'a>(&'a self, successor: &'a Successor) -> StorePair<'a> {
        match successor {
            Successor::First(successor) => StorePair { old: &*self.first, successor: &**successor },
            Successor::Shared(group, next) => StorePair { old: &**self.get(*group), successor: &*next.file },
        }
    }

    /// Replaces a group's rows atomically, and removes the chunks that only the old ones list.
    pub(crate) fn replace(&mut self, successor: Successor) -> Result<(), StoreError> {
        match successor {
            Successor::First(successor) => drop(successor),
            Successor::Shared(group, successor) => {
                return self.shared.as_mut().expect("the successor came from there").replace(group, successor);
            }
        }
        // If a later step fails, it is unknown which store a restart finds. The next flush then stops the member.
        self.first.poison();
        let path = layout::group_state(FIRST_GROUP.0);
        self.disk.rename(&layout::group_successor(FIRST_GROUP.0), &path)?;
        self.disk.sync_dir(&layout::group_dir(FIRST_GROUP.0))?;
        let rows = open_rows(&self.disk, &self.stores, &path)?;
        self.first = self.stores.open_file(FIRST_GROUP, rows.clone(), &self.disk)?;
        self.first_rows = rows;
        Ok(())
    }

    /// Frees the successor's disk space.
    pub(crate) fn abandon(&self, successor: Successor) {
        let freed = match successor {
            Successor::First(successor) => {
                drop(successor);
                self.remove_successor_file().and_then(|()| self.first.clean_up())
            }
            Successor::Shared(group, successor) => self.shared().abandon(group, &successor),
        };
        if let Err(error) = freed {
            tracing::warn!(%error, "cannot remove the files of an unfinished snapshot; the next start will retry");
        }
    }

    pub(crate) fn remove_successor_file(&self) -> Result<(), StoreError> {
        match self.disk.remove(&layout::group_successor(FIRST_GROUP.0)) {
            Ok(()) | Err(DiskError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn shared(&self) -> &GroupStores {
        self.shared.as_ref().expect("a member with several groups has the shared file")
    }
}

/// Returns group 0's applied position and its member table, if it has applied anything.
pub(crate) fn read_state(
    store: &dyn OrderedStore,
) -> Result<(Option<SnapshotDescriptor>, Vec<MemberRecord>), StateError> {
    let view = store.view()?;
    let descriptor = applied_descriptor(&*view)?;
    let members = if descriptor.is_some() { member_table(&*view)? } else { Vec::new() };
    Ok((descriptor, members))
}

/// Whether a group has no state, although its log was compacted. A state from before `log_base` is an error.
fn is_state_lost(rows: &dyn OrderedStore, log_base: Index) -> Result<bool, StateError> {
    let applied = applied_descriptor(&*rows.view()?)?.map_or(Index::ZERO, |descriptor| descriptor.position.index);
    if applied > Index::ZERO && applied < log_base {
        return Err(StateError::Invalid("the state file is older than the start of the log".to_owned()));
    }
    Ok(applied < log_base)
}

/// Keeps the chunks of groups that have lost their state. Opening a group deletes the chunks that its rows do not list,
/// and these may be the last copy.
fn preserve_chunks(disk: &dyn Disk, groups: &[u32], on_lost_state: OnLostState) -> Result<(), StateError> {
    if on_lost_state == OnLostState::Reject {
        return Err(StateError::Invalid("the state file is missing or empty".to_owned()));
    }
    if let Some(aside) = layout::retire_segments(disk, groups).map_err(StoreError::from)? {
        tracing::error!(?groups, aside, "moved the files of a lost state aside; delete them after the repair");
    }
    Ok(())
}

pub(crate) fn open_rows(disk: &Arc<dyn Disk>, stores: &StoreList, path: &str) -> Result<Arc<RowStore>, StoreError> {
    let file = Arc::new(RedbStore::open(&**disk, path, RedbConfig { cache_bytes: CACHE_BYTES })?);
    let config = LsmConfig { salt: random_id().unwrap_or(0), ..LsmConfig::default() };
    Ok(Arc::new(LsmStore::open(file, stores.scattered_tables(), config)?))
}

/// The cache of a store file, for the inner pages of its trees. The operating system caches the others.
///
/// It is small because every page that is written passes through it, so it is soon full and never shrinks.
const CACHE_BYTES: usize = 2 << 20;

#[cfg(test)]
pub(crate) mod tests;
