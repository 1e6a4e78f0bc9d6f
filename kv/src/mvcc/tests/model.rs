//! The store against the naive model: every response, every event, reads at every old revision, over flushes, crashes
//! and compactions at any point.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    unreachable_pub,
    dead_code,
    missing_docs,
    reason = "test code: a panic is the failure report, and the shared module serves two tests"
)]

use std::ops::Bound;
use std::sync::Arc;

use crate::mvcc::{
    Applied, ApplyError, ApplyResult, Budget, CompactOp, DeleteRangeOp, DeleteWrite, DeletedKvs, Event, FlushBatch,
    HistoryPin, KeyValue, LeaseGrantOp, LeaseRevokeOp, OpenError, PutOp, RangeError, RangeOp, RangeResult, RangeScan,
    RangeStep, RequestLimits, RevokeWrite, Store, StoreLimits, Tables, TxnScan, TxnWrite, WriteStep, check_txn,
    etcd_rows,
};
use bytes::Bytes;
use common::{Model, Op, Outcome, Rng};
use triune_storage::{Index, MemStore, OrderedStore, StoreBatch, Table};

use super::common;

const TABLES: Tables = Tables { revisions: Table(1), leases: Table(2), meta: Table(3) };

fn open(disk: &Arc<MemStore>, limits: StoreLimits) -> Store {
    Store::open(Arc::clone(disk) as Arc<dyn OrderedStore>, TABLES, limits).unwrap()
}

fn settle<T, E: std::error::Error>(
    outcome: ApplyResult<T, E>,
    answer: impl FnOnce(T) -> Outcome,
) -> (Outcome, Vec<Event>) {
    match outcome {
        Ok(Applied { result, events }) => (answer(result), events.to_vec()),
        Err(ApplyError::Rejected(rejection)) => {
            let name = format!("{rejection:?}");
            let known = ["LeaseNotFound", "LeaseExists", "KeyNotFound", "Compacted", "FutureRev"];
            let known = known.into_iter().find(|known| name.starts_with(known));
            (Outcome::Rejected(known.expect("a known error")), Vec::new())
        }
        Err(ApplyError::Store(error)) => panic!("{error}"),
    }
}

fn apply(store: &mut Store, index: u64, op: &Op) -> (Outcome, Vec<Event>) {
    let index = Index(index);
    match op {
        Op::Put(op) => settle(store.apply_put(index, op), Outcome::Put),
        Op::Delete(op) => settle(store.apply_delete_range(index, op), Outcome::Delete),
        Op::Txn(op) => {
            // A transaction across stores relies on these two to predict the branch and the rejection.
            let holds = store.compares_hold(&op.compares).unwrap();
            let foretold = store.check_branch(if holds { &op.success } else { &op.failure }).map(|()| holds);
            let applied = store.apply_txn(index, op);
            assert_eq!(foretold, applied.as_ref().map(|applied| applied.result.succeeded).map_err(Clone::clone));
            settle(applied, Outcome::Txn)
        }
        Op::Compact(op) => settle(store.apply_compact(index, op), |result| Outcome::Other(result.revision)),
        Op::Grant(op) => settle(store.apply_lease_grant(index, op), |result| Outcome::Other(result.ttl_s)),
        Op::Revoke(op) => settle(store.apply_lease_revoke(index, op), |result| Outcome::Other(result.deleted)),
        Op::Checkpoint(op) => settle(store.apply_lease_checkpoint(index, op), |_| Outcome::Other(0)),
        Op::Skip => {
            store.skip(index);
            (Outcome::Other(0), Vec::new())
        }
    }
}

