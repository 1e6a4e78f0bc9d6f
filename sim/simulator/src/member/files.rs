//! A member's store files and snapshots in memory. This does the work of the host's store thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use triune_consensus::{Position, SnapshotEvent, SnapshotMeta, SnapshotOp};
use triune_member::api::{FIRST_GROUP, Flush, Request, StoreFile};
use triune_member::testing::{GroupRows, Incoming, Outgoing, ReceiveError, StorePair};
use triune_member::{StoreList, StoredState};
use triune_mq::testing::SegmentStore;
use triune_storage::{
    ChunkSummary, DiskError, Fate, LsmConfig, LsmStore, MemDisk, MemStore, OrderedStore, StateFile, StoreBatch,
    StoreError,
};
use triune_transport::GroupId;

/// A group's rows and segment files.
pub(crate) type Store = SegmentStore<Arc<dyn OrderedStore>>;

pub(crate) struct Files {
    /// The stores whose rows a snapshot carries.
    pub(crate) list: StoreList,
    pub(crate) first: Arc<dyn OrderedStore>,
    shared: Arc<dyn OrderedStore>,
    /// Each store has a disk of its own, so a read that began before a snapshot was installed can finish.
    stores: RefCell<BTreeMap<GroupId, (Arc<Store>, MemDisk)>>,
    taken: BTreeMap<(GroupId, Position), Outgoing>,
    pub(crate) receiving: BTreeMap<GroupId, Receiving>,
    /// Snapshot events, for the simulation's counters.
    pub(crate) seen: Vec<&'static str>,
}

pub(crate) struct Receiving {
    incoming: Incoming,
    successor: Store,
    /// The successor's rows, in a group other than 0.
    generation: Option<GroupRows>,
}

impl Default for Files {
    fn default() -> Self {
        let (first, shared) = (open(store_file(), MemDisk::new()), store_file());
        let stores = RefCell::new([(FIRST_GROUP, first.clone())].into());
        Self {
            list: super::typed::StoreLimits::default().list(),
            first: first.0,
            shared,
            stores,
            taken: BTreeMap::new(),
            receiving: BTreeMap::new(),
            seen: Vec::new(),
        }
    }
}

impl Files {
    /// Snapshot files do not survive a restart.
    pub(crate) fn restart(&mut self) {
        self.taken.clear();
        while let Some(&group) = self.receiving.keys().next() {
            self.abandon(group, "snapshot lost in a crash");
        }
    }

    pub(crate) fn commit(&self, flush: Flush) -> Request {
        for (group, batch) in flush.batches {
            let store = self.store(group).0;
            let staged = store.stage(batch).unwrap();
            store.inner().commit(staged.rows).unwrap();
            (staged.finish)(&Ok(()));
            // Other faults corrupt the chunks that a purge moves.
            assert!(matches!(store.reclaim(), Ok(_) | Err(StoreError::Corrupt { .. })));
        }
        Request::Flushed(flush.file)
    }

    pub(crate) fn snapshot(&mut self, group: GroupId, op: SnapshotOp) -> Option<Request> {
        let event = match op {
            SnapshotOp::Take { .. } => {
                let stream =
                    Outgoing::new(self.store(group).0.pinned_view().unwrap(), self.list.state_tables()).unwrap();
                let meta = stream.meta().clone();
                self.taken.insert((group, meta.descriptor.position), stream);
                SnapshotEvent::Taken(Some(meta))
            }
            SnapshotOp::Read { req, position, offset, len_max } => {
                let data = self.taken.get_mut(&(group, position)).and_then(|stream| stream.read(offset, len_max).ok());
                SnapshotEvent::Chunk { req, offset, data }
            }
            SnapshotOp::Write { meta, offset, data } => {
                let (position, written) = (meta.descriptor.position, self.receive(group, &meta, offset, &data));
                written.map_or_else(
                    |error| self.fail(group, position, &error),
                    |upto| SnapshotEvent::Written { position, upto },
                )
            }
            SnapshotOp::Install { meta } => match self.install(group, &meta) {
                Ok(()) => SnapshotEvent::Installed(meta.descriptor),
                Err(error) => self.fail(group, meta.descriptor.position, &error),
            },
            SnapshotOp::Drop { position } => {
                if self.receiving.get(&group).is_some_and(|it| it.incoming.meta().descriptor.position == position) {
                    self.abandon(group, "snapshot given up");
                }
                return self.taken.remove(&(group, position)).and(None);
            }
            _ => panic!("unknown snapshot operation"),
        };
        let read = || Box::new(StoredState::read(&self.list, group, self.rows(group)).unwrap());
        Some(Request::Snapshot { group, state: matches!(event, SnapshotEvent::Installed(_)).then(read), event })
    }

