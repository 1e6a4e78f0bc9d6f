//! Three replicas of one partition, which end their chunks at different offsets.

use std::sync::Arc;

use triune_sim::Rng;
use triune_storage::{Disk, MemDisk, MemStore, OpenMode};

use super::*;
use crate::Setting::*;
use crate::{
    Append, Batch, DeleteRecords, Fetch, FetchPartition, NewTopic, Plan, Queue, QueueError, RawRecord, Settings,
};

struct Replica {
    disk: MemDisk,
    store: Arc<SegmentStore<MemStore>>,
    queue: Queue,
    repairer: Repairer,
}

struct Cluster {
    replicas: [Replica; 3],
    written: Vec<RawRecord>,
    now: Nanos,
    rng: Rng,
}

impl Replica {
    fn new(settings: &Settings) -> Self {
        let disk = MemDisk::new();
        let store = Arc::new(SegmentStore::open(MemStore::new(), Arc::new(disk.clone()), "mq").unwrap());
        let mut queue = Queue::load(store.clone()).unwrap();
        queue.create_topic(&NewTopic { settings: settings.clone(), ..NewTopic::new("t", 1) }, 0).unwrap();
        Self { disk, store, queue, repairer: Repairer::new(Some(Nanos::from_secs(1))) }
    }

    fn checkpoint(&mut self) {
        let mut rows = StoreBatch::default();
        self.queue.take_rows(&mut rows);
        self.queue.collect_garbage(&mut rows).unwrap();
        self.store.commit(rows).unwrap();
        self.queue.rows_done(0);
    }

    fn read(&self) -> Result<Vec<RawRecord>, QueueError> {
        let (mut offsets, mut records, bytes_max) = (self.queue.offsets("t", 0).unwrap(), Vec::new(), usize::MAX);
        while !offsets.is_empty() {
            let partitions = vec![FetchPartition { topic: "t".into(), partition: 0, offset: offsets.start, bytes_max }];
            let fetched = self.queue.fetch(&Fetch { partitions, bytes_max, ..Fetch::default() }).finish().remove(0)?;
            for batch in fetched.batches() {
                records.extend(batch.records().unwrap().into_iter().filter(|it| it.offset >= offsets.start));
                offsets.start = batch.end_offset();
            }
        }
        Ok(records)
    }

    /// Flips bits in the byte at this position of the concatenated files.
    fn flip(&self, mut at: u64, mask: u8) {
        for path in self.disk.list("mq").unwrap().iter().map(|name| format!("mq/{name}")) {
            let len = self.disk.open(&path, OpenMode::Read).unwrap().len().unwrap();
            if at < len {
                return assert!(self.disk.flip(&path, at as usize, mask));
            }
            at -= len;
        }
    }
}

impl Cluster {
    fn new(seed: u64, settings: &Settings) -> Self {
        let replicas = [(); 3].map(|()| Replica::new(settings));
        Self { replicas, written: Vec::new(), now: Nanos::ZERO, rng: Rng::new(seed) }
    }

    /// Writes twelve batches. Each replica puts that many of them into a chunk.
    fn with_chunks(batches: [usize; 3]) -> Self {
        let mut cluster = Self::new(0, &Settings::default());
        for count in 1..=12 {
            cluster.append();
            cluster
                .replicas
                .iter_mut()
                .zip(batches)
                .filter(|(_, n)| count % n == 0)
                .for_each(|(it, _)| it.checkpoint());
        }
        cluster
    }

    fn append(&mut self) {
        let (offset, key) = (self.written.len() as i64, Some(self.rng.below(9).to_string().into()));
        let record = RawRecord { offset, timestamp_ms: 1, key, ..RawRecord::new(format!("{offset:031}")) };
        let append =
            Append { topic: "t".into(), partition: 0, batch: Batch::build(std::slice::from_ref(&record), None) };
        assert_eq!(append.batch.bytes().len() as u64, BATCH_BYTES);
        self.replicas.iter_mut().for_each(|replica| _ = replica.queue.append(&append, 0).unwrap());
        self.written.push(record);
    }

    fn delete_below(&mut self, offset: i64) {
        let request = DeleteRecords { topic: "t".into(), partition: 0, below: Some(offset) };
        self.replicas.iter_mut().for_each(|replica| _ = replica.queue.delete_records(&request).unwrap());
    }

    fn clean(&mut self, leader: usize) {
        let mut cleaner = self.replicas[leader].queue.cleaner("", 2, 2);
        while let Some(cleanups) = cleaner.step() {
            self.replicas.iter_mut().for_each(|replica| assert!(replica.queue.clean(&cleanups)));
        }
    }

