//! A member's store files and snapshots in memory. This does the work of the shell's store thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::{Position, SnapshotEvent, SnapshotMark, SnapshotOp};
use triune_mq::SegmentStore;
use triune_storage::{MemDisk, MemStore, OrderedStore, StoreBatch};
use triune_transport::GroupId;

use super::member::api::{FIRST_GROUP, Flush, Request};
use super::member::shared::GroupRows;
use super::member::{StoredState, snapshot};

/// A group's rows and segment files.
pub(crate) type Store = SegmentStore<Arc<dyn OrderedStore>>;

pub(crate) struct Files {
    pub(crate) first: Arc<dyn OrderedStore>,
    shared: Arc<dyn OrderedStore>,
    /// Each store has a disk of its own, so a read that began before a snapshot was installed can finish.
    stores: RefCell<BTreeMap<GroupId, (Arc<Store>, MemDisk)>>,
    taken: BTreeMap<(GroupId, Position), snapshot::Stream>,
    received: BTreeMap<GroupId, Vec<u8>>,
}

impl Default for Files {
    fn default() -> Self {
        let (first, shared) = (with_segments(Arc::new(MemStore::new())), Arc::new(MemStore::new()));
        let stores = RefCell::new([(FIRST_GROUP, first.clone())].into());
        Self { first: first.0, shared, stores, taken: BTreeMap::new(), received: BTreeMap::new() }
    }
}

impl Files {
    /// Snapshot files do not survive a restart.
    pub(crate) fn restart(&mut self) {
        self.taken.clear();
        self.received.clear();
    }

    pub(crate) fn commit(&self, flush: Flush) -> Request {
        flush.batches.into_iter().for_each(|(group, batch)| self.rows(group).commit(batch).unwrap());
        Request::Flushed(flush.file)
    }

    pub(crate) fn snapshot(&mut self, group: GroupId, op: SnapshotOp) -> Option<Request> {
        let event = match op {
            SnapshotOp::Take { .. } => {
                let stream = snapshot::Stream::pinned(self.store(group).0.pinned_view().unwrap()).unwrap();
                let meta = stream.meta().clone();
                self.taken.insert((group, meta.mark.position), stream);
                SnapshotEvent::Taken(Some(meta))
            }
            SnapshotOp::Read { req, position, offset, len_max } => {
                let data = self.taken.get_mut(&(group, position)).and_then(|stream| stream.read(offset, len_max).ok());
                SnapshotEvent::Chunk { req, offset, data }
            }
            SnapshotOp::Write { meta, offset, data } => self.receive(group, meta.mark.position, offset as usize, &data),
            SnapshotOp::Install { meta } => self.install(group, meta.mark),
            SnapshotOp::Drop { position } => return self.taken.remove(&(group, position)).and(None),
            _ => panic!("unknown snapshot operation"),
        };
        let read = || Box::new(StoredState::read(group, self.rows(group)).unwrap());
        Some(Request::Snapshot { group, state: matches!(event, SnapshotEvent::Installed(_)).then(read), event })
    }

    /// The stores of the groups from 1 to `groups`, exclusive.
    pub(crate) fn others(&self, groups: u32) -> Vec<Arc<dyn OrderedStore>> {
        (1..groups).map(|group| self.rows(GroupId(group))).collect()
    }

    /// The group's store, and the disk of its segment files.
    pub(crate) fn store(&self, group: GroupId) -> (Arc<Store>, MemDisk) {
        let open = || with_segments(Arc::new(GroupRows::open(&self.shared, group).unwrap()));
        self.stores.borrow_mut().entry(group).or_insert_with(open).clone()
    }

    fn rows(&self, group: GroupId) -> Arc<dyn OrderedStore> {
        self.store(group).0
    }

    fn receive(&mut self, group: GroupId, position: Position, offset: usize, chunk: &[u8]) -> SnapshotEvent {
        let received = self.received.entry(group).or_default();
        if offset > received.len() {
            return SnapshotEvent::Failed { position };
        }
        received.truncate(offset);
        received.extend_from_slice(chunk);
        SnapshotEvent::Written { position, upto: received.len() as u64 }
    }

    fn install(&mut self, group: GroupId, mark: SnapshotMark) -> SnapshotEvent {
        let (mut reader, mut batch) = (snapshot::Reader::new(), StoreBatch::default());
        if reader.push(self.received.entry(group).or_default(), &mut batch).and_then(|()| reader.finish()).is_err() {
            return SnapshotEvent::Failed { position: mark.position };
        }
        let next = (group != FIRST_GROUP).then(|| GroupRows::open(&self.shared, group)?.next_generation());
        let next = next.transpose().unwrap();
        let (store, disk) = with_segments(match next.clone() {
            Some(rows) => Arc::new(rows),
            None => Arc::new(MemStore::new()),
        });
        store.commit(batch).unwrap();
        match next {
            Some(rows) => rows.activate().unwrap(),
            None => self.first = store.clone(),
        }
        self.stores.get_mut().insert(group, (store, disk));
        assert!(snapshot::is_whole(&*self.rows(group).view().unwrap(), &mark).unwrap());
        SnapshotEvent::Installed(mark)
    }
}

fn with_segments(rows: Arc<dyn OrderedStore>) -> (Arc<Store>, MemDisk) {
    let disk = MemDisk::new();
    (Arc::new(SegmentStore::open(rows, Arc::new(disk.clone()), "mq").unwrap()), disk)
}
