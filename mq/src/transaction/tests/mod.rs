//! The rules of transactions, one per test. `seeded.rs` combines them under faults.

mod known_bugs;
mod seeded;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{MemDisk, MemStore, OrderedStore, StoreBatch};
use triune_transport::Nanos;

use super::*;
use crate::wire::{self, ErrorCode, TopicPartitions};
use crate::{
    Append, Batch, Fetch, FetchPartition, NewTopic, Plan, Polls, Queue, QueueError, RawRecord, SegmentStore, Sequence,
    Setting, TopicChange, consumer_group,
};

/// One replica that leads, with a log that commits immediately. It has the topic `t` with two partitions.
struct Broker {
    now: Nanos,
    /// Which protocol its clients use.
    v2: bool,
    store: Arc<dyn OrderedStore>,
    queue: Queue,
    consumer_groups: consumer_group::Coordinator,
    coordinator: Coordinator,
    timers: Timers,
    /// Those of the two coordinators.
    rows: [BTreeMap<Bytes, Option<Bytes>>; 2],
}

impl Broker {
    fn new(v2: bool) -> Self {
        let store = Arc::new(SegmentStore::open(MemStore::new(), Arc::new(MemDisk::new()), "mq").unwrap());
        let (queue, (consumer_groups, coordinator, rows)) = (Queue::load(store.clone()).unwrap(), Default::default());
        let timers = Timers::new(Nanos::ZERO, &coordinator);
        let mut broker = Self { now: Nanos::ZERO, v2, store, queue, consumer_groups, coordinator, timers, rows };
        broker.create("t", 2);
        broker
    }

    fn create(&mut self, name: &str, partitions: i32) {
        self.queue.create_topic(&NewTopic::new(name, partitions), 0).unwrap();
    }

    fn apply(&mut self, op: &Op) -> Result<Producer, ErrorCode> {
        let all = &mut LocalState {
            queue: &mut self.queue,
            consumer_groups: &mut self.consumer_groups,
            stamp_ms: self.now.as_millis(),
        };
        let reply = self.coordinator.apply(all, &Op::from_bytes(op.to_bytes()).unwrap());
        self.timers.follow(self.now, &self.coordinator, &op.transactional_id);
        match reply {
            TransactionReply::Producer(producer) => Ok(producer),
            TransactionReply::Partitions(topics) => {
                topics[0].partitions[0].error_code.into_result().map(|()| op.producer)
            }
            TransactionReply::Failed(code) => Err(code),
            other => panic!("{other:?}"),
        }
    }

    fn act(&mut self, id: &str, producer: Producer, action: Action) -> Result<Producer, ErrorCode> {
        self.apply(&Op { transactional_id: id.into(), producer, v2: self.v2, action })
    }

    fn init(&mut self, id: &str) -> Producer {
        self.act(id, Producer::default(), INIT).unwrap()
    }

    fn send(&mut self, id: &str, append: &Append) -> Result<i64, QueueError> {
        let all = &mut LocalState {
            queue: &mut self.queue,
            consumer_groups: &mut self.consumer_groups,
            stamp_ms: self.now.as_millis(),
        };
        let appended = self.coordinator.append(all, &Sender { transactional_id: id.into(), v2: self.v2 }, append);
        self.timers.follow(self.now, &self.coordinator, id);
        Ok(appended?.base_offset)
    }

    fn proposals_after(&mut self, ms: u64) -> Vec<Op> {
        self.now = self.now.after(Nanos::from_millis(ms));
        let mut ops = Vec::new();
        self.timers.tick(self.now, |op| ops.push(op));
        ops
    }

