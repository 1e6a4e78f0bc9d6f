//! The queue over segment files: rules one by one, then seeded histories against a list of records.

use triune_sim::Rng;
use triune_storage::{MemDisk, MemStore};
use triune_transport::Nanos;

use super::*;
use crate::{
    BATCH_BYTES_DEFAULT, Fetch, FetchPartition, Fetched, OffsetQuery, OffsetTarget, Plan, Polls, Publish, RawRecord,
    SegmentStore, Sequence, Step, Txn, TxnError,
};

/// A queue with the topic `t` of two partitions.
pub(crate) fn setup() -> (Queue, MemDisk) {
    let disk = MemDisk::new();
    let store = SegmentStore::open(MemStore::new(), Arc::new(disk.clone()), "mq").unwrap();
    let mut queue = Queue::load(Arc::new(store)).unwrap();
    create(&mut queue, "t", 2).unwrap();
    (queue, disk)
}

fn create(queue: &mut Queue, name: &str, partitions: i32) -> Result<TopicDescription, QueueError> {
    queue.create_topic(&NewTopic::new(name, partitions), 0)
}

pub(super) fn take(queue: &mut Queue) -> StoreBatch {
    let mut rows = StoreBatch::default();
    queue.take_rows(&mut rows);
    queue.collect_garbage(&mut rows).unwrap();
    rows
}

pub(super) fn restart(queue: &mut Queue) {
    let rows = take(queue);
    queue.store.rows.commit(rows).unwrap();
    queue.rows_done(0);
    let loaded = Queue::load(Arc::clone(&queue.store.rows)).unwrap();
    assert_eq!((loaded.digest(), loaded.stats()), (queue.digest(), queue.stats()));
    *queue = loaded;
}

pub(super) fn append(queue: &mut Queue, partition: i32, records: &[RawRecord]) -> i64 {
    let batch = Batch::build(records, None);
    queue.append(&Append { topic: "t".into(), partition, batch }, 0).unwrap().base_offset
}

/// Lets all numbers jump by [`JUMP`], as after a restore.
pub(super) fn rewind(queue: &mut Queue, now_ms: u64) {
    queue.skip_offsets(&|offset| offset + JUMP, now_ms);
    queue.skip_producer_ids(&|id| id + JUMP);
}

pub(super) const JUMP: i64 = 1 << 50;

pub(super) fn record(bytes: usize) -> RawRecord {
    RawRecord { value: Some(vec![bytes as u8; bytes].into()), ..RawRecord::default() }
}

pub(super) const fn sequence(producer_id: i64, epoch: i16, first: i32) -> Sequence {
    Sequence { producer_id, epoch, first }
}

/// Sends two records to partition 0 as an idempotent producer.
pub(super) fn send(queue: &mut Queue, sequence: Sequence, now_ms: u64) -> Result<i64, QueueError> {
    let batch = Batch::build(&[record(1), record(1)], Some(sequence));
    queue.append(&Append { topic: "t".into(), partition: 0, batch }, now_ms).map(|appended| appended.base_offset)
}

pub(super) fn fetch(from: &[(i32, i64)], bytes_max: usize) -> Fetch {
    let partition =
        |&(partition, offset): &(i32, i64)| FetchPartition { topic: "t".into(), partition, offset, bytes_max };
    Fetch {
        partitions: from.iter().map(partition).collect(),
        bytes_min: 1,
        bytes_max,
        wait: Nanos(100),
        read_committed: false,
    }
}

fn counts(plan: impl Plan<Item = Fetched>) -> Vec<Result<usize, QueueError>> {
    plan.finish().into_iter().map(|fetched| Ok(fetched?.batches().count())).collect()
}

pub(super) fn search(queue: &mut Queue, partition: i32, target: OffsetTarget) -> Result<(i64, i64), QueueError> {
    let found = queue.list_offsets(&[OffsetQuery { topic: "t".into(), partition, target }]).finish()[0]?;
    Ok((found.offset, found.timestamp_ms))
}

