//! Failures of other queues. `consensus/docs/injected-bugs.md` names the source of each.

use super::*;
use crate::{CommittedFilter, Compression};

const HOUR_MS: u64 = 3_600_000;

/// A transaction lasts at most 15 minutes, a producer's sequences a day, and a transactional id a week.
#[test]
fn each_kind_of_producer_state_expires_by_its_own_limit() {
    let mut broker = Broker::new(false);
    let idle = broker.init("idle");
    let commit = |broker: &mut Broker, id, producer, first| {
        broker.act(id, producer, add("t", [0])).unwrap();
        let offset = broker.send(id, &record(producer, first, 1));
        broker.act(id, producer, COMMIT).unwrap();
        offset
    };
    // State expires when others write.
    let wait = |broker: &mut Broker, hours| {
        broker.proposals_after(hours * HOUR_MS);
        let other = broker.init("other");
        commit(broker, "other", other, 0).unwrap();
        broker.fail_over();
    };
    assert_eq!(commit(&mut broker, "idle", idle, 0), Ok(0));
    wait(&mut broker, 23);
    assert_eq!(commit(&mut broker, "idle", idle, 2), Err(QueueError::SequenceGap));
    assert_eq!(commit(&mut broker, "idle", idle, 0), Ok(0), "the repeated batch is recognised");
    wait(&mut broker, 6 * 24);
    assert_eq!(broker.queue.stats().producers, 1);
    assert!(commit(&mut broker, "idle", idle, 1).is_ok(), "the id outlives its sequences");
}

/// librdkafka 2.16 gives the numbers of a batch that it has dropped at an abort to the next transaction.
#[test]
fn sequence_numbers_from_before_an_abort_are_neither_duplicates_nor_fatal() {
    let mut broker = Broker::new(false);
    let producer = broker.init("a");
    broker.act("a", producer, add("t", [0])).unwrap();
    broker.send("a", &record(producer, 0, 1)).unwrap();
    broker.act("a", producer, ABORT).unwrap();
    broker.fail_over();
    broker.act("a", producer, add("t", [0])).unwrap();
    let rejected = Err(QueueError::Transaction(ErrorCode::UNKNOWN_PRODUCER_ID));
    assert_eq!(broker.send("a", &record(producer, 0, 2)), rejected);
    // The batch behind it fits by chance. The first must not succeed even then.
    assert_eq!(broker.send("a", &record(producer, 1, 3)), Ok(2));
    assert_eq!(broker.send("a", &record(producer, 0, 2)), rejected);
    assert_eq!(broker.send("a", &record(producer, 1, 3)), Ok(2), "a real retry is still recognised");
}

#[test]
fn a_fetch_from_any_offset_of_any_batch_returns_the_committed_rest() {
    let (mut broker, mut committed, mut end_offset) = (Broker::new(true), Vec::new(), 0);
    let mut producer = broker.init("a");
    let codecs = [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
    for (codec, count) in codecs.into_iter().flat_map(|codec| [(codec, 1), (codec, 3)]) {
        for end in [None, Some(COMMIT), Some(ABORT)] {
            let records = vec![RawRecord::default(); count];
            let sequence = Sequence { producer_id: producer.id, epoch: producer.epoch, first: 0 };
            let batch = if end.is_some() {
                Batch::build_transactional(&records, sequence)
            } else {
                Batch::build(&records, None)
            };
            let append = Append { topic: "t".into(), partition: 0, batch: batch.compress(codec).unwrap() };
            committed.extend((end_offset..).take(if end == Some(ABORT) { 0 } else { count }));
            end_offset += count as i64;
            if let Some(end) = end {
                broker.send("a", &append).unwrap();
                producer = broker.act("a", producer, end).unwrap();
                end_offset += 1;
            } else {
                broker.queue.append(&append, 0).unwrap();
            }
        }
    }
    for place in ["memory", "the store"] {
        for (offset, bytes_max) in (0..=end_offset).flat_map(|offset| [(offset, 1), (offset, 1 << 20)]) {
            let rest = &committed[committed.partition_point(|earlier| *earlier < offset)..];
            assert_eq!(offsets_from(&broker.queue, offset, bytes_max), rest, "{offset} in {place}, {bytes_max} bytes");
        }
        broker.fail_over();
    }
}

fn offsets_from(queue: &Queue, start: i64, bytes_max: usize) -> Vec<i64> {
    let (mut offsets, mut next) = (Vec::new(), start);
    loop {
        let fetched = queue.fetch(&fetch(0, next, bytes_max)).finish().remove(0).unwrap();
        let Some(last) = fetched.batches().last() else { return offsets };
        assert!(last.end_offset() > next, "the consumer is stuck at {next}");
        next = last.end_offset();
        let mut filter = CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)));
        let records =
            fetched.batches().filter(|batch| filter.accepts(batch)).flat_map(|batch| batch.records().unwrap());
        offsets.extend(records.map(|record| record.offset).filter(|offset| *offset >= start));
    }
}