/// Applies an entry in the smallest slices. The digest shows whether the events are the same.
fn apply_in_slices(store: &mut Store, index: u64, op: &Op) -> Outcome {
    fn finish<T, E: std::error::Error>(mut step: impl FnMut(&mut Budget) -> WriteStep<T, E>) -> ApplyResult<T, E> {
        loop {
            if let Some(result) = step(&mut Budget::new(1))? {
                return Ok(Applied { result, events: Default::default() });
            }
        }
    }
    match op.clone() {
        Op::Delete(op) => {
            let mut write = DeleteWrite::new(store, Index(index), op);
            let (mut result, mut pairs) =
                std::iter::repeat_with(|| write.step(store, &mut Budget::new(1))).flatten().next().unwrap();
            while !pairs.step(store, &mut Budget::new(1)).unwrap() {}
            pairs.fill(&mut result);
            Outcome::Delete(result)
        }
        Op::Txn(op) => {
            let read = TxnScan::new(store, op.clone()).map(|mut scan| finish(|budget| scan.step(store, budget)));
            let mut write = TxnWrite::new(store, Index(index), op);
            let applied = finish(|budget| write.step(store, budget));
            let with_pairs = |(mut result, mut pairs): (_, DeletedKvs)| {
                while !pairs.step(store, &mut Budget::new(1)).unwrap() {}
                pairs.fill_txn(&mut result);
                Outcome::Txn(result)
            };
            let answer = settle(applied, with_pairs).0;
            assert!(read.is_none_or(|read| settle(read, Outcome::Txn).0 == answer));
            answer
        }
        Op::Revoke(op) => {
            let mut write = RevokeWrite::new(store, Index(index), op);
            settle(finish(|budget| write.step(store, budget)), |result| Outcome::Other(result.deleted)).0
        }
        _ => apply(store, index, op).0,
    }
}

/// A range that is read a slice at a time while the store changes.
struct SlowRead {
    scan: RangeScan,
    pin: Option<HistoryPin>,
    kvs: Vec<KeyValue>,
    expected: RangeResult,
    /// A pin does not outlive its store.
    crashes_before: u64,
}

impl SlowRead {
    /// Returns whether the read continues.
    fn step(&mut self, store: &Store, units: usize, seed: u64, seen: &mut Seen) -> bool {
        match self.scan.step(store, &mut Budget::new(units)) {
            Ok(RangeStep::Paused) => {}
            Ok(RangeStep::TooLarge(_)) => unreachable!("the scan has no limit"),
            Ok(RangeStep::Chunk(kvs)) => self.kvs.extend(kvs),
            Ok(RangeStep::Done(mut result)) => {
                result.kvs.splice(..0, self.kvs.drain(..));
                assert_eq!(result, self.expected, "seed {seed}");
                seen.reads_across_compactions += u64::from(store.compacted() > result.revision);
                return false;
            }
            Err(error) => {
                assert!(matches!(error, RangeError::Compacted { .. }), "seed {seed}: {error}");
                assert!(self.pin.is_none() || seen.crashes > self.crashes_before, "seed {seed}: the pin did not hold");
                seen.reads_lost_to_gc += 1;
                return false;
            }
        }
        true
    }
}

/// Everything that must be equal on two members at one index.
fn fingerprint(store: &Store) -> (Index, i64, i64, u64, u64, u32, String) {
    let hash = store.hash_kv(0).unwrap().hash;
    let leases = format!("{:?}", store.leases().iter().collect::<Vec<_>>());
    let (applied, revision, compacted) = (store.applied(), store.revision(), store.compacted());
    (applied, revision, compacted, store.digest(), store.approx_bytes(), hash, leases)
}

/// What is on disk, row by row.
fn rows(disk: &MemStore) -> Vec<(Table, Bytes, Bytes)> {
    let mut rows = Vec::new();
    let view = disk.view().unwrap();
    for table in [TABLES.revisions, TABLES.leases, TABLES.meta] {
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((table, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            true
        };
        view.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut visit).unwrap();
    }
    rows
}

/// With everything flushed and garbage-collected, the quota counts exactly the rows that etcd would have.
fn check_bytes(store: &Store, disk: &MemStore, seed: u64) {
    if store.wants_flush() || !store.compaction_done() {
        return;
    }
    let bytes = |(table, key, value): &(Table, Bytes, Bytes)| match *table {
        table if table == TABLES.revisions => {
            etcd_rows(key, value).unwrap().iter().map(|(key, value)| (key.len() + value.len()) as u64 + 32).sum()
        }
        table if table == TABLES.leases => 64,
        _ => 0,
    };
    let sum: u64 = rows(disk).iter().map(bytes).sum();
    assert_eq!(store.approx_bytes(), sum, "seed {seed}: bytes for the quota");
}

