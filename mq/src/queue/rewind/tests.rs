//! What readers and producers of a partition with a gap see.

use crate::queue::tests::{JUMP, append, fetch, record, restart, rewind, search, send, sequence, setup};
use crate::{Append, Batch, Countback, DeleteRecords, NewTopic, OffsetTarget, Plan, Queue, QueueError};

/// Returns the base offsets of the batches from `offset` to the end.
fn read(queue: &mut Queue, mut offset: i64) -> Vec<i64> {
    let mut bases = Vec::new();
    while offset < search(queue, 0, OffsetTarget::Latest).unwrap().0 {
        let fetched = queue.fetch(&fetch(&[(0, offset)], 1)).finish().remove(0).unwrap();
        offset = fetched.batches().last().expect("a fetch makes progress").end_offset();
        bases.extend(fetched.batches().map(|batch| batch.base_offset()));
    }
    bases
}

#[test]
fn a_reader_at_any_lost_offset_gets_all_new_records() {
    // Large records are chunks of their own, so a chunk ends or begins at the gap.
    for (bytes, restarts) in [(1, false), (1, true), (600_000, false), (600_000, true)] {
        let (mut queue, _) = setup();
        append(&mut queue, 0, &[record(bytes)]);
        rewind(&mut queue, 0);
        assert_eq!(read(&mut queue, 7), [JUMP + 1], "the marker takes a reader to the end");
        assert_eq!(append(&mut queue, 0, &[record(bytes)]), JUMP + 2);
        rewind(&mut queue, 0);
        if restarts {
            restart(&mut queue);
        }
        let all = [0, JUMP + 1, JUMP + 2, 2 * JUMP + 3];
        for (offset, passed) in [(0, 0), (1, 1), (7, 1), (JUMP + 1, 1), (JUMP + 3, 3), (JUMP + 9, 3)] {
            assert_eq!(read(&mut queue, offset), all[passed..], "from {offset}");
        }
    }
}

#[test]
fn the_first_offset_follows_the_leading_gaps_and_a_fetch_below_it_succeeds() {
    let mut queue = setup().0;
    append(&mut queue, 1, &[record(1)]);
    rewind(&mut queue, 0);
    rewind(&mut queue, 0);
    let first = append(&mut queue, 0, &[record(1)]);
    restart(&mut queue);
    for target in [OffsetTarget::Earliest, OffsetTarget::EarliestLocal] {
        assert_eq!([0, 1].map(|index| search(&mut queue, index, target).unwrap().0), [first, 0]);
    }
    assert_eq!(read(&mut queue, 0).last(), Some(&first));
}

#[test]
fn records_can_be_deleted_up_to_an_offset_in_the_gap() {
    let (mut queue, _) = setup();
    append(&mut queue, 0, &[record(1)]);
    rewind(&mut queue, 0);
    append(&mut queue, 0, &[record(1)]);
    assert_eq!(queue.delete_records(&DeleteRecords { topic: "t".into(), partition: 0, below: Some(9) }), Ok(9));
    (0..2).for_each(|_| restart(&mut queue));
    assert_eq!(read(&mut queue, 9), [JUMP + 1, JUMP + 2]);
}

#[test]
fn a_producer_may_skip_sequence_numbers_once() {
    let (mut queue, _) = setup();
    let kept = queue.init_producer();
    send(&mut queue, sequence(kept, 0, 0), 0).unwrap();
    rewind(&mut queue, 0);
    restart(&mut queue);
    assert_eq!(send(&mut queue, sequence(kept, 0, 0), 0), Ok(0), "a retry is still recognised");
    let lost = kept + 1;
    for id in [kept, lost] {
        assert!(send(&mut queue, sequence(id, 0, 100), 0).unwrap() > JUMP);
        assert_eq!(send(&mut queue, sequence(id, 0, 200), 0), Err(QueueError::SequenceGap));
    }
    let new = queue.init_producer();
    assert!(new > JUMP);
    assert_eq!(send(&mut queue, sequence(new, 0, 100), 0), Err(QueueError::SequenceGap));
}

#[test]
fn a_topic_that_is_created_after_a_rewind_repeats_no_offset_of_a_lost_one() {
    let (mut queue, _) = setup();
    rewind(&mut queue, 0);
    restart(&mut queue);
    queue.create_topic(&NewTopic::new("again", 1), 0).unwrap();
    let append = Append { topic: "again".into(), partition: 0, batch: Batch::build(&[record(1)], None) };
    queue.append(&append, 0).unwrap();
    let id = queue.topics.partition("again", 0).unwrap();
    assert_eq!(queue.partitions.get(id).end_offset(), JUMP + 2);
}

#[test]
fn counting_back_leaves_out_the_gaps() {
    let (mut queue, _) = setup();
    let mut offsets = Vec::new();
    for records in [2, 0, 1] {
        offsets.extend((0..records).map(|_| append(&mut queue, 0, &[record(1)])));
        rewind(&mut queue, 0);
    }
    offsets.push(append(&mut queue, 0, &[record(1)]));
    let stored = queue.offsets("t", 0).unwrap();
    for count in 1..=5 {
        let mut countback = Countback::new(stored.clone(), count as u64);
        let first_batch = |offset| queue.fetch(&fetch(&[(0, offset)], 1)).finish().remove(0).unwrap().batches().next();
        while first_batch(countback.offset()).is_some_and(|batch| countback.skip_gap(&batch)) {}
        assert_eq!(countback.offset(), offsets[offsets.len().saturating_sub(count)], "{count}");
    }
}

#[test]
fn counting_back_into_a_leading_gap_ends_at_the_first_offset() {
    let mut countback = Countback::new(0..JUMP + 5, 20);
    let (mut queue, _) = setup();
    rewind(&mut queue, 0);
    let fetched = queue.fetch(&fetch(&[(0, countback.offset())], 1)).finish().remove(0).unwrap();
    assert!(!countback.skip_gap(&fetched.batches().next().unwrap()));
    assert_eq!(countback.offset(), 0);
}
