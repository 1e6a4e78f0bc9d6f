//! The rules of share groups one by one. `seeded` adds faults.

mod seeded;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use triune_storage::{MemStore, OrderedStore, StoreBatch};

use super::AcknowledgeType::*;
use super::*;
use crate::queue::groups::tests::{FIRST, index_of, links, number};
use crate::transaction::{Coordinator, LocalState};
use crate::wire::{AcknowledgementBatch, ConsumerGroupHeartbeatResponse, ErrorCode, ShareGroupHeartbeatRequest};
use crate::{
    Append, Batch, Compression, DeleteRecords, Fetch, FetchPartition, Marker, NewTopic, OffsetTarget, Plan, Queue,
    RawRecord, Sequence, Setting, Settings, TopicChange, consumer_group,
};

const LOCK_MS: u64 = 30_000;

/// Four groups. Partition n of the topic `t` is in data group n, and the share group `g` is in group 0.
struct Cluster {
    queues: Vec<Queue>,
    stores: Vec<Arc<dyn OrderedStore>>,
    topic_id: u128,
    rules: Rules,
    now_ms: u64,
}

impl Cluster {
    fn new() -> Self {
        let stores: Vec<Arc<dyn OrderedStore>> = (0..=FIRST).map(|_| Arc::new(MemStore::new()) as _).collect();
        let mut queues: Vec<_> = stores.iter().map(|store| Queue::load(store.clone()).unwrap()).collect();
        queues[FIRST].grow_to(3, 0);
        let topic_id = u128::from_be_bytes(queues[FIRST].create_topic(&NewTopic::new("t", 3), 1).unwrap().id);
        let settings = Settings::default().with(&[Setting::TakesDeadLetters.set("true").unwrap()]);
        queues[FIRST].create_topic(&NewTopic { settings, ..NewTopic::new("dead", 2) }, 2).unwrap();
        let rules = GroupSettings::default().rules();
        let rules = Rules { dead_letter_topic: "dead".into(), copies_records: true, deliveries_max: 2, ..rules };
        let mut cluster = Self { queues, stores, topic_id, rules, now_ms: 1 };
        cluster.deliver_all();
        let starts = (0..3).map(|index| ((topic_id, index), 0)).collect();
        assert_eq!(cluster.reset(Reset { starts, ..Reset::default() }), ErrorCode::NONE);
        cluster
    }

    fn apply(&mut self, group: usize, op: &Op) -> ShareReply {
        self.queues[group].apply_share(&Op::from_bytes(op.to_bytes()).unwrap(), self.now_ms)
    }

    fn code(&mut self, op: Op) -> ErrorCode {
        self.code_in(FIRST, op)
    }

    fn code_in(&mut self, group: usize, op: Op) -> ErrorCode {
        let ShareReply::Code(code) = self.apply(group, &op) else { panic!("{op:?}") };
        self.deliver_all();
        code
    }

    fn reset(&mut self, reset: Reset) -> ErrorCode {
        self.code(Op::Reset(Reset { group_id: "g".into(), ..reset }))
    }

    fn restart(&mut self, group: usize) {
        let (queue, mut rows) = (&mut self.queues[group], StoreBatch::default());
        queue.take_rows(&mut rows);
        queue.collect_garbage(&mut rows).unwrap();
        self.stores[group].commit(rows).unwrap();
        let loaded = Queue::load(self.stores[group].clone()).unwrap();
        assert_eq!((&loaded.shares, loaded.digest()), (&queue.shares, queue.digest()));
        *queue = loaded;
    }

    /// Each delivery arrives twice.
    fn deliver(&mut self, from: usize, to: usize) {
        while let Some(delivery) =
            self.queues[from].delivery_for(number(to), |it| self.queues[to].received(it)).filter(|_| from != to)
        {
            let consumer_groups = &mut consumer_group::Coordinator::default();
            let all = &mut LocalState { queue: &mut self.queues[to], consumer_groups, stamp_ms: self.now_ms };
            (0..2).for_each(|_| drop(delivery.apply(all, &mut Coordinator::default())));
        }
        let receipts = self.queues[from].receipts(|to, it| self.queues[index_of(to)].received(it));
        self.queues[from].trim(&receipts);
    }