/// A snapshot of what is on disk, installed elsewhere, is the state after the same index.
fn check_snapshot(store: &Store, disk: &MemStore, seed: u64) {
    if store.durable() != store.applied() {
        return;
    }
    let other = Arc::new(MemStore::default());
    let ops = rows(disk).into_iter().map(|(table, key, value)| (table, key, Some(value))).collect();
    other.commit(StoreBatch { ops }).unwrap();
    assert_eq!(fingerprint(&open(&other, StoreLimits::default())), fingerprint(store), "seed {seed}: a snapshot");
}

#[derive(Default)]
struct Seen {
    snapshots: u64,
    applied: u64,
    rejected: u64,
    reads: u64,
    compacted_reads: u64,
    reads_across_compactions: u64,
    reads_lost_to_gc: u64,
    crashes: u64,
    replayed: u64,
    flushes: u64,
    flushes_rejected: u64,
    gc_passes: u64,
}

fn run(seed: u64, steps: u64, seen: &mut Seen) {
    let mut rng = Rng::new(seed);
    let limits = StoreLimits { cache_bytes_max: *rng.pick(&[0, 500, 1 << 20]), gc_keys_max: *rng.pick(&[1, 3, 1000]) };
    let disk = Arc::new(MemStore::default());
    let mut store = open(&disk, limits);
    // A second member that never flushes.
    let mut twin = open(&Arc::new(MemStore::default()), StoreLimits::default());
    let mut model = Model::new();
    let mut log: Vec<Op> = Vec::new();
    let mut out: Option<FlushBatch> = None;
    // The batch that failed on a full disk.
    let mut held = StoreBatch::default();
    let flush_percent = *rng.pick(&[5, 40, 90]);
    let mut durable = 0;
    let mut slow_reads: Vec<SlowRead> = Vec::new();
    for step in 0..steps {
        let op = loop {
            let op = common::op(&mut rng, &model);
            match &op {
                Op::Txn(txn) if check_txn(txn, &RequestLimits::default()).is_err() => {}
                _ => break op,
            }
        };
        log.push(op.clone());
        let index = log.len() as u64;
        let expected = model.apply(&op);
        assert_eq!(apply(&mut store, index, &op), expected, "seed {seed} step {step} {op:?}");
        assert_eq!(apply_in_slices(&mut twin, index, &op), expected.0, "seed {seed} step {step} twin {op:?}");
        if matches!(expected.0, Outcome::Rejected(_)) {
            seen.rejected += 1
        } else {
            seen.applied += 1
        }

        for _ in 0..3 {
            let range = common::range_op(&mut rng, &model);
            let found = store.range(&range).map_err(|error| match error {
                RangeError::Compacted { .. } => "Compacted",
                RangeError::FutureRev { .. } => "FutureRev",
                other => panic!("{other}"),
            });
            seen.reads += 1;
            seen.compacted_reads += u64::from(found == Err("Compacted"));
            assert_eq!(found, model.range(&range, model.revision), "seed {seed} step {step} {range:?}");
            if let Ok(expected) = found
                && rng.chance(30)
            {
                let mut scan = store.range_begin(range, *rng.pick(&[1, 100, usize::MAX])).unwrap();
                scan.stream(*rng.pick(&[0, 200, usize::MAX]));
                let pin = rng.chance(50).then(|| store.pin());
                slow_reads.push(SlowRead { scan, pin, kvs: Vec::new(), expected, crashes_before: seen.crashes });
            }
        }
        slow_reads.retain_mut(|read| rng.chance(90) || read.step(&store, *rng.pick(&[1, 1, 20, 300]), seed, seen));
        if out.is_none() && rng.chance(flush_percent) {
            out = store.take_flush();
            if let Some(flush) = &mut out {
                flush.batch = std::mem::take(&mut held).followed_by(std::mem::take(&mut flush.batch));
            }
        }
        if rng.chance(10)
            && let Some(flush) = out.take()
        {
            store.flush_rejected(flush.token);
            held = flush.batch;
            seen.flushes_rejected += 1;
        }
        if rng.chance(flush_percent)
            && let Some(flush) = out.take()
        {
            disk.commit(flush.batch).unwrap();
            durable = flush.token.applied.0;
            if rng.chance(95) {
                store.flushed(flush.token);
                seen.flushes += 1;
                check_bytes(&store, &disk, seed);
                if rng.chance(5) {
                    check_snapshot(&store, &disk, seed);
                    seen.snapshots += u64::from(store.durable() == store.applied());
                }
                seen.gc_passes += u64::from(model.compacted >= 0 && store.compaction_done());
            } else {
                // Crash after the commit, but before the store is notified.
                crash(&mut store, &disk, limits, durable, &log, seed, seen);
            }
        }
        if rng.chance(2) {
            (out, held) = (None, StoreBatch::default());
            crash(&mut store, &disk, limits, durable, &log, seed, seen);
        }
        if rng.chance(10) {
            assert_eq!(fingerprint(&store), fingerprint(&twin), "seed {seed} step {step}");
        }
    }
    assert_eq!(fingerprint(&store), fingerprint(&twin), "seed {seed}");
}