#[test]
fn a_producer_id_from_another_cluster_is_not_issued() {
    let (mut queue, _) = setup();
    let foreign = queue.init_producer() + 1;
    send(&mut queue, sequence(foreign, 0, 0), 0).unwrap();
    let issued = queue.init_producer();
    assert_eq!(send(&mut queue, sequence(issued, 0, 0), 0), Ok(2));
}

#[test]
fn a_fetch_reads_up_to_32_mib_from_disk() {
    let (mut queue, _) = setup();
    queue.alter_topic(&TopicChange { name: "t".into(), partitions: Some(34), ..TopicChange::default() }).unwrap();
    for partition in 0..33 {
        append(&mut queue, partition, &[record((1 << 20) - 100)]);
    }
    append(&mut queue, 33, &[record(1)]);
    restart(&mut queue);

    // Each large batch is read, although it exceeds its partition's limit.
    for (large_batches, small_batches) in [(32, 1), (33, 0)] {
        let from = Vec::from_iter((0..large_batches).chain([33]).map(|partition| (partition, 0)));
        let request = Fetch { bytes_max: 16 << 20, ..fetch(&from, 100) };
        assert_eq!(counts(queue.fetch(&request)).pop(), Some(Ok(small_batches)));
    }
}

#[test]
fn topics_respect_names_and_limits() {
    let (mut queue, _) = setup();
    for name in ["", ".", "..", "a/b", "ä", &"x".repeat(250)] {
        assert_eq!(create(&mut queue, name, 1), Err(QueueError::InvalidTopic), "{name}");
    }
    assert_eq!(create(&mut queue, "t", 1), Err(QueueError::TopicExists));
    for partitions in [-1, 0, 10_001, i32::MAX] {
        assert_eq!(create(&mut queue, "u", partitions), Err(QueueError::InvalidPartitions));
    }
    (0..8).for_each(|n| drop(create(&mut queue, &format!("job-{n}"), 10_000).unwrap()));
    create(&mut queue, "job-8", 2_000).unwrap();
    assert_eq!(create(&mut queue, "job-9", 10_000), Err(QueueError::TooManyPartitions));
    let before = queue.topic("t").unwrap();
    restart(&mut queue);
    create(&mut queue, "orders", 5_000).unwrap();
    queue.set_limits(SharedLimits { partitions: 10, ..SharedLimits::default() });
    assert_eq!(create(&mut queue, "u", 1), Err(QueueError::TooManyPartitions));
    queue.alter_topic(&TopicChange { name: "t".into(), edits: vec![], ..TopicChange::default() }).unwrap();
    queue.set_limits(SharedLimits::default());
    let grow = |partitions| TopicChange {
        name: "t".into(),
        partitions: Some(partitions),
        edits: vec![],
        assignments: Vec::new(),
    };
    assert_eq!(queue.alter_topic(&grow(2)), Err(QueueError::PartitionsNotIncreased));
    assert_eq!(queue.alter_topic(&grow(10_001)), Err(QueueError::InvalidPartitions));
    queue.alter_topic(&grow(10_000)).unwrap();
    restart(&mut queue);
    assert_eq!(queue.delete_topic("t").unwrap(), TopicDescription { partitions: 10_000, ..before.clone() });
    assert_ne!(create(&mut queue, "t", 10_000).unwrap().id, before.id);
}