    fn deliver_all(&mut self) {
        links().for_each(|(from, to)| self.deliver(from, to));
    }

    fn set(&mut self, topic: &str, settings: &[(Setting, &str)]) {
        let edits = settings.iter().map(|(setting, text)| setting.set(text).unwrap()).collect();
        self.queues[FIRST].alter_topic(&TopicChange { name: topic.into(), edits, ..TopicChange::default() }).unwrap();
        self.deliver_all();
    }

    /// The value of each record is its offset.
    fn records(&self, group: usize, count: i64) -> Vec<RawRecord> {
        let end = self.queues[group].offsets("t", group as i32).unwrap().end;
        let record = |offset: i64| {
            let (text, headers) = (Some(offset.to_string().into()), vec![("own".into(), None)]);
            RawRecord { offset, timestamp_ms: 1, key: text.clone(), value: text, headers }
        };
        (end..end + count).map(record).collect()
    }

    fn append(&mut self, group: usize, batch: Batch) {
        self.queues[group].append_admitted(&Append { topic: "t".into(), partition: group as i32, batch }, 1).unwrap();
    }

    fn produce(&mut self, group: usize, count: i64) {
        self.append(group, Batch::build(&self.records(group, count), None).compress(Compression::Lz4).unwrap());
    }

    /// Returns the marker that ends the transaction.
    fn begin(&mut self, group: usize, records: &[RawRecord], commit: bool) -> Marker {
        let producer_id = self.queues[group].init_producer();
        self.append(group, Batch::build_transactional(records, Sequence { producer_id, epoch: 0, first: 0 }));
        Marker { producer_id, epoch: 0, commit }
    }

    fn availability(&self, group: usize, records_max: usize, whole_batches: bool) -> Availability {
        let (group_id, rules, partitions) = ("g".into(), self.rules.clone(), vec![(self.topic_id, group as i32)]);
        let poll =
            Poll { group_id, rules, partitions, records_max, whole_batches, bytes_max: 999, now_ms: self.now_ms };
        self.queues[group].share_availability(&poll)
    }

    fn offer(&self, group: usize, records_max: usize, whole_batches: bool) -> Option<Offer> {
        self.availability(group, records_max, whole_batches).plan.finish().pop().map(Result::unwrap)
    }

    /// Returns offsets with their delivery counts, after checking that the response has their records.
    fn acquire(&mut self, member: &str, offer: &Offer) -> Vec<(i64, i16)> {
        let (holder, rules, acquisitions) =
            (LockHolder::new(member, 0), self.rules.clone(), vec![offer.acquisition.clone()]);
        let op = Op::Acquire(Acquire { group_id: "g".into(), holder, rules, acquisitions });
        let ShareReply::Acquired(acquired) = self.apply(offer.acquisition.partition.1 as usize, &op) else { panic!() };
        let batches = offer.records(&acquired[0]).into_iter().flat_map(Batch::split);
        let sent: BTreeMap<_, _> = batches.flat_map(|it| it.records().unwrap()).map(|it| (it.offset, it)).collect();
        let each = acquired[0].iter().flat_map(|it| (it.first_offset..=it.last_offset).map(|n| (n, it.delivery_count)));
        each.inspect(|(offset, _)| assert_eq!(sent[offset].value, Some(offset.to_string().into()))).collect()
    }

    /// Polls partition 0.
    fn poll(&mut self, member: &str, records_max: usize) -> Vec<(i64, i16)> {
        self.offer(0, records_max, false).map(|offer| self.acquire(member, &offer)).unwrap_or_default()
    }

    fn partition_acks(&self, member: &str, group: usize, acks: Vec<Ack>, copies: Copies) -> Acknowledge {
        let acknowledgements = vec![PartitionAcks { partition: (self.topic_id, group as i32), acks, copies }];
        let (holder, rules) = (LockHolder::new(member, 0), self.rules.clone());
        Acknowledge { group_id: "g".into(), holder, rules, ends_session: false, acknowledgements }
    }

    fn log(&mut self, ack_op: Acknowledge) -> Result<Remainder, ErrorCode> {
        let group = ack_op.acknowledgements[0].partition.1 as usize;
        let (op, end) = (Op::Acknowledge(ack_op), self.queues[0].offsets("dead", 0));
        let ShareReply::Acknowledged(mut results) = self.apply(group, &op) else { panic!() };
        assert!(op.may_append() || self.queues[0].offsets("dead", 0) == end, "{op:?}");
        results.remove(0)
    }