    /// Reads as a `read_committed` consumer, from `offset` to the last stable offset.
    fn consume(&self, partition: i32, offset: &mut i64, bytes_max: usize) -> Vec<i64> {
        let mut values = Vec::new();
        loop {
            let fetched = self.queue.fetch(&fetch(partition, *offset, bytes_max)).finish().remove(0).unwrap();
            let Some(last) = fetched.batches().last() else {
                assert_eq!(*offset, fetched.last_stable_offset);
                return values;
            };
            *offset = last.end_offset();
            let mut filter =
                crate::CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)));
            let records =
                fetched.batches().filter(|batch| filter.accepts(batch)).flat_map(|batch| batch.records().unwrap());
            values.extend(records.map(|record| record.timestamp_ms));
        }
    }

    fn committed(&self) -> Vec<i64> {
        self.consume(0, &mut 0, 1 << 20)
    }

    fn offset(&self, group_id: &str, require_stable: bool) -> Result<i64, ErrorCode> {
        let topics =
            Some(vec![wire::OffsetFetchRequestTopic { topic_id: 0, name: "t".into(), partition_indexes: vec![0] }]);
        let query = consumer_group::Query::Offsets(wire::OffsetFetchRequest {
            groups: Vec::new(),
            group_id: group_id.into(),
            topics,
            require_stable,
        });
        let consumer_group::ConsumerGroupReply::Offsets(topics) = self.consumer_groups.read(query) else {
            panic!("no offsets")
        };
        topics[0].partitions[0].error_code.into_result().map(|()| topics[0].partitions[0].committed_offset)
    }

    fn clean(&mut self, settings: &[(Setting, &str)]) {
        let edits = settings.iter().map(|(setting, text)| setting.set(text).unwrap()).collect();
        self.queue.alter_topic(&TopicChange { name: "t".into(), edits, ..TopicChange::default() }).unwrap();
        self.fail_over();
        let mut cleaner = self.queue.cleaner("", 1_000_000, 1_000_000);
        while let Some(cleanups) = cleaner.step() {
            assert!(self.queue.clean(&cleanups));
        }
        self.fail_over();
    }

    /// Replaces all state with what its rows hold.
    fn fail_over(&mut self) {
        let mut batch = StoreBatch::default();
        self.queue.take_rows(&mut batch);
        self.store.commit(batch).unwrap();
        self.queue = Queue::load(Arc::clone(&self.store)).unwrap();
        self.rows[0].extend(self.consumer_groups.take_rows());
        self.rows[1].extend(self.coordinator.take_rows());
        let (mut consumer_groups, mut coordinator) = (consumer_group::Coordinator::default(), Coordinator::default());
        let rows = |table: usize| self.rows[table].iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        rows(0).for_each(|(key, value)| consumer_groups.load_row(key, value).unwrap());
        rows(1).for_each(|(key, value)| coordinator.load_row(key, value).unwrap());
        assert_eq!((&consumer_groups, &coordinator), (&self.consumer_groups, &self.coordinator));
        self.timers = Timers::new(self.now, &coordinator);
    }
}

const TIMEOUT_MS: u64 = 5_000;
const COMPACT: [(Setting, &str); 3] =
    [(Setting::CleanupPolicy, "compact"), (Setting::SegmentBytes, "1"), (Setting::MinCleanableDirtyRatio, "0")];
const INIT: Action = Action::Init { timeout_ms: TIMEOUT_MS as i32 };
const COMMIT: Action = Action::End { commit: true };
const ABORT: Action = Action::End { commit: false };
const OUTSIDE: QueueError = QueueError::Transaction(ErrorCode::INVALID_TXN_STATE);

/// One record for partition 0. Its timestamp serves as its value, and the last three digits of that as its key.
fn record(producer: Producer, first: i32, value: i64) -> Append {
    let sequence = Sequence { producer_id: producer.id, epoch: producer.epoch, first };
    let key = Some(Bytes::from((value % 1_000).to_string()));
    let batch = Batch::build_transactional(
        &[RawRecord { timestamp_ms: value, key, value: Some(Bytes::new()), ..RawRecord::default() }],
        sequence,
    );
    Append { topic: "t".into(), partition: 0, batch }
}

fn add(topic: &str, partitions: impl IntoIterator<Item = i32>) -> Action {
    Action::AddPartitions(vec![TopicPartitions { name: topic.into(), partitions: partitions.into_iter().collect() }])
}

fn offsets(group_id: &str, committed_offset: i64) -> wire::OffsetCommitRequest {
    let partitions = vec![wire::OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let topics = vec![wire::OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions }];
    wire::OffsetCommitRequest { group_id: group_id.into(), topics, ..Default::default() }
}

fn fetch(partition: i32, offset: i64, bytes_max: usize) -> Fetch {
    let partitions = vec![FetchPartition { topic: "t".into(), partition, offset, bytes_max }];
    Fetch { partitions, bytes_min: 1, bytes_max, wait: Nanos(100), read_committed: true }
}