#[test]
fn the_last_five_batches_are_deduplicated_across_a_restart() {
    let (mut queue, _) = setup();
    let id = queue.init_producer();
    assert_eq!(send(&mut queue, sequence(id, 0, 2), 0), Err(QueueError::SequenceGap));
    (0..6).for_each(|n| assert_eq!(send(&mut queue, sequence(id, 0, 2 * n), 0), Ok((2 * n).into())));
    restart(&mut queue);
    (1..6).for_each(|n| assert_eq!(send(&mut queue, sequence(id, 0, 2 * n), 0), Ok((2 * n).into())));
    for first in [0, 11] {
        assert_eq!(send(&mut queue, sequence(id, 0, first), 0), Err(QueueError::OutOfOrderSequence));
    }
    for (epoch, first) in [(0, 13), (1, 12)] {
        assert_eq!(send(&mut queue, sequence(id, epoch, first), 0), Err(QueueError::SequenceGap));
    }
    assert_eq!(send(&mut queue, sequence(id, 1, 0), 0), Ok(12));
    assert_eq!(send(&mut queue, sequence(id, 1, 2), 0), Ok(14));
    assert_eq!(send(&mut queue, sequence(id, 0, 12), 0), Err(QueueError::StaleProducerEpoch));
    assert_ne!(queue.init_producer(), id);
}

#[test]
fn a_producer_continues_after_its_state_was_dropped() {
    let (mut queue, _) = setup();
    let (idle, busy, wall_time_ms) = (queue.init_producer(), queue.init_producer(), 86_400_000);
    send(&mut queue, sequence(idle, 0, 0), 0).unwrap();
    send(&mut queue, sequence(busy, 0, 0), wall_time_ms).unwrap();
    assert_eq!(queue.stats().producers, 2);
    send(&mut queue, sequence(busy, 0, 2), wall_time_ms + 1000).unwrap();
    restart(&mut queue);
    assert_eq!(queue.stats().producers, 1);
    assert_eq!(send(&mut queue, sequence(idle, 0, i32::MAX), wall_time_ms + 1000), Ok(6));
    assert_eq!(send(&mut queue, sequence(idle, 0, 1), wall_time_ms + 1000), Ok(8), "sequence numbers wrap");
    queue.delete_topic("t").unwrap();
    create(&mut queue, "t", 1).unwrap();
    assert_eq!(send(&mut queue, sequence(busy, 0, 4), wall_time_ms + 1000), Ok(0));
}

/// Lets a new producer write to each partition of `wide`. Returns how many accepted it.
fn write_widely(queue: &mut Queue, partitions: i32, now_ms: u64) -> usize {
    let batch = Batch::build(&[record(1)], Some(Sequence { producer_id: queue.init_producer(), epoch: 0, first: 0 }));
    let append = |partition| Append { topic: "wide".into(), partition, batch: batch.clone() };
    (0..partitions).filter(|partition| queue.append(&append(*partition), now_ms).is_ok()).count()
}

#[test]
fn a_retry_is_recognized_until_a_whole_limit_of_newer_states_has_come() {
    let (mut queue, _) = setup();
    create(&mut queue, "wide", 10).unwrap();
    let limits = SharedLimits { producer_states: 100, ..SharedLimits::default() };
    let id = queue.init_producer();
    // The producer is older than all others, but each of its batches makes its state the newest.
    for round in 0..3 {
        assert_eq!(send(&mut queue, sequence(id, 0, 2 * round), 0), Ok((2 * round).into()));
        restart(&mut queue);
        queue.set_limits(limits);
        (0..11).for_each(|_| assert_eq!(write_widely(&mut queue, 9, 0), 9));
        assert_eq!(send(&mut queue, sequence(id, 0, 2 * round), 0), Ok((2 * round).into()), "a duplicate");
    }
    assert_eq!((queue.stats().producers, queue.stats().evicted_producers), (100, 2 * 99));

    assert_eq!(write_widely(&mut queue, 1, 0), 1);
    assert!(!queue.producers.has_state(queue.topics.partition("t", 0).unwrap(), id));
    assert_eq!(send(&mut queue, sequence(id, 0, 6), 0), Ok(6), "an evicted producer continues");
}

#[test]
fn the_states_shrink_to_a_lowered_limit() {
    let (mut queue, _) = setup();
    create(&mut queue, "wide", 50).unwrap();
    write_widely(&mut queue, 50, 0);
    queue.set_limits(SharedLimits { producer_states: 10, ..SharedLimits::default() });
    assert_eq!(write_widely(&mut queue, 50, 0), 50);
    assert_eq!(queue.stats().producers, 10);
}