    fn checkpoint(&mut self) {
        self.replicas.iter_mut().for_each(|replica| (0..3).for_each(|_| replica.checkpoint()));
    }

    /// Runs the repairers of the first `running` replicas. A quarter of the requests is lost, and each response arrives
    /// twice.
    fn run(&mut self, running: usize, ticks: usize) {
        for from in (0..ticks).flat_map(|_| 0..running) {
            self.now = self.now.after(Repairer::TICK);
            let peers: Vec<_> = (0..running).filter(|to| *to != from).map(|to| NodeId(to as u64)).collect();
            let Replica { store, repairer, .. } = &mut self.replicas[from];
            for (NodeId(to), request) in repairer.tick(self.now, &only(&**store), |_| peers.clone()) {
                let Replica { store, repairer, .. } = &mut self.replicas[to as usize];
                let reply = repairer.receive(&only(&**store), request).filter(|_| self.rng.below(4) > 0);
                let Replica { store, repairer, .. } = &mut self.replicas[from];
                for reply in reply.iter().chain(&reply) {
                    assert_eq!(repairer.receive(&only(&**store), reply.clone()), None);
                }
            }
        }
    }

    fn stats(&self, replica: usize) -> [u64; 3] {
        let RepairStats { found, repaired, corrupt, .. } = self.replicas[replica].repairer.stats();
        [found, repaired, corrupt]
    }
}

const BATCH_BYTES: u64 = 100;

#[test]
fn every_byte_of_a_chunk_is_repaired_from_other_chunks() {
    for at in 4 * BATCH_BYTES..6 * BATCH_BYTES {
        let mut cluster = Cluster::with_chunks([4, 3, 12]);
        cluster.replicas[0].repairer = Repairer::new(None);
        cluster.replicas[0].flip(at, 0x40);
        assert_eq!(cluster.replicas[0].read(), Err(QueueError::Storage));
        cluster.run(2 + at as usize % 2, 12);
        assert_eq!((cluster.replicas[0].read(), cluster.stats(0)), (Ok(cluster.written), [1, 1, 0]), "byte {at}");
    }
}

#[test]
fn the_scrub_finds_corruption_that_nobody_reads_and_then_pauses() {
    let mut cluster = Cluster::with_chunks([1, 3, 12]);
    cluster.replicas[0].repairer = Repairer::new(Some(Nanos::from_secs(60)));
    cluster.replicas[0].flip(12 * BATCH_BYTES - 1, 1);
    cluster.run(1, 2);
    assert_eq!(cluster.stats(0), [0, 0, 0], "it reads a little at a time");
    cluster.run(1, 20);
    let RepairStats { scrubs, scrubbed_bytes, .. } = cluster.replicas[0].repairer.stats();
    assert_eq!((cluster.stats(0), scrubs, scrubbed_bytes), ([1, 0, 1], 1, 12 * BATCH_BYTES));
    cluster.run(2, 200);
    assert_eq!((cluster.stats(0), cluster.replicas[0].repairer.stats().scrubs), ([1, 1, 0], 2));
}

#[test]
fn two_corrupt_copies_of_one_batch_make_an_intact_one() {
    let mut cluster = Cluster::with_chunks([1, 12, 12]);
    [10, 70, 90].into_iter().for_each(|at| cluster.replicas[0].flip(at, 1));
    [9, 80].into_iter().for_each(|at| cluster.replicas[1].flip(at, 1));
    cluster.run(2, 40);
    (0..2).for_each(|replica| assert_eq!(cluster.replicas[replica].read().as_ref(), Ok(&cluster.written)));
}

#[test]
fn a_byte_that_is_wrong_everywhere_is_never_served() {
    let mut cluster = Cluster::with_chunks([4, 3, 12]);
    cluster.replicas.iter().zip([1, 2, 4]).for_each(|(replica, mask)| replica.flip(BATCH_BYTES + 7, mask));
    cluster.run(3, 40);
    for replica in 0..3 {
        assert_eq!((cluster.replicas[replica].read(), cluster.stats(replica)), (Err(QueueError::Storage), [1, 0, 1]));
    }
    cluster.replicas.iter_mut().for_each(|replica| _ = replica.queue.delete_topic("t").unwrap());
    cluster.checkpoint();
    cluster.run(3, 40);
    assert_eq!((cluster.stats(0), cluster.replicas[0].disk.used()), ([1, 0, 0], 0));
}