#[test]
fn a_batch_outside_its_transaction_is_rejected() {
    let mut broker = Broker::new(false);
    let (a, _) = (broker.init("a"), broker.init("b"));
    assert_eq!(broker.act("a", a, add("t", [0, 2])), Err(ErrorCode::OPERATION_NOT_ATTEMPTED));
    assert_eq!(broker.send("a", &record(a, 0, 1)), Err(OUTSIDE));
    broker.act("a", a, add("t", [0])).unwrap();
    assert_eq!(broker.queue.append(&record(a, 0, 1), 0), Err(OUTSIDE));
    assert_eq!(
        broker.send("b", &record(a, 0, 1)),
        Err(QueueError::Transaction(ErrorCode::INVALID_PRODUCER_ID_MAPPING))
    );
    assert_eq!(broker.send("a", &record(a, 0, 1)), Ok(0));
    let plain = Batch::build(&[RawRecord::default()], Some(Sequence { producer_id: a.id, epoch: a.epoch, first: 1 }));
    assert_eq!(broker.send("a", &Append { batch: plain, ..record(a, 1, 2) }), Err(OUTSIDE));
    broker.act("a", a, COMMIT).unwrap();
    assert_eq!((broker.send("a", &record(a, 1, 2)), broker.committed()), (Err(OUTSIDE), vec![1]));
}

#[test]
fn a_long_poll_waits_for_the_end_of_the_oldest_transaction() {
    let (mut broker, mut polls, mut woken) = (Broker::new(true), Polls::default(), false);
    let (a, b) = (broker.init("a"), broker.init("b"));
    broker.send("a", &record(a, 0, 1)).unwrap();
    assert_eq!(polls.fetch(&broker.queue, Nanos::ZERO, (), fetch(0, 0, 1000)), None);
    broker.send("b", &record(b, 0, 2)).unwrap();
    for (id, producer, end, expected) in [("b", b, COMMIT, (false, vec![])), ("a", a, ABORT, (true, vec![2]))] {
        broker.act(id, producer, end).unwrap();
        polls.wake(&mut broker.queue, Nanos::ZERO, |(), _| woken = true);
        assert_eq!((woken, broker.committed()), expected);
    }
}

#[test]
fn a_new_producer_aborts_and_fences_the_old_one() {
    let mut broker = Broker::new(true);
    let old = broker.init("a");
    broker.send("a", &record(old, 0, 1)).unwrap();
    let new = broker.init("a");
    assert_eq!(broker.send("a", &record(old, 1, 2)), Err(QueueError::StaleProducerEpoch));
    for action in [COMMIT, ABORT, INIT, add("t", [0]), Action::CommitOffsets(offsets("g", 1))] {
        assert_eq!(broker.act("a", old, action), Err(ErrorCode::PRODUCER_FENCED));
    }
    broker.send("a", &record(new, 0, 3)).unwrap();
    broker.act("a", new, COMMIT).unwrap();
    assert_eq!(broker.committed(), [3]);
}

#[test]
fn a_timeout_aborts_only_the_transaction_that_it_was_started_for() {
    let mut broker = Broker::new(false);
    let a = broker.init("a");
    broker.act("a", a, add("t", [0])).unwrap();
    let overtaken = broker.proposals_after(TIMEOUT_MS).remove(0);
    broker.act("a", a, COMMIT).and_then(|a| broker.act("a", a, add("t", [0]))).unwrap();
    broker.apply(&overtaken).unwrap_err();
    assert_eq!(broker.proposals_after(TIMEOUT_MS - 1), []);
    let expire = broker.proposals_after(1).remove(0);
    broker.apply(&expire).unwrap();
    assert_eq!((broker.act("a", a, COMMIT), broker.timers.next_tick()), (Err(ErrorCode::PRODUCER_FENCED), None));
}