fn crash(
    store: &mut Store,
    disk: &Arc<MemStore>,
    limits: StoreLimits,
    durable: u64,
    log: &[Op],
    seed: u64,
    seen: &mut Seen,
) {
    let before = fingerprint(store);
    *store = open(disk, limits);
    assert_eq!(store.applied(), Index(durable), "seed {seed}: the disk holds the state after one index");
    for (op, index) in log.iter().zip(1..).skip(usize::try_from(durable).unwrap()) {
        apply(store, index, op);
        seen.replayed += 1;
    }
    assert_eq!(fingerprint(store), before, "seed {seed}: a replay reaches the same state");
    seen.crashes += 1;
}

#[test]
fn every_answer_equals_the_models_over_flushes_crashes_and_compactions() {
    let mut seen = Seen::default();
    for seed in common::seeds(60) {
        run(seed, 250, &mut seen);
    }
    println!(
        "{} applied, {} rejected, {} reads ({} compacted), {} flushes ({} rejected), {} crashes, {} entries replayed, {} GC passes",
        seen.applied,
        seen.rejected,
        seen.reads,
        seen.compacted_reads,
        seen.flushes,
        seen.flushes_rejected,
        seen.crashes,
        seen.replayed,
        seen.gc_passes
    );
    for counter in [
        seen.snapshots,
        seen.reads_across_compactions,
        seen.reads_lost_to_gc,
        seen.rejected,
        seen.compacted_reads,
        seen.flushes,
        seen.flushes_rejected,
        seen.crashes,
        seen.replayed,
        seen.gc_passes,
    ] {
        assert!(counter > 0, "a case was never covered");
    }
}

#[test]
fn an_invalid_store_is_rejected_at_open() {
    let check = |table: Table, key: &'static [u8], value: &'static [u8], expected: OpenError| {
        let disk = Arc::new(MemStore::default());
        let ops = vec![(table, Bytes::from_static(key), Some(Bytes::from_static(value)))];
        disk.commit(StoreBatch { ops }).unwrap();
        let opened = Store::open(disk as Arc<dyn OrderedStore>, TABLES, StoreLimits::default());
        assert_eq!(opened.err(), Some(expected));
    };
    check(TABLES.meta, b"mark", b"\xff", OpenError::Corrupt { table: 3 });
    check(TABLES.meta, b"mark", b"\x08\x02", OpenError::Newer { found: 2, known: 1 });
    check(TABLES.leases, b"short", b"", OpenError::Corrupt { table: 2 });
    check(TABLES.revisions, b"short", b"", OpenError::Corrupt { table: 1 });
    // A pair whose revision is ahead of the metadata row.
    check(
        TABLES.revisions,
        b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0",
        b"\n\x01a\x20\x01",
        OpenError::Corrupt { table: 1 },
    );
}

#[test]
#[should_panic(expected = "a batch is flushed once, in order")]
fn a_batch_is_not_flushed_twice() {
    let disk = Arc::new(MemStore::default());
    let mut store = open(&disk, StoreLimits::default());
    store.skip(Index(1));
    let token = store.take_flush().unwrap().token;
    assert_eq!(store.take_flush(), None, "one batch at a time");
    store.flushed(token);
    store.flushed(token);
}

