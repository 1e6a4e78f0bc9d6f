//! Transactions on four groups whose messages move only when a test says so: single rules, then seeded histories.

use std::sync::Arc;

use triune_sim::Rng;
use triune_storage::{MemStore, StoreBatch};

use super::*;
use crate::queue::groups::tests::{FIRST, index_of, number};
use crate::transaction::LocalState;
use crate::wire::{JoinGroupRequest, JoinGroupRequestProtocol, OffsetFetchRequest};
use crate::{Batch, Delivery, Fetch, FetchPartition, Plan, SharedLimits, TopicChange};

const COMMIT_MS: u64 = 1_800_000_000_000;

struct Cluster {
    queues: [Queue; 4],
    consumer_groups: [Coordinator; 4],
}

impl Cluster {
    /// Partition n of the topic `t` is in data group n. The topic `u` is in group 0.
    fn new() -> Self {
        let queues = [(); 4].map(|()| Queue::load(Arc::new(MemStore::new())).unwrap());
        let mut cluster = Self { queues, consumer_groups: Default::default() };
        cluster.queues[FIRST].create_topic(&NewTopic::new("u", 3), 0).unwrap();
        cluster.queues[FIRST].grow_to(3, 0);
        cluster.queues[FIRST].create_topic(&NewTopic::new("t", 3), 0).unwrap();
        cluster.settle();
        cluster
    }

    fn run(&mut self, txn: &Txn) -> Result<Decided, TxnError> {
        self.queues[FIRST].check_txn(&self.consumer_groups[FIRST], txn, true, 1)?;
        Ok(self.queues[FIRST].execute_txn(&mut self.consumer_groups[FIRST], txn, true, 1, 0))
    }

    fn commit(&mut self, steps: impl IntoIterator<Item = Step>) -> Result<Decided, TxnError> {
        self.run(&txn(steps))
    }

    /// Commits a record for each timestamp to one partition at [`COMMIT_MS`], and delivers them.
    fn commit_with_times(&mut self, topic: &str, partition: i32, times: &[Option<u64>]) {
        let step = |&timestamp_ms: &Option<u64>| {
            Step::Publish(Publish { partition: Some(partition), timestamp_ms, ..Publish::new(topic, "v") })
        };
        let txn = txn(times.iter().map(step));
        self.queues[FIRST].check_txn(&self.consumer_groups[FIRST], &txn, true, COMMIT_MS).unwrap();
        self.queues[FIRST].execute_txn(&mut self.consumer_groups[FIRST], &txn, true, COMMIT_MS, 0);
        self.settle();
    }

    fn times(&self, topic: &str, partition: i32) -> Vec<u64> {
        self.records(topic, partition).iter().map(|record| record.timestamp_ms.cast_unsigned()).collect()
    }

    fn set(&mut self, topic: &str, setting: Setting, value: &str) {
        let edits = vec![setting.set(value).unwrap()];
        self.queues[FIRST].alter_topic(&TopicChange { name: topic.into(), edits, ..TopicChange::default() }).unwrap();
        self.settle();
    }

    fn delivery(&self, to: usize) -> Option<Delivery> {
        self.queues[FIRST].delivery_for(number(to), |it| self.queues[to].received(it))
    }

    fn receive(&mut self, to: usize, delivery: &Delivery) {
        let all = &mut LocalState {
            queue: &mut self.queues[to],
            consumer_groups: &mut self.consumer_groups[to],
            stamp_ms: 2,
        };
        for topic in Delivery::from_bytes(delivery.to_bytes()).unwrap().apply(all, &mut Default::default()) {
            self.consumer_groups[to].topic_deleted(&topic.name);
        }
    }

    fn trim(&mut self) {
        let receipts = self.queues[FIRST].receipts(|to, it| self.queues[index_of(to)].received(it));
        self.queues[FIRST].trim(&receipts);
    }

    fn settle(&mut self) {
        for to in 0..FIRST {
            while let Some(delivery) = self.delivery(to) {
                self.receive(to, &delivery);
            }
        }
        self.trim();
    }

    fn delete_topic(&mut self, name: &str) {
        if self.queues[FIRST].delete_topic(name).is_ok() {
            self.consumer_groups[FIRST].topic_deleted(name);
        }
    }

