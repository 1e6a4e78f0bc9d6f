//! The state files of the data groups. Their rows share one file (`format/shared.rs`).
//!
//! Each group has its own chunks, outside the shared file.
//!
//! A flush is atomic for each group. If the disk rejects a part of it, the member resends all of it, which changes
//! nothing in the groups that were written.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use triune_storage::{Disk, DiskError, OrderedStore, StateFile, StoreBatch, StoreError};
use triune_transport::GroupId;

use crate::format::shared::{self, GroupRows};
use crate::store::list::StoreList;

/// A state file and the rows that it wraps.
#[derive(Debug)]
pub(crate) struct GroupStore {
    pub(crate) file: Arc<dyn StateFile>,
    rows: GroupRows,
}

/// The shared file, and the groups that are open in it.
#[derive(Debug)]
pub(crate) struct GroupStores {
    file: Arc<dyn OrderedStore>,
    by_group: BTreeMap<GroupId, GroupStore>,
}

impl GroupStores {
    pub(crate) const fn new(file: Arc<dyn OrderedStore>) -> Self {
        Self { file, by_group: BTreeMap::new() }
    }

    /// Opens or creates a group's store, unless it is open.
    pub(crate) fn add(&mut self, disk: &Arc<dyn Disk>, stores: &StoreList, group: GroupId) -> Result<(), StoreError> {
        if let Entry::Vacant(entry) = self.by_group.entry(group) {
            let rows = GroupRows::open(&self.file, group, stores.all_tables())?;
            // The file can hold two generations of a group's rows, and a snapshot is imported into the unused one. This
            // call clears what an interrupted import has left there.
            if let Err(error) = rows.next_generation() {
                tracing::warn!(%group, %error, "cannot remove the rows of an unfinished snapshot");
            }
            entry.insert(GroupStore { file: stores.open_file(group, Arc::new(rows.clone()), disk)?, rows });
        }
        Ok(())
    }

    /// Empties an open group's store atomically, and closes it.
    pub(crate) fn remove(&mut self, group: GroupId) -> Result<(), StoreError> {
        self.replace(group, self.successor(group)?)?;
        self.by_group.remove(&group);
        Ok(())
    }

    pub(crate) fn has(&self, group: GroupId) -> bool {
        self.by_group.contains_key(&group)
    }

    pub(crate) fn get(&self, group: GroupId) -> &GroupStore {
        self.by_group.get(&group).expect("the member names existing groups")
    }

    /// Returns the stores in the order of their groups.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupId, &Arc<dyn StateFile>)> {
        self.by_group.iter().map(|(group, store)| (*group, &store.file))
    }

    /// Commits a flush of several groups. They share one commit of the file, unless the disk is full.
    pub(crate) fn commit(&self, batches: &[(GroupId, StoreBatch)]) -> Result<(), StoreError> {
        let together = self.commit_together(batches);
        if !together.as_ref().is_err_and(StoreError::is_full) {
            return together;
        }

        let mut outcome = Ok(());
        for (group, batch) in batches {
            match self.get(*group).file.commit(batch.clone()) {
                // The deletions of a later group may free space for the next attempt.
                Err(error) if error.is_full() => outcome = Err(error),
                result => result?,
            }
        }
        outcome
    }

    /// Stores each group's chunks, and then the rows of all in one commit.
    fn commit_together(&self, batches: &[(GroupId, StoreBatch)]) -> Result<(), StoreError> {
        let mut finishes = Vec::new();
        let mut stage_and_commit = || {
            let mut rows = Vec::new();
            for (group, batch) in batches {
                let staged = self.get(*group).file.stage(batch.clone())?;
                rows.push((*group, staged.rows));
                finishes.push(staged.finish);
            }
            shared::commit(&*self.file, &rows)
        };
        let result = stage_and_commit();
        // Each staged file must learn the outcome, even if a later one has failed.
        for finish in finishes {
            finish(&result);
        }
        result
    }

    /// Returns an empty store to import a snapshot of the group into.
    pub(crate) fn successor(&self, group: GroupId) -> Result<GroupStore, StoreError> {
        let old = self.get(group);
        let rows = old.rows.next_generation()?;
        Ok(GroupStore { file: old.file.successor(Arc::new(rows.clone()))?, rows })
    }

    /// Replaces the group's rows and files atomically. If that fails, `next` is abandoned.
    pub(crate) fn replace(&mut self, group: GroupId, next: GroupStore) -> Result<(), StoreError> {
        if let Err(error) = next.rows.activate() {
            self.abandon(group, &next)?;
            return Err(error);
        }
        // A poisoned file rejects all commits. The old one must not accept any, now that its rows are replaced.
        self.get(group).file.poison();
        if let Err(error) = next.file.clean_up() {
            tracing::warn!(%group, %error, "cannot remove the files that a snapshot replaced; the next start will retry");
        }
        self.by_group.insert(group, next);
        Ok(())
    }

    /// Removes the rows and files of a successor.
    pub(crate) fn abandon(&self, group: GroupId, next: &GroupStore) -> Result<(), StoreError> {
        match next.rows.clear() {
            Ok(()) | Err(StoreError::Disk(DiskError::NoSpace { .. })) => self.get(group).file.clean_up(),
            // After an I/O error, it is unknown whether the row that activates the successor was written. So the files
            // of both stores must stay.
            Err(error) => {
                self.get(group).file.poison();
                Err(error)
            }
        }
    }
}