#[test]
fn an_idle_store_completes_gc() {
    let disk = Arc::new(MemStore::default());
    let mut store = open(&disk, StoreLimits { gc_keys_max: 3, ..StoreLimits::default() });
    for index in 1..=100_u64 {
        // Most keys have nothing to remove.
        let key = Bytes::from(if index < 20 { format!("key{index:02}") } else { "last".to_owned() });
        store.apply_put(Index(index), &PutOp { key, ..PutOp::default() }).unwrap();
    }
    store.apply_compact(Index(101), &CompactOp { revision: 101, physical: true }).unwrap();
    let mut calls = 0;
    while store.wants_flush() {
        let flush = store.take_flush().expect("a batch comes when one is wanted");
        disk.commit(flush.batch).unwrap();
        store.flushed(flush.token);
        calls += 1;
        if calls == 2 {
            store = open(&disk, StoreLimits { gc_keys_max: 3, ..StoreLimits::default() });
            assert!(!store.compaction_done(), "a restart in the middle resumes it");
        }
        assert!(calls < 100, "it never ends");
    }
    assert!(store.compaction_done());
    assert!(calls >= 6, "slices that remove nothing are batches too");
    let revisions = rows(&disk).iter().filter(|(table, ..)| *table == TABLES.revisions).count();
    assert_eq!(revisions, 20);
    assert_eq!(store.take_flush(), None);
}

#[test]
fn deletions_share_rows_and_a_restart_during_gc_resurrects_no_key() {
    let disk = Arc::new(MemStore::default());
    let limits = StoreLimits { gc_keys_max: 70, ..StoreLimits::default() };
    let mut store = open(&disk, limits);
    let flush = |store: &mut Store| {
        let flush = store.take_flush().unwrap();
        let rows = flush.batch.ops.len();
        disk.commit(flush.batch).unwrap();
        store.flushed(flush.token);
        rows
    };
    for n in 0..1_000 {
        store.apply_put(Index(1), &PutOp { key: format!("key{n:04}").into(), ..PutOp::default() }).unwrap();
    }
    flush(&mut store);
    let all = DeleteRangeOp { key: "k".into(), range_end: "l".into(), prev_kv: false };
    store.apply_delete_range(Index(2), &all).unwrap();
    assert!(flush(&mut store) < 10);

    store.apply_put(Index(3), &PutOp { key: "other".into(), ..PutOp::default() }).unwrap();
    store.apply_compact(Index(4), &CompactOp { revision: store.revision(), physical: true }).unwrap();
    while store.wants_flush() {
        flush(&mut store);
        let restarted = open(&disk, limits);
        let count = RangeOp { key: all.key.clone(), range_end: all.range_end.clone(), ..RangeOp::default() };
        assert_eq!(restarted.range(&count).unwrap().count, 0);
        assert_eq!(restarted.approx_bytes(), store.approx_bytes());
    }
    assert_eq!(rows(&disk).iter().filter(|(table, ..)| *table == TABLES.revisions).count(), 1);
}

#[test]
fn gc_removes_rows_in_disk_order() {
    let disk = Arc::new(MemStore::default());
    let mut store = open(&disk, StoreLimits { gc_keys_max: 3, ..StoreLimits::default() });
    for n in 0..200 {
        let key = format!("key{:02}", n * 37 % 100).into();
        store.apply_put(Index(1), &PutOp { key, ..PutOp::default() }).unwrap();
    }
    store.apply_compact(Index(2), &CompactOp { revision: store.revision(), physical: true }).unwrap();
    let mut removed = Vec::new();
    while let Some(flush) = store.take_flush() {
        let removals = flush.batch.ops.iter().filter(|(.., row)| row.is_none());
        removed.extend(removals.map(|(_, key, _)| key.clone()));
        disk.commit(flush.batch).unwrap();
        store.flushed(flush.token);
    }
    assert_eq!(removed.len(), 100);
    assert!(removed.is_sorted());
}

#[test]
fn unloading_frees_the_versions_that_gc_has_gathered() {
    let disk = Arc::new(MemStore::default());
    let mut store = open(&disk, StoreLimits { gc_keys_max: 3, ..StoreLimits::default() });
    for n in 0..20 {
        let key = format!("key{}", n % 10).into();
        store.apply_put(Index(1), &PutOp { key, ..PutOp::default() }).unwrap();
    }
    store.apply_compact(Index(2), &CompactOp { revision: store.revision(), physical: true }).unwrap();
    while store.gathered_versions() == 0 {
        let flush = store.take_flush().unwrap();
        disk.commit(flush.batch).unwrap();
        store.flushed(flush.token);
    }
    store.unload();
    assert_eq!(store.gathered_versions(), 0);
}