    fn restart(&mut self, group: usize) {
        let (queue, mut rows) = (&mut self.queues[group], StoreBatch::default());
        queue.take_rows(&mut rows);
        queue.store.rows.commit(rows).unwrap();
        *queue = Queue::load(queue.store.rows.clone()).unwrap();
    }

    /// Returns `None` while a subtransaction is in flight.
    fn offsets(&self, mut decided: Decided) -> Option<Vec<Option<i64>>> {
        while let Some((group, position)) = decided.awaited() {
            decided.arrived(&self.queues[index_of(group)].arrival(position)?);
        }
        Some(decided.records.iter().map(|record| record.offset).collect())
    }

    fn batches(&self, topic: &str, partition: i32) -> Vec<Batch> {
        let Some(group) = self.queues[FIRST].group_of(topic, partition) else { return Vec::new() };
        let mut batches: Vec<Batch> = Vec::new();
        loop {
            let offset = batches.last().map_or(0, Batch::end_offset);
            let partitions = vec![FetchPartition { topic: topic.into(), partition, offset, bytes_max: usize::MAX }];
            let fetch = Fetch { partitions, bytes_max: usize::MAX, ..Fetch::default() };
            let fetched = self.queues[index_of(group)].fetch(&fetch).finish().remove(0).unwrap();
            if offset == fetched.high_watermark {
                return batches;
            }
            batches.extend(fetched.batches());
        }
    }

    fn records(&self, topic: &str, partition: i32) -> Vec<RawRecord> {
        self.batches(topic, partition).iter().flat_map(|batch| batch.records().unwrap()).collect()
    }

    /// Lists a consumer group's offsets by topic and partition.
    fn committed(&self, consumer_group: &str) -> BTreeMap<(String, i32), i64> {
        let request = OffsetFetchRequest { group_id: consumer_group.into(), topics: None, ..Default::default() };
        let reply = self.consumer_groups[FIRST].read(consumer_group::Query::Offsets(request));
        let consumer_group::ConsumerGroupReply::Offsets(topics) = reply else { panic!("{reply:?}") };
        let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |one| (&topic.name, one)));
        all.map(|(name, one)| ((name.clone(), one.partition_index), one.committed_offset)).collect()
    }
}

fn txn(steps: impl IntoIterator<Item = Step>) -> Txn {
    Txn { success: steps.into_iter().collect(), partitions_default: 3, ..Txn::default() }
}

fn record(topic: &str, partition: i32) -> Step {
    Publish { partition: Some(partition), ..Publish::new(topic, "v") }.into()
}

fn offset(consumer_group: &str, partition: i32, offset: i64) -> Step {
    CommitOffset { consumer_group: consumer_group.into(), topic: "t".into(), partition, offset }.into()
}

#[test]
fn headers_and_tombstones_reach_every_group() {
    let mut c = Cluster::new();
    let headers = vec![("type".into(), Some("Deleted".into())), ("type".into(), None)];
    let tombstone = Publish { key: Some("k".into()), value: None, headers, ..Publish::new("t", "") };
    let decided = c.commit((0..3).map(|index| Publish { partition: Some(index), ..tombstone.clone() }.into())).unwrap();
    assert_eq!(c.offsets(decided.clone()), None);
    c.settle();
    assert_eq!(c.offsets(decided.clone()), Some(vec![Some(0); 3]));
    assert!((0..3).all(|index| c.records("t", index) == [tombstone.record(1)]));
    c.restart(1);
    assert_eq!(c.offsets(decided), Some(vec![Some(0), None, Some(0)]), "a loaded replica does not guess");
}

#[test]
fn records_share_a_batch_as_far_as_the_topic_allows() {
    let mut c = Cluster::new();
    let edits = vec![Setting::MaxMessageBytes.set("10000").unwrap()];
    c.queues[FIRST].alter_topic(&TopicChange { name: "t".into(), edits, ..TopicChange::default() }).unwrap();
    let decided = c.commit((0..6_000).map(|n| record("t", n % 2))).unwrap();
    c.settle();
    assert!(c.offsets(decided).unwrap().into_iter().eq((0..6_000).map(|n| Some(n / 2))));
    for batches in [0, 1].map(|index| c.batches("t", index)) {
        assert!(batches.len() < 8, "{} batches", batches.len());
        assert!(batches.iter().all(|it| it.bytes().len() <= 10_000 && Batch::parse(it.bytes().clone()).is_ok()));
    }
}