    /// Returns the operation that continues `settle`.
    fn next(&self, ack_op: &Acknowledge, rest: Remainder) -> Acknowledge {
        let partition = ack_op.acknowledgements[0].partition;
        let copies = self.queues[partition.1 as usize].share_copies(partition, &rest.offsets).finish().remove(0);
        let copies = if self.rules.copies_records { copies.unwrap() } else { Copies::new() };
        Acknowledge { acknowledgements: vec![PartitionAcks { partition, acks: rest.acks, copies }], ..ack_op.clone() }
    }

    fn finish(&mut self, mut ack_op: Acknowledge) -> Result<(), ErrorCode> {
        loop {
            match self.log(ack_op.clone())? {
                rest if rest.offsets.is_empty() => return Ok(()),
                rest => ack_op = self.next(&ack_op, rest),
            }
        }
    }

    /// Acknowledges records of partition 0.
    fn ack(&mut self, member: &str, acks: &[(Range<i64>, AcknowledgeType)]) -> Result<(), ErrorCode> {
        let acks = acks.iter().cloned().map(|(offsets, ack_type)| Ack { offsets, ack_type }).collect();
        self.finish(self.partition_acks(member, 0, acks, Copies::new()))
    }

    fn letters(&self) -> Vec<RawRecord> {
        let mut letters = Vec::new();
        for (partition, queue) in (0..2).zip(&self.queues) {
            let (mut offset, end) = (0, queue.offsets("dead", partition).unwrap().end);
            while offset < end {
                let partitions = vec![FetchPartition { topic: "dead".into(), partition, offset, bytes_max: 1 << 20 }];
                let fetched = queue.fetch(&Fetch { partitions, bytes_max: 1 << 20, ..Fetch::default() }).finish();
                letters.extend(fetched[0].as_ref().unwrap().batches().flat_map(|batch| batch.records().unwrap()));
                offset = letters.last().unwrap().offset + 1;
            }
        }
        letters
    }

    fn start_and_lag(&self, group: usize) -> Option<(i64, i64)> {
        let ShareReply::Offsets(topics) = self.queues[group].read_share(&Query::Offsets("g".into())) else { panic!() };
        topics.first().map(|topic| (topic.partitions[0].start_offset, topic.partitions[0].lag))
    }

    fn heartbeat(&mut self, member_epoch: i32) -> Result<ConsumerGroupHeartbeatResponse, ErrorCode> {
        let subscribed_topic_names = (member_epoch == 0).then(|| vec!["t".into(), "later".into()]);
        let (group_id, member_id) = ("g".into(), "a".into());
        let request =
            ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, rack_id: None, subscribed_topic_names };
        match self.apply(FIRST, &Op::Heartbeat(Heartbeat { request, ..Heartbeat::default() })) {
            ShareReply::Heartbeat(response) => Ok(response),
            ShareReply::Code(code) => Err(code),
            other => panic!("{other:?}"),
        }
    }
}

fn header<'a>(letter: &'a RawRecord, name: &str) -> &'a str {
    let found = letter.headers.iter().find(|(key, _)| *key == format!("__dlq.errors.{name}"));
    str::from_utf8(found.unwrap().1.as_ref().unwrap()).unwrap()
}

fn firsts(offsets: Range<i64>) -> Vec<(i64, i16)> {
    offsets.map(|offset| (offset, 1)).collect()
}

#[test]
fn a_share_group_passes_the_gap_of_a_restore() {
    use crate::queue::tests::{JUMP, rewind};

    let all = &mut Cluster::new();
    all.produce(0, 2);
    rewind(&mut all.queues[0], 1);
    all.produce(0, 2);
    all.restart(0);
    let polled = [(); 3].map(|()| all.poll("a", 9)).concat();
    assert_eq!(polled, [firsts(0..2), firsts(JUMP + 3..JUMP + 5)].concat());
    assert_eq!(all.ack("a", &[(0..2, Accept), (JUMP + 3..JUMP + 5, Accept)]), Ok(()));
    assert_eq!(all.start_and_lag(0), Some((JUMP + 5, 0)));

    rewind(&mut all.queues[0], 1);
    assert_eq!(all.start_and_lag(0), Some((2 * JUMP + 6, 0)));
    all.produce(0, 2);
    rewind(&mut all.queues[0], 1);
    assert_eq!(all.start_and_lag(0), Some((2 * JUMP + 6, 2)));
}

