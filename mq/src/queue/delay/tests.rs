//! The rules of delay topics one by one, then seeded histories with competing schedulers.

use std::collections::BTreeMap;

use triune_sim::Rng;

use super::*;
use crate::queue::tests::{JUMP, fetch, restart, setup, take};
use crate::{
    Append, BatchError, Compression, DELIVER_AT_HEADER, DeleteRecords, Marker, NewTopic, Plan, RawRecord, Sequence,
    TopicChange, partition_for_key,
};

/// A queue whose delay topic `d` has the target `t`. Both have two partitions.
fn start() -> Queue {
    let (mut queue, _) = setup();
    queue.create_topic(&delay_topic("d", "t", 2), 0).unwrap();
    queue
}

fn delay_topic(name: &str, target: &str, partitions: i32) -> NewTopic {
    let settings = Settings::default().with(&[Setting::DelayTarget.set(target).unwrap()]);
    NewTopic { settings, ..NewTopic::new(name, partitions) }
}

fn delayed(value: impl ToString, due_ms: impl ToString) -> RawRecord {
    let headers = vec![(DELIVER_AT_HEADER.into(), Some(due_ms.to_string().into()))];
    RawRecord { value: Some(value.to_string().into()), headers, ..RawRecord::default() }
}

fn send(queue: &mut Queue, records: &[RawRecord]) -> Result<i64, QueueError> {
    let append = Append { topic: "d".into(), partition: 0, batch: Batch::build(records, None) };
    queue.append(&append, 0).map(|appended| appended.base_offset)
}

fn settle(queue: &mut Queue, now_ms: u64) {
    let mut scheduler = Scheduler::default();
    for _ in 0..10_000 {
        let releases = scheduler.step(queue.due(now_ms));
        queue.release(&releases);
        if !scheduler.is_behind() {
            return;
        }
    }
    panic!("the scheduler does not catch up");
}

fn delivered(queue: &Queue, partition: i32) -> Vec<RawRecord> {
    let mut records = Vec::new();
    loop {
        let fetched = queue.fetch(&fetch(&[(partition, records.len() as i64)], 1 << 20)).finish().remove(0).unwrap();
        if fetched.records.is_empty() {
            return records;
        }
        for batch in fetched.batches() {
            records.extend(Batch::parse(batch.bytes().clone()).unwrap().records().unwrap());
        }
    }
}

fn values_at(queue: &mut Queue, now_ms: u64) -> String {
    settle(queue, now_ms);
    delivered(queue, 0).iter().map(|record| String::from_utf8_lossy(record.value.as_ref().unwrap())).collect()
}

fn waiting_offsets(queue: &Queue, index: i32) -> std::ops::Range<i64> {
    let partition = queue.partitions.get(queue.topics.partition("d", index).unwrap());
    partition.start_offset()..partition.end_offset()
}

#[test]
fn records_on_both_sides_of_the_gap_of_a_restore_move() {
    let mut queue = start();
    send(&mut queue, &[delayed("late", 20)]).unwrap();
    queue.skip_offsets(&|offset| offset + JUMP, 0);
    send(&mut queue, &[delayed("early", 10)]).unwrap();
    restart(&mut queue);
    settle(&mut queue, 20);
    assert_eq!(waiting_offsets(&queue, 0), JUMP + 3..JUMP + 3);
    let moved = (0..2).map(|partition| queue.offsets("t", partition).unwrap().end - (JUMP + 1));
    assert_eq!(moved.sum::<i64>(), 2);
}

#[test]
fn records_move_in_the_order_of_their_times_and_never_early() {
    let queue = &mut start();
    send(queue, &[delayed("c", 30), delayed("a", 10), delayed("d", 30), delayed("b", 20)]).unwrap();
    assert_eq!(values_at(queue, 9), "");
    assert!(!queue.due(9).has_work());
    assert_eq!(values_at(queue, 20), "ab");
    send(queue, &[delayed("x", 5), RawRecord { headers: Vec::new(), ..delayed("y", 0) }, delayed("z", 15)]).unwrap();
    // This leader's clock is behind that of the last one.
    assert_eq!(values_at(queue, 12), "abxy");
    assert_eq!(waiting_offsets(queue, 0), 0..7);
    assert_eq!(values_at(queue, 30), "abxyzcd");
    assert_eq!(waiting_offsets(queue, 0), 7..7);
}

#[test]
fn a_moved_record_keeps_its_content_and_goes_to_the_partition_of_its_key() {
    let queue = &mut start();
    let key = ["a", "b", "c", "d"].into_iter().find(|key| partition_for_key(key.as_bytes(), 2) == 1).unwrap();
    let mut record = RawRecord { key: Some(key.into()), value: None, ..delayed("", 10) };
    record.headers.push(("trace".into(), None));
    let batch = Batch::build(&[record.clone()], None).compress(Compression::Lz4).unwrap();
    queue.append(&Append { topic: "d".into(), partition: 0, batch }, 0).unwrap();
    settle(queue, 11);
    assert_eq!(delivered(queue, 1), [RawRecord { timestamp_ms: 11, ..record }]);
}

