//! Four groups whose messages move only when a test says so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{MemStore, StoreBatch};

use super::*;
use crate::transaction::{Action, Coordinator, LocalState, Op, Producer, RewindCause, Sender, TransactionReply};
use crate::wire::{ErrorCode, TopicPartitions};
use crate::{Delivery, RawRecord, Sequence, Settings, TopicChange, consumer_group};

/// The index of group 0 among the groups of a test. The data groups come before it, so that they have the indexes of
/// their partitions.
pub(crate) const FIRST: usize = 3;

/// Returns the number of the group with this index.
pub(crate) fn number(index: usize) -> u32 {
    if index == FIRST { 0 } else { FIRST_DATA_GROUP + index as u32 }
}

/// The inverse of [`number`].
pub(crate) fn index_of(number: u32) -> usize {
    number.checked_sub(FIRST_DATA_GROUP).map_or(FIRST, |index| index as usize)
}

/// Lists each sender with each receiver. Group 0 sends first, because other messages wait for its topics.
pub(crate) fn links() -> impl Iterator<Item = (usize, usize)> {
    let pairs = [FIRST, 0, 1, 2].into_iter().flat_map(|from| (0..=FIRST).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to)
}

struct Replica {
    queue: Queue,
    transactions: Coordinator,
    rows: BTreeMap<Bytes, Option<Bytes>>,
}

impl Replica {
    fn new() -> Self {
        let queue = Queue::load(Arc::new(MemStore::new())).unwrap();
        Self { queue, transactions: Coordinator::default(), rows: BTreeMap::new() }
    }

    /// Restarts from its rows after each step.
    fn step<R>(&mut self, step: impl FnOnce(&mut LocalState<'_>, &mut Coordinator) -> R) -> R {
        let all = &mut LocalState {
            queue: &mut self.queue,
            consumer_groups: &mut consumer_group::Coordinator::default(),
            stamp_ms: 1,
        };
        let (result, mut batch) = (step(all, &mut self.transactions), StoreBatch::default());
        self.queue.take_rows(&mut batch);
        self.queue.store.rows.commit(batch).unwrap();
        self.queue = Queue::load(self.queue.store.rows.clone()).unwrap();
        self.rows.extend(std::mem::take(&mut self.transactions).take_rows());
        for (key, row) in &self.rows {
            row.iter().for_each(|row| self.transactions.load_row(key, row).unwrap());
        }
        result
    }

    fn receive(&mut self, delivery: &Delivery) {
        self.step(|all, transactions| Delivery::from_bytes(delivery.to_bytes()).unwrap().apply(all, transactions));
    }
}

struct Cluster {
    replicas: [Replica; 4],
    delivered: Vec<Delivery>,
}

impl Cluster {
    /// Partition n of the topic `t` is in data group n. The topic `old` and two producer ids precede the other groups.
    fn new() -> Self {
        let mut cluster = Self { replicas: [(); 4].map(|()| Replica::new()), delivered: Vec::new() };
        let first = cluster.queue(FIRST);
        first.create_topic(&NewTopic::new("old", 3), 0).unwrap();
        assert_eq!([first.init_producer(), first.init_producer()], [0, 1]);
        first.grow_to(3, 0);
        first.create_topic(&NewTopic::new("t", 3), 0).unwrap();
        cluster.settle();
        cluster
    }

    fn queue(&mut self, group: usize) -> &mut Queue {
        &mut self.replicas[group].queue
    }

    fn deliver(&mut self, from: usize, to: usize) {
        while let Some(delivery) =
            self.replicas[from].queue.delivery_for(number(to), |it| self.replicas[to].queue.received(it))
        {
            self.replicas[to].receive(&delivery);
            self.delivered.push(delivery);
        }
        let receipts = self.replicas[from].queue.receipts(|to, it| self.replicas[index_of(to)].queue.received(it));
        self.replicas[from].step(|all, _| all.queue.trim(&receipts));
    }

    /// Delivers everything, and then repeats all deliveries that were ever made.
    fn settle(&mut self) {
        links().for_each(|(from, to)| self.deliver(from, to));
        self.delivered.iter().rev().for_each(|old| self.replicas[index_of(old.to)].receive(old));
        assert!(self.replicas.iter().all(|replica| !replica.queue.has_messages()));
    }

    fn act(&mut self, producer: Producer, v2: bool, action: Action) -> Producer {
        let op = Op { transactional_id: "id".into(), producer, v2, action };
        match self.replicas[FIRST].step(|all, transactions| transactions.apply(all, &op)) {
            TransactionReply::Failed(code) => panic!("{code}"),
            TransactionReply::Producer(next) => next,
            _ => producer,
        }
    }

