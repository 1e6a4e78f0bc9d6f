//! What members exchange besides consensus: forwarded frames, commands, bootstrap messages, snapshots and their rows.
//!
//! A command is a fixed header (the envelope), protobuf fields whose numbers select the operations, and out-of-line
//! payloads (sections).

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use triune_consensus::session::{Seq, SessionTable, SessionTag};
use triune_kv::internal::mvcc::{DeleteRangeOp, LeaseGrantOp, PutOp};
use triune_kv::internal::store as kv;
use triune_kv::testing::{Store, StoreLimits};
use triune_member::StoredState;
use triune_member::format::snapshot::{self, ReadError};
use triune_member::system::MemberRecord;
use triune_member::testing::{self, META_TABLE, SESSION_TABLE};
use triune_mq::internal::{Append, NewTopic};
use triune_mq::testing::Queue;
use triune_mq::{Batch, RawRecord, Sequence};
use triune_node::testing::stores;
use triune_storage::{Index, MemStore, OrderedStore as _, StoreBatch};
use triune_transport::GroupId;

use super::cap::Cap;
use super::consensus::weighted;
use super::etcd::{field, txn};
use super::{PAYLOAD, crc_of, join, seal, select, split, with_selector, zero_filled};

/// The selector chooses the decoder. 1 is a command without sections, and 6 one with them. 5 is unused.
pub(super) fn message(input: &[u8]) -> bool {
    let len = input.len();
    let stores = &stores();
    match select(input) {
        (0, body) => Cap::BINARY.check(len, || testing::forward(stores, body)),
        (1, body) => Cap::REPEATED.check(len, || testing::command(stores, body, Vec::new())),
        (2, body) => Cap::BINARY.check(len, || testing::config_context(body)),
        (3, body) => Cap::REPEATED.check(len, || testing::bootstrap_request(body)),
        (4, body) => Cap::REPEATED.check(len, || testing::bootstrap_response(body)),
        (6, body) => {
            let mut parts = split(&body).into_iter();
            let head = parts.next().unwrap_or_default();
            let sections = parts.collect();
            Cap::REPEATED.check(len, || testing::command(stores, head, sections))
        }
        _ => false,
    }
}

pub(super) fn message_seeds() -> Vec<Vec<u8>> {
    let command = |op, body: &[u8]| with_selector(1, [testing::envelope(), field(op, body)].concat());
    let (request, response) = testing::bootstrap_frames(record());
    let mut seeds = vec![
        with_selector(0, [&[1, 0, 1][..], &[0; 5], &testing::envelope(), &[3, 0, 0, 0, 0x82, 2], &[0; 5]].concat()), // An empty put.
        // Operations 17 to 31 belong to the member table, 32 to 63 to etcd, 64 to 95 to the cache, and 96 to 127 to the
        // queue.
        command(17, &field(1, record().encode_to_vec())),
        command(48, &txn()),
        with_selector(2, testing::forced_context(PAYLOAD)),
        with_selector(3, request),
        with_selector(4, response),
        with_selector(4, field(2, field(1, "").repeat(1025))), // The largest repeated element.
    ];
    // Selector 0, then a forwarded frame of version 1 with each kind.
    seeds.extend((0..16).filter_map(|kind| zero_filled(&[0, 1, 0, kind], message)));
    seeds.extend((16..128).map(|op| command(op, &[])).filter(|seed| message(seed)));
    seeds.extend(queue_commands().filter(|seed| message(seed)));
    seeds
}

/// Tries each operation of the queue with an empty section, and with a batch for partition 0 of the topic `t`.
fn queue_commands() -> impl Iterator<Item = Vec<u8>> {
    (96..128).flat_map(|op| {
        let head = |body: &[u8]| [testing::envelope(), field(op, body)].concat();
        let produce = head(&field(1, [field(1, "t"), field(2, [0])].concat()));
        let batch = Batch::build(&[RawRecord::default()], None).bytes().to_vec();
        let entries = [vec![head(&[]), vec![]], vec![produce.clone(), batch.clone()], vec![produce, vec![], batch]];
        entries.map(|parts| with_selector(6, join(&parts)))
    })
}