#[test]
fn deleted_records_are_not_delivered_even_if_their_release_is_on_its_way() {
    let queue = &mut start();
    send(queue, &[delayed("a", 1), delayed("b", 1)]).unwrap();
    let releases = Scheduler::default().step(queue.due(1));
    queue.delete_records(&DeleteRecords { topic: "d".into(), partition: 0, below: Some(1) }).unwrap();
    queue.release(&releases);
    assert_eq!(values_at(queue, 1), "b");
}

#[test]
fn a_deleted_record_no_longer_holds_the_start_offset() {
    let (queue, mut scheduler) = (&mut start(), Scheduler::default());
    for (due_ms, waiting) in [(1000, 0..1), (1, 2..2)] {
        send(queue, &[delayed("a", due_ms)]).unwrap();
        queue.release(&scheduler.step(queue.due(1)));
        assert_eq!(waiting_offsets(queue, 0), waiting);
        queue.delete_records(&DeleteRecords { topic: "d".into(), partition: 0, below: None }).unwrap();
    }
}

#[test]
fn a_step_moves_one_large_record_and_batches_respect_the_targets_limit() {
    let queue = &mut start();
    let edits = vec![Setting::MaxMessageBytes.set("1200").unwrap()];
    queue.alter_topic(&TopicChange { name: "t".into(), edits, ..TopicChange::default() }).unwrap();
    send(queue, &[delayed("a", 5)]).unwrap();
    settle(queue, 5);
    for (bytes, due_ms) in [(1000, 6), (1000, 1), (300, 1), (1000, 6)] {
        send(queue, &[delayed("x".repeat(bytes), due_ms)]).unwrap();
    }
    let mut scheduler = Scheduler::default();
    while delivered(queue, 0).len() < 5 {
        let releases = scheduler.step(queue.due(6));
        let sizes: Vec<_> = releases.iter().flat_map(|it| &it.batches).map(|it| it.batch.len()).collect();
        assert!(sizes.iter().all(|size| *size <= 1200) && sizes.iter().sum::<usize>() < 2000, "{sizes:?}");
        queue.release(&releases);
    }
}

#[test]
fn records_wait_while_their_target_is_missing_or_a_delay_topic() {
    let queue = &mut start();
    send(queue, &[delayed("a", 1)]).unwrap();
    queue.create_topic(&NewTopic::new("u", 1), 0).unwrap();
    for substitute in [delay_topic("t", "u", 1), NewTopic::new("t", 1)] {
        queue.delete_topic("t").unwrap();
        assert!(!queue.due(1).has_work());
        queue.create_topic(&substitute, 0).unwrap();
        assert_eq!(values_at(queue, 1), if substitute.settings.delay_target().is_some() { "" } else { "a" });
    }
}

#[test]
fn settings_and_records_that_could_not_be_delivered_are_rejected() {
    let queue = &mut start();
    for target in ["missing", "d", "e"] {
        assert_eq!(queue.create_topic(&delay_topic("e", target, 1), 0), Err(QueueError::NoDelayTarget));
    }
    assert_eq!(queue.create_topic(&delay_topic("e", "t", 999), 0), Err(QueueError::TooManyDelayPartitions));
    let mut alter = |name: &str, edit| {
        let change = TopicChange { name: name.into(), edits: vec![edit], ..TopicChange::default() };
        queue.alter_topic(&change).map(|topic| topic.settings.text(Setting::DelayTarget))
    };
    let compact = Setting::CleanupPolicy.set("compact").unwrap();
    assert_eq!(alter("d", Setting::DelayTarget.reset()), Ok("t".into()));
    assert_eq!(alter("t", Setting::DelayTarget.set("d").unwrap()), Err(QueueError::DelayTargetFixed));
    assert_eq!(alter("d", Setting::RetentionMs.set("1").unwrap()), Err(QueueError::DelayWithCleanup));
    assert_eq!(alter("d", compact.clone()), Err(QueueError::DelayWithCleanup));
    alter("t", compact).unwrap();
    assert_eq!(send(queue, &[delayed("keyless", 1)]), Err(QueueError::KeyRequired));
    for text in ["", "soon", "-1", "1.5", "9223372036854775808"] {
        let parsed = Batch::parse(Batch::build(&[delayed("a", text)], None).bytes().clone());
        assert!(matches!(parsed, Err(BatchError::Invalid(_))), "{text}");
    }
}

