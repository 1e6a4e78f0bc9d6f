//! A record batch from a Kafka producer. What validation accepts must come back from the queue unchanged.

use std::sync::Arc;

use triune_mq::internal::{Append, Fetch, FetchPartition, NewTopic, OffsetQuery, OffsetTarget, Plan, QueueError};
use triune_mq::testing::Queue;
use triune_mq::{Batch, Compression, RawRecord, Sequence};
use triune_storage::MemStore;

use super::cap::Cap;
use super::{PAYLOAD, seal};

/// The bit in byte 22 of a batch, the low byte of its attributes, that makes it part of a transaction.
const TRANSACTIONAL: u8 = 0x10;

pub(super) fn produce(input: &[u8]) -> bool {
    let mut bytes = input.to_vec();
    // A batch has its big-endian checksum at byte 17. It covers everything from byte 21 on.
    seal(&mut bytes, 17, crc32c::crc32c(input.get(21..).unwrap_or_default()).swap_bytes());
    let cap = if Batch::is_slow_to_parse(input) { Cap::INFLATED } else { Cap::BINARY };
    let Ok(batch) = cap.check(input.len(), || Batch::parse(bytes.into())) else { return false };
    let fetched = match append_and_fetch(batch.clone()) {
        // The queue has no open transaction, so it must reject a batch that claims to belong to one.
        Err(QueueError::Transaction(_)) if input[22] & TRANSACTIONAL != 0 => return true,
        result => result.unwrap(),
    };
    // The first 16 bytes have the base offset and the leader's epoch, which the broker sets.
    assert_eq!(fetched.bytes()[16..], batch.bytes()[16..]);
    if let Ok(plain) = fetched.compress(Compression::None) {
        // An empty header takes 2 bytes on the wire and 64 in memory.
        let records = Cap::REPEATED.check(plain.bytes().len(), || plain.records()).unwrap();
        assert_eq!(Batch::build(&records, None).records(), fetched.records());
    }
    true
}

fn append_and_fetch(batch: Batch) -> Result<Batch, QueueError> {
    let mut queue = Queue::load(Arc::new(MemStore::new())).unwrap();
    queue.create_topic(&NewTopic::new("t", 1), 0).unwrap();
    queue.append(&Append { topic: "t".into(), partition: 0, batch }, 0)?;
    let newest = OffsetQuery { topic: "t".into(), partition: 0, target: OffsetTarget::MaxTimestamp };
    let offset = queue.list_offsets(&[newest]).finish()[0].unwrap().offset;
    let partitions = vec![FetchPartition { topic: "t".into(), partition: 0, offset, bytes_max: 0 }];
    let fetched = queue.fetch(&Fetch { partitions, ..Fetch::default() }).finish().remove(0).unwrap();
    Ok(fetched.batches().next().unwrap())
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let plain = RawRecord { value: Some(PAYLOAD.into()), ..RawRecord::default() };
    let full =
        RawRecord { timestamp_ms: 300, key: Some("k".into()), headers: vec![("h".into(), None)], ..plain.clone() };
    let records = [plain, full];
    let sequence = Sequence { producer_id: 1, epoch: 0, first: 0 };
    let codecs = [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4];
    let mut seeds =
        codecs.map(|codec| Batch::build(&records, Some(sequence)).compress(codec).unwrap().bytes().to_vec()).to_vec();
    seeds.push(with_zstd(&Batch::build(&records[..1], None)));
    seeds
}

/// Wraps the records in a frame with one raw block.
fn with_zstd(batch: &Batch) -> Vec<u8> {
    // The batch's header has 61 bytes. Its length at byte 8 counts from byte 12 on, and byte 22 has the codec.
    let (header, records) = batch.bytes().split_at(61);
    // Zstandard's magic number and frame header, then the block's header: its size, and the bit for the last block.
    let mut bytes = [header, b"\x28\xb5\x2f\xfd\0\x58", &(records.len() << 3 | 1).to_le_bytes()[..3], records].concat();
    let length = bytes.len() as u32 - 12;
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[22] = Compression::Zstd as u8;
    bytes
}