/// The first byte sets the size of each chunk. The rows are loaded even if the stream is rejected later on, because
/// the same decoders read the local store at startup.
pub(super) fn snapshot(input: &[u8]) -> bool {
    let (chunk_bytes, body) = select(input);
    let mut stream = body.to_vec();
    let crc_at = body.len().saturating_sub(4);
    seal(&mut stream, crc_at, crc_of(&[&body[..crc_at]]));
    let (rows, result) = Cap::RECOVERY.check(input.len(), || read_stream(&stream, usize::from(chunk_bytes) + 1));
    assert_eq!(read_stream(&stream, usize::MAX), (rows.clone(), result), "chunk boundaries changed the result");
    let store = store_of(rows);
    let stores = stores();
    Cap::RECOVERY.check(input.len(), || StoredState::read(&stores, GroupId(0), store)).is_ok() && result.is_ok()
}

fn read_stream(stream: &[u8], chunk_bytes: usize) -> (StoreBatch, Result<(), ReadError>) {
    let mut reader = snapshot::Reader::new(stores().state_tables());
    let mut rows = StoreBatch::default();
    let pushed = stream.chunks(chunk_bytes).try_for_each(|chunk| reader.push(chunk, &mut rows));
    (rows, pushed.and_then(|()| reader.finish()))
}

pub(super) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let mut rows = kv_rows();
    add_queue_rows(&mut rows);
    // The member's own rows. In the applied state, field 1 is the format, 4 the voters and 10 the quorums.
    let system = [
        (
            "mark",
            [
                vec![8, triune_member::ClusterVersion::OLDEST.0],
                field(4, [1; 8]),
                field(10, weighted().quorums.encode()),
            ]
            .concat(),
        ),
        ("member/\0\0\0\x01", record().encode_to_vec()),
        ("alarm/\0\0\0\0\0\0\0\x01\x01", vec![]),
        ("gone/\0\0\0\0\0\0\0\x01", field(2, [1; 8])),
        ("ordinal", vec![0, 0, 0, 1]),
        ("protocols", b"raft".to_vec()),
    ];
    rows.ops.extend(system.map(|(key, row)| (META_TABLE, key.into(), Some(row.into()))));
    let mut sessions = SessionTable::new();
    let session = sessions.open(Index(1), 1, 1).session;
    sessions.check(Index(2), SessionTag { session, seq: Seq(3), acked_below: Seq(1) });
    rows.ops.extend(sessions.rows().map(|(key, row)| (SESSION_TABLE, key, Some(row))));

    let mut stream = Vec::new();
    let sink = |piece: Bytes| {
        stream.extend(piece);
        Ok::<_, Infallible>(())
    };
    snapshot::write(&*store_of(rows).view().unwrap(), &stores().state_tables(), sink).unwrap();
    // Chunks of 100 bytes.
    vec![with_selector(99, stream)]
}

/// A lease, two versions of a key, and its deletion.
fn kv_rows() -> StoreBatch {
    let mut kv = Store::open(Arc::new(MemStore::new()), kv::TABLES, StoreLimits::default()).unwrap();
    let put = PutOp { key: "k".into(), value: PAYLOAD.into(), lease: 1, ..PutOp::default() };
    kv.apply_lease_grant(Index::ZERO, &LeaseGrantOp { ttl_s: 5, id: 1 }).unwrap();
    kv.apply_put(Index::ZERO, &put).unwrap();
    kv.apply_put(Index::ZERO, &put).unwrap();
    kv.apply_delete_range(Index::ZERO, &DeleteRangeOp { key: put.key, ..DeleteRangeOp::default() }).unwrap();
    kv.take_flush().unwrap().batch
}

/// A topic with a batch from an idempotent producer.
fn add_queue_rows(rows: &mut StoreBatch) {
    let mut queue = Queue::load(Arc::new(MemStore::new())).unwrap();
    let topic = queue.create_topic(&NewTopic::new("t", 2), 0).unwrap().name;
    let sequence = Sequence { producer_id: queue.init_producer(), epoch: 0, first: 0 };
    queue
        .append(&Append { topic, partition: 0, batch: Batch::build(&[RawRecord::default()], Some(sequence)) }, 0)
        .unwrap();
    queue.take_rows(rows);
}

fn store_of(rows: StoreBatch) -> Arc<MemStore> {
    let store = MemStore::new();
    store.commit(rows).unwrap();
    Arc::new(store)
}

fn record() -> MemberRecord {
    let mut record = MemberRecord::default();
    record.name = "a".into();
    record.disk = 1;
    record.client_urls = vec![PAYLOAD.into()];
    record
}