#[test]
fn a_revocation_deletes_only_its_own_keys_however_far_apart_they_are() {
    let mut store = open(&Arc::new(MemStore::default()), StoreLimits::default());
    for id in [1, 2] {
        store.apply_lease_grant(Index(1), &LeaseGrantOp { id, ttl_s: 9 }).unwrap();
    }
    let is_own = |n: &i64| n.isqrt().pow(2) == *n;
    for n in 0..900 {
        let lease = if is_own(&n) { 1 } else { n % 2 * 2 };
        store.apply_put(Index(1), &PutOp { key: format!("{n:03}").into(), lease, ..PutOp::default() }).unwrap();
    }
    let others = store.leases().get(2).unwrap().keys.clone();
    let events = store.apply_lease_revoke(Index(2), &LeaseRevokeOp { id: 1, granted: 0 }).unwrap().events;
    let own = (0..900).filter(is_own).map(|n| Bytes::from(format!("{n:03}")));
    assert!(events.iter().map(|event| event.kv.key.clone()).eq(own));
    assert_eq!(store.leases().get(2).unwrap().keys, others);
}

#[test]
fn the_keys_of_a_large_deletion_leave_their_lease_later_and_are_not_revoked_with_it() {
    let disk = Arc::new(MemStore::default());
    let mut store = open(&disk, StoreLimits::default());
    let put = |store: &mut Store, n: usize, lease| {
        store.apply_put(Index(1), &PutOp { key: format!("{n:04}").into(), lease, ..PutOp::default() }).unwrap();
    };
    store.apply_lease_grant(Index(1), &LeaseGrantOp { id: 1, ttl_s: 9 }).unwrap();
    for n in 0..5_000 {
        put(&mut store, n, 1);
    }
    let most = DeleteRangeOp { key: "0000".into(), range_end: "4990".into(), prev_kv: false };
    assert!(DeleteWrite::new(&store, Index(1), most).step(&mut store, &mut Budget::unlimited()).is_some());
    assert!(store.leases().get(1).unwrap().keys.len() > 500);

    // The stale keys leave the index. Then one comes back with the lease, and one without it.
    store.apply_compact(Index(1), &CompactOp { revision: store.revision(), physical: true }).unwrap();
    while let Some(flush) = store.take_flush() {
        disk.commit(flush.batch).unwrap();
        store.flushed(flush.token);
    }
    put(&mut store, 4_900, 1);
    put(&mut store, 4_901, 0);
    assert_eq!([b"4899", b"4900", b"4901"].map(|key| store.lease_of(key)), [0, 1, 0]);
    let mut revoke = RevokeWrite::new(&store, Index(1), LeaseRevokeOp { id: 1, granted: 0 });
    assert_eq!(revoke.step(&mut store, &mut Budget::unlimited()).unwrap().unwrap().deleted, 11);
    assert!(store.exists(b"4901"));

    // A new lease with the same id keeps a key that was stale in the old one.
    store.apply_lease_grant(Index(1), &LeaseGrantOp { id: 1, ttl_s: 9 }).unwrap();
    put(&mut store, 4_902, 1);
    assert!(store.leases().has_stale());
    while store.leases().has_stale() {
        store.remove_stale_lease_keys(&mut Budget::new(100));
    }
    assert!(store.leases().get(1).unwrap().keys.iter().eq([&Bytes::from("4902")]));
}

#[test]
fn a_large_revocation_leaves_one_step_of_work_for_each_key() {
    let mut store = open(&Arc::new(MemStore::default()), StoreLimits::default());
    store.apply_lease_grant(Index(1), &LeaseGrantOp { id: 1, ttl_s: 9 }).unwrap();
    for n in 0..10_000 {
        store.apply_put(Index(1), &PutOp { key: format!("{n:04}").into(), lease: 1, ..PutOp::default() }).unwrap();
    }
    let mut revoke = RevokeWrite::new(&store, Index(1), LeaseRevokeOp { id: 1, granted: 0 });
    assert_eq!(revoke.step(&mut store, &mut Budget::unlimited()).unwrap().unwrap().deleted, 10_000);

    assert!(store.leases().has_stale());
    store.remove_stale_lease_keys(&mut Budget::new(10_001 * crate::mvcc::budget::cost::TREE));
    assert!(!store.leases().has_stale());
}