#[test]
fn an_undone_delivery_does_not_count_even_if_it_is_the_last() {
    let all = &mut Cluster::new();
    all.produce(0, 1);
    for count in 1..=all.rules.deliveries_max {
        assert_eq!(all.poll("a", 1), [(0, count)]);
        assert_eq!(all.ack("a", &[(0..1, Undo)]), Ok(()));
        assert_eq!(all.ack("a", &[(0..1, Undo)]), Err(ErrorCode::INVALID_RECORD_STATE));
        assert_eq!(all.poll("b", 1), [(0, count)]);
        all.now_ms += LOCK_MS;
    }
}

#[test]
fn only_the_holder_of_a_live_lock_acknowledges() {
    let all = &mut Cluster::new();
    all.produce(0, 5);
    assert_eq!([all.poll("a", 2), all.poll("b", 2)], [firsts(0..2), firsts(2..4)]);
    assert_eq!(all.ack("a", &[(0..1, Accept), (2..3, Accept)]), Err(ErrorCode::INVALID_RECORD_STATE));
    assert_eq!(all.ack("a", &[(0..1, Accept), (1..2, Release)]), Ok(()));
    assert_eq!(all.ack("a", &[(0..1, Accept)]), Err(ErrorCode::INVALID_RECORD_STATE));
    all.now_ms += LOCK_MS - 1;
    assert_eq!(all.ack("b", &[(3..4, Renew)]), Ok(()));
    all.now_ms += 1;
    assert_eq!(all.ack("b", &[(2..3, Accept)]), Err(ErrorCode::INVALID_RECORD_STATE));
    assert_eq!(all.poll("a", 9), [(1, 2), (2, 2), (4, 1)]);
    all.rules.renews = false;
    assert_eq!(all.ack("b", &[(3..4, Renew)]), Err(ErrorCode::INVALID_RECORD_STATE));
    assert_eq!((all.ack("b", &[(3..4, Accept)]), all.start_and_lag(0)), (Ok(()), Some((1, 3))));
}

#[test]
fn a_rejection_and_its_dead_letter_are_one_entry() {
    let all = &mut Cluster::new();
    all.produce(0, 2);
    all.poll("a", 2);
    let acks = vec![Ack { offsets: 0..1, ack_type: Reject }, Ack { offsets: 1..2, ack_type: Accept }];
    let ack_op = all.partition_acks("a", 0, acks, Copies::new());
    let rest = all.log(ack_op.clone()).unwrap();
    assert_eq!((all.start_and_lag(0), all.letters().len()), (Some((0, 1)), 0));
    let ack_op = all.next(&ack_op, rest);
    assert_eq!(
        [all.log(ack_op.clone()), all.log(ack_op)],
        [Ok(Remainder::default()), Err(ErrorCode::INVALID_RECORD_STATE)]
    );
    let [letter] = &all.letters()[..] else { panic!() };
    assert_eq!(
        (all.start_and_lag(0), &letter.value, &letter.headers[0].0),
        (Some((2, 0)), &Some("0".into()), &"own".into())
    );
    let headers = ["topic", "partition", "offset", "group", "delivery.count", "message"].map(|it| header(letter, it));
    assert_eq!(headers, ["t", "0", "0", "g", "1", "Offset rejected by client."]);
}

#[test]
fn only_the_wanted_records_are_copied_and_not_those_that_are_too_large() {
    let all = &mut Cluster::new();
    let mut records = all.records(0, 5);
    records[2].value = Some(vec![0; crate::BATCH_BYTES_DEFAULT].into());
    all.append(0, Batch::build(&records, None).compress(Compression::Lz4).unwrap());
    let copies = all.queues[0].share_copies((all.topic_id, 0), &[1..3, 4..5]).finish().remove(0).unwrap();
    let copy = |at: usize| Batch::build(&records[at..=at], None).bytes().clone();
    assert_eq!(copies, [(1, copy(1)), (2, Default::default()), (4, copy(4))].into());
}