#[test]
fn each_record_keeps_a_past_timestamp_and_otherwise_gets_the_time_of_the_commit() {
    let mut c = Cluster::new();
    for (topic, partition) in [("u", 0), ("t", 1), ("t", 2)] {
        c.set(topic, Setting::TimestampBeforeMaxMs, "1000");
        c.commit_with_times(topic, partition, &[Some(500), None, Some(0), Some(COMMIT_MS + 1), Some(u64::MAX)]);
        assert_eq!(c.times(topic, partition), [500, COMMIT_MS, 0, COMMIT_MS, COMMIT_MS]);
    }
}

#[test]
fn log_append_time_replaces_the_timestamps_of_a_transaction() {
    let mut c = Cluster::new();
    c.set("u", Setting::TimestampType, "LogAppendTime");
    c.commit_with_times("u", 0, &[Some(500), Some(600)]);
    assert_eq!(c.times("u", 0), [COMMIT_MS; 2]);
}

#[test]
fn a_batch_with_distant_timestamps_stays_within_the_limit_of_its_topic() {
    let mut c = Cluster::new();
    c.set("u", Setting::MaxMessageBytes, "10000");
    // Each record after the first has a timestamp delta of six bytes.
    let times = Vec::from_iter((0..2_000).map(|n| (n == 0).then_some(0)));
    c.commit_with_times("u", 0, &times);
    assert!(c.batches("u", 0).iter().all(|it| it.bytes().len() <= 10_000 && Batch::parse(it.bytes().clone()).is_ok()));
}

#[test]
fn an_offset_is_committed_while_its_group_has_members() {
    let mut c = Cluster::new();
    let name = "g".to_owned();
    let request = JoinGroupRequest {
        group_id: name.clone(),
        session_timeout_ms: 10_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
        ..Default::default()
    };
    let consumer_groups = &mut c.consumer_groups[FIRST];
    let join = consumer_group::Op::Join(consumer_group::Join { request, ..Default::default() });
    consumer_groups.apply(consumer_group::Entry { stamp_ms: 0, unique: 0, topic: &|_| None }, &join);
    let members = |consumer_groups: &Coordinator| consumer_groups.read(consumer_group::Query::Describe(name.clone()));
    let before = members(consumer_groups);
    assert!(
        matches!(&before, consumer_group::ConsumerGroupReply::Described(consumer_group) if consumer_group.members.len() == 1),
        "{before:?}"
    );
    [9, 4].into_iter().for_each(|to| _ = c.commit([offset(&name, 2, to)]).unwrap());
    c.settle();
    assert_eq!(c.committed(&name), [(("t".into(), 2), 4)].into());
    assert_eq!(members(&c.consumer_groups[FIRST]), before);
}

#[test]
fn a_rejection_names_what_can_never_work() {
    let mut c = Cluster::new();
    let missing = c.run(&Txn { requires_topics: true, ..txn([record("t", 1), record("typo", 0)]) });
    assert_eq!(missing, Err(TxnError::NoTopic { topic: "typo".into() }));
    let failed = |error| Err(TxnError::Commit { consumer_group: "g".into(), topic: "t".into(), error });
    assert_eq!(c.commit([offset("g", 3, 0)]), failed(QueueError::UnknownTopicOrPartition));
    assert_eq!(c.commit([offset("g", 0, -1)]), failed(QueueError::OffsetOutOfRange));
    assert_eq!(c.commit([offset("", 0, 0)]), Err(TxnError::InvalidConsumerGroup));
}

#[test]
fn a_full_outbox_rejects_only_what_it_would_have_to_carry() {
    let mut c = Cluster::new();
    assert_eq!((0..1_000).find_map(|_| c.commit([record("t", 1)]).err()), Some(TxnError::OutboxFull));
    for step in [record("new", 0), Publish::new("t", "v").into()] {
        assert_eq!(c.commit([step]), Err(TxnError::OutboxFull));
    }
    c.commit([record("u", 0), offset("g", 1, 0)]).unwrap();
    c.settle();
    c.commit([record("t", 1)]).unwrap();
}

#[test]
fn a_backup_holds_back_offsets_but_not_records() {
    let mut c = Cluster::new();
    c.queues[FIRST].freeze(1, 10, 0);
    assert_eq!(c.commit([offset("g", 0, 0)]), Err(TxnError::Paused));
    c.commit([record("u", 0), record("t", 1)]).unwrap();
}

