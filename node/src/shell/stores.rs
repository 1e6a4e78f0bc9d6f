//! The stores of all groups, as the store thread uses them, and their replacement by a snapshot.

use std::sync::Arc;

use triune_mq::{AnySegmentStore, PinnedView, SHARDS_MAX};
use triune_storage::{Disk, DiskError, OrderedStore, StoreError, layout};
use triune_transport::GroupId;

use super::data_dir::{GROUP, MainStore, open_main_store, open_store};
use super::group_stores::{GroupStore, GroupStores};
use crate::member::api::{Flush, StoreFile};
use crate::member::transfer::StorePair;

/// A store that is being filled to replace a group's. A group has at most one.
pub(super) enum Successor {
    Main(MainStore),
    Shared(GroupId, GroupStore),
}

/// The open stores of a member, and the disk they are on.
pub(super) struct Stores {
    pub(super) disk: Arc<dyn Disk>,
    /// The store of group 0.
    pub(super) main: Arc<MainStore>,
    /// The stores of the other groups, if there are any.
    pub(super) shared: Option<GroupStores>,
}

impl Stores {
    fn shared(&self) -> &GroupStores {
        self.shared.as_ref().expect("a member with several groups has the shared file")
    }

    pub(super) fn rows(&self, group: GroupId) -> Arc<dyn OrderedStore> {
        if group == GROUP { self.main.clone() } else { self.shared().get(group).clone() }
    }

    pub(super) fn view(&self, group: GroupId) -> Result<Box<PinnedView>, StoreError> {
        if group == GROUP { self.main.pinned_view() } else { self.shared().get(group).pinned_view() }
    }

    /// The stores of the groups that can hold records, in order.
    pub(super) fn shards(&self) -> Vec<&AnySegmentStore> {
        let others = self.shared.iter().flat_map(GroupStores::iter).map(|store| &**store as &AnySegmentStore);
        [&*self.main as &AnySegmentStore].into_iter().chain(others).take(SHARDS_MAX as usize).collect()
    }

    /// Takes one step in the first group that has unused space, and returns whether there was one.
    pub(super) fn reclaim(&self) -> Result<bool, StoreError> {
        let mut others = self.shared.iter().flat_map(GroupStores::iter);
        others.try_fold(self.main.reclaim()?, |stepped, store| Ok(stepped || store.reclaim()?))
    }

    pub(super) fn commit(&self, flush: &Flush) -> Result<(), StoreError> {
        match flush.file {
            StoreFile::First => flush.batches.iter().try_for_each(|(_, batch)| self.main.commit(batch.clone())),
            StoreFile::Shared => self.shared().commit(&flush.batches),
        }
    }

    /// Returns a blank store. Pass it to [`Stores::replace`] or to [`Stores::abandon`].
    pub(super) fn successor(&self, group: GroupId) -> Result<Successor, StoreError> {
        if group != GROUP {
            return Ok(Successor::Shared(group, self.shared().successor(group)?));
        }
        self.remove_successor_file()?;
        Ok(Successor::Main(self.main.successor(open_store(&self.disk, &layout::group_successor(GROUP.0))?)?))
    }

    pub(super) fn pair<'a>(&'a self, successor: &'a Successor) -> StorePair<'a> {
        match successor {
            Successor::Main(successor) => StorePair { old: &*self.main, successor },
            Successor::Shared(group, successor) => StorePair { old: &**self.shared().get(*group), successor },
        }
    }

    /// Replaces a group's rows atomically, and removes the files that only the old ones list.
    pub(super) fn replace(&mut self, successor: Successor) -> Result<(), StoreError> {
        match successor {
            Successor::Main(successor) => drop(successor),
            Successor::Shared(group, successor) => {
                return self.shared.as_mut().expect("the successor came from there").replace(group, successor);
            }
        }
        // If a later step fails, it is unknown which store a restart finds. The next flush then stops the member.
        self.main.poison();
        self.disk.rename(&layout::group_successor(GROUP.0), &layout::group_state(GROUP.0))?;
        self.disk.sync_dir(&layout::group_dir(GROUP.0))?;
        self.main = open_main_store(&self.disk)?;
        Ok(())
    }

    /// Frees the successor's disk space.
    pub(super) fn abandon(&self, successor: Successor) {
        let freed = match successor {
            Successor::Main(successor) => {
                drop(successor);
                self.remove_successor_file().and_then(|()| self.main.clean_up())
            }
            Successor::Shared(group, successor) => self.shared().abandon(group, &successor),
        };
        if let Err(error) = freed {
            tracing::warn!(%error, "cannot remove the files of an unfinished snapshot; the next start does it");
        }
    }

    pub(super) fn remove_successor_file(&self) -> Result<(), StoreError> {
        match self.disk.remove(&layout::group_successor(GROUP.0)) {
            Ok(()) | Err(DiskError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