#[test]
fn whatever_can_write_a_dead_letter_counts_as_appending() {
    let all = &mut Cluster::new();
    let appends = |all: &Cluster| {
        [Some(Accept), Some(Renew), Some(Release), Some(Reject), None].map(|ack_type| {
            let acks = ack_type.map(|ack_type| Ack { offsets: 0..1, ack_type }).into_iter().collect();
            Op::Acknowledge(all.partition_acks("a", 0, acks, Copies::new())).may_append()
        })
    };
    assert_eq!(appends(all), [false; 5], "the copies are missing");
    all.rules.copies_records = false;
    assert_eq!(appends(all), [false, false, true, true, true]);
    all.rules.dead_letter_topic.clear();
    assert_eq!(appends(all), [false; 5]);
}

#[test]
fn the_last_delivery_is_alone_and_fails_by_release_by_time_or_with_its_session() {
    let all = &mut Cluster::new();
    (all.rules.deliveries_max, all.rules.copies_records) = (3, false);
    all.produce(0, 3);
    for _ in 0..2 {
        assert_eq!((all.poll("a", 9).len(), all.ack("a", &[(0..3, Release)])), (3, Ok(())));
    }
    assert_eq!(["a", "b", "c"].map(|member| all.poll(member, 9)), [[(0, 3)], [(1, 3)], [(2, 3)]]);
    all.ack("a", &[(0..1, Release)]).unwrap();
    let closing = Acknowledge { ends_session: true, ..all.partition_acks("b", 0, Vec::new(), Copies::new()) };
    all.finish(Acknowledge { holder: LockHolder::new("c", 1), ..closing.clone() }).unwrap();
    all.finish(closing).unwrap();
    assert_eq!((all.letters().len(), all.availability(0, 1, false).next_expiry_ms), (2, Some(all.now_ms + LOCK_MS)));
    all.now_ms += LOCK_MS;
    assert_eq!((all.poll("a", 9), all.availability(0, 1, false).exhausted.len()), (vec![], 1));
    all.ack("a", &[]).unwrap();
    assert!(all.letters().iter().map(|it| (header(it, "delivery.count"), &it.value)).eq([("3", &None); 3]));
}

#[test]
fn each_record_that_is_neither_accepted_nor_kept_is_counted_once() {
    let all = &mut Cluster::new();
    let discarded = |all: &Cluster| all.queues[0].shares.windows["g"].values().map(|it| it.discarded).sum::<u64>();
    all.produce(0, 9);
    assert_eq!(all.poll("a", 6), firsts(0..6));
    all.ack("a", &[(0..1, Accept), (1..2, Reject)]).unwrap();
    assert_eq!(discarded(all), 0);

    all.rules.dead_letter_topic.clear();
    all.ack("a", &[(2..4, Reject), (4..6, Release)]).unwrap();
    assert_eq!(all.poll("a", 2), [(4, 2), (5, 2)]);
    all.ack("a", &[(4..5, Release)]).unwrap();
    assert_eq!(discarded(all), 3);
    all.now_ms += LOCK_MS;
    all.ack("a", &[]).unwrap();
    assert_eq!(discarded(all), 4);

    all.queues[0].delete_records(&DeleteRecords { topic: "t".into(), partition: 0, below: Some(8) }).unwrap();
    assert_eq!(all.poll("a", 9), firsts(8..9));
    all.restart(0);
    assert_eq!(discarded(all), 6);
}

fn reported_as_discarded(all: &Cluster) -> u64 {
    let backlogs = all.queues[0].share_backlogs("", all.now_ms);
    backlogs.iter().flat_map(|backlog| &backlog.partitions).map(|it| it.discarded).sum()
}

fn delete_below(all: &mut Cluster, offset: i64) {
    all.queues[0].delete_records(&DeleteRecords { topic: "t".into(), partition: 0, below: Some(offset) }).unwrap();
}