#[test]
fn deleting_a_topic_keeps_the_first_batch_check_in_older_topics() {
    let (mut queue, _) = setup();
    let (bystander, producer_id) = (queue.init_producer(), queue.init_producer());
    create(&mut queue, "scratch", 1).unwrap();
    let batch = Batch::build(&[record(1)], Some(Sequence { producer_id, epoch: 0, first: 0 }));
    queue.append(&Append { topic: "scratch".into(), partition: 0, batch }, 0).unwrap();
    queue.delete_topic("scratch").unwrap();
    restart(&mut queue);
    assert_eq!(send(&mut queue, sequence(bystander, 0, 2), 0), Err(QueueError::SequenceGap));
}

#[test]
fn a_fetch_of_little_from_many_partitions_reads_a_bounded_amount() {
    let (mut queue, disk) = setup();
    queue.delete_topic("t").unwrap();
    create(&mut queue, "t", 35).unwrap();
    (0..35).for_each(|partition| _ = append(&mut queue, partition, &[record(1_000_000)]));
    restart(&mut queue);
    assert!(disk.flip("mq/000001-0000000034.log", 7, 1));
    let last_from = |first| {
        let from: Vec<_> = (first..35).map(|partition| (partition, 0)).collect();
        counts(queue.fetch(&Fetch { bytes_max: 1 << 20, ..fetch(&from, 100) })).pop().unwrap()
    };
    assert_eq!([last_from(0), last_from(33)], [Ok(0), Err(QueueError::Storage)]);
}

#[test]
fn only_the_first_batch_of_a_fetch_may_exceed_the_limits() {
    let (mut queue, _) = setup();
    for partition in [0, 0, 1, 1] {
        append(&mut queue, partition, &[record(930)]);
    }
    for in_store in [false, true] {
        let read = |from: &[(i32, i64)], bytes_max| counts(queue.fetch(&fetch(from, bytes_max)));
        assert_eq!(read(&[(0, 0), (1, 0)], 0), [Ok(1), Ok(0)]);
        assert_eq!(read(&[(0, 2), (1, 0)], 0), [Ok(0), Ok(1)]);
        assert_eq!(read(&[(0, 0), (1, 0)], 3999), [Ok(2), Ok(1)]);
        assert_eq!(read(&[(0, 0), (0, 0), (1, 0)], 4000), [Ok(2), Ok(0), Ok(2)]);
        assert_eq!(read(&[(0, 3), (0, -1)], 1), [Err(QueueError::OffsetOutOfRange); 2]);
        assert_eq!(read(&[(2, 0), (-1, 0)], 1), [Err(QueueError::UnknownTopicOrPartition); 2]);
        assert_eq!(queue.fetch(&fetch(&[(0, 0)], 1)).is_slow(), in_store);
        restart(&mut queue);
    }
}

#[test]
fn a_long_poll_ends_with_enough_bytes_its_deadline_or_its_topic() {
    let ((mut queue, _), mut polls) = (setup(), Polls::default());
    append(&mut queue, 0, &[record(930)]);
    for (ticket, from, bytes_min) in [(0, (1, 0), 1), (1, (0, 1), 1), (2, (0, 0), 3000), (3, (0, 1), 1), (4, (1, 0), 1)]
    {
        assert_eq!(polls.fetch(&queue, Nanos(ticket), ticket, Fetch { bytes_min, ..fetch(&[from], 9000) }), None);
    }
    assert!(polls.fetch(&queue, Nanos(0), 5, fetch(&[(1, 0), (0, 2)], 1)).is_some(), "an error does not wait");
    polls.cancel(3);
    let mut wake = |queue: &mut Queue, now| {
        let mut replies = Vec::new();
        polls.wake(queue, Nanos(now), |ticket, plan| replies.push((ticket, counts(plan)[0])));
        replies
    };
    assert_eq!(wake(&mut queue, 99), []);
    for expected in [(1, Ok(1)), (2, Ok(3))] {
        append(&mut queue, 0, &[record(930)]);
        assert_eq!(wake(&mut queue, 99), [expected]);
    }
    assert_eq!(wake(&mut queue, 100), [(0, Ok(0))]);
    queue.delete_topic("t").unwrap();
    assert_eq!(wake(&mut queue, 100), [(4, Err(QueueError::UnknownTopicOrPartition))]);
    assert_eq!(polls.next_deadline(), None);
}

