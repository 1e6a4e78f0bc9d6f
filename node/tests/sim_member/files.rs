//! A member's store files and snapshots in memory. This does the work of the shell's store thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::{Position, SnapshotEvent, SnapshotMark, SnapshotOp};
use triune_storage::{MemStore, OrderedStore, StoreBatch};
use triune_transport::GroupId;

use super::member::api::{FIRST_GROUP, Flush, Request, StoreFile};
use super::member::shared::{self, GroupRows};
use super::member::{StoredState, snapshot};

pub(crate) struct Files {
    pub(crate) first: Arc<dyn OrderedStore>,
    pub(crate) shared: Arc<dyn OrderedStore>,
    taken: BTreeMap<(GroupId, Position), snapshot::Stream>,
    received: BTreeMap<GroupId, Vec<u8>>,
}

impl Default for Files {
    fn default() -> Self {
        let (first, shared) = (Arc::new(MemStore::new()), Arc::new(MemStore::new()));
        Self { first, shared, taken: BTreeMap::new(), received: BTreeMap::new() }
    }
}

impl Files {
    /// Snapshot files do not survive a restart.
    pub(crate) fn restart(&mut self) {
        self.taken.clear();
        self.received.clear();
    }

    pub(crate) fn commit(&self, flush: Flush) -> Request {
        match flush.file {
            StoreFile::First => flush.batches.into_iter().for_each(|(_, batch)| self.first.commit(batch).unwrap()),
            StoreFile::Shared => shared::commit(&self.shared, &flush.batches).unwrap(),
        }
        Request::Flushed(flush.file)
    }

    pub(crate) fn snapshot(&mut self, group: GroupId, op: SnapshotOp) -> Option<Request> {
        let event = match op {
            SnapshotOp::Take { .. } => {
                let stream = snapshot::Stream::new(self.rows(group).view().unwrap()).unwrap();
                let meta = stream.meta().clone();
                self.taken.insert((group, meta.mark.position), stream);
                SnapshotEvent::Taken(Some(meta))
            }
            SnapshotOp::Read { req, position, offset, len_max } => {
                let data = self.taken.get_mut(&(group, position)).map(|stream| stream.read(offset, len_max).unwrap());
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

    fn rows(&self, group: GroupId) -> Arc<dyn OrderedStore> {
        if group == FIRST_GROUP { self.first.clone() } else { Arc::new(GroupRows::open(&self.shared, group).unwrap()) }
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
        if group == FIRST_GROUP {
            self.first = Arc::new(MemStore::new());
            self.first.commit(batch).unwrap();
        } else {
            let next = GroupRows::open(&self.shared, group).unwrap().next_generation().unwrap();
            next.commit(batch).and_then(|()| next.activate()).unwrap();
        }
        assert!(snapshot::is_whole(&*self.rows(group).view().unwrap(), &mark).unwrap());
        SnapshotEvent::Installed(mark)
    }
}