#[test]
fn deleted_records_are_reported_as_discarded_before_any_consumer_polls() {
    let all = &mut Cluster::new();
    all.produce(0, 9);
    assert_eq!(all.poll("a", 3), firsts(0..3));
    delete_below(all, 8);
    assert_eq!(reported_as_discarded(all), 5);

    all.ack("a", &[(0..2, Accept)]).unwrap();
    all.now_ms += LOCK_MS;
    assert_eq!(reported_as_discarded(all), 6);
    assert_eq!(all.poll("a", 9), firsts(8..9));
    assert_eq!(reported_as_discarded(all), 6);
}

#[test]
fn a_record_that_is_deleted_between_its_read_and_its_acquisition_stays_discarded() {
    let all = &mut Cluster::new();
    all.produce(0, 5);
    let offer = all.offer(0, 5, false).unwrap();
    delete_below(all, 3);
    assert_eq!(reported_as_discarded(all), 3);

    assert_eq!(all.acquire("a", &offer), firsts(3..5));
    assert_eq!(reported_as_discarded(all), 3);
}

#[test]
fn the_count_of_discarded_records_survives_a_late_dead_letter_and_a_reset() {
    let all = &mut Cluster::new();
    all.rules.copies_records = false;
    all.produce(0, 3);
    for delivery in 1..=all.rules.deliveries_max {
        assert_eq!(all.poll("a", 1), [(0, delivery)]);
        all.now_ms += LOCK_MS;
    }
    delete_below(all, 2);
    assert_eq!(reported_as_discarded(all), 2);

    all.ack("a", &[]).unwrap();
    assert_eq!((all.letters().len(), reported_as_discarded(all)), (1, 2));
    assert_eq!(all.reset(Reset { starts: [((all.topic_id, 0), 0)].into(), ..Reset::default() }), ErrorCode::NONE);
    all.deliver_all();
    assert_eq!((all.start_and_lag(0), reported_as_discarded(all)), (Some((2, 1)), 2));
}

#[test]
fn a_record_waits_while_the_dead_letter_topic_is_unusable() {
    let all = &mut Cluster::new();
    all.append(0, Batch::build(&[RawRecord { key: Some(vec![0; 500].into()), ..all.records(0, 1).remove(0) }], None));
    all.set("dead", &[(Setting::TakesDeadLetters, "false")]);
    for _ in 0..2 {
        assert_eq!((all.poll("a", 1).len(), all.ack("a", &[(0..1, Reject)])), (1, Err(ErrorCode::INVALID_CONFIG)));
        all.now_ms += LOCK_MS;
    }
    assert_eq!((all.availability(0, 1, false).exhausted, all.start_and_lag(0)), (vec![], Some((0, 1))));
    all.set("dead", &[(Setting::TakesDeadLetters, "true"), (Setting::MaxMessageBytes, "400")]);
    all.ack("a", &[]).unwrap();
    assert!(all.letters().iter().map(|it| (header(it, "offset"), &it.key)).eq([("0", &None)]));
    // A redrive cannot bring back a record without a copy.
    assert_eq!(all.queues[0].shares.windows["g"].values().map(|it| it.discarded).sum::<u64>(), 1);
}

#[test]
fn only_unfinished_records_count_as_locks_and_an_empty_poll_has_nothing_to_log() {
    let all = &mut Cluster::new();
    all.rules.window_max = 6;
    let idle = all.availability(0, 1, true);
    assert!(idle.plan.partitions().is_empty() && idle.unstarted.is_empty() && idle.idle.len() == 1);
    (0..4).for_each(|_| all.produce(0, 4));
    assert_eq!(all.acquire("a", &all.offer(0, 1, true).unwrap()), firsts(0..4));
    assert_eq!((all.poll("a", 9), all.ack("a", &[(1..6, Accept)])), (firsts(4..6), Ok(())));
    assert_eq!(all.poll("b", 9), firsts(6..11));
    let full = all.availability(0, 1, true);
    assert!(full.plan.partitions().is_empty() && full.idle.is_empty());
    assert_eq!((all.ack("a", &[(0..1, Accept)]), all.poll("a", 9)), (Ok(()), firsts(11..12)));
}