fn step(topic: &str, partition: Option<i32>, key: Option<&'static str>) -> Step {
    Publish { partition, key: key.map(Bytes::from), ..Publish::new(topic, "v") }.into()
}

/// Checks a branch that has only records.
pub(super) fn check_records(queue: &Queue, txn: &Txn, held: bool) -> Result<(), QueueError> {
    queue.check_txn(&Default::default(), txn, held, 0).map_err(|failed| match failed {
        TxnError::Publish { error, .. } => error,
        other => panic!("{other}"),
    })
}

#[test]
fn a_transaction_creates_topics_and_chooses_partitions() {
    let (mut queue, _) = setup();
    let success = vec![step("u", None, None), step("u", None, Some("21")), step("u", Some(340), None)];
    let txn = Txn { success, failure: vec![step("?", None, None)], partitions_default: 1000, ..Txn::default() };
    assert_eq!(check_records(&queue, &txn, false), Err(QueueError::InvalidTopic));
    for expected in [[(0, 0), (340, 0), (340, 1)], [(1, 0), (340, 2), (340, 3)]] {
        check_records(&queue, &txn, true).unwrap();
        let appended = queue.execute_txn(&mut Default::default(), &txn, true, 5, 0).records;
        assert_eq!(appended.iter().map(|at| (at.partition, at.offset.unwrap())).collect::<Vec<_>>(), expected);
        restart(&mut queue);
    }
}

#[test]
fn a_transaction_is_checked_as_a_whole() {
    let (queue, _) = setup();
    let check = |success| {
        let txn = Txn { success, partitions_default: 10_000, ..Txn::default() };
        check_records(&queue, &txn, true)
    };
    let sized = |bytes| vec![Publish::new("t", vec![0; bytes]).into()];
    assert_eq!(Batch::build(&[record(1_048_516)], None).bytes().len(), BATCH_BYTES_DEFAULT);
    assert_eq!((check(sized(1_048_516)), check(sized(1_048_517))), (Ok(()), Err(QueueError::RecordTooLarge)));
    assert_eq!(
        check(vec![step("u", Some(2), None), step("t", Some(2), None)]),
        Err(QueueError::UnknownTopicOrPartition)
    );
    assert_eq!(check(vec![step("u", None, None); 10]), Ok(()));
    assert_eq!(check((0..10).map(|n| step(&n.to_string(), None, None)).collect()), Err(QueueError::TooManyPartitions));
}

#[test]
fn a_deleted_topic_frees_its_space_across_restarts_and_rejected_rows() {
    let (mut queue, disk) = setup();
    for _ in 0..GC_ROWS + 100 {
        append(&mut queue, 0, &[record(1)]);
        queue.partitions.seal(PartitionId { topic: 0, index: 0 });
    }
    restart(&mut queue);
    queue.delete_topic("t").unwrap();
    restart(&mut queue);
    assert!(queue.needs_gc() && disk.used() == 0, "the files go before the last row");

    create(&mut queue, "t", 1).unwrap();
    append(&mut queue, 0, &[record(1)]);
    let rejected = take(&mut queue);
    append(&mut queue, 0, &[record(1)]);
    queue.delete_topic("t").unwrap();
    let rows = rejected.followed_by(take(&mut queue));
    queue.store.rows.commit(rows).unwrap();
    restart(&mut queue);
    assert_eq!((queue.needs_gc(), disk.used(), queue.stats().stored_bytes), (false, 0, 0));
}

