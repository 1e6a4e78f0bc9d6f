//! The queue's work per batch: validation, appends with their checkpoint rows, and fetches from memory and segments.
//!
//! The disk is in memory, so the results are CPU cost. `python -m bench kafka` measures a whole cluster.
#![allow(clippy::unwrap_used, missing_docs, reason = "a bench fails by panicking")]

use std::sync::Arc;
use std::time::Duration;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use triune_mq::internal::{Append, Fetch, FetchPartition, NewTopic, Plan};
use triune_mq::testing::{Queue, SegmentStore};
use triune_mq::{Batch, RawRecord};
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

criterion_group!(benches, queue);
criterion_main!(benches);
