//! A record batch from a Kafka producer. What validation accepts must come back from the queue unchanged.

use std::sync::Arc;

use triune_mq::{
    Append, Batch, BatchError, Fetch, FetchPartition, NewTopic, OffsetQuery, OffsetTarget, Plan, Queue, Record,
    Sequence,
};
use triune_storage::MemStore;

use super::cap::Cap;
use super::{PAYLOAD, seal};

pub(super) fn produce(input: &[u8]) -> bool {
    let mut bytes = input.to_vec();
    seal(&mut bytes, 17, crc32c::crc32c(input.get(21..).unwrap_or_default()).swap_bytes());
    let Ok(batch) = Cap::BINARY.check(input.len(), || Batch::parse(bytes.into())) else { return false };
    let fetched = append_and_fetch(batch.clone());
    assert_eq!(fetched.bytes()[16..], batch.bytes()[16..]);
    // Only clients decode records. An empty header takes 2 bytes on the wire and 64 in memory.
    match Cap::REPEATED.check(input.len(), || fetched.records()) {
        Ok(records) => assert_eq!(Batch::build(&records, None).records(), Ok(records)),
        Err(error) => assert_eq!(error, BatchError::Compressed),
    }
    true
}

fn append_and_fetch(batch: Batch) -> Batch {
    let mut queue = Queue::load(Arc::new(MemStore::new())).unwrap();
    queue.create_topic(&NewTopic::new("t", 1), 0).unwrap();
    queue.append(&Append { topic: "t".into(), partition: 0, batch }, 0).unwrap();
    let newest = OffsetQuery { topic: "t".into(), partition: 0, target: OffsetTarget::MaxTimestamp };
    let offset = queue.list_offsets(&[newest]).finish()[0].unwrap().offset;
    let partitions = vec![FetchPartition { topic: "t".into(), partition: 0, offset, bytes_max: 0 }];
    queue.fetch(&Fetch { partitions, ..Fetch::default() }).finish().remove(0).unwrap().batches().next().unwrap()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let plain = Record { value: Some(PAYLOAD.into()), ..Record::default() };
    let full = Record { timestamp_ms: 300, key: Some("k".into()), headers: vec![("h".into(), None)], ..plain.clone() };
    let (records, sequence) = ([plain, full], Sequence { producer_id: 1, epoch: 0, first: 0 });
    [Batch::build(&records[..1], None), Batch::build(&records, Some(sequence))]
        .map(|batch| batch.bytes().to_vec())
        .into()
}