#[test]
fn a_chunk_is_repaired_although_the_peers_have_removed_its_start() {
    for at in [0, 11 * BATCH_BYTES] {
        let mut cluster = Cluster::with_chunks([12, 3, 2]);
        cluster.delete_below(7);
        cluster.clean(1);
        cluster.checkpoint();
        cluster.replicas[0].flip(at, 1);
        cluster.run(3, 20);
        assert_eq!(cluster.replicas[0].read().unwrap(), cluster.written[7..]);
    }
}

#[test]
fn a_replica_that_lags_behind_a_cleanup_keeps_the_whole_chunk() {
    let mut cluster = Cluster::with_chunks([12, 3, 2]);
    for (below, replicas) in [(1, 0..3), (7, 1..3)] {
        cluster.delete_below(below);
        cluster.clean(1);
        replicas.for_each(|replica| cluster.replicas[replica].checkpoint());
    }
    cluster.replicas[0].flip(3 * BATCH_BYTES, 1);
    cluster.run(3, 20);
    assert_eq!(cluster.stats(0), [1, 0, 1], "after a crash it would need offset 1 again");
    cluster.checkpoint();
    cluster.run(3, 60);
    assert_eq!(cluster.replicas[0].read().unwrap(), cluster.written[7..]);
}

#[test]
fn a_repair_waits_for_space_on_a_full_disk() {
    let mut cluster = Cluster::with_chunks([4, 3, 12]);
    cluster.replicas[0].flip(0, 1);
    cluster.replicas[0].disk.set_capacity(Some(12 * BATCH_BYTES));
    cluster.run(3, 10);
    assert_eq!(cluster.stats(0), [1, 0, 1]);
    cluster.replicas[0].disk.set_capacity(None);
    cluster.run(3, 60);
    assert_eq!(cluster.replicas[0].read(), Ok(cluster.written));
}

#[test]
fn corruption_on_all_replicas_loses_nothing_while_they_append_and_clean() {
    let texts = [(CleanupPolicy, "compact,delete"), (SegmentBytes, "1")];
    let compacted = Settings::default().with(&texts.map(|(setting, text)| setting.set(text).unwrap()));
    let mut repaired = 0;
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed, &if seed % 2 == 0 { compacted.clone() } else { Settings::default() });
        for _ in 0..5 {
            work(&mut cluster, seed);
            cluster.checkpoint();
            cluster.run(3, 120);
            let reads = cluster.replicas.each_ref().map(|it| it.read().unwrap_or_else(|_| panic!("seed {seed}")));
            assert!(reads[0] == reads[1] && reads[1] == reads[2], "seed {seed}");
            let start = cluster.replicas[0].queue.offsets("t", 0).unwrap().start as usize;
            let last = |all: &[RawRecord]| BTreeMap::from_iter(all.iter().map(|it| (it.key.clone(), it.offset)));
            assert_eq!(last(&reads[0]), last(&cluster.written[start..]), "seed {seed}");
            assert!((0..3).all(|replica| cluster.stats(replica)[2] == 0), "seed {seed}");
        }
        repaired += cluster.stats(0)[1];
    }
    assert!(repaired >= 20);
}

/// Each replica gets one corrupt byte. A replica's reads may fail meanwhile, but return only what was written.
fn work(cluster: &mut Cluster, seed: u64) {
    let mut intact = vec![0, 1, 2];
    for _ in 0..60 {
        let replica = cluster.rng.below(3) as usize;
        match cluster.rng.below(20) {
            0 => {
                let below = cluster.rng.below(cluster.written.len() as u64 / 2 + 1);
                cluster.delete_below(below as i64);
            }
            1 => cluster.clean(replica),
            2 | 3 => cluster.run(3, 1),
            4 => _ = cluster.replicas[replica].store.reclaim(),
            5 | 6 => {
                let Some(replica) = intact.pop().map(|at| &cluster.replicas[at]) else { continue };
                replica.flip(cluster.rng.below(replica.disk.used().max(1)), 1 << cluster.rng.below(8));
            }
            7 => {
                let read = cluster.replicas[replica].read().unwrap_or_default();
                assert!(read.iter().all(|record| cluster.written[record.offset as usize] == *record), "seed {seed}");
            }
            8..13 => cluster.replicas[replica].checkpoint(),
            _ => cluster.append(),
        }
    }
}

/// The group's number is not its position among the stores.
fn only(store: &AnySegmentStore) -> GroupStores<'_> {
    [(crate::FIRST_DATA_GROUP + 3, store)].into()
}