#[test]
fn the_indexes_lead_past_a_corrupt_chunk() {
    let (mut queue, disk) = setup();
    for timestamp_ms in 0..30 {
        append(&mut queue, 0, &[RawRecord { timestamp_ms, ..record(100_000) }]);
    }
    restart(&mut queue);
    assert!(disk.flip("mq/000000-0000000002.log", 7, 1));
    let read = |offset| counts(queue.fetch(&fetch(&[(0, offset)], usize::MAX)))[0];
    assert_eq!([read(0), read(2), read(3)], [Ok(2), Err(QueueError::Storage), Ok(27)]);
    assert_eq!(search(&mut queue, 0, OffsetTarget::Time(5)), Err(QueueError::Storage));
    assert_eq!(search(&mut queue, 0, OffsetTarget::Time(25)), Ok((25, 25)));
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn reads_match_a_list_of_records_wherever_the_records_are() {
    for seed in 0..12 {
        let (mut rng, (mut queue, _), (mut unflushed, _)) = (Rng::new(seed), setup(), setup());
        let (mut model, mut in_flight) = ([Vec::new(), Vec::new()], StoreBatch::default());
        for now in 0..300 {
            let partition = rng.below(2) as i32;
            let list = &mut model[partition as usize];
            check_reads(&mut queue, partition, list, &mut rng).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
            let base = list.len();
            for offset in (base as i64..).take(rng.range(1, 4) as usize) {
                list.push(RawRecord { offset, timestamp_ms: now + rng.below(40) as i64, ..record(1 << rng.below(17)) });
            }
            assert_eq!(append(&mut queue, partition, &list[base..]), base as i64, "seed {seed}");
            append(&mut unflushed, partition, &list[base..]);
            match rng.below(40) {
                0..4 => in_flight = in_flight.followed_by(take(&mut queue)),
                choice @ 4..8 => {
                    queue.store.rows.commit(std::mem::take(&mut in_flight)).unwrap();
                    queue.rows_done(rng.below(900_000) as usize);
                    if choice == 4 {
                        restart(&mut queue);
                    }
                }
                _ => {}
            }
        }
        assert_eq!(queue.digest(), unflushed.digest(), "seed {seed}");
    }
}

fn check_reads(queue: &mut Queue, partition: i32, list: &[RawRecord], rng: &mut Rng) -> Result<(), String> {
    let back = 1 << rng.below(9);
    let (offset, bytes_max) = (list.len().saturating_sub(rng.below(back) as usize), 1 << rng.below(19));
    let fetched = queue.fetch(&fetch(&[(partition, offset as i64)], bytes_max)).finish().remove(0).unwrap();
    let mut records: Vec<_> = fetched.batches().flat_map(|batch| batch.records().unwrap()).collect();
    records.retain(|record| record.offset >= offset as i64);
    let within_limit = fetched.batches().count() == 1 || fetched.records.concat().len() <= bytes_max;
    if !within_limit || !list[offset..].starts_with(&records) || records.is_empty() != (offset == list.len()) {
        return Err(format!("wrong fetch at offset {offset}"));
    }
    let highest = list.iter().map(|record| record.timestamp_ms).max().unwrap_or(0);
    let earlier = highest + 1 - rng.below(back) as i64;
    let (target, time) = match rng.below(8) {
        0 => (OffsetTarget::MaxTimestamp, highest),
        1 | 2 => (OffsetTarget::Time(earlier), earlier),
        _ => return Ok(()),
    };
    let first = list.iter().find(|record| record.timestamp_ms >= time);
    let expected = first.map_or((-1, -1), |record| (record.offset, record.timestamp_ms));
    if search(queue, partition, target) == Ok(expected) { Ok(()) } else { Err(format!("wrong result for {target:?}")) }
}
