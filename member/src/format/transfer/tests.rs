//! Transfers between two replicas of a queue, which flush at different times.

use std::collections::BTreeSet;
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use bytes::Bytes;
use triune_mq::internal::{Append, DeleteRecords, Fetch, FetchPartition, NewTopic, Plan as _, Setting, Settings};
use triune_mq::testing::tables::{self, RECORDS};
use triune_mq::testing::{Queue, SegmentStore};
use triune_mq::{Batch, RawRecord};
use triune_sim::{Counters, Rng};
use triune_storage::{Disk as _, Fate, MemDisk, MemStore, OrderedStore, StoreBatch, Table};

use super::*;
use crate::format::applied_state::{AppliedState, META_TABLE};

type Store = SegmentStore<Arc<dyn OrderedStore>>;
type Entry = Box<dyn Fn(&mut Queue)>;

const TOPICS: [&str; 3] = ["plain", "compacted", "recreated"];
const PARTITIONS: i32 = 2;

fn no_rows() -> Arc<dyn OrderedStore> {
    Arc::new(MemStore::new())
}

fn tables() -> BTreeSet<Table> {
    use tables::{CLEANUPS, PRODUCERS, TIMES, TOTALS};
    [TOTALS, tables::TOPICS, tables::PARTITIONS, PRODUCERS, TIMES, RECORDS, CLEANUPS, META_TABLE].into()
}

struct Replica {
    disk: MemDisk,
    store: Arc<Store>,
    queue: Queue,
    applied: usize,
    flushed: usize,
}

impl Replica {
    fn blank() -> Self {
        Self::open(&no_rows(), MemDisk::new(), 0)
    }

    fn open(rows: &Arc<dyn OrderedStore>, disk: MemDisk, flushed: usize) -> Self {
        let store = Arc::new(SegmentStore::open(Arc::clone(rows), Arc::new(disk.clone()), "mq").unwrap());
        Self { disk, queue: Queue::load(store.clone()).unwrap(), store, applied: flushed, flushed }
    }

    fn flush(&mut self) {
        let mut rows = StoreBatch { ops: vec![AppliedState::default().row()] };
        self.queue.take_rows(&mut rows);
        self.queue.collect_garbage(&mut rows).unwrap();
        self.store.commit(rows).unwrap();
        self.queue.rows_done(0);
        self.flushed = self.applied;
    }

    fn apply(&mut self, log: &[Entry], rng: &mut Rng) {
        while let Some(entry) = log.get(self.applied) {
            entry(&mut self.queue);
            self.applied += 1;
            if rng.below(12) == 0 {
                self.flush();
            }
        }
    }

    fn snapshot(&mut self) -> Outgoing {
        self.flush();
        Outgoing::new(self.store.pinned_view().unwrap(), tables()).unwrap()
    }

    fn read(&self, topic: &str, partition: i32) -> Vec<Batch> {
        let (mut offsets, mut batches, bytes_max) = (self.queue.offsets(topic, partition).unwrap(), vec![], usize::MAX);
        while !offsets.is_empty() {
            let partitions = vec![FetchPartition { topic: topic.into(), partition, offset: offsets.start, bytes_max }];
            let fetched = self.queue.fetch(&Fetch { partitions, bytes_max, ..Fetch::default() }).finish().remove(0);
            batches.extend(fetched.unwrap().batches());
            offsets.start = batches.last().unwrap().end_offset();
        }
        batches
    }

    /// A fetch would skip a duplicate batch, but a repair would not.
    fn repeats_a_batch(&self) -> bool {
        let mut batches = Vec::new();
        let mut visit = |key: &[u8], chunk: &[u8]| {
            batches.extend(Batch::split(Bytes::copy_from_slice(chunk)).map(|it| (key[..12].to_vec(), it.end_offset())));
            true
        };
        self.store.view().unwrap().scan(RECORDS, (Unbounded, Unbounded), &mut visit).unwrap();
        !batches.is_sorted_by(|a, b| a < b)
    }
}

fn all_partitions() -> impl Iterator<Item = (&'static str, i32)> {
    TOPICS.into_iter().flat_map(|topic| (0..PARTITIONS).map(move |partition| (topic, partition)))
}

