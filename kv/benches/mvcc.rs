//! The store's hot paths: put, range, transaction, watch fan-out, flush. It also prints the memory per key.
#![allow(missing_docs, clippy::unwrap_used, clippy::print_stdout, reason = "a benchmark: a panic is the report")]

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use triune_kv::internal::mvcc::{
    Compare, CompareOperand, CompareResult, CompareTarget, PutOp, RangeOp, Request, Tables, TxnOp, WatchCreate,
};
use triune_kv::testing::{Store, StoreLimits, WatchLimits, WatcherHub};
use triune_storage::{Index, MemStore, OrderedStore, Table};

const TABLES: Tables = Tables { revisions: Table(1), leases: Table(2), meta: Table(3) };
const KEYS: u64 = 100_000;

fn key(n: u64) -> Bytes {
    Bytes::from(format!("key/{:012}", n.wrapping_mul(0x9e37_79b9) % KEYS))
}

fn put(n: u64) -> PutOp {
    PutOp { key: key(n), value: Bytes::from_static(&[b'v'; 64]), ..PutOp::default() }
}

/// A store and the index of its log.
struct Fixture {
    disk: Arc<MemStore>,
    store: Store,
    index: u64,
}

impl Fixture {
    fn new() -> Self {
        let disk = Arc::new(MemStore::default());
        let store = Store::open(disk.clone(), TABLES, StoreLimits::default()).unwrap();
        Self { disk, store, index: 0 }
    }

    fn filled() -> Self {
        let mut fixture = Self::new();
        for n in 0..KEYS {
            fixture.put(&put(n));
        }
        fixture.flush();
        fixture
    }

    fn put(&mut self, op: &PutOp) -> triune_kv::internal::mvcc::Events {
        self.index += 1;
        self.store.apply_put(Index(self.index), op).unwrap().events
    }

    fn flush(&mut self) {
        while let Some(flush) = self.store.take_flush() {
            self.disk.commit(flush.batch).unwrap();
            self.store.flushed(flush.token);
        }
    }
}

fn puts(c: &mut Criterion) {
    let mut group = c.benchmark_group("put");
    group.throughput(Throughput::Elements(1));
    let mut fixture = Fixture::filled();
    let mut n = 0;
    group.bench_function("64 B over 100k keys", |b| {
        b.iter(|| {
            n += 1;
            if n % 10_000 == 0 {
                fixture.flush();
            }
            black_box(fixture.put(&put(n * 7)))
        });
    });
    group.finish();
}

fn ranges(c: &mut Criterion) {
    let mut group = c.benchmark_group("range");
    let fixture = Fixture::filled();
    group.throughput(Throughput::Elements(1));
    let one = RangeOp { key: key(77), ..RangeOp::default() };
    group.bench_function("one key", |b| b.iter(|| black_box(fixture.store.range(&one).unwrap())));
    group.throughput(Throughput::Elements(100));
    let hundred = RangeOp { key: "key/".into(), range_end: "key/000000000100".into(), ..RangeOp::default() };
    group.bench_function("100 keys", |b| b.iter(|| black_box(fixture.store.range(&hundred).unwrap())));
    let count = RangeOp { key: "\0".into(), range_end: "\0".into(), count_only: true, ..RangeOp::default() };
    group.throughput(Throughput::Elements(KEYS));
    group.bench_function("count of 100k", |b| b.iter(|| black_box(fixture.store.range(&count).unwrap())));
    group.finish();
}

fn txns(c: &mut Criterion) {
    let mut group = c.benchmark_group("txn");
    group.throughput(Throughput::Elements(1));
    let mut fixture = Fixture::filled();
    let mut n = 0;
    group.bench_function("compare, put, range", |b| {
        b.iter(|| {
            n += 1;
            if n % 10_000 == 0 {
                fixture.flush();
            }
            let compare = Compare {
                result: CompareResult::Greater as i32,
                target: CompareTarget::Version as i32,
                key: key(n),
                operand: Some(CompareOperand::Version(0)),
                range_end: Bytes::new(),
            };
            let success =
                vec![Request::Put(put(n)).into(), Request::Range(RangeOp { key: key(n), ..RangeOp::default() }).into()];
            fixture.index += 1;
            let op = TxnOp { compares: vec![compare], success, failure: Vec::new() };
            black_box(fixture.store.apply_txn(Index(fixture.index), &op).unwrap())
        });
    });
    group.finish();
}