    fn send(&mut self, id: &str, Producer { id: producer_id, epoch }: Producer, partition: i32, first: i32) -> bool {
        let batch = Batch::build_transactional(&[RawRecord::default()], Sequence { producer_id, epoch, first });
        let (sender, append) =
            (Sender { transactional_id: id.into(), v2: true }, Append { topic: "t".into(), partition, batch });
        let result =
            self.replicas[partition as usize].step(|all, transactions| transactions.append(all, &sender, &append));
        result.map_err(|error| assert_eq!(error, QueueError::Transaction(ErrorCode::INVALID_TXN_STATE))).is_ok()
    }

    /// Returns the offset of a producer's first batch.
    fn send_first(&mut self, producer_id: i64, partition: i32) -> i64 {
        let batch = Batch::build(&[RawRecord::default()], Some(Sequence { producer_id, epoch: 0, first: 0 }));
        self.queue(partition as usize).append(&Append { topic: "t".into(), partition, batch }, 0).unwrap().base_offset
    }

    /// Group 0 returns to the state of `earlier`, in a forced recovery.
    fn recover_with(&mut self, mut earlier: Self) {
        std::mem::swap(&mut self.replicas[FIRST], &mut earlier.replicas[FIRST]);
        self.delivered.clear();
        self.replicas.iter_mut().for_each(|replica| replica.step(recover));
        self.settle();
    }

    fn stable_offsets(&self) -> Vec<i64> {
        let queues = (0..3).zip(self.replicas.iter().map(|replica| &replica.queue));
        queues.map(|(index, queue)| queue.last_stable_offset(queue.topics.partition("t", index).unwrap())).collect()
    }

    fn holders(&self, topic: &str) -> Vec<usize> {
        let holders = |index| (0..4).filter(move |group| self.replicas[*group].queue.check_local(topic, index).is_ok());
        (0..10).flat_map(holders).collect()
    }
}

/// Every number jumps by this much.
const JUMP: i64 = 1 << 40;

fn rewind(all: &mut LocalState<'_>, transactions: &mut Coordinator, cause: RewindCause) {
    let ahead_of = |number| number + JUMP;
    if all.queue.layout().index == 0 {
        all.rewind(transactions, &ahead_of, cause);
    } else {
        all.queue.skip_offsets(&ahead_of, all.stamp_ms);
        all.queue.forget_all_producers();
    }
}

fn recover(all: &mut LocalState<'_>, transactions: &mut Coordinator) {
    rewind(all, transactions, RewindCause::ForcedRecovery);
}

fn restore(all: &mut LocalState<'_>, transactions: &mut Coordinator) {
    rewind(all, transactions, RewindCause::Restore);
}

fn pinned(name: &str, group: usize) -> NewTopic {
    NewTopic { settings: Settings::default().pinned(number(group).into()), ..NewTopic::new(name, 2) }
}

fn plain() -> Batch {
    Batch::build(&[RawRecord::default()], None)
}

#[test]
fn each_partition_has_one_group_and_stays_there() {
    let mut c = Cluster::new();
    let first = c.queue(FIRST);
    first.create_topic(&pinned("pinned", 2), 0).unwrap();
    assert_eq!(first.create_topic(&pinned("beyond", 4), 0), Err(QueueError::NoSuchGroup));
    let grow = |name: &str, edit| TopicChange {
        name: name.into(),
        partitions: Some(4),
        edits: vec![edit],
        assignments: Vec::new(),
    };
    assert_eq!(first.alter_topic(&grow("t", Setting::Group.set("2001").unwrap())), Err(QueueError::PlacementFixed));
    for name in ["old", "t", "pinned"] {
        first.alter_topic(&grow(name, Setting::Group.reset())).unwrap();
    }
    c.settle();
    assert_eq!(["old", "t", "pinned"].map(|name| c.holders(name)), [[FIRST; 4], [0, 1, 2, 0], [2; 4]]);
    assert!(c.replicas.iter().all(|replica| replica.queue.topics().eq(c.replicas[FIRST].queue.topics())));
    assert_eq!(c.queue(1).topic("pinned").unwrap().settings.get(Setting::Group), 2_002);
}

#[test]
fn a_deleted_name_is_free_when_all_groups_have_dropped_it() {
    let (mut c, again) = (Cluster::new(), [NewTopic::new("t", 3)]);
    c.queue(1).forward("t", 2, plain()).unwrap();
    c.queue(FIRST).delete_topic("t").unwrap();
    c.deliver(FIRST, 0);
    c.deliver(FIRST, 1);
    assert!(c.queue(FIRST).is_deleting(&again) && !c.queue(FIRST).is_deleting(&[pinned("other", FIRST)]));
    c.deliver(FIRST, 2);
    assert!(!c.queue(FIRST).is_deleting(&again) && c.holders("t").is_empty());
    c.queue(FIRST).create_topic(&again[0], 0).unwrap();
    c.settle();
    assert_eq!(c.stable_offsets(), [0; 3]);
}

#[test]
fn a_deleted_name_stays_taken_through_the_recovery_of_a_data_group() {
    let mut c = Cluster::new();
    let first = c.queue(FIRST);
    first.delete_topic("t").unwrap();
    first.reannounce(FIRST_DATA_GROUP);
    assert!(first.is_deleting(&[NewTopic::new("t", 3)]));
}

#[test]
fn a_message_waits_for_its_topic_and_takes_effect_once() {
    let mut c = Cluster::new();
    c.queue(FIRST).create_topic(&pinned("new", 2), 0).unwrap();
    c.deliver(FIRST, 1);
    let count = (1..1000).find(|_| c.queue(1).forward("new", 0, plain()).is_ok() && c.queue(1).outbox_is_full());
    c.deliver(1, 2);
    c.settle();
    assert_eq!(c.queue(2).offsets("new", 0), Some(0..count.unwrap()));
}

#[test]
fn a_group_accepts_batches_only_between_the_join_and_the_marker() {
    let init = Action::Init { timeout_ms: 1 };
    let ends =
        [Action::End { commit: true }, Action::End { commit: false }, Action::Expire { number: 1 }, init.clone()];
    for (v2, end) in ends.into_iter().flat_map(|end| [(false, end.clone()), (true, end)]) {
        let mut c = Cluster::new();
        let producer = c.act(Producer::default(), v2, init.clone());
        c.act(
            producer,
            v2,
            Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![0, 1, 2] }]),
        );
        assert!(!c.send("id", producer, 1, 0));
        c.settle();
        assert!(!c.send("other", producer, 1, 0) && !c.send("id", Producer { epoch: 9, ..producer }, 1, 0));
        assert!((0..3).all(|partition| c.send("id", producer, partition, 0)));
        c.act(producer, v2, end.clone());
        c.deliver(FIRST, 0);
        c.deliver(FIRST, 1);
        assert!(!c.send("id", producer, 1, 1) && c.send("id", producer, 2, 1));
        assert_eq!(c.stable_offsets(), [2, 2, 0]);
        c.settle();
        assert!(!c.send("id", producer, 2, 2));
        assert_eq!(c.stable_offsets(), [2, 2, 3]);
        let id = c.queue(2).topics.partition("t", 2).unwrap();
        assert_eq!(c.queue(2).isolation.aborted(id, &mut (0..3)).is_empty(), end == Action::End { commit: true });
    }
}

