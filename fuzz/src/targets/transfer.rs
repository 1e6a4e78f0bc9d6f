//! A snapshot from the leader, for a member that has some of its records. It never changes that member's own store.

use std::sync::Arc;

use triune_consensus::SnapshotMeta;
use triune_member::ClusterVersion;
use triune_member::testing::{Incoming, META_TABLE, Outgoing, StorePair};
use triune_mq::internal::{Append, NewTopic};
use triune_mq::testing::tables::RECORDS;
use triune_mq::testing::{Queue, SegmentStore};
use triune_mq::{Batch, RawRecord};
use triune_node::testing::stores;
use triune_storage::{MemDisk, MemStore, OrderedStore, StoreBatch};

use super::cap::Cap;
use super::{PAYLOAD, crc_of, len_at, seal, select, with_selector};

/// The selector is the size of each read.
pub(super) fn stream(input: &[u8]) -> bool {
    let (piece_bytes, body) = select(input);
    let (old, rows) = store(1);
    let stream = sealed(&body);
    let successor = old.successor(no_rows()).unwrap();
    let piece_bytes = usize::from(piece_bytes) + 1;
    let meta = SnapshotMeta { bytes: stream.len() as u64, ..outgoing().meta().clone() };
    let tables = stores().state_tables();
    let commit_bytes = 64;
    let is_valid = Cap::RECOVERY.check(input.len(), || {
        let mut incoming = Incoming::new(meta, &old, tables, commit_bytes);
        let stores = StorePair { old: &old, successor: &successor };
        let mut pieces = (0..).step_by(piece_bytes).zip(stream.chunks(piece_bytes));
        pieces.all(|(offset, piece)| incoming.push(stores, offset, piece).is_ok()) && incoming.finish(stores).is_ok()
    });
    for (_, key, chunk) in rows.ops.into_iter().filter(|(table, ..)| *table == RECORDS) {
        assert_eq!(old.get(RECORDS, &key), Ok(chunk));
    }
    is_valid
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let mut outgoing = outgoing();
    let mut stream = Vec::new();
    while (stream.len() as u64) < outgoing.meta().bytes {
        stream.extend(outgoing.read(stream.len() as u64, 1 << 10).unwrap());
    }
    // Reads of 100 bytes.
    vec![with_selector(99, stream)]
}

/// Stores the correct checksums. The stream has 8 bytes of magic, 8 with the length of the rows, the rows, and a frame
/// for each chunk. A frame's 12 bytes of header are the lengths of its key and chunk, and their checksum.
fn sealed(body: &[u8]) -> Vec<u8> {
    let rows_end = 16 + len_at(body, 8).unwrap_or(0);
    let mut stream = body.to_vec();
    let mut at = rows_end;
    while let Some((key_len, len)) = len_at(body, at).zip(len_at(body, at + 4))
        && let Some(frame) = body.get(at + 12..at + 12 + key_len + len)
    {
        let (key, chunk) = frame.split_at(key_len);
        seal(&mut stream, at + 8, crc_of(&[chunk, key]));
        let listed = [key, &body[at + 4..at + 8]].concat();
        if let Some(row) = body[..rows_end].windows(listed.len()).position(|window| window == listed) {
            seal(&mut stream, row + listed.len(), crc_of(&[chunk]));
        }
        at += 12 + frame.len();
    }
    if let Some(crc) = stream.get(16..rows_end - 4).map(|rows| crc_of(&[rows])) {
        seal(&mut stream, rows_end - 4, crc);
    }
    stream
}

fn outgoing() -> Outgoing {
    Outgoing::new(store(2).0.pinned_view().unwrap(), stores().state_tables()).unwrap()
}

/// One partition has a single batch, and the other has `batches`.
fn store(batches: usize) -> (SegmentStore<Arc<dyn OrderedStore>>, StoreBatch) {
    let mut queue = Queue::load(Arc::new(MemStore::new())).unwrap();
    queue.create_topic(&NewTopic::new("t", 2), 0).unwrap();
    for partition in [0].into_iter().chain(vec![1; batches]) {
        let batch = Batch::build(&[RawRecord::new(PAYLOAD)], None);
        queue.append(&Append { topic: "t".into(), partition, batch }, 0).unwrap();
    }
    // The smallest applied state has only field 1, its format.
    let mark = vec![8, ClusterVersion::OLDEST.0];
    let mut rows = StoreBatch { ops: vec![(META_TABLE, "mark".into(), Some(mark.into()))] };
    queue.take_rows(&mut rows);
    let store = SegmentStore::open(no_rows(), Arc::new(MemDisk::new()), "mq").unwrap();
    store.commit(rows.clone()).unwrap();
    (store, rows)
}

fn no_rows() -> Arc<dyn OrderedStore> {
    Arc::new(MemStore::new())
}