    pub(crate) fn open_group(&self, group: GroupId) -> Request {
        Request::GroupOpened { group, state: Box::new(StoredState::read(&self.list, group, self.rows(group)).unwrap()) }
    }

    pub(crate) fn delete_group(&mut self, group: GroupId) -> Request {
        self.abandon(group, "snapshot given up");
        self.taken.retain(|(other, _), _| *other != group);
        let rows = GroupRows::open(&self.shared, group, self.list.all_tables()).unwrap();
        rows.next_generation().and_then(|blank| blank.activate()).unwrap();
        self.stores.get_mut().remove(&group);
        Request::GroupDeleted(group)
    }

    /// Replaces one state file, and the segment files that it lists, with those of `other`.
    #[allow(dead_code, reason = "two test programs share this file")]
    pub(crate) fn replace(&mut self, file: StoreFile, other: Self) {
        let is_replaced = |group: &GroupId| (*group == FIRST_GROUP) == (file == StoreFile::First);
        let stores = self.stores.get_mut();
        stores.retain(|group, _| !is_replaced(group));
        stores.extend(other.stores.into_inner().into_iter().filter(|(group, _)| is_replaced(group)));
        match file {
            StoreFile::First => self.first = other.first,
            StoreFile::Shared => self.shared = other.shared,
        }
    }

    /// Copies all rows and segment files.
    #[allow(dead_code, reason = "two test programs share this file")]
    pub(crate) fn copy(&self) -> Self {
        let mut copy = Self::default();
        for (group, (store, disk)) in self.stores.borrow().iter() {
            let mut batch = StoreBatch::default();
            for table in self.list.all_tables() {
                let mut add = |key: &[u8], value: &[u8]| {
                    batch.ops.push((table, key.to_vec().into(), Some(value.to_vec().into())));
                    true
                };
                store.inner().view().unwrap().scan(table, (Bound::Unbounded, Bound::Unbounded), &mut add).unwrap();
            }
            let rows = Arc::clone(copy.store(*group).0.inner());
            rows.commit(batch).unwrap();
            copy.stores.get_mut().insert(*group, open(rows, disk.power_loss(&mut |_| Fate::Kept)));
        }
        copy.first = copy.rows(FIRST_GROUP);
        copy
    }

    /// Lists those that have rows. A crash can leave an empty store behind, if its replica has written no log.
    #[allow(dead_code, reason = "two test programs share this file")]
    pub(crate) fn data_groups(&self) -> Vec<GroupId> {
        let has_rows = |store: &Store| {
            triune_member::format::applied_state::applied_descriptor(&*store.view().unwrap()).unwrap().is_some()
        };
        let stores = self.stores.borrow();
        let data = stores.range(GroupId(1)..);
        data.filter(|(_, (store, _))| has_rows(store)).map(|(group, _)| *group).collect()
    }

    /// Lets the next flushes move the chunks out of all files that have deleted ones.
    #[allow(dead_code, reason = "two test programs share this file")]
    pub(crate) fn begin_purge(&self) {
        for (store, _) in self.stores.borrow().values() {
            StateFile::begin_purge(&**store).unwrap();
        }
    }

    /// Fails unless each group's segment files have exactly the live and dead bytes that its store reports.
    #[allow(dead_code, reason = "two test programs share this file")]
    pub(crate) fn check_disks(&self) -> Result<(), String> {
        for (group, (store, disk)) in self.stores.borrow().iter() {
            // A snapshot keeps files that the store no longer lists, or writes some that it does not list yet.
            if self.receiving.contains_key(group) || self.taken.keys().any(|(taken, _)| taken == group) {
                continue;
            }
            let mut reported = store.dead_bytes();
            let mut add = |_: &[u8], chunk: ChunkSummary| {
                reported += chunk.len;
                true
            };
            StateFile::pinned_view(&**store).unwrap().scan_summaries(Bound::Unbounded, &mut add).unwrap();
            if disk.used() != reported {
                return Err(format!("group {group} has {} bytes of records, but reports {reported}", disk.used()));
            }
        }
        Ok(())
    }