#[test]
fn producer_ids_are_unique_and_a_lost_first_batch_is_noticed_in_every_group() {
    let (mut c, mut ids) = (Cluster::new(), BTreeSet::from([0, 1]));
    assert!((0..6).all(|_| ids.insert(c.queue(FIRST).init_producer())));
    for producer_id in ids.into_iter().rev() {
        let stored = [1, 0].map(|first| {
            let batch = Batch::build(&[RawRecord::default()], Some(Sequence { producer_id, epoch: 0, first }));
            c.queue(1).append(&Append { topic: "t".into(), partition: 1, batch }, 0).is_ok()
        });
        assert_eq!(stored, [false, true]);
    }
}

#[test]
fn the_copies_of_the_topic_table_are_bounded() {
    let mut queue = Replica::new().queue;
    queue.grow_to(DATA_GROUPS_MAX, 0);
    let error = (0..10_000).find_map(|n| queue.create_topic(&NewTopic::new(&n.to_string(), 1), 0).err());
    assert_eq!(error, Some(QueueError::TooManyTopics));
}

#[test]
fn a_freeze_has_one_owner_who_learns_whether_it_lasted() {
    let mut queue = Replica::new().queue;
    assert!(queue.freeze(1, 10, 0) && queue.is_frozen(9) && !queue.freeze(2, 10, 9) && !queue.freeze(1, 0, 10));
    assert!(queue.freeze(2, 10, 10) && !queue.freeze(1, 0, 11) && queue.freeze(2, 0, 11) && !queue.is_frozen(11));
}

#[test]
fn groups_that_have_lost_different_entries_agree_again() {
    for (loser, commits) in [(FIRST, false), (FIRST, true), (1, false), (1, true)] {
        let [mut c, mut earlier] = [(); 2].map(|()| Cluster::new());
        let begin = |c: &mut Cluster| {
            let producer = c.act(Producer::default(), true, Action::Init { timeout_ms: 1 });
            c.act(
                producer,
                true,
                Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![1] }]),
            );
            c.settle();
            assert!(c.send("id", producer, 1, 0));
            producer
        };
        let producer = begin(&mut c);
        if commits {
            begin(&mut earlier);
            c.act(producer, true, Action::End { commit: true });
        }
        c.queue(FIRST).create_topic(&pinned("lost", 1), 0).unwrap();
        c.settle();
        std::mem::swap(&mut c.replicas[loser], &mut earlier.replicas[loser]);
        c.delivered.clear();
        c.replicas.iter_mut().for_each(|replica| replica.step(recover));
        c.queue(FIRST).create_topic(&pinned("later", 1), 0).unwrap();
        c.settle();
        assert!(c.replicas.iter().all(|replica| replica.queue.topics().eq(c.replicas[FIRST].queue.topics())));
        assert_eq!(c.stable_offsets()[1], c.queue(1).offsets("t", 1).unwrap().end);
    }
}