fn create(topic: &'static str) -> Entry {
    let policy = if topic == "compacted" { "compact,delete" } else { "delete" };
    let texts = [(Setting::CleanupPolicy, policy), (Setting::SegmentBytes, "1")];
    let settings = Settings::default().with(&texts.map(|(setting, text)| setting.set(text).unwrap()));
    let new = NewTopic { settings, ..NewTopic::new(topic, PARTITIONS) };
    Box::new(move |queue| {
        let _did_not_exist = queue.delete_topic(topic);
        queue.create_topic(&new, 0).unwrap();
    })
}

fn append(topic: &str, partition: i32, rng: &mut Rng) -> Entry {
    let key = Some(rng.below(20).to_string().into());
    let record = RawRecord { timestamp_ms: 1, key, ..RawRecord::new(format!("{:0200}", rng.below(1 << 40))) };
    let append = Append { topic: topic.into(), partition, batch: Batch::build(&[record], None) };
    Box::new(move |queue| _ = queue.append(&append, 0).unwrap())
}

fn delete(topic: &str, partition: i32, below: Option<i64>) -> Entry {
    let request = DeleteRecords { topic: topic.into(), partition, below };
    Box::new(move |queue| _ = queue.delete_records(&request).unwrap())
}

fn clean(leader: &Replica) -> Entry {
    let mut cleaner = leader.queue.cleaner("", 2, 2);
    let steps: Vec<_> = std::iter::from_fn(|| cleaner.step()).collect();
    Box::new(move |queue| steps.iter().for_each(|cleanups| assert!(queue.clean(cleanups))))
}

fn work(leader: &mut Replica, log: &mut Vec<Entry>, rng: &mut Rng) {
    for _ in 0..rng.below(150) {
        let (topic, partition) = (*rng.pick(&TOPICS).unwrap(), rng.below(PARTITIONS as u64) as i32);
        let end = leader.queue.offsets(topic, partition).unwrap().end;
        log.push(match rng.below(100) {
            0 => create("recreated"),
            1..4 => delete(topic, partition, Some(rng.below(end as u64 + 1) as i64)),
            4..8 => clean(leader),
            _ => append(topic, partition, rng),
        });
        leader.apply(log, rng);
    }
}

/// Returns the successor and what it consists of.
fn receive(
    old: &Store,
    outgoing: &mut Outgoing,
    corruption: impl Fn(u64, &mut [u8]),
) -> Result<(Store, Received), ReceiveError> {
    let (mut incoming, successor) =
        (Incoming::new(outgoing.meta().clone(), old, tables(), 500), old.successor(no_rows())?);
    let (stores, mut offset) = (StorePair { old, successor: &successor }, 0);
    while offset < outgoing.meta().bytes {
        let mut block = outgoing.read(offset, 1 << 20)?.to_vec();
        corruption(offset, &mut block);
        offset = incoming.push(stores, offset, &block)?;
    }
    let received = incoming.finish(stores)?;
    Ok((successor, received))
}

/// The follower continues applying and flushing during the transfer, and may lose power at any write.
fn catch_up(follower: &mut Replica, outgoing: &mut Outgoing, log: &[Entry], rng: &mut Rng) -> Option<Received> {
    let old = Arc::clone(&follower.store);
    let mut incoming = Incoming::new(outgoing.meta().clone(), &*old, tables(), 500);
    let successor = old.successor(no_rows()).unwrap();
    let (stores, mut offset) = (StorePair { old: &*old, successor: &successor }, 0_u64);
    let cut_at = rng.coin().then(|| rng.below(outgoing.meta().bytes));
    while offset < outgoing.meta().bytes {
        if cut_at.is_some_and(|cut_at| offset >= cut_at) {
            follower.disk.cut_power_after(rng.below(4));
        } else if rng.below(8) == 0 {
            follower.apply(&log[..log.len().min(follower.applied + 10)], rng);
        }
        // A block that was in flight during a skip begins below the needed offset.
        let from = offset.saturating_sub(rng.below(50)).max(offset.min(1));
        offset = incoming.push(stores, from, &outgoing.read(from, rng.range(1, 900) as usize).unwrap()).ok()?;
    }
    let received = incoming.finish(stores).ok()?;
    *follower = Replica::open(successor.inner(), follower.disk.power_loss(&mut |_| Fate::Lost), log.len());
    Some(received)
}