#[test]
fn steps_for_a_deleted_topic_do_not_reach_its_successor() {
    let mut c = Cluster::new();
    let decided = c.commit([record("t", 1), offset("g", 0, 7)]).unwrap();
    c.delete_topic("t");
    assert_eq!(c.commit([record("t", 1)]), Err(TxnError::Paused));
    c.queues[FIRST].create_topic(&NewTopic::new("t", 3), 0).unwrap();
    c.settle();
    assert_eq!((c.offsets(decided), c.records("t", 1), c.committed("g")), (Some(vec![None]), vec![], [].into()));
}

#[test]
fn at_the_limit_only_existing_offsets_can_be_committed() {
    let mut c = Cluster::new();
    c.commit([offset("g", 0, 1)]).unwrap();
    let rows = &mut c.consumer_groups[FIRST].rows;
    rows.limits = SharedLimits { offset_bytes: rows.offsets.total(), ..Default::default() };
    assert_eq!(c.commit([offset("g", 1, 1)]), Err(TxnError::TooManyOffsets { consumer_group: "g".into() }));
    c.commit([offset("g", 0, 2)]).unwrap();
    assert_eq!(Vec::from_iter(c.committed("g").into_values()), [2]);
}

/// Deliveries are late, lost and repeated, groups restart, and topics are deleted and recreated.
#[test]
fn every_step_takes_effect_once_and_in_order() {
    for seed in 0..20 {
        let (mut c, mut rng) = (Cluster::new(), Rng::new(seed));
        let names = ["a", "b", "c"].map(String::from);
        let mut values = BTreeMap::<(String, i32), Vec<Bytes>>::new();
        let mut offsets = BTreeMap::<&String, BTreeMap<(String, i32), i64>>::new();
        let (mut deliveries, mut replies) = (Vec::new(), Vec::new());
        for now in 0..200 {
            let to = rng.below(3) as usize;
            let topic = ["t", "u"][rng.below(2) as usize];
            match rng.below(40) {
                0..16 => {
                    let mut steps: Vec<Step> = Vec::new();
                    for n in 0..rng.below(6) {
                        let key = rng.coin().then(|| rng.below(4).to_string().into());
                        steps.push(Publish { key, ..Publish::new(topic, format!("{now}.{n}")) }.into());
                    }
                    let (consumer_group, partition) = (rng.pick(&names).unwrap(), rng.below(3) as i32);
                    steps.push(
                        CommitOffset {
                            consumer_group: consumer_group.clone(),
                            topic: topic.into(),
                            partition,
                            offset: now,
                        }
                        .into(),
                    );
                    let Ok(decided) = c.commit(steps) else { continue };
                    offsets.entry(consumer_group).or_default().insert((topic.into(), partition), now);
                    let mut expected = Vec::new();
                    for (n, record) in decided.records.iter().enumerate() {
                        let values = values.entry((topic.into(), record.partition)).or_default();
                        expected.push(values.len() as i64);
                        values.push(format!("{now}.{n}").into());
                    }
                    replies.push((decided, expected));
                }
                16..24 => deliveries.extend(c.delivery(to).map(|delivery| (to, delivery))),
                24..36 => {
                    let late = deliveries.iter().rev().take(4).nth(rng.below(4) as usize);
                    late.into_iter().for_each(|(to, delivery)| c.receive(*to, delivery));
                }
                36 | 37 => c.trim(),
                38 => c.restart(rng.below(4) as usize),
                _ => {
                    c.delete_topic(topic);
                    values.retain(|(name, _), _| name != topic);
                    offsets.values_mut().for_each(|all| all.retain(|(name, _), _| name != topic));
                }
            }
        }
        c.settle();
        for at in ["t", "u"].into_iter().flat_map(|topic| (0..3).map(move |index| (topic.to_owned(), index))) {
            let stored = Vec::from_iter(c.records(&at.0, at.1).into_iter().filter_map(|record| record.value));
            assert_eq!(stored, values.remove(&at).unwrap_or_default(), "seed {seed}: {at:?}");
        }
        for name in &names {
            assert_eq!(c.committed(name), offsets.remove(name).unwrap_or_default(), "seed {seed}: {name}");
        }
        for (decided, expected) in replies {
            let told = c.offsets(decided).unwrap();
            assert!(told.iter().zip(expected).all(|(told, at)| told.is_none_or(|told| told == at)), "seed {seed}");
        }
        c.queues.iter().for_each(Queue::check_invariants);
    }
}