#[test]
fn a_lost_producer_id_is_not_issued_again() {
    let mut c = Cluster::new();
    let lost = c.queue(FIRST).init_producer();
    c.send_first(lost, 1);
    c.recover_with(Cluster::new());
    let new = c.queue(FIRST).init_producer();
    assert_eq!(c.send_first(new, 1), JUMP + 2, "after a record, the gap and its marker");

    let mut alone = Replica::new();
    alone.step(recover);
    assert_ne!(alone.queue.init_producer(), Replica::new().queue.init_producer());
}

#[test]
fn a_lost_epoch_is_not_issued_again() {
    let init = |c: &mut Cluster| c.act(Producer::default(), true, Action::Init { timeout_ms: 1 });
    let commit_one = |c: &mut Cluster| {
        let producer = init(c);
        c.act(producer, true, Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![1] }]));
        c.settle();
        assert!(c.send("id", producer, 1, 0));
        c.act(producer, false, Action::End { commit: true });
        c.settle();
    };
    let [mut c, mut earlier] = [(); 2].map(|()| Cluster::new());
    assert_eq!(init(&mut c), init(&mut earlier));
    commit_one(&mut c);
    c.recover_with(earlier);
    commit_one(&mut c);
    assert_eq!(c.stable_offsets()[1], JUMP + 5, "two records and two markers, and the gap with its own");
}

#[test]
fn a_restore_aborts_an_open_transaction_but_not_a_commit_that_is_on_its_way() {
    for commits in [false, true] {
        let mut c = Cluster::new();
        let producer = c.act(Producer::default(), true, Action::Init { timeout_ms: 1 });
        c.act(producer, true, Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![1] }]));
        c.settle();
        assert!(c.send("id", producer, 1, 0));
        if commits {
            c.act(producer, true, Action::End { commit: true });
        }
        c.replicas.iter_mut().for_each(|replica| replica.step(restore));
        c.settle();
        assert_eq!(c.stable_offsets()[1], JUMP + 3);
        let fetch = crate::Fetch { read_committed: true, ..crate::queue::tests::fetch(&[(1, 0)], 1 << 20) };
        let fetched = crate::Plan::finish(c.queue(1).fetch(&fetch)).remove(0).unwrap();
        assert_eq!(fetched.aborted.is_empty(), commits);
    }
}

#[test]
fn a_restore_fences_every_earlier_producer_of_a_transactional_id() {
    let (mut c, init) = (Cluster::new(), Action::Init { timeout_ms: 1 });
    let old = c.act(Producer::default(), true, init.clone());
    c.replicas.iter_mut().for_each(|replica| replica.step(restore));
    let add = Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![0] }]);
    for (id, action) in [("id", add), ("id", init.clone()), ("unknown to the backup", init.clone())] {
        let op = Op { transactional_id: id.into(), producer: old, v2: true, action };
        let reply = c.replicas[FIRST].step(|all, transactions| transactions.apply(all, &op));
        assert!(matches!(reply, TransactionReply::Failed(_)), "{op:?}: {reply:?}");
    }
    assert!(c.act(Producer::default(), true, init).id >= old.id + JUMP);
}

#[test]
fn a_partition_that_is_added_again_after_a_restore_has_a_gap() {
    let mut c = Cluster::new();
    c.replicas.iter_mut().for_each(|replica| replica.step(restore));
    c.queue(FIRST)
        .alter_topic(&TopicChange { name: "t".into(), partitions: Some(6), ..TopicChange::default() })
        .unwrap();
    c.settle();
    for (index, group) in (0..).zip(c.holders("t")) {
        assert_eq!(c.queue(group).offsets("t", index).unwrap().end, JUMP + 1, "partition {index}");
    }
}

#[test]
fn a_producer_id_of_another_cluster_is_not_issued() {
    let mut other = Replica::new().queue;
    other.grow_to(2, u64::MAX);
    for first in [2, other.init_producer()] {
        let (mut c, foreign) = (Cluster::new(), first..first + 6);
        c.send_first(first, 1);
        (first + 1..foreign.end).for_each(|id| _ = c.send_first(id, 2));
        assert!((0..3).all(|_| !foreign.contains(&c.queue(FIRST).init_producer())));
    }
}