#[test]
fn markers_aborted_records_and_deleted_records_are_skipped() {
    let all = &mut Cluster::new();
    all.rules.read_committed = true;
    all.produce(0, 2);
    let marker = all.begin(0, &all.records(0, 2), false);
    all.produce(0, 1);
    all.queues[0].delete_records(&DeleteRecords { topic: "t".into(), partition: 0, below: Some(1) }).unwrap();
    assert_eq!((all.poll("a", 9), all.poll("a", 9)), (firsts(1..2), vec![]));
    all.queues[0].write_marker("t", 0, marker, 1);
    assert_eq!((all.poll("a", 9), all.start_and_lag(0)), (firsts(4..5), Some((1, 2))));
    all.queues[0].delete_records(&DeleteRecords { topic: "t".into(), partition: 0, below: None }).unwrap();
    assert_eq!((all.ack("a", &[(1..2, Accept), (4..5, Reject)]), all.letters()[0].value.clone()), (Ok(()), None));
}

#[test]
fn members_follow_their_topics_and_expire() {
    let all = &mut Cluster::new();
    let count = |it: &ConsumerGroupHeartbeatResponse| it.assignment.as_ref().map(|it| it.topic_partitions.len());
    assert_eq!(all.heartbeat(1), Err(ErrorCode::UNKNOWN_MEMBER_ID));
    let first = all.heartbeat(0).unwrap();
    assert_eq!((count(&first), count(&all.heartbeat(first.member_epoch).unwrap())), (Some(1), None));
    all.queues[FIRST].create_topic(&NewTopic::new("later", 1), 3).unwrap();
    let [lost, second] = [(); 2].map(|()| all.heartbeat(first.member_epoch).unwrap());
    assert!(lost == second && count(&second) == Some(2) && second.member_epoch > first.member_epoch);
    assert_eq!(all.heartbeat(second.member_epoch + 1), Err(ErrorCode::FENCED_MEMBER_EPOCH));
    all.restart(FIRST);
    assert_eq!([all.reset(Reset::default()), all.code(Op::Delete("g".into()))], [ErrorCode::NON_EMPTY_GROUP; 2]);
    all.now_ms += 45_000;
    assert_eq!(all.heartbeat(second.member_epoch), Err(ErrorCode::UNKNOWN_MEMBER_ID));
}

#[test]
fn deleting_offsets_a_group_or_a_topic_leaves_no_rows_in_any_group() {
    for way in 0..3 {
        let all = &mut Cluster::new();
        assert_eq!(all.start_and_lag(2), Some((0, 0)));
        match way {
            0 => assert_eq!(all.reset(Reset { forgotten: vec![all.topic_id], ..Reset::default() }), ErrorCode::NONE),
            1 => assert_eq!(all.code(Op::Delete("g".into())), ErrorCode::NONE),
            _ => drop(all.queues[FIRST].delete_topic("t")),
        }
        all.deliver_all();
        (0..=FIRST).for_each(|group| all.restart(group));
        assert_eq!(
            [FIRST, 0, 1, 2].map(|group| all.queues[group].shares.digest() != 0),
            [way != 1, false, false, false]
        );
    }
}

#[test]
fn a_group_that_has_used_up_its_memory_continues_and_harms_no_other() {
    let all = &mut Cluster::new();
    all.produce(0, 3);
    let settings = Settings::default().with(&[Setting::Group.set("2000").unwrap()]);
    let wide = all.queues[FIRST].create_topic(&NewTopic { settings, ..NewTopic::new("wide", 106) }, 3).unwrap();
    all.deliver_all();
    let (id, batch) = (u128::from_be_bytes(wide.id), Batch::build(&vec![RawRecord::default(); 10_000], None));
    let start =
        |share_group: &str, index| Op::Start(Start { group_id: share_group.into(), starts: [((id, index), 0)].into() });
    let codes = (0..106).map(|partition| {
        all.queues[0].append(&Append { topic: "wide".into(), partition, batch: batch.clone() }, 0).unwrap();
        let ranges = vec![OffsetRange { offsets: 0..10_000, has_records: true }];
        let (acquisitions, rules) = (vec![Acquisition { partition: (id, partition), ranges }], all.rules.clone());
        let rules = Rules { window_max: 10_000, ..rules };
        let code = all.code_in(0, start("g", partition));
        all.apply(0, &Op::Acquire(Acquire { group_id: "g".into(), rules, acquisitions, ..Acquire::default() }));
        code
    });
    assert_eq!(codes.collect::<Vec<_>>()[104..], [ErrorCode::NONE, ErrorCode::POLICY_VIOLATION]);
    assert_eq!((all.poll("a", 9), all.code_in(0, start("other", 0))), (firsts(0..1), ErrorCode::NONE));
}

