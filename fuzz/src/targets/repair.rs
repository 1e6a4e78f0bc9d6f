//! A message about corrupt records, from another member. It may repair the chunk, but never change what it holds.

use std::sync::Arc;

use prost::Message as _;
use triune_mq::internal::{Append, NewTopic};
use triune_mq::testing::tables::RECORDS;
use triune_mq::testing::{Queue, RepairMessage, Repairer, SegmentStore};
use triune_mq::{Batch, RawRecord};
use triune_storage::{MemDisk, MemStore, OrderedStore as _, StoreBatch};
use triune_transport::{Nanos, NodeId};

use super::PAYLOAD;
use super::cap::Cap;

pub(super) fn message(input: &[u8]) -> bool {
    let Ok(message) = Cap::BINARY.check(input.len(), || RepairMessage::decode(input)) else { return false };
    let (store, rows, mut repairer, _) = corrupt();
    Cap::BINARY.check(input.len(), || repairer.receive(&[(0, &store as _)].into(), message));
    for (_, key, chunk) in rows.ops.into_iter().filter(|(table, ..)| *table == RECORDS) {
        assert!(store.get(RECORDS, &key).ok().is_none_or(|read| read == chunk));
    }
    true
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let (.., request) = corrupt();
    let (peer, ..) = store();
    let answer = Repairer::new(None).receive(&[(0, &peer as _)].into(), request.clone()).unwrap();
    vec![request.encode_to_vec(), answer.encode_to_vec()]
}

fn store() -> (SegmentStore<MemStore>, StoreBatch, MemDisk) {
    let mut queue = Queue::load(Arc::new(MemStore::new())).unwrap();
    let mut rows = StoreBatch::default();
    queue.create_topic(&NewTopic::new("t", 1), 0).unwrap();
    let append = Append { topic: "t".into(), partition: 0, batch: Batch::build(&[RawRecord::new(PAYLOAD)], None) };
    (0..2).for_each(|_| _ = queue.append(&append, 0).unwrap());
    queue.take_rows(&mut rows);
    let disk = MemDisk::new();
    let store = SegmentStore::open(MemStore::new(), Arc::new(disk.clone()), "mq").unwrap();
    store.commit(rows.clone()).unwrap();
    (store, rows, disk)
}

/// Returns a store with one flipped bit, its intact rows, its repairer, and the request that this sends.
fn corrupt() -> (SegmentStore<MemStore>, StoreBatch, Repairer, RepairMessage) {
    let (store, rows, disk) = store();
    let mut repairer = Repairer::new(Some(Nanos::MAX));
    // Flips the lowest bit of byte 30.
    assert!(disk.flip("mq/000000-0000000000.log", 30, 1));
    let (_, request) = repairer.tick(Nanos::ZERO, &[(0, &store as _)].into(), |_| vec![NodeId(1)]).remove(0);
    (store, rows, repairer, request)
}