fn watches(c: &mut Criterion) {
    let mut group = c.benchmark_group("watch");
    for watches in [1_u64, 100] {
        group.throughput(Throughput::Elements(watches));
        let mut fixture = Fixture::filled();
        let mut hub = WatcherHub::new(WatchLimits::default());
        let watch_request = WatchCreate { key: key(1), ..WatchCreate::default() };
        let streams: Vec<_> = (0..watches).map(|_| hub.open_stream()).collect();
        for stream in &streams {
            hub.create(*stream, &fixture.store, &watch_request);
        }
        // Watches on other keys, which must not add cost.
        let elsewhere = hub.open_stream();
        for n in 0..10_000 {
            let range_end = Bytes::from(format!("other/{:08}", n + 1));
            let watch_request =
                WatchCreate { key: format!("other/{n:08}").into(), range_end, ..WatchCreate::default() };
            hub.create(elsewhere, &fixture.store, &watch_request);
        }
        hub.poll(elsewhere, &fixture.store, usize::MAX);
        group.bench_function(format!("notify and poll {watches} of one key"), |b| {
            b.iter_custom(|iterations| {
                let mut spent = Duration::ZERO;
                for n in 0..iterations {
                    let events = fixture.put(&put(1));
                    if n % 10_000 == 0 {
                        fixture.flush();
                    }
                    let started = Instant::now();
                    hub.notify(&fixture.store, &events).unwrap();
                    for stream in &streams {
                        black_box(hub.poll(*stream, &fixture.store, 1 << 16));
                    }
                    spent += started.elapsed();
                }
                spent
            });
        });
    }
    group.finish();
}

fn flushes(c: &mut Criterion) {
    let mut group = c.benchmark_group("flush");
    group.throughput(Throughput::Elements(1000));
    let mut fixture = Fixture::filled();
    group.bench_function("take a batch of 1000 puts", |b| {
        b.iter_custom(|iterations| {
            let mut spent = Duration::ZERO;
            for _ in 0..iterations {
                for n in 0..1000 {
                    fixture.put(&put(n));
                }
                let started = Instant::now();
                let flush = fixture.store.take_flush().unwrap();
                spent += started.elapsed();
                fixture.disk.commit(flush.batch).unwrap();
                let started = Instant::now();
                fixture.store.flushed(flush.token);
                spent += started.elapsed();
            }
            spent
        });
    });
    group.finish();
}

fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    Some(statm.split(' ').nth(1)?.parse::<u64>().ok()? * 4096)
}

/// An ordered store that discards all writes, so that only the MVCC store's own memory is measured.
#[derive(Debug)]
struct NullStore(MemStore);

impl OrderedStore for NullStore {
    fn view(&self) -> Result<Box<dyn triune_storage::StoreView>, triune_storage::StoreError> {
        self.0.view()
    }

    fn commit(&self, _: triune_storage::StoreBatch) -> Result<(), triune_storage::StoreError> {
        Ok(())
    }
}

fn memory(_: &mut Criterion) {
    let limits = StoreLimits { cache_bytes_max: 0, ..StoreLimits::default() };
    let mut store = Store::open(Arc::new(NullStore(MemStore::default())), TABLES, limits).unwrap();
    let Some(before) = resident_bytes() else {
        println!("memory: measured only on Linux");
        return;
    };
    let keys = 1_000_000;
    for n in 0..keys {
        let op = PutOp {
            key: format!("key/{:012}", (n * 0x9e37_79b9) % 1_000_003).into(),
            value: Bytes::from_static(&[b'v'; 64]),
            ..PutOp::default()
        };
        store.apply_put(Index(n + 1), &op).unwrap();
        if n % 1000 == 999 {
            let flush = store.take_flush().unwrap();
            store.flushed(flush.token);
        }
    }
    let after = resident_bytes().unwrap();
    println!("memory: {} B a key of 16 B, values on disk, {keys} keys", after.saturating_sub(before) / keys);
}

criterion_group!(benches, memory, puts, ranges, txns, watches, flushes);
criterion_main!(benches);