#[test]
fn a_stall_of_the_leader_does_not_count_against_a_transaction() {
    let mut broker = Broker::new(false);
    let a = broker.init("a");
    broker.act("a", a, add("t", [0])).unwrap();
    broker.timers.extend(Nanos::from_secs(3_600));
    assert_eq!(broker.proposals_after(3_600_000 + TIMEOUT_MS - 1), []);
    assert_eq!(broker.proposals_after(1).len(), 1);
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn the_last_epoch_ends_with_a_new_producer_id() {
    let mut broker = Broker::new(true);
    let first = broker.init("a");
    let last = (1..i16::MAX).fold(first, |producer, _| broker.act("a", producer, ABORT).unwrap());
    broker.send("a", &record(last, 0, 1)).unwrap();
    let next = Ok(Producer { id: first.id + 1, epoch: 0 });
    assert_eq!([COMMIT, COMMIT].map(|commit| broker.act("a", last, commit)), [next; 2]);
    assert_eq!(broker.committed(), [1]);
}

#[test]
fn the_offset_that_was_sent_last_wins_and_a_former_member_sends_none() {
    let mut broker = Broker::new(true);
    let [a, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(id, offset)| {
        let producer = broker.init(id);
        broker.act(id, producer, Action::CommitOffsets(offsets("g", offset))).unwrap()
    });
    let stale = wire::OffsetCommitRequest { generation_id: 1, member_id: "gone".into(), ..offsets("g", 9) };
    assert_eq!(broker.act("a", a, Action::CommitOffsets(stale)), Err(ErrorCode::UNKNOWN_MEMBER_ID));
    broker.act("b", b, COMMIT).and_then(|_| broker.act("a", a, COMMIT)).unwrap();
    assert_eq!([false, true].map(|stable| broker.offset("g", stable)), [Ok(2), Err(ErrorCode::UNSTABLE_OFFSET_COMMIT)]);
    broker.act("c", c, ABORT).unwrap();
    assert_eq!(broker.offset("g", true), Ok(2));
}

#[test]
fn a_topic_that_is_created_again_inherits_nothing_from_a_transaction() {
    let mut broker = Broker::new(true);
    let a = broker.init("a");
    broker.send("a", &record(a, 0, 1)).unwrap();
    broker.act("a", a, Action::CommitOffsets(offsets("g", 1))).unwrap();
    broker.queue.delete_topic("t").unwrap();
    broker.consumer_groups.topic_deleted("t");
    broker.create("t", 1);
    broker.fail_over();
    broker.act("a", a, COMMIT).unwrap();
    assert_eq!((broker.committed(), broker.offset("g", true)), (vec![], Ok(-1)));
}

#[test]
fn transactions_and_ids_have_limits() {
    let mut broker = Broker::new(false);
    let (busy, _) = (broker.init("busy"), broker.init("idle"));
    broker.create("wide", 10_000);
    broker.act("busy", busy, add("wide", 0..10_000)).unwrap();
    assert_eq!(broker.act("busy", busy, add("t", [0])), Err(ErrorCode::POLICY_VIOLATION));
    assert_eq!(broker.act(&"n".repeat(1025), Producer::default(), INIT), Err(ErrorCode::INVALID_REQUEST));
    broker.proposals_after(coordinator::IDLE_MS_MAX);
    broker.init("new");
    broker.fail_over();
    assert!(broker.coordinator.by_id.keys().eq(["busy", "new"]));
}

#[test]
fn an_idle_id_is_kept_for_7_days() {
    for (idle_ms, is_kept) in [(7 * 24 * 3_600_000 - 1, true), (7 * 24 * 3_600_000, false)] {
        let mut broker = Broker::new(false);
        broker.init("idle");
        broker.proposals_after(idle_ms);
        broker.init("new");
        assert_eq!(broker.coordinator.by_id.contains_key("idle"), is_kept);
    }
}

#[test]
fn at_a_shared_limit_the_largest_family_waits_and_no_id_is_forgotten() {
    let (mut broker, at_capacity) = (Broker::new(true), Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS));
    broker.coordinator.limits = crate::SharedLimits { transactional_ids: 100, participants: 100, ..Default::default() };
    let idle = broker.init("idle");
    broker.proposals_after(3_600_000);
    let sinks: Vec<_> = (0..100).map(|n| broker.act(&format!("sink-{n}"), Producer::default(), INIT)).collect();
    assert!(sinks[89].is_ok() && sinks[90..].iter().all(|result| *result == at_capacity));

    broker.create("wide", 100);
    let [large, waiting] = [sinks[0].unwrap(), sinks[1].unwrap()];
    broker.act("sink-0", large, add("wide", 0..91)).unwrap();
    assert_eq!(broker.act("sink-1", waiting, add("t", [0])), at_capacity);
    assert_eq!(broker.send("sink-1", &record(waiting, 0, 1)), Err(QueueError::TooManyParticipants));
    for (id, producer) in [("idle", idle), ("new", broker.init("new"))] {
        broker.send(id, &record(producer, 0, 1)).unwrap();
    }
    broker.act("sink-0", large, COMMIT).unwrap();
    broker.send("sink-1", &record(waiting, 0, 1)).unwrap();
}