#[test]
fn settings_and_acknowledgements_are_validated() {
    let reset = |text: &str| {
        let value = GroupSetting::OffsetReset.parse(text).ok()?;
        Some(GroupSettings([(GroupSetting::OffsetReset.name().into(), value)].into()).first_record(100_000_000))
    };
    assert_eq!([reset("earliest"), reset("Earliest")], [Some(OffsetTarget::Earliest), None]);
    assert_eq!(reset("by_duration:P1DT1M0.5S"), Some(OffsetTarget::Time(100_000_000 - 86_460_500)));
    for text in
        ["none", "by_duration:P", "by_duration:PT", "by_duration:P1H", "by_duration:PT-1S", "by_duration:PT1S1M"]
    {
        assert_eq!(reset(text), None, "{text}");
    }
    let parse = |batches: &[(i64, i64, &[i8])]| {
        let batches = batches.iter().map(|&(first_offset, last_offset, types)| AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: types.into(),
        });
        Ack::parse(&batches.collect::<Vec<_>>()).map(|acks| acks.into_iter().map(|it| (it.offsets, it.ack_type)))
    };
    assert!(parse(&[(0, 2, &[3, 3, 0]), (5, 9, &[4])]).unwrap().eq([(0..2, Reject), (2..3, Accept), (5..10, Renew)]));
    for bad in [(3, 2, &[1][..]), (3, 5, &[1, 1]), (3, 3, &[5]), (3, 3, &[]), (1, 3, &[1]), (i64::MIN, i64::MAX, &[1])]
    {
        assert!(parse(&[(0, 1, &[1]), bad]).is_err(), "{bad:?}");
    }
}

/// Runs the cleaner long after the records of partition 0 have expired, and returns its start offset.
fn start_after_cleaning(all: &mut Cluster) -> i64 {
    all.restart(0);
    let mut cleaner = all.queues[0].cleaner("", 1_000_000, 1_000_000);
    while let Some(cleanups) = cleaner.step() {
        assert!(all.queues[0].clean(&cleanups));
    }
    all.queues[0].offsets("t", 0).unwrap().start
}

/// Logs what a poll of partition 0 does after the dead-letter topic has changed.
fn update_hold(all: &mut Cluster) {
    let partitions = all.availability(0, 1, false).outdated_holds;
    assert_eq!(partitions, [(all.topic_id, 0)]);
    let hold = Hold { group_id: "g".into(), partitions, holds_records: all.rules.keeps_dead_letters() };
    assert_eq!(all.code_in(0, Op::Hold(hold)), ErrorCode::NONE);
    assert!(all.availability(0, 1, false).outdated_holds.is_empty());
}

#[test]
fn retention_by_time_waits_for_a_share_group_that_keeps_dead_letters() {
    let mut all = Cluster::new();
    all.set("t", &[(Setting::RetentionMs, "100")]);
    (0..4).for_each(|_| all.produce(0, 1));
    let held_after_ms = |all: &Cluster| all.queues[0].share_backlogs("", 1)[0].partitions[0].held_after_ms;
    assert_eq!(held_after_ms(&all), None);
    update_hold(&mut all);
    assert_eq!(held_after_ms(&all), Some(100));
    assert_eq!(start_after_cleaning(&mut all), 0);

    assert_eq!(all.poll("a", 1), [(0, 1)]);
    all.ack("a", &[(0..1, Accept)]).unwrap();
    assert_eq!(start_after_cleaning(&mut all), 1);

    let starts = [((all.topic_id, 0), 2)].into();
    assert_eq!(all.reset(Reset { starts, ..Reset::default() }), ErrorCode::NONE);
    assert_eq!(start_after_cleaning(&mut all), 2, "a reset keeps the hold");

    all.set("t", &[(Setting::RetentionBytes, "1")]);
    assert_eq!(start_after_cleaning(&mut all), 3, "the size limit does not wait");

    all.rules.dead_letter_topic.clear();
    update_hold(&mut all);
    assert_eq!(start_after_cleaning(&mut all), 4);
}