    /// The group's store, and the disk of its segment files.
    pub(crate) fn store(&self, group: GroupId) -> (Arc<Store>, MemDisk) {
        let blank =
            || open(Arc::new(GroupRows::open(&self.shared, group, self.list.all_tables()).unwrap()), MemDisk::new());
        self.stores.borrow_mut().entry(group).or_insert_with(blank).clone()
    }

    fn rows(&self, group: GroupId) -> Arc<dyn OrderedStore> {
        self.store(group).0
    }

    fn receive(&mut self, group: GroupId, meta: &SnapshotMeta, offset: u64, piece: &[u8]) -> Result<u64, ReceiveError> {
        let old = self.store(group).0;
        if offset == 0 {
            self.abandon(group, "snapshot given up");
            let generation = (group != FIRST_GROUP)
                .then(|| GroupRows::open(&self.shared, group, self.list.all_tables())?.next_generation());
            let generation = generation.transpose()?;
            let successor = old.successor(match generation.clone() {
                Some(rows) => Arc::new(rows),
                None => store_file(),
            })?;
            let incoming = Incoming::new(meta.clone(), &*old, self.list.state_tables(), 1 << 10);
            self.receiving.insert(group, Receiving { incoming, successor, generation });
        }
        let known = self.receiving.get_mut(&group).filter(|it| it.incoming.meta() == meta);
        let Receiving { incoming, successor, .. } = known.ok_or(ReceiveError::Gap)?;
        let upto = incoming.push(StorePair { old: &*old, successor }, offset, piece)?;
        self.seen.extend((upto > offset + piece.len() as u64).then_some("snapshot skipped records"));
        Ok(upto)
    }

    /// The new store gets only what a power loss would leave of the files.
    fn install(&mut self, group: GroupId, meta: &SnapshotMeta) -> Result<(), ReceiveError> {
        let known = self.receiving.remove(&group).filter(|it| it.incoming.meta() == meta);
        let (Receiving { incoming, successor, generation }, (old, disk)) =
            (known.ok_or(ReceiveError::Gap)?, self.store(group));
        let received = incoming.finish(StorePair { old: &*old, successor: &successor })?;
        self.seen.extend((received.kept_bytes > 0).then_some("snapshot kept records"));
        let (store, disk) = open(Arc::clone(successor.inner()), disk.power_loss(&mut |_| Fate::Lost));
        match generation {
            Some(rows) => rows.activate().unwrap(),
            None => self.first = store.clone(),
        }
        self.stores.get_mut().insert(group, (store, disk));
        Ok(())
    }

    /// No fault corrupts a stream, so every other error is a bug.
    fn fail(&mut self, group: GroupId, position: Position, error: &ReceiveError) -> SnapshotEvent {
        self.seen.push(match error {
            ReceiveError::Gap => "snapshot with a gap",
            ReceiveError::Store(StoreError::Disk(DiskError::NoSpace { .. })) => "snapshot on a full disk",
            _ => panic!("group {group}: {error}"),
        });
        self.receiving.remove(&group);
        self.store(group).0.clean_up().unwrap();
        SnapshotEvent::Failed { position }
    }

    fn abandon(&mut self, group: GroupId, reason: &'static str) {
        if self.receiving.remove(&group).is_some() {
            self.seen.push(reason);
            self.store(group).0.clean_up().unwrap();
        }
    }
}

/// With blocks this small, a few flushes of cache keys start a merge of many steps. Long values get blobs.
fn store_file() -> Arc<dyn OrderedStore> {
    let tables = super::typed::StoreLimits::default().list().scattered_tables();
    Arc::new(
        LsmStore::open(MemStore::new(), tables, LsmConfig { block_bytes: 64, blob_bytes: 64, fan_in: 4, salt: 0 })
            .unwrap(),
    )
}

fn open(rows: Arc<dyn OrderedStore>, disk: MemDisk) -> (Arc<Store>, MemDisk) {
    (Arc::new(SegmentStore::open(rows, Arc::new(disk.clone()), "mq").unwrap()), disk)
}