#[test]
fn the_state_of_an_open_transaction_is_not_evicted() {
    let mut broker = Broker::new(true);
    broker.queue.set_limits(crate::SharedLimits { producer_states: 1, ..Default::default() });
    let [late, open] = ["late", "open"].map(|id| broker.init(id));
    let stored = broker.send("open", &record(open, 0, 1));
    for id in ["a", "b", "c"] {
        let other = broker.init(id);
        broker.send(id, &record(other, 0, 1)).unwrap();
        broker.act(id, other, COMMIT).unwrap();
    }
    assert_eq!(broker.queue.stats().producers, 2);
    assert_eq!(broker.send("open", &record(open, 0, 1)), stored, "a duplicate");
    // The queue cannot know whether this producer had state, but its transaction must begin at 0.
    assert_eq!(broker.send("late", &record(late, 1, 1)), Err(QueueError::SequenceGap), "not overtaken");
    broker.act("open", open, COMMIT).unwrap();
    assert_eq!(broker.queue.stats().producers, 1);
}

#[test]
fn long_ids_count_more() {
    let mut broker = Broker::new(true);
    broker.coordinator.limits = crate::SharedLimits { transactional_ids: 10, participants: 100, ..Default::default() };
    let long = "n".repeat(640);
    assert_eq!(broker.act(&long, Producer::default(), INIT), Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS));
}

#[test]
fn cleanup_respects_aborted_and_open_transactions() {
    let mut broker = Broker::new(true);
    let mut a = broker.init("a");
    for (value, end) in [(1_007, COMMIT), (2_007, COMMIT), (3_007, ABORT), (8, COMMIT)] {
        broker.send("a", &record(a, 0, value)).unwrap();
        a = broker.act("a", a, end).unwrap();
    }
    broker.send("a", &record(a, 0, 4_007)).unwrap();
    broker.clean(&COMPACT);
    assert_eq!(broker.committed(), [2_007, 8]);
    broker.clean(&[(Setting::CleanupPolicy, "delete"), (Setting::RetentionMs, "1")]);
    broker.act("a", a, COMMIT).unwrap();
    assert_eq!(broker.consume(0, &mut 8, 1), [4_007]);
    let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
    broker
        .store
        .view()
        .unwrap()
        .scan_keys(crate::tables::ABORTED_TRANSACTIONS, all, &mut |_| panic!("a row is left"))
        .unwrap();
}

#[test]
fn a_producer_can_cancel_what_never_began_or_has_timed_out_unless_it_is_fenced() {
    let mut broker = Broker::new(false);
    let a = broker.init("a");
    assert_eq!([ABORT, Action::Cancel].map(|end| broker.act("a", a, end)), [Err(ErrorCode::INVALID_TXN_STATE), Ok(a)]);
    for (first, end) in [(0, COMMIT), (1, Action::Cancel)] {
        broker.act("a", a, add("t", [0])).unwrap();
        broker.send("a", &record(a, first, first.into())).unwrap();
        assert_eq!([end, Action::Cancel].map(|end| broker.act("a", a, end)), [Ok(a); 2]);
    }
    assert_eq!(broker.committed(), [0]);

    broker.act("a", a, add("t", [0])).unwrap();
    let expire = broker.proposals_after(TIMEOUT_MS).remove(0);
    broker.apply(&expire).unwrap();
    broker.act("a", a, Action::Cancel).unwrap();
    assert_eq!(broker.act("a", a, add("t", [0])), Err(ErrorCode::PRODUCER_FENCED));
    let next = broker.act("a", a, INIT).unwrap();
    broker.init("a");
    assert_eq!(broker.act("a", next, Action::Cancel), Err(ErrorCode::PRODUCER_FENCED));
}