/// Two schedulers with different clocks work from stale views, and their releases are lost, delayed and duplicated.
#[test]
#[ignore = "slow: .ci/run has it"]
fn each_committed_record_moves_exactly_once_under_faults() {
    for seed in 0..30 {
        let (mut simulation, mut now_ms) = (Simulation::new(seed), 100);
        for _ in 0..400 {
            now_ms += simulation.rng.below(4);
            simulation.step(now_ms);
        }
        simulation.end_transaction(true);
        settle(&mut simulation.queue, 1 << 40);
        let mut last_of_time = BTreeMap::new();
        for (partition, record) in
            (0..2).flat_map(|at| delivered(&simulation.queue, at).into_iter().map(move |it| (at, it)))
        {
            let number: u64 = String::from_utf8_lossy(&record.value.unwrap()).parse().unwrap();
            let due_ms =
                simulation.committed.remove(&number).unwrap_or_else(|| panic!("seed {seed}: {number} is extra"));
            assert!(record.timestamp_ms >= due_ms as i64, "seed {seed}: {number} is early");
            assert!(last_of_time.insert((partition, due_ms), number) < Some(number), "seed {seed}: {number} overtaken");
        }
        assert_eq!(simulation.committed, BTreeMap::new(), "seed {seed}: these are lost");
        assert!((0..2).all(|partition| waiting_offsets(&simulation.queue, partition).is_empty()), "seed {seed}");
    }
}

struct Simulation {
    rng: Rng,
    queue: Queue,
    schedulers: [Scheduler; 2],
    views: Vec<Due>,
    in_flight: Vec<Vec<Release>>,
    /// The due time of each record, by its number.
    committed: BTreeMap<u64, u64>,
    /// The same for the transaction that is open in partition 0.
    uncommitted: BTreeMap<u64, u64>,
    producer_id: i64,
    next_number: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut queue = start();
        Self {
            rng: Rng::new(seed),
            producer_id: queue.init_producer(),
            queue,
            schedulers: Default::default(),
            views: Vec::new(),
            in_flight: Vec::new(),
            committed: BTreeMap::new(),
            uncommitted: BTreeMap::new(),
            next_number: 0,
        }
    }

    fn step(&mut self, now_ms: u64) {
        match self.rng.below(20) {
            0..=5 => self.produce(now_ms),
            6 => {
                let commit = self.rng.coin();
                self.end_transaction(commit);
            }
            7 => restart(&mut self.queue),
            8 => {
                let cleanups = self.queue.cleaner("", now_ms, now_ms).step().unwrap_or_default();
                self.queue.clean(&cleanups);
                let rows = take(&mut self.queue);
                self.queue.store.rows.commit(rows).unwrap();
                self.queue.rows_done(500);
            }
            9 => self.views.push(self.queue.due(now_ms + 40)),
            10 => self.in_flight.extend(self.views.pop().map(|view| self.schedulers[1].step(view))),
            11 => self.rng.pick(&self.in_flight).into_iter().for_each(|releases| self.queue.release(releases)),
            12 => self.in_flight.last().into_iter().for_each(|releases| self.queue.release(releases)),
            fate => {
                let releases = self.schedulers[0].step(self.queue.due(now_ms));
                if fate > 13 {
                    self.queue.release(&releases);
                }
                self.in_flight.push(releases);
            }
        }
    }

    fn produce(&mut self, now_ms: u64) {
        let numbers = self.next_number..self.next_number + 1 + self.rng.below(4);
        self.next_number = numbers.end;
        let times: BTreeMap<_, _> =
            numbers.map(|number| (number, (now_ms - 50 + self.rng.below(300)) / 8 * 8)).collect();
        let records: Vec<_> = times.iter().map(|(number, due_ms)| delayed(number, due_ms)).collect();
        let (partition, batch) = if self.rng.below(4) == 0 {
            let sequence = Sequence { producer_id: self.producer_id, epoch: 0, first: self.uncommitted.len() as i32 };
            self.uncommitted.extend(times);
            (0, Batch::build_transactional(&records, sequence))
        } else {
            self.committed.extend(times);
            let codec = if self.rng.coin() { Compression::None } else { Compression::Snappy };
            (self.rng.below(2) as i32, Batch::build(&records, None).compress(codec).unwrap())
        };
        self.queue.append_admitted(&Append { topic: "d".into(), partition, batch }, now_ms).unwrap();
    }

    fn end_transaction(&mut self, commit: bool) {
        self.queue.write_marker("d", 0, Marker { producer_id: self.producer_id, epoch: 0, commit }, 0);
        self.committed.extend(std::mem::take(&mut self.uncommitted).into_iter().filter(|_| commit));
        self.producer_id = self.queue.init_producer();
    }
}
