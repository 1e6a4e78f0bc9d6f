//! The queue's work per batch: validation, appends with their checkpoint rows, and fetches from memory and segments.
//!
//! The disk is in memory, so the results are CPU cost. Only `local` uses a real one, in the target directory, and waits
//! for its syncs. `bench/kafka` measures a whole cluster.
#![allow(clippy::unwrap_used, missing_docs, reason = "a bench fails by panicking")]

use std::sync::Arc;
use std::time::Duration;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use triune_mq::testing::{Queue, SegmentStore};
use triune_mq::{Append, Batch, Fetch, FetchPartition, LocalQueue, NewTopic, Plan, RawRecord};
use triune_storage::{MemDisk, MemStore, OrderedStore, StoreBatch};

/// Batches per checkpoint and per fetch.
const BATCHES: usize = 128;

fn append_and_take_rows(queue: &mut Queue, append: &Append) -> StoreBatch {
    for _ in 0..BATCHES {
        queue.append(append, 0).unwrap();
    }
    let mut rows = StoreBatch::default();
    queue.take_rows(&mut rows);
    rows
}

fn run(c: &mut Criterion, records: usize, bytes: usize) {
    let record = RawRecord { value: Some(vec![7; bytes].into()), ..RawRecord::default() };
    let append = Append { topic: "t".into(), partition: 0, batch: Batch::build(&vec![record; records], None) };
    let partition = FetchPartition { topic: "t".into(), partition: 0, offset: 0, bytes_max: usize::MAX };
    let fetch = Fetch { partitions: vec![partition], bytes_max: usize::MAX, ..Fetch::default() };
    let store = Arc::new(SegmentStore::open(MemStore::new(), Arc::new(MemDisk::new()), "mq").unwrap());
    let mut queue = Queue::load(store.clone()).unwrap();
    queue.create_topic(&NewTopic::new("t", 1), 0).unwrap();
    store.commit(append_and_take_rows(&mut queue, &append)).unwrap();

    let mut group = c.benchmark_group(format!("{records}x{bytes}B"));
    group.sample_size(10).warm_up_time(Duration::from_millis(300)).measurement_time(Duration::from_secs(1));
    group.throughput(Throughput::Elements(records as u64));
    group.bench_function("validate", |b| b.iter(|| Batch::parse(append.batch.bytes().clone()).unwrap()));
    group.throughput(Throughput::Elements((BATCHES * records) as u64));
    group.bench_function("fetch/memory", |b| b.iter(|| queue.fetch(&fetch).finish().remove(0).unwrap()));
    queue.rows_done(0);
    group.bench_function("fetch/segments", |b| b.iter(|| queue.fetch(&fetch).finish().remove(0).unwrap()));
    group.bench_function("append", |b| {
        b.iter(|| {
            append_and_take_rows(&mut queue, &append);
            queue.rows_done(0);
        });
    });
}

fn queue(c: &mut Criterion) {
    for (records, bytes) in [(1, 100), (64, 100), (64, 1024)] {
        run(c, records, bytes);
    }
}

fn local(c: &mut Criterion) {
    let path = format!("{}/local-queue-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    let mut local = LocalQueue::open(&path).unwrap();
    let mut group = c.benchmark_group("local");
    group.sample_size(10).warm_up_time(Duration::from_millis(300)).measurement_time(Duration::from_secs(1));
    for count in [1, 4096] {
        let (topic, records) = (count.to_string(), vec![RawRecord::new(vec![7; 100]); count]);
        local.create_topic(&NewTopic::new(&topic, 1)).unwrap();
        group.throughput(Throughput::Elements(count as u64));
        group.bench_function(format!("append/{count}x100B"), |b| b.iter(|| local.append(&topic, 0, &records).unwrap()));
    }
    local.create_topic(&NewTopic::new("t", 1)).unwrap();
    local.append("t", 0, &vec![RawRecord::new(vec![7; 100]); 4096]).unwrap();
    group.bench_function("read/4096x100B", |b| b.iter(|| local.read("t", 0, 0).unwrap()));
    group.throughput(Throughput::Elements(1));
    let mut offsets = 0..;
    group.bench_function("commit", |b| b.iter(|| local.commit("g", "t", 0, offsets.next().unwrap()).unwrap()));
    drop(local);
    std::fs::remove_dir_all(path).unwrap();
}

criterion_group!(benches, queue, local);
criterion_main!(benches);