#[test]
fn a_follower_gets_the_leaders_records_whatever_both_have_flushed_and_removed() {
    let mut counters = Counters::default();
    for seed in 0..20 {
        let (mut rng, mut log) = (Rng::new(seed), Vec::from(TOPICS.map(create)));
        let (mut leader, mut follower) = (Replica::blank(), Replica::blank());
        println!("seed {seed}");
        leader.apply(&log, &mut rng);
        for _ in 0..5 {
            work(&mut leader, &mut log, &mut rng);
            let (mut outgoing, position) = (leader.snapshot(), log.len());
            work(&mut leader, &mut log, &mut rng);
            match catch_up(&mut follower, &mut outgoing, &log[..position], &mut rng) {
                Some(received) => counters.hit(if received.kept_bytes > 0 { "kept" } else { "kept nothing" }),
                None => {
                    counters.hit("power loss");
                    let disk = follower.disk.power_loss(&mut |_| *rng.pick(&[Fate::Lost, Fate::Torn]).unwrap());
                    follower = Replica::open(follower.store.inner(), disk, follower.flushed);
                }
            }
            follower.apply(&log, &mut rng);
            assert!(!follower.repeats_a_batch());
            // Consumers see a compaction only after the next flush.
            follower.flush();
            leader.flush();
            for (topic, at) in all_partitions() {
                assert_eq!(follower.read(topic, at), leader.read(topic, at), "{topic} {at}");
            }
            (leader, follower) = if rng.coin() { (leader, follower) } else { (follower, leader) };
        }
        // A file is deleted with its last chunk, which shows that the kept chunks were counted correctly.
        log.extend(all_partitions().map(|(topic, partition)| delete(topic, partition, None)));
        follower.apply(&log, &mut rng);
        (0..2).for_each(|_| follower.flush());
        clean(&follower)(&mut follower.queue);
        (0..2).for_each(|_| follower.flush());
        assert_eq!(follower.disk.list("mq").unwrap(), [""; 0]);
    }
    counters.require(&["kept", "kept nothing", "power loss"]).unwrap();
}

/// Both have `common` batches in each partition, and the leader has one more in a chunk of its own.
fn pair(common: usize) -> (Replica, Replica) {
    let (mut rng, mut log) = (Rng::new(0), Vec::from(TOPICS.map(create)));
    let (mut leader, mut follower) = (Replica::blank(), Replica::blank());
    (0..common).for_each(|_| log.extend(all_partitions().map(|(topic, at)| append(topic, at, &mut rng))));
    for replica in [&mut leader, &mut follower] {
        replica.apply(&log, &mut rng);
        replica.flush();
        replica.flush();
    }
    log.extend(all_partitions().map(|(topic, at)| append(topic, at, &mut rng)));
    leader.apply(&log, &mut rng);
    (leader, follower)
}

#[test]
fn only_missing_records_are_read_and_written() {
    let (mut leader, follower) = pair(50);
    let (mut outgoing, used) = (leader.snapshot(), follower.disk.used());
    // A read of the first chunk of any topic would fail.
    leader.disk.list("mq").unwrap().iter().for_each(|name| assert!(leader.disk.flip(&format!("mq/{name}"), 0, 1)));
    let (_, received) = receive(&follower.store, &mut outgoing, |_, _| {}).unwrap();
    assert_eq!((received.kept_bytes, follower.disk.used()), (used, leader.disk.used()));
    assert!(received.received_bytes <= outgoing.meta().bytes - used, "{received:?}");
}

#[test]
fn any_flipped_bit_is_rejected() {
    let (mut leader, follower) = pair(0);
    let mut outgoing = leader.snapshot();
    for at in 0..outgoing.meta().bytes {
        let flip = |offset, block: &mut [u8]| {
            at.checked_sub(offset).and_then(|at| block.get_mut(at as usize)).into_iter().for_each(|byte| *byte ^= 0x10);
        };
        assert!(receive(&follower.store, &mut outgoing, flip).is_err(), "flipped at {at}");
        follower.store.clean_up().unwrap();
    }
}

#[test]
fn a_lost_piece_or_an_early_install_is_rejected() {
    let (mut leader, follower) = pair(1);
    let (mut outgoing, successor) = (leader.snapshot(), follower.store.successor(no_rows()).unwrap());
    let stores = StorePair { old: &*follower.store, successor: &successor };
    let mut incoming = Incoming::new(outgoing.meta().clone(), &*follower.store, tables(), 500);
    let needed = incoming.push(stores, 0, &outgoing.read(0, 1 << 20).unwrap()).unwrap();
    assert!(matches!(incoming.push(stores, needed + 1, &[0]), Err(ReceiveError::Gap)));
    assert!(matches!(incoming.finish(stores), Err(ReceiveError::Gap)));
}
